//! What the clients of a core are sent without a request: [`messages`], keyspace [`events`], and invalidations for
//! [`near_caches`]. This file has their subscriptions; [`gridkv_core::pubsub`] has the way to the core.
//!
//! Nothing is kept: a subscriber that does not read is disconnected, like any client that leaves replies unread. All
//! subscribers of a core are disconnected if the core itself has fallen behind. So that no client can cause that by its
//! patterns, comparisons are counted: a subscriber whose patterns take more than its part of the core's time is
//! disconnected.

mod events;
mod messages;
pub(crate) mod near_caches;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use gridkv_core::account::{ENTRY_BYTES, Share};
use gridkv_core::commands::check_channel;
use gridkv_core::commands::failure::Failure;
use gridkv_core::glob;
use gridkv_core::pubsub::directory::{self, Directory};
use gridkv_core::pubsub::tracking::Trackers;
use gridkv_core::pubsub::{Topic, TopicKind};
use gridkv_core::resp::{Protocol, Reply};
use gridkv_net::ring::ConnectionId;

use self::messages::Undelivered;
use super::Server;
use super::session::{Client, Phase, Session};
use crate::changes::Changes;
use crate::runtime::CoreState;

/// Bounds on the patterns of one client, and of one user with restricted rights on a core: each message is compared
/// with all of them.
const PATTERN_COUNT_MAX: usize = 1_024;
const USER_PATTERN_COUNT_MAX: usize = 16 * PATTERN_COUNT_MAX;
/// Channels of one client: they end in one step.
const CHANNEL_COUNT_MAX: usize = 100_000;
/// A name is kept for its client, its core and the node.
const NAME_COPY_COUNT: usize = 3;

/// Time for which work is counted. The bounds below are for this time; a step takes about a nanosecond.
const WORK_INTERVAL: Duration = Duration::from_secs(1);
/// Steps of comparisons for one client, and for one user with restricted rights.
const WORK_MAX: u64 = 100_000_000;
const USER_WORK_MAX: u64 = 2 * WORK_MAX;
/// Steps for one message and one client.
const MESSAGE_WORK_MAX: u64 = 200_000;

#[derive(Debug)]
pub(crate) struct Feed {
    core: usize,
    directory: Arc<Directory>,
    /// Subscribers by client number.
    subscribers: BTreeMap<u64, Subscriber>,
    /// The subscribers of each channel, and of each shard channel.
    channels: [BTreeMap<Vec<u8>, BTreeMap<u64, ConnectionId>>; 2],
    with_patterns: BTreeSet<u64>,
    /// Those with a name that events may match, and the changes that are followed while there are any.
    with_events: BTreeSet<u64>,
    changes: Option<Changes>,
    undelivered: Undelivered,
    pub(crate) trackers: Trackers<ConnectionId>,
    /// Clients to which others redirect their invalidations.
    targets: BTreeMap<u64, ConnectionId>,
    /// The subscriptions of users with restricted rights.
    users: BTreeMap<String, UserPart>,
    /// The time since which work is counted.
    counted_since: Option<Instant>,
}

/// The subscriptions of all clients of a user.
#[derive(Debug, Default)]
struct UserPart {
    pattern_count: usize,
    work: u64,
}

/// The subscriptions of a client.
#[derive(Debug)]
struct Subscriber {
    connection: ConnectionId,
    /// By their kinds.
    names: [BTreeSet<Vec<u8>>; 3],
    /// The number of names that events may match.
    event_name_count: usize,
    /// Its user, if that has restricted rights.
    user: Option<String>,
    share: Share,
    /// Steps that its comparisons have taken.
    work: u64,
}

const KINDS: [TopicKind; 3] = [TopicKind::Channel, TopicKind::Pattern, TopicKind::Shard];

fn bytes_of(name: &[u8]) -> usize {
    NAME_COPY_COUNT * (name.len() + ENTRY_BYTES)
}

fn is_for_events(kind: TopicKind, name: &[u8]) -> bool {
    kind != TopicKind::Shard && events::may_match(name, kind == TopicKind::Pattern)
}

