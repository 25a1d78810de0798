//! Streams: append-only logs of entries, with consumer groups.

use std::ops::{Bound, RangeBounds};
use std::time::Duration;

use gridkv_core::commands::embedded::output::FromOutput;
use gridkv_core::commands::embedded::streams::{StreamRead, StreamWrite, encode_id};
use gridkv_core::commands::embedded::{Call, End, EntryId, PendingEntry, StreamEntry};
use gridkv_core::error::Error;
use gridkv_core::pubsub::{Topic, TopicKind};

use super::{DirectStore, Store, bounds, with_pairs};
use crate::api::handle::Handle;
use crate::api::pubsub::Subscription;

collection! {
    /// The stream at one key. Each of its consumer groups delivers an entry to one consumer, and keeps
    /// it pending until it is acknowledged. A group that does not exist is an `InvalidArgument`.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let engine = gridkv::Engine::builder().cores(1).storage("memory").open()?;
    /// # let store = engine.handle();
    /// # futures_lite::future::block_on(async {
    /// let events = store.stream("events");
    /// events.create_group("mailer", gridkv::End::Front).await?;
    /// let id = events.add([("user", "ada")]).await?;
    /// assert_eq!(events.wait_group("mailer", "worker-1", 10).await?[0].id, id);
    /// assert_eq!(events.acknowledge("mailer", [id]).await?, 1);
    /// # Ok(())
    /// # })
    /// # }
    /// ```
    StreamHandle
}

impl<S: Store> StreamHandle<S> {
    /// Returns the number of entries.
    #[doc = cancel_safety!(read)]
    pub fn len(&self) -> S::Reply<'_, u64> {
        self.store.call(self.call(StreamRead::Count))
    }

    /// Returns true if the key is missing or has no elements.
    #[doc = cancel_safety!(read)]
    pub fn is_empty(&self) -> S::Reply<'_, bool> {
        super::is_empty(&self.store, self.call(StreamRead::Count))
    }

    /// Returns up to `count` entries that follow `after`.
    #[doc = cancel_safety!(read)]
    pub fn read(&self, after: EntryId, count: u64) -> S::Reply<'_, Vec<StreamEntry>> {
        self.store.call(self.call(following(after, count)))
    }

    /// Returns the oldest `count` entries with these IDs, oldest first.
    #[doc = cancel_safety!(read)]
    pub fn range(
        &self,
        ids: impl RangeBounds<EntryId>,
        count: u64,
    ) -> S::Reply<'_, Vec<StreamEntry>> {
        self.store.call(self.call(StreamRead::Range(End::Front, bounds(ids), count)))
    }

    /// Returns the newest `count` entries with these IDs, newest first.
    #[doc = cancel_safety!(read)]
    pub fn range_rev(
        &self,
        ids: impl RangeBounds<EntryId>,
        count: u64,
    ) -> S::Reply<'_, Vec<StreamEntry>> {
        self.store.call(self.call(StreamRead::Range(End::Back, bounds(ids), count)))
    }

    /// Appends an entry of at least one name and value. Returns its ID.
    #[doc = cancel_safety!(write)]
    pub fn add(
        &self,
        fields: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
    ) -> S::Reply<'_, EntryId> {
        self.store.call(with_pairs(self.call(StreamWrite::Add), fields))
    }

    /// Removes entries. Returns the number that existed.
    #[doc = cancel_safety!(write)]
    pub fn delete(&self, ids: impl IntoIterator<Item = EntryId>) -> S::Reply<'_, u64> {
        self.store.call(self.call(StreamWrite::Delete).with(ids.into_iter().map(encode_id)))
    }

    /// Keeps the newest `len` entries. Returns the number removed.
    #[doc = cancel_safety!(write)]
    pub fn trim(&self, len: u64) -> S::Reply<'_, u64> {
        self.store.call(self.call(StreamWrite::Trim(len)))
    }

    /// Removes the entries that precede `id`. Returns their number.
    #[doc = cancel_safety!(write)]
    pub fn trim_before(&self, id: EntryId) -> S::Reply<'_, u64> {
        self.store.call(self.call(StreamWrite::TrimBefore(id)))
    }

    /// Creates a group that starts at one end, and the stream if necessary. Returns false if the group
    /// exists.
    #[doc = cancel_safety!(write)]
    pub fn create_group(&self, group: impl AsRef<[u8]>, start: End) -> S::Reply<'_, bool> {
        self.store.call(self.call(StreamWrite::CreateGroup(start)).with([group]))
    }

    /// Removes a group with its consumers and pending entries. Returns true if it existed.
    #[doc = cancel_safety!(write)]
    pub fn delete_group(&self, group: impl AsRef<[u8]>) -> S::Reply<'_, bool> {
        self.store.call(self.call(StreamWrite::DeleteGroup).with([group]))
    }

    /// Delivers up to `count` new entries of a group to a consumer, without waiting for any.
    #[doc = cancel_safety!(write)]
    pub fn read_group(
        &self,
        group: impl AsRef<[u8]>,
        consumer: impl AsRef<[u8]>,
        count: u64,
    ) -> S::Reply<'_, Vec<StreamEntry>> {
        self.store.call(
            self.call(StreamWrite::ReadGroup(count)).with([group.as_ref(), consumer.as_ref()]),
        )
    }

    /// Ends the deliveries of entries. Returns the number that were pending.
    #[doc = cancel_safety!(write)]
    pub fn acknowledge(
        &self,
        group: impl AsRef<[u8]>,
        ids: impl IntoIterator<Item = EntryId>,
    ) -> S::Reply<'_, u64> {
        let call = self.call(StreamWrite::Acknowledge).with([group]);
        self.store.call(call.with(ids.into_iter().map(encode_id)))
    }

    /// Returns the first `count` pending entries of a group with these IDs.
    #[doc = cancel_safety!(read)]
    pub fn pending(
        &self,
        group: impl AsRef<[u8]>,
        ids: impl RangeBounds<EntryId>,
        count: u64,
    ) -> S::Reply<'_, Vec<PendingEntry>> {
        self.store.call(self.call(StreamRead::Pending(bounds(ids), count)).with([group]))
    }

    /// Delivers to a consumer up to `count` entries that have been pending for `idle_time` or longer.
    /// The cost is linear in the number of pending entries that it passes.
    #[doc = cancel_safety!(write)]
    pub fn claim_idle(
        &self,
        group: impl AsRef<[u8]>,
        consumer: impl AsRef<[u8]>,
        idle_time: Duration,
        count: u64,
    ) -> S::Reply<'_, Vec<StreamEntry>> {
        let call = self.call(StreamWrite::ClaimIdle(idle_time, count));
        self.store.call(call.with([group.as_ref(), consumer.as_ref()]))
    }
}

