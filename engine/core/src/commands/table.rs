//! The command table and lookup by name.

use std::sync::LazyLock;

use gridkv_cluster::wire::pubsub::TopicKind;

use super::key_use::{
    ADDS, APPENDS, AccessSpec, CHANGES, COMBINES, COPIES, DELETES, KeyUses, KeyUsesFn, READS,
    READS_METADATA, REMOVES, RENAMES, RENAMES_NEW, SETS, TAKES, UPDATES,
};
use super::{Command, Flag, KeyOp, KeySpec, Run};
#[cfg(feature = "commands")]
use {
    super::hashes::{self, expiry as fields},
    super::{bits, conditional, dumps, keys, multi_key, slot_transaction, strings},
    crate::scripts,
    crate::shard::Shard,
};

type Flags = &'static [Flag];

const READ: Flags = &[Flag::ReadOnly];
const READ_FAST: Flags = &[Flag::ReadOnly, Flag::Fast];
const WRITE: Flags = &[Flag::Write];
const INTERNAL: Flags = &[Flag::Write, Flag::Internal];
const WRITE_FAST: Flags = &[Flag::Write, Flag::Fast];
const WRITE_OOM: Flags = &[Flag::Write, Flag::DenyOom];
const WRITE_OOM_FAST: Flags = &[Flag::Write, Flag::DenyOom, Flag::Fast];
const CONNECTION: Flags = &[Flag::NoScript, Flag::Loading, Flag::Stale];
const FAST_CONNECTION: Flags = &[Flag::Fast, Flag::Loading, Flag::Stale];
/// The flags of commands that a client may send before it has authenticated.
const PRE_AUTH: Flags = &[Flag::NoScript, Flag::Loading, Flag::Stale, Flag::Fast, Flag::NoAuth];
const SERVER: Flags = &[Flag::Loading, Flag::Stale];
const FAST_SERVER: Flags = &[Flag::Loading, Flag::Stale, Flag::Fast];
const ADMIN: Flags = &[Flag::Admin, Flag::NoScript, Flag::Loading, Flag::Stale];
/// The flags of commands whose arguments may contain passwords or nested requests.
const SECRET_PRE_AUTH: Flags =
    &[Flag::NoScript, Flag::Loading, Flag::Stale, Flag::Fast, Flag::NoAuth, Flag::Secret];
const SECRET_ADMIN: Flags =
    &[Flag::Admin, Flag::NoScript, Flag::Loading, Flag::Stale, Flag::Secret];
const SECRET_CONNECTION: Flags = &[Flag::NoScript, Flag::Loading, Flag::Stale, Flag::Secret];
const SECRET_WRITE: Flags = &[Flag::Write, Flag::NoScript, Flag::Secret];
const SECRET_SERVER: Flags = &[Flag::Loading, Flag::Stale, Flag::Secret];

const NO_KEYS: KeySpec = KeySpec { first: 0, last: 0, step: 0 };
const ONE_KEY: KeySpec = KeySpec { first: 1, last: 1, step: 1 };
const TWO_KEYS: KeySpec = KeySpec { first: 1, last: 2, step: 1 };
const KEY_LIST: KeySpec = KeySpec { first: 1, last: -1, step: 1 };
const KEY_VALUE_PAIRS: KeySpec = KeySpec { first: 1, last: -1, step: 2 };
const SUBCOMMAND_KEY: KeySpec = KeySpec { first: 2, last: 2, step: 1 };
const BITOP_KEYS: KeySpec = KeySpec { first: 2, last: -1, step: 1 };
const COUNTED_PAIRS: KeySpec = KeySpec { first: 2, last: KeySpec::COUNTED, step: 2 };
const SCRIPT_KEYS: KeySpec = KeySpec { first: 3, last: KeySpec::COUNTED, step: 1 };

/// Defines a command, initially without keys.
const fn command(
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
        flag_bits |= 1 << *flag as u16;
        rest = others;
    }
    Command { name, arity, keys: NO_KEYS, uses, flags, flag_bits, group, since, summary, run }
}

impl Command {
    /// Adds keys that the command always accesses in the same way.
    const fn with_keys(self, keys: KeySpec, broadest: KeyUses) -> Self {
        Self { keys, uses: AccessSpec { broadest, by_args: None }, ..self }
    }

    /// Adds one key whose access depends on the arguments.
    const fn with_varying_key(self, by_args: KeyUsesFn) -> Self {
        let uses = AccessSpec { broadest: UPDATES, by_args: Some(by_args) };
        Self { keys: ONE_KEY, uses, ..self }
    }
}

/// The table is empty in builds that serve no clients.
#[cfg(not(feature = "commands"))]
pub static ALL: &[Command] = &[];

