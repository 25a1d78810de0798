//! Runs one request: here, on the cores that own its keys, or as a task.

use std::rc::Rc;
use std::time::{Duration, Instant};

use gridkv_cluster::Token;
use gridkv_core::resp::{Arguments, Reply};
use smallvec::SmallVec;

use super::{BATCH_COUNT, KEY_BYTES_TURN, KEY_COUNT_MAX, Session};
use crate::core::block::Block;
use crate::core::commands::failure::Failure;
use crate::core::commands::table::place_of;
use crate::core::commands::{Command, Each, Flag, Run, text};
use crate::core::disk_queue::Parked;
use crate::core::forward::About;
use crate::core::replication::Incoming;
use crate::core::replies::Gather;
use crate::core::reply_to::{Asker, Part, Waiter};
use crate::core::request::Request;
use crate::core::wait::Hold;
use crate::handle::Handle;
use crate::runtime::World;
use crate::runtime::tasks::{Urgency, pause};
use crate::server::commands::{Handler, SessionCall, TaskCall, docs};

/// Requests of at least this many bytes are timed on their own, whatever their command.
const TIMED_REQUEST_BYTES: usize = 64 << 10;

/// Additional delay of the reply for each further wrong password of a connection.
const WRONG_PASSWORD_DELAY: Duration = Duration::from_millis(100);

/// A command over very many keys, or very large ones, which runs piece by piece. Until it is done,
/// it stays at the front of its connection's input.
pub(super) struct Piecewise {
    command: &'static Command,
    /// The positions of its arguments, and its length.
    pub(super) request: Arguments,
    pub(super) len: usize,
    /// The index of the next argument.
    next: usize,
    sequence: Option<u64>,
}

impl Piecewise {
    /// Its command and the next key. `input` begins with the request.
    pub(super) fn next<'i>(&'i self, input: &'i [u8]) -> (&'static Command, &'i [u8]) {
        (self.command, self.request.get(self.next, input))
    }

    /// Whether all of its keys have one reply, whose place is taken already.
    pub(super) fn has_one_reply(&self) -> bool {
        self.sequence.is_some()
    }
}

impl Session {
    /// Runs one request, and times it if it can be slow.
    pub(super) fn begin(
        &mut self,
        world: &mut World,
        command: &'static Command,
        token: Token,
        arguments: &[&[u8]],
        request_bytes: usize,
    ) {
        if request_bytes < TIMED_REQUEST_BYTES && command.has(Flag::Fast) {
            return self.run(world, command, token, arguments);
        }
        let before = Instant::now();
        self.run(world, command, token, arguments);
        let took = before.elapsed();
        world.effort.add_time(took);
        world.turns.note_command(command.name, took);
        world.note_time(took, arguments, &self.client);
    }

    pub(super) fn run(
        &mut self,
        world: &mut World,
        command: &'static Command,
        token: Token,
        arguments: &[&[u8]],
    ) {
        match command.run {
            Run::Container => {
                self.run_session(world, arguments, |call| docs::container(call, command));
            }
            Run::Key(_) => {
                let core = world.shards.core_of(token);
                if core == world.id {
                    self.run_local(world, command, token, arguments);
                } else {
                    let gather = command.gather_of(arguments);
                    let sequence = self.wait(world, (gather, 1), arguments);
                    self.ask(world, core, sequence, command, token, arguments);
                }
            }
            Run::Each(each) => self.run_each(world, command, each, arguments),
            Run::Session | Run::Task => self.run_handler(world, command, arguments),
            Run::Exec => self.exec(world),
            Run::With => self.run_with(world, arguments),
            Run::Subscribe { begins: true, are_patterns } => {
                self.subscribe(world, arguments, are_patterns);
            }
            Run::Subscribe { begins: false, are_patterns } => {
                self.unsubscribe(world, arguments, are_patterns);
            }
            Run::Digest => unreachable!("it was replaced by its script"),
            Run::Joint(..) => {
                let block = (Block::of(command, arguments), world.kept.all.weigh(0));
                self.run_block(world, block, Vec::new());
            }
        }
    }

