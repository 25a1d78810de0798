//! The data ring: one io_uring that owns the sockets of one core.
//!
//! ```text
//!   turn(wait) ---- one io_uring_enter: submits what is queued, runs the kernel's deferred work,
//!      |            waits if asked to
//!      v
//!   next_event() -> Accepted | Received | Sent | Closed | Completed | Ready  (until None)
//!      |
//!      v
//!   adopt, send, pause, resume, close, watch, submit ---- queue submissions for the next turn
//! ```
//!
//! Accepting and receiving are multishot: armed once, they go on until something ends them. Bytes
//! arrive in provided buffers; the owner reads a [`Received`] event and recycles it before the next
//! turn. Events that are not taken stay, and the buffers with them.
//!
//! The core's other kernel operations, such as reads and writes of its disk, go through the same
//! ring ([`DataRing::submit`]): one system call a turn serves both, and a core that sleeps in its
//! ring is woken by either.
//!
//! # Invariants
//!
//! - The kernel reads a send's bytes only while the ring owns them ([`DataRing::send`] takes the
//!   vector, [`Event::Sent`] gives it back); a connection's slot and socket outlive every operation
//!   on it.
//! - `EINTR`, `EAGAIN`, `EBUSY` and `ENOMEM` from the kernel are never fatal: queued submissions
//!   stay queued, and the next turn tries again.
//! - A receive that found no buffer is armed again at a later turn, after buffers have come back, and
//!   never more of them than there are buffers. So it neither spins nor stops receiving.
//! - A [`Received`] event is read and recycled only by the ring that has returned it.
//!
//! # Supported kernels
//!
//! Linux 6.1 has all required features (multishot accept 5.19, multishot receive 6.0, deferred task
//! running 6.1). If deferred task running is refused, cooperative running is used. Without io_uring there is
//! [`DataRing::portable`].

#[expect(unsafe_code, reason = "memory is shared with the kernel")]
mod buffers;
mod conn;
mod doorbell;
#[expect(unsafe_code, reason = "the system call takes raw arguments")]
mod enter;
#[expect(unsafe_code, reason = "requests name descriptors and bytes by their numbers")]
mod epoll;
mod event;
#[expect(unsafe_code, reason = "the kernel is handed pointers")]
mod kernel;
mod request;
mod send;
mod setup;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use io_uring::squeue;

use self::buffers::Buffers;
pub use self::conn::ConnectionId;
use self::conn::{Connections, Receiving};
pub use self::doorbell::Doorbell;
use self::enter::Enter;
use self::epoll::Epoll;
pub use self::event::{Completed, Event, Interest, Received, Wait};
use self::kernel::Kernel;
use self::request::{Completion, Request};
use self::setup::build;
pub use self::setup::{Config, SetupError};

/// The purpose of a submission, in the low byte of its user data.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
enum Operation {
    Accept = 0,
    Receive = 1,
    Send = 2,
    Cancel = 3,
    Doorbell = 4,
    /// Its completion needs no action: the cancellation of an operation without a connection.
    Other = 5,
    /// Submitted by the owner. Its token takes the place of slot and generation.
    Foreign = 6,
    /// A descriptor becomes ready. The owner's token takes the place of the slot.
    Watch = 7,
}

/// Bits of the user data that name the operation.
const OPERATION_BITS: u32 = 8;
/// Tokens of foreign operations are smaller than this.
const TOKEN_END: u64 = 1 << (u64::BITS - OPERATION_BITS);

/// slot (32 bits) | generation (24 bits) | operation (8 bits)
const fn user_data(operation: Operation, id: ConnectionId) -> u64 {
    ((id.slot as u64) << 32) | ((id.generation as u64) << OPERATION_BITS) | operation as u64
}

const NOBODY: ConnectionId = ConnectionId { slot: 0, generation: 0 };

/// A socket from which clients are accepted.
struct Listener {
    /// `None` once no more clients are wanted.
    socket: Option<OwnedFd>,
    /// Whether the kernel holds an accept for it.
    is_accepting: bool,
}

