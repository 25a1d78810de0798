//! Sorted sets: distinct byte strings, ordered by a score and then by their bytes.

use std::ops::RangeBounds;

use gridkv_core::commands::embedded::sorted_sets::{SortedSetRead, SortedSetWrite};
use gridkv_core::commands::embedded::{End, Scored};

use super::line::Receiver;
use super::{DirectStore, Store, bounds, positions, with_pairs};

collection! {
    /// The sorted set at one key. Rank 0 has the lowest score, or the highest in the methods that end
    /// in `_rev`. A score must not be NaN. A small set is read on the calling thread.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let engine = gridkv::Engine::builder().cores(1).storage("memory").open()?;
    /// # let store = engine.handle();
    /// # futures_lite::future::block_on(async {
    /// let scores = store.sorted_set("scores");
    /// scores.insert_all([("ada", 3.0), ("bob", 7.0), ("eve", 5.0)]).await?;
    /// assert_eq!(scores.range_rev(..1).await?, [(b"bob".to_vec(), 7.0)]);
    /// assert_eq!(scores.rank_and_score_rev("ada").await?, Some((2, 3.0)));
    /// # Ok(())
    /// # })
    /// # }
    /// ```
    SortedSetHandle
}

impl<S: Store> SortedSetHandle<S> {
    /// Returns the number of members.
    #[doc = cancel_safety!(read)]
    pub fn len(&self) -> S::Reply<'_, u64> {
        self.store.call(self.call(SortedSetRead::Count))
    }

    /// Returns true if the key is missing or has no elements.
    #[doc = cancel_safety!(read)]
    pub fn is_empty(&self) -> S::Reply<'_, bool> {
        super::is_empty(&self.store, self.call(SortedSetRead::Count))
    }

    /// Returns the number of members with these scores. O(log n).
    #[doc = cancel_safety!(read)]
    pub fn count_by_score(&self, scores: impl RangeBounds<f64>) -> S::Reply<'_, u64> {
        self.store.call(self.call(SortedSetRead::CountByScore(bounds(scores))))
    }

    /// Returns the score of a member.
    #[doc = cancel_safety!(read)]
    pub fn score(&self, member: impl AsRef<[u8]>) -> S::Reply<'_, Option<f64>> {
        self.store.call(self.call(SortedSetRead::Score).with([member]))
    }

    /// Returns the number of members that precede `member`, and its score.
    #[doc = cancel_safety!(read)]
    pub fn rank_and_score(&self, member: impl AsRef<[u8]>) -> S::Reply<'_, Option<(u64, f64)>> {
        self.store.call(self.call(SortedSetRead::Rank(End::Front)).with([member]))
    }

    /// Returns the number of members that follow `member`, and its score.
    #[doc = cancel_safety!(read)]
    pub fn rank_and_score_rev(&self, member: impl AsRef<[u8]>) -> S::Reply<'_, Option<(u64, f64)>> {
        self.store.call(self.call(SortedSetRead::Rank(End::Back)).with([member]))
    }

    /// Returns the members at `ranks`, in ascending order.
    #[doc = cancel_safety!(read)]
    pub fn range(&self, ranks: impl RangeBounds<u64>) -> S::Reply<'_, Vec<Scored>> {
        self.store.call(self.call(SortedSetRead::Range(End::Front, positions(ranks))))
    }

    /// Returns the members at `ranks` from the top, in descending order.
    #[doc = cancel_safety!(read)]
    pub fn range_rev(&self, ranks: impl RangeBounds<u64>) -> S::Reply<'_, Vec<Scored>> {
        self.store.call(self.call(SortedSetRead::Range(End::Back, positions(ranks))))
    }

    /// Returns the lowest `count` members with these scores, in ascending order.
    #[doc = cancel_safety!(read)]
    pub fn range_by_score(
        &self,
        scores: impl RangeBounds<f64>,
        count: u64,
    ) -> S::Reply<'_, Vec<Scored>> {
        self.store.call(self.call(SortedSetRead::RangeByScore(End::Front, bounds(scores), count)))
    }

    /// Returns the highest `count` members with these scores, in descending order. The range is still
    /// written from the lower score to the higher.
    #[doc = cancel_safety!(read)]
    pub fn range_by_score_rev(
        &self,
        scores: impl RangeBounds<f64>,
        count: u64,
    ) -> S::Reply<'_, Vec<Scored>> {
        self.store.call(self.call(SortedSetRead::RangeByScore(End::Back, bounds(scores), count)))
    }

    /// Sets the score of a member. Returns true if the member is new.
    #[doc = cancel_safety!(write)]
    pub fn insert(&self, member: impl AsRef<[u8]>, score: f64) -> S::Reply<'_, bool> {
        self.store.call(self.call(SortedSetWrite::Insert(score)).with([member]))
    }

    /// Sets the scores of several members. Returns the number of new ones.
    #[doc = cancel_safety!(write)]
    pub fn insert_all(
        &self,
        members: impl IntoIterator<Item = (impl AsRef<[u8]>, f64)>,
    ) -> S::Reply<'_, u64> {
        let pairs = members.into_iter().map(|(member, score)| (member, score.to_le_bytes()));
        self.store.call(with_pairs(self.call(SortedSetWrite::InsertAll), pairs))
    }

    /// Adds `delta` to the score of a member, or to 0 for a new one. Returns the new score.
    #[doc = cancel_safety!(write)]
    pub fn increment(&self, member: impl AsRef<[u8]>, delta: f64) -> S::Reply<'_, f64> {
        self.store.call(self.call(SortedSetWrite::Increment(delta)).with([member]))
    }

    /// Removes a member. Returns true if it existed.
    #[doc = cancel_safety!(write)]
    pub fn remove(&self, member: impl AsRef<[u8]>) -> S::Reply<'_, bool> {
        self.store.call(self.call(SortedSetWrite::Remove).with([member]))
    }

    /// Removes several members. Returns the number that existed.
    #[doc = cancel_safety!(write)]
    pub fn remove_all(&self, members: impl IntoIterator<Item: AsRef<[u8]>>) -> S::Reply<'_, u64> {
        self.store.call(self.call(SortedSetWrite::RemoveAll).with(members))
    }

    /// Removes the members at `ranks`. Returns their number.
    #[doc = cancel_safety!(write)]
    pub fn remove_range(&self, ranks: impl RangeBounds<u64>) -> S::Reply<'_, u64> {
        self.store.call(self.call(SortedSetWrite::RemoveRange(End::Front, positions(ranks))))
    }

    /// Removes the members at `ranks` from the top, so `100..` keeps the best 100. Returns their number.
    #[doc = cancel_safety!(write)]
    pub fn remove_range_rev(&self, ranks: impl RangeBounds<u64>) -> S::Reply<'_, u64> {
        self.store.call(self.call(SortedSetWrite::RemoveRange(End::Back, positions(ranks))))
    }

    /// Removes the members with these scores. Returns their number.
    #[doc = cancel_safety!(write)]
    pub fn remove_by_score(&self, scores: impl RangeBounds<f64>) -> S::Reply<'_, u64> {
        self.store.call(self.call(SortedSetWrite::RemoveByScore(bounds(scores))))
    }

    /// Removes a member without waiting for one.
    #[doc = cancel_safety!(undo)]
    pub fn pop(&self, end: End) -> S::Reply<'_, Option<Scored>> {
        self.store.call(self.call(SortedSetWrite::Pop(end)))
    }
}

impl<S: DirectStore> SortedSetHandle<S> {
    /// Returns a receiver that waits for members and pops them.
    #[must_use]
    pub fn receiver(&self, end: End) -> Receiver<Scored> {
        Receiver::new(&self.store, self.call(SortedSetWrite::Pop(end)))
    }
}
