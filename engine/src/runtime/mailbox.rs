//! A core's mailbox, which carries everything that reaches it from other threads: API calls,
//! requests and replies of other cores, and sockets.
//!
//! A mailbox is a channel and a doorbell. A full mailbox applies backpressure: API callers
//! wait, and a core holds its batch and stops reading the connections that the requests came from.
//!
//! Senders enforce the capacity, because crossbeam's bounded channel spins in `try_recv` while a send
//! is incomplete. A core that had preempted the sender would spin for its whole time slice. The
//! unbounded channel yields the CPU instead.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering, fence};

use crossbeam_channel::{Receiver, Sender, TrySendError};
use event_listener::{Event, EventListener};
use gridkv_core::error::Error;
use gridkv_core::exec::job::Job;
use gridkv_core::machine::core_forwarding::Mail;
use gridkv_net::ring::Doorbell;

use super::calls::group::Submission;
use super::state::{CoreMetrics, CoreState};

/// Capacity of a mailbox, which each concurrent sender may exceed by one. A message between cores
/// carries an entire batch.
const CAPACITY: usize = 1_024;

/// Work for a core, from any thread with a handle.
pub(crate) type Call<T = CoreState> = Box<dyn FnOnce(&mut T) + Send>;

/// A part of a core on which a [`Call`] can run.
pub(crate) trait CallTarget {
    /// Wraps `call` in the message that makes a core run it.
    fn message(call: Call<Self>) -> Message;
}

impl CallTarget for CoreState {
    fn message(call: Call) -> Message {
        Message::Call(call)
    }
}

impl CallTarget for CoreMetrics {
    fn message(call: Call<Self>) -> Message {
        Message::Metrics(call)
    }
}

/// A message to a core.
pub(crate) enum Message {
    /// A job to run, which sends its own result.
    Job(Box<dyn Job>),
    /// Typed calls. Enqueued ones do not wake a core that is collecting a batch.
    Calls(Submission),
    /// A closure to run.
    Call(Call),
    /// Requests, replies or transaction steps from another core.
    Mail(Mail),
    /// Runs a closure on the core's current statistics.
    Metrics(Call<CoreMetrics>),
    /// A message whose type only the plugin knows.
    #[cfg_attr(not(feature = "node"), expect(dead_code, reason = "only a plugin uses it"))]
    Plugin(Box<dyn Any + Send>),
    /// The core with this index has stopped and will not reply to outstanding requests.
    CoreStopped(usize),
    /// Shut down: close the clients once their replies are sent, then leave the event loop.
    Stop,
}

/// The sending end of a core's mailbox.
pub(crate) struct Port {
    sender: Sender<Message>,
    /// Used to drop messages that will never be received, and with them their reply channels.
    receiver: Receiver<Message>,
    doorbell: Arc<Doorbell>,
    /// Notified when a full mailbox has free capacity again.
    capacity_freed: Event,
    /// The number of the core's clients that wait behind a request with a return path. The core
    /// raises it before it checks its mailbox and sleeps, and a sender reads it after posting.
    pub(crate) blocked_client_count: AtomicUsize,
    /// Set when the core continues a request that takes many steps. A shutdown waits while it recurs.
    pub(crate) has_progressed: AtomicBool,
    /// True while the core checks its mailbox at short intervals. The core resets it before its last
    /// check, and a sender reads it after posting.
    pub(super) is_collecting: AtomicBool,
    stopped: AtomicBool,
    drained: AtomicBool,
    closing: AtomicBool,
}

/// The receiving end of a core's mailbox.
pub(crate) type Mailbox = Receiver<Message>;

#[expect(clippy::result_large_err, reason = "boxing a batch would allocate for each message")]
impl Port {
    pub(crate) fn new(doorbell: Arc<Doorbell>) -> (Self, Mailbox) {
        let (sender, receiver) = crossbeam_channel::unbounded();
        let port = Self {
            sender,
            receiver: receiver.clone(),
            doorbell,
            capacity_freed: Event::new(),
            blocked_client_count: AtomicUsize::new(0),
            has_progressed: AtomicBool::new(false),
            is_collecting: AtomicBool::new(false),
            stopped: AtomicBool::new(false),
            drained: AtomicBool::new(false),
            closing: AtomicBool::new(false),
        };
        (port, receiver)
    }

    pub(crate) fn doorbell(&self) -> &Arc<Doorbell> {
        &self.doorbell
    }

    /// Posts a message without waiting. Returns it if the mailbox is full or its core has stopped.
    pub(crate) fn try_post(&self, message: Message) -> Result<(), TrySendError<Message>> {
        self.try_post_with(message, || self.doorbell.ring())
    }