    /// Reserves the place of a later reply to the current request, in `part_count` parts. `words` are those of the
    /// request, or of one part of it.
    pub(super) fn wait(
        &mut self,
        world: &mut World,
        (gather, part_count): (Gather, u32),
        words: &[&[u8]],
    ) -> u64 {
        let (protocol, begun) = (self.client.protocol, world.latencies.later(words));
        self.replies.wait(gather, protocol, part_count, self.is_mute(), begun)
    }

    /// Runs a command about the connection, or starts the task of a command.
    pub(super) fn run_handler(
        &mut self,
        world: &mut World,
        command: &'static Command,
        arguments: &[&[u8]],
    ) {
        let handler = world.node.handlers[place_of(command)];
        let (run, urgency) = match handler.expect("a command that needs a handler has one") {
            Handler::Session(run) => return self.run_session(world, arguments, run),
            Handler::Task(run, urgency) => (run, urgency),
        };
        let protocol = self.client.protocol;
        let sequence = self.wait(world, (Gather::One, 1), arguments);
        self.barrier = Some(sequence);
        let waiter = Waiter { connection: self.connection.into(), sequence };
        let call = TaskCall {
            waiter,
            core: world.id,
            arguments: arguments.iter().map(|argument| argument.to_vec()).collect(),
            protocol,
            client_id: self.client.id,
            client: self.client.asker(world.owner(&self.client.user)),
            handle: Handle::of_command(&world.node).at_level(self.client.level),
            out: Rc::default(),
            pieces: Rc::default(),
        };
        world.tasks.spawn(waiter, (urgency, command.name), call.reply_of(run));
    }

    /// Answers a wrong password, each time with a longer delay.
    fn refuse_later(&mut self, world: &mut World, failure: &Failure) {
        let delay = WRONG_PASSWORD_DELAY * self.client.wrong_password_count.min(20);
        self.client.wrong_password_count += 1;
        let protocol = self.client.protocol;
        let sequence = self.wait(world, (Gather::One, 1), &[]);
        self.barrier = Some(sequence);
        let waiter = Waiter { connection: self.connection.into(), sequence };
        let mut reply = Vec::new();
        Reply::new(&mut reply, protocol).error(failure);
        world.tasks.spawn(waiter, (Urgency::Client, "auth"), async move {
            pause(delay).await;
            vec![reply]
        });
    }

    fn run_session(
        &mut self,
        world: &mut World,
        arguments: &[&[u8]],
        run: impl FnOnce(&mut SessionCall<'_, '_>) -> Result<(), Failure>,
    ) {
        let out = self.replies.buffer();
        let before = out.len();
        let reply = Reply::new(out, self.client.protocol);
        let call = &mut SessionCall { client: &mut self.client, world, arguments, reply };
        if let Err(failure) = run(call) {
            let out = self.replies.buffer();
            out.truncate(before);
            if failure == Failure::WrongPassword {
                return self.refuse_later(world, &failure);
            }
            world.counters.errors.count(failure.to_string());
            Reply::new(out, self.client.protocol).error(failure);
        }
        if self.is_mute() {
            self.replies.buffer().truncate(before);
        }
    }

    /// Runs a request with a single reply on this core, or parks it.
    #[inline]
    fn run_local(
        &mut self,
        world: &mut World,
        command: &'static Command,
        token: Token,
        arguments: &[&[u8]],
    ) {
        if world.is_replicated() {
            return self.defer(world, None, command, token, arguments);
        }
        if world.parking.holds_up(token) {
            return self.park(world, None, command, token, arguments);
        }
        let protocol = self.client.protocol;
        let out = self.replies.buffer();
        let before = out.len();
        let shard = world.shards.of(token);
        let part = command.run_part(shard, token, arguments, out, protocol);
        if part == Part::Wait {
            return self.park(world, None, command, token, arguments);
        }
        let hold = shard.take_hold();
        self.end_local(world, before, part, hold);
    }

