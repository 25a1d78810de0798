//! Chooses the route of a request, from the request and the placement of keys alone.
//!
//! # Invariants
//!
//! - No function here has a side effect.
//! - No other module of the session asks whether keys are replicated.

use gridkv_cluster::TokenKey;
use gridkv_cluster::model::token::database::{Database, name_of};
use gridkv_cluster::quorum::{Level, OpError};
use gridkv_cluster::wire::VERSION_FLUSHDB;

use super::admission::parse_with_level;
use super::{HandlerKind, Host};
use crate::commands::slot_transaction::routing_key;
use crate::error::Error;
use crate::exec::transaction::Transaction;
use crate::exec::{Command, Flag, KeyOp, Run};
use crate::pubsub::TopicKind;
use crate::resp::failure::Failure;
use crate::transaction::split::{check_slots, is_isolated};

/// An upper bound on what a store adds to a key or a value.
const RECORD_OVERHEAD_BYTES: usize = 128;

/// How a request outside `MULTI` runs. The same request can take other routes on a node and in a cluster.
#[derive(Debug, PartialEq)]
pub(super) enum Route {
    /// On the core that owns its only key.
    Key,
    /// As one such request for each key, without isolation.
    KeyByKey,
    /// Atomically on this node: inline if possible, and otherwise with locks.
    Atomic,
    /// As a transaction of one request. See [`Placement::route_transaction`].
    Transaction,
    /// As a series of attempts, between which its client is blocked.
    Blocking,
    /// It starts the queued transaction.
    Exec,
    /// The request that it wraps runs as a transaction that saves its reply.
    Once,
    /// It changes the client's subscriptions, in steps.
    Subscription,
    /// It publishes a message after the client's earlier writes.
    Publish(TopicKind),
    /// The host waits for replicas.
    Wait,
    /// The host has its handler.
    Handler,
    Rejected(Failure),
}

/// How a transaction runs. Only `Split` can be without isolation.
#[derive(Debug, PartialEq)]
pub(super) enum TransactionRoute {
    /// Atomically on this node.
    Local,
    /// Atomically at the leader of the slot of this key.
    Leader(Vec<u8>),
    /// In parts, because it spans several slots of a cluster, or has requests that the executor cannot
    /// run.
    Split {
        is_isolated: bool,
    },
    Rejected(Failure),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Deployment {
    /// `cache_bytes` is the memory limit, if values count against it and are evicted to keep it.
    Standalone { cache_bytes: Option<u64>, shard_count: u16 },
    /// Configured for a cluster, but not a member yet.
    Joining,
    /// `version` is that of the protocol which all members speak.
    Member { version: u16 },
}

/// Where the keys of a node are.
#[derive(Clone, Copy)]
pub(super) struct Placement<'a> {
    token_key: &'a TokenKey,
    deployment: Deployment,
}

impl<'a> Placement<'a> {
    #[inline]
    pub(super) fn of(host: &'a impl Host) -> Self {
        let core = host.core();
        let deployment = match &core.replication {
            None => Deployment::Standalone {
                cache_bytes: host.settings().cache_bytes,
                shard_count: core.shards.layout().shard_count,
            },
            Some(replication) => match replication.state() {
                Some(state) if state.local.is_some() => {
                    Deployment::Member { version: state.topology.version }
                }
                _ => Deployment::Joining,
            },
        };
        Self { token_key: host.token_key(), deployment }
    }

    #[inline]
    const fn is_replicated(self) -> bool {
        !matches!(self.deployment, Deployment::Standalone { .. })
    }

