//! A shard's store combined with its replica logic: handles requests from coordinators, and holds
//! the replies until the write-ahead log (WAL) is durable.
//!
//! ```text
//!            request                           release_durable
//!   message ---------> replica on store -> held ----------> reply
//!               |          ^                ^ until the WAL is durable up to the reply's position
//!               v  on_ready|
//!             queued by token until the store is ready
//! ```
//!
//! This is a state machine without I/O. Its inputs are messages, the store's ready tickets, and the
//! end of each event loop iteration. [`ReplicaStore::poll_reply`] returns the replies that may be
//! sent. Nodes and the simulator drive the same machine. `S` is the opaque return address of a
//! reply.
//!
//! # Invariants
//!
//! - While a message for a token is waiting, later requests for that token queue behind it, so
//!   messages about a key are processed in arrival order.
//! - The first message of a queue waits for exactly one ticket, and every ticket eventually becomes
//!   ready, so every queue drains.
//! - While the waiting requests and replies exceed their limit, further requests are told to retry.
//!   Coordinators need not wait for this replica, so nothing else would limit its memory. Anti-entropy
//!   does wait, so its merges are exempt.
//! - A reply is released when the WAL is durable up to its position. If the WAL fails first, the
//!   reply is dropped: after a restart its record may or may not exist, so the replica must claim
//!   neither.

mod comparison;
mod databases;
mod expiries;
mod flush;
mod heads;
mod purge;
mod store;
#[cfg(all(test, feature = "file"))]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::iter::once;
use std::rc::Rc;

use crate::backend::LentEdits;
use gridkv_cluster::model::edits::Edits;
use gridkv_cluster::model::mutation;
use gridkv_cluster::quorum::{self, Busy, Context, Hold, ReplicaState};
use gridkv_cluster::wire::message::{PeerRequest, PeerRequestKind, Reason, Reply, ReplyKind};
use gridkv_cluster::{HybridClock, Mutation, ShardRange, Token, Version, WallTime, probe};
use rkyv::util::AlignedVec;

pub use self::databases::Databases;
pub use self::expiries::ExpiryObserver;
use self::flush::{FilteredStore, Flushes};
use self::heads::DeltaHeads;
use self::store::{ChangeConsumers, StoreView, WaitReason, on_applied};
use crate::backend::{
    Applied, Durability, Error, HeadKey, LogPosition, Observer, Patch, ReadError, Reporting,
    Reserve, Step, Storage, Ticket,
};
use crate::budget::Lease;
use crate::changes::ChangeLog;

/// The size of the requests and replies that may wait for the stores of a core, in bytes.
pub const BACKLOG_BYTES_MAX: usize = 64 << 20;

/// A reply to a coordinator.
#[derive(Debug)]
pub struct Response<S> {
    /// The return address, as passed to [`ReplicaStore::on_request`].
    pub source: S,
    /// The token that the request concerned.
    pub token: Token,
    /// The reply, including the id of its request.
    pub reply: Reply,
    /// The archived record that accompanies the reply.
    pub record: Option<mutation::Archive>,
}

impl<S> Response<S> {
    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.record.as_ref().map_or(0, |it| it.len())
    }

    /// Returns the reply that rejects a request, unless its sender expects none.
    fn refusal(source: S, token: Token, request: PeerRequest, reason: Reason) -> Option<Self> {
        let reply = Reply::new(request.id, ReplyKind::Refused { epoch: request.epoch, reason });
        (request.id != 0).then_some(Self { source, token, reply, record: None })
    }
}

/// A request that is waiting for the store.
struct QueuedPeerRequest<S> {
    source: S,
    request: PeerRequest,
    mutation: AlignedVec,
}

/// The messages that are waiting for one token.
struct Queue<S> {
    messages: VecDeque<QueuedPeerRequest<S>>,
    /// Tickets held until the first message has been processed. If the message must wait again, for
    /// example for WAL space, it still needs the records that were loaded.
    held_tickets: Vec<Ticket>,
}

