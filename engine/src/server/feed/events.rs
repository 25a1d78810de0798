//! Redis keyspace notifications for the changes that this node applies.
//!
//! ```text
//!   PSUBSCRIBE __keyspace@0__:app:*   <--- the event: del, or one name for each type
//!   PSUBSCRIBE __keyevent@0__:*       <--- the affected key
//! ```
//!
//! A core with such subscribers consumes the change stream of all shards, like [`Handle::changes`],
//! and passes the changes to its fan-out.
//!
//! [`Handle::changes`]: crate::Handle::changes

use std::time::{Duration, Instant};

use gridkv_core::collections::type_name;

use super::messages::fanout_limits;
use super::{Feed, FlushList};
use crate::api::changes::ChangeItem;
use crate::server::Server;
use crate::server::state::ServerState;

/// Maximum number of changes sent, and maximum time spent, per event loop iteration, so that other
/// clients are still served.
const CHANGE_COUNT_MAX: usize = 256;
const TIME_BUDGET: Duration = Duration::from_micros(500);

/// The part of a [`ChangeItem`] that subscribers need, copied out of the change log.
enum KeyspaceEvent {
    Changed { key: Vec<u8>, name: &'static [u8] },
    Cleared,
    Lagged,
}

impl Server {
    /// Passes pending changes to the fan-out as keyspace events, within the limits of one
    /// iteration.
    pub(super) fn send_events(&mut self, state: &mut ServerState, notified: &mut FlushList) {
        let (now, limits) = (state.instant(), fanout_limits(state));
        let Feed { changes: Some(changes), fanout, .. } = &mut state.feed else { return };
        let mut queues = self.output_queues(&mut state.base.counters, state.base.now, notified);
        let started_at = Instant::now();
        for _ in (0..CHANGE_COUNT_MAX).take_while(|_| started_at.elapsed() < TIME_BUDGET) {
            let item = changes.try_next_with(|item| match item {
                ChangeItem::Changed(change) => {
                    let name: &[u8] = match change.value.map(|it| type_name(change.value_type, it))
                    {
                        None => b"del",
                        Some("hash") => b"hset",
                        Some("list") => b"lset",
                        Some("set") => b"sadd",
                        Some("zset") => b"zadd",
                        Some("stream") => b"xadd",
                        Some(_) => b"set",
                    };
                    KeyspaceEvent::Changed { key: change.key.to_vec(), name }
                }
                ChangeItem::Cleared(_) => KeyspaceEvent::Cleared,
                ChangeItem::Lagged(_) => KeyspaceEvent::Lagged,
            });
            match item {
                None => return,
                // Redis sends no notification for a flush either.
                Some(KeyspaceEvent::Cleared) => {}
                Some(KeyspaceEvent::Changed { key, name }) => {
                    fanout.on_event(now, (&key, name), limits, &mut queues);
                }
                Some(KeyspaceEvent::Lagged) => return fanout.on_events_lost(&mut queues),
            }
        }
    }
}