    /// Returns the route of a request outside `MULTI`, whose arity is valid and whose keys are
    /// qualified. Takes linear time in its number of keys.
    #[inline]
    pub(super) fn route(self, command: &Command, args: &[&[u8]], level: Level) -> Route {
        match command.run {
            Run::Key(_) => Route::Key,
            Run::PerKey(operation) => self.route_per_key(command, operation, args, level),
            Run::MultiKey(_) if command.has(Flag::Blocking) => Route::Blocking,
            Run::MultiKey(_) => self.route_atomic(command, args),
            Run::Session if command.has(Flag::Blocking) => Route::Wait,
            Run::Container | Run::Session | Run::Task => Route::Handler,
            Run::Exec => Route::Exec,
            Run::Once => Route::Once,
            Run::Subscribe(_) | Run::Unsubscribe(_) => Route::Subscription,
            Run::Publish(kind) => Route::Publish(kind),
            Run::WithLevel => Route::Rejected(
                parse_with_level(args).expect_err("a valid request has been unwrapped"),
            ),
            Run::EvalSha => unreachable!("a digest is replaced by its script before it runs"),
        }
    }

    fn route_per_key(
        self,
        command: &Command,
        operation: KeyOp,
        args: &[&[u8]],
        level: Level,
    ) -> Route {
        if self.is_isolated(command, args) {
            return Route::Atomic;
        }
        if matches!(operation, KeyOp::Set) && args.len().is_multiple_of(2) {
            return Route::Rejected(Failure::Arity(command.name.to_owned()));
        }
        let is_weak_read = command.is_per_key_read() && level == Level::One;
        let keys = command.key_indexes(args.len()).map(|index| args[index]);
        if has_several_keys(command, args) && !is_weak_read && self.leader_key(keys).is_some() {
            return Route::Transaction;
        }
        // Clients retry after this error, but not after an array of such errors.
        if matches!(operation, KeyOp::Get) && self.deployment == Deployment::Joining {
            return Route::Rejected(Error::NotApplied { why: OpError::NoCluster }.into());
        }
        Route::KeyByKey
    }

    /// Returns the route of a script, or of a multi-key command that must be atomic.
    pub(super) fn route_atomic(self, command: &Command, args: &[&[u8]]) -> Route {
        let Some(token_key) = self.cluster_key() else { return Route::Atomic };
        check_slots(token_key, command, args).map_or_else(Route::Rejected, |()| Route::Transaction)
    }

    /// Returns true if a request such as `MGET` or `MSET` takes [`Route::Atomic`].
    #[inline]
    pub(super) fn is_isolated(self, command: &Command, args: &[&[u8]]) -> bool {
        let (Run::PerKey(operation), Deployment::Standalone { cache_bytes, shard_count }) =
            (command.run, self.deployment)
        else {
            return false;
        };
        // A cache cannot evict the writes of a transaction to make room for its other writes.
        let overflows = |cache_bytes: u64| {
            let bytes: usize =
                args.iter().map(|it| name_of(it).len() + RECORD_OVERHEAD_BYTES).sum();
            bytes as u64 > cache_bytes / u64::from(shard_count) / 2
        };
        has_several_keys(command, args)
            && !(matches!(operation, KeyOp::Set) && cache_bytes.is_some_and(overflows))
    }

    /// Returns the route of a transaction. One that is not isolated is rejected if its client relies on
    /// that: if it has watches, or if it is a `MULTI` and `is_multi_strict`.
    pub(super) fn route_transaction(
        self,
        transaction: &Transaction,
        is_multi_strict: bool,
    ) -> TransactionRoute {
        if let Some(key) = self.leader_key_of(transaction) {
            return TransactionRoute::Leader(key.to_vec());
        }
        if !self.needs_leader(transaction) && transaction.is_executable() {
            return TransactionRoute::Local;
        }
        let is_isolated = is_isolated(transaction, self.cluster_key());
        if !is_isolated && !transaction.watches.is_empty() {
            return TransactionRoute::Rejected(Failure::CrossSlot.for_exec());
        }
        if !is_isolated && transaction.is_multi() && is_multi_strict {
            let text = "ERR a transaction over several slots is not isolated, so --multi strict \
                        rejects it";
            return TransactionRoute::Rejected(Failure::text(text).for_exec());
        }
        TransactionRoute::Split { is_isolated }
    }

