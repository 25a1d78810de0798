//! The table of exceptions: every way in which observations may differ, with its reason.

use gridkv_core::exec::Command;

use crate::observation::{Aspect, Trial};
use crate::routes::Route;

/// What is compared with a node with one core.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Context {
    Node,
    /// The sharded database 0 of a cluster.
    Sharded,
    /// A one-slot database of a cluster.
    OneSlot,
    /// Valkey, or Redis for what only Redis has.
    Peer,
}

/// Why an exception is acceptable.
#[derive(Clone, Copy, Debug)]
enum Reason {
    /// The result is random or depends on the clock, in Valkey too.
    Undetermined,
    /// `differences.md` contains this text.
    Documented(&'static str),
}

/// What must still hold.
#[derive(Clone, Copy, Debug)]
enum Tolerance {
    Anything,
    /// The descriptions have the same words.
    AnyOrder,
    /// The descriptions are equal apart from their numbers.
    AnyNumbers,
    /// Each key has what is expected of it, if anything is.
    AtLeast,
}

struct Exception {
    /// The names of commands, or empty for all. The other lists work in the same way.
    commands: &'static str,
    contexts: &'static [Context],
    routes: &'static [Route],
    aspects: &'static [Aspect],
    /// An option that the request must have.
    option: Option<&'static str>,
    tolerance: Tolerance,
    reason: Reason,
}

const fn exception(
    commands: &'static str,
    aspects: &'static [Aspect],
    tolerance: Tolerance,
    reason: Reason,
) -> Exception {
    Exception { commands, contexts: &[], routes: &[], aspects, option: None, tolerance, reason }
}

impl Exception {
    const fn only_in(self, contexts: &'static [Context]) -> Self {
        Self { contexts, ..self }
    }

    const fn only_with(self, option: &'static str) -> Self {
        Self { option: Some(option), ..self }
    }

    const fn only_by(self, routes: &'static [Route]) -> Self {
        Self { routes, ..self }
    }
}

const PEER: &[Context] = &[Context::Peer];
const CLUSTER: &[Context] = &[Context::Sharded, Context::OneSlot];
const REPLY: &[Aspect] = &[Aspect::Reply];
const NOTIFICATIONS: &[Aspect] = &[Aspect::Events, Aspect::Invalidations, Aspect::Watches];
const REPLY_AND_STATE: &[Aspect] = &[Aspect::Reply, Aspect::State];

const ROLLBACK: Reason = Reason::Documented("A script that fails writes and publishes nothing.");

#[rustfmt::skip]
const EXCEPTIONS: &[Exception] = {
    use Reason::{Documented, Undetermined};
    use Tolerance::{AnyNumbers, AnyOrder, Anything, AtLeast};
    &[
        exception("hrandfield srandmember zrandmember", REPLY, Anything, Undetermined),
        exception("spop", REPLY_AND_STATE, Anything, Undetermined),
        exception("object|idletime xinfo|consumers xinfo|stream", REPLY, AnyNumbers, Undetermined),
        exception("", &[], Anything, ROLLBACK).only_by(&[Route::ScriptRaisingError]).only_in(PEER),
        exception("", &[Aspect::Statistics], Anything, ROLLBACK).only_by(&[Route::ScriptRaisingError]),
        exception("hgetall hkeys hscan hvals sdiff sinter smembers sscan sunion", REPLY, AnyOrder,
            Documented("Larger hashes, sets and samples are in no particular order.")).only_in(PEER),
        exception("flushall", &[Aspect::Isolation], Anything,
            Documented("In a cluster, `FLUSHALL` divides a transaction")).only_in(CLUSTER),
        exception("dbsize flushdb keys randomkey scan", &[Aspect::Isolation], Anything,
            Documented("So do `FLUSHDB`, `SCAN`, `KEYS`, `DBSIZE` and `RANDOMKEY` in a sharded database")).only_in(&[Context::Sharded]),
        exception("", &[Aspect::Invalidations], AtLeast,
            Documented("In a cluster, an invalidation can be repeated later.")).only_in(CLUSTER),
        exception("move", &[], Anything, Documented("nothing is atomic across slots")).only_in(CLUSTER),
        exception("copy", &[], Anything, Documented("nothing is atomic across slots")).only_with("DB").only_in(CLUSTER),
        exception("sort sort_ro", &[], Anything, Documented("nothing is atomic across slots"))
            .only_with("BY").only_in(&[Context::Sharded]),
        exception("memory|usage", REPLY, AnyNumbers, Documented("`MEMORY USAGE` and `OBJECT FREQ` depend on the backend")),
        exception("object|freq", &[Aspect::Reply, Aspect::Statistics], Anything,
            Documented("`MEMORY USAGE` and `OBJECT FREQ` depend on the backend")),
        exception("gridkv|dump", REPLY, AnyNumbers, Undetermined),
        exception("dump", REPLY, Anything,
            Documented("`DUMP` may choose another encoding")).only_in(PEER),
        exception("xinfo|groups", REPLY, Anything, Documented("The `lag` of a consumer group is exact.")).only_in(PEER),
        exception("hexpire hexpireat", &[Aspect::State], AnyNumbers,
            Documented("Expiry times end in the year 10889.")).only_in(PEER),
        exception("hexpireat hpexpireat", &[Aspect::Events], Anything, Documented("There is no `hexpired`")).only_in(PEER),
        exception("xadd", &[Aspect::Events], Anything, Documented("no `xtrim` for `XADD`")).only_in(PEER),
        exception("ltrim xgroup|setid", &[Aspect::Events], Anything,
            Documented("Commands that change nothing usually have no event.")).only_in(PEER),
        exception("bitfield", NOTIFICATIONS, Anything,
            Documented("A `BITFIELD` that creates its key counts as a write even if all its operations fail.")).only_in(PEER),
    ]
};

/// Returns the route by which the reference is obtained.
pub(crate) fn reference_route(route: Route) -> Route {
    match route {
        // The script is rolled back. See `ROLLBACK`.
        Route::ScriptRaisingError | Route::Omitted => Route::Omitted,
        _ => Route::Alone,
    }
}

/// Returns the exceptions for an aspect of a command.
fn find(
    context: Context,
    command: &Command,
    route: Route,
    aspect: Aspect,
) -> impl Iterator<Item = &'static Exception> {
    fn admits<T: PartialEq>(list: &[T], item: T) -> bool {
        list.is_empty() || list.contains(&item)
    }
    EXCEPTIONS.iter().filter(move |it| {
        admits(&it.commands.split_whitespace().collect::<Vec<_>>(), command.name)
            && admits(it.contexts, context)
            && admits(it.routes, route)
            && admits(it.aspects, aspect)
    })
}

