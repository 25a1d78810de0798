//! Derives the [keyspace events](crate::pubsub::events) of a command, with the names of Valkey 9.1,
//! from the writes that it has made. Handlers know nothing about events.
//!
//! # Invariants
//!
//! - An event is sent only if its write was applied. If the command runs on a write set or as a dry
//!   run, its events therefore travel with its reply, like [`published`] messages.
//! - A client that subscribes before a write takes effect receives its events, provided that they
//!   were enabled when the command ran. If a transaction has no room for them, the client is disconnected.

use std::collections::VecDeque;

use gridkv_cluster::model::token::hidden::is_hidden;

use super::{Command, Flag, Options, is_keyword};
use crate::pubsub::changed::{ChangedKeys, Detail, Write};
use crate::pubsub::events::{Event, EventFlags};
use crate::pubsub::published;
use crate::reply_to::PartOutcome;
use crate::shard::View;

/// An event, an option, and the event that a request with this option has instead.
const VARIANTS: &[(&str, &str, &str)] = &[
    ("expire", "PERSIST", "persist"),
    ("hexpire", "PERSIST", "hpersist"),
    ("incrby", "BYFLOAT", "incrbyfloat"),
    ("lpop", "RIGHT", "rpop"),
    ("zadd", "INCR", "zincr"),
    ("zpopmin", "MAX", "zpopmax"),
];

const CLASSES: &[(&str, u8)] = &[
    ("generic", b'g'),
    ("geo", b'z'),
    ("hash", b'h'),
    ("list", b'l'),
    ("set", b's'),
    ("sorted-set", b'z'),
    ("stream", b't'),
];

/// Where a command runs: a view, the shards of a core, or the scope of a transaction.
pub(crate) trait EventSink {
    fn changed_keys(&self) -> &ChangedKeys;

    /// Returns true if a client can subscribe before the writes take effect, and there is room for their events.
    fn awaits_subscribers(&mut self) -> bool;

    /// Accepts the encoded events of a command whose reply ends `out`.
    fn send_events(&mut self, entries: Vec<u8>, out: &mut Vec<u8>);
}

impl EventSink for View {
    #[inline]
    fn changed_keys(&self) -> &ChangedKeys {
        self.changed_keys()
    }

    fn awaits_subscribers(&mut self) -> bool {
        self.is_task() || self.is_in_batch() || self.is_dry_run() || self.defers_commit
    }

    fn send_events(&mut self, entries: Vec<u8>, out: &mut Vec<u8>) {
        if self.is_in_batch() || self.is_dry_run() {
            published::attach(out, &entries);
        } else {
            self.changed_keys().events.borrow_mut().extend(entries);
        }
    }
}

/// The result of a handler.
pub(crate) trait HandlerResult {
    /// Returns false if the command has failed or has to wait.
    fn has_succeeded(&self) -> bool;
}

impl HandlerResult for PartOutcome {
    fn has_succeeded(&self) -> bool {
        matches!(self, Self::Reply | Self::Count(_))
    }
}

impl<T, E> HandlerResult for Result<T, E> {
    fn has_succeeded(&self) -> bool {
        self.is_ok()
    }
}

/// Runs the handler of a request or of one of its parts, and sends its events. Every route that can
/// have events calls its handlers through this hook. `run` appends the reply to `out`.
#[inline(always)]
pub(crate) fn observe<S: EventSink, T: HandlerResult>(
    sink: &mut S,
    command: &Command,
    args: &[&[u8]],
    out: &mut Vec<u8>,
    run: impl FnOnce(&mut S, &mut Vec<u8>) -> T,
) -> T {
    let directory = sink.changed_keys().directory();
    let is_wanted = (directory.wants_events() || (directory.are_events_enabled() && sink.awaits_subscribers()))
        && command.has(Flag::Write)
        // The commands within these have their own events.
        && !command.is_script()
        && !command.has(Flag::Internal);
    if is_wanted {
        sink.changed_keys().writes.replace(Some(Vec::new()));
    }
    let start = out.len();
    let result = run(sink, out);
    if is_wanted {
        let reply = result.has_succeeded().then(|| &out[start..]);
        let entries = finish(sink.changed_keys(), command, args, reply);
        sink.send_events(entries, out);
    }
    result
}

/// Ends the recording, and returns the encoded events. `reply` is `None` if the command has failed.
#[cold]
fn finish(
    changed: &ChangedKeys,
    command: &Command,
    args: &[&[u8]],
    reply: Option<&[u8]>,
) -> Vec<u8> {
    let mut writes = changed.writes.take().unwrap_or_default();
    writes.retain(|it| !is_hidden(&it.key));
    let flags = changed.directory().event_flags();
    reply.map(|reply| encode(command, args, reply, &writes, flags)).unwrap_or_default()
}

/// Attaches the event of a forwarded `DEL`, whose result has no room for it, to the empty `reply`.
pub(crate) fn attach_deletion(changed: &ChangedKeys, key: &[u8], reply: &mut Vec<u8>) {
    if changed.directory().wants_events() || changed.directory().are_events_enabled() {
        let mut entries = Vec::new();
        Event { class: b'g', name: b"del", key }.encode(&mut entries);
        published::attach(reply, &entries);
    }
}

