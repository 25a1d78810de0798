//! The notation for rows of the command table. Columns: name, arity, flags, group, first Redis
//! version, execution, summary.

pub(super) use crate::exec::Options;
use crate::exec::effects::Effects;
pub(super) use crate::exec::key_use::{
    ADDS, APPENDS, CHANGES, CHANGES_AND_REMOVES, COMBINES, COMPARES_AND_DELETES, COPIES, COUNTS,
    DELETES, MERGES, MOVES, READS, READS_AND_EXPIRES, READS_METADATA, REMOVES, RENAMES,
    RENAMES_NEW, SETS, TAKES, UPDATES,
};
use crate::exec::key_use::{AccessSpec, KeyUses, KeyUsesFn};
use crate::exec::{Command, Flag, KeySearch, KeySpec, Run};

type Flags = &'static [Flag];

pub(super) const READ: Flags = &[Flag::ReadOnly];
pub(super) const READ_FAST: Flags = &[Flag::ReadOnly, Flag::Fast];
pub(super) const WRITE: Flags = &[Flag::Write];
pub(super) const INTERNAL: Flags = &[Flag::Write, Flag::Internal];
pub(super) const WRITE_FAST: Flags = &[Flag::Write, Flag::Fast];
pub(super) const WRITE_OOM: Flags = &[Flag::Write, Flag::DenyOom];
pub(super) const WRITE_OOM_FAST: Flags = &[Flag::Write, Flag::DenyOom, Flag::Fast];
pub(super) const READ_BLOCKING: Flags = &[Flag::ReadOnly, Flag::Blocking];
pub(super) const WRITE_BLOCKING: Flags = &[Flag::Write, Flag::Blocking];
pub(super) const WRITE_OOM_BLOCKING: Flags = &[Flag::Write, Flag::DenyOom, Flag::Blocking];
pub(super) const POP: Flags = &[Flag::Write, Flag::PopsFirst];
pub(super) const BLOCKING_POP: Flags = &[Flag::Write, Flag::Blocking, Flag::PopsFirst];
pub(super) const FAST_BLOCKING_POP: Flags =
    &[Flag::Write, Flag::Blocking, Flag::Fast, Flag::PopsFirst];
pub(super) const CONNECTION: Flags = &[Flag::NoScript, Flag::Loading, Flag::Stale];
pub(super) const FAST_CONNECTION: Flags = &[Flag::Fast, Flag::Loading, Flag::Stale];
pub(super) const CLIENT_STATE: Flags =
    &[Flag::NoScript, Flag::Loading, Flag::Stale, Flag::AllowBusy];
pub(super) const TRANSACTION: Flags =
    &[Flag::NoScript, Flag::Loading, Flag::Stale, Flag::Fast, Flag::AllowBusy];
pub(super) const BEFORE_TRANSACTION: Flags =
    &[Flag::NoScript, Flag::Loading, Flag::Stale, Flag::Fast, Flag::NoMulti, Flag::AllowBusy];
pub(super) const LOG: Flags = &[Flag::Admin, Flag::Loading, Flag::Stale];
pub(super) const SAVES: Flags = &[Flag::Admin, Flag::NoScript, Flag::NoAsyncLoading, Flag::NoMulti];
/// The flags of commands that a client may send before it has authenticated.
pub(super) const PRE_AUTH: Flags =
    &[Flag::NoScript, Flag::Loading, Flag::Stale, Flag::Fast, Flag::NoAuth, Flag::AllowBusy];
pub(super) const SERVER: Flags = &[Flag::Loading, Flag::Stale];
pub(super) const FAST_SERVER: Flags = &[Flag::Loading, Flag::Stale, Flag::Fast];
pub(super) const ADMIN: Flags = &[Flag::Admin, Flag::NoScript, Flag::Loading, Flag::Stale];
/// The flags of commands whose arguments may contain passwords or nested requests.
pub(super) const SECRET_ADMIN: Flags =
    &[Flag::Admin, Flag::NoScript, Flag::Loading, Flag::Stale, Flag::Secret];
pub(super) const SECRET_CONNECTION: Flags =
    &[Flag::NoScript, Flag::Loading, Flag::Stale, Flag::Secret];
pub(super) const SECRET_WRITE: Flags = &[Flag::Write, Flag::NoScript, Flag::Secret];
pub(super) const SECRET_SERVER: Flags = &[Flag::Loading, Flag::Stale, Flag::Secret];

/// ACL categories that do not follow from the group and the flags of a command.
pub(super) mod categories {
    type Names = &'static [&'static str];

    pub(crate) const ADMIN: Names = &["@server", "@admin", "@dangerous"];
    pub(crate) const CONNECTION: Names = &["@connection"];
    pub(crate) const DANGEROUS_KEYSPACE: Names = &["@keyspace", "@dangerous"];
    pub(crate) const DANGEROUS_SERVER: Names = &["@server", "@dangerous"];
    pub(crate) const KEYSPACE: Names = &["@keyspace"];
    pub(crate) const SORTS: Names = &["@set", "@sortedset", "@list", "@dangerous"];
}