    /// Runs one part of the reply `sequence` on this core, or parks it.
    fn run_local_part(
        &mut self,
        world: &mut World,
        sequence: u64,
        command: &'static Command,
        token: Token,
        arguments: &[&[u8]],
    ) {
        if world.is_replicated() {
            return self.defer(world, Some(sequence), command, token, arguments);
        }
        if world.parking.holds_up(token) {
            return self.park(world, Some(sequence), command, token, arguments);
        }
        let mut out = Vec::new();
        let shard = world.shards.of(token);
        let part = command.run_part(shard, token, arguments, &mut out, self.client.protocol);
        if part == Part::Wait {
            return self.park(world, Some(sequence), command, token, arguments);
        }
        match shard.take_hold() {
            None => {
                if let Some(complete) = self.replies.deliver(sequence, part, &out) {
                    world.complete(complete, &self.client);
                }
            }
            Some(hold) => {
                let waiter = Waiter { connection: self.connection.into(), sequence };
                world.held.part(hold, Asker::Client(waiter), part, &out);
            }
        }
    }

    /// Passes a request for a key with copies on other nodes to the cluster: a part of the reply
    /// `sequence`, or a reply of its own.
    fn defer(
        &mut self,
        world: &mut World,
        sequence: Option<u64>,
        command: &'static Command,
        token: Token,
        arguments: &[&[u8]],
    ) {
        let protocol = self.client.protocol;
        let gather = command.gather_of(arguments);
        let sequence = sequence.unwrap_or_else(|| self.wait(world, (gather, 1), arguments));
        let asker = Asker::Client(Waiter { connection: self.connection.into(), sequence });
        let request = Request::new(&world.waiting, asker, command, protocol, token, arguments);
        world.ask_cluster(Incoming::request(request, self.client.level));
    }

    /// Parks a request that cannot run yet: a part of the reply `sequence`, or a reply of its own.
    #[cold]
    fn park(
        &mut self,
        world: &mut World,
        sequence: Option<u64>,
        command: &'static Command,
        token: Token,
        arguments: &[&[u8]],
    ) {
        let protocol = self.client.protocol;
        let gather = command.gather_of(arguments);
        let sequence = sequence.unwrap_or_else(|| self.wait(world, (gather, 1), arguments));
        let asker = Asker::Client(Waiter { connection: self.connection.into(), sequence });
        let request = Request::new(&world.waiting, asker, command, protocol, token, arguments);
        world.park(token, Parked::Request(request));
    }

    /// Finishes the reply of a part that ran here. The reply begins at `before` in the buffer.
    #[inline]
    fn end_local(&mut self, world: &mut World, before: usize, part: Part, hold: Option<Hold>) {
        if part == Part::Failed {
            let out = self.replies.buffer();
            world.counters.errors.count(&out[before..]);
            let failure = text(&out[before..]);
            out.truncate(before);
            Reply::new(out, self.client.protocol).error(failure);
        }
        if self.is_mute() {
            self.replies.buffer().truncate(before);
        }
        if let Some(hold) = hold {
            self.replies.hold(before, hold, world.latencies.held());
        }
    }

