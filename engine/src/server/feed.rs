//! Messages for subscribers: the changes that this node applies, as Redis' keyspace events.
//!
//! ```text
//!   PSUBSCRIBE __keyspace@0__:app:*   <--- what has happened to the key      set, del
//!   PSUBSCRIBE __keyevent@0__:*       <--- the key to which it has happened
//! ```
//!
//! A core with subscribers follows the changes of all shards, as [`Handle::changes`] does, and tells each subscriber
//! about the keys that it may read. Messages are not kept: a subscriber that does not read them is disconnected, like
//! any client that leaves replies unread. All subscribers of a core are disconnected if the core itself has fallen
//! behind. So that no client can cause that by its patterns, comparisons are counted: a subscriber whose patterns take
//! more than its part of the core's time is disconnected.
//!
//! [`Handle::changes`]: crate::Handle::changes

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use gridkv_core::account::{ENTRY_BYTES, Share};
use gridkv_core::acl::User;
use gridkv_core::commands::failure::Failure;
use gridkv_core::glob;
use gridkv_core::resp::{Protocol, Reply};
use gridkv_net::ring::ConnectionId;

use super::Server;
use super::session::{Phase, Session};
use crate::changes::{Changes, FollowedItem};
use crate::runtime::CoreState;

/// Prefixes of the channels for events of a key, and for keys of an event.
const KEYSPACE: &[u8] = b"__keyspace@0__:";
const KEYEVENT: &[u8] = b"__keyevent@0__:";

/// Largest number of changes that are sent in a turn, and the time after which no more are sent, so that
/// other clients are served.
const CHANGE_COUNT_TURN: usize = 256;
const TIME_TURN: Duration = Duration::from_micros(500);

/// Bounds on the subscriptions of one client, and of one user with restricted rights on a core: each change is compared
/// with all of them.
const NAME_COUNT_MAX: usize = 1_024;
const USER_NAME_COUNT_MAX: usize = 16 * NAME_COUNT_MAX;

/// Time for which work is counted. The bounds below are for this time; a step takes about a nanosecond.
const WORK_INTERVAL: Duration = Duration::from_secs(1);
/// Steps of comparisons for one client, and for one user with restricted rights.
const WORK_MAX: u64 = 100_000_000;
const USER_WORK_MAX: u64 = 2 * WORK_MAX;
/// Steps for one change and one client.
const CHANGE_WORK_MAX: u64 = 200_000;
/// Steps that a change takes for any subscriber.
const CHANGE_WORK_MIN: u64 = 50;

#[derive(Debug, Default)]
pub(crate) struct Feed {
    /// `None` while there are no subscribers.
    changes: Option<Changes>,
    /// Subscribers by client number.
    subscribers: BTreeMap<u64, Subscriber>,
    /// The subscriptions of users with restricted rights.
    users: BTreeMap<String, UserPart>,
    /// The time since which work is counted.
    counted_since: Option<Instant>,
}

/// The subscriptions of all clients of a user.
#[derive(Debug, Default)]
struct UserPart {
    name_count: usize,
    work: u64,
}

/// The subscriptions of a client.
#[derive(Debug)]
pub(crate) struct Subscriber {
    connection: ConnectionId,
    channels: BTreeSet<Vec<u8>>,
    patterns: BTreeSet<Vec<u8>>,
    /// Its user, if that has restricted rights.
    user: Option<String>,
    share: Share,
    /// Steps that its comparisons have taken.
    work: u64,
    /// Whether it was sent a message in this turn.
    is_told: bool,
}

/// Whether a channel, or one that matches a pattern, can have messages.
pub(crate) fn is_served(name: &[u8], is_pattern: bool) -> bool {
    let is_open = |byte: &u8| matches!(byte, b'*' | b'?' | b'[' | b'\\');
    let open = name.iter().position(is_open).filter(|_| is_pattern);
    let plain = open.map_or(name, |at| &name[..at]);
    let may_fit = |prefix: &[u8]| open.is_some() && prefix.starts_with(plain);
    [KEYSPACE, KEYEVENT].into_iter().any(|prefix| plain.starts_with(prefix) || may_fit(prefix))
}

