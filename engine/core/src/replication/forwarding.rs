//! Agreed changes of a key are best proposed by one node: the first replica of the key that answers.
//! Other nodes hand their commands to it, and get the replies. So changes of one key do not outbid
//! each other, and those that come together share a round. Calls of the API are sent as [the command
//! that does the same](crate::equivalent).
//!
//! The encoding is in [`wire::command`](gridkv_cluster::wire::command). A command is not begun after its deadline,
//! since its sender has given up by then. A node that stood still finds old commands in its sockets, and refuses them:
//! the sender may have reported their outcome as unknown, and gone on. If it has not, it runs them itself.
//!
//! # Nodes that start and stop
//!
//! If two nodes propose changes of one key, some of these end with an unknown outcome. So a node that is about to
//! stop, or has just started, lets the next replica propose in its place, and passes on commands that it is handed,
//! until the other nodes know of the change: whichever of the two they hand a command to, only one proposes. Commands
//! for a key that such a node runs itself must end before it passes on others, and the other way round.
//!
//! # Nodes that do not answer
//!
//! A node may be alive for others and not be able to answer this one, and the link to it takes seconds to fail. So
//! after one command without an answer it proposes nothing for this node for a while ([`AVOIDED`]), like a suspected
//! member.
//!
//! # Invariants
//!
//! - A command that was handed over ends once: with its reply, or as *unknown*.
//! - Commands of one client on one key keep their order: while one is with another node, later ones
//!   for the key wait here, unless they go to the same node; and no command is handed over while one
//!   for the key runs here. (This holds by token: two keys with one token wait for each other.)

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use gridkv_cluster::replication::{Level, Why};
use gridkv_cluster::wire::command::{Command, CommandReply, End};
use gridkv_cluster::{Instant, NodeId, Now, Token, Version};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use super::commands::Runner;
use super::traces::Part as Traced;
use super::{Incoming, Place, Replication, ReplicationOutput, place};
use crate::commands::Command as Clients;
use crate::commands::table::command_of;
use crate::equivalent;
use crate::error::Error;
use crate::reply_to::{LinkId, Part, ReplyTo};
use crate::request::{Request, RequestHeader};
use crate::resp::Protocol;
use crate::shards::Shards;

const UNKNOWN: &str = "the peer forwarded an unknown command";

/// The error if it is unknown whether another node has run the command.
const UNANSWERED: Error = Error::Unknown { why: Why::TimedOut { answered: 0, needed: 1 } };

/// Time that a command and its reply may take on their way.
const ON_THE_WAY: Duration = Duration::from_millis(150);

/// Time within which, nearly always, all other nodes know that a node has started.
pub(super) const KNOWN_AFTER: Duration = Duration::from_secs(1);

/// Time for which a node is handed no commands after it has left one without an answer: longer than a link takes to
/// fail.
const AVOIDED: Duration = Duration::from_secs(10);

/// The node that runs a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    Stays,
    /// The node that proposes best.
    Goes,
    /// The next replica, though this node would propose best.
    GoesOn,
}

/// The kind of a command that this core's coordinator runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Local {
    /// A write without consensus. It may be retried with a larger version, so no change may overtake it.
    PlainWrite,
    /// Any other command of this node's clients.
    Other,
    /// A command that another node has forwarded.
    Forwarded,
}

/// The numbers of unfinished commands for one token.
#[derive(Default)]
struct KeyQueue {
    /// Run by this core's coordinator for clients of this node.
    here: u32,
    /// The plain writes among them.
    plain_writes: u32,
    /// Run by this core's coordinator for clients of other nodes.
    here_for_others: u32,
    /// Handed to another node.
    away: u32,
    /// The node that has them.
    away_to: Option<NodeId>,
    /// Those of `away` that the other node proposes in this node's place.
    relayed: u32,
    waiting: VecDeque<Incoming>,
}

/// A command that another node runs.
pub(super) struct Handed {
    runner: Runner,
    pub(super) node: NodeId,
    pub(super) until: Instant,
    /// Whether this node would propose best.
    is_relayed: bool,
}

/// The commands that one core has handed over, and those that wait for them.
#[derive(Default)]
pub(super) struct Forwarding {
    queues: FxHashMap<Token, KeyQueue>,
    handed: BTreeMap<u64, Handed>,
    next_id: u64,
    /// Nodes that have left a command without an answer, with the end of the time for which they are avoided.
    avoided: BTreeMap<NodeId, Instant>,
}

impl Forwarding {
    /// Whether no command was handed over or waits.
    pub(super) fn is_empty(&self) -> bool {
        self.handed.is_empty() && self.queues.values().all(|queue| queue.waiting.is_empty())
    }