/// Returns the arguments of a request that can be options.
fn options<'a>(command: &Command, args: &'a [&'a [u8]]) -> &'a [&'a [u8]] {
    let last_key = command.key_positions(args).last().unwrap_or(0);
    let rest = args.get(last_key + 1..).unwrap_or_default();
    let until =
        |is_end: fn(&[u8]) -> bool| &rest[..rest.iter().take_while(|it| !is_end(it)).count()];
    match command.options {
        Options::None => &[],
        Options::All => rest,
        Options::AfterValue => rest.get(1..).unwrap_or_default(),
        Options::BeforeFields => until(|it| is_keyword(it, "FIELDS")),
        Options::BeforeScores => until(|it| {
            !["NX", "XX", "GT", "LT", "CH", "INCR"].iter().any(|name| is_keyword(it, name))
        }),
        Options::ImpliedExpiry => &[b"EX"],
    }
}

/// Returns the class and the name of the main event of a request with these options.
fn main_event(command: &Command, has: impl Fn(&str) -> bool) -> (u8, &'static str) {
    let name = command.event;
    let name = VARIANTS.iter().find(|it| it.0 == name && has(it.1)).map_or(name, |it| it.2);
    let class = match name {
        "expire" | "persist" => b'g',
        "sortstore" => b'l',
        _ => CLASSES.iter().find(|it| it.0 == command.group).map_or(b'$', |it| it.1),
    };
    (class, name)
}

/// Encodes the events of one command. The first event of a new key follows the event `new`.
struct EventEncoder<'a> {
    entries: Vec<u8>,
    flags: EventFlags,
    /// The new keys that have no event yet, in the order of their events.
    created: VecDeque<&'a [u8]>,
}

impl<'a> EventEncoder<'a> {
    fn new(command: &Command, writes: &'a [Write], flags: EventFlags) -> Self {
        // Valkey deletes the key that these commands replace.
        let recreates = matches!(command.name, "copy" | "rename" | "restore");
        let is_new = |write: &&Write| write.is_new || (recreates && !write.is_deletion);
        let created = writes.iter().filter(is_new).map(|it| &*it.key).collect();
        Self { entries: Vec::new(), flags, created }
    }

    fn emit(&mut self, class: u8, name: &str, key: &[u8]) {
        // A moved key exists under its new name before the event of its old name.
        let is_first = |new: &&[u8]| *new == key || name.ends_with("_from");
        if let Some(key) = self.created.front().copied().filter(is_first) {
            self.created.pop_front();
            Event { class: b'n', name: b"new", key }.encode(&mut self.entries);
        }
        if self.flags.generates(class) {
            Event { class, name: name.as_bytes(), key }.encode(&mut self.entries);
        }
    }
}

/// Returns true if the reply shows that the command with this event has changed nothing, even if it has written.
fn reports_no_change(event: &str, reply: &[u8]) -> bool {
    match (event, reply) {
        ("sadd" | "pfadd" | "xtrim", b":0\r\n") => true,
        // The reply for each ID is 1 if its entry was deleted.
        ("xdel", [b'*', ..]) => memchr::memmem::find(reply, b":1\r").is_none(),
        _ => false,
    }
}

fn encode(
    command: &Command,
    args: &[&[u8]],
    reply: &[u8],
    writes: &[Write],
    flags: EventFlags,
) -> Vec<u8> {
    let mut encoder = EventEncoder::new(command, writes, flags);
    let mut emit = |class, name: &str, key: &[u8]| encoder.emit(class, name, key);
    let options = options(command, args);
    let has = |option: &str| options.iter().any(|it| is_keyword(it, option));
    let (class, name) = main_event(command, has);
    if name.is_empty() {
        // Reads and claims have no event of their own, but may create their consumer.
        let streams = writes.iter().filter(|it| it.detail == Some(Detail::NewConsumer));
        streams.for_each(|it| emit(class, "xgroup-createconsumer", &it.key));
    }
    if name.is_empty() || reports_no_change(name, reply) || writes.is_empty() {
        return encoder.entries;
    }
    let is_emptied =
        || writes.iter().rfind(|it| it.key == args[1]).is_some_and(|it| it.is_deletion);
    let end =
        |at: usize| if args.get(at).is_some_and(|it| is_keyword(it, "LEFT")) { 'l' } else { 'r' };
    match name {
        "rename" | "renamenx" | "move" => {
            let name = name.trim_end_matches("nx");
            emit(class, &format!("{name}_from"), args[1]);
            let target = writes.iter().find(|it| it.key != args[1]);
            target.into_iter().for_each(|it| emit(class, &format!("{name}_to"), &it.key));
        }
        "lmove" | "blmove" | "rpoplpush" | "brpoplpush" => {
            emit(class, &format!("{}push", if args.len() > 4 { end(4) } else { 'l' }), args[2]);
            emit(class, &format!("{}pop", end(3)), args[1]);
            if is_emptied() {
                emit(b'g', "del", args[1]);
            }
        }
        _ => {
            let sets_expiry = (name.ends_with("set") || name.starts_with("incrby"))
                && ["EX", "PX", "EXAT", "PXAT"].into_iter().any(has);
            // Only the removal of the last element has an event before that of the deletion.
            let removes_elements = !matches!(class, b'g' | b'$') && !name.ends_with("store");
            for Write { key, is_deletion, detail, .. } in writes {
                let sets_expiry = sets_expiry && *detail != Some(Detail::KeptExpiry);
                match name {
                    "smove" => emit(class, if key == args[1] { "srem" } else { "sadd" }, key),
                    _ if *is_deletion && !removes_elements => {}
                    _ => emit(class, &name.replace('|', "-"), key),
                }
                match class {
                    b'g' | b'$' if *is_deletion && (sets_expiry || name == "expire") => {
                        emit(b'x', "expired", key);
                    }
                    _ if *is_deletion => emit(b'g', "del", key),
                    b'h' if sets_expiry => emit(class, "hexpire", key),
                    _ if sets_expiry => emit(b'g', "expire", key),
                    _ if *detail == Some(Detail::RemovedExpiry) => emit(b'g', "persist", key),
                    _ => {}
                }
            }
        }
    }
    encoder.entries
}
