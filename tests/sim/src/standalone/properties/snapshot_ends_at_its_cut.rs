//! A restored snapshot has no write that began after its cut. In all else it is judged like a read of each key.

use crate::standalone::history::{Action, Entry, History};

pub(super) fn check(history: &History, snapshot: &Entry) -> bool {
    let Action::Restore(lists) = &snapshot.action else { return false };
    let is_later = |number: &usize| snapshot.precedes(&history.entries[*number]);
    assert!(!lists.iter().flatten().any(is_later), "a snapshot has a later write: {snapshot:?}");
    true
}