impl UserPart {
    /// Whether the user may have one more subscription.
    fn check(&self) -> Result<(), Failure> {
        if self.name_count >= USER_NAME_COUNT_MAX {
            let text =
                format!("ERR a user can subscribe to {USER_NAME_COUNT_MAX} channels and patterns");
            return Err(Failure::text(text));
        }
        if self.work > USER_WORK_MAX {
            let text = "ERR the subscriptions of this user take too long: try again in a second";
            return Err(Failure::text(text));
        }
        Ok(())
    }
}

impl Feed {
    pub(crate) fn has_more(&self) -> bool {
        self.changes.as_ref().is_some_and(Changes::has_more)
    }

    /// Subscribes a client to changes from now on.
    pub(crate) fn subscribe(
        state: &mut CoreState,
        client: u64,
        connection: ConnectionId,
        user: &User,
        name: &[u8],
        is_pattern: bool,
    ) -> Result<(), Failure> {
        let (channels, patterns) = state.feed.counts(client);
        if channels + patterns >= NAME_COUNT_MAX {
            let text =
                format!("ERR a client can subscribe to {NAME_COUNT_MAX} channels and patterns");
            return Err(Failure::text(text));
        }
        let owner = state.owner(user);
        let feed = &mut state.feed;
        let user = (!user.is_free()).then(|| user.name.clone());
        feed.count_anew(state.now);
        if let Some(part) = user.as_ref().and_then(|user| feed.users.get(user)) {
            part.check()?;
        }
        if feed.changes.is_none() {
            feed.changes = Some(Changes::on_core(&state.node, state.id)?);
        }
        let subscriber = feed.subscribers.entry(client).or_insert_with(|| Subscriber {
            connection,
            channels: BTreeSet::new(),
            patterns: BTreeSet::new(),
            user,
            share: owner.share(),
            work: 0,
            is_told: false,
        });
        let names = if is_pattern { &mut subscriber.patterns } else { &mut subscriber.channels };
        if names.contains(name) {
            return Ok(());
        }
        let added = subscriber.share.add(name.len() + ENTRY_BYTES);
        if added.is_ok() {
            names.insert(name.to_vec());
            if let Some(user) = &subscriber.user {
                feed.users.entry(user.clone()).or_default().name_count += 1;
            }
        }
        if feed.counts(client) == (0, 0) {
            feed.remove(client);
        }
        added.map_err(|who| {
            Failure::text(format!("ERR too many bytes are held for {who} (input_limit)"))
        })
    }

    pub(crate) fn unsubscribe(&mut self, client: u64, name: &[u8], is_pattern: bool) {
        if let Some(subscriber) = self.subscribers.get_mut(&client) {
            let names =
                if is_pattern { &mut subscriber.patterns } else { &mut subscriber.channels };
            let removed_count = usize::from(names.remove(name));
            let user = subscriber.user.clone();
            self.subtract(user.as_deref(), removed_count);
            if self.counts(client) == (0, 0) {
                self.remove(client);
            }
        }
    }

    pub(crate) fn remove(&mut self, client: u64) {
        if let Some(Subscriber { user, channels, patterns, .. }) = self.subscribers.remove(&client)
        {
            self.subtract(user.as_deref(), channels.len() + patterns.len());
        }
        if self.subscribers.is_empty() {
            self.changes = None;
        }
    }

    /// Subtracts subscriptions that have ended from those of a user.
    fn subtract(&mut self, user: Option<&str>, name_count: usize) {
        let Some(part) = user.and_then(|user| self.users.get_mut(user)) else { return };
        part.name_count -= name_count;
    }