    /// Fails if a request has no route within `MULTI`.
    pub(super) fn check_queued(self, command: &Command, args: &[&[u8]]) -> Result<(), Failure> {
        let is_excluded = command.has(Flag::NoMulti)
            // A subscription would begin after the commit, and miss the messages in between.
            || matches!(command.run, Run::Subscribe(_) | Run::WithLevel | Run::Once)
            || (self.is_replicated() && command.has(Flag::ChangesUsers));
        if is_excluded {
            return Err(Failure::text("ERR Command not allowed inside a transaction"));
        }
        self.cluster_key().map_or(Ok(()), |token_key| check_slots(token_key, command, args))
    }

    /// Returns true if a command on [`Route::Handler`] runs as a task.
    pub(super) fn needs_task(self, kind: HandlerKind) -> bool {
        kind == HandlerKind::Task || (kind == HandlerKind::Shared && self.is_replicated())
    }

    /// Returns true if this node cannot run a transaction by itself. Any node can run one without keys.
    pub(super) fn needs_leader(self, transaction: &Transaction) -> bool {
        self.is_replicated() && transaction.keys().next().is_some()
    }

    /// Returns one of the keys, if they all have the same leader.
    pub(super) fn leader_key<'k>(
        self,
        keys: impl IntoIterator<Item = &'k [u8]>,
    ) -> Option<&'k [u8]> {
        routing_key(self.cluster_key()?, keys)
    }

    /// Returns a key of the transaction, if the leader of that key's slot can run all of it.
    pub(super) fn leader_key_of(self, transaction: &Transaction) -> Option<&[u8]> {
        self.leader_key(transaction.keys()).filter(|_| transaction.is_executable())
    }

    /// Returns true if one transaction can cover all keys that `command` lists or flushes in a database.
    pub(super) fn can_isolate(self, command: &Command, database: Database) -> bool {
        let is_one_slot = self.token_key.database_slot(database).is_some();
        match self.deployment {
            Deployment::Standalone { .. } => true,
            _ if !command.has(Flag::Flushes) => is_one_slot,
            Deployment::Joining => false,
            Deployment::Member { version } => {
                is_one_slot && version >= VERSION_FLUSHDB && command.name == "flushdb"
            }
        }
    }

    /// Returns the key that places keys in slots, or `None` if the slots of a request need not match.
    pub(super) fn cluster_key(self) -> Option<&'a TokenKey> {
        self.is_replicated().then_some(self.token_key)
    }

    /// Returns true if a write can have its reply in the queue while this node's log still holds that
    /// back. Replicas acknowledge a write only once it is durable.
    pub(super) const fn has_local_log(self) -> bool {
        !self.is_replicated()
    }

    /// Returns true if a request can wait so long for a majority that its client gives up.
    pub(super) const fn may_reply_late(self) -> bool {
        self.is_replicated()
    }
}