    /// The number of commands ever handed over.
    pub(super) const fn count(&self) -> u64 {
        self.next_id
    }

    pub(super) fn due_at(&self) -> Option<Instant> {
        // All have the same time limit, so the one handed over first is due first.
        self.handed.values().next().map(|handed| handed.until)
    }

    /// The nodes that propose nothing for this one at the moment.
    pub(super) fn avoided(&self) -> impl Iterator<Item = NodeId> {
        self.avoided.keys().copied()
    }

    /// When the first of them is not avoided any more.
    pub(super) fn avoided_until(&self) -> Option<Instant> {
        self.avoided.values().min().copied()
    }

    /// Whether a command that was handed over but not run is tried here. That holds for calls of the API, which return
    /// their own errors, and for commands that were passed on to a node that may not know the others yet.
    fn is_tried_here(&self, id: u64) -> bool {
        let handed = self.handed.get(&id);
        handed.is_some_and(|it| it.is_relayed || matches!(it.runner, Runner::Job(_)))
    }

    /// Whether a command for the token has to wait. One that is handed over (`to` a node) waits for those that run
    /// here or on a third node, and the other way round; all wait behind those that wait already.
    pub(super) fn must_wait(&self, token: Token, route: Route, to: Option<NodeId>) -> bool {
        self.queues.get(&token).is_some_and(|queue| {
            let others = match route {
                Route::Stays => queue.away,
                Route::Goes if queue.away_to != to => queue.here + queue.away,
                Route::Goes => queue.here,
                Route::GoesOn => queue.here + queue.here_for_others,
            };
            others > 0 || !queue.waiting.is_empty()
        })
    }

    /// Whether a command of another node's client has to wait: until no other node proposes in this node's place any
    /// more. It waits for nothing else, so that no two nodes wait for each other.
    pub(super) fn must_others_wait(&self, token: Token) -> bool {
        let is_theirs = |it: &Incoming| it.runner.is_for_others();
        let queue = self.queues.get(&token);
        queue.is_some_and(|queue| queue.relayed > 0 || queue.waiting.iter().any(is_theirs))
    }

    pub(super) fn wait(&mut self, token: Token, incoming: Incoming) {
        self.queues.entry(token).or_default().waiting.push_back(incoming);
    }

    /// Counts a command that begins here.
    pub(super) fn begin_here(&mut self, token: Token, local: Local) {
        let queue = self.queues.entry(token).or_default();
        *queue.count_here(local) += 1;
        queue.plain_writes += u32::from(local == Local::PlainWrite);
    }

    pub(super) fn has_plain_writes(&self, token: Token) -> bool {
        self.queues.get(&token).is_some_and(|queue| queue.plain_writes > 0)
    }

    /// Counts a command that has ended here. Returns the commands that have waited for it.
    #[must_use]
    pub(super) fn end_here(&mut self, token: Token, local: Local) -> VecDeque<Incoming> {
        let queue = self.queues.get_mut(&token).expect("the key has a queue");
        queue.plain_writes -= u32::from(local == Local::PlainWrite);
        let count = queue.count_here(local);
        assert!(*count > 0, "a local command was begun");
        *count -= 1;
        self.end(token)
    }

    fn end_away(&mut self, token: Token, is_relayed: bool) -> VecDeque<Incoming> {
        let queue = self.queues.get_mut(&token).expect("the key has a queue");
        assert!(queue.away > 0, "an answered command was forwarded");
        queue.away -= 1;
        queue.relayed -= u32::from(is_relayed);
        assert!(queue.relayed <= queue.away, "relayed commands count as forwarded");
        self.end(token)
    }

    fn end(&mut self, token: Token) -> VecDeque<Incoming> {
        let queue = self.queues.get_mut(&token).expect("the key has a queue");
        if queue.here > 0 || queue.away > 0 {
            return VecDeque::new();
        }
        let waiting = std::mem::take(&mut queue.waiting);
        if queue.here_for_others == 0 {
            self.queues.remove(&token);
        }
        waiting
    }
}

impl KeyQueue {
    fn count_here(&mut self, local: Local) -> &mut u32 {
        if local == Local::Forwarded { &mut self.here_for_others } else { &mut self.here }
    }
}

impl Replication {
    /// The node that should propose changes of the token, if it is another one. `None` if this node is no
    /// member.
    pub(super) fn proposer(&self, now: Now, token: Token) -> Option<(Place, Route)> {
        let view = self.coordinator.view()?;
        let own = view.own?;
        let (node, route) = match view.preferred(token)? {
            node if node != own => (node, Route::Goes),
            _ if self.is_draining || self.is_new(now) => {
                (view.preferred_beside(token, Some(own))?, Route::GoesOn)
            }
            _ => return None,
        };
        Some((place(self.state.as_ref()?, node, token)?, route))
    }

