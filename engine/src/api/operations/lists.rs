//! Lists: sequences of byte strings.

use std::ops::RangeBounds;

use gridkv_core::commands::embedded::End;
use gridkv_core::commands::embedded::lists::{ListRead, ListWrite};

use super::line::Receiver;
use super::{DirectStore, Store, positions};

collection! {
    /// The list at one key. Indexes start at 0, and a range may exceed the list.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let engine = gridkv::Engine::builder().cores(1).storage("memory").open()?;
    /// # let store = engine.handle();
    /// # futures_lite::future::block_on(async {
    /// use gridkv::End;
    /// let recent = store.list("recent");
    /// recent.push_all(End::Front, ["a", "b", "c"]).await?;
    /// recent.trim(..2).await?;
    /// assert_eq!(recent.range(..).await?, [b"c", b"b"]);
    /// # Ok(())
    /// # })
    /// # }
    /// ```
    ListHandle
}

impl<S: Store> ListHandle<S> {
    /// Returns the number of elements.
    #[doc = cancel_safety!(read)]
    pub fn len(&self) -> S::Reply<'_, u64> {
        self.store.call(self.call(ListRead::Count))
    }

    /// Returns true if the key is missing or has no elements.
    #[doc = cancel_safety!(read)]
    pub fn is_empty(&self) -> S::Reply<'_, bool> {
        super::is_empty(&self.store, self.call(ListRead::Count))
    }

    /// Returns the element at `index`.
    #[doc = cancel_safety!(read)]
    pub fn get(&self, index: u64) -> S::Reply<'_, Option<Vec<u8>>> {
        self.store.call(self.call(ListRead::Get(index)))
    }

    /// Returns the elements at `indexes`.
    #[doc = cancel_safety!(read)]
    pub fn range(&self, indexes: impl RangeBounds<u64>) -> S::Reply<'_, Vec<Vec<u8>>> {
        self.store.call(self.call(ListRead::Range(End::Front, positions(indexes))))
    }

    /// Like [`ListHandle::range`] on the reversed list: index 0 is the last element.
    #[doc = cancel_safety!(read)]
    pub fn range_rev(&self, indexes: impl RangeBounds<u64>) -> S::Reply<'_, Vec<Vec<u8>>> {
        self.store.call(self.call(ListRead::Range(End::Back, positions(indexes))))
    }

    /// Adds an element. Returns the new length.
    #[doc = cancel_safety!(write)]
    pub fn push(&self, end: End, element: impl AsRef<[u8]>) -> S::Reply<'_, u64> {
        self.store.call(self.call(ListWrite::Push(end)).with([element]))
    }

    /// Adds elements one after the other. Returns the new length.
    #[doc = cancel_safety!(write)]
    pub fn push_all(
        &self,
        end: End,
        elements: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> S::Reply<'_, u64> {
        self.store.call(self.call(ListWrite::Push(end)).with(elements))
    }

    /// Removes an element without waiting for one.
    #[doc = cancel_safety!(undo)]
    pub fn pop(&self, end: End) -> S::Reply<'_, Option<Vec<u8>>> {
        self.store.call(self.call(ListWrite::Pop(end)))
    }

    /// Replaces the element at `index`. Returns false if there is none.
    #[doc = cancel_safety!(write)]
    pub fn set(&self, index: u64, element: impl AsRef<[u8]>) -> S::Reply<'_, bool> {
        self.store.call(self.call(ListWrite::Set(index)).with([element]))
    }

    /// Removes the first `count` occurrences of `element` from one end. Returns their number. O(n).
    #[doc = cancel_safety!(write)]
    pub fn remove(&self, from: End, element: impl AsRef<[u8]>, count: u64) -> S::Reply<'_, u64> {
        self.store.call(self.call(ListWrite::Remove(from, count)).with([element]))
    }

    /// Removes the elements at `indexes`. Returns their number.
    #[doc = cancel_safety!(write)]
    pub fn remove_range(&self, indexes: impl RangeBounds<u64>) -> S::Reply<'_, u64> {
        self.store.call(self.call(ListWrite::RemoveRange(positions(indexes))))
    }

    /// Keeps only the elements at `indexes`. Returns the number removed.
    #[doc = cancel_safety!(write)]
    pub fn trim(&self, indexes: impl RangeBounds<u64>) -> S::Reply<'_, u64> {
        self.store.call(self.call(ListWrite::Trim(positions(indexes))))
    }

    /// Moves an element to the list at `target`, which may be this one, and returns it.
    /// In a cluster, both keys must have the same hash tag.
    #[doc = cancel_safety!(write)]
    pub fn move_to(
        &self,
        from: End,
        target: impl AsRef<[u8]>,
        to: End,
    ) -> S::Reply<'_, Option<Vec<u8>>> {
        self.store.call(self.call(ListWrite::Move(from, to)).with([target]))
    }
}

impl<S: DirectStore> ListHandle<S> {
    /// Returns a receiver that waits for elements and pops them.
    #[must_use]
    pub fn receiver(&self, end: End) -> Receiver<Vec<u8>> {
        Receiver::new(&self.store, self.call(ListWrite::Pop(end)))
    }
}
