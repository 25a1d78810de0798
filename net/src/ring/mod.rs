//! The data ring: one io_uring that owns the sockets of one core.
//!
//! ```text
//!   tick(wait) ---- one io_uring_enter: submits the queued entries, runs the kernel's deferred
//!      |            work, and waits if requested
//!      v
//!   next_event() -> Accepted | Received | Sent | Closed | Completed | Ready  (until None)
//!      |
//!      v
//!   adopt, send, pause, resume, close, watch, submit ---- queue entries for the next iteration
//! ```
//!
//! Accepts and receives are multishot: once armed, they stay active until they are cancelled or
//! fail. Bytes arrive in provided buffers. The owner reads a [`Received`] event and recycles it
//! before the next event loop iteration. Events that are not taken stay queued and keep their
//! buffers.
//!
//! The core's other kernel operations, such as disk reads and writes, use the same ring
//! ([`DataRing::submit`]). One system call per iteration serves both, and either wakes a core that
//! sleeps in its ring.
//!
//! # Invariants
//!
//! - The kernel reads a send's bytes only while the ring owns them: [`DataRing::send`] takes the
//!   vector, and [`Event::Sent`] returns it. A connection's slot and socket outlive every operation
//!   on it.
//! - `EINTR`, `EAGAIN`, `EBUSY` and `ENOMEM` from the kernel are never fatal. Submissions stay
//!   queued, and the next iteration retries them.
//! - A receive that found no buffer is rearmed in a later iteration, after buffers have been
//!   recycled, and no more receives are rearmed than there are free buffers. The ring therefore
//!   neither spins nor stops receiving.
//! - A [`Received`] event is read and recycled only by the ring that returned it.
//!
//! # Supported kernels
//!
//! Linux 6.1 has all required features (multishot accept since 5.19, multishot receive since 6.0).
//! Without io_uring, use [`DataRing::portable`].

#[expect(unsafe_code, reason = "memory is shared with the kernel")]
mod buffers;
mod conn;
mod doorbell;
#[expect(unsafe_code, reason = "the system call takes raw arguments")]
mod enter;
#[expect(unsafe_code, reason = "requests hold raw descriptors and pointers")]
mod epoll;
mod event;
#[expect(unsafe_code, reason = "passes raw pointers to the kernel")]
mod kernel;
mod outgoing;
mod receive;
mod request;
mod send;
mod setup;
#[expect(unsafe_code, reason = "passes raw descriptors to the kernel")]
mod wake;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use io_uring::squeue;

use self::buffers::Buffers;
pub use self::conn::{ConnectionId, ReceiveMode};
use self::conn::{Connections, GENERATION_MASK, ReceiveState};
pub use self::doorbell::Doorbell;
use self::enter::Enter;
use self::epoll::Epoll;
pub use self::event::{Completed, Event, Interest, Received, Wait};
use self::kernel::Kernel;
use self::request::{Completion, Request};
pub use self::send::RemoteSender;
use self::setup::build;
pub use self::setup::{Config, SetupError};
use self::wake::Siblings;

/// The purpose of a submission, in the low byte of its user data.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
enum Operation {
    Accept = 0,
    Receive = 1,
    Send = 2,
    /// The cancellation of a connection's receive, or the no-op that reports its close.
    Cancel = 3,
    Doorbell = 4,
    /// The cancellation of an operation that has no connection. Its completion needs no action.
    Ignored = 5,
    /// An operation submitted by the owner. Its token replaces the slot and generation.
    External = 6,
    /// A readiness poll of a descriptor. The owner's token replaces the slot.
    Watch = 7,
    /// The wake-up of another ring, whose index replaces the slot. It completes only if it fails.
    Wake = 8,
}

impl Operation {
    fn from_user_data(data: u64) -> Self {
        match data as u8 {
            0 => Self::Accept,
            1 => Self::Receive,
            2 => Self::Send,
            3 => Self::Cancel,
            4 => Self::Doorbell,
            5 => Self::Ignored,
            6 => Self::External,
            7 => Self::Watch,
            8 => Self::Wake,
            _ => unreachable!("the ring sets the user data of every submission"),
        }
    }
}