    /// Whether some other nodes may not know yet that this node has started.
    pub(super) fn is_new(&self, now: Now) -> bool {
        self.is_new_until.is_none_or(|until| now.at < until)
    }

    /// Encodes the next command to hand over; `None` for a call without an equivalent command.
    pub(super) fn encode_command(
        &self,
        now: Now,
        runner: &Runner,
        route: Route,
    ) -> Option<Vec<u8>> {
        let is_relayed = route == Route::GoesOn;
        let until = now.wall + self.request_timeout;
        let deadline = match runner.reply_to() {
            // The client's own deadline still applies.
            Some(ReplyTo::Peer { deadline, .. }) => deadline.min(until),
            _ => until,
        };
        let id = self.forwarding.next_id;
        let encode = |protocol, words| {
            let protocol = if protocol == Protocol::Resp3 { 3 } else { 2 };
            Command { id, deadline, protocol, is_relayed, words }.encode()
        };
        Some(match runner {
            Runner::Request { request, .. } => encode(request.protocol(), request.words()),
            Runner::Job(job) => {
                let words = job.command()?;
                let words: SmallVec<[&[u8]; 8]> = words.iter().map(Vec::as_slice).collect();
                let command = command_of(words[0], || None).expect("calls know the commands");
                encode(equivalent::PROTOCOL, command.words_of_part(&words))
            }
        })
    }

    /// Hands the last encoded command to another node.
    pub(super) fn hand_over(
        &mut self,
        now: Now,
        to: Place,
        route: Route,
        runner: Runner,
        entry: Vec<u8>,
    ) {
        assert_ne!(route, Route::Stays, "a local command is not forwarded");
        let (id, token) = (self.forwarding.next_id, runner.token());
        self.forwarding.next_id += 1;
        // The other node has the full time limit from when it begins.
        let until = now.at + self.request_timeout + ON_THE_WAY;
        assert!(self.forwarding.due_at().is_none_or(|due_at| due_at <= until), "in their order");
        let is_relayed = route == Route::GoesOn;
        self.traces.begin(now.at, Traced::Handed(id, to.node), runner.name(), runner.key());
        self.forwarding.handed.insert(id, Handed { runner, node: to.node, until, is_relayed });
        let queue = self.forwarding.queues.entry(token).or_default();
        queue.away += 1;
        queue.away_to = Some(to.node);
        queue.relayed += u32::from(is_relayed);
        self.outputs.push_back(ReplicationOutput::Command { to, id, entry });
    }

    /// Called when a command could not be sent: it is run here.
    pub fn on_unsent(&mut self, now: Now, shards: &mut Shards, id: u64) {
        self.assert_drained();
        self.take_back(id);
        self.run(now, shards);
    }

    /// Takes back a command that no other node has begun, or will: it is run here.
    fn take_back(&mut self, id: u64) {
        let Some(handed) = self.forwarding.handed.remove(&id) else { return };
        let token = handed.runner.token();
        let queue = self.forwarding.queues.get_mut(&token).expect("the key has a queue");
        queue.waiting.push_front(Incoming::unsent(handed.runner));
        self.end_handed(token, handed.is_relayed);
    }

