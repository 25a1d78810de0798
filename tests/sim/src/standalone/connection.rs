//! A client's connection to its core. It makes the same calls as a real session and its tasks, and
//! is only used within that core's event loop iterations.

use std::cell::{Cell, RefMut};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use gridkv_cluster::model::token::database::Database;
use gridkv_cluster::quorum::Level;
use gridkv_core::commands::listing;
use gridkv_core::commands::scan::{ScanCommand, StepRequest};
use gridkv_core::commands::table::resolve;
use gridkv_core::error::Error;
use gridkv_core::exec::job::{Job, JobResult};
use gridkv_core::exec::request::RequestHeader;
use gridkv_core::exec::transaction::{Transaction, Watch};
use gridkv_core::exec::{Command, Flag, job};
use gridkv_core::machine::Submission;
use gridkv_core::machine::{AtomicRequest, PartRequest};
use gridkv_core::pubsub::published;
use gridkv_core::replies::Gather;
use gridkv_core::reply_to::{PartOutcome, ReplyPosition, ReplyTo};
use gridkv_core::resp::{
    Arguments, Limits, Parser, Protocol, Reply, Step, Value, encode_command, parse_reply,
};
use gridkv_core::scan;
use gridkv_core::wait::DurablePoint;

use super::SharedNode;
use super::node::{Envelope, Node, Socket};

const PROTOCOL: Protocol = Protocol::Resp2;

pub(super) struct Connection {
    node: SharedNode,
    pub(super) core: usize,
    pub(super) id: u64,
}

/// A request as parsed by the node.
struct Request {
    command: &'static Command,
    bytes: Vec<u8>,
    arguments: Arguments,
}

impl Request {
    fn args(&self) -> Vec<&[u8]> {
        self.arguments.iter(&self.bytes).collect()
    }
}

impl Connection {
    pub(super) fn open(shared: &SharedNode) -> Self {
        let node = &mut *shared.borrow_mut();
        node.sockets.push(Socket::default());
        node.last_reply_at = node.iteration_count;
        let id = node.sockets.len() as u64 - 1;
        Self { node: Rc::clone(shared), core: node.random_core(), id }
    }

