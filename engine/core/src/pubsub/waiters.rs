//! The queues of a node's blocked clients. They decide which client retries when a key changes.
//!
//! # Invariants
//!
//! - Clients that compete for the same elements share a queue, in order of arrival, however long their
//!   first attempts have taken. A change wakes only the first. Readers of a stream consume nothing, so
//!   all of them are woken.
//! - A client that reaches the front of a queue is woken unless the key is known to be empty, so a
//!   wake-up is never lost with a client that leaves. A client that finds nothing keeps its place.
//! - A queued client tries only the keys for which it is first.
//! - Until it has found all of its keys empty, it prefers them in order. It therefore passes over a key
//!   only after the first client has found that key empty since its own arrival.
//! - A new client queues behind the others without an attempt, unless a key has another type or a backlog.
//!   Serving a backlog through the queue would allow only one pop per round trip.
//! - A wake-up is only a hint. Elements move through ordinary commands; see [`crate::commands::blocking`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A key has a backlog once this many clients in a row have left the front of its queues.
const BACKLOG_STREAK_MIN: u32 = 8;

/// The change that a client waits for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Interest {
    /// An element in a list.
    List,
    /// A member in a sorted set.
    SortedSet,
    /// An entry in a stream.
    Stream,
    /// An entry for the consumer group with this name, or the removal of that group.
    Group(Arc<[u8]>),
}

impl Interest {
    /// `type_name` is the new type of the key, or `None` if it is unknown.
    fn matches(&self, type_name: Option<&[u8]>) -> bool {
        matches!(
            (self, type_name),
            (_, None)
                | (Self::Group(_), _)
                | (Self::List, Some(b"list"))
                | (Self::SortedSet, Some(b"zset"))
                | (Self::Stream, Some(b"stream"))
        )
    }
}

/// The location of a blocked client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Waiter {
    /// The index of its core.
    pub core: usize,
    /// The driver's ID for its connection.
    pub connection: u64,
}

/// A client's place in the queues of its keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(u64);

/// What a queued client may try in its next attempt.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Turn {
    /// The indexes of the keys to try.
    pub(crate) keys: Vec<usize>,
    /// True if the other keys are not known to be empty. The client is woken when that changes.
    pub(crate) is_partial: bool,
    /// The clients to wake, because they must try those keys.
    pub(crate) woken: Vec<Waiter>,
}

/// What a queue knows about its key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Supply {
    #[default]
    Unknown,
    /// The key has not changed since this client started an attempt.
    Checking(Ticket),
    Empty,
}

#[derive(Debug, Default)]
struct Queue {
    waiters: BTreeMap<Ticket, Waiter>,
    supply: Supply,
    /// The number of clients that have reached the front since the key was found empty.
    streak: u32,
    /// The client that has last started an attempt, and the latest ticket at that time.
    attempt: Option<(Ticket, Ticket)>,
    /// The key has been found empty since the clients up to this one arrived.
    empty_for: Ticket,
    /// The later clients that wait for that.
    deferred: BTreeSet<Ticket>,
    /// True if the key was last known to hold another type, for which a new client gets an error.
    has_other_type: bool,
}

impl Queue {
    /// Records that an attempt has found nothing. Returns the deferred clients that can continue.
    fn on_empty(&mut self, ticket: Option<Ticket>) -> Vec<Waiter> {
        self.streak = 0;
        if ticket.map(Supply::Checking) == Some(self.supply) {
            self.supply = Supply::Empty;
        }
        if let Some((_, latest)) = self.attempt.filter(|it| Some(it.0) == ticket) {
            self.empty_for = latest;
        }
        let resumed = self.deferred.extract_if(..=self.empty_for, |_| true);
        resumed.filter_map(|it| self.waiters.get(&it).copied()).collect()
    }
}

#[derive(Debug, Default)]
struct WatchedKey {
    queues: BTreeMap<Interest, Queue>,
    /// True if a client has joined since the last [`Waiters::take_unused`].
    is_recent: bool,
}