    /// Begins to count work anew when it is time.
    fn count_anew(&mut self, now: Instant) {
        let since = *self.counted_since.get_or_insert(now);
        if now.saturating_duration_since(since) >= WORK_INTERVAL {
            self.counted_since = Some(now);
            self.subscribers.values_mut().for_each(|it| it.work = 0);
            self.users.retain(|_, part| part.name_count > 0);
            self.users.values_mut().for_each(|part| part.work = 0);
        }
    }

    /// The numbers of channels and of patterns to which a client has subscribed.
    pub(crate) fn counts(&self, client: u64) -> (usize, usize) {
        self.subscribers.get(&client).map_or((0, 0), |it| (it.channels.len(), it.patterns.len()))
    }

    /// The channels, or the patterns, to which a client has subscribed.
    pub(crate) fn names(&self, client: u64, are_patterns: bool) -> Vec<Vec<u8>> {
        let names = |it: &Subscriber| {
            let names = if are_patterns { &it.patterns } else { &it.channels };
            names.iter().cloned().collect()
        };
        self.subscribers.get(&client).map(names).unwrap_or_default()
    }
}

/// The messages about a change.
struct Event {
    key: Vec<u8>,
    /// Channels, each with its message.
    channels: [(Vec<u8>, Vec<u8>); 2],
}

impl Event {
    fn new(key: &[u8], name: &'static str) -> Self {
        let channels = [
            ([KEYSPACE, key].concat(), name.as_bytes().to_vec()),
            ([KEYEVENT, name.as_bytes()].concat(), key.to_vec()),
        ];
        Self { key: key.to_vec(), channels }
    }
}

impl Subscriber {
    /// Sends a session the messages about an event to which it has subscribed. Returns `None` if its patterns take too
    /// many steps, otherwise their number.
    fn tell(&mut self, session: &mut Session, event: &Event) -> Option<u64> {
        let client = &session.client;
        if session.phase != Phase::Serving || !client.user.may_read(&event.key) {
            return Some(CHANGE_WORK_MIN);
        }
        let protocol = client.protocol;
        let mut left = CHANGE_WORK_MAX;
        for (channel, message) in &event.channels {
            if self.channels.contains(channel) {
                say(session.replies.buffer(), protocol, &[b"message", channel, message]);
                self.is_told = true;
            }
            for pattern in &self.patterns {
                if glob::matches_within(pattern, channel, &mut left)? {
                    let words = [b"pmessage", &pattern[..], channel, message];
                    say(session.replies.buffer(), protocol, &words);
                    self.is_told = true;
                }
            }
        }
        Some(CHANGE_WORK_MAX - left + CHANGE_WORK_MIN)
    }

    /// Like [`Self::tell`]; ends a subscription that takes too much work.
    fn tell_within(
        &mut self,
        session: &mut Session,
        event: &Event,
        users: &mut BTreeMap<String, UserPart>,
    ) {
        let mut part = self.user.as_ref().and_then(|user| users.get_mut(user));
        let is_spent = part.as_ref().is_some_and(|part| part.work > USER_WORK_MAX);
        let steps = if is_spent { None } else { self.tell(session, event) };
        if !is_spent {
            self.work += steps.unwrap_or(CHANGE_WORK_MAX);
            if let Some(part) = &mut part {
                part.work += steps.unwrap_or(CHANGE_WORK_MAX);
            }
        }
        let is_over = steps.is_none() || self.work > WORK_MAX;
        if is_over && session.phase == Phase::Serving {
            self.is_told = true;
            session.fail_connection(&Failure::text(
                "ERR it takes too long to compare changes with these subscriptions: use fewer or simpler patterns",
            ));
        }
    }
}

fn say(out: &mut Vec<u8>, protocol: Protocol, words: &[&[u8]]) {
    let mut reply = Reply::new(out, protocol);
    reply.push(words.len());
    words.iter().for_each(|word| reply.bulk(word));
}

