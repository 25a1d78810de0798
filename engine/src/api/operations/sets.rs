//! Sets: unordered collections of distinct byte strings.

use gridkv_core::commands::embedded::sets::{SetRead, SetWrite};

use super::Store;

collection! {
    /// The set at one key. A small one is read on the calling thread.
    SetHandle
}

impl<S: Store> SetHandle<S> {
    /// Returns the number of members.
    #[doc = cancel_safety!(read)]
    pub fn len(&self) -> S::Reply<'_, u64> {
        self.store.call(self.call(SetRead::Count))
    }

    /// Returns true if the key is missing or has no elements.
    #[doc = cancel_safety!(read)]
    pub fn is_empty(&self) -> S::Reply<'_, bool> {
        super::is_empty(&self.store, self.call(SetRead::Count))
    }

    /// Returns true if the set has this member.
    #[doc = cancel_safety!(read)]
    pub fn contains(&self, member: impl AsRef<[u8]>) -> S::Reply<'_, bool> {
        self.store.call(self.call(SetRead::Contains).with([member]))
    }

    /// Returns all members, in no particular order.
    #[doc = cancel_safety!(read)]
    pub fn all(&self) -> S::Reply<'_, Vec<Vec<u8>>> {
        self.store.call(self.call(SetRead::All))
    }

    /// Returns about `count` members and the next cursor. A scan starts and ends with cursor 0, and
    /// returns each member that exists throughout it exactly once.
    #[doc = cancel_safety!(read)]
    pub fn scan(&self, cursor: u64, count: u64) -> S::Reply<'_, (Vec<Vec<u8>>, u64)> {
        self.store.call(self.call(SetRead::Scan(cursor, count)))
    }

    /// Adds a member. Returns true if it is new.
    #[doc = cancel_safety!(write)]
    pub fn insert(&self, member: impl AsRef<[u8]>) -> S::Reply<'_, bool> {
        self.store.call(self.call(SetWrite::Insert).with([member]))
    }

    /// Adds several members. Returns the number of new ones.
    #[doc = cancel_safety!(write)]
    pub fn insert_all(&self, members: impl IntoIterator<Item: AsRef<[u8]>>) -> S::Reply<'_, u64> {
        self.store.call(self.call(SetWrite::InsertAll).with(members))
    }

    /// Removes a member. Returns true if it existed.
    #[doc = cancel_safety!(write)]
    pub fn remove(&self, member: impl AsRef<[u8]>) -> S::Reply<'_, bool> {
        self.store.call(self.call(SetWrite::Remove).with([member]))
    }

    /// Removes several members. Returns the number that existed.
    #[doc = cancel_safety!(write)]
    pub fn remove_all(&self, members: impl IntoIterator<Item: AsRef<[u8]>>) -> S::Reply<'_, u64> {
        self.store.call(self.call(SetWrite::RemoveAll).with(members))
    }

    /// Moves a member to the set at `target`. Returns false if this set does not have it.
    /// In a cluster, both keys must have the same hash tag.
    #[doc = cancel_safety!(write)]
    pub fn move_to(
        &self,
        member: impl AsRef<[u8]>,
        target: impl AsRef<[u8]>,
    ) -> S::Reply<'_, bool> {
        self.store.call(self.call(SetWrite::Move).with([target.as_ref(), member.as_ref()]))
    }
}