impl UserPart {
    /// Whether the user may have one more pattern.
    fn check(&self) -> Result<(), Failure> {
        if self.pattern_count >= USER_PATTERN_COUNT_MAX {
            return Err(Failure::text(format!(
                "ERR a user can subscribe to {USER_PATTERN_COUNT_MAX} patterns"
            )));
        }
        if self.work > USER_WORK_MAX {
            let text = "ERR the subscriptions of this user take too long: try again in a second";
            return Err(Failure::text(text));
        }
        Ok(())
    }
}

impl Feed {
    pub(crate) fn new(core: usize, directory: Arc<Directory>) -> Self {
        Self {
            core,
            directory,
            subscribers: BTreeMap::new(),
            channels: Default::default(),
            with_patterns: BTreeSet::new(),
            with_events: BTreeSet::new(),
            changes: None,
            undelivered: Undelivered::default(),
            trackers: Trackers::new(fastrand::u64(..)),
            targets: BTreeMap::new(),
            users: BTreeMap::new(),
            counted_since: None,
        }
    }

    #[inline]
    pub(crate) fn has_more(&self) -> bool {
        self.undelivered.is_ready()
            || self.trackers.is_overfull()
            || self.changes.as_ref().is_some_and(Changes::has_more)
    }

    /// Whether a client may have one more subscription.
    fn check(&self, client: &Client, kind: TopicKind, name: &[u8]) -> Result<(), Failure> {
        check_channel(name)?;
        let (count_max, what) = match kind {
            TopicKind::Pattern => (PATTERN_COUNT_MAX, "patterns"),
            _ => (CHANNEL_COUNT_MAX, "channels"),
        };
        if self.counts(client.id)[kind as usize] >= count_max {
            return Err(Failure::text(format!("ERR a client can subscribe to {count_max} {what}")));
        }
        let part = self.users.get(&client.user.name).filter(|_| kind == TopicKind::Pattern);
        part.map_or(Ok(()), UserPart::check)
    }

    /// Subscribes a client to messages from now on.
    pub(crate) fn subscribe(
        state: &mut CoreState,
        client: &Client,
        connection: ConnectionId,
        kind: TopicKind,
        name: &[u8],
    ) -> Result<(), Failure> {
        let owner = state.owner(&client.user);
        let feed = &mut state.feed;
        if feed.subscribers.get(&client.id).is_some_and(|it| it.names[kind as usize].contains(name))
        {
            return Ok(());
        }
        feed.count_anew(state.now);
        feed.check(client, kind, name)?;
        if is_for_events(kind, name) && feed.changes.is_none() {
            match Changes::on_core(&state.node, state.id) {
                Ok(changes) => feed.changes = Some(changes),
                // A client that names events would wait in vain.
                Err(error) if name.starts_with(b"__key") => return Err(error.into()),
                Err(_) => {}
            }
        }
        let subscriber = feed.subscribers.entry(client.id).or_insert_with(|| Subscriber {
            connection,
            names: Default::default(),
            event_name_count: 0,
            user: (!client.user.is_free()).then(|| client.user.name.clone()),
            share: owner.share(),
            work: 0,
        });
        if let Err(who) = subscriber.share.add(bytes_of(name)) {
            feed.forget_if_idle(client.id);
            return Err(Failure::text(format!(
                "ERR too many bytes are held for {who} (input_limit)"
            )));
        }
        subscriber.names[kind as usize].insert(name.to_vec());
        if is_for_events(kind, name) {
            subscriber.event_name_count += 1;
            feed.with_events.insert(client.id);
        }
        if kind == TopicKind::Pattern {
            feed.with_patterns.insert(client.id);
            if let Some(user) = &subscriber.user {
                feed.users.entry(user.clone()).or_default().pattern_count += 1;
            }
        } else {
            let channels = &mut feed.channels[usize::from(kind == TopicKind::Shard)];
            channels.entry(name.to_vec()).or_default().insert(client.id, connection);
        }
        feed.directory
            .add(&Topic { kind, name: name.to_vec() }, directory::Subscriber::Client(feed.core));
        Ok(())
    }