/// The number of user data bits that identify the operation.
const OPERATION_BITS: u32 = 8;
const SLOT_SHIFT: u32 = OPERATION_BITS + GENERATION_MASK.count_ones();
/// Exclusive upper bound on the tokens of the owner's operations.
const TOKEN_END: u64 = 1 << (u64::BITS - OPERATION_BITS);
/// Maximum number of one-millisecond waits for pending operations when a ring is dropped.
const DRAIN_TICK_COUNT_MAX: usize = 1_000;

/// slot (32 bits) | generation (24 bits) | operation (8 bits)
const fn user_data(operation: Operation, id: ConnectionId) -> u64 {
    (id.slot as u64) << SLOT_SHIFT | (id.generation as u64) << OPERATION_BITS | operation as u64
}

#[expect(clippy::cast_possible_truncation, reason = "unpacks the bit fields")]
const fn connection_of(user_data: u64) -> ConnectionId {
    ConnectionId {
        slot: (user_data >> SLOT_SHIFT) as u32,
        generation: (user_data >> OPERATION_BITS) as u32 & GENERATION_MASK,
    }
}

const NO_CONNECTION: ConnectionId = ConnectionId { slot: 0, generation: 0 };

/// A socket from which clients are accepted.
struct Listener {
    /// `None` once the ring has stopped listening.
    socket: Option<OwnedFd>,
    /// True while an accept is armed in the kernel.
    is_accepting: bool,
}

/// Encodes a listener's index in the slot of a connection id.
fn listener_id(index: usize) -> ConnectionId {
    let slot = u32::try_from(index).expect("the listener count fits into u32");
    ConnectionId { slot, generation: 0 }
}

/// The sockets of one core. It must stay on the thread that created it.
pub struct DataRing {
    // These two are dropped first, so that the kernel releases the memory below before it is freed.
    kernel: Kernel,
    siblings: Siblings,
    buffers: Buffers,
    connections: Connections,
    /// Connections whose receive found no buffer, in the order in which they are rearmed.
    starved: VecDeque<ConnectionId>,
    listeners: Vec<Listener>,
    /// Set after a failed accept. The owner decides when to retry.
    has_accept_failed: bool,
    doorbell: Arc<Doorbell>,
    is_doorbell_armed: bool,
    /// The target of the doorbell read. Boxed, because the kernel holds its address.
    doorbell_count: Box<u64>,
    completions: VecDeque<Completion>,
    /// The number of the owner's operations in flight.
    external_count: usize,
    /// Watched descriptors, kept open until the kernel has released them.
    watched: BTreeMap<u32, Arc<OwnedFd>>,
}

impl DataRing {
    /// Creates a ring for the calling thread. Other threads wake it through `doorbell`.
    ///
    /// # Errors
    ///
    /// [`SetupError`], whose message includes a remedy.
    pub fn new(config: &Config, doorbell: Arc<Doorbell>) -> Result<Self, SetupError> {
        let uring = build(config)?;
        let enter = Enter::new(&uring);
        Self::with_kernel(Kernel::Uring(Box::new(uring), enter), config, doorbell)
            .map_err(SetupError::from)
    }

    /// Like [`DataRing::new`], but based on `epoll`. It needs neither io_uring nor locked memory,
    /// and makes one system call per receive and send. It does not support
    /// [`submit`](DataRing::submit).
    ///
    /// # Errors
    ///
    /// Fails if the process has run out of file descriptors or memory.
    pub fn portable(config: &Config, doorbell: Arc<Doorbell>) -> io::Result<Self> {
        Self::with_kernel(Kernel::Epoll(Epoll::new()?), config, doorbell)
    }