    pub(super) fn node(&self) -> RefMut<'_, Node> {
        self.node.borrow_mut()
    }

    /// Splits a line at spaces, encodes it as RESP, and feeds it to the parser in chunks of random
    /// length.
    fn parse(&self, line: &str) -> Request {
        let (mut bytes, mut arguments, mut parser) = (Vec::new(), Arguments::new(), Parser::new());
        encode_command(&mut bytes, &line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        let (limits, mut len) = (Limits::new(1 << 20, 1 << 20), 0);
        while len < bytes.len() {
            len = self.node().rng.usize(len + 1..=bytes.len() * 2).min(bytes.len());
            let step =
                parser.parse(&bytes[..len], &limits, &mut arguments).expect("clients send RESP");
            assert_eq!(step == Step::Request { consumed: len }, len == bytes.len(), "{line}");
        }
        let command = resolve(arguments.get(0, &bytes), || None);
        Request { command: command.expect("clients send known commands"), bytes, arguments }
    }

    /// Sends a pipeline of single-key requests, then waits for all replies.
    pub(super) async fn pipeline(&self, lines: &[String]) -> Vec<Value> {
        self.wait_for_capacity().await;
        for parsed in lines.iter().map(|line| self.parse(line)) {
            let (command, args) = (parsed.command, parsed.args());
            let header = RequestHeader {
                command,
                protocol: PROTOCOL,
                token: crate::token_of(args[1]),
                level: Level::Quorum,
                client: 0,
                noloop_client: 0,
            };
            self.send(|node, slot, out| {
                let core = node.core(self.core);
                let sink = gridkv_core::exec::ReplySink { out, protocol: PROTOCOL, value: None };
                let Some(done) = core.try_run(PartRequest { header: &header, args: &args, sink })
                else {
                    core.submit(Submission::Key {
                        header,
                        args: &args,
                        reply_to: ReplyTo::Client(slot),
                    });
                    return None;
                };
                if done.result == PartOutcome::Failed {
                    let text = std::mem::take(out);
                    Reply::new(out, PROTOCOL).error(String::from_utf8_lossy(&text));
                }
                Some(done.hold)
            });
        }
        let replies = self.receive().await;
        assert_eq!(replies.len(), lines.len(), "each request has one reply");
        replies
    }

    /// Sends a multi-key command.
    pub(super) async fn atomic(&self, line: &str) -> Value {
        self.wait_for_capacity().await;
        let parsed = self.parse(line);
        let (command, args) = (parsed.command, parsed.args());
        self.send(|node, slot, out| {
            let request = AtomicRequest {
                command,
                args: &args,
                protocol: PROTOCOL,
                permissions: None,
                noloop_client: 0,
                out,
            };
            let done = node.core(self.core).try_run(request);
            if done.is_none() {
                node.core(self.core)
                    .submit(Submission::Transaction(Transaction::single(command, &args), slot));
            }
            Some(done?.hold)
        });
        self.receive().await.pop().expect("the request has a reply")
    }

    /// Sends scripts as one transaction.
    pub(super) async fn merged(&self, lines: &[String]) -> Vec<Value> {
        self.wait_for_capacity().await;
        let (mut transaction, mut first) = (Transaction::default(), None);

        for parsed in lines.iter().map(|line| self.parse(line)) {
            transaction.push(parsed.command, parsed.command, &parsed.args());
            self.send(|_, slot, _| {
                first.get_or_insert(slot);
                None
            });
        }
        self.node()
            .core(self.core)
            .submit(Submission::Transaction(transaction, first.expect("there are scripts")));
        self.receive().await
    }

    /// Sends `MULTI`, the given commands, and `EXEC`.
    pub(super) async fn exec(&self, lines: &[String], watches: Vec<Watch>) -> Value {
        self.wait_for_capacity().await;
        let mut transaction = Transaction::multi();
        transaction.watches = watches;
        for parsed in lines.iter().map(|line| self.parse(line)) {
            if parsed.command.has(Flag::ListsKeys) {
                listing::push(
                    &mut transaction,
                    Database::default(),
                    parsed.command,
                    &parsed.args(),
                );
            } else {
                transaction.push(parsed.command, parsed.command, &parsed.args());
            }
        }
        self.send(|node, slot, out| {
            let Some(done) = node.core(self.core).try_run(&transaction) else {
                node.core(self.core).submit(Submission::Transaction(transaction, slot));
                return None;
            };
            *out = done.result;
            Some(done.hold)
        });
        self.receive().await.pop().expect("EXEC has a reply")
    }

    /// Runs `SCAN`, `CLUSTERSCAN` or `KEYS`.
    pub(super) async fn scan_command(&self, line: &str) -> Result<Value, Error> {
        let mut listing = ScanCommand::parse(&self.parse(line).args(), usize::MAX).expect(line);
        while let Some(StepRequest { from, budget, pattern }) = listing.poll_step(Some) {
            let (job, job_result) = job::scan_step(move |shards| {
                scan::by_token(shards, from, budget, |key| pattern.matches(key))
            });
            let core = self.node().options.layout.core_of(from);
            listing.on_step(self.call(core, job, job_result).await?).expect(line);
        }
        let reply = parse_reply(&listing.into_reply().concat()).expect("replies are RESP");
        Ok(reply.expect("the reply is complete").0)
    }

    /// Runs `FLUSHALL`.
    pub(super) async fn flush(&self) -> Value {
        let result = Rc::new(Cell::new(None));
        let sender = Rc::clone(&result);
        self.node().core(self.core).flush_all(Box::new(move |end| sender.set(Some(end))));
        let result = self.wait_for(|_| result.take()).await;
        result.map_or_else(|failure| Value::Error(failure.to_string().into()), Value::Simple)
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

    /// Starts a request. `begin` either writes the reply and returns the durability point that it
    /// must wait for, or returns `None` if the reply will come later.
    fn send(
        &self,
        begin: impl FnOnce(&mut Node, ReplyPosition, &mut Vec<u8>) -> Option<Option<DurablePoint>>,
    ) {
        let (node, mut out) = (&mut *self.node(), Vec::new());
        let sequence = node.socket(self.id).replies.next_sequence();
        let offset = node.socket(self.id).replies.buffer().len();
        let done = begin(node, ReplyPosition { connection: self.id, sequence }, &mut out);
        let replies = &mut node.socket(self.id).replies;
        replies.buffer().extend(published::detach(&out).0);
        match done {
            None => assert_eq!(replies.reserve(Gather::One, PROTOCOL, 1, false, ()), sequence),
            Some(Some(hold)) => replies.hold(offset, hold, ()),
            Some(None) => {}
        }
    }

    async fn wait_for_capacity(&self) {
        self.wait_for(|node| (!node.core(self.core).is_full()).then_some(())).await;
    }

    /// Waits for all outstanding replies.
    async fn receive(&self) -> Vec<Value> {
        let mut bytes = Vec::new();
        let read = |node: &mut Node| {
            let core = node.cores[self.core].as_mut()?;
            let Socket { replies, is_held, .. } = &mut node.sockets[self.id as usize];
            if *is_held {
                return None;
            }
            bytes.extend(replies.take_output(|hold| core.shards.hold_state(hold), |(), _| {}));
            if let Some(value) = replies.take_value(&mut bytes) {
                bytes.extend(value);
            }
            *is_held =
                replies.first_hold().inspect(|hold| core.hold_connection(*hold, self.id)).is_some();
            replies.is_drained().then_some(())
        };
        self.wait_for(read).await;
        let (mut rest, mut replies) = (&bytes[..], Vec::new());
        while let Some((reply, len)) = parse_reply(rest).expect("replies are RESP") {
            replies.push(reply);
            rest = &rest[len..];
        }
        replies
    }

    pub(super) async fn wait_for<T>(&self, mut condition: impl FnMut(&mut Node) -> Option<T>) -> T {
        let found =
            poll_fn(|_| condition(&mut self.node()).map_or(Poll::Pending, Poll::Ready)).await;
        let node = &mut *self.node();
        node.last_reply_at = node.iteration_count;
        found
    }
}