/// A store together with its replica state.
pub struct ReplicaStore<S> {
    store: FilteredStore,
    /// The current durability, which starts as the store's own but can be changed.
    durability: Durability,
    /// The durability with which the store was opened.
    store_durability: Durability,
    /// The waiting messages of each token.
    queues: BTreeMap<Token, Queue<S>>,
    /// The token whose queue waits for each ticket.
    tickets: BTreeMap<Ticket, Token>,
    waiting_count: usize,
    waiting_bytes: usize,
    /// Held replies, ordered by the WAL position that they wait for and then by arrival.
    held: BTreeMap<(LogPosition, u64), Response<S>>,
    held_bytes: usize,
    /// The limit for `waiting_bytes` and `held_bytes` together.
    backlog_bytes_max: usize,
    /// Arrival number of the latest held reply.
    held_sequence: u64,
    replies: VecDeque<Response<S>>,
    consumers: ChangeConsumers,
    rejected_bytes: Option<u64>,
}

impl<S> ReplicaStore<S> {
    /// Creates a replica on a store that was just opened with the given durability.
    pub fn new(store: Box<dyn Storage>, durability: Durability) -> Self {
        let databases = Rc::new(Databases::new(&*store));
        let flushes = Rc::new(Flushes::default());
        Self {
            store: FilteredStore::new(store, Rc::clone(&flushes)),
            durability,
            store_durability: durability,
            queues: BTreeMap::new(),
            tickets: BTreeMap::new(),
            waiting_count: 0,
            waiting_bytes: 0,
            held: BTreeMap::new(),
            held_bytes: 0,
            backlog_bytes_max: BACKLOG_BYTES_MAX,
            held_sequence: 0,
            replies: VecDeque::new(),
            consumers: ChangeConsumers {
                changes: None,
                observer: None,
                expiry_observer: None,
                databases,
                flushes,
                heads: DeltaHeads::default(),
                lease: Lease::default(),
                change_count: 0,
            },
            rejected_bytes: None,
        }
    }

    /// Returns the store for reading.
    #[inline]
    pub fn store(&self) -> &dyn Storage {
        &*self.store
    }

    /// Returns the store, for operations that do not come from coordinators.
    #[inline]
    pub fn store_mut(&mut self) -> &mut dyn Storage {
        &mut *self.store
    }

    /// Returns the store's part of the node's memory.
    #[inline]
    pub const fn lease(&self) -> &Lease {
        &self.consumers.lease
    }

    /// Returns the lease with its store. Single writes are charged to it here, but the caller must
    /// admit a batch through [`Lease::write`].
    #[inline]
    pub fn lease_mut(&mut self) -> (&mut Lease, &mut dyn Storage) {
        (&mut self.consumers.lease, &mut *self.store)
    }

    /// Returns the counts of the numbered databases. They miss any write through
    /// [`ReplicaStore::store_mut`].
    pub fn databases(&self) -> &Databases {
        &self.consumers.databases
    }

    /// Does a bounded part of the scan that [`ReplicaStore::count_by_database`] needs, given the store's
    /// range. Panics while the store [is reclaiming](ReplicaStore::is_reclaiming).
    pub fn count_databases(&mut self, range: ShardRange) -> Step<()> {
        assert!(!self.is_reclaiming(), "the counters must know the flushed keys of database 0");
        self.consumers.databases.scan(&mut *self.store, range)
    }

    /// Sets the durability for all subsequent messages.
    pub const fn set_durability(&mut self, durability: Durability) {
        self.durability = durability;
    }

    /// Returns true if so many requests and replies wait for the store that it refuses further ones.
    #[inline]
    pub const fn is_backlog_full(&self) -> bool {
        self.waiting_bytes + self.held_bytes > self.backlog_bytes_max
    }

    /// Replaces [`BACKLOG_BYTES_MAX`].
    pub const fn set_backlog_limit(&mut self, bytes: usize) {
        self.backlog_bytes_max = bytes;
    }

