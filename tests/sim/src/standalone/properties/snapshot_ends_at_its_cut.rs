//! A restored snapshot contains no write that started after its cut. In all other respects it is
//! checked like a read of each key.

use crate::standalone::history::{Action, History, Operation};

pub(super) fn check(history: &History, snapshot: &Operation) -> bool {
    let Action::Restore(lists) = &snapshot.action else { return false };
    let is_later = |number: &usize| snapshot.precedes(&history.operations[*number]);
    assert!(!lists.iter().flatten().any(is_later), "a snapshot has a later write: {snapshot:?}");
    true
}