    pub(crate) fn unsubscribe(&mut self, client: u64, kind: TopicKind, name: &[u8]) {
        let Some(subscriber) = self.subscribers.get_mut(&client) else { return };
        let Some(name) = subscriber.names[kind as usize].take(name) else { return };
        subscriber.share.subtract(bytes_of(&name));
        subscriber.event_name_count -= usize::from(is_for_events(kind, &name));
        if kind == TopicKind::Pattern {
            if let Some(part) = subscriber.user.as_ref().and_then(|user| self.users.get_mut(user)) {
                part.pattern_count -= 1;
            }
        } else {
            let channels = &mut self.channels[usize::from(kind == TopicKind::Shard)];
            let subscribers = channels.get_mut(&name).expect("a channel has its subscribers");
            subscribers.remove(&client);
            if subscribers.is_empty() {
                channels.remove(&name);
            }
        }
        self.directory.remove(&Topic { kind, name }, &directory::Subscriber::Client(self.core));
        self.forget_if_idle(client);
    }

    /// Takes a client off the lists for which it has no name any more.
    fn forget_if_idle(&mut self, client: u64) {
        let subscriber = &self.subscribers[&client];
        if subscriber.event_name_count == 0 {
            self.with_events.remove(&client);
            self.changes.take_if(|_| self.with_events.is_empty());
        }
        if subscriber.names[TopicKind::Pattern as usize].is_empty() {
            self.with_patterns.remove(&client);
        }
        if subscriber.names.iter().all(BTreeSet::is_empty) {
            self.subscribers.remove(&client);
        }
    }

    /// Ends the subscriptions and the tracking of a client.
    pub(crate) fn reset(&mut self, client: u64) {
        for kind in KINDS {
            self.names(client, kind).iter().for_each(|name| self.unsubscribe(client, kind, name));
        }
        self.end_tracking(client);
    }

    /// Forgets a client that is gone.
    pub(crate) fn remove(&mut self, client: u64) {
        self.reset(client);
        self.targets.remove(&client);
    }

    /// Begins to count work anew when it is time.
    fn count_anew(&mut self, now: Instant) {
        let since = *self.counted_since.get_or_insert(now);
        if now.saturating_duration_since(since) >= WORK_INTERVAL {
            self.counted_since = Some(now);
            self.subscribers.values_mut().for_each(|it| it.work = 0);
            self.users.retain(|_, part| part.pattern_count > 0);
            self.users.values_mut().for_each(|part| part.work = 0);
        }
    }

    /// The numbers of a client's subscriptions, by their kinds.
    pub(crate) fn counts(&self, client: u64) -> [usize; 3] {
        self.subscribers.get(&client).map_or([0; 3], |it| it.names.each_ref().map(BTreeSet::len))
    }

    /// The number of clients with subscriptions.
    pub(crate) fn subscriber_count(&self) -> usize {
        self.subscribers.len()
    }

    /// The names of one kind to which a client has subscribed.
    pub(crate) fn names(&self, client: u64, kind: TopicKind) -> Vec<Vec<u8>> {
        self.subscribers
            .get(&client)
            .iter()
            .flat_map(|it| &it.names[kind as usize])
            .cloned()
            .collect()
    }

    /// Whether a client's user has the rights for all its subscriptions.
    pub(crate) fn may_keep(&self, client: &Client) -> bool {
        let may_hear = |kind: &TopicKind| {
            self.names(client.id, *kind).iter().all(|name| client.user.may_hear(*kind, name))
        };
        client.user.has_all_rights() || KINDS.iter().all(may_hear)
    }
}

