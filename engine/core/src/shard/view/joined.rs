//! The copies of strings in pages that were read as a whole. Readers of one version share a copy for as long
//! as any of them holds it, as they share a string that is one record.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use gridkv_cluster::Version;

use crate::root::Id;

/// The pages of a committed string, and the version of its root.
pub(crate) type Origin = (Id, Version);

struct Shared(Arc<Vec<u8>>);

impl AsRef<[u8]> for Shared {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

#[derive(Default)]
pub(crate) struct Joined {
    /// The last one that was read, until the next event loop iteration.
    pub(crate) current: Option<Arc<Vec<u8>>>,
    shared: BTreeMap<Origin, Weak<Vec<u8>>>,
    /// The number of entries that were held when the others were last removed.
    held_count: usize,
}

impl Joined {
    pub(crate) fn bytes(&self) -> &[u8] {
        self.current.as_deref().map_or(&[], Vec::as_slice)
    }

    /// Makes the copy of `origin` the current one. Returns false if there is none.
    pub(crate) fn select(&mut self, origin: Option<Origin>) -> bool {
        self.current = origin.and_then(|it| self.shared.get(&it)?.upgrade());
        self.current.is_some()
    }

    /// Makes a new copy the current one.
    pub(crate) fn insert(&mut self, origin: Option<Origin>, bytes: Vec<u8>) {
        let copy = Arc::new(bytes);
        if self.shared.len() > 2 * self.held_count {
            self.shared.retain(|_, it| it.strong_count() > 0);
            self.held_count = self.shared.len();
        }
        self.shared.extend(origin.map(|it| (it, Arc::downgrade(&copy))));
        self.current = Some(copy);
    }

    /// Returns a reference to the current copy.
    pub(crate) fn share(&self) -> Option<Bytes> {
        self.current.clone().map(|it| Bytes::from_owner(Shared(it)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_are_shared_while_held() {
        let origin = |serial| Some((Id { token: 0, serial }, Version::ZERO));
        let mut joined = Joined::default();
        joined.insert(origin(0), vec![0]);
        let reply = joined.share();
        (1..100).for_each(|serial| joined.insert(origin(serial), vec![1]));
        assert!(joined.shared.len() < 10 && !joined.select(origin(98)));
        assert!(joined.select(origin(0)) && joined.share() == reply);
    }
}
