//! The subscriptions of one core's clients, and the cost of matching their patterns.
//!
//! A message is compared with the patterns that its channel could match, judging by their literal
//! prefixes. So that no client can slow the core down that way, comparisons are counted per client
//! and per user, and a subscriber that exceeds its budget is disconnected.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use gridkv_cluster::Instant;
use smallvec::SmallVec;

use super::directory::{self, Directory, KIND_COUNT};
use super::events::{self, EventFlags};
use super::{Topic, TopicKind, check_channel};
use crate::account::{ClientAccounts, ClientCharge, ENTRY_BYTES};
use crate::glob;
use crate::resp::failure::Failure;

/// The prefix of the channels that report the events of one key.
pub(super) const KEYSPACE: &[u8] = b"__keyspace@";
/// The prefix of the channels that report the keys of one event.
pub(super) const KEYEVENT: &[u8] = b"__keyevent@";

/// The number of subscriptions of a kind that one step removes.
const STEP_NAME_COUNT: usize = 256;
/// A name is stored for its client, its core and the node.
const NAME_COPY_COUNT: usize = 3;

/// The interval to which the budgets below apply. A step takes about a nanosecond.
const WORK_INTERVAL: Duration = Duration::from_secs(1);
/// Budget of matching steps per client. `USER_WORK_MAX` applies per restricted user.
const WORK_MAX: u64 = 100_000_000;
const USER_WORK_MAX: u64 = 2 * WORK_MAX;
/// Budget of matching steps per message and client.
const MESSAGE_WORK_MAX: u64 = 200_000;
/// The publisher chooses the channel name, so this many passes over it are not charged to a
/// subscriber.
const FREE_PASS_COUNT: u64 = 32;

/// The client that subscribes. `C` identifies a connection to the driver.
#[derive(Debug)]
pub struct SubscribingClient<'a, C> {
    /// The client ID, unique in the node.
    pub client: u64,
    /// Its connection.
    pub connection: C,
    /// The name of the client's user, if that user is restricted.
    pub user: Option<&'a str>,
    /// The accounts to which the memory of its subscriptions is charged.
    pub accounts: ClientAccounts,
}

/// The first [`Directory::version`] whose messages a subscription receives.
type Since = u64;
/// The subscribers of a channel by client ID.
type ChannelClients<C> = BTreeMap<u64, (C, Since)>;

/// The subscriptions of one core, by client and by topic. It keeps the node's [`Directory`] up to
/// date.
#[derive(Debug)]
pub struct Subscriptions<C> {
    core: usize,
    directory: Arc<Directory>,
    subscribers: BTreeMap<u64, Subscriber<C>>,
    /// The subscribers of each channel, indexed by [`TopicKind`]. Patterns are not stored here.
    channels: [BTreeMap<Vec<u8>, ChannelClients<C>>; KIND_COUNT],
    pattern_clients: BTreeSet<u64>,
    /// Subscribers with a name that a keyspace event can match.
    event_clients: BTreeMap<u64, Since>,
    pub(super) event_flags: EventFlags,
    /// True while the core subscribes to [`events::TOPIC`].
    wants_events: bool,
    wants_new_keys: bool,
    /// The totals of restricted users.
    users: BTreeMap<String, UserTotals>,
    /// The start of the current [`WORK_INTERVAL`].
    interval_start: Instant,
}

#[derive(Debug, Default)]
struct UserTotals {
    pattern_count: usize,
    work: u64,
}

#[derive(Debug)]
struct Subscriber<C> {
    connection: C,
    /// Indexed by [`TopicKind`].
    names: [BTreeMap<Vec<u8>, Since>; KINDS.len()],
    event_name_count: usize,
    user: Option<String>,
    charge: ClientCharge,
    /// Comparison steps in the current interval.
    work: u64,
}

/// The subscriptions of one client that a message matches: `None` for the channel itself, or a
/// pattern.
pub(super) type Matches<'a> = SmallVec<[Option<&'a [u8]>; 2]>;