impl Server {
    /// Has all clients follow a change of users: those whose user is gone are disconnected, also if they only listen.
    /// Called each turn.
    pub(crate) fn visit_users(&mut self, state: &mut CoreState) {
        let version = state.node.users.version();
        if self.users_version == version {
            return;
        }
        self.users_version = version;
        let mut gone = Vec::new();
        for session in self.sessions.iter_mut().flatten() {
            // One in the handshake of TLS is looked at when it sends its first request.
            let is_served = session.phase == Phase::Serving && !session.is_beginning();
            if is_served && !session.follow_users(state) {
                gone.push(session.connection);
            }
        }
        for id in gone {
            let session = self.take(id).expect("the subscriber has a session");
            self.put_bounded(state, session, 0);
        }
    }

    /// Sends subscribers the new changes, up to the bounds of a turn.
    pub(crate) fn tell_subscribers(&mut self, state: &mut CoreState) {
        if !state.feed.has_more() {
            return;
        }
        let mut feed = std::mem::take(&mut state.feed);
        feed.count_anew(state.now);
        let changes = feed.changes.as_mut().expect("the feed follows changes");
        let begun_at = Instant::now();
        for _ in 0..CHANGE_COUNT_TURN {
            if begun_at.elapsed() >= TIME_TURN {
                break;
            }
            let found = changes.find(|found| match found {
                FollowedItem::Changed(it) => {
                    Ok(Some(Event::new(it.key, if it.value.is_some() { "set" } else { "del" })))
                }
                // Redis sends no message for it either.
                FollowedItem::Cleared(_) => Ok(None),
                FollowedItem::Lagged(_) => Err(()),
            });
            let event = match found {
                None => break,
                Some(Ok(None)) => continue,
                Some(Ok(Some(event))) => Ok(event),
                Some(Err(())) => {
                    Err("ERR changes were missed: more was written than `change_log` keeps")
                }
            };
            for subscriber in feed.subscribers.values_mut() {
                let slot = subscriber.connection.slot();
                let Some(session) = self.sessions[slot].as_deref_mut() else { continue };
                match &event {
                    Ok(event) => subscriber.tell_within(session, event, &mut feed.users),
                    Err(missed) => {
                        subscriber.is_told = true;
                        session.fail_connection(&Failure::text(*missed));
                    }
                }
            }
        }
        let told = feed
            .subscribers
            .values_mut()
            .filter_map(|it| std::mem::take(&mut it.is_told).then_some(it.connection));
        let told: Vec<ConnectionId> = told.collect();
        state.feed = feed;
        for id in told {
            let session = self.take(id).expect("the subscriber has a session");
            let unread_bytes = session.replies.len();
            self.put_bounded(state, session, unread_bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_work_outlives_subscriptions_for_an_interval() {
        let (mut feed, now) = (Feed::default(), Instant::now());
        feed.count_anew(now);
        let part = UserPart { name_count: 1, work: USER_WORK_MAX + 1 };
        feed.users.insert("a".to_owned(), part);
        feed.subtract(Some("a"), 1);
        feed.count_anew(now + WORK_INTERVAL / 2);
        assert!(feed.users["a"].check().is_err(), "it cannot begin anew at once");
        feed.count_anew(now + WORK_INTERVAL);
        assert!(feed.users.is_empty());
    }

    #[test]
    fn only_what_can_be_heard_is_subscribed_to() {
        for (name, is_pattern, expected) in [
            ("__keyspace@0__:a", false, true),
            ("__keyevent@0__:del", false, true),
            ("__keyevent@1__:del", false, false),
            ("__keyspace@0__*", false, false),
            ("news", false, false),
            ("__keyspace@0__:app:*", true, true),
            ("__key*__:*", true, true),
            ("*", true, true),
            ("__keyspace@1__:*", true, false),
            ("__keyspace@0__", true, false),
            ("news.*", true, false),
        ] {
            assert_eq!(is_served(name.as_bytes(), is_pattern), expected, "{name}");
        }
    }
}