/// A listener's number, in the place of a connection's slot.
fn listener_id(number: usize) -> ConnectionId {
    let slot = u32::try_from(number).expect("listeners are few");
    ConnectionId { slot, generation: 0 }
}

/// One core's sockets. Belongs to the thread that made it.
pub struct DataRing {
    // Dropped first, so that the kernel releases the memory below before it is freed.
    kernel: Kernel,
    buffers: Buffers,
    connections: Connections,
    /// Connections whose receive found no buffer, in the order in which they are armed again.
    starved: VecDeque<ConnectionId>,
    listeners: Vec<Listener>,
    /// Set after a failed accept: the owner decides when to try again.
    accept_failed: bool,
    doorbell: Arc<Doorbell>,
    doorbell_armed: bool,
    doorbell_count: Box<u64>,
    completions: VecDeque<Completion>,
    /// Number of the owner's unfinished operations.
    foreign_count: usize,
    /// Watched descriptors, kept open until the kernel has released them.
    watched: BTreeMap<u32, Arc<OwnedFd>>,
}

impl DataRing {
    /// A ring for the calling thread, with a bell for other threads to wake it.
    ///
    /// # Errors
    ///
    /// [`SetupError`], with a remedy for each case.
    pub fn new(config: &Config, doorbell: Arc<Doorbell>) -> Result<Self, SetupError> {
        let uring = build(config)?;
        let enter = Enter::new(&uring);
        Self::on(Kernel::Uring(Box::new(uring), enter), config, doorbell).map_err(SetupError::from)
    }

    /// Like [`DataRing::new`], on `epoll`: it needs neither io_uring nor locked memory, and makes a system call for each
    /// receive and send. It cannot [`submit`](DataRing::submit).
    ///
    /// # Errors
    ///
    /// When the process has no descriptor or memory left.
    pub fn portable(config: &Config, doorbell: Arc<Doorbell>) -> io::Result<Self> {
        Self::on(Kernel::Epoll(Epoll::new()?), config, doorbell)
    }

    /// Whether it was made by [`DataRing::portable`].
    #[must_use]
    pub const fn is_portable(&self) -> bool {
        matches!(self.kernel, Kernel::Epoll(_))
    }

    fn on(mut kernel: Kernel, config: &Config, doorbell: Arc<Doorbell>) -> io::Result<Self> {
        let submitter = kernel.uring().map(|uring| uring.submitter());
        let buffers = Buffers::register(submitter, config.buffer_count, config.buffer_bytes)?;
        Ok(Self {
            kernel,
            buffers,
            connections: Connections::default(),
            starved: VecDeque::new(),
            listeners: Vec::new(),
            accept_failed: false,
            doorbell,
            doorbell_armed: false,
            doorbell_count: Box::new(0),
            completions: VecDeque::new(),
            foreign_count: 0,
            watched: BTreeMap::new(),
        })
    }

    /// Accepts clients of `listener` from the next turn on. Several rings may listen to duplicates
    /// of one socket: the kernel gives each client to one of them.
    pub fn listen(&mut self, listener: OwnedFd) {
        self.listeners.push(Listener { socket: Some(listener), is_accepting: false });
    }

    /// Accepts no more clients. Those in the backlog are accepted by other rings or refused.
    pub fn stop_listening(&mut self) {
        self.cancel_accepts();
        self.listeners.iter_mut().for_each(|listener| listener.socket = None);
    }

    /// Accepts clients again after [`Event::AcceptFailed`].
    pub fn accept_again(&mut self) {
        self.accept_failed = false;
    }

    /// Accepts waiting clients, even if another ring was notified of them.
    ///
    /// The kernel notifies one ring of a new client. If that ring is closed before it has accepted,
    /// no other ring is notified, and the client waits until the next one comes.
    pub fn accept_waiting(&mut self) {
        // Armed again at the next turn, which begins with a check for clients.
        self.cancel_accepts();
    }