impl WatchedKey {
    fn wake(&mut self, type_name: Option<&[u8]>) -> impl Iterator<Item = Waiter> {
        if let Some(name) = type_name {
            for (interest, queue) in &mut self.queues {
                queue.has_other_type = name != b"none" && !interest.matches(type_name);
            }
        }
        let queues =
            self.queues.iter_mut().filter(move |(interest, _)| interest.matches(type_name));
        queues.flat_map(|(interest, queue)| {
            queue.supply = Supply::Unknown;
            queue.waiters.values().copied().take(if *interest == Interest::Stream {
                usize::MAX
            } else {
                1
            })
        })
    }
}

/// The blocked clients of a node. Operations cost O(log n) per key and per woken client.
#[derive(Debug, Default)]
pub struct Waiters {
    keys: BTreeMap<Vec<u8>, WatchedKey>,
    latest: Ticket,
    joined_count: u64,
    left_count: u64,
}

impl Waiters {
    /// Returns the number of blocked clients.
    pub const fn count(&self) -> u64 {
        self.joined_count - self.left_count
    }

    /// Returns the number of watched keys.
    pub fn key_count(&self) -> usize {
        self.keys.len()
    }

    /// Iterates over the keys that clients wait for, with the numbers of those clients.
    pub fn awaited_keys(&self) -> impl Iterator<Item = (&[u8], usize)> {
        let count = |key: &WatchedKey| key.queues.values().map(|it| it.waiters.len()).sum();
        self.keys.iter().map(move |(key, it)| (&key[..], count(it))).filter(|it| it.1 > 0)
    }

    /// Returns the number of keys that consumers of a group wait for, in time linear in all keys.
    pub fn group_key_count(&self) -> usize {
        let is_group = |interest: &Interest| matches!(interest, Interest::Group(_));
        self.keys.values().filter(|it| it.queues.keys().any(is_group)).count()
    }

    /// Returns true if a new client must join the queues before its first attempt.
    pub fn must_queue(&self, keys: &[&[u8]], interest: &Interest) -> bool {
        let queues = keys.iter().filter_map(|key| self.keys.get(*key)?.queues.get(interest));
        // A stream read has effects even if it finds nothing.
        matches!(interest, Interest::List | Interest::SortedSet)
            && !queues.clone().any(|it| it.has_other_type)
            && queues.map(|it| it.streak).max().is_some_and(|it| it < BACKLOG_STREAK_MIN)
    }

    /// Records that a queued client is about to start an attempt, and returns what it may try.
    /// `is_untried` is true until it has found all of its keys empty.
    pub(crate) fn on_retry(
        &mut self,
        ticket: Ticket,
        keys: &[&[u8]],
        interest: &Interest,
        is_untried: bool,
    ) -> Turn {
        let (latest, mut turn) = (self.latest, Turn::default());
        for (index, key) in keys.iter().enumerate() {
            let Some(queue) = self.queue_mut(key, interest) else { continue };
            let Some((first, waiter)) = queue.waiters.first_key_value() else { continue };
            if *first != ticket && *interest != Interest::Stream {
                if is_untried && queue.empty_for < ticket {
                    queue.supply = Supply::Unknown;
                    queue.deferred.insert(ticket);
                    turn.woken.push(*waiter);
                    turn.is_partial = true;
                }
            } else if !turn.is_partial {
                turn.keys.push(index);
                queue.attempt = Some((ticket, latest));
                if queue.supply != Supply::Empty {
                    queue.supply = Supply::Checking(ticket);
                }
            }
        }
        turn
    }

    /// Records that an attempt has found nothing in `keys`. The client has a ticket if it is queued.
    /// Returns the clients to wake.
    pub(crate) fn on_empty(
        &mut self,
        ticket: Option<Ticket>,
        keys: &[&[u8]],
        interest: &Interest,
    ) -> Vec<Waiter> {
        let resume = |key: &&[u8]| Some(self.queue_mut(key, interest)?.on_empty(ticket));
        keys.iter().filter_map(resume).flatten().collect()
    }

    fn queue_mut(&mut self, key: &[u8], interest: &Interest) -> Option<&mut Queue> {
        self.keys.get_mut(key)?.queues.get_mut(interest)
    }

    /// Returns the place of a client whose command has just arrived, in case it has to wait.
    pub const fn arrive(&mut self) -> Ticket {
        self.latest.0 += 1;
        self.latest
    }

