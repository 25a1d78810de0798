//! Removes records without writing tombstones.

use gridkv_cluster::Token;
use gridkv_cluster::anti_entropy::TokenRange;

use super::ReplicaStore;

impl<S> ReplicaStore<S> {
    /// Purges records like [`Replicable::purge_range`](crate::Replicable::purge_range), and
    /// notifies the observer.
    pub fn purge_range(&mut self, first: Token, last: Token, budget: usize) -> Option<Token> {
        if self.consumers.heads.before_removal(&mut *self.store, first..=last).is_err() {
            return Some(first);
        }
        // The observer would make clients drop their caches, and most ranges have been purged before.
        if !self.is_known_empty(TokenRange { first, last }, budget) {
            self.consumers.on_cleared();
            self.databases().reset_range(first..=last);
            self.forget_flushed_counts();
        }
        self.store.purge_range(first, last, budget)
    }

    fn is_known_empty(&self, span: TokenRange, budget: usize) -> bool {
        let mut is_empty = true;
        let next = self.store.scan_versions(span, budget, &mut |_, _| is_empty = false);
        if !next.is_ok_and(|next| next.is_none_or(|it| it > span.last)) {
            return false;
        }
        self.store.scan_corrupt(span, &mut |_, _| is_empty = false);
        is_empty
    }
}