/// All commands, containers and subcommands (`container|subcommand`), sorted by name. Columns:
/// name, arity, flags, group, first Redis version, execution, summary.
#[cfg(feature = "commands")]
#[rustfmt::skip]
pub static ALL: &[Command] = &[
    command("acl", -2, ADMIN, "server", "6.0.0", Run::Container,
        "A container for access control commands."),
    command("acl|cat", -2, CONNECTION, "server", "6.0.0", Run::Session,
        "Lists the ACL categories, or the commands in a category."),
    command("acl|deluser", -3, ADMIN, "server", "6.0.0", Run::Session,
        "Deletes users."),
    command("acl|dryrun", -4, SECRET_ADMIN, "server", "6.0.0", Run::Session,
        "Checks whether a user may run a command, without running it."),
    command("acl|genpass", -2, CONNECTION, "server", "6.0.0", Run::Session,
        "Generates a random password."),
    command("acl|getuser", 3, ADMIN, "server", "6.0.0", Run::Session,
        "Returns the rules of a user."),
    command("acl|list", 2, ADMIN, "server", "6.0.0", Run::Session,
        "Returns all users with their rules."),
    command("acl|load", 2, ADMIN, "server", "6.0.0", Run::Session,
        "Reloads the users from the ACL file."),
    command("acl|log", -2, ADMIN, "server", "6.0.0", Run::Session,
        "Lists recent ACL denials."),
    command("acl|save", 2, ADMIN, "server", "6.0.0", Run::Session,
        "Saves the users to the ACL file."),
    command("acl|setuser", -3, SECRET_ADMIN, "server", "6.0.0", Run::Session,
        "Creates or modifies a user."),
    command("acl|users", 2, ADMIN, "server", "6.0.0", Run::Session,
        "Returns the names of all users."),
    command("acl|whoami", 2, CONNECTION, "server", "6.0.0", Run::Session,
        "Returns the name of the connection's user."),
    command("append", 3, WRITE_OOM_FAST, "string", "2.0.0", Run::Key(strings::append),
        "Appends to the value of a key, creating it if needed.").with_keys(ONE_KEY, APPENDS),
    command("asking", 1, FAST_CONNECTION, "cluster", "3.0.0", Run::Session,
        "Has no effect: no port replies with ASK."),
    command("auth", -2, SECRET_PRE_AUTH, "connection", "1.0.0", Run::Session,
        "Authenticates the connection."),
    command("bgsave", -1, ADMIN, "server", "1.0.0", Run::Task,
        "Starts a snapshot."),
    command("bitcount", -2, READ, "bitmap", "2.6.0", Run::Key(bits::count),
        "Counts the set bits in a value.").with_keys(ONE_KEY, READS),
    command("bitfield", -2, WRITE_OOM, "bitmap", "3.2.0", Run::Key(bits::bitfield),
        "Reads and writes integers of any width within a value.").with_varying_key(bits::bitfield_use),
    command("bitfield_ro", -2, READ_FAST, "bitmap", "6.0.0", Run::Key(bits::bitfield_read_only),
        "Reads integers of any width within a value.").with_keys(ONE_KEY, READS),
    command("bitop", -4, WRITE_OOM, "bitmap", "2.6.0", Run::MultiKey(bits::bitop),
        "Performs a bitwise operation on values and stores the result.").with_keys(BITOP_KEYS, COMBINES),
    command("bitpos", -3, READ, "bitmap", "2.8.7", Run::Key(bits::position),
        "Finds the first set or clear bit in a value.").with_keys(ONE_KEY, READS),
    command("client", -2, CONNECTION, "connection", "2.4.0", Run::Container,
        "A container for client connection commands."),
    command("client|caching", 3, CONNECTION, "connection", "6.0.0", Run::Session,
        "Sets whether the keys of the next request are tracked."),
    command("client|getname", 2, CONNECTION, "connection", "2.6.9", Run::Session,
        "Returns the name of the connection."),
    command("client|getredir", 2, CONNECTION, "connection", "6.0.0", Run::Session,
        "Returns the ID of the connection that receives this connection's invalidations."),
    command("client|id", 2, CONNECTION, "connection", "5.0.0", Run::Session,
        "Returns the ID of the connection."),
    command("client|info", 2, CONNECTION, "connection", "6.2.0", Run::Session,
        "Returns information about the connection."),
    command("client|kill", -3, ADMIN, "connection", "2.4.0", Run::Task,
        "Closes connections."),
    command("client|list", -2, ADMIN, "connection", "2.4.0", Run::Task,
        "Lists the open connections."),
    command("client|no-evict", 3, ADMIN, "connection", "7.0.0", Run::Session,
        "Sets whether the connection is exempt from eviction."),
    command("client|no-touch", 3, CONNECTION, "connection", "7.2.0", Run::Session,
        "Sets whether the connection's reads update access statistics."),
    command("client|pause", -3, ADMIN, "connection", "3.0.0", Run::Task,
        "Suspends request processing for a period."),
    command("client|reply", 3, CONNECTION, "connection", "3.2.0", Run::Session,
        "Sets whether the server sends replies to the connection."),
    command("client|setinfo", 4, CONNECTION, "connection", "7.2.0", Run::Session,
        "Sets the name or version of the client library."),
    command("client|setname", 3, CONNECTION, "connection", "2.6.9", Run::Session,
        "Sets the name of the connection."),
    command("client|tracking", -3, CONNECTION, "connection", "6.0.0", Run::Task,
        "Controls invalidation messages for client-side caching."),
    command("client|trackinginfo", 2, CONNECTION, "connection", "6.2.0", Run::Session,
        "Returns the options of CLIENT TRACKING."),
    command("client|unblock", -3, ADMIN, "connection", "5.0.0", Run::Session,
        "Returns 0: GridKV has no blocking commands."),
    command("client|unpause", 2, ADMIN, "connection", "6.2.0", Run::Task,
        "Resumes request processing after CLIENT PAUSE."),
    command("cluster", -2, SERVER, "cluster", "3.0.0", Run::Container,
        "A container for cluster commands."),
    command("clusterscan", -2, READ, "generic", "9.1.0", Run::Task,
        "Iterates over the keys of the cluster, with a cursor that is valid on any node."),
    command("cluster|countkeysinslot", 3, SERVER, "cluster", "3.0.0", Run::Task,
        "Returns the number of the node's keys in a slot."),
    command("cluster|getkeysinslot", 4, SERVER, "cluster", "3.0.0", Run::Task,
        "Returns keys of the node in a slot."),
    command("cluster|info", 2, SERVER, "cluster", "3.0.0", Run::Task,
        "Returns the state of the cluster."),
    command("cluster|keyslot", 3, SERVER, "cluster", "3.0.0", Run::Session,
        "Returns the slot of a key."),
    command("cluster|myid", 2, SERVER, "cluster", "3.0.0", Run::Task,
        "Returns the ID of the node."),
    command("cluster|nodes", 2, SERVER, "cluster", "3.0.0", Run::Task,
        "Returns the members of the cluster."),
    command("cluster|shards", 2, SERVER, "cluster", "7.0.0", Run::Task,
        "Returns the members of the cluster, with slots."),
    command("cluster|slots", 2, SERVER, "cluster", "3.0.0", Run::Task,
        "Returns the members of the cluster, by slots."),
    command("command", -1, SERVER, "server", "2.8.13", Run::Session,
        "Returns information about all commands."),
    command("commandlog", -2, ADMIN, "server", "8.1.0", Run::Container,
        "A container for command log commands."),
    command("commandlog|get", 4, ADMIN, "server", "8.1.0", Run::Task,
        "Returns the most recent slow or large requests."),
    command("commandlog|len", 3, ADMIN, "server", "8.1.0", Run::Task,
        "Returns the number of entries in a command log."),
    command("commandlog|reset", 3, ADMIN, "server", "8.1.0", Run::Task,
        "Clears a command log."),
    command("command|count", 2, SERVER, "server", "2.8.13", Run::Session,
        "Returns the number of commands."),
    command("command|docs", -2, SERVER, "server", "7.0.0", Run::Session,
        "Returns the documentation of commands."),
    command("command|getkeys", -3, SECRET_SERVER, "server", "2.8.13", Run::Session,
        "Returns the keys of a command."),
    command("command|getkeysandflags", -3, SECRET_SERVER, "server", "7.0.0", Run::Session,
        "Returns the keys of a command and their access flags."),
    command("command|info", -2, SERVER, "server", "2.8.13", Run::Session,
        "Returns information about the specified commands."),
    command("command|list", -2, SERVER, "server", "7.0.0", Run::Session,
        "Lists the names of commands."),
    command("config", -2, ADMIN, "server", "2.0.0", Run::Container,
        "A container for configuration commands."),
    command("config|get", -3, ADMIN, "server", "2.0.0", Run::Session,
        "Returns the values of parameters."),
    command("config|resetstat", 2, ADMIN, "server", "2.0.0", Run::Task,
        "Resets the statistics."),
    command("config|rewrite", 2, ADMIN, "server", "2.8.0", Run::Task,
        "Writes changed parameters to the configuration file."),
    command("config|set", -4, SECRET_ADMIN, "server", "2.0.0", Run::Task,
        "Sets parameters."),
    command("copy", -3, WRITE_OOM, "generic", "6.2.0", Run::MultiKey(multi_key::copy),
        "Copies the value of a key to another.").with_keys(TWO_KEYS, COPIES),
    command("dbsize", 1, READ_FAST, "server", "1.0.0", Run::Task,
        "Returns the number of keys."),
    command("debug", -2, ADMIN, "server", "1.0.0", Run::Container,
        "A container for debugging commands."),
    command("debug|panic", 2, ADMIN, "server", "1.0.0", Run::Session,
        "Makes the core that serves the connection panic."),
    command("debug|sleep", 3, ADMIN, "server", "1.0.0", Run::Task,
        "Suspends the connection for a period."),
    command("decr", 2, WRITE_OOM_FAST, "string", "1.0.0", Run::Key(strings::decrement),
        "Decrements an integer by one.").with_keys(ONE_KEY, UPDATES),
    command("decrby", 3, WRITE_OOM_FAST, "string", "1.0.0", Run::Key(strings::decrement_by),
        "Decrements an integer.").with_keys(ONE_KEY, UPDATES),
    command("del", -2, WRITE, "generic", "1.0.0", Run::PerKey(KeyOp::Count(Shard::remove)),
        "Deletes keys.").with_keys(KEY_LIST, DELETES),
    command("delex", -2, WRITE_FAST, "string", "8.4.0", Run::Key(conditional::delete_if),
        "Deletes a key if its value meets a condition.").with_keys(ONE_KEY, TAKES),
    command("delifeq", 3, WRITE_FAST, "string", "9.0.0", Run::Key(conditional::delete_if_equal),
        "Deletes a key if its value equals the argument.").with_keys(ONE_KEY, TAKES),
    command("digest", 2, READ_FAST, "string", "8.4.0", Run::Key(conditional::digest),
        "Returns the XXH3 hash of a value.").with_keys(ONE_KEY, READS),
    command("discard", 1, FAST_CONNECTION, "transactions", "2.0.0", Run::Session,
        "Discards the commands queued since MULTI."),
    command("dump", 2, READ, "generic", "2.6.0", Run::Key(dumps::dump),
        "Returns a value in the Redis serialization format.").with_keys(ONE_KEY, READS),
    command("echo", 2, FAST_CONNECTION, "connection", "1.0.0", Run::Session,
        "Returns its argument."),
    command("eval", -3, WRITE, "scripting", "2.6.0", Run::MultiKey(scripts::eval),
        "Runs a script atomically.").with_keys(SCRIPT_KEYS, UPDATES),
    command("eval_ro", -3, READ, "scripting", "2.6.0", Run::MultiKey(scripts::eval),
        "Runs a read-only script atomically.").with_keys(SCRIPT_KEYS, READS),
    command("evalsha", -3, WRITE, "scripting", "2.6.0", Run::EvalSha,
        "Runs a cached script by its digest.").with_keys(SCRIPT_KEYS, UPDATES),
    command("evalsha_ro", -3, READ, "scripting", "2.6.0", Run::EvalSha,
        "Runs a cached read-only script by its digest.").with_keys(SCRIPT_KEYS, READS),
    command("exec", 1, CONNECTION, "transactions", "1.2.0", Run::Exec,
        "Runs the commands queued since MULTI."),
    command("exists", -2, READ_FAST, "generic", "1.0.0", Run::PerKey(KeyOp::Count(Shard::touch)),
        "Returns how many of the keys exist.").with_keys(KEY_LIST, READS_METADATA),
    command("expire", -3, WRITE_FAST, "generic", "1.0.0", Run::Key(keys::expire),
        "Sets the expiry of a key in seconds.").with_keys(ONE_KEY, CHANGES),
    command("expireat", -3, WRITE_FAST, "generic", "1.2.0", Run::Key(keys::expire_at),
        "Sets the expiry of a key to a Unix time.").with_keys(ONE_KEY, CHANGES),
    command("expiretime", 2, READ_FAST, "generic", "7.0.0", Run::Key(keys::expire_time),
        "Returns the expiry of a key as a Unix time.").with_keys(ONE_KEY, READS),
    command("flushall", -1, WRITE, "server", "1.0.0", Run::Task,
        "Removes all keys."),
    command("flushdb", -1, WRITE, "server", "1.0.0", Run::Task,
        "Removes all keys."),
    command("function", -2, WRITE, "scripting", "7.0.0", Run::Container,
        "A container for function commands."),
    command("function|flush", -2, WRITE, "scripting", "7.0.0", Run::Session,
        "Has no effect: GridKV has no functions."),
    command("function|list", -2, CONNECTION, "scripting", "7.0.0", Run::Session,
        "Returns an empty list: GridKV has no functions."),
    command("get", 2, READ_FAST, "string", "1.0.0", Run::Key(strings::get),
        "Returns the value of a key.").with_keys(ONE_KEY, READS),
    command("getbit", 3, READ_FAST, "bitmap", "2.2.0", Run::Key(bits::get_bit),
        "Returns a bit of a value.").with_keys(ONE_KEY, READS),
    command("getdel", 2, WRITE_FAST, "string", "6.2.0", Run::Key(strings::get_delete),
        "Returns the value of a key and deletes it.").with_keys(ONE_KEY, TAKES),
    command("getex", -2, WRITE_FAST, "string", "6.2.0", Run::Key(strings::get_expire),
        "Returns the value of a key and sets its expiry.").with_keys(ONE_KEY, UPDATES),
    command("getrange", 4, READ, "string", "2.4.0", Run::Key(strings::get_range),
        "Returns a substring of a value.").with_keys(ONE_KEY, READS),
    command("getset", 3, WRITE_OOM_FAST, "string", "1.0.0", Run::Key(strings::get_set),
        "Returns the value of a key and replaces it.").with_keys(ONE_KEY, UPDATES),
    command("gridkv", -2, ADMIN, "server", "1.0.0", Run::Container,
        "A container for GridKV-specific commands."),
    command("gridkv|bigkeys", -2, ADMIN, "server", "1.0.0", Run::Task,
        "Returns the largest keys that were accessed."),
    command("gridkv|block", -4, INTERNAL, "server", "1.0.0", Run::Key(slot_transaction::execute),
        "Runs requests on one slot atomically. Internal to the nodes of a cluster.").with_keys(SUBCOMMAND_KEY, UPDATES),
    command("gridkv|block_ro", -4, &[Flag::ReadOnly, Flag::Internal], "server", "1.0.0", Run::Key(slot_transaction::execute),
        "Runs reads of one slot atomically. Internal to the nodes of a cluster.").with_keys(SUBCOMMAND_KEY, READS),
    command("gridkv|consistency", -2, CONNECTION, "server", "1.0.0", Run::Session,
        "Sets how many replicas the connection's commands wait for."),
    command("gridkv|hotkeys", -2, ADMIN, "server", "1.0.0", Run::Task,
        "Returns the most frequently accessed keys."),
    command("gridkv|once", -5, SECRET_WRITE, "server", "1.0.0", Run::Once,
        "Runs a command on one slot, or returns the reply recorded for this request ID."),
    command("gridkv|scope", -2, CONNECTION, "server", "1.0.0", Run::Session,
        "Sets which keys the connection's SCAN, KEYS and DBSIZE cover."),
    command("gridkv|snapshot", -2, ADMIN, "server", "1.0.0", Run::Task,
        "Takes a snapshot and returns its directory."),
    command("gridkv|with", -4, SECRET_CONNECTION, "server", "1.0.0", Run::WithLevel,
        "Runs a command at the specified consistency level."),
    command("hdel", -3, WRITE_FAST, "hash", "2.0.0", Run::Key(hashes::delete),
        "Removes fields of a hash.").with_keys(ONE_KEY, REMOVES),
    command("hello", -1, SECRET_PRE_AUTH, "connection", "6.0.0", Run::Session,
        "Negotiates the protocol version."),
    command("hexists", 3, READ_FAST, "hash", "2.0.0", Run::Key(hashes::exists),
        "Returns whether a hash has a field.").with_keys(ONE_KEY, READS_METADATA),
    command("hexpire", -6, WRITE_FAST, "hash", "7.4.0", Run::Key(fields::expire),
        "Sets the expiry of fields in seconds.").with_keys(ONE_KEY, CHANGES),
    command("hexpireat", -6, WRITE_FAST, "hash", "7.4.0", Run::Key(fields::expire_at),
        "Sets the expiry of fields to a Unix time.").with_keys(ONE_KEY, CHANGES),
    command("hexpiretime", -5, READ_FAST, "hash", "7.4.0", Run::Key(fields::expire_time),
        "Returns the expiry of fields as a Unix time.").with_keys(ONE_KEY, READS),
    command("hget", 3, READ_FAST, "hash", "2.0.0", Run::Key(hashes::get),
        "Returns the value of a field.").with_keys(ONE_KEY, READS),
    command("hgetall", 2, READ, "hash", "2.0.0", Run::Key(hashes::get_all),
        "Returns all fields of a hash, with their values.").with_keys(ONE_KEY, READS),
    command("hgetdel", -5, WRITE_FAST, "hash", "8.0.0", Run::Key(fields::get_delete),
        "Returns the values of fields and removes them.").with_keys(ONE_KEY, TAKES),
    command("hgetex", -5, WRITE_FAST, "hash", "8.0.0", Run::Key(fields::get_expire),
        "Returns the values of fields and sets their expiry.").with_keys(ONE_KEY, UPDATES),
    command("hincrby", 4, WRITE_OOM_FAST, "hash", "2.0.0", Run::Key(hashes::increment),
        "Increments an integer in a field.").with_keys(ONE_KEY, UPDATES),
    command("hincrbyfloat", 4, WRITE_OOM_FAST, "hash", "2.6.0", Run::Key(hashes::increment_by_float),
        "Increments a number in a field.").with_keys(ONE_KEY, UPDATES),
    command("hkeys", 2, READ, "hash", "2.0.0", Run::Key(hashes::names),
        "Returns the names of all fields of a hash.").with_keys(ONE_KEY, READS),
    command("hlen", 2, READ_FAST, "hash", "2.0.0", Run::Key(hashes::len),
        "Returns the number of fields of a hash.").with_keys(ONE_KEY, READS_METADATA),
    command("hmget", -3, READ_FAST, "hash", "2.0.0", Run::Key(hashes::get_many),
        "Returns the values of fields.").with_keys(ONE_KEY, READS),
    command("hmset", -4, WRITE_OOM_FAST, "hash", "2.0.0", Run::Key(hashes::set_many),
        "Sets the values of fields.").with_keys(ONE_KEY, CHANGES),
    command("hpersist", -5, WRITE_FAST, "hash", "7.4.0", Run::Key(fields::persist),
        "Removes the expiry of fields.").with_keys(ONE_KEY, CHANGES),
    command("hpexpire", -6, WRITE_FAST, "hash", "7.4.0", Run::Key(fields::expire_millis),
        "Sets the expiry of fields in milliseconds.").with_keys(ONE_KEY, CHANGES),
    command("hpexpireat", -6, WRITE_FAST, "hash", "7.4.0", Run::Key(fields::expire_at_millis),
        "Sets the expiry of fields to a Unix time in milliseconds.").with_keys(ONE_KEY, CHANGES),
    command("hpexpiretime", -5, READ_FAST, "hash", "7.4.0", Run::Key(fields::expire_time_millis),
        "Returns the expiry of fields as a Unix time in milliseconds.").with_keys(ONE_KEY, READS),
    command("hpttl", -5, READ_FAST, "hash", "7.4.0", Run::Key(fields::ttl_millis),
        "Returns the time to live of fields in milliseconds.").with_keys(ONE_KEY, READS),
    command("hrandfield", -2, READ, "hash", "6.2.0", Run::Key(hashes::random),
        "Returns random fields of a hash.").with_keys(ONE_KEY, READS),
    command("hscan", -3, READ, "hash", "2.8.0", Run::Key(hashes::scan),
        "Iterates over the fields of a hash.").with_keys(ONE_KEY, READS),
    command("hset", -4, WRITE_OOM_FAST, "hash", "2.0.0", Run::Key(hashes::set),
        "Sets the values of fields, and counts the new ones.").with_keys(ONE_KEY, CHANGES),
    command("hsetex", -6, WRITE_OOM_FAST, "hash", "8.0.0", Run::Key(fields::set_expire),
        "Sets the values of fields, with one expiry.").with_keys(ONE_KEY, CHANGES),
    command("hsetnx", 4, WRITE_OOM_FAST, "hash", "2.0.0", Run::Key(hashes::set_if_absent),
        "Sets the value of a field if it has none.").with_keys(ONE_KEY, APPENDS),
    command("hstrlen", 3, READ_FAST, "hash", "3.2.0", Run::Key(hashes::value_len),
        "Returns the length of the value of a field.").with_keys(ONE_KEY, READS_METADATA),
    command("httl", -5, READ_FAST, "hash", "7.4.0", Run::Key(fields::ttl),
        "Returns the time to live of fields in seconds.").with_keys(ONE_KEY, READS),
    command("hvals", 2, READ, "hash", "2.0.0", Run::Key(hashes::values),
        "Returns the values of all fields of a hash.").with_keys(ONE_KEY, READS),
    command("incr", 2, WRITE_OOM_FAST, "string", "1.0.0", Run::Key(strings::increment),
        "Increments an integer by one.").with_keys(ONE_KEY, UPDATES),
    command("incrby", 3, WRITE_OOM_FAST, "string", "1.0.0", Run::Key(strings::increment_by),
        "Increments an integer.").with_keys(ONE_KEY, UPDATES),
    command("incrbyfloat", 3, WRITE_OOM_FAST, "string", "2.6.0", Run::Key(strings::increment_by_float),
        "Increments a number.").with_keys(ONE_KEY, UPDATES),
    command("increx", -2, WRITE_OOM_FAST, "string", "8.8.0", Run::Key(conditional::increment),
        "Increments a number within bounds, and sets its expiry.").with_keys(ONE_KEY, UPDATES),
    command("info", -1, SERVER, "server", "1.0.0", Run::Task,
        "Returns information and statistics about the server."),
    command("keys", 2, READ, "generic", "1.0.0", Run::Task,
        "Returns all keys that match a pattern."),
    command("lastsave", 1, FAST_SERVER, "server", "1.0.0", Run::Task,
        "Returns the time of the last snapshot."),
    command("latency", -2, ADMIN, "server", "2.8.13", Run::Container,
        "A container for latency diagnostics commands."),
    command("latency|doctor", 2, ADMIN, "server", "2.8.13", Run::Task,
        "Returns a latency analysis with recommendations."),
    command("latency|histogram", -2, ADMIN, "server", "7.0.0", Run::Task,
        "Returns latency histograms of commands."),
    command("latency|history", 3, ADMIN, "server", "2.8.13", Run::Task,
        "Returns the latency samples of an event."),
    command("latency|latest", 2, ADMIN, "server", "2.8.13", Run::Task,
        "Returns the latest latency sample of each event."),
    command("latency|reset", -2, ADMIN, "server", "2.8.13", Run::Task,
        "Resets the latency samples."),
    command("lcs", -3, READ, "string", "7.0.0", Run::Task,
        "Finds the longest common subsequence of two values.").with_keys(TWO_KEYS, READS),
    command("memory", -2, READ, "server", "4.0.0", Run::Container,
        "A container for memory diagnostics commands."),
    command("memory|usage", -3, READ, "server", "4.0.0", Run::Key(keys::memory_usage),
        "Returns the memory usage of a key.").with_keys(SUBCOMMAND_KEY, READS_METADATA),
    command("mget", -2, READ_FAST, "string", "1.0.0", Run::PerKey(KeyOp::Get),
        "Returns the values of keys.").with_keys(KEY_LIST, READS),
    command("module", -2, ADMIN, "server", "4.0.0", Run::Container,
        "A container for module commands."),
    command("module|list", 2, ADMIN, "server", "4.0.0", Run::Session,
        "Returns an empty list: GridKV has no modules."),
    command("mset", -3, WRITE_OOM, "string", "1.0.1", Run::PerKey(KeyOp::Set),
        "Sets the values of keys.").with_keys(KEY_VALUE_PAIRS, SETS),
    command("msetex", -4, WRITE_OOM, "string", "8.4.0", Run::MultiKey(conditional::set_all),
        "Sets the values of keys, with one expiry, if all or none of them exist.").with_keys(COUNTED_PAIRS, SETS),
    command("msetnx", -3, WRITE_OOM, "string", "1.0.1", Run::MultiKey(multi_key::set_all_if_absent),
        "Sets the values of keys if none of them exists.").with_keys(KEY_VALUE_PAIRS, ADDS),
    command("multi", 1, FAST_CONNECTION, "transactions", "1.2.0", Run::Session,
        "Starts a transaction."),
    command("object", -2, READ, "generic", "2.2.3", Run::Container,
        "A container for object introspection commands."),
    command("object|encoding", 3, READ, "generic", "2.2.3", Run::Key(keys::object_encoding),
        "Returns the encoding that Redis would use for a value.").with_keys(SUBCOMMAND_KEY, READS_METADATA),
    command("object|freq", 3, READ, "generic", "4.0.0", Run::Key(keys::object_frequency),
        "Returns the access frequency of a key.").with_keys(SUBCOMMAND_KEY, READS_METADATA),
    command("object|idletime", 3, READ, "generic", "2.2.3", Run::Key(keys::object_idle_time),
        "Returns the time since the last access to a key.").with_keys(SUBCOMMAND_KEY, READS_METADATA),
    command("object|refcount", 3, READ, "generic", "2.2.3", Run::Key(keys::object_refcount),
        "Returns the reference count of a value, which is always 1.").with_keys(SUBCOMMAND_KEY, READS_METADATA),
    command("persist", 2, WRITE_FAST, "generic", "2.2.0", Run::Key(keys::persist),
        "Removes the expiry of a key.").with_keys(ONE_KEY, CHANGES),
    command("pexpire", -3, WRITE_FAST, "generic", "2.6.0", Run::Key(keys::expire_millis),
        "Sets the expiry of a key in milliseconds.").with_keys(ONE_KEY, CHANGES),
    command("pexpireat", -3, WRITE_FAST, "generic", "2.6.0", Run::Key(keys::expire_at_millis),
        "Sets the expiry of a key to a Unix time in milliseconds.").with_keys(ONE_KEY, CHANGES),
    command("pexpiretime", 2, READ_FAST, "generic", "7.0.0", Run::Key(keys::expire_time_millis),
        "Returns the expiry of a key as a Unix time in milliseconds.").with_keys(ONE_KEY, READS),
    command("ping", -1, FAST_CONNECTION, "connection", "1.0.0", Run::Session,
        "Checks that the server responds."),
    command("psetex", 4, WRITE_OOM, "string", "2.6.0", Run::Key(strings::set_millis),
        "Sets a value with an expiry in milliseconds.").with_keys(ONE_KEY, SETS),
    command("psubscribe", -2, CONNECTION, "pubsub", "2.0.0", Run::Subscribe(TopicKind::Pattern),
        "Subscribes to the channels that match patterns."),
    command("pttl", 2, READ_FAST, "generic", "2.6.0", Run::Key(keys::ttl_millis),
        "Returns the time to live of a key in milliseconds.").with_keys(ONE_KEY, READS),
    command("publish", 3, FAST_SERVER, "pubsub", "2.0.0", Run::Publish(TopicKind::Channel),
        "Sends a message to the subscribers of a channel, on all nodes."),
    command("pubsub", -2, SERVER, "pubsub", "2.8.0", Run::Container,
        "A container for commands that inspect this node's subscriptions."),
    command("pubsub|channels", -2, SERVER, "pubsub", "2.8.0", Run::Session,
        "Returns the channels that have subscribers."),
    command("pubsub|numpat", 2, SERVER, "pubsub", "2.8.0", Run::Session,
        "Returns the number of patterns that have subscribers."),
    command("pubsub|numsub", -2, SERVER, "pubsub", "2.8.0", Run::Session,
        "Returns the numbers of subscribers of channels."),
    command("pubsub|shardchannels", -2, SERVER, "pubsub", "7.0.0", Run::Session,
        "Returns the shard channels that have subscribers."),
    command("pubsub|shardnumsub", -2, SERVER, "pubsub", "7.0.0", Run::Session,
        "Returns the numbers of subscribers of shard channels."),
    command("punsubscribe", -1, CONNECTION, "pubsub", "2.0.0", Run::Unsubscribe(TopicKind::Pattern),
        "Unsubscribes from patterns."),
    command("quit", -1, PRE_AUTH, "connection", "1.0.0", Run::Session,
        "Closes the connection."),
    command("randomkey", 1, READ, "generic", "1.0.0", Run::Task,
        "Returns a random key."),
    command("readonly", 1, FAST_CONNECTION, "cluster", "3.0.0", Run::Session,
        "Has no effect: replica ports serve any key."),
    command("readwrite", 1, FAST_CONNECTION, "cluster", "3.0.0", Run::Session,
        "Has no effect: replica ports serve any key."),
    command("rename", 3, WRITE, "generic", "1.0.0", Run::MultiKey(multi_key::rename),
        "Renames a key.").with_keys(TWO_KEYS, RENAMES),
    command("renamenx", 3, WRITE_FAST, "generic", "1.0.0", Run::MultiKey(multi_key::rename_if_absent),
        "Renames a key if the new key does not exist.").with_keys(TWO_KEYS, RENAMES_NEW),
    command("replconf", -3, ADMIN, "server", "3.0.0", Run::Session,
        "Prepares for SYNC."),
    command("reset", 1, PRE_AUTH, "connection", "6.2.0", Run::Session,
        "Resets the connection."),
    command("restore", -4, WRITE_OOM, "generic", "2.6.0", Run::Key(dumps::restore),
        "Creates a key from the output of DUMP.").with_keys(ONE_KEY, SETS),
    command("save", 1, ADMIN, "server", "1.0.0", Run::Task,
        "Takes a snapshot."),
    command("scan", -2, READ, "generic", "2.8.0", Run::Task,
        "Iterates over the keys."),
    command("script", -2, WRITE, "scripting", "2.6.0", Run::Container,
        "A container for script management commands."),
    command("script|exists", -3, SERVER, "scripting", "2.6.0", Run::Session,
        "Checks whether scripts are in the script cache."),
    command("script|flush", -2, SERVER, "scripting", "2.6.0", Run::Session,
        "Clears the script cache."),
    command("script|load", 3, SECRET_SERVER, "scripting", "2.6.0", Run::Session,
        "Adds a script to the script cache and returns its digest."),
    command("select", 2, FAST_CONNECTION, "connection", "1.0.0", Run::Session,
        "Selects a database. Only database 0 exists."),
    command("set", -3, WRITE_OOM_FAST, "string", "1.0.0", Run::Key(strings::set),
        "Sets the value of a key.").with_varying_key(strings::set_use),
    command("setbit", 4, WRITE_OOM, "bitmap", "2.2.0", Run::Key(bits::set_bit),
        "Sets or clears a bit of a value.").with_keys(ONE_KEY, UPDATES),
    command("setex", 4, WRITE_OOM, "string", "2.0.0", Run::Key(strings::set_seconds),
        "Sets a value with an expiry in seconds.").with_keys(ONE_KEY, SETS),
    command("setnx", 3, WRITE_OOM_FAST, "string", "1.0.0", Run::Key(strings::set_if_absent),
        "Sets the value of a key if it has none.").with_keys(ONE_KEY, ADDS),
    command("setrange", 4, WRITE_OOM, "string", "2.2.0", Run::Key(strings::set_range),
        "Overwrites a part of a value.").with_keys(ONE_KEY, CHANGES),
    command("shutdown", -1, ADMIN, "server", "1.0.0", Run::Task,
        "Stops the server."),
    command("slowlog", -2, ADMIN, "server", "2.2.12", Run::Container,
        "A container for slow log commands."),
    command("slowlog|get", -2, ADMIN, "server", "2.2.12", Run::Task,
        "Returns the latest slow commands."),
    command("slowlog|len", 2, ADMIN, "server", "2.2.12", Run::Task,
        "Returns the number of entries in the slow log."),
    command("slowlog|reset", 2, ADMIN, "server", "2.2.12", Run::Task,
        "Clears the slow log."),
    command("spublish", 3, FAST_SERVER, "pubsub", "7.0.0", Run::Publish(TopicKind::Shard),
        "Sends a message to the subscribers of a shard channel, on all nodes."),
    command("ssubscribe", -2, CONNECTION, "pubsub", "7.0.0", Run::Subscribe(TopicKind::Shard),
        "Subscribes to shard channels."),
    command("strlen", 2, READ_FAST, "string", "2.2.0", Run::Key(strings::len),
        "Returns the length of a value.").with_keys(ONE_KEY, READS_METADATA),
    command("subscribe", -2, CONNECTION, "pubsub", "2.0.0", Run::Subscribe(TopicKind::Channel),
        "Subscribes to channels."),
    command("substr", 4, READ, "string", "1.0.0", Run::Key(strings::get_range),
        "Returns a substring of a value.").with_keys(ONE_KEY, READS),
    command("sunsubscribe", -1, CONNECTION, "pubsub", "7.0.0", Run::Unsubscribe(TopicKind::Shard),
        "Unsubscribes from shard channels."),
    command("sync", 1, ADMIN, "server", "1.0.0", Run::Task,
        "Returns all keys as an RDB file."),
    command("time", 1, FAST_SERVER, "server", "2.6.0", Run::Session,
        "Returns the time of the server."),
    command("touch", -2, READ_FAST, "generic", "3.2.1", Run::PerKey(KeyOp::Count(Shard::touch)),
        "Updates the access statistics of keys and returns how many exist.").with_keys(KEY_LIST, READS_METADATA),
    command("ttl", 2, READ_FAST, "generic", "1.0.0", Run::Key(keys::ttl),
        "Returns the time to live of a key in seconds.").with_keys(ONE_KEY, READS),
    command("type", 2, READ_FAST, "generic", "1.0.0", Run::Key(keys::value_type),
        "Returns the type of a value.").with_keys(ONE_KEY, READS_METADATA),
    command("unlink", -2, WRITE_FAST, "generic", "4.0.0", Run::PerKey(KeyOp::Count(Shard::remove)),
        "Deletes keys.").with_keys(KEY_LIST, DELETES),
    command("unsubscribe", -1, CONNECTION, "pubsub", "2.0.0", Run::Unsubscribe(TopicKind::Channel),
        "Unsubscribes from channels."),
    command("unwatch", 1, FAST_CONNECTION, "transactions", "2.2.0", Run::Session,
        "Stops watching all keys."),
    command("wait", 3, CONNECTION, "generic", "3.0.0", Run::Session,
        "Returns how many replicas have this connection's writes."),
    command("waitaof", 4, CONNECTION, "generic", "7.2.0", Run::Session,
        "Returns how many nodes have this connection's writes on disk."),
    command("watch", -2, FAST_CONNECTION, "transactions", "2.2.0", Run::Task,
        "Aborts the next EXEC if one of the keys changes.").with_keys(KEY_LIST, READS_METADATA),
];