pub(super) const NO_KEYS: KeySpec = range(0, 0, 0);
pub(super) const ONE_KEY: KeySpec = range(1, 1, 1);
pub(super) const TWO_KEYS: KeySpec = range(1, 2, 1);
pub(super) const KEY_LIST: KeySpec = range(1, -1, 1);
pub(super) const KEY_VALUE_PAIRS: KeySpec = range(1, -1, 2);
pub(super) const SUBCOMMAND_KEY: KeySpec = range(2, 2, 1);
pub(super) const BITOP_KEYS: KeySpec = range(2, -1, 1);
pub(super) const KEYS_BEFORE_TIMEOUT: KeySpec = range(1, -2, 1);
pub(super) const COUNTED_KEYS: KeySpec =
    KeySpec { search: KeySearch::Counted(1), ..range(2, 0, 1) };
pub(super) const COUNTED_PAIRS: KeySpec = KeySpec { step: 2, ..COUNTED_KEYS };
/// The key count follows a script or a timeout.
pub(super) const LATE_COUNTED_KEYS: KeySpec =
    KeySpec { search: KeySearch::Counted(2), ..range(3, 0, 1) };
pub(super) const TARGET_AND_COUNTED_KEYS: KeySpec =
    KeySpec { search: KeySearch::Counted(2), ..ONE_KEY };
pub(super) const STREAM_KEYS: KeySpec = KeySpec { search: KeySearch::Streams, ..range(2, 0, 1) };
pub(super) const SORT_KEYS: KeySpec = KeySpec { search: KeySearch::Store, ..ONE_KEY };
pub(super) const RADIUS_KEYS: KeySpec = KeySpec { search: KeySearch::RadiusStore(6), ..ONE_KEY };
pub(super) const MEMBER_RADIUS_KEYS: KeySpec =
    KeySpec { search: KeySearch::RadiusStore(5), ..ONE_KEY };

const fn range(first: usize, last: isize, step: usize) -> KeySpec {
    KeySpec { first, last, step, search: KeySearch::None }
}

/// Defines a command, initially without keys.
pub(super) const fn command(
    name: &'static str,
    arity: i32,
    flags: Flags,
    group: &'static str,
    since: &'static str,
    run: Run,
    summary: &'static str,
) -> Command {
    let uses = AccessSpec { broadest: &[], by_args: None };
    let (mut flag_bits, mut rest) = (0, flags);
    while let [flag, others @ ..] = rest {
        flag_bits |= 1 << *flag as u32;
        rest = others;
    }
    let effects = match (group.as_bytes(), run) {
        (_, Run::Publish(_)) => Effects::ANNOUNCEMENT,
        (_, Run::Session | Run::Task | Run::Container) => Effects::NONE,
        _ if flag_bits & 1 << Flag::Write as u32 == 0 => Effects::NONE,
        (b"list" | b"sorted-set" | b"geo" | b"stream", _) => Effects::ANNOUNCEMENT,
        (b"string" | b"bitmap" | b"hyperloglog" | b"hash" | b"set", _) => Effects::DATA,
        (b"generic", Run::Key(_) | Run::PerKey(_)) => Effects::UNTYPED,
        _ => Effects::ANY,
    };
    Command {
        name,
        arity,
        keys: NO_KEYS,
        uses,
        flags,
        flag_bits,
        effects,
        event: name,
        options: Options::None,
        categories: &[],
        group,
        since,
        summary,
        run,
    }
}

/// Defines the subcommand `HELP` of a container.
pub(super) const fn help(name: &'static str, group: &'static str, since: &'static str) -> Command {
    command(name, 2, SERVER, group, since, Run::Container, "Lists the subcommands.")
}

impl Command {
    /// Adds keys that the command always accesses in the same way.
    pub(super) const fn with_keys(self, keys: KeySpec, broadest: KeyUses) -> Self {
        Self { keys, uses: AccessSpec { broadest, by_args: None }, ..self }
    }

    /// Adds a flag that clients do not see.
    pub(super) const fn with_flag(self, flag: Flag) -> Self {
        Self { flag_bits: self.flag_bits | 1 << flag as u32, ..self }
    }

    /// Names the keyspace event, unless it is named after the command.
    pub(super) const fn with_event(self, event: &'static str) -> Self {
        Self { event, ..self }
    }

    /// Locates the options that change the keyspace events.
    pub(super) const fn with_options(self, options: Options) -> Self {
        Self { options, ..self }
    }

    /// Replaces the ACL category of the group.
    pub(super) const fn with_categories(self, categories: &'static [&'static str]) -> Self {
        Self { categories, ..self }
    }

    /// Adds one key whose access depends on the arguments.
    pub(super) const fn with_varying_key(self, by_args: KeyUsesFn) -> Self {
        let uses = AccessSpec { broadest: UPDATES, by_args: Some(by_args) };
        Self { keys: ONE_KEY, uses, ..self }
    }
}
