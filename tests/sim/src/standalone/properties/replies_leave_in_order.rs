//! Replies on a connection are sent in request order, and requests for the same key also execute in
//! that order.

use crate::standalone::history::{History, Operation, Outcome};

pub(super) fn check(history: &History, read: &Operation) -> bool {
    for (key, list) in read.values() {
        let is_same_client =
            |it: &&Operation| it.client == read.client && it.outcome == Outcome::Acknowledged;
        let writes = || list.iter().map(|number| &history.operations[*number]);
        assert!(writes().all(|write| write.touches(key)), "a read got the wrong reply: {read:?}");
        let requests = writes().filter(is_same_client).chain([read]);
        assert!(requests.is_sorted_by_key(|it| it.id), "a write overtakes a request: {read:?}");
        let mut earlier = history.surviving_writes(key, read).filter(is_same_client);
        assert!(earlier.all(|it| list.contains(&it.id)), "a read overtakes a write: {read:?}");
    }
    read.values().next().is_some()
}