/// Size of the lookup table: a power of two, several times the number of commands.
const SLOT_COUNT: usize = 512;

type NameBucket = Option<(u128, &'static Command)>;

/// Open-addressing hash table of the top-level commands, keyed by packed name.
static BY_NAME: LazyLock<Box<[NameBucket]>> = LazyLock::new(|| {
    let mut slots = vec![None; SLOT_COUNT].into_boxed_slice();
    for command in ALL.iter().filter(|command| !command.name.contains('|')) {
        let name = pack(command.name.as_bytes()).expect("names are short");
        let mut slot = home_slot(name);
        while slots[slot].is_some() {
            slot = (slot + 1) % SLOT_COUNT;
        }
        slots[slot] = Some((name, command));
    }
    slots
});

/// Packs a name of at most 16 bytes into a case-insensitive integer.
#[inline]
fn pack(name: &[u8]) -> Option<u128> {
    const LOWER: u128 = u128::from_ne_bytes([0x20; 16]);
    let len = name.len();
    // Use two possibly overlapping loads. Reading back a short copy would stall the CPU.
    let packed = match len {
        1 => u128::from(name[0]),
        2..4 => {
            let first = u16::from_le_bytes(*name.first_chunk()?);
            let last = u16::from_le_bytes(*name.last_chunk()?);
            u128::from(first) | u128::from(last) << (8 * (len - 2))
        }
        4..8 => {
            let first = u32::from_le_bytes(*name.first_chunk()?);
            let last = u32::from_le_bytes(*name.last_chunk()?);
            u128::from(first) | u128::from(last) << (8 * (len - 4))
        }
        8..=16 => {
            let first = u64::from_le_bytes(*name.first_chunk()?);
            let last = u64::from_le_bytes(*name.last_chunk()?);
            u128::from(first) | u128::from(last) << (8 * (len - 8))
        }
        _ => return None,
    };
    // The mask turns only letters into letters, so no other name can match a command name.
    let mask = u128::MAX >> (128 - 8 * len);
    Some(packed | (LOWER & mask))
}

/// Returns the slot at which probing for `name` starts (Fibonacci hashing).
#[inline]
#[expect(clippy::cast_possible_truncation, reason = "truncation is part of the hash")]
fn home_slot(name: u128) -> usize {
    let folded = (name as u64) ^ ((name >> 64) as u64);
    (folded.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (u64::BITS - SLOT_COUNT.ilog2())) as usize
}

/// Returns the top-level command with this name, ignoring case.
#[inline]
pub fn find(name: &[u8]) -> Option<&'static Command> {
    let name = pack(name)?;
    let slots = &*BY_NAME;
    let mut slot = home_slot(name);
    while let Some((packed_name, command)) = slots[slot] {
        if packed_name == name {
            return Some(command);
        }
        slot = (slot + 1) % SLOT_COUNT;
    }
    None
}