    fn cancel_accepts(&mut self) {
        for number in 0..self.listeners.len() {
            if self.listeners[number].is_accepting {
                let accept = user_data(Operation::Accept, listener_id(number));
                self.push(Request::Cancel(accept), Operation::Other, NOBODY);
            }
        }
    }

    /// Takes over a connected socket, and reads from it until it is paused or closed.
    pub fn adopt(&mut self, socket: OwnedFd) -> ConnectionId {
        let id = self.connections.insert(socket);
        self.arm(id);
        id
    }

    /// The socket of an open connection, for its figures.
    #[must_use]
    pub fn socket(&mut self, id: ConnectionId) -> Option<BorrowedFd<'_>> {
        self.connections.get(id).map(|connection| connection.socket.as_fd())
    }

    /// Stops reading from a connection. Data that the kernel has already put into buffers still
    /// comes.
    pub fn pause(&mut self, id: ConnectionId) {
        let Some(connection) = self.connections.get(id) else { return };
        connection.wants_input = false;
        if connection.receiving == Receiving::Armed {
            connection.receiving = Receiving::Cancelling;
            self.cancel_receive(id);
        }
    }

    /// Reads from a paused connection again.
    pub fn resume(&mut self, id: ConnectionId) {
        let Some(connection) = self.connections.get(id) else { return };
        connection.wants_input = true;
        if connection.receiving == Receiving::Paused && !connection.closing {
            self.arm(id);
        }
    }

    /// Tells the client that nothing more will be sent, and goes on reading.
    pub fn finish_sending(&mut self, id: ConnectionId) {
        if let Some(connection) = self.connections.get(id) {
            // Fails only when the client is gone already, which the receive reports.
            let _ = rustix::net::shutdown(&connection.socket, rustix::net::Shutdown::Write);
        }
    }

    /// Closes a connection, with any unfinished operations. [`Event::Closed`] follows.
    pub fn close(&mut self, id: ConnectionId) {
        let Some(connection) = self.connections.get(id) else { return };
        if connection.closing {
            return;
        }
        connection.closing = true;
        // Ends an unfinished receive and send; both report it.
        let _ = rustix::net::shutdown(&connection.socket, rustix::net::Shutdown::Both);
        if connection.operations == 0 {
            // The end of the connection is always reported through a completion.
            connection.operations = 1;
            self.push(Request::Nop, Operation::Cancel, id);
        }
    }

    /// Submits an operation of the owner's to the kernel; the user data of the entry is replaced.
    /// It is queued for the next turn, and [`Event::Completed`] reports its end, once.
    ///
    /// # Safety
    ///
    /// The buffers, paths and descriptors that the entry points to stay valid and unchanged until
    /// [`Event::Completed`] with this token has come out. If the ring is dropped before that, they
    /// stay so for ever: dropping waits for unfinished operations, but not without end. The entry
    /// completes once (it is not a multishot operation).
    ///
    /// # Panics
    ///
    /// When the token has more than 56 bits, or the ring is portable.
    #[expect(unsafe_code, reason = "what the entry points to is the caller's to keep")]
    pub unsafe fn submit(&mut self, entry: squeue::Entry, token: u64) {
        assert!(token < TOKEN_END, "a token fits beside the operation's name");
        self.foreign_count += 1;
        let data = (token << OPERATION_BITS) | Operation::Foreign as u64;
        // SAFETY: as the caller vouches.
        unsafe { self.kernel.push_entry(&entry.user_data(data), &mut self.completions) };
    }

    /// Waits for a descriptor to become ready, once: [`Event::Ready`] reports it.
    ///
    /// # Panics
    ///
    /// When the token is in use by a watch that has not ended.
    pub fn watch(&mut self, descriptor: Arc<OwnedFd>, interest: Interest, token: u32) {
        let poll = Request::Poll(descriptor.as_raw_fd(), interest);
        let before = self.watched.insert(token, descriptor);
        assert!(before.is_none(), "a token has one watch at a time");
        self.push(poll, Operation::Watch, ConnectionId { slot: token, generation: 0 });
    }

    /// Ends a watch early; [`Event::Ready`] is still reported.
    pub fn unwatch(&mut self, token: u32) {
        if self.watched.contains_key(&token) {
            let id = ConnectionId { slot: token, generation: 0 };
            let cancel = Request::Cancel(user_data(Operation::Watch, id));
            self.push(cancel, Operation::Other, NOBODY);
        }
    }

    /// All open connections, including those that are closing.
    #[must_use]
    pub fn connections(&self) -> Vec<ConnectionId> {
        self.connections.ids()
    }

    /// Submits the queued entries, lets the kernel run its deferred work, and waits for an event if
    /// there is none and `wait` allows it. Events are read with [`DataRing::next_event`].
    ///
    /// # Errors
    ///
    /// Only permanent errors: a ring or a memory that the kernel does not know.
    pub fn turn(&mut self, wait: Wait) -> io::Result<()> {
        self.arm_starved();
        // The remaining receives are armed after these.
        let wait = if self.may_arm_starved() { Wait::No } else { wait };
        if !self.accept_failed {
            self.arm_accepts();
        }
        if !self.doorbell_armed {
            self.arm_doorbell();
        }
        self.kernel.turn(wait, &mut self.buffers, &mut self.completions)
    }

    /// Hands the queued operations to the kernel at once, ahead of those that are queued later in this turn.
    pub fn submit_queued(&mut self) {
        if let Some(uring) = self.kernel.uring() {
            // After an error they stay queued, and the next turn reports it.
            let _ = uring.submit();
        }
    }

    /// Arms receives that found no buffer. It arms as many as there are buffers, since each takes one
    /// at once if its client has sent data, and fails again if there is none.
    fn arm_starved(&mut self) {
        let mut room = self.buffers.free_count();
        while room > 0
            && let Some(id) = self.starved.pop_front()
        {
            let Some(connection) = self.connections.get(id) else { continue };
            if connection.receiving != Receiving::Starved {
                continue;
            }
            connection.receiving = Receiving::Paused;
            if connection.wants_input && !connection.closing {
                self.arm(id);
                room -= 1;
            }
        }
    }

    /// Whether the next turn can arm receives that found no buffer.
    fn may_arm_starved(&self) -> bool {
        !self.starved.is_empty() && self.buffers.free_count() > 0
    }

    /// Whether [`DataRing::next_event`] may have one before the next turn.
    #[must_use]
    pub fn has_events(&self) -> bool {
        !self.completions.is_empty()
    }

    /// Whether a turn without waiting would find work. Costs no system call.
    #[must_use]
    pub fn has_work(&mut self) -> bool {
        !self.completions.is_empty() || self.kernel.has_work() || self.may_arm_starved()
    }

    /// An event descriptor that becomes readable when the kernel has completions or work for this
    /// ring, for an owner that sleeps outside [`DataRing::turn`]. It may stay silent until
    /// [`DataRing::notify`] turns it on.
    ///
    /// # Errors
    ///
    /// When the process has no descriptor left.
    pub fn activity(&mut self) -> io::Result<OwnedFd> {
        self.kernel.activity()
    }

    /// Turns the [activity](DataRing::activity) descriptor on or off.
    pub fn notify(&mut self, on: bool) {
        match self.kernel.uring() {
            Some(uring) if on => uring.completion().enable_eventfd(),
            Some(uring) => uring.completion().disable_eventfd(),
            None => {}
        }
    }

    /// The bytes of an event.
    ///
    /// # Panics
    ///
    /// When the event belongs to another ring.
    #[must_use]
    pub fn bytes(&self, received: &Received) -> &[u8] {
        self.buffers.bytes(&received.lent)
    }

    /// The bytes of the [`Event::Received`]s that are still to come out, oldest first.
    #[expect(unsafe_code, reason = "memory is shared with the kernel")]
    pub fn peek_received(&self) -> impl Iterator<Item = &[u8]> {
        self.completions.iter().filter_map(|entry| {
            let (buffer, len) = (entry.buffer?, u32::try_from(entry.result).ok()?);
            // SAFETY: a buffer can only be recycled after its completion has left this queue.
            Some(unsafe { self.buffers.filled(buffer, len) })
        })
    }

    /// Gives the buffer of an event back.
    ///
    /// # Panics
    ///
    /// When the event belongs to another ring.
    pub fn recycle(&mut self, received: Received) {
        self.buffers.recycle(received.lent);
    }

    /// The next event of the latest turn, oldest first.
    pub fn next_event(&mut self) -> Option<Event> {
        while let Some(entry) = self.completions.pop_front() {
            if let Some(event) = self.take(&entry) {
                return Some(event);
            }
        }
        None
    }

    /// Translates one completion into an event; most have none.
    fn take(&mut self, entry: &Completion) -> Option<Event> {
        let data = entry.user_data;
        #[expect(clippy::cast_possible_truncation, reason = "takes the fields apart")]
        let id =
            ConnectionId { slot: (data >> 32) as u32, generation: (data >> 8) as u32 & 0xff_ffff };
        match data & 0xff {
            operation if operation == Operation::Accept as u64 => self.on_accept(id.slot(), entry),
            operation if operation == Operation::Receive as u64 => self.on_receive(id, entry),
            operation if operation == Operation::Send as u64 => self.on_send(id, entry),
            operation if operation == Operation::Doorbell as u64 => {
                self.doorbell_armed = entry.has_more;
                None
            }
            operation if operation == Operation::Other as u64 => None,
            operation if operation == Operation::Foreign as u64 => {
                self.foreign_count -= 1;
                let token = data >> OPERATION_BITS;
                Some(Event::Completed(Completed { token, result: entry.result }))
            }
            operation if operation == Operation::Watch as u64 => {
                self.watched.remove(&id.slot);
                Some(Event::Ready(id.slot))
            }
            _ => self.on_operation_over(id),
        }
    }

    #[expect(unsafe_code, reason = "the kernel hands out a descriptor by its number")]
    fn on_accept(&mut self, listener: usize, entry: &Completion) -> Option<Event> {
        if !entry.has_more {
            self.listeners[listener].is_accepting = false;
        }
        match entry.result {
            result if result >= 0 => {
                // SAFETY: the kernel has just made this descriptor for us; so nothing else owns it.
                let socket = unsafe { OwnedFd::from_raw_fd(result) };
                Some(Event::Accepted { socket, listener })
            }
            error if error == -libc::ECANCELED => None,
            error => {
                self.accept_failed = true;
                Some(Event::AcceptFailed(io::Error::from_raw_os_error(-error)))
            }
        }
    }

    fn on_receive(&mut self, id: ConnectionId, entry: &Completion) -> Option<Event> {
        let Completion { result, buffer, has_more, .. } = *entry;
        let mut received = buffer.map(|buffer| {
            let len = u32::try_from(result).unwrap_or(0);
            Received { connection: id, lent: self.buffers.take(buffer, len) }
        });
        if result < 0
            && let Some(unused) = received.take()
        {
            // If the kernel names a buffer with an error, the buffer is empty.
            self.recycle(unused);
        }
        let connection = self.connections.get(id).expect("a slot outlives its operations");
        let closing = connection.closing;
        if !has_more {
            connection.operations -= 1;
            connection.receiving = match result {
                _ if result == -libc::ENOBUFS => Receiving::Starved,
                _ if result == -libc::ECANCELED || result > 0 => Receiving::Paused,
                _ if result == -libc::EINTR || result == -libc::EAGAIN => Receiving::Starved,
                _ if result == -libc::ENOMEM => Receiving::Starved,
                _ => Receiving::Ended,
            };
            match connection.receiving {
                Receiving::Starved => self.starved.push_back(id),
                Receiving::Paused if connection.wants_input && !closing => self.arm(id),
                Receiving::Ended if !closing => return Some(Event::Ended(id)),
                _ => {}
            }
        }
        if closing {
            if let Some(received) = received {
                self.recycle(received);
            }
            return self.free_if_over(id);
        }
        received.map(Event::Received)
    }

    fn on_operation_over(&mut self, id: ConnectionId) -> Option<Event> {
        let connection = self.connections.get(id).expect("a slot outlives its operations");
        connection.operations -= 1;
        if connection.closing { self.free_if_over(id) } else { None }
    }

    fn free_if_over(&mut self, id: ConnectionId) -> Option<Event> {
        let connection = self.connections.get(id).expect("a slot outlives its operations");
        if connection.operations > 0 {
            return None;
        }
        drop(self.connections.remove(id));
        Some(Event::Closed(id))
    }

    fn arm(&mut self, id: ConnectionId) {
        let Some(connection) = self.connections.get(id) else { return };
        assert_eq!(connection.receiving, Receiving::Paused);
        connection.receiving = Receiving::Armed;
        connection.operations += 1;
        let socket = connection.socket.as_raw_fd();
        self.push(Request::Receive(socket), Operation::Receive, id);
    }

    fn cancel_receive(&mut self, id: ConnectionId) {
        let Some(connection) = self.connections.get(id) else { return };
        connection.operations += 1;
        let target = user_data(Operation::Receive, id);
        self.push(Request::Cancel(target), Operation::Cancel, id);
    }

    fn arm_accepts(&mut self) {
        for number in 0..self.listeners.len() {
            let listener = &mut self.listeners[number];
            let Some(socket) = listener.socket.as_ref().filter(|_| !listener.is_accepting) else {
                continue;
            };
            let accept = Request::Accept(socket.as_raw_fd());
            listener.is_accepting = true;
            self.push(accept, Operation::Accept, listener_id(number));
        }
    }

    fn arm_doorbell(&mut self) {
        let read = Request::ReadCount(self.doorbell.descriptor(), &raw mut *self.doorbell_count);
        self.doorbell_armed = true;
        self.push(read, Operation::Doorbell, NOBODY);
    }

    #[inline]
    #[expect(unsafe_code, reason = "the kernel is handed pointers")]
    fn push(&mut self, request: Request, operation: Operation, id: ConnectionId) {
        let Self { kernel, buffers, completions, .. } = self;
        // SAFETY: everything that the request points to outlives its completion: sockets and bytes
        // being sent belong to a slot that is kept until then, the doorbell's word and descriptor
        // to the ring, and the ring is dropped (which ends all operations) before either.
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
        let bell = user_data(Operation::Doorbell, NOBODY);
        self.push(Request::Cancel(bell), Operation::Other, NOBODY);
        // Bounded: the kernel ends the remaining operations when the ring is closed.
        for _ in 0..1_000 {
            let is_accepting = self.listeners.iter().any(|listener| listener.is_accepting);
            let done = self.connections.ids().is_empty() && !is_accepting && !self.doorbell_armed;
            let is_quiet = self.foreign_count == 0 && self.watched.is_empty();
            if (done && is_quiet) || self.turn_over() {
                break;
            }
        }
    }
}

impl DataRing {
    /// One turn while the ring is dropped. Returns whether it failed.
    fn turn_over(&mut self) -> bool {
        let wait = Wait::AtMost(Duration::from_millis(1));
        if self.kernel.turn(wait, &mut self.buffers, &mut self.completions).is_err() {
            return true;
        }
        while let Some(event) = self.next_event() {
            if let Event::Received(received) = event {
                self.recycle(received);
            }
        }
        false
    }
}

#[cfg(test)]
#[expect(unsafe_code, reason = "the tests hand the ring operations of their own")]
mod tests;
