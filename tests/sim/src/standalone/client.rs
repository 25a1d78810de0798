//! A client, which exchanges bytes with a real [`Session`]. It runs only within the event loop
//! iterations of that session's core.

use std::cell::RefMut;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;

use gridkv_core::acl::User;
use gridkv_core::commands::table::RULE_NAMES;
use gridkv_core::error::Error;
use gridkv_core::exec::job::{Job, JobResult};
use gridkv_core::resp::{Value, encode_command, parse_reply};
use gridkv_core::session::{Client, ClientProfile, Pause, Session};
use gridkv_storage::ReceivePool;

use super::SharedNode;
use super::node::{Envelope, Node};

/// The keys that a restricted user may not use start with this.
pub(super) const DENIED_PREFIX: &str = "~";

pub(super) struct Connection {
    node: SharedNode,
    pub(super) core: usize,
    pub(super) id: u64,
}

/// The bytes of a pipeline and of its replies.
struct Exchange {
    input: Vec<u8>,
    sent_len: usize,
    /// True if the input arrives in chunks of random length.
    is_fragmented: bool,
    pause: Pause,
    output: Vec<u8>,
    replies: Vec<Value>,
}

impl Connection {
    pub(super) fn open(shared: &SharedNode) -> Self {
        let node = &mut *shared.borrow_mut();
        node.last_reply_at = node.iteration_count;
        node.connection_count += 1;
        let id = node.connection_count;
        let user = if node.rng.u8(..4) == 0 { restricted_user() } else { User::default_user(None) };
        let mut profile = ClientProfile::new(id, Arc::new(user), 0, node.now.at, ());
        profile.is_authenticated = true;
        node.sessions.insert(id, Session::new(Client::from(profile), id, None));
        Self { node: Rc::clone(shared), core: node.random_core(), id }
    }

    pub(super) fn node(&self) -> RefMut<'_, Node> {
        self.node.borrow_mut()
    }

    /// Sends requests, whose arguments are separated by spaces, and waits for all replies.
    pub(super) async fn pipeline(&self, lines: &[String]) -> Vec<Value> {
        let is_fragmented = self.node().rng.bool();
        self.exchange(lines, is_fragmented).await
    }

    /// Sends one request.
    pub(super) async fn request(&self, line: &str) -> Value {
        self.pipeline(&[line.to_owned()]).await.remove(0)
    }

    /// Sends `MULTI`, the given commands and `EXEC`, and returns the last reply.
    pub(super) async fn exec(&self, lines: &[String]) -> Value {
        let lines = [&["MULTI".to_owned()], lines, &["EXEC".to_owned()]].concat();
        self.pipeline(&lines).await.pop().expect("EXEC has a reply")
    }

    /// Like [`Connection::pipeline`]. The requests arrive in one piece unless `is_fragmented`.
    pub(super) async fn exchange(&self, lines: &[String], is_fragmented: bool) -> Vec<Value> {
        let mut input = Vec::new();
        for line in lines {
            encode_command(&mut input, &line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        }
        let mut exchange = Exchange {
            input,
            sent_len: 0,
            is_fragmented,
            pause: Pause::NeedsInput,
            output: Vec::new(),
            replies: Vec::new(),
        };
        loop {
            let task = self.wait_for(|node| {
                self.send(node, &mut exchange);
                self.receive(node, &mut exchange);
                let task = node.session(self.id).transport.take();
                (task.is_some() || exchange.replies.len() >= lines.len()).then_some(task)
            });
            let Some(task) = task.await else { break };
            let reply = self.run_task(&task).await;
            let node = &mut *self.node();
            let (session, host) = node.session_on(self.id, self.core);
            session.deliver_chunks(host, task.reply_position.sequence, reply);
        }
        assert_eq!(exchange.replies.len(), lines.len(), "each request has one reply");
        assert!(self.node().session(self.id).is_drained(), "the session has further output");
        exchange.replies
    }

    /// Lets the session continue, and passes it more input for as long as it asks for that.
    fn send(&self, node: &mut Node, exchange: &mut Exchange) {
        let (session, host) = node.session_on(self.id, self.core);
        exchange.pause = session.serve_buffered(host);
        while exchange.pause == Pause::NeedsInput && exchange.sent_len < exchange.input.len() {
            let rest = &exchange.input[exchange.sent_len..];
            let len = if exchange.is_fragmented {
                node.rng.usize(1..=2 * rest.len())
            } else {
                rest.len()
            };
            let chunk = &rest[..len.min(rest.len())];
            let (session, host) = node.session_on(self.id, self.core);
            exchange.pause = session.receive(host, chunk, &mut ReceivePool::default());
            exchange.sent_len += chunk.len();
        }
    }

    /// Takes and parses the output that no log holds back.
    fn receive(&self, node: &mut Node, exchange: &mut Exchange) {
        let (session, host) = node.session_on(self.id, self.core);
        let (output, previous_len) = (&mut exchange.output, exchange.replies.len());
        while session.awaited_hold.is_none() {
            let len = output.len();
            output.extend(
                session.replies.take_output(|hold| host.shards.hold_state(hold), |(), _| {}),
            );
            if let Some(value) = session.replies.take_value(output) {
                output.extend(value);
            }
            if output.len() == len {
                session.await_log(host);
                break;
            }
        }
        let mut parsed_len = 0;
        while let Some((reply, len)) = parse_reply(&output[parsed_len..]).expect("replies are RESP")
        {
            exchange.replies.push(reply);
            parsed_len += len;
        }
        output.drain(..parsed_len);
        if exchange.replies.len() > previous_len {
            node.last_reply_at = node.iteration_count;
        }
    }

    /// Runs a job on a core.
    pub(super) async fn call<T>(
        &self,
        core: usize,
        job: Box<dyn Job>,
        job_result: JobResult<T>,
    ) -> Result<T, Error> {
        self.post(core, job);
        job_result.await.map_err(|_| Error::Interrupted)?
    }

    pub(super) fn post(&self, core: usize, job: Box<dyn Job>) {
        self.node().mailboxes[core][self.core].push_back(Envelope::Job(job));
    }

    pub(super) async fn wait_for<T>(&self, mut condition: impl FnMut(&mut Node) -> Option<T>) -> T {
        let found =
            poll_fn(|_| condition(&mut self.node()).map_or(Poll::Pending, Poll::Ready)).await;
        let node = &mut *self.node();
        node.last_reply_at = node.iteration_count;
        found
    }
}

/// Returns a user who may send all requests of the workload, but whose permissions must be checked.
pub(super) fn restricted_user() -> User {
    let mut user = User::new("restricted");
    for rule in ["on", "+@all", "-debug", &format!("~[^{DENIED_PREFIX}]*")] {
        user.apply(rule, &RULE_NAMES).expect("the rule is valid");
    }
    user
}