/// Returns the command of a request. For a container, returns the subcommand, or the container
/// itself if the subcommand is unknown.
#[inline]
pub fn resolve<'a>(
    name: &[u8],
    subcommand: impl FnOnce() -> Option<&'a [u8]>,
) -> Option<&'static Command> {
    let command = find(name)?;
    // `COMMAND` has subcommands, but also runs on its own.
    if matches!(command.run, Run::Container) || command.name == "command" {
        return Some(find_subcommand(command, subcommand()).unwrap_or(command));
    }
    Some(command)
}

/// Like [`resolve`], given all arguments of the request.
#[inline]
pub(crate) fn lookup(args: &[&[u8]]) -> Option<&'static Command> {
    resolve(args.first()?, || args.get(1).copied())
}

fn find_subcommand(container: &Command, subcommand: Option<&[u8]>) -> Option<&'static Command> {
    let subcommand = subcommand?;
    ALL.iter().find(|command| {
        command.name.split_once('|').is_some_and(|(parent, child)| {
            parent == container.name && subcommand.eq_ignore_ascii_case(child.as_bytes())
        })
    })
}

/// Returns all commands and subcommands, sorted by name.
pub fn all() -> &'static [Command] {
    ALL
}

/// Returns the index of a command, which must be a reference into the table.
#[inline]
pub fn index_of(command: &Command) -> usize {
    (std::ptr::from_ref(command).addr() - all().as_ptr().addr()) / size_of::<Command>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_lookup_ignores_case() {
        for command in ALL {
            let mut words = command.name.split('|').map(str::to_ascii_uppercase);
            let (name, subcommand) = (words.next().unwrap(), words.next());
            let found = resolve(name.as_bytes(), || subcommand.as_deref().map(str::as_bytes));
            assert_eq!(found.map(|it| it.name), Some(command.name));
        }
    }

    #[test]
    fn unknown_command_is_not_found() {
        for name in ["", "g", "get ", "get\0", "getx", "client|id", "averyveryverylongname"] {
            assert!(find(name.as_bytes()).is_none(), "{name}");
        }
    }

    #[test]
    fn names_are_sorted_and_unique() {
        assert!(ALL.is_sorted_by(|a, b| a.name < b.name));
    }

    #[test]
    fn key_positions_follow_the_table() {
        let indexes = |name: &str, count: usize| -> Vec<usize> {
            find(name.as_bytes()).unwrap().key_indexes(count).collect()
        };
        assert_eq!(indexes("get", 2), [1]);
        assert_eq!(indexes("mset", 5), [1, 3]);
        assert_eq!(indexes("del", 4), [1, 2, 3]);
        assert_eq!(indexes("rename", 3), [1, 2]);
        assert_eq!(indexes("ping", 2), [0_usize; 0]);
    }
}
