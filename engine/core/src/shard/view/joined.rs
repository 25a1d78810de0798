//! The copies of strings in pages that were read as a whole. Readers of one version share a copy for as long
//! as any of them holds it, as they share a string that is one record.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use gridkv_cluster::Version;

use crate::root::Id;

/// No client is charged for a shared copy, so replies refer to no further ones beyond these limits.
const BYTES_MAX: usize = 64 << 20;
const COUNT_MAX: usize = 64;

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
    shared: Vec<(Origin, Weak<Vec<u8>>)>,
}

impl Joined {
    pub(crate) fn bytes(&self) -> &[u8] {
        self.current.as_deref().map_or(&[], Vec::as_slice)
    }

    /// Makes the copy of `origin` the current one. Returns false if there is none.
    pub(crate) fn select(&mut self, origin: Option<Origin>) -> bool {
        let found = self.shared.iter().find(|(it, _)| Some(*it) == origin);
        self.current = found.and_then(|(_, copy)| copy.upgrade());
        self.current.is_some()
    }

    /// Makes a new copy the current one.
    pub(crate) fn insert(&mut self, origin: Option<Origin>, bytes: Vec<u8>) {
        let copy = Arc::new(bytes);
        self.shared.retain(|(_, it)| it.strong_count() > 0);
        let total: usize = self.shared.iter().filter_map(|(_, it)| Some(it.upgrade()?.len())).sum();
        if total < BYTES_MAX && self.shared.len() < COUNT_MAX {
            self.shared.extend(origin.map(|it| (it, Arc::downgrade(&copy))));
        }
        self.current = Some(copy);
    }

    /// Returns the current copy, if a reply may refer to it.
    pub(crate) fn share(&self) -> Option<Bytes> {
        let copy = self.current.as_ref().filter(|it| Arc::weak_count(it) > 0)?;
        Some(Bytes::from_owner(Shared(Arc::clone(copy))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_are_shared_while_held() {
        let (mut joined, origin) =
            (Joined::default(), |serial| Some((Id { token: 0, serial }, Version::ZERO)));
        let mut read = |serial| {
            joined.insert(origin(serial), vec![0; BYTES_MAX / 2]);
            joined.share()
        };
        let mut replies = [0, 1, 2].map(&mut read);
        assert_eq!(replies.each_ref().map(Option::is_some), [true, true, false]);
        replies[0] = None;
        assert_eq!([0, 1, 2].map(|it| joined.select(origin(it))), [false, true, false]);
    }
}
