//! Replies on a connection are sent in request order, and requests for the same key also execute in
//! that order.

use crate::standalone::history::{Entry, History, Verdict};

pub(super) fn check(history: &History, read: &Entry) -> bool {
    for (key, list) in read.values() {
        let is_own = |it: &&Entry| it.client == read.client && it.verdict == Verdict::Acknowledged;
        let writes = || list.iter().map(|number| &history.entries[*number]);
        assert!(writes().all(|write| write.has(key)), "a read got the wrong reply: {read:?}");
        let own = writes().filter(is_own).chain([read]);
        assert!(own.is_sorted_by_key(|it| it.number), "a write overtakes a request: {read:?}");
        let mut earlier = history.surviving_writes(key, read).filter(is_own);
        assert!(earlier.all(|it| list.contains(&it.number)), "a read overtakes a write: {read:?}");
    }
    read.values().next().is_some()
}