    /// Handles a coordinator's request. `mutation` is the message's payload, and `token` is the
    /// token of its key.
    ///
    /// Returns the reply if it may be sent at once. Otherwise [`ReplicaStore::poll_reply`] returns it later.
    ///
    /// # Panics
    ///
    /// Panics if a reply has not been polled yet.
    #[inline(always)]
    pub fn on_request(
        &mut self,
        clock: &mut HybridClock,
        context: &Context<'_>,
        source: S,
        token: Token,
        request: PeerRequest,
        mutation: &Mutation<'_>,
    ) -> Option<Response<S>> {
        assert!(self.replies.is_empty(), "all replies must be polled before the next message");
        if self.is_backlog_full()
            && !matches!(request.kind, PeerRequestKind::Clock | PeerRequestKind::Merge)
        {
            probe!(true, "a replica with a backlog postpones a request");
            return Response::refusal(source, token, request, Reason::Frozen);
        }
        if let Some(queue) = self.queues.get_mut(&token) {
            let message = QueuedPeerRequest::new(source, request, mutation);
            self.waiting_count += 1;
            self.waiting_bytes += message.memory_bytes();
            queue.messages.push_back(message);
            return None;
        }
        match self.execute(clock, context, token, request, mutation) {
            Ok((quorum::Response { reply, record, .. }, None)) => {
                return Some(Response { source, token, reply: reply?, record });
            }
            Ok((response, durable_at)) => self.queue_reply(source, token, response, durable_at),
            Err(wait_reason) => {
                let message = QueuedPeerRequest::new(source, request, mutation);
                self.waiting_count += 1;
                self.waiting_bytes += message.memory_bytes();
                let queue = Queue { messages: VecDeque::from([message]), held_tickets: Vec::new() };
                self.queues.insert(token, queue);
                self.wait(token, wait_reason);
            }
        }
        self.assert_invariants();
        None
    }

    /// Serves a plain read if it has to wait for nothing and is not rejected. Returns the key's version
    /// in the open batch, and its record.
    #[inline]
    pub fn try_read(
        &mut self,
        clock: &mut HybridClock,
        context: &Context<'_>,
        token: Token,
        key: &[u8],
    ) -> Option<(Version, Option<mutation::Archive>)> {
        if self.queues.contains_key(&token) {
            return None;
        }
        let request = PeerRequest {
            id: 0,
            epoch: context.view.slot_epoch(token),
            kind: PeerRequestKind::Read,
        };
        let (response, durable_at) = self
            .execute(clock, context, token, request, &Mutation::new(key, None, Version::ZERO))
            .ok()?;
        match (response.reply?.kind, durable_at) {
            (ReplyKind::Found { pending }, None) => Some((pending, response.record)),
            _ => None,
        }
    }

    /// Handles a ready ticket of the store. Returns false if no message was waiting for the ticket,
    /// in which case it belongs to the caller.
    ///
    /// # Panics
    ///
    /// Panics if a reply has not been polled yet.
    pub fn on_ready(
        &mut self,
        clock: &mut HybridClock,
        context: &Context<'_>,
        ticket: Ticket,
        result: &Result<(), ReadError>,
    ) -> bool {
        assert!(self.replies.is_empty(), "all replies must be polled before the next event");
        let Some(token) = self.tickets.remove(&ticket) else { return false };
        let mut queue = self.queues.remove(&token).expect("a message waits for the ticket");
        if result.is_err() {
            let message = self.dequeue(&mut queue).expect("a message is waiting");
            self.reject(token, message);
            self.release_tickets(&mut queue);
        }
        while let Some(message) = self.dequeue(&mut queue) {
            let mutation = mutation::access(&message.mutation).expect("a local archive is valid");
            match self.execute(clock, context, token, message.request, &mutation) {
                Ok((response, durable_at)) => {
                    self.queue_reply(message.source, token, response, durable_at);
                }
                Err(wait_reason) => {
                    self.waiting_count += 1;
                    self.waiting_bytes += message.memory_bytes();
                    queue.messages.push_front(message);
                    queue.held_tickets.push(ticket);
                    self.queues.insert(token, queue);
                    self.wait(token, wait_reason);
                    self.assert_invariants();
                    return true;
                }
            }
            self.release_tickets(&mut queue);
        }
        self.store.release(ticket);
        self.assert_invariants();
        true
    }