const fn has_several_keys(command: &Command, args: &[&[u8]]) -> bool {
    args.len() >= 2 + command.keys.step
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::commands::databases::parse_database;
    use crate::exec::transaction::Watch;
    use crate::machine::tests::{parse, token_key};

    const NODE: Deployment = Deployment::Standalone { cache_bytes: None, shard_count: 2 };
    const MEMBER: Deployment = Deployment::Member { version: VERSION_FLUSHDB };

    fn route(deployment: Deployment, line: &str, level: Level) -> Route {
        let (command, args) = parse(line);
        Placement { token_key: &token_key(), deployment }.route(command, &args, level)
    }

    fn multi(lines: &[&str]) -> Transaction {
        let mut transaction = Transaction::multi();
        for (command, args) in lines.iter().map(|line| parse(line)) {
            transaction.push(command, command, &args);
        }
        transaction
    }

    #[test]
    fn routes_of_requests_match_the_table() {
        use Route::*;
        for (line, on_node, in_cluster) in [
            ("GET a", Key, Key),
            ("MGET a", KeyByKey, KeyByKey),
            ("MGET a b", Atomic, KeyByKey),
            ("MGET {t}a {t}b", Atomic, Transaction),
            ("MSET a 1", KeyByKey, KeyByKey),
            ("MSET a 1 b 2", Atomic, KeyByKey),
            ("MSET {t}a 1 {t}b 2", Atomic, Transaction),
            ("MSET a 1 b 2 c", Atomic, Rejected(Failure::Arity("mset".to_owned()))),
            ("RENAME {t}a {t}b", Atomic, Transaction),
            ("RENAME a b", Atomic, Rejected(Failure::CrossSlot)),
            ("EVAL source 1 a", Atomic, Transaction),
            ("BLPOP a 0", Blocking, Blocking),
            ("EXEC", Exec, Exec),
            ("GRIDKV ONCE id INCR a", Once, Once),
            ("SUBSCRIBE channel", Subscription, Subscription),
            ("SPUBLISH channel message", Publish(TopicKind::Shard), Publish(TopicKind::Shard)),
            ("WAIT 1 0", Wait, Wait),
            ("PING", Handler, Handler),
            ("INFO", Handler, Handler),
        ] {
            assert_eq!(route(NODE, line, Level::Quorum), on_node, "{line}");
            assert_eq!(route(MEMBER, line, Level::Quorum), in_cluster, "{line}");
        }
    }

    #[test]
    fn multi_key_routes_depend_on_level_and_deployment() {
        assert_eq!(route(MEMBER, "MGET {t}a {t}b", Level::One), Route::KeyByKey);
        assert_eq!(route(MEMBER, "DEL {t}a {t}b", Level::One), Route::Transaction);
        assert_matches!(route(Deployment::Joining, "MGET a b", Level::Quorum), Route::Rejected(_));
        let small_cache = Deployment::Standalone { cache_bytes: Some(1_000), shard_count: 2 };
        assert_eq!(route(small_cache, "MSET a 1 b 2", Level::Quorum), Route::KeyByKey);
        assert_eq!(route(small_cache, "MGET a b", Level::Quorum), Route::Atomic);
    }

    #[test]
    fn routes_of_transactions_match_the_table() {
        use TransactionRoute::*;
        let token_key = &token_key();
        for (lines, on_node, in_cluster) in [
            (&[][..], Local, Local),
            (&["INCR {t}a", "GET {t}a"], Local, Leader(b"{t}a".to_vec())),
            (&["INCR a", "INCR b"], Local, Split { is_isolated: false }),
            (
                &["INCR a", "INFO", "INCR a"],
                Split { is_isolated: true },
                Split { is_isolated: true },
            ),
        ] {
            let route = |deployment| {
                Placement { token_key, deployment }.route_transaction(&multi(lines), false)
            };
            assert_eq!(route(NODE), on_node, "{lines:?}");
            assert_eq!(route(MEMBER), in_cluster, "{lines:?}");
        }
    }

    #[test]
    fn flush_is_isolated_within_one_slot() {
        let numbered = parse_database(b"1").unwrap();
        let outdated = Deployment::Member { version: VERSION_FLUSHDB - 1 };
        for (deployment, line, database, expected) in [
            (NODE, "FLUSHALL", Database::ZERO, true),
            (MEMBER, "FLUSHDB", numbered, true),
            (MEMBER, "FLUSHDB", Database::ZERO, false),
            (MEMBER, "FLUSHALL", numbered, false),
            (outdated, "FLUSHDB", numbered, false),
            (outdated, "DBSIZE", numbered, true),
        ] {
            let placement = Placement { token_key: &token_key(), deployment };
            assert_eq!(placement.can_isolate(parse(line).0, database), expected, "{line}");
        }
    }

    #[test]
    fn transaction_that_needs_isolation_is_not_split() {
        let placement = Placement { token_key: &token_key(), deployment: MEMBER };
        let mut transaction = multi(&["INCR a", "INCR b"]);
        assert_matches!(
            placement.route_transaction(&transaction, true),
            TransactionRoute::Rejected(_)
        );
        transaction.watches.push(Watch { key: b"a".to_vec(), ..Watch::default() });
        assert_matches!(
            placement.route_transaction(&transaction, false),
            TransactionRoute::Rejected(_)
        );
    }
}