    /// Handles commands that another node has handed over.
    ///
    /// # Errors
    ///
    /// The error in the commands; those before it were accepted.
    pub fn on_commands(
        &mut self,
        now: Now,
        shards: &mut Shards,
        link: LinkId,
        mut rest: &[u8],
    ) -> Result<u64, &'static str> {
        self.assert_drained();
        self.expire(now, shards);
        let mut count = 0;
        while !rest.is_empty() {
            count += 1;
            let Command { id, deadline, protocol, is_relayed, words } = Command::take(&mut rest)?;
            let protocol = if protocol == 3 { Protocol::Resp3 } else { Protocol::Resp2 };
            let (name, arguments) = words.split_first().expect("a command has a name");
            let command = command_called(name).ok_or(UNKNOWN)?;
            if !command.can_be_handed_over(arguments.len()) {
                return Err(UNKNOWN);
            }
            let token = shards.token_key().token(arguments[command.key_of_part()]);
            if !shards.owns(token) {
                return Err("a command is about another core's key");
            }
            if now.wall > deadline || now.at < self.refuses_until {
                self.refuse_command(link, id);
                continue;
            }
            let reply_to = ReplyTo::Peer { link, id, deadline };
            let header = RequestHeader {
                command,
                protocol,
                token,
                level: Level::Linearizable,
                client: 0,
                writer: 0,
            };
            let request = Request::new(&self.waiting, reply_to, header, arguments);
            self.incoming.push_back(Incoming::handed(request, is_relayed));
        }
        self.run(now, shards);
        Ok(count)
    }

    /// Tells another node that its command was not begun, and will not be.
    pub(super) fn refuse_command(&mut self, link: LinkId, id: u64) {
        let clock = self.coordinator.clock_mut().latest();
        let (version, end) = (Version::ZERO, End::Unbegun);
        let entry = CommandReply { id, clock, version, end, bytes: &[] }.encode();
        self.outputs.push_back(ReplicationOutput::CommandReply { link, entry });
    }

    /// Handles another node's replies to commands that were handed over to it.
    ///
    /// # Errors
    ///
    /// The error in the replies; those before it were accepted.
    pub fn on_command_replies(
        &mut self,
        now: Now,
        shards: &mut Shards,
        from: NodeId,
        mut rest: &[u8],
    ) -> Result<u64, &'static str> {
        self.assert_drained();
        let mut count = 0;
        while !rest.is_empty() {
            count += 1;
            let CommandReply { id, clock, version, end, bytes } = CommandReply::take(&mut rest)?;
            if self.forwarding.handed.get(&id).is_some_and(|handed| handed.node != from) {
                // Another node was handed this command: only its reply counts.
                continue;
            }
            // The client's next request must follow the change that was made for it there. A clock that is too far
            // ahead has made no version that others have accepted.
            let _ = self.coordinator.clock_mut().observe(clock, now.wall);
            let part = match end {
                End::Reply => Part::Reply,
                End::Count(counts) => Part::Count(counts),
                End::Failed if self.forwarding.is_tried_here(id) => {
                    self.take_back(id);
                    continue;
                }
                End::Failed | End::Uncertain => Part::Failed,
                End::Unbegun => {
                    self.take_back(id);
                    continue;
                }
            };
            if let Some(handed) = self.forwarding.handed.remove(&id) {
                self.traces.end(now.at, Traced::Handed(id, handed.node), "answered");
                let token = handed.runner.token();
                self.end_elsewhere(handed.runner, part, end, bytes, version);
                self.end_handed(token, handed.is_relayed);
            }
        }
        self.run(now, shards);
        Ok(count)
    }

    /// Ends handed commands that are not waited for any longer, with an unknown outcome.
    pub(super) fn give_up_handed(&mut self, is_over: impl Fn(&Handed) -> bool) {
        let handed = &self.forwarding.handed;
        let ids: Vec<u64> = handed.iter().filter(|it| is_over(it.1)).map(|it| *it.0).collect();
        for id in ids {
            let handed = self.forwarding.handed.remove(&id).expect("the command was forwarded");
            let token = handed.runner.token();
            self.finish(handed.runner, Err(UNANSWERED), Version::ZERO);
            self.end_handed(token, handed.is_relayed);
        }
    }

    /// Avoids the nodes that have left a command without an answer, and those of before no longer than needed.
    /// Returns whether these are other nodes than before.
    pub(super) fn avoid_silent(&mut self, now: Now) -> bool {
        let Forwarding { avoided, handed, .. } = &mut self.forwarding;
        let before = avoided.len();
        avoided.retain(|_, until| *until > now.at);
        let has_ended = avoided.len() < before;
        let silent = handed.values().take_while(|handed| handed.until <= now.at);
        let until = now.at + AVOIDED;
        let new_count = silent.filter(|it| avoided.insert(it.node, until).is_none()).count();
        has_ended || new_count > 0
    }

    /// Sends another node's reply to its sender.
    fn end_elsewhere(
        &mut self,
        runner: Runner,
        part: Part,
        end: End,
        bytes: &[u8],
        version: Version,
    ) {
        match runner {
            Runner::Request { request, .. } => {
                self.tell(request.reply_to, part, end, bytes.to_vec(), version);
            }
            Runner::Job(mut job) => {
                let is_done = equivalent::value_of(&part, bytes).is_some_and(|it| job.replied(it));
                let end = if is_done { Ok(()) } else { Err(UNANSWERED) };
                self.finish(Runner::Job(job), end, version);
            }
        }
    }

    fn end_handed(&mut self, token: Token, is_relayed: bool) {
        let waiting = self.forwarding.end_away(token, is_relayed);
        self.ask_first(waiting);
    }
}

/// The command with that name, which may have several words.
fn command_called(name: &[u8]) -> Option<&'static Clients> {
    let word_end = name.iter().position(|byte| *byte == b'|').unwrap_or(name.len());
    let command = command_of(&name[..word_end], || name.get(word_end + 1..));
    command.filter(|command| command.name.as_bytes().eq_ignore_ascii_case(name))
}