const fn following(after: EntryId, count: u64) -> StreamRead {
    StreamRead::Range(End::Front, (Bound::Excluded(after), Bound::Unbounded), count)
}

impl<S: DirectStore> StreamHandle<S> {
    /// Like [`StreamHandle::read`], but waits for at least one entry.
    #[doc = cancel_safety!(read)]
    pub async fn wait(&self, after: EntryId, count: u64) -> Result<Vec<StreamEntry>, Error> {
        self.wait_for_entries(self.call(following(after, count.max(1)))).await
    }

    /// Like [`StreamHandle::read_group`], but waits for at least one entry. A change of the stream
    /// wakes all its consumers; a [`Queue`](crate::Queue) scales to many more.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: entries may have been delivered. They stay pending, so
    /// [`StreamHandle::claim_idle`] recovers them.
    pub async fn wait_group(
        &self,
        group: impl AsRef<[u8]>,
        consumer: impl AsRef<[u8]>,
        count: u64,
    ) -> Result<Vec<StreamEntry>, Error> {
        let call = self.call(StreamWrite::ReadGroup(count.max(1)));
        self.wait_for_entries(call.with([group.as_ref(), consumer.as_ref()])).await
    }

    async fn wait_for_entries(&self, call: Call) -> Result<Vec<StreamEntry>, Error> {
        let (handle, prefix) = self.store.scope();
        let (call, mut changes) = (call.with_prefix(prefix), None::<Subscription>);
        loop {
            let entries = Vec::<StreamEntry>::from_output(handle.on_core(call.clone()).await?)?;
            if !entries.is_empty() {
                return Ok(entries);
            }
            match &mut changes {
                // The changes end when the key's core stops, which the next attempt reports.
                Some(changes) => _ = changes.next().await,
                // The next attempt sees the changes that precede the subscription.
                None => changes = Some(watch(handle, call.key()).await?),
            }
        }
    }
}

async fn watch(handle: &Handle, key: &[u8]) -> Result<Subscription, Error> {
    let token = handle.token_of(key);
    let core = handle.node().layout.core_of(token);
    handle.caller().on_shards(core, move |it| it.shard(token).report_changes()).await?;
    handle.subscribe_to(Topic { kind: TopicKind::Key, name: key.to_vec() }).await
}