/// Returns true if the command is known to divide a transaction.
pub(crate) fn may_divide(context: Context, command: &Command) -> bool {
    find(context, command, Route::Multi, Aspect::Isolation).next().is_some()
}

/// Returns true if two descriptions are equal, or an exception covers their difference.
pub(crate) fn are_equivalent(
    context: Context,
    trial: &Trial,
    aspect: Aspect,
    descriptions: [&String; 2],
) -> bool {
    let are_equal_after =
        |normalize: fn(&str) -> String| normalize(descriptions[0]) == normalize(descriptions[1]);
    let has_option = |it: &&Exception| it.option.is_none_or(|option| trial.case.has_word(option));
    descriptions[0] == descriptions[1]
        || differ_only_in_times(descriptions)
        || find(context, trial.case.command, trial.route, aspect).filter(has_option).any(|it| {
            match it.tolerance {
                Tolerance::Anything => true,
                Tolerance::AtLeast => {
                    let [expected, seen] = descriptions.map(|it| it.split(';').map(str::trim));
                    expected
                        .zip(seen)
                        .all(|(expected, seen)| expected.is_empty() || expected == seen)
                }
                Tolerance::AnyOrder => are_equal_after(sorted),
                Tolerance::AnyNumbers => {
                    are_equal_after(|it| it.replace(|it: char| it.is_ascii_digit(), ""))
                }
            }
        })
}

/// Returns true if the words are equal, apart from large numbers that are as close as two readings of the
/// clock during a test.
fn differ_only_in_times(descriptions: [&String; 2]) -> bool {
    const TIME_MIN: u64 = 1_000_000;
    const MILLIS_MAX: u64 = 1_800_000;
    let time = |word: &str| word.trim_start_matches(':').split('-').next()?.parse::<u64>().ok();
    let is_close = |(first, second): (&str, &str)| match (time(first), time(second)) {
        (Some(first @ TIME_MIN..), Some(second)) => first.abs_diff(second) < MILLIS_MAX,
        _ => first == second,
    };
    let [first, second] = descriptions.map(|it| it.split(' '));
    first.clone().count() == second.clone().count() && first.zip(second).all(is_close)
}

fn sorted(description: &str) -> String {
    let mut words: Vec<_> = description.split(' ').collect();
    words.sort_unstable();
    words.join(" ")
}

#[test]
fn manual_explains_every_exception() {
    let page = include_str!("../../../engine/docs/use/differences.md");
    let page = page.split_whitespace().collect::<Vec<_>>().join(" ");
    for exception in EXCEPTIONS {
        if let Reason::Documented(quote) = exception.reason {
            assert!(page.contains(quote), "differences.md does not say: {quote}");
        }
    }
}