    /// Returns true if a message can be posted without waiting.
    #[inline]
    pub(crate) fn has_capacity(&self) -> bool {
        !self.is_stopped() && self.sender.len() < CAPACITY
    }

    /// Posts enqueued writes, whose handle limits their number. They fail if the core has stopped.
    pub(crate) fn post_enqueued(&self, writes: Submission) {
        drop(self.send(Message::Calls(writes), || {
            fence(Ordering::SeqCst);
            if !self.is_collecting.load(Ordering::Relaxed) {
                self.doorbell.ring();
            }
        }));
    }

    fn try_post_with(
        &self,
        message: Message,
        ring_doorbell: impl FnOnce(),
    ) -> Result<(), TrySendError<Message>> {
        if self.is_stopped() {
            return Err(TrySendError::Disconnected(message));
        }
        if self.sender.len() >= CAPACITY {
            return Err(TrySendError::Full(message));
        }
        self.send(message, ring_doorbell)
    }

    /// Posts a message even if the mailbox is full. It is dropped if the core has stopped.
    pub(crate) fn post_now(&self, message: Message) {
        drop(self.send(message, || {
            self.doorbell.ring();
        }));
    }

    fn send(
        &self,
        message: Message,
        ring_doorbell: impl FnOnce(),
    ) -> Result<(), TrySendError<Message>> {
        self.sender.try_send(message)?;
        // Ringing includes a fence between the send above and the check below. See `set_stopped`.
        ring_doorbell();
        if self.is_stopped() {
            self.discard_messages();
        }
        Ok(())
    }

    /// Posts a batch from another core, or returns it if the mailbox is full. A batch for a stopped
    /// core is dropped, because all cores learn of the stop and abandon their requests to it.
    pub(crate) fn try_post_mail(&self, mail: Mail, ring_doorbell: impl FnOnce()) -> Option<Mail> {
        let is_answered = matches!(&mail, Mail::Replies(batch) if batch.is_answered);
        let ring_if_needed = || {
            fence(Ordering::SeqCst);
            if !is_answered || self.blocked_client_count.load(Ordering::Relaxed) > 0 {
                ring_doorbell();
            }
        };
        match self.try_post_with(Message::Mail(mail), ring_if_needed) {
            Err(TrySendError::Full(Message::Mail(mail))) => Some(mail),
            _ => None,
        }
    }

    /// Posts a message, waiting while the mailbox is full. Fails if the core has stopped.
    pub(crate) async fn post(&self, mut message: Message) -> Result<(), Error> {
        let mut listener: Option<EventListener> = None;
        loop {
            match self.try_post(message) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Disconnected(_)) => return Err(Error::Closed),
                Err(TrySendError::Full(returned)) => message = returned,
            }
            match listener.take() {
                // Register and then retry, so that capacity freed in between is not missed.
                None => listener = Some(self.capacity_freed.listen()),
                Some(listener) => listener.await,
            }
        }
    }

    /// Wakes the senders waiting for capacity, after the core has received messages.
    pub(crate) fn notify_capacity(&self) {
        self.capacity_freed.notify(usize::MAX);
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }

    /// Called when the core stops reading its mailbox. Later posts are rejected. Queued messages
    /// are dropped, which notifies their callers.
    ///
    /// A message posted concurrently is dropped either here or by its sender: the core first marks
    /// itself as stopped and *then* empties the mailbox, and the sender first posts and *then*
    /// checks the mark.
    pub(crate) fn set_stopped(&self) {
        self.stopped.store(true, Ordering::Release);
        fence(Ordering::SeqCst);
        self.discard_messages();
        self.notify_capacity();
    }

    fn discard_messages(&self) {
        while self.receiver.try_recv().is_ok() {}
    }

    /// Returns true if the core has sent all outstanding replies after being asked to stop.
    pub(crate) fn is_drained(&self) -> bool {
        self.drained.load(Ordering::Acquire)
    }

    pub(crate) fn set_drained(&self) {
        self.drained.store(true, Ordering::Release);
    }

    /// Returns true if the core has left its event loop and is finishing work in progress.
    pub(crate) fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Acquire)
    }

    pub(crate) fn set_closing(&self) {
        self.closing.store(true, Ordering::Release);
    }
}

/// Returns true if [`Port::try_post`] failed because the mailbox was full.
pub(crate) fn is_full(posted: &Result<(), TrySendError<Message>>) -> bool {
    matches!(posted, Err(TrySendError::Full(_)))
}