    /// Queues a client, and calls `watch` for each key that was not watched. Returns true if
    /// the client must retry, because it may have missed a change and no other client precedes it.
    pub(super) fn join(
        &mut self,
        (ticket, waiter): (Ticket, Waiter),
        keys: &[&[u8]],
        interest: &Interest,
        mut watch: impl FnMut(&[u8]),
    ) -> bool {
        self.joined_count += 1;
        let mut must_retry = *interest == Interest::Stream;
        for key in keys {
            let watched = self.keys.entry(key.to_vec()).or_insert_with(|| {
                watch(key);
                WatchedKey::default()
            });
            watched.is_recent = true;
            let queue = &mut watched.queues.entry(interest.clone()).or_default().waiters;
            must_retry |= queue.first_key_value().is_none_or(|(first, _)| ticket < *first);
            queue.insert(ticket, waiter);
        }
        must_retry
    }

    /// Removes a client that joined with these arguments. Returns the clients to wake.
    pub fn leave(&mut self, ticket: Ticket, keys: &[&[u8]], interest: &Interest) -> Vec<Waiter> {
        self.left_count += 1;
        let leave_queue = |key: &&[u8]| {
            let queues = &mut self.keys.get_mut(*key)?.queues;
            let queue = queues.get_mut(interest)?;
            queue.waiters.remove(&ticket)?;
            queue.deferred.remove(&ticket);
            let Some((first, waiter)) = queue.waiters.first_key_value() else {
                queues.remove(interest);
                return None;
            };
            let must_wake =
                *first > ticket && queue.supply != Supply::Empty && *interest != Interest::Stream;
            queue.streak = queue.streak.saturating_add(must_wake.into());
            must_wake.then_some(*waiter)
        };
        keys.iter().filter_map(leave_queue).collect()
    }

    /// Returns the clients to wake after `key`, or any key, has changed to a value of `type_name`,
    /// or of any type.
    pub fn on_change(&mut self, key: Option<&[u8]>, type_name: Option<&[u8]>) -> Vec<Waiter> {
        match key {
            Some(key) => {
                self.keys.get_mut(key).into_iter().flat_map(|it| it.wake(type_name)).collect()
            }
            None => self.keys.values_mut().flat_map(|it| it.wake(type_name)).collect(),
        }
    }