    /// Releases the held replies that have become durable. Call this after driving the store.
    ///
    /// # Panics
    ///
    /// Panics if a reply has not been polled yet.
    pub fn release_durable(&mut self) {
        assert!(self.replies.is_empty(), "all replies must be polled before the next event");
        if self.held.is_empty() {
            return;
        }
        let durable = self.store.durable();
        while let Some(entry) = self.held.first_entry()
            && entry.key().0 <= durable
        {
            self.held_bytes -= entry.get().memory_bytes();
            self.replies.push_back(entry.remove());
        }
        if self.store.has_failed() {
            (self.held, self.held_bytes) = (BTreeMap::new(), 0);
        }
    }

    /// Returns the next reply that may be sent.
    pub fn poll_reply(&mut self) -> Option<Response<S>> {
        self.replies.pop_front()
    }

    /// Returns true if no message or reply is waiting.
    pub fn is_idle(&self) -> bool {
        self.queues.is_empty() && self.held.is_empty() && self.replies.is_empty()
    }

    /// Returns the number of waiting messages.
    pub const fn waiting_count(&self) -> usize {
        self.waiting_count
    }

    /// Returns the memory used by the waiting messages, in bytes.
    pub const fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }

    /// Returns the number of held replies.
    pub fn held_count(&self) -> usize {
        self.held.len()
    }

    /// Returns the bytes needed by the most recent write that was rejected for lack of memory, or
    /// `None` if no write was.
    pub const fn rejected_bytes(&self) -> Option<u64> {
        self.rejected_bytes
    }

    /// Sets [`ReplicaStore::rejected_bytes`], for a write that did not come from a coordinator.
    pub const fn set_rejected_bytes(&mut self, needed_bytes: u64) {
        self.rejected_bytes = Some(needed_bytes);
    }

    /// Resets [`ReplicaStore::rejected_bytes`], because eviction is freeing memory.
    pub const fn forget_rejection(&mut self) {
        self.rejected_bytes = None;
    }

    /// Returns true if the store has neither values nor tombstones.
    pub fn is_empty(&self) -> bool {
        self.store.stats().is_empty()
    }

    /// Returns the highest version that the store has ever used.
    pub fn version_watermark(&self) -> Version {
        self.store.version_max().max(self.store.floor())
    }

    /// Permanently removes all records up to `version`, unless that has already been done.
    ///
    /// # Errors
    ///
    /// [`Error::Busy`] while the WAL has no space; nothing was removed, so retry. Otherwise the
    /// same as [`Keyspace::clear`](crate::Keyspace::clear).
    pub fn clear_through(&mut self, version: Version) -> Result<(), Error> {
        if self.store.cleared() >= version {
            return Ok(());
        }
        self.clear(version)
    }

    /// Removes all records up to `version`, and notifies the store's consumers.
    pub fn clear(&mut self, version: Version) -> Result<(), Error> {
        self.consumers.heads.before_removal(&mut *self.store, Token::MIN..=Token::MAX)?;
        self.store.clear(version)?;
        assert!(self.store.floor() >= version, "the floor covers the flush");
        self.store.on_cleared(version);
        self.databases().reset(&*self.store);
        self.consumers.lease.on_cleared();
        self.consumers.on_cleared();
        if let Some(changes) = &mut self.consumers.changes {
            changes.push_cleared(version);
        }
        Ok(())
    }

    /// Like [`Replicable::put_head`](crate::Replicable::put_head), given the token and the version of
    /// each delta in the head. Before another write replaces its base, the head is logged in full.
    #[inline]
    pub fn put_head<'c>(
        &mut self,
        key: HeadKey,
        head: Option<&[u8]>,
        deltas: impl Iterator<Item = (Token, Mutation<'c>)>,
    ) -> Result<(), Error> {
        self.store.put_head(key, head)?;
        self.consumers.heads.on_logged(key, head.unwrap_or_default(), deltas);
        Ok(())
    }

    /// Replaces the deltas in a head that the store has recovered with whole records, using blocking
    /// reads. Returns `None` if the head is invalid, a base is lost, or `token_of` rejects a key.
    pub fn recover_head(
        &mut self,
        key: HeadKey,
        head: &[u8],
        token_of: impl Fn(&[u8]) -> Option<Token>,
    ) -> Option<Vec<u8>> {
        self.consumers.heads.recover(&mut *self.store, key, head, token_of)
    }

    /// Applies a mutation that does not come from a coordinator, like
    /// [`Records::apply`](crate::Records::apply), and notifies the consumers.
    #[inline]
    pub fn apply(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        now: WallTime,
    ) -> Result<Applied, Error> {
        self.consumers.write(&mut *self.store, token, mutation, |it| it.apply(token, mutation, now))
    }

    /// Writes a tombstone for a key that is absent at `now`, without notifying the consumers.
    pub fn erase(
        &mut self,
        token: Token,
        tombstone: &Mutation<'_>,
        now: WallTime,
    ) -> Result<(), Error> {
        self.consumers.databases.track(&mut *self.store, once((token, tombstone.key)), |store| {
            let result = store.apply(token, tombstone, now).map(drop);
            let is_applied = result.is_ok();
            (result, is_applied)
        })
    }

    /// Like [`ReplicaStore::apply`], for a record that is already committed and may use the reserve.
    pub fn merge(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        now: WallTime,
        reserve: Reserve,
    ) -> Result<(), Error> {
        let mutation = &self.consumers.flushes.mask(mutation);
        let delta = self.consumers.heads.delta_of(token, mutation);
        let repair = |it: &mut dyn Storage| match &delta {
            Some(delta) => it.repair_with_delta(token, mutation, delta, now, reserve),
            None => it.repair(token, mutation, now, reserve),
        };
        self.consumers.write(&mut *self.store, token, mutation, repair).map(drop)
    }

    /// Modifies a value in place, like [`Records::patch`](crate::Records::patch), and notifies the
    /// consumers. Returns true if the store applied the patch.
    #[inline]
    pub fn patch(&mut self, token: Token, key: &[u8], patch: Patch<'_>, now: WallTime) -> bool {
        let ChangeConsumers { changes, observer, databases, change_count, .. } =
            &mut self.consumers;
        databases.track(&mut *self.store, once((token, key)), |store| {
            let record = store.patch(token, key, patch, now);
            record.inspect(|it| on_applied(observer.as_ref(), changes, token, &it.mutation(key)));
            *change_count += u64::from(record.is_some());
            (record.is_some(), record.is_some())
        })
    }

    /// Applies a batch atomically, after [`Records::admit`](crate::Records::admit) has accepted it.
    /// `edits` and `lent` are empty, or as in [`Records::apply_edited`](crate::Records::apply_edited).
    pub fn apply_all(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        edits: &[Option<&Edits>],
        lent: LentEdits<'_>,
        now: WallTime,
    ) {
        self.consumers.write_all(&mut *self.store, mutations, edits, lent, now);
    }

    /// Registers `observer` for all subsequent changes. Expirations and evictions are included only
    /// to the extent that the store reports them.
    pub fn set_observer(&mut self, observer: Observer) -> Reporting {
        self.consumers.observer = Some(Observer::clone(&observer));
        let databases = Rc::clone(&self.consumers.databases);
        let flushes = Rc::clone(&self.consumers.flushes);
        self.store.set_observer(Rc::new(move |event| {
            if !flushes.on_event(&event, &databases) {
                databases.on_event(&event);
                observer(event);
            }
        }))
    }

    /// Registers `observer` for the single writes and merges of a store that keeps tombstones.
    pub fn set_expiry_observer(&mut self, observer: Rc<dyn ExpiryObserver>) {
        self.consumers.expiry_observer = Some(observer);
    }

    /// Sets the change log that consumers read.
    pub fn set_change_log(&mut self, changes: ChangeLog) {
        self.consumers.changes = Some(changes);
    }

    /// Makes the changes that may be acknowledged under the current durability visible to
    /// consumers. Returns true if any became visible.
    pub fn publish_changes(&mut self) -> bool {
        let Some(changes) = &mut self.consumers.changes else { return false };
        let appended = self.store.appended();
        let is_immediate = self.durability != Durability::Commit;
        changes.publish(appended, if is_immediate { appended } else { self.store.durable() })
    }

    /// Returns the replica's reply, and the WAL position that must be durable before it is sent.
    #[inline(always)]
    fn execute(
        &mut self,
        clock: &mut HybridClock,
        context: &Context<'_>,
        token: Token,
        request: PeerRequest,
        mutation: &Mutation<'_>,
    ) -> Result<(quorum::Response, Option<LogPosition>), WaitReason> {
        if matches!(request.kind, PeerRequestKind::Compare | PeerRequestKind::Stream) {
            let response = comparison::handle(&mut *self.store, context, token, request, mutation)?;
            return Ok((response, None));
        }
        let mut wait_reason = None;
        let is_recovering = context.replica_state == ReplicaState::Recovering;
        let mut view = StoreView {
            store: &mut *self.store,
            now: context.wall,
            wait_reason: &mut wait_reason,
            consumers: &mut self.consumers,
            reserve: if is_recovering { Reserve::Recovery } else { Reserve::Repair },
            rejected_bytes: &mut self.rejected_bytes,
        };
        match quorum::serve(&mut view, clock, context, request, token, mutation) {
            Ok(response) => {
                let durable_at = self.hold_position(response.hold, token, mutation.key);
                Ok((response, durable_at))
            }
            Err(Busy) => Err(wait_reason.expect("a busy store records what it is waiting for")),
        }
    }

    /// Returns the WAL position that a reply must wait for, or `None` if it need not wait.
    fn hold_position(&self, hold: Hold, token: Token, key: &[u8]) -> Option<LogPosition> {
        if self.durability != Durability::Commit {
            return None;
        }
        let record = || self.store.pending_position(token, key);
        let position = match hold {
            Hold::Nothing => return None,
            Hold::Record => record()?,
            Hold::Appended => self.store.appended(),
        };
        (position > self.store.durable()).then_some(position)
    }

    fn queue_reply(
        &mut self,
        source: S,
        token: Token,
        response: quorum::Response,
        durable_at: Option<LogPosition>,
    ) {
        assert!(durable_at.is_none_or(|it| it <= self.store.appended()), "position past the WAL");
        if durable_at.is_some() && self.store_durability != Durability::Commit {
            // Otherwise the store might defer the write.
            self.store.request_commit();
        }
        let quorum::Response { reply: Some(reply), record, .. } = response else { return };
        let response = Response { source, token, reply, record };
        match durable_at {
            None => self.replies.push_back(response),
            Some(position) => {
                self.held_sequence += 1;
                self.held_bytes += response.memory_bytes();
                self.held.insert((position, self.held_sequence), response);
            }
        }
    }

    /// Rejects a message whose record cannot be read.
    fn reject(&mut self, token: Token, message: QueuedPeerRequest<S>) {
        self.replies.extend(Response::refusal(
            message.source,
            token,
            message.request,
            Reason::Failed,
        ));
    }

    /// Registers the ticket that a token's queue waits for, starting a read if one is needed.
    fn wait(&mut self, token: Token, wait_reason: WaitReason) {
        let ticket = match wait_reason {
            WaitReason::Ticket(ticket) => ticket,
            WaitReason::Record(token, key) => self.store.load(token, &key),
        };
        let previous = self.tickets.insert(ticket, token);
        assert!(previous.is_none(), "a ticket is issued only once");
    }

    fn dequeue(&mut self, queue: &mut Queue<S>) -> Option<QueuedPeerRequest<S>> {
        let message = queue.messages.pop_front()?;
        self.waiting_count -= 1;
        self.waiting_bytes -= message.memory_bytes();
        Some(message)
    }

    fn release_tickets(&mut self, queue: &mut Queue<S>) {
        queue.held_tickets.drain(..).for_each(|ticket| self.store.release(ticket));
    }

    fn assert_invariants(&self) {
        assert_eq!(self.queues.len(), self.tickets.len(), "each queue waits for one ticket");
        assert!(self.waiting_count >= self.queues.len());
        assert_eq!(self.waiting_count == 0, self.waiting_bytes == 0);
        assert!(self.held.len() as u64 <= self.held_sequence);
    }
}

impl<S> QueuedPeerRequest<S> {
    fn new(source: S, request: PeerRequest, mutation: &Mutation<'_>) -> Self {
        Self { source, request, mutation: mutation::encode(mutation) }
    }

    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.mutation.len()
    }
}
