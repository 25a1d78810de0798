//! A read sees every write that was acknowledged or read before it, and no write that was rejected
//! or removed.

use crate::standalone::history::{Action, History, Operation, Outcome};

pub(super) fn check(history: &History, read: &Operation) -> bool {
    for (key, list) in read.values() {
        let earlier = history.operations[..read.id].iter().rev();
        let earlier =
            earlier.filter(|it| it.precedes(read) && matches!(it.action, Action::Read(_)));
        let last_read = earlier.flat_map(Operation::values).find(|(read_key, _)| *read_key == key);
        for write in history.surviving_writes(key, read).filter(|it| !list.contains(&it.id)) {
            assert!(!write.precedes(read), "an acknowledged write is lost: {write:?} {read:?}");
            let was_read = last_read.is_some_and(|(_, list)| list.contains(&write.id));
            assert!(!was_read, "a write that was read is lost: {write:?} {read:?}");
        }
        let removals = history.removals(key, read).filter(|it| it.action == Action::Remove);
        let removal = removals.filter(|it| it.precedes(read)).last();
        for (index, write) in list.iter().map(|number| &history.operations[*number]).enumerate() {
            let is_rejected = write.outcome == Outcome::Rejected;
            assert!(!is_rejected, "read a rejected write: {write:?} {read:?}");
            assert!(!list[..index].contains(&write.id), "a write was applied twice: {read:?}");
            let is_removed = removal.is_some_and(|removal| write.precedes(removal));
            assert!(!is_removed, "a removed value reappeared: {write:?} {removal:?} {read:?}");
        }
    }
    read.values().next().is_some()
}
