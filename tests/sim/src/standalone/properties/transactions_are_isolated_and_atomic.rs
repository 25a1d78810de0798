//! A multi-key read sees each transaction in all of its keys or in none, even concurrently with
//! flushes, eviction and expiry.

use crate::standalone::history::{Action, History, Operation};

pub(super) fn check(history: &History, read: &Operation) -> bool {
    if !matches!(&read.action, Action::Read(lists) if lists.len() > 1) {
        return false;
    }
    let shard = |key: &String| history.layout.shard_of(crate::token_of(key.as_bytes()));
    for (index, (key, list)) in read.values().enumerate() {
        for (other_key, other_list) in read.values().take(index) {
            let is_atomic =
                |it: &Operation| !history.may_be_partial(it) || shard(key) == shard(other_key);
            let is_multi_key = |number: &usize| {
                history.operations[*number].keys.len() > 1
                    && is_atomic(&history.operations[*number])
            };
            let [a, b] = [list, other_list]
                .map(|list| list.iter().copied().filter(is_multi_key).collect::<Vec<_>>());
            let removals: Vec<&Operation> = history.removals(key, read).collect();
            // A partially applied transaction may also have cleared the expiry time of one key.
            let is_torn =
                |it: &Operation| it.action == Action::Append && it.keys.len() > 1 && !is_atomic(it);
            let expires_alone = removals.iter().any(|it| it.action == Action::AppendExpiring)
                && history.operations.iter().any(is_torn);
            let may_vanish_alone =
                history.evicts || expires_alone || !removals.into_iter().all(is_atomic);
            let is_same = a == b || (may_vanish_alone && (a.ends_with(&b) || b.ends_with(&a)));
            assert!(is_same, "read a partial transaction: {read:?}");
        }
    }
    true
}