    /// Removes the keys that have no waiter and gained none since the last call. The delay saves
    /// announcing a busy key to other nodes for each command.
    pub(super) fn take_unused(&mut self) -> impl Iterator<Item = Vec<u8>> {
        let unused = self
            .keys
            .extract_if(.., |_, it| !std::mem::take(&mut it.is_recent) && it.queues.is_empty());
        unused.map(|(key, _)| key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: &[&[u8]] = &[b"a"];
    const CLIENTS: [Waiter; 3] = [
        Waiter { core: 1, connection: 9 },
        Waiter { core: 0, connection: 8 },
        Waiter { core: 1, connection: 7 },
    ];

    fn join(
        waiters: &mut Waiters,
        waiter: Waiter,
        keys: &[&[u8]],
        interest: &Interest,
    ) -> (Ticket, bool) {
        let ticket = waiters.arrive();
        (ticket, waiters.join((ticket, waiter), keys, interest, |_| {}))
    }

    #[test]
    fn slow_first_attempt_keeps_its_place() {
        let (mut waiters, list) = (Waiters::default(), &Interest::List);
        let early = waiters.arrive();
        join(&mut waiters, CLIENTS[1], KEYS, list);
        let must_retry = waiters.join((early, CLIENTS[0]), KEYS, list, |_| {});
        assert!(must_retry, "the other client may have been woken for an element");
        assert_eq!(waiters.on_change(Some(b"a"), Some(b"list")), CLIENTS[..1]);
    }

    #[test]
    fn consumers_are_woken_in_order_of_arrival() {
        let (mut waiters, list) = (Waiters::default(), &Interest::List);
        let joined = CLIENTS.map(|it| join(&mut waiters, it, KEYS, list));
        assert_eq!(joined.map(|it| it.1), [true, false, false]);
        assert_eq!(waiters.on_change(Some(b"a"), Some(b"list")), CLIENTS[..1]);
        assert_eq!(waiters.on_change(Some(b"a"), Some(b"zset")), []);
        assert_eq!(waiters.leave(joined[1].0, KEYS, list), []);
        assert_eq!(waiters.leave(joined[0].0, KEYS, list), CLIENTS[2..]);
    }

    #[test]
    fn backlog_lets_new_clients_skip_the_queue() {
        let (mut waiters, list) = (Waiters::default(), &Interest::List);
        let tickets = [CLIENTS[0]; 10].map(|it| join(&mut waiters, it, KEYS, list).0);
        assert!(waiters.must_queue(&[b"b", b"a"], list) && !waiters.must_queue(&[b"b"], list));
        tickets[..9].iter().for_each(|it| drop(waiters.leave(*it, KEYS, list)));
        assert!(!waiters.must_queue(KEYS, list));
        waiters.on_empty(None, KEYS, list);
        assert!(waiters.must_queue(KEYS, list));
    }

    #[test]
    fn new_client_tries_a_key_of_another_type() {
        let (mut waiters, list) = (Waiters::default(), &Interest::List);
        join(&mut waiters, CLIENTS[0], KEYS, list);
        for (name, must_queue) in
            [("string", false), ("none", true), ("zset", false), ("list", true)]
        {
            waiters.on_change(Some(b"a"), Some(name.as_bytes()));
            assert_eq!(waiters.must_queue(KEYS, list), must_queue, "{name}");
        }
    }

    #[test]
    fn successor_is_woken_only_after_a_change() {
        for change_count in 0..2 {
            let (mut waiters, list) = (Waiters::default(), &Interest::List);
            let [first, ..] = CLIENTS.map(|it| join(&mut waiters, it, KEYS, list).0);
            waiters.on_retry(first, KEYS, list, false);
            (0..change_count).for_each(|_| drop(waiters.on_change(None, None)));
            waiters.on_empty(Some(first), KEYS, list);
            assert_eq!(waiters.leave(first, KEYS, list).len(), change_count);
        }
    }

    #[test]
    fn client_tries_only_keys_where_it_is_first() {
        let (mut waiters, list) = (Waiters::default(), &Interest::List);
        let both: &[&[u8]] = &[b"a", b"b"];
        let (first, _) = join(&mut waiters, CLIENTS[0], KEYS, list);
        let (second, _) = join(&mut waiters, CLIENTS[1], both, list);
        assert_eq!(waiters.on_retry(second, both, list, false).keys, [1]);
        waiters.leave(first, KEYS, list);
        assert_eq!(waiters.on_retry(second, both, list, false).keys, [0, 1]);
    }

    /// Otherwise a job of low priority could be served although an urgent one is left.
    #[test]
    fn new_client_skips_only_keys_found_empty() {
        let (mut waiters, list) = (Waiters::default(), &Interest::List);
        let keys: &[&[u8]] = &[b"high", b"a", b"low"];
        let (first, _) = join(&mut waiters, CLIENTS[0], KEYS, list);
        waiters.on_retry(first, KEYS, list, false);
        let (second, _) = join(&mut waiters, CLIENTS[1], keys, list);
        let turn = Turn { keys: vec![0], is_partial: true, woken: vec![CLIENTS[0]] };
        assert_eq!(waiters.on_retry(second, keys, list, true), turn);
        assert_eq!(waiters.on_empty(Some(first), KEYS, list), [], "that attempt began too early");
        waiters.on_retry(first, KEYS, list, false);
        assert_eq!(waiters.on_empty(Some(first), KEYS, list), CLIENTS[1..2]);
        let turn = Turn { keys: vec![0, 2], ..Turn::default() };
        assert_eq!(waiters.on_retry(second, keys, list, true), turn);
    }

    #[test]
    fn readers_are_all_woken_until_they_leave() {
        let mut waiters = Waiters::default();
        let joined = CLIENTS.map(|it| join(&mut waiters, it, KEYS, &Interest::Stream));
        assert_eq!(waiters.take_unused().count() + waiters.take_unused().count(), 0);
        assert_eq!(waiters.on_change(None, None), CLIENTS);
        assert!(joined.iter().all(|it| waiters.leave(it.0, KEYS, &Interest::Stream).is_empty()));
        assert_eq!((waiters.take_unused().count(), waiters.count()), (1, 0));
    }
}