/// A client that may be a recipient of a message.
pub(super) struct Recipient<'a, C> {
    pub(super) connection: C,
    /// `None` if its patterns have exceeded their budget.
    pub(super) matches: Option<Matches<'a>>,
    /// The comparison steps that were taken.
    pub(super) steps: u64,
}

/// The kinds to which a client can subscribe.
const KINDS: [TopicKind; 3] = [TopicKind::Channel, TopicKind::Pattern, TopicKind::Shard];

const fn memory_bytes(name: &[u8]) -> usize {
    NAME_COPY_COUNT * (name.len() + ENTRY_BYTES)
}

/// Returns true if a keyspace event can match a subscription. This may be a false positive.
fn may_match_events(kind: TopicKind, name: &[u8]) -> bool {
    let is_special = |byte: &u8| matches!(byte, b'*' | b'?' | b'[' | b'\\');
    let special = name.iter().position(is_special).filter(|_| kind == TopicKind::Pattern);
    let literal = special.map_or(name, |at| &name[..at]);
    let may_match = |prefix: &[u8]| {
        literal.starts_with(prefix) || (special.is_some() && prefix.starts_with(literal))
    };
    kind != TopicKind::Shard && [KEYSPACE, KEYEVENT].into_iter().any(may_match)
}

impl UserTotals {
    /// Checks that the user may add a pattern.
    fn check(&self) -> Result<(), Failure> {
        if self.work > USER_WORK_MAX {
            let text = "ERR the subscriptions of this user take too long: try again in a second";
            return Err(Failure::text(text));
        }
        Ok(())
    }
}

impl<C: Copy> Subscriptions<C> {
    pub(super) fn new(core: usize, directory: Arc<Directory>) -> Self {
        Self {
            core,
            directory,
            subscribers: BTreeMap::new(),
            channels: Default::default(),
            pattern_clients: BTreeSet::new(),
            event_clients: BTreeMap::new(),
            event_flags: EventFlags::default(),
            wants_events: false,
            wants_new_keys: false,
            users: BTreeMap::new(),
            interval_start: Instant::ZERO,
        }
    }

    fn check(
        &self,
        requester: &SubscribingClient<'_, C>,
        kind: TopicKind,
        name: &[u8],
    ) -> Result<(), Failure> {
        check_channel(name)?;

        let user = requester.user.filter(|_| kind == TopicKind::Pattern);
        user.and_then(|user| self.users.get(user)).map_or(Ok(()), UserTotals::check)
    }

    /// Adds a subscription, unless the client already has it. `kind` must not be
    /// [`TopicKind::Changes`]. `O(log n)`.
    ///
    /// # Errors
    ///
    /// When the name is too long, or the client or its user would exceed a limit. Nothing has
    /// changed.
    pub fn subscribe(
        &mut self,
        now: Instant,
        requester: &SubscribingClient<'_, C>,
        kind: TopicKind,
        name: &[u8],
    ) -> Result<(), Failure> {
        let SubscribingClient { client, connection, user, ref accounts } = *requester;
        let has_name = |it: &Subscriber<C>| it.names[kind as usize].contains_key(name);
        if self.subscribers.get(&client).is_some_and(has_name) {
            return Ok(());
        }
        self.renew_budgets(now);
        self.check(requester, kind, name)?;
        let subscriber = self.subscribers.entry(client).or_insert_with(|| Subscriber {
            connection,
            names: Default::default(),
            event_name_count: 0,
            user: user.map(str::to_owned),
            charge: accounts.charge(),
            work: 0,
        });
        if let Err(limit_name) = subscriber.charge.add(memory_bytes(name)) {
            self.prune(client);
            let text = format!("ERR too many bytes are held for {limit_name} (request_memory)");
            return Err(Failure::Text(text));
        }
        let topic = Topic { kind, name: name.to_vec() };
        self.directory.add(&topic, directory::Subscriber::Client(self.core));
        let since = self.directory.version();
        subscriber.names[kind as usize].insert(topic.name, since);
        if may_match_events(kind, name) {
            subscriber.event_name_count += 1;
            self.event_clients.entry(client).or_insert(since);
        }
        if kind == TopicKind::Pattern {
            self.pattern_clients.insert(client);
            if let Some(user) = &subscriber.user {
                self.users.entry(user.clone()).or_default().pattern_count += 1;
            }
        } else {
            let channels = &mut self.channels[kind as usize];
            channels.entry(name.to_vec()).or_default().insert(client, (connection, since));
        }
        self.update_event_topics();
        Ok(())
    }