    /// Runs a command over many keys: at once if they are few, otherwise piece by piece.
    fn run_each(
        &mut self,
        world: &mut World,
        command: &'static Command,
        each: Each,
        arguments: &[&[u8]],
    ) {
        let protocol = self.client.protocol;
        let key_count = command.key_indexes(arguments.len()).count();
        if matches!(each, Each::Set) && arguments.len().is_multiple_of(2) {
            return self.refuse(world, &Failure::Arity(command.name.to_owned()));
        }
        let sequence = match each {
            Each::Values => {
                if !self.is_mute() {
                    Reply::new(self.replies.buffer(), protocol).array(key_count);
                }
                None
            }
            Each::Count(_) | Each::Set => {
                let gather = if matches!(each, Each::Set) { Gather::Done } else { Gather::Count };
                let parts = u32::try_from(key_count).expect("bounded by the parser");
                Some(self.wait(world, (gather, parts), &arguments[1..]))
            }
        };
        let mut next = 1;
        if key_count <= KEY_COUNT_MAX {
            next += self.treat_keys(world, command, &arguments[1..], sequence);
            if next == arguments.len() {
                return;
            }
        }
        let (request, len) = (Arguments::new(), 0);
        self.piecewise = Some(Box::new(Piecewise { command, request, len, next, sequence }));
    }

    /// Handles the next keys of a command over very many, whose request is at the front of `input`.
    /// Returns the request's length when all keys are done.
    pub(super) fn advance_piecewise(&mut self, world: &mut World, input: &[u8]) -> Option<usize> {
        let mut piecewise = self.piecewise.take()?;
        let Piecewise { command, next, sequence, len, .. } = *piecewise;
        let keys = piecewise.request.len() - next;
        let count = keys.min(KEY_COUNT_MAX * command.keys.step);
        let arguments: Vec<&[u8]> =
            (next..next + count).map(|index| piecewise.request.get(index, input)).collect();
        let treated = self.treat_keys(world, command, &arguments, sequence);
        if treated == keys {
            return Some(len);
        }
        piecewise.next += treated;
        self.piecewise = Some(piecewise);
        None
    }

    /// Handles keys, each with its value if it has one: here, or on the cores that own them. Returns
    /// the number of arguments that were handled: all, or as many as one turn may, or until replies
    /// must leave first.
    fn treat_keys(
        &mut self,
        world: &mut World,
        command: &'static Command,
        arguments: &[&[u8]],
        sequence: Option<u64>,
    ) -> usize {
        let step = command.keys.step;
        let (mut next, mut bytes) = (0, 0);
        for keys in arguments.chunks(step * BATCH_COUNT) {
            let tokens: SmallVec<[Token; BATCH_COUNT]> =
                keys.chunks(step).map(|it| world.shards.token_key().token(it[0])).collect();
            world.shards.prefetch(&tokens);
            for (token, part) in tokens.into_iter().zip(keys.chunks(step)) {
                // The first key is always handled: whether it may be was checked before.
                let core = world.shards.core_of(token);
                let is_over = bytes >= KEY_BYTES_TURN
                    || world.effort.is_spent()
                    || world.is_full()
                    || !world.links.has_room(core);
                if next > 0 && (is_over || (sequence.is_none() && self.is_full(world))) {
                    return next;
                }
                next += part.len();
                bytes += part.iter().map(|it| it.len()).sum::<usize>();
                if sequence.is_none() {
                    self.replies.begin();
                }
                if core != world.id {
                    let sequence =
                        sequence.unwrap_or_else(|| self.wait(world, (Gather::Value, 1), part));
                    self.ask(world, core, sequence, command, token, part);
                    continue;
                }
                match sequence {
                    None => self.run_local(world, command, token, part),
                    Some(sequence) => {
                        self.run_local_part(world, sequence, command, token, part);
                    }
                }
            }
        }
        next
    }

    /// Requests a part of a reply from another core.
    fn ask(
        &mut self,
        world: &mut World,
        core: usize,
        sequence: u64,
        command: &'static Command,
        token: Token,
        arguments: &[&[u8]],
    ) {
        if world.node.ports[core].is_stopped() {
            world.counters.errors.count(Failure::CoreStopped.to_string());
            self.replies.fail(sequence, &Failure::CoreStopped);
            return;
        }
        world.counters.forwarded += 1;
        let waiter = Waiter { connection: self.connection.into(), sequence };
        let about =
            About { command, protocol: self.client.protocol, token, level: self.client.level };
        world.links.request(core, waiter, about, arguments);
    }
}