impl Subscriber {
    /// Sends a message once for each pattern that matches its channel, and disconnects the client if that takes too
    /// much work. The first `free` steps do not count. Returns all steps, and whether the client was sent anything.
    fn tell_patterns(
        &mut self,
        session: &mut Session,
        [channel, payload]: [&[u8]; 2],
        (free, output_limit): (u64, usize),
        users: &mut BTreeMap<String, UserPart>,
    ) -> (u64, bool) {
        let part = self.user.as_ref().and_then(|user| users.get_mut(user));
        let is_spent = part.as_ref().is_some_and(|part| part.work > USER_WORK_MAX);
        let (mut left, mut is_told, protocol) =
            (MESSAGE_WORK_MAX + free, false, session.client.protocol);
        let mut tell = |pattern: &Vec<u8>| {
            // One that has more than it may leave unread is closed at the end of the turn.
            if glob::matches_within(pattern, channel, &mut left)?
                && session.queued_bytes() <= output_limit
            {
                say(session.pushes(), protocol, &[b"pmessage", pattern, channel, payload]);
                is_told = true;
            }
            Some(())
        };
        let is_compared = !is_spent
            && self.names[TopicKind::Pattern as usize].iter().try_for_each(&mut tell).is_some();
        let counted = if is_compared || is_spent {
            MESSAGE_WORK_MAX.saturating_sub(left)
        } else {
            MESSAGE_WORK_MAX
        };
        self.work += counted;
        part.into_iter().for_each(|part| part.work += counted);
        let is_over = !is_compared || self.work > WORK_MAX;
        if is_over {
            session.fail_connection(&Failure::text(
                "ERR it takes too long to compare messages with these subscriptions: use fewer or simpler patterns",
            ));
        }
        (MESSAGE_WORK_MAX + free - left, is_told || is_over)
    }
}

fn say(out: &mut Vec<u8>, protocol: Protocol, words: &[&[u8]]) {
    let mut reply = Reply::new(out, protocol);
    reply.push(words.len());
    words.iter().for_each(|word| reply.bulk(word));
}

/// The session of a connection, unless it is about to end.
fn listening(sessions: &mut [Option<Box<Session>>], id: ConnectionId) -> Option<&mut Session> {
    sessions[id.slot()]
        .as_deref_mut()
        .filter(|it| it.connection == id && it.phase == Phase::Serving)
}

/// Connections that were sent something in this turn, each once.
#[derive(Debug, Default)]
struct Told(Vec<ConnectionId>);

impl Told {
    #[inline]
    fn add(&mut self, session: &mut Session) {
        if !std::mem::replace(&mut session.is_told, true) {
            self.0.push(session.connection);
        }
    }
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

    /// Sends what waits, up to the bounds of a turn.
    #[inline]
    pub(crate) fn tell_subscribers(&mut self, state: &mut CoreState) {
        if state.feed.has_more() || state.feed.undelivered.waits_for_readers {
            let mut told = Told::default();
            state.feed.count_anew(state.now);
            self.tell_messages(state, &mut told);
            self.tell_events(state, &mut told);
            if state.feed.trackers.is_overfull() {
                self.tell_changes(state, None, &mut told);
            }
            self.send_told(state, told);
        }
    }

    /// Has the output of these connections sent, and closes those that have left too much unread.
    fn send_told(&mut self, state: &mut CoreState, told: Told) {
        for id in told.0 {
            let mut session = self.take(id).expect("the subscriber has a session");
            session.is_told = false;
            let unread_bytes = session.queued_bytes();
            self.put_bounded(state, session, unread_bytes);
        }
    }

    /// Disconnects subscribers that have missed something.
    fn fail_subscribers<'a>(
        &mut self,
        subscribers: impl Iterator<Item = &'a Subscriber>,
        why: &'static str,
        told: &mut Told,
    ) {
        for subscriber in subscribers {
            if let Some(session) = listening(&mut self.sessions, subscriber.connection) {
                session.fail_connection(&Failure::text(why));
                told.add(session);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_work_outlives_subscriptions_for_an_interval() {
        let (mut feed, now) = (Feed::new(0, Arc::default()), Instant::now());
        feed.count_anew(now);
        let part = UserPart { pattern_count: 0, work: USER_WORK_MAX + 1 };
        feed.users.insert("a".to_owned(), part);
        feed.count_anew(now + WORK_INTERVAL / 2);
        assert!(feed.users["a"].check().is_err(), "it cannot begin anew at once");
        feed.count_anew(now + WORK_INTERVAL);
        assert!(feed.users.is_empty());
    }

    #[test]
    fn names_of_events_are_told_from_others() {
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
            assert_eq!(events::may_match(name.as_bytes(), is_pattern), expected, "{name}");
        }
    }
}