    /// Removes a subscription, if the client has it. `O(log n)`.
    pub fn unsubscribe(&mut self, client: u64, kind: TopicKind, name: &[u8]) {
        let Some(subscriber) = self.subscribers.get_mut(&client) else { return };
        let Some((name, _)) = subscriber.names[kind as usize].remove_entry(name) else { return };
        subscriber.charge.subtract(memory_bytes(&name));
        if may_match_events(kind, &name) {
            subscriber.event_name_count -= 1;
        }
        if kind == TopicKind::Pattern {
            if let Some(totals) = subscriber.user.as_ref().and_then(|it| self.users.get_mut(it)) {
                totals.pattern_count -= 1;
            }
        } else {
            let channels = &mut self.channels[kind as usize];
            let subscribers = channels.get_mut(&name).expect("a channel has its subscribers");
            subscribers.remove(&client);
            if subscribers.is_empty() {
                channels.remove(&name);
            }
        }
        self.directory.remove(&Topic { kind, name }, &directory::Subscriber::Client(self.core));
        self.prune(client);
    }

    /// Removes a bounded number of a client's subscriptions. Returns true if more remain.
    pub fn unsubscribe_some(&mut self, client: u64) -> bool {
        for kind in KINDS {
            let names = self.first_names(client, kind);
            names.iter().for_each(|name| self.unsubscribe(client, kind, name));
        }
        self.subscribers.contains_key(&client)
    }

    /// Removes a client from the indexes for which it has no name left.
    fn prune(&mut self, client: u64) {
        let subscriber = &self.subscribers[&client];
        if subscriber.event_name_count == 0 {
            self.event_clients.remove(&client);
        }
        if subscriber.names[TopicKind::Pattern as usize].is_empty() {
            self.pattern_clients.remove(&client);
        }
        if subscriber.names.iter().all(BTreeMap::is_empty) {
            self.subscribers.remove(&client);
        }
        self.update_event_topics();
    }

    /// Starts a new [`WORK_INTERVAL`] if the current one is over.
    pub(super) fn renew_budgets(&mut self, now: Instant) {
        if now.saturating_since(self.interval_start) >= WORK_INTERVAL {
            self.interval_start = now;
            self.subscribers.values_mut().for_each(|it| it.work = 0);
            self.users.retain(|_, totals| totals.pattern_count > 0);
            self.users.values_mut().for_each(|totals| totals.work = 0);
        }
    }

    /// Returns the numbers of a client's channels, patterns and shard channels.
    pub fn counts(&self, client: u64) -> [usize; 3] {
        self.subscribers.get(&client).map_or([0; 3], |it| it.names.each_ref().map(BTreeMap::len))
    }

    /// Returns true if a keyspace event can match a subscription of a client.
    pub(crate) fn receives_events(&self, client: u64) -> bool {
        self.wants_events && self.event_clients.contains_key(&client)
    }

    /// Returns the number of clients with subscriptions.
    pub fn subscriber_count(&self) -> usize {
        self.subscribers.len()
    }

    /// Selects the keyspace events that clients receive. A write that takes effect at once has events
    /// only while a subscription can match them.
    pub fn set_event_flags(&mut self, flags: EventFlags) {
        self.event_flags = flags;
        self.directory.set_event_flags(flags);
        self.update_event_topics();
    }

