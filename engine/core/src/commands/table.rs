//! The command table and lookup by name.

use std::sync::LazyLock;

use gridkv_cluster::wire::pubsub::TopicKind::{self, Channel, Pattern, Shard};

use super::key_use::{
    ADDS, APPENDS, ByArgs, CHANGES, COMBINES, COPIES, DELETES, InOrder, READS, READS_METADATA,
    REMOVES, RENAMES, RENAMES_NEW, SETS, TAKES, UPDATES, Uses,
};
use super::{Command, Each, Flag, Keys, Run};
#[cfg(feature = "commands")]
use {
    super::hashes::{self, expiry as fields},
    super::{bits, conditional, dumps, each, key_transaction, keys, multi_key, strings},
    crate::scripts,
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

/// A row of the table, with its columns in order.
type Row = (
    &'static str,
    i32,
    (usize, isize, usize),
    Flags,
    &'static str,
    &'static str,
    Run,
    &'static str,
);

/// Defines a command without keys.
const fn command(row: Row) -> Command {
    keyed(&[], row)
}

/// Defines a command that always accesses its keys in the same way.
const fn keyed(broadest: InOrder, row: Row) -> Command {
    let (name, arity, (first, last, step), flags, group, since, run, summary) = row;
    let (keys, uses) = (Keys { first, last, step }, Uses { broadest, by_args: None });
    Command { name, arity, keys, uses, flags, group, since, summary, run }
}

/// Defines a command whose key access depends on its arguments.
const fn varying(by_args: ByArgs, row: Row) -> Command {
    let mut command = keyed(UPDATES, row);
    command.uses.by_args = Some(by_args);
    command
}

const fn subscribe(kind: TopicKind) -> Run {
    Run::Subscribe { begins: true, kind }
}

const fn unsubscribe(kind: TopicKind) -> Run {
    Run::Subscribe { begins: false, kind }
}

/// The table is empty in builds that serve no clients.
#[cfg(not(feature = "commands"))]
pub static ALL: &[Command] = &[];

/// All commands, containers and subcommands (`container|subcommand`), sorted by name. Columns:
/// name, arity, keys (first, last, step), flags, group, first Redis version, execution, summary.
#[cfg(feature = "commands")]
#[rustfmt::skip]
pub static ALL: &[Command] = &[
    command(("acl", -2, (0, 0, 0), ADMIN, "server", "6.0.0", Run::Container,
        "A container for access control commands.")),
    command(("acl|cat", -2, (0, 0, 0), CONNECTION, "server", "6.0.0", Run::Session,
        "Lists the ACL categories, or the commands in a category.")),
    command(("acl|deluser", -3, (0, 0, 0), ADMIN, "server", "6.0.0", Run::Session,
        "Deletes users.")),
    command(("acl|dryrun", -4, (0, 0, 0), SECRET_ADMIN, "server", "6.0.0", Run::Session,
        "Checks whether a user may run a command, without running it.")),
    command(("acl|genpass", -2, (0, 0, 0), CONNECTION, "server", "6.0.0", Run::Session,
        "Generates a random password.")),
    command(("acl|getuser", 3, (0, 0, 0), ADMIN, "server", "6.0.0", Run::Session,
        "Returns the rules of a user.")),
    command(("acl|list", 2, (0, 0, 0), ADMIN, "server", "6.0.0", Run::Session,
        "Returns all users with their rules.")),
    command(("acl|load", 2, (0, 0, 0), ADMIN, "server", "6.0.0", Run::Session,
        "Reloads the users from the ACL file.")),
    command(("acl|log", -2, (0, 0, 0), ADMIN, "server", "6.0.0", Run::Session,
        "Lists recent ACL denials.")),
    command(("acl|save", 2, (0, 0, 0), ADMIN, "server", "6.0.0", Run::Session,
        "Saves the users to the ACL file.")),
    command(("acl|setuser", -3, (0, 0, 0), SECRET_ADMIN, "server", "6.0.0", Run::Session,
        "Creates or modifies a user.")),
    command(("acl|users", 2, (0, 0, 0), ADMIN, "server", "6.0.0", Run::Session,
        "Returns the names of all users.")),
    command(("acl|whoami", 2, (0, 0, 0), CONNECTION, "server", "6.0.0", Run::Session,
        "Returns the name of the connection's user.")),
    keyed(APPENDS, ("append", 3, (1, 1, 1), WRITE_OOM_FAST, "string", "2.0.0", Run::Key(strings::append),
        "Appends to the value of a key, creating it if needed.")),
    command(("asking", 1, (0, 0, 0), FAST_CONNECTION, "cluster", "3.0.0", Run::Session,
        "Has no effect: any node serves any key.")),
    command(("auth", -2, (0, 0, 0), SECRET_PRE_AUTH, "connection", "1.0.0", Run::Session,
        "Authenticates the connection.")),
    command(("bgsave", -1, (0, 0, 0), ADMIN, "server", "1.0.0", Run::Task,
        "Starts a snapshot.")),
    keyed(READS, ("bitcount", -2, (1, 1, 1), READ, "bitmap", "2.6.0", Run::Key(bits::count),
        "Counts the set bits in a value.")),
    varying(bits::field_use, ("bitfield", -2, (1, 1, 1), WRITE_OOM, "bitmap", "3.2.0", Run::Key(bits::field),
        "Reads and writes integers of any width within a value.")),
    keyed(READS, ("bitfield_ro", -2, (1, 1, 1), READ_FAST, "bitmap", "6.0.0", Run::Key(bits::read_field),
        "Reads integers of any width within a value.")),
    keyed(COMBINES, ("bitop", -4, (2, -1, 1), WRITE_OOM, "bitmap", "2.6.0", Run::MultiKey(bits::combine),
        "Performs a bitwise operation on values and stores the result.")),
    keyed(READS, ("bitpos", -3, (1, 1, 1), READ, "bitmap", "2.8.7", Run::Key(bits::position),
        "Finds the first set or clear bit in a value.")),
    command(("client", -2, (0, 0, 0), CONNECTION, "connection", "2.4.0", Run::Container,
        "A container for client connection commands.")),
    command(("client|caching", 3, (0, 0, 0), CONNECTION, "connection", "6.0.0", Run::Session,
        "Sets whether the keys of the next request are tracked.")),
    command(("client|getname", 2, (0, 0, 0), CONNECTION, "connection", "2.6.9", Run::Session,
        "Returns the name of the connection.")),
    command(("client|getredir", 2, (0, 0, 0), CONNECTION, "connection", "6.0.0", Run::Session,
        "Returns the ID of the connection that receives this connection's invalidations.")),
    command(("client|id", 2, (0, 0, 0), CONNECTION, "connection", "5.0.0", Run::Session,
        "Returns the ID of the connection.")),
    command(("client|info", 2, (0, 0, 0), CONNECTION, "connection", "6.2.0", Run::Session,
        "Returns information about the connection.")),
    command(("client|kill", -3, (0, 0, 0), ADMIN, "connection", "2.4.0", Run::Task,
        "Closes connections.")),
    command(("client|list", -2, (0, 0, 0), ADMIN, "connection", "2.4.0", Run::Task,
        "Lists the open connections.")),
    command(("client|no-evict", 3, (0, 0, 0), ADMIN, "connection", "7.0.0", Run::Session,
        "Sets whether the connection is exempt from eviction.")),
    command(("client|no-touch", 3, (0, 0, 0), CONNECTION, "connection", "7.2.0", Run::Session,
        "Sets whether the connection's reads update access statistics.")),
    command(("client|pause", -3, (0, 0, 0), ADMIN, "connection", "3.0.0", Run::Task,
        "Suspends request processing for a period.")),
    command(("client|reply", 3, (0, 0, 0), CONNECTION, "connection", "3.2.0", Run::Session,
        "Sets whether the server sends replies to the connection.")),
    command(("client|setinfo", 4, (0, 0, 0), CONNECTION, "connection", "7.2.0", Run::Session,
        "Sets the name or version of the client library.")),
    command(("client|setname", 3, (0, 0, 0), CONNECTION, "connection", "2.6.9", Run::Session,
        "Sets the name of the connection.")),
    command(("client|tracking", -3, (0, 0, 0), CONNECTION, "connection", "6.0.0", Run::Task,
        "Controls invalidation messages for client-side caching.")),
    command(("client|trackinginfo", 2, (0, 0, 0), CONNECTION, "connection", "6.2.0", Run::Session,
        "Returns the options of CLIENT TRACKING.")),
    command(("client|unblock", -3, (0, 0, 0), ADMIN, "connection", "5.0.0", Run::Session,
        "Returns 0: GridKV has no blocking commands.")),
    command(("client|unpause", 2, (0, 0, 0), ADMIN, "connection", "6.2.0", Run::Task,
        "Resumes request processing after CLIENT PAUSE.")),
    command(("cluster", -2, (0, 0, 0), SERVER, "cluster", "3.0.0", Run::Container,
        "A container for cluster commands.")),
    command(("clusterscan", -2, (0, 0, 0), READ, "generic", "9.1.0", Run::Task,
        "Iterates over the keys of the cluster, with a cursor that is valid on any node.")),
    command(("cluster|countkeysinslot", 3, (0, 0, 0), SERVER, "cluster", "3.0.0", Run::Task,
        "Returns the number of the node's keys in a slot.")),
    command(("cluster|getkeysinslot", 4, (0, 0, 0), SERVER, "cluster", "3.0.0", Run::Task,
        "Returns keys of the node in a slot.")),
    command(("cluster|info", 2, (0, 0, 0), SERVER, "cluster", "3.0.0", Run::Task,
        "Returns the state of the cluster.")),
    command(("cluster|keyslot", 3, (0, 0, 0), SERVER, "cluster", "3.0.0", Run::Session,
        "Returns the slot of a key.")),
    command(("cluster|myid", 2, (0, 0, 0), SERVER, "cluster", "3.0.0", Run::Task,
        "Returns the ID of the node.")),
    command(("cluster|nodes", 2, (0, 0, 0), SERVER, "cluster", "3.0.0", Run::Task,
        "Returns the members of the cluster.")),
    command(("cluster|shards", 2, (0, 0, 0), SERVER, "cluster", "7.0.0", Run::Task,
        "Returns the members of the cluster, with slots.")),
    command(("cluster|slots", 2, (0, 0, 0), SERVER, "cluster", "3.0.0", Run::Task,
        "Returns the members of the cluster, by slots.")),
    command(("command", -1, (0, 0, 0), SERVER, "server", "2.8.13", Run::Session,
        "Returns information about all commands.")),
    command(("commandlog", -2, (0, 0, 0), ADMIN, "server", "8.1.0", Run::Container,
        "A container for command log commands.")),
    command(("commandlog|get", 4, (0, 0, 0), ADMIN, "server", "8.1.0", Run::Task,
        "Returns the most recent slow or large requests.")),
    command(("commandlog|len", 3, (0, 0, 0), ADMIN, "server", "8.1.0", Run::Task,
        "Returns the number of entries in a command log.")),
    command(("commandlog|reset", 3, (0, 0, 0), ADMIN, "server", "8.1.0", Run::Task,
        "Clears a command log.")),
    command(("command|count", 2, (0, 0, 0), SERVER, "server", "2.8.13", Run::Session,
        "Returns the number of commands.")),
    command(("command|docs", -2, (0, 0, 0), SERVER, "server", "7.0.0", Run::Session,
        "Returns the documentation of commands.")),
    command(("command|getkeys", -3, (0, 0, 0), SECRET_SERVER, "server", "2.8.13", Run::Session,
        "Returns the keys of a command.")),
    command(("command|getkeysandflags", -3, (0, 0, 0), SECRET_SERVER, "server", "7.0.0", Run::Session,
        "Returns the keys of a command and their access flags.")),
    command(("command|info", -2, (0, 0, 0), SERVER, "server", "2.8.13", Run::Session,
        "Returns information about the specified commands.")),
    command(("command|list", -2, (0, 0, 0), SERVER, "server", "7.0.0", Run::Session,
        "Lists the names of commands.")),
    command(("config", -2, (0, 0, 0), ADMIN, "server", "2.0.0", Run::Container,
        "A container for configuration commands.")),
    command(("config|get", -3, (0, 0, 0), ADMIN, "server", "2.0.0", Run::Session,
        "Returns the values of parameters.")),
    command(("config|resetstat", 2, (0, 0, 0), ADMIN, "server", "2.0.0", Run::Task,
        "Resets the statistics.")),
    command(("config|rewrite", 2, (0, 0, 0), ADMIN, "server", "2.8.0", Run::Task,
        "Writes changed parameters to the configuration file.")),
    command(("config|set", -4, (0, 0, 0), SECRET_ADMIN, "server", "2.0.0", Run::Task,
        "Sets parameters.")),
    keyed(COPIES, ("copy", -3, (1, 2, 1), WRITE_OOM, "generic", "6.2.0", Run::MultiKey(multi_key::copy),
        "Copies the value of a key to another.")),
    command(("dbsize", 1, (0, 0, 0), READ_FAST, "server", "1.0.0", Run::Task,
        "Returns the number of keys.")),
    command(("debug", -2, (0, 0, 0), ADMIN, "server", "1.0.0", Run::Container,
        "A container for debugging commands.")),
    command(("debug|panic", 2, (0, 0, 0), ADMIN, "server", "1.0.0", Run::Session,
        "Makes the core that serves the connection panic.")),
    command(("debug|sleep", 3, (0, 0, 0), ADMIN, "server", "1.0.0", Run::Task,
        "Suspends the connection for a period.")),
    keyed(UPDATES, ("decr", 2, (1, 1, 1), WRITE_OOM_FAST, "string", "1.0.0", Run::Key(strings::decrement),
        "Decrements an integer by one.")),
    keyed(UPDATES, ("decrby", 3, (1, 1, 1), WRITE_OOM_FAST, "string", "1.0.0", Run::Key(strings::decrement_by),
        "Decrements an integer.")),
    keyed(DELETES, ("del", -2, (1, -1, 1), WRITE, "generic", "1.0.0", Run::Each(Each::Count(each::delete)),
        "Deletes keys.")),
    keyed(TAKES, ("delex", -2, (1, 1, 1), WRITE_FAST, "string", "8.4.0", Run::Key(conditional::delete_if),
        "Deletes a key if its value meets a condition.")),
    keyed(TAKES, ("delifeq", 3, (1, 1, 1), WRITE_FAST, "string", "9.0.0", Run::Key(conditional::delete_if_equal),
        "Deletes a key if its value equals the argument.")),
    keyed(READS, ("digest", 2, (1, 1, 1), READ_FAST, "string", "8.4.0", Run::Key(conditional::digest),
        "Returns the XXH3 hash of a value.")),
    command(("discard", 1, (0, 0, 0), FAST_CONNECTION, "transactions", "2.0.0", Run::Session,
        "Discards the commands queued since MULTI.")),
    keyed(READS, ("dump", 2, (1, 1, 1), READ, "generic", "2.6.0", Run::Key(dumps::dump),
        "Returns a value in the Redis serialization format.")),
    command(("echo", 2, (0, 0, 0), FAST_CONNECTION, "connection", "1.0.0", Run::Session,
        "Returns its argument.")),
    keyed(UPDATES, ("eval", -3, (3, Keys::COUNTED, 1), WRITE, "scripting", "2.6.0", Run::MultiKey(scripts::eval),
        "Runs a script atomically.")),
    keyed(READS, ("eval_ro", -3, (3, Keys::COUNTED, 1), READ, "scripting", "2.6.0", Run::MultiKey(scripts::eval),
        "Runs a read-only script atomically.")),
    keyed(UPDATES, ("evalsha", -3, (3, Keys::COUNTED, 1), WRITE, "scripting", "2.6.0", Run::Digest,
        "Runs a cached script by its digest.")),
    keyed(READS, ("evalsha_ro", -3, (3, Keys::COUNTED, 1), READ, "scripting", "2.6.0", Run::Digest,
        "Runs a cached read-only script by its digest.")),
    command(("exec", 1, (0, 0, 0), CONNECTION, "transactions", "1.2.0", Run::Exec,
        "Runs the commands queued since MULTI.")),
    keyed(READS_METADATA, ("exists", -2, (1, -1, 1), READ_FAST, "generic", "1.0.0", Run::Each(Each::Count(each::exists)),
        "Returns how many of the keys exist.")),
    keyed(CHANGES, ("expire", -3, (1, 1, 1), WRITE_FAST, "generic", "1.0.0", Run::Key(keys::expire),
        "Sets the expiry of a key in seconds.")),
    keyed(CHANGES, ("expireat", -3, (1, 1, 1), WRITE_FAST, "generic", "1.2.0", Run::Key(keys::expire_at),
        "Sets the expiry of a key to a Unix time.")),
    keyed(READS, ("expiretime", 2, (1, 1, 1), READ_FAST, "generic", "7.0.0", Run::Key(keys::expire_time),
        "Returns the expiry of a key as a Unix time.")),
    command(("flushall", -1, (0, 0, 0), WRITE, "server", "1.0.0", Run::Task,
        "Removes all keys.")),
    command(("flushdb", -1, (0, 0, 0), WRITE, "server", "1.0.0", Run::Task,
        "Removes all keys.")),
    command(("function", -2, (0, 0, 0), WRITE, "scripting", "7.0.0", Run::Container,
        "A container for function commands.")),
    command(("function|flush", -2, (0, 0, 0), WRITE, "scripting", "7.0.0", Run::Session,
        "Has no effect: GridKV has no functions.")),
    command(("function|list", -2, (0, 0, 0), CONNECTION, "scripting", "7.0.0", Run::Session,
        "Returns an empty list: GridKV has no functions.")),
    keyed(READS, ("get", 2, (1, 1, 1), READ_FAST, "string", "1.0.0", Run::Key(strings::get),
        "Returns the value of a key.")),
    keyed(READS, ("getbit", 3, (1, 1, 1), READ_FAST, "bitmap", "2.2.0", Run::Key(bits::get_bit),
        "Returns a bit of a value.")),
    keyed(TAKES, ("getdel", 2, (1, 1, 1), WRITE_FAST, "string", "6.2.0", Run::Key(strings::get_delete),
        "Returns the value of a key and deletes it.")),
    keyed(UPDATES, ("getex", -2, (1, 1, 1), WRITE_FAST, "string", "6.2.0", Run::Key(strings::get_expire),
        "Returns the value of a key and sets its expiry.")),
    keyed(READS, ("getrange", 4, (1, 1, 1), READ, "string", "2.4.0", Run::Key(strings::get_range),
        "Returns a substring of a value.")),
    keyed(UPDATES, ("getset", 3, (1, 1, 1), WRITE_OOM_FAST, "string", "1.0.0", Run::Key(strings::get_set),
        "Returns the value of a key and replaces it.")),
    command(("gridkv", -2, (0, 0, 0), ADMIN, "server", "1.0.0", Run::Container,
        "A container for GridKV-specific commands.")),
    command(("gridkv|bigkeys", -2, (0, 0, 0), ADMIN, "server", "1.0.0", Run::Task,
        "Returns the largest keys that were accessed.")),
    keyed(UPDATES, ("gridkv|block", -6, (2, 2, 1), INTERNAL, "server", "1.0.0", Run::Key(key_transaction::run_on_key),
        "Runs requests on one key atomically. Internal to the nodes of a cluster.")),
    command(("gridkv|consistency", -2, (0, 0, 0), CONNECTION, "server", "1.0.0", Run::Session,
        "Sets how many replicas the connection's commands wait for.")),
    command(("gridkv|hotkeys", -2, (0, 0, 0), ADMIN, "server", "1.0.0", Run::Task,
        "Returns the most frequently accessed keys.")),
    command(("gridkv|once", -5, (0, 0, 0), SECRET_WRITE, "server", "1.0.0", Run::Once,
        "Runs a single-key command, or returns the reply recorded for this request ID.")),
    command(("gridkv|scope", -2, (0, 0, 0), CONNECTION, "server", "1.0.0", Run::Session,
        "Sets which keys the connection's SCAN, KEYS and DBSIZE cover.")),
    command(("gridkv|snapshot", -2, (0, 0, 0), ADMIN, "server", "1.0.0", Run::Task,
        "Takes a snapshot and returns its directory.")),
    command(("gridkv|with", -4, (0, 0, 0), SECRET_CONNECTION, "server", "1.0.0", Run::With,
        "Runs a command at the specified consistency level.")),
    keyed(REMOVES, ("hdel", -3, (1, 1, 1), WRITE_FAST, "hash", "2.0.0", Run::Key(hashes::delete),
        "Removes fields of a hash.")),
    command(("hello", -1, (0, 0, 0), SECRET_PRE_AUTH, "connection", "6.0.0", Run::Session,
        "Negotiates the protocol version.")),
    keyed(READS_METADATA, ("hexists", 3, (1, 1, 1), READ_FAST, "hash", "2.0.0", Run::Key(hashes::exists),
        "Returns whether a hash has a field.")),
    keyed(CHANGES, ("hexpire", -6, (1, 1, 1), WRITE_FAST, "hash", "7.4.0", Run::Key(fields::expire),
        "Sets the expiry of fields in seconds.")),
    keyed(CHANGES, ("hexpireat", -6, (1, 1, 1), WRITE_FAST, "hash", "7.4.0", Run::Key(fields::expire_at),
        "Sets the expiry of fields to a Unix time.")),
    keyed(READS, ("hexpiretime", -5, (1, 1, 1), READ_FAST, "hash", "7.4.0", Run::Key(fields::expire_time),
        "Returns the expiry of fields as a Unix time.")),
    keyed(READS, ("hget", 3, (1, 1, 1), READ_FAST, "hash", "2.0.0", Run::Key(hashes::get),
        "Returns the value of a field.")),
    keyed(READS, ("hgetall", 2, (1, 1, 1), READ, "hash", "2.0.0", Run::Key(hashes::all),
        "Returns all fields of a hash, with their values.")),
    keyed(TAKES, ("hgetdel", -5, (1, 1, 1), WRITE_FAST, "hash", "8.0.0", Run::Key(fields::get_delete),
        "Returns the values of fields and removes them.")),
    keyed(UPDATES, ("hgetex", -5, (1, 1, 1), WRITE_FAST, "hash", "8.0.0", Run::Key(fields::get_expire),
        "Returns the values of fields and sets their expiry.")),
    keyed(UPDATES, ("hincrby", 4, (1, 1, 1), WRITE_OOM_FAST, "hash", "2.0.0", Run::Key(hashes::increment),
        "Increments an integer in a field.")),
    keyed(UPDATES, ("hincrbyfloat", 4, (1, 1, 1), WRITE_OOM_FAST, "hash", "2.6.0", Run::Key(hashes::increment_by_float),
        "Increments a number in a field.")),
    keyed(READS, ("hkeys", 2, (1, 1, 1), READ, "hash", "2.0.0", Run::Key(hashes::names),
        "Returns the names of all fields of a hash.")),
    keyed(READS_METADATA, ("hlen", 2, (1, 1, 1), READ_FAST, "hash", "2.0.0", Run::Key(hashes::len),
        "Returns the number of fields of a hash.")),
    keyed(READS, ("hmget", -3, (1, 1, 1), READ_FAST, "hash", "2.0.0", Run::Key(hashes::get_many),
        "Returns the values of fields.")),
    keyed(CHANGES, ("hmset", -4, (1, 1, 1), WRITE_OOM_FAST, "hash", "2.0.0", Run::Key(hashes::set_many),
        "Sets the values of fields.")),
    keyed(CHANGES, ("hpersist", -5, (1, 1, 1), WRITE_FAST, "hash", "7.4.0", Run::Key(fields::persist),
        "Removes the expiry of fields.")),
    keyed(CHANGES, ("hpexpire", -6, (1, 1, 1), WRITE_FAST, "hash", "7.4.0", Run::Key(fields::expire_millis),
        "Sets the expiry of fields in milliseconds.")),
    keyed(CHANGES, ("hpexpireat", -6, (1, 1, 1), WRITE_FAST, "hash", "7.4.0", Run::Key(fields::expire_at_millis),
        "Sets the expiry of fields to a Unix time in milliseconds.")),
    keyed(READS, ("hpexpiretime", -5, (1, 1, 1), READ_FAST, "hash", "7.4.0", Run::Key(fields::expire_time_millis),
        "Returns the expiry of fields as a Unix time in milliseconds.")),
    keyed(READS, ("hpttl", -5, (1, 1, 1), READ_FAST, "hash", "7.4.0", Run::Key(fields::time_to_live_millis),
        "Returns the time to live of fields in milliseconds.")),
    keyed(READS, ("hrandfield", -2, (1, 1, 1), READ, "hash", "6.2.0", Run::Key(hashes::random),
        "Returns random fields of a hash.")),
    keyed(READS, ("hscan", -3, (1, 1, 1), READ, "hash", "2.8.0", Run::Key(hashes::scan),
        "Iterates over the fields of a hash.")),
    keyed(CHANGES, ("hset", -4, (1, 1, 1), WRITE_OOM_FAST, "hash", "2.0.0", Run::Key(hashes::set),
        "Sets the values of fields, and counts the new ones.")),
    keyed(CHANGES, ("hsetex", -6, (1, 1, 1), WRITE_OOM_FAST, "hash", "8.0.0", Run::Key(fields::set_expire),
        "Sets the values of fields, with one expiry.")),
    keyed(APPENDS, ("hsetnx", 4, (1, 1, 1), WRITE_OOM_FAST, "hash", "2.0.0", Run::Key(hashes::set_if_absent),
        "Sets the value of a field if it has none.")),
    keyed(READS_METADATA, ("hstrlen", 3, (1, 1, 1), READ_FAST, "hash", "3.2.0", Run::Key(hashes::value_len),
        "Returns the length of the value of a field.")),
    keyed(READS, ("httl", -5, (1, 1, 1), READ_FAST, "hash", "7.4.0", Run::Key(fields::time_to_live),
        "Returns the time to live of fields in seconds.")),
    keyed(READS, ("hvals", 2, (1, 1, 1), READ, "hash", "2.0.0", Run::Key(hashes::values),
        "Returns the values of all fields of a hash.")),
    keyed(UPDATES, ("incr", 2, (1, 1, 1), WRITE_OOM_FAST, "string", "1.0.0", Run::Key(strings::increment),
        "Increments an integer by one.")),
    keyed(UPDATES, ("incrby", 3, (1, 1, 1), WRITE_OOM_FAST, "string", "1.0.0", Run::Key(strings::increment_by),
        "Increments an integer.")),
    keyed(UPDATES, ("incrbyfloat", 3, (1, 1, 1), WRITE_OOM_FAST, "string", "2.6.0", Run::Key(strings::increment_by_float),
        "Increments a number.")),
    keyed(UPDATES, ("increx", -2, (1, 1, 1), WRITE_OOM_FAST, "string", "8.8.0", Run::Key(conditional::increment),
        "Increments a number within bounds, and sets its expiry.")),
    command(("info", -1, (0, 0, 0), SERVER, "server", "1.0.0", Run::Task,
        "Returns information and statistics about the server.")),
    command(("keys", 2, (0, 0, 0), READ, "generic", "1.0.0", Run::Task,
        "Returns all keys that match a pattern.")),
    command(("lastsave", 1, (0, 0, 0), FAST_SERVER, "server", "1.0.0", Run::Task,
        "Returns the time of the last snapshot.")),
    command(("latency", -2, (0, 0, 0), ADMIN, "server", "2.8.13", Run::Container,
        "A container for latency diagnostics commands.")),
    command(("latency|doctor", 2, (0, 0, 0), ADMIN, "server", "2.8.13", Run::Task,
        "Returns a latency analysis with recommendations.")),
    command(("latency|histogram", -2, (0, 0, 0), ADMIN, "server", "7.0.0", Run::Task,
        "Returns latency histograms of commands.")),
    command(("latency|history", 3, (0, 0, 0), ADMIN, "server", "2.8.13", Run::Task,
        "Returns the latency samples of an event.")),
    command(("latency|latest", 2, (0, 0, 0), ADMIN, "server", "2.8.13", Run::Task,
        "Returns the latest latency sample of each event.")),
    command(("latency|reset", -2, (0, 0, 0), ADMIN, "server", "2.8.13", Run::Task,
        "Resets the latency samples.")),
    keyed(READS, ("lcs", -3, (1, 2, 1), READ, "string", "7.0.0", Run::Task,
        "Finds the longest common subsequence of two values.")),
    command(("memory", -2, (0, 0, 0), READ, "server", "4.0.0", Run::Container,
        "A container for memory diagnostics commands.")),
    keyed(READS_METADATA, ("memory|usage", -3, (2, 2, 1), READ, "server", "4.0.0", Run::Key(keys::memory_usage),
        "Returns the memory usage of a key.")),
    keyed(READS, ("mget", -2, (1, -1, 1), READ_FAST, "string", "1.0.0", Run::Each(Each::Values),
        "Returns the values of keys.")),
    command(("module", -2, (0, 0, 0), ADMIN, "server", "4.0.0", Run::Container,
        "A container for module commands.")),
    command(("module|list", 2, (0, 0, 0), ADMIN, "server", "4.0.0", Run::Session,
        "Returns an empty list: GridKV has no modules.")),
    keyed(SETS, ("mset", -3, (1, -1, 2), WRITE_OOM, "string", "1.0.1", Run::Each(Each::Set),
        "Sets the values of keys.")),
    keyed(SETS, ("msetex", -4, (2, Keys::COUNTED, 2), WRITE_OOM, "string", "8.4.0", Run::MultiKey(conditional::set_all),
        "Sets the values of keys, with one expiry, if all or none of them exist.")),
    keyed(ADDS, ("msetnx", -3, (1, -1, 2), WRITE_OOM, "string", "1.0.1", Run::MultiKey(multi_key::set_all_if_absent),
        "Sets the values of keys if none of them exists.")),
    command(("multi", 1, (0, 0, 0), FAST_CONNECTION, "transactions", "1.2.0", Run::Session,
        "Starts a transaction.")),
    command(("object", -2, (0, 0, 0), READ, "generic", "2.2.3", Run::Container,
        "A container for object introspection commands.")),
    keyed(READS_METADATA, ("object|encoding", 3, (2, 2, 1), READ, "generic", "2.2.3", Run::Key(keys::object_encoding),
        "Returns the encoding that Redis would use for a value.")),
    keyed(READS_METADATA, ("object|freq", 3, (2, 2, 1), READ, "generic", "4.0.0", Run::Key(keys::object_frequency),
        "Returns the access frequency of a key.")),
    keyed(READS_METADATA, ("object|idletime", 3, (2, 2, 1), READ, "generic", "2.2.3", Run::Key(keys::object_idle_time),
        "Returns the time since the last access to a key.")),
    keyed(READS_METADATA, ("object|refcount", 3, (2, 2, 1), READ, "generic", "2.2.3", Run::Key(keys::object_refcount),
        "Returns the reference count of a value, which is always 1.")),
    keyed(CHANGES, ("persist", 2, (1, 1, 1), WRITE_FAST, "generic", "2.2.0", Run::Key(keys::persist),
        "Removes the expiry of a key.")),
    keyed(CHANGES, ("pexpire", -3, (1, 1, 1), WRITE_FAST, "generic", "2.6.0", Run::Key(keys::expire_millis),
        "Sets the expiry of a key in milliseconds.")),
    keyed(CHANGES, ("pexpireat", -3, (1, 1, 1), WRITE_FAST, "generic", "2.6.0", Run::Key(keys::expire_at_millis),
        "Sets the expiry of a key to a Unix time in milliseconds.")),
    keyed(READS, ("pexpiretime", 2, (1, 1, 1), READ_FAST, "generic", "7.0.0", Run::Key(keys::expire_time_millis),
        "Returns the expiry of a key as a Unix time in milliseconds.")),
    command(("ping", -1, (0, 0, 0), FAST_CONNECTION, "connection", "1.0.0", Run::Session,
        "Checks that the server responds.")),
    keyed(SETS, ("psetex", 4, (1, 1, 1), WRITE_OOM, "string", "2.6.0", Run::Key(strings::set_millis),
        "Sets a value with an expiry in milliseconds.")),
    command(("psubscribe", -2, (0, 0, 0), CONNECTION, "pubsub", "2.0.0", subscribe(Pattern),
        "Subscribes to the channels that match patterns.")),
    keyed(READS, ("pttl", 2, (1, 1, 1), READ_FAST, "generic", "2.6.0", Run::Key(keys::time_to_live_millis),
        "Returns the time to live of a key in milliseconds.")),
    command(("publish", 3, (0, 0, 0), FAST_SERVER, "pubsub", "2.0.0", Run::Publish(Channel),
        "Sends a message to the subscribers of a channel, on all nodes.")),
    command(("pubsub", -2, (0, 0, 0), SERVER, "pubsub", "2.8.0", Run::Container,
        "A container for commands that inspect this node's subscriptions.")),
    command(("pubsub|channels", -2, (0, 0, 0), SERVER, "pubsub", "2.8.0", Run::Session,
        "Returns the channels that have subscribers.")),
    command(("pubsub|numpat", 2, (0, 0, 0), SERVER, "pubsub", "2.8.0", Run::Session,
        "Returns the number of patterns that have subscribers.")),
    command(("pubsub|numsub", -2, (0, 0, 0), SERVER, "pubsub", "2.8.0", Run::Session,
        "Returns the numbers of subscribers of channels.")),
    command(("pubsub|shardchannels", -2, (0, 0, 0), SERVER, "pubsub", "7.0.0", Run::Session,
        "Returns the shard channels that have subscribers.")),
    command(("pubsub|shardnumsub", -2, (0, 0, 0), SERVER, "pubsub", "7.0.0", Run::Session,
        "Returns the numbers of subscribers of shard channels.")),
    command(("punsubscribe", -1, (0, 0, 0), CONNECTION, "pubsub", "2.0.0", unsubscribe(Pattern),
        "Unsubscribes from patterns.")),
    command(("quit", -1, (0, 0, 0), PRE_AUTH, "connection", "1.0.0", Run::Session,
        "Closes the connection.")),
    command(("randomkey", 1, (0, 0, 0), READ, "generic", "1.0.0", Run::Task,
        "Returns a random key.")),
    command(("readonly", 1, (0, 0, 0), FAST_CONNECTION, "cluster", "3.0.0", Run::Session,
        "Has no effect: any node serves any key.")),
    command(("readwrite", 1, (0, 0, 0), FAST_CONNECTION, "cluster", "3.0.0", Run::Session,
        "Has no effect: any node serves any key.")),
    keyed(RENAMES, ("rename", 3, (1, 2, 1), WRITE, "generic", "1.0.0", Run::MultiKey(multi_key::rename),
        "Renames a key.")),
    keyed(RENAMES_NEW, ("renamenx", 3, (1, 2, 1), WRITE_FAST, "generic", "1.0.0", Run::MultiKey(multi_key::rename_if_absent),
        "Renames a key if the new key does not exist.")),
    command(("replconf", -3, (0, 0, 0), ADMIN, "server", "3.0.0", Run::Session,
        "Prepares for SYNC.")),
    command(("reset", 1, (0, 0, 0), PRE_AUTH, "connection", "6.2.0", Run::Session,
        "Resets the connection.")),
    keyed(SETS, ("restore", -4, (1, 1, 1), WRITE_OOM, "generic", "2.6.0", Run::Key(dumps::restore),
        "Creates a key from the output of DUMP.")),
    command(("save", 1, (0, 0, 0), ADMIN, "server", "1.0.0", Run::Task,
        "Takes a snapshot.")),
    command(("scan", -2, (0, 0, 0), READ, "generic", "2.8.0", Run::Task,
        "Iterates over the keys.")),
    command(("script", -2, (0, 0, 0), WRITE, "scripting", "2.6.0", Run::Container,
        "A container for script management commands.")),
    command(("script|exists", -3, (0, 0, 0), SERVER, "scripting", "2.6.0", Run::Session,
        "Checks whether scripts are in the script cache.")),
    command(("script|flush", -2, (0, 0, 0), SERVER, "scripting", "2.6.0", Run::Session,
        "Clears the script cache.")),
    command(("script|load", 3, (0, 0, 0), SECRET_SERVER, "scripting", "2.6.0", Run::Session,
        "Adds a script to the script cache and returns its digest.")),
    command(("select", 2, (0, 0, 0), FAST_CONNECTION, "connection", "1.0.0", Run::Session,
        "Selects a database. Only database 0 exists.")),
    varying(strings::set_use, ("set", -3, (1, 1, 1), WRITE_OOM_FAST, "string", "1.0.0", Run::Key(strings::set),
        "Sets the value of a key.")),
    keyed(UPDATES, ("setbit", 4, (1, 1, 1), WRITE_OOM, "bitmap", "2.2.0", Run::Key(bits::set_bit),
        "Sets or clears a bit of a value.")),
    keyed(SETS, ("setex", 4, (1, 1, 1), WRITE_OOM, "string", "2.0.0", Run::Key(strings::set_seconds),
        "Sets a value with an expiry in seconds.")),
    keyed(ADDS, ("setnx", 3, (1, 1, 1), WRITE_OOM_FAST, "string", "1.0.0", Run::Key(strings::set_if_absent),
        "Sets the value of a key if it has none.")),
    keyed(CHANGES, ("setrange", 4, (1, 1, 1), WRITE_OOM, "string", "2.2.0", Run::Key(strings::set_range),
        "Overwrites a part of a value.")),
    command(("shutdown", -1, (0, 0, 0), ADMIN, "server", "1.0.0", Run::Task,
        "Stops the server.")),
    command(("slowlog", -2, (0, 0, 0), ADMIN, "server", "2.2.12", Run::Container,
        "A container for slow log commands.")),
    command(("slowlog|get", -2, (0, 0, 0), ADMIN, "server", "2.2.12", Run::Task,
        "Returns the latest slow commands.")),
    command(("slowlog|len", 2, (0, 0, 0), ADMIN, "server", "2.2.12", Run::Task,
        "Returns the number of entries in the slow log.")),
    command(("slowlog|reset", 2, (0, 0, 0), ADMIN, "server", "2.2.12", Run::Task,
        "Clears the slow log.")),
    command(("spublish", 3, (0, 0, 0), FAST_SERVER, "pubsub", "7.0.0", Run::Publish(Shard),
        "Sends a message to the subscribers of a shard channel, on all nodes.")),
    command(("ssubscribe", -2, (0, 0, 0), CONNECTION, "pubsub", "7.0.0", subscribe(Shard),
        "Subscribes to shard channels.")),
    keyed(READS_METADATA, ("strlen", 2, (1, 1, 1), READ_FAST, "string", "2.2.0", Run::Key(strings::len),
        "Returns the length of a value.")),
    command(("subscribe", -2, (0, 0, 0), CONNECTION, "pubsub", "2.0.0", subscribe(Channel),
        "Subscribes to channels.")),
    keyed(READS, ("substr", 4, (1, 1, 1), READ, "string", "1.0.0", Run::Key(strings::get_range),
        "Returns a substring of a value.")),
    command(("sunsubscribe", -1, (0, 0, 0), CONNECTION, "pubsub", "7.0.0", unsubscribe(Shard),
        "Unsubscribes from shard channels.")),
    command(("sync", 1, (0, 0, 0), ADMIN, "server", "1.0.0", Run::Task,
        "Returns all keys as an RDB file.")),
    command(("time", 1, (0, 0, 0), FAST_SERVER, "server", "2.6.0", Run::Session,
        "Returns the time of the server.")),
    keyed(READS_METADATA, ("touch", -2, (1, -1, 1), READ_FAST, "generic", "3.2.1", Run::Each(Each::Count(each::exists)),
        "Updates the access statistics of keys and returns how many exist.")),
    keyed(READS, ("ttl", 2, (1, 1, 1), READ_FAST, "generic", "1.0.0", Run::Key(keys::time_to_live),
        "Returns the time to live of a key in seconds.")),
    keyed(READS_METADATA, ("type", 2, (1, 1, 1), READ_FAST, "generic", "1.0.0", Run::Key(keys::kind),
        "Returns the type of a value.")),
    keyed(DELETES, ("unlink", -2, (1, -1, 1), WRITE_FAST, "generic", "4.0.0", Run::Each(Each::Count(each::delete)),
        "Deletes keys.")),
    command(("unsubscribe", -1, (0, 0, 0), CONNECTION, "pubsub", "2.0.0", unsubscribe(Channel),
        "Unsubscribes from channels.")),
    command(("unwatch", 1, (0, 0, 0), FAST_CONNECTION, "transactions", "2.2.0", Run::Session,
        "Stops watching all keys.")),
    command(("wait", 3, (0, 0, 0), CONNECTION, "generic", "3.0.0", Run::Session,
        "Returns how many replicas have this connection's writes.")),
    command(("waitaof", 4, (0, 0, 0), CONNECTION, "generic", "7.2.0", Run::Session,
        "Returns how many nodes have this connection's writes on disk.")),
    keyed(READS_METADATA, ("watch", -2, (1, -1, 1), FAST_CONNECTION, "transactions", "2.2.0", Run::Task,
        "Aborts the next EXEC if one of the keys changes.")),
];

/// Size of the lookup table: a power of two, several times the number of commands.
const SLOT_COUNT: usize = 512;

type NameBucket = Option<(u128, &'static Command)>;

/// Open-addressing hash table of the top-level commands, keyed by packed name.
static BY_NAME: LazyLock<Box<[NameBucket]>> = LazyLock::new(|| {
    let mut slots = vec![None; SLOT_COUNT].into_boxed_slice();
    for command in ALL.iter().filter(|command| !command.name.contains('|')) {
        let name = pack(command.name.as_bytes()).expect("names are short");
        let mut slot = slot_of(name);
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
            let [first, last] =
                [name.first_chunk()?, name.last_chunk()?].map(|it| u16::from_le_bytes(*it));
            u128::from(first) | u128::from(last) << (8 * (len - 2))
        }
        4..8 => {
            let [first, last] =
                [name.first_chunk()?, name.last_chunk()?].map(|it| u32::from_le_bytes(*it));
            u128::from(first) | u128::from(last) << (8 * (len - 4))
        }
        8..=16 => {
            let [first, last] =
                [name.first_chunk()?, name.last_chunk()?].map(|it| u64::from_le_bytes(*it));
            u128::from(first) | u128::from(last) << (8 * (len - 8))
        }
        _ => return None,
    };
    // The mask turns only letters into letters, so no other name can match a command name.
    let mask = u128::MAX >> (128 - 8 * len);
    Some(packed | (LOWER & mask))
}

/// Returns the slot at which probing for `name` starts.
#[inline]
#[expect(clippy::cast_possible_truncation, reason = "truncation is part of the hash")]
fn slot_of(name: u128) -> usize {
    let folded = (name as u64) ^ ((name >> 64) as u64);
    (folded.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 55) as usize
}

/// Returns the top-level command with this name, ignoring case.
#[inline]
pub fn find(name: &[u8]) -> Option<&'static Command> {
    let name = pack(name)?;
    let slots = &*BY_NAME;
    let mut slot = slot_of(name);
    while let Some((found, command)) = slots[slot] {
        if found == name {
            return Some(command);
        }
        slot = (slot + 1) % SLOT_COUNT;
    }
    None
}

/// Returns the command of a request. For a container, returns the subcommand, or the container
/// itself if the subcommand is unknown.
#[inline]
pub fn command_of<'a>(
    name: &[u8],
    subcommand: impl FnOnce() -> Option<&'a [u8]>,
) -> Option<&'static Command> {
    let command = find(name)?;
    if matches!(command.run, Run::Container) || command.name == "command" {
        return Some(subcommand_of(command, subcommand()).unwrap_or(command));
    }
    Some(command)
}

fn subcommand_of(container: &Command, subcommand: Option<&[u8]>) -> Option<&'static Command> {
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

/// Returns the index of a command in the table.
pub fn place_of(command: &Command) -> usize {
    (std::ptr::from_ref(command).addr() - all().as_ptr().addr()) / size_of::<Command>()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every command is found by its name in any case.
    #[test]
    fn command_lookup_ignores_case() {
        for command in ALL {
            let mut words = command.name.split('|').map(str::to_ascii_uppercase);
            let (name, subcommand) = (words.next().unwrap(), words.next());
            let found = command_of(name.as_bytes(), || subcommand.as_deref().map(str::as_bytes));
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
