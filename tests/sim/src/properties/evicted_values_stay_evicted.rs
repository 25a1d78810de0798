//! In a cache, a read returns the latest write or nothing. A value that was overwritten or found
//! missing never returns, and a `volatile-` policy evicts no value without an expiry.

use gridkv_cluster::Instant;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Write {
        is_evictable: bool,
    },
    /// Has the index of the write that was found.
    Read(Option<usize>),
    Rejected,
}

/// A request at `quorum` or above.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) key: usize,
    pub(crate) action: Action,
    pub(crate) invoked_at: Instant,
    /// `None` unless the request has succeeded.
    pub(crate) completed_at: Option<Instant>,
}

impl Request {
    fn precedes(&self, other: &Self) -> bool {
        self.completed_at.is_some_and(|at| at < other.invoked_at)
    }
}

/// Returns the number of reads that found a key evicted.
pub(crate) fn check(history: &[Request]) -> u64 {
    let mut count = 0;
    for read in history.iter().filter(|it| it.completed_at.is_some()) {
        let others = || history.iter().filter(|it| it.key == read.key);
        let earlier = || others().filter(|it| it.precedes(read));
        if let Action::Read(Some(index)) = read.action {
            let write = &history[index];
            assert_ne!(write.action, Action::Rejected, "a rejected write is visible: {read:?}");
            let end = earlier()
                .find(|it| write.precedes(it) && !matches!(it.action, Action::Read(Some(_))));
            assert!(end.is_none(), "an old value returns: {write:?}, {end:?}, {read:?}");
        } else if read.action == Action::Read(None) {
            let Some(write) = earlier().rfind(|it| matches!(it.action, Action::Write { .. }))
            else {
                continue;
            };
            let mut possible = others().filter(|it| !it.precedes(write) && !read.precedes(it));
            let is_explained = possible.any(|it| it.action == Action::Write { is_evictable: true });
            assert!(is_explained, "a value without an expiry is evicted: {write:?}, {read:?}");
            count += 1;
        }
    }
    count
}