    fn update_event_topics(&mut self) {
        let flags = self.event_flags;
        let wants_events = flags.is_enabled() && !self.event_clients.is_empty();
        let wants_new_keys = wants_events && flags.has(b'n');
        let new_keys = Topic { name: directory::NEW_KEYS_NAME.into(), ..events::TOPIC };
        let core = directory::Subscriber::Client(self.core);
        for (topic, is_subscribed, is_wanted) in [
            (events::TOPIC, &mut self.wants_events, wants_events),
            (new_keys, &mut self.wants_new_keys, wants_new_keys),
        ] {
            match (std::mem::replace(is_subscribed, is_wanted), is_wanted) {
                (false, true) => self.directory.add(&topic, core.clone()),
                (true, false) => self.directory.remove(&topic, &core),
                _ => {}
            }
        }
    }

    /// Returns the names of as many of a client's subscriptions of one kind as one step removes.
    pub fn first_names(&self, client: u64, kind: TopicKind) -> Vec<Vec<u8>> {
        let subscriber = self.subscribers.get(&client);
        let names = subscriber.iter().flat_map(|it| it.names[kind as usize].keys());
        names.take(STEP_NAME_COUNT).cloned().collect()
    }

    /// Returns true if `is_allowed` accepts every subscription of a client.
    pub fn all_allowed(&self, client: u64, is_allowed: impl Fn(TopicKind, &[u8]) -> bool) -> bool {
        let Some(subscriber) = self.subscribers.get(&client) else { return true };
        let names = |kind: TopicKind| subscriber.names[kind as usize].keys();
        KINDS.into_iter().all(|kind| names(kind).all(|name| is_allowed(kind, name)))
    }

