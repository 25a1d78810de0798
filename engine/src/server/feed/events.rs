//! The changes that this node applies, as Redis' keyspace events.
//!
//! ```text
//!   PSUBSCRIBE __keyspace@0__:app:*   <--- what has happened to the key      set, hset, del
//!   PSUBSCRIBE __keyevent@0__:*       <--- the key to which it has happened
//! ```
//!
//! A core with such subscribers follows the changes of all shards, as [`Handle::changes`] does, and tells each
//! subscriber about the keys that it may read.
//!
//! [`Handle::changes`]: crate::Handle::changes

use std::time::{Duration, Instant};

use gridkv_cluster::ValueType;
use gridkv_core::pubsub::TopicKind;

use super::{Feed, Told, listening, say};
use crate::changes::FollowedItem;
use crate::runtime::CoreState;
use crate::server::Server;

/// Prefixes of the channels for events of a key, and for keys of an event.
const KEYSPACE: &[u8] = b"__keyspace@0__:";
const KEYEVENT: &[u8] = b"__keyevent@0__:";

/// Largest number of changes that are sent in a turn, and the time after which no more are sent, so that
/// other clients are served.
const CHANGE_COUNT_TURN: usize = 256;
const TIME_TURN: Duration = Duration::from_micros(500);

/// Whether a channel, or one that matches a pattern, can have events.
pub(super) fn may_match(name: &[u8], is_pattern: bool) -> bool {
    let is_open = |byte: &u8| matches!(byte, b'*' | b'?' | b'[' | b'\\');
    let open = name.iter().position(is_open).filter(|_| is_pattern);
    let plain = open.map_or(name, |at| &name[..at]);
    let may_fit = |prefix: &[u8]| open.is_some() && prefix.starts_with(plain);
    [KEYSPACE, KEYEVENT].into_iter().any(|prefix| plain.starts_with(prefix) || may_fit(prefix))
}

impl Server {
    pub(super) fn tell_events(&mut self, state: &mut CoreState, told: &mut Told) {
        let Feed { changes: Some(changes), subscribers, with_events, users, .. } = &mut state.feed
        else {
            return;
        };
        let begun_at = Instant::now();
        for _ in (0..CHANGE_COUNT_TURN).take_while(|_| begun_at.elapsed() < TIME_TURN) {
            let found = changes.find(|found| match found {
                FollowedItem::Changed(it) => {
                    let name: &[u8] = match (it.value, it.value_type) {
                        (None, _) => b"del",
                        (_, ValueType::Hash) => b"hset",
                        _ => b"set",
                    };
                    Ok(Some((it.key.to_vec(), name)))
                }
                // Redis sends no message for it either.
                FollowedItem::Cleared(_) => Ok(None),
                FollowedItem::Lagged(_) => {
                    Err("ERR changes were missed: more was written than `change_log` keeps")
                }
            });
            let (key, name) = match found {
                None => return,
                Some(Ok(None)) => continue,
                Some(Ok(Some(event))) => event,
                Some(Err(why)) => {
                    return self.fail_subscribers(
                        with_events.iter().map(|it| &subscribers[it]),
                        why,
                        told,
                    );
                }
            };
            let (of_key, of_event) = ([KEYSPACE, &key].concat(), [KEYEVENT, name].concat());
            for client in &*with_events {
                let subscriber = subscribers.get_mut(client).expect("the client has subscriptions");
                for [channel, payload] in [[&of_key[..], name], [&of_event, &key]] {
                    let session = listening(&mut self.sessions, subscriber.connection);
                    let Some(session) = session.filter(|it| it.client.user.may_read(&key)) else {
                        break;
                    };
                    let is_named = subscriber.names[TopicKind::Channel as usize].contains(channel);
                    if is_named {
                        let protocol = session.client.protocol;
                        say(session.pushes(), protocol, &[b"message", channel, payload]);
                    }
                    if subscriber
                        .tell_patterns(
                            session,
                            [channel, payload],
                            (0, state.settings.output_limit),
                            users,
                        )
                        .1
                        || is_named
                    {
                        told.add(session);
                    }
                }
            }
        }
    }
}
