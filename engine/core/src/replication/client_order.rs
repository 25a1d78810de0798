//! Keeps one client's requests for a slot in order although they take different paths.
//!
//! Sending them in order is not enough. A plain write may be retried with a higher version, and
//! read repair can carry a write to a replica at which an earlier read has not arrived yet.
//!
//! | a request waits for earlier | reads | writes | requests at the leader |
//! |---|---|---|---|
//! | plain read | no | no | yes |
//! | plain write | yes | no | yes |
//! | request at the leader | yes | yes | no |
//!
//! # Invariants
//!
//! - Once a request is held, all later requests of that client for that slot are held behind it.
//! - Requests of other clients, and for other slots, are never held.

use std::collections::VecDeque;
use std::collections::hash_map::Entry;

use gridkv_cluster::Slot;
use gridkv_cluster::quorum::ClientId;
use rustc_hash::FxHashMap;

/// A slot and a client whose requests for it are ordered.
pub(super) type OrderingKey = (Slot, ClientId);

/// The requests that wait, in order. They are boxed because there are rarely any.
type Held<T> = Option<Box<VecDeque<T>>>;

/// The path of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Path {
    Read,
    Write,
    Leader,
}

/// The requests in flight, and the requests `T` that wait for them.
pub(super) struct ClientOrder<T>(FxHashMap<OrderingKey, InFlight<T>>);

struct InFlight<T> {
    /// Indexed by [`Path`].
    counts: [u32; 3],
    held: Held<T>,
}

impl<T> ClientOrder<T> {
    pub(super) fn new() -> Self {
        Self(FxHashMap::default())
    }

    /// Starts a request and returns its path, or returns the queue in which it has to wait. If
    /// `may_follow` is set, it follows earlier requests to the leader instead of waiting for them.
    #[inline(always)]
    pub(super) fn start(
        &mut self,
        key: OrderingKey,
        path: Path,
        may_follow: bool,
    ) -> Result<Path, &mut VecDeque<T>> {
        let empty = || InFlight { counts: [0; 3], held: None };
        let InFlight { counts, held } = self.0.entry(key).or_insert_with(empty);
        let [reads, writes, at_leader] = *counts;
        let path = if at_leader > 0 && may_follow { Path::Leader } else { path };
        let conflict_count = match path {
            Path::Read => at_leader,
            Path::Write => reads + at_leader,
            Path::Leader => reads + writes,
        };
        if conflict_count > 0 || held.is_some() {
            return Err(held.get_or_insert_default());
        }
        counts[path as usize] += 1;
        Ok(path)
    }

    /// Ends a request. Returns the requests that may no longer have to wait, in order.
    #[inline(always)]
    pub(super) fn finish(&mut self, key: OrderingKey, path: Path) -> Held<T> {
        let Entry::Occupied(mut entry) = self.0.entry(key) else {
            unreachable!("a request is counted when it starts")
        };
        let InFlight { counts, held } = entry.get_mut();
        counts[path as usize] -= 1;
        if counts[path as usize] > 0 {
            return None;
        }
        if counts.iter().sum::<u32>() == 0 { entry.remove().held } else { held.take() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: OrderingKey = (Slot::new(1).unwrap(), ClientId(1));
    const PATHS: [Path; 3] = [Path::Read, Path::Write, Path::Leader];

    #[test]
    fn request_waits_only_for_conflicting_paths() {
        let waits = PATHS.map(|later| {
            PATHS.map(|earlier| {
                let mut order = ClientOrder::<()>::new();
                order.start(KEY, earlier, false).unwrap();
                assert_eq!(order.start((KEY.0, ClientId(2)), later, false), Ok(later));
                order.start(KEY, later, false).is_err()
            })
        });
        assert_eq!(waits, [[false, false, true], [true, false, true], [true, true, false]]);
    }

    #[test]
    fn held_request_holds_all_later_ones() {
        let mut order = ClientOrder::new();
        order.start(KEY, Path::Leader, false).unwrap();
        assert_eq!(order.start(KEY, Path::Read, true), Ok(Path::Leader));
        order.start(KEY, Path::Write, false).unwrap_err().push_back(1);
        order.start(KEY, Path::Leader, false).unwrap_err().push_back(2);
        assert!(order.finish(KEY, Path::Leader).map(|held| *held).unwrap_or_default().is_empty());
        assert_eq!(order.finish(KEY, Path::Leader).map(|held| *held).unwrap_or_default(), [1, 2]);
        assert!(order.0.is_empty());
    }
}