    /// Returns true if the ring was created by [`DataRing::portable`].
    pub const fn is_portable(&self) -> bool {
        matches!(self.kernel, Kernel::Epoll(_))
    }

    fn with_kernel(
        mut kernel: Kernel,
        config: &Config,
        doorbell: Arc<Doorbell>,
    ) -> io::Result<Self> {
        let submitter = kernel.uring().map(|uring| uring.submitter());
        let buffers = Buffers::register(submitter, config.buffer_count, config.buffer_bytes)?;
        let siblings = Siblings::new(&mut kernel, &doorbell)?;
        Ok(Self {
            kernel,
            siblings,
            buffers,
            connections: Connections::default(),
            starved: VecDeque::new(),
            listeners: Vec::new(),
            has_accept_failed: false,
            doorbell,
            is_doorbell_armed: false,
            doorbell_count: Box::new(0),
            completions: VecDeque::new(),
            external_count: 0,
            watched: BTreeMap::new(),
        })
    }

    /// Accepts clients on `listener`, starting with the next iteration. Several rings may listen on
    /// duplicates of one socket, and the kernel assigns each client to one of them.
    pub fn listen(&mut self, listener: OwnedFd) {
        self.listeners.push(Listener { socket: Some(listener), is_accepting: false });
    }

    /// Stops accepting clients. Those in the backlog are accepted by other rings or refused.
    pub fn stop_listening(&mut self) {
        self.cancel_accepts();
        self.listeners.iter_mut().for_each(|listener| listener.socket = None);
    }

    /// Accepts clients again after [`Event::AcceptFailed`].
    pub fn resume_accepting(&mut self) {
        self.has_accept_failed = false;
    }

    /// Accepts the clients in the backlog, even if another ring was notified of them.
    ///
    /// The kernel notifies only one ring of a new client. If that ring closes before accepting, no
    /// other ring is notified, and the client waits until the next one connects.
    pub fn accept_backlog(&mut self) {
        // The next iteration rearms the accepts, which checks the backlog.
        self.cancel_accepts();
    }

    fn cancel_accepts(&mut self) {
        for index in 0..self.listeners.len() {
            if self.listeners[index].is_accepting {
                self.cancel(Operation::Accept, listener_id(index));
            }
        }
    }

    /// Cancels an operation that belongs to no connection.
    fn cancel(&mut self, operation: Operation, id: ConnectionId) {
        self.push(Request::Cancel(user_data(operation, id)), Operation::Ignored, NO_CONNECTION);
    }

    /// Takes ownership of a connected socket and reads from it until it is paused or closed.
    pub fn adopt(&mut self, socket: impl Into<Arc<OwnedFd>>) -> ConnectionId {
        let id = self.connections.insert(socket.into());
        self.arm_receive(id);
        id
    }