    /// Visits the subscribers of a channel and the clients with patterns, once each, in ID order
    /// starting at `first`. Only subscriptions that existed at the directory's `version` match. If `visit`
    /// returns false, stops and returns the ID at which to resume.
    pub(super) fn visit(
        &mut self,
        (kind, channel): (TopicKind, &[u8]),
        version: u64,
        first: u64,
        mut visit: impl FnMut(Recipient<'_, C>) -> bool,
    ) -> Option<u64> {
        let free_steps = FREE_PASS_COUNT * (channel.len() as u64 + 16);
        let exact = self.channels[kind as usize].get(channel);
        let mut exact = exact.into_iter().flat_map(|all| all.range(first..)).peekable();
        // Patterns do not match shard channels.
        let pattern_clients = self.pattern_clients.range(first..);
        let mut pattern_clients =
            pattern_clients.take_while(|_| kind == TopicKind::Channel).peekable();
        loop {
            let candidates =
                [exact.peek().map(|(client, _)| **client), pattern_clients.peek().map(|it| **it)];
            let client = candidates.into_iter().flatten().min()?;
            let by_name = exact.next_if(|(id, _)| **id == client).map(|(_, it)| *it);
            let matches: Matches<'_> =
                by_name.iter().filter(|(_, since)| *since <= version).map(|_| None).collect();
            let recipient = match (pattern_clients.next_if_eq(&&client), by_name) {
                (None, Some((connection, _))) => {
                    Recipient { connection, matches: Some(matches), steps: 0 }
                }
                _ => {
                    let subscriber =
                        self.subscribers.get_mut(&client).expect("the client has patterns");
                    let message = (channel, version);
                    subscriber.match_patterns(matches, message, free_steps, &mut self.users)
                }
            };
            if !visit(recipient) {
                return Some(client + 1);
            }
        }
    }

    /// Visits the clients that a keyspace event can match and that `is_allowed` accepts. All
    /// matching steps are charged to them.
    pub(super) fn visit_for_event<X>(
        &mut self,
        channel: &[u8],
        version: u64,
        context: &mut X,
        is_allowed: impl Fn(&mut X, C) -> bool,
        mut visit: impl FnMut(&mut X, Recipient<'_, C>),
    ) {
        for client in self.event_clients.keys() {
            let subscriber =
                self.subscribers.get_mut(client).expect("the client has subscriptions");
            if is_allowed(context, subscriber.connection) {
                let since = subscriber.names[TopicKind::Channel as usize].get(channel);
                let matches = since.iter().filter(|it| ***it <= version).map(|_| None).collect();
                let message = (channel, version);
                visit(context, subscriber.match_patterns(matches, message, 0, &mut self.users));
            }
        }
    }

    /// Returns the connections of the clients that a keyspace event of `version` can match.
    pub(super) fn event_connections(&self, version: u64) -> impl Iterator<Item = C> {
        let clients = self.event_clients.iter().filter(move |(_, since)| **since <= version);
        clients.map(|(client, _)| self.subscribers[client].connection)
    }
}

impl<C: Copy> Subscriber<C> {
    /// Adds the patterns that match `channel` and existed at `version`, and charges the comparisons
    /// beyond `free_steps` to the client and its user.
    fn match_patterns<'a>(
        &'a mut self,
        mut matches: Matches<'a>,
        (channel, version): (&[u8], u64),
        free_steps: u64,
        users: &mut BTreeMap<String, UserTotals>,
    ) -> Recipient<'a, C> {
        let totals = self.user.as_ref().and_then(|user| users.get_mut(user));
        if totals.as_ref().is_some_and(|it| it.work > USER_WORK_MAX) {
            return Recipient { connection: self.connection, matches: None, steps: 0 };
        }
        let mut steps_left = MESSAGE_WORK_MAX + free_steps;
        let patterns = &self.names[TopicKind::Pattern as usize];
        let seek = |from: Bound<&[u8]>| patterns.range::<[u8], _>((from, Bound::Unbounded));
        let compared = glob::candidates(channel, seek).try_for_each(|(pattern, since)| {
            if glob::matches_within(pattern, channel, &mut steps_left)? && *since <= version {
                matches.push(Some(&pattern[..]));
            }
            Some(())
        });
        let charged =
            compared.map_or(MESSAGE_WORK_MAX, |()| MESSAGE_WORK_MAX.saturating_sub(steps_left));
        self.work += charged;
        if let Some(totals) = totals {
            totals.work += charged;
        }
        let matches = (compared.is_some() && self.work <= WORK_MAX).then_some(matches);
        let steps = MESSAGE_WORK_MAX + free_steps - steps_left;
        Recipient { connection: self.connection, matches, steps }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_work_outlives_subscriptions_for_an_interval() {
        let mut subscriptions = Subscriptions::<()>::new(0, Arc::default());
        let totals = UserTotals { pattern_count: 0, work: USER_WORK_MAX + 1 };
        subscriptions.users.insert("a".to_owned(), totals);
        subscriptions.renew_budgets(Instant::ZERO + WORK_INTERVAL / 2);
        assert!(subscriptions.users["a"].check().is_err(), "the budget outlives a reconnect");
        subscriptions.renew_budgets(Instant::ZERO + WORK_INTERVAL);
        assert!(subscriptions.users.is_empty());
    }

    #[test]
    fn event_names_are_recognized() {
        use TopicKind::{Channel, Pattern, Shard};
        for (name, kind, expected) in [
            ("__keyspace@0__:a", Channel, true),
            ("__keyspace@0__:a", Shard, false),
            ("__keyevent@0__:del", Channel, true),
            ("__keyevent@1__:del", Channel, true),
            ("__keyspace*", Channel, false),
            ("news", Channel, false),
            ("__keyspace@0__:app:*", Pattern, true),
            ("__key*__:*", Pattern, true),
            ("*", Pattern, true),
            ("__keyspace@1__:*", Pattern, true),
            ("__keyspace", Pattern, false),
            ("news.*", Pattern, false),
        ] {
            assert_eq!(may_match_events(kind, name.as_bytes()), expected, "{name}");
        }
    }
}