    /// Returns the socket of an open connection, for reading its statistics.
    pub fn socket(&mut self, id: ConnectionId) -> Option<BorrowedFd<'_>> {
        self.connections.get_mut(id).map(|connection| connection.socket.as_fd())
    }

    /// Removes a paused connection from the ring and returns its socket, for another ring to adopt.
    /// No event follows. Returns `None` while operations are in flight, or once the input has ended.
    pub fn detach(&mut self, id: ConnectionId) -> Option<Arc<OwnedFd>> {
        let connection = self.connections.get_mut(id)?;
        let is_idle = connection.in_flight == 0 && connection.receive_state == ReceiveState::Paused;
        is_idle.then(|| self.connections.remove(id).socket)
    }

    /// Shuts down the write side of a connection and keeps reading.
    pub fn shutdown_write(&mut self, id: ConnectionId) {
        if let Some(connection) = self.connections.get_mut(id) {
            // This fails only if the client has already disconnected, which the receive reports.
            let _ = rustix::net::shutdown(&connection.socket, rustix::net::Shutdown::Write);
        }
    }

    /// Closes a connection and ends its pending operations. [`Event::Closed`] follows.
    pub fn close(&mut self, id: ConnectionId) {
        let Some(connection) = self.connections.get_mut(id) else { return };
        if connection.is_closing {
            return;
        }
        connection.is_closing = true;
        // The shutdown ends a pending receive and send, each of which produces a completion.
        let _ = rustix::net::shutdown(&connection.socket, rustix::net::Shutdown::Both);
        if connection.in_flight == 0 {
            // The close is always reported through a completion, so submit a no-op.
            connection.in_flight = 1;
            self.push(Request::Nop, Operation::Cancel, id);
        }
    }

    /// Queues one of the owner's operations for the next iteration, replacing the entry's user
    /// data. [`Event::Completed`] reports its completion exactly once.
    ///
    /// # Safety
    ///
    /// The buffers, paths and descriptors that the entry refers to must stay valid and unchanged
    /// until [`Event::Completed`] with this token has been returned. If the ring is dropped before
    /// that, they must stay valid forever, because dropping waits for pending operations only for a
    /// bounded time. The entry must not be a multishot operation.
    ///
    /// # Panics
    ///
    /// Panics if the token has more than 56 bits or the ring is portable.
    #[expect(unsafe_code, reason = "the caller keeps the entry's memory valid")]
    pub unsafe fn submit(&mut self, entry: squeue::Entry, token: u64) {
        assert!(token < TOKEN_END, "a token fits into 56 bits");
        self.external_count += 1;
        let data = (token << OPERATION_BITS) | Operation::External as u64;
        // SAFETY: guaranteed by the caller.
        unsafe { self.kernel.push_entry(&entry.user_data(data), &mut self.completions) };
    }

    /// Waits once for a descriptor to become ready, which [`Event::Ready`] reports.
    ///
    /// # Panics
    ///
    /// Panics if an active watch already uses the token.
    pub fn watch(&mut self, descriptor: Arc<OwnedFd>, interest: Interest, token: u32) {
        let poll = Request::Poll(descriptor.as_raw_fd(), interest);
        let previous = self.watched.insert(token, descriptor);
        assert!(previous.is_none(), "a token has one watch at a time");
        self.push(poll, Operation::Watch, ConnectionId { slot: token, generation: 0 });
    }

    /// Cancels a watch. [`Event::Ready`] is still reported.
    pub fn unwatch(&mut self, token: u32) {
        if self.watched.contains_key(&token) {
            self.cancel(Operation::Watch, ConnectionId { slot: token, generation: 0 });
        }
    }

    /// Returns all open connections, including those that are closing.
    pub fn connections(&self) -> Vec<ConnectionId> {
        self.connections.ids()
    }

    /// Submits the queued entries, lets the kernel run its deferred work, and waits for an event if
    /// none is ready and `wait` allows it. Read the events with [`DataRing::next_event`].
    ///
    /// # Errors
    ///
    /// Returns only permanent errors, such as an invalid ring or memory address.
    pub fn tick(&mut self, wait: Wait) -> io::Result<()> {
        self.arm_starved();
        // Do not sleep while more starved receives can be rearmed.
        let wait = if self.may_arm_starved() { Wait::No } else { wait };
        if !self.has_accept_failed {
            self.arm_accepts();
        }
        if !self.is_doorbell_armed {
            self.arm_doorbell();
        }
        self.kernel.tick(wait, &mut self.buffers, &mut self.completions)?;
        self.siblings.release_targets(&mut self.kernel);
        Ok(())
    }

    /// Submits the queued operations immediately, ahead of those queued later in this iteration.
    pub fn submit_queued(&mut self) {
        if let Some(uring) = self.kernel.uring() {
            // After an error they stay queued, and the next iteration reports it.
            let _ = uring.submit();
        }
    }

    /// Rearms receives that found no buffer, at most one per free buffer. Each takes a buffer
    /// immediately if its client has sent data, and would fail again if none were left.
    fn arm_starved(&mut self) {
        let mut buffers_left = self.buffers.free_count();
        while buffers_left > 0
            && let Some(id) = self.starved.pop_front()
        {
            let Some(connection) = self.connections.get_mut(id) else { continue };
            if connection.receive_state != ReceiveState::Starved {
                continue;
            }
            connection.receive_state = ReceiveState::Paused;
            if connection.wants_input && !connection.is_closing {
                self.arm_receive(id);
                buffers_left -= 1;
            }
        }
    }

    /// Returns true if the next iteration can rearm starved receives.
    fn may_arm_starved(&self) -> bool {
        !self.starved.is_empty() && self.buffers.free_count() > 0
    }

    /// Returns true if [`DataRing::next_event`] may return an event before the next iteration.
    pub fn has_events(&self) -> bool {
        !self.completions.is_empty()
    }

    /// Returns true if an iteration would find work without waiting. Makes no system call.
    pub fn has_work(&mut self) -> bool {
        !self.completions.is_empty() || self.kernel.has_work() || self.may_arm_starved()
    }

    /// Returns a descriptor that becomes readable when the kernel has completions or work for this
    /// ring, for an owner that sleeps outside [`DataRing::tick`]. It may stay inactive until
    /// [`DataRing::set_notify`] enables it.
    ///
    /// # Errors
    ///
    /// Fails if the process has run out of file descriptors.
    pub fn activity_fd(&mut self) -> io::Result<OwnedFd> {
        self.kernel.activity_fd()
    }

    /// Enables or disables the [activity](DataRing::activity_fd) descriptor.
    pub fn set_notify(&mut self, enabled: bool) {
        match self.kernel.uring() {
            Some(uring) if enabled => uring.completion().enable_eventfd(),
            Some(uring) => uring.completion().disable_eventfd(),
            None => {}
        }
    }

    /// Returns the bytes of a receive event.
    ///
    /// # Panics
    ///
    /// Panics if the event belongs to another ring.
    pub fn bytes(&self, received: &Received) -> &[u8] {
        self.buffers.bytes(&received.buffer)
    }

    /// Returns the connections and bytes of the [`Event::Received`] events that have not been taken
    /// yet, oldest first.
    #[expect(unsafe_code, reason = "memory is shared with the kernel")]
    pub fn peek_received(&self) -> impl Iterator<Item = (ConnectionId, &[u8])> {
        self.completions.iter().filter_map(|entry| {
            let (buffer, len) = (entry.buffer?, u32::try_from(entry.result).ok()?);
            // SAFETY: a buffer can only be recycled after its completion has left this queue.
            Some((connection_of(entry.user_data), unsafe { self.buffers.filled(buffer, len) }))
        })
    }

    /// Returns the buffer of a receive event to the kernel.
    ///
    /// # Panics
    ///
    /// Panics if the event belongs to another ring.
    pub fn recycle(&mut self, received: Received) {
        self.buffers.recycle(received.buffer);
    }

    /// Returns the next event, oldest first.
    pub fn next_event(&mut self) -> Option<Event> {
        while let Some(entry) = self.completions.pop_front() {
            if let Some(event) = self.on_completion(&entry) {
                return Some(event);
            }
        }
        None
    }

    /// Translates a completion into an event. Many completions produce none.
    fn on_completion(&mut self, entry: &Completion) -> Option<Event> {
        let data = entry.user_data;
        let id = connection_of(data);
        match Operation::from_user_data(data) {
            Operation::Accept => self.on_accept(id.slot(), entry),
            Operation::Receive => self.on_receive(id, entry),
            Operation::Send => self.on_send(id, entry),
            Operation::Cancel => self.on_cancel(id),
            Operation::Doorbell => {
                self.is_doorbell_armed = entry.has_more;
                None
            }
            Operation::Ignored => None,
            Operation::Wake => {
                self.siblings.on_failure(id.slot());
                None
            }
            Operation::External => {
                self.external_count -= 1;
                let token = data >> OPERATION_BITS;
                Some(Event::Completed(Completed { token, result: entry.result }))
            }
            Operation::Watch => {
                self.watched.remove(&id.slot);
                Some(Event::Ready(id.slot))
            }
        }
    }

    #[expect(unsafe_code, reason = "the kernel returns a raw descriptor")]
    fn on_accept(&mut self, listener: usize, entry: &Completion) -> Option<Event> {
        if !entry.has_more {
            self.listeners[listener].is_accepting = false;
        }
        match entry.result {
            result if result >= 0 => {
                // SAFETY: the kernel has just created this descriptor, so nothing else owns it.
                let socket = unsafe { OwnedFd::from_raw_fd(result) };
                Some(Event::Accepted { socket, listener })
            }
            error if error == -libc::ECANCELED => None,
            error => {
                self.has_accept_failed = true;
                Some(Event::AcceptFailed(io::Error::from_raw_os_error(-error)))
            }
        }
    }

    fn on_cancel(&mut self, id: ConnectionId) -> Option<Event> {
        let connection = self.connections.get_mut(id).expect("a slot outlives its operations");
        connection.in_flight -= 1;
        if connection.is_closing { self.free_if_idle(id) } else { None }
    }

    /// Frees a closing connection once it has no outstanding operations.
    fn free_if_idle(&mut self, id: ConnectionId) -> Option<Event> {
        let connection = self.connections.get_mut(id).expect("a slot outlives its operations");
        if connection.in_flight > 0 {
            return None;
        }
        drop(self.connections.remove(id));
        Some(Event::Closed(id))
    }

    fn arm_accepts(&mut self) {
        for index in 0..self.listeners.len() {
            let listener = &mut self.listeners[index];
            if !listener.is_accepting
                && let Some(socket) = &listener.socket
            {
                let accept = Request::Accept(socket.as_raw_fd());
                listener.is_accepting = true;
                self.push(accept, Operation::Accept, listener_id(index));
            }
        }
    }

    fn arm_doorbell(&mut self) {
        let read = Request::ReadEventFd(self.doorbell.descriptor(), &raw mut *self.doorbell_count);
        self.is_doorbell_armed = true;
        self.push(read, Operation::Doorbell, NO_CONNECTION);
    }

    #[inline]
    #[expect(unsafe_code, reason = "passes raw pointers to the kernel")]
    fn push(&mut self, request: Request, operation: Operation, id: ConnectionId) {
        let Self { kernel, buffers, completions, .. } = self;
        // SAFETY: everything that the request points to outlives its completion. Sockets and send
        // buffers belong to a slot that is kept until then. The doorbell's counter and descriptor
        // belong to the ring, and the io_uring is dropped before either, which ends all operations.
        unsafe { kernel.push(request, user_data(operation, id), buffers, completions) };
    }
}

impl Drop for DataRing {
    /// Ends all operations before the memory that they use is freed.
    fn drop(&mut self) {
        self.stop_listening();
        for id in self.connections.ids() {
            self.close(id);
        }
        for token in self.watched.keys().copied().collect::<Vec<_>>() {
            self.unwatch(token);
        }
        self.cancel(Operation::Doorbell, NO_CONNECTION);
        // The wait is bounded. The kernel ends any remaining operations when the ring is closed.
        let wait = Wait::AtMost(Duration::from_millis(1));
        for _ in 0..DRAIN_TICK_COUNT_MAX {
            let is_idle = self.connections.ids().is_empty()
                && self.listeners.iter().all(|it| !it.is_accepting)
                && !self.is_doorbell_armed
                && self.external_count == 0
                && self.watched.is_empty();
            if is_idle || self.kernel.tick(wait, &mut self.buffers, &mut self.completions).is_err()
            {
                break;
            }
            while let Some(event) = self.next_event() {
                if let Event::Received(received) = event {
                    self.recycle(received);
                }
            }
        }
    }
}

#[cfg(test)]
#[expect(unsafe_code, reason = "the tests submit raw operations")]
mod tests;
