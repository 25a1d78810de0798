//! A core's mailbox, for everything that reaches it from other threads: calls, requests of other
//! cores and their answers, sockets.
//!
//! A mailbox is a bounded channel and a doorbell. If it is full, callers of the API wait for room,
//! and a core keeps its batch and stops reading the connections from which the requests came.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering, fence};

use crossbeam_channel::{Receiver, Sender, TrySendError};
use event_listener::Event;
use gridkv_core::error::Error;
use gridkv_core::forward::Mail;
use gridkv_core::job::Job;
use gridkv_net::ring::Doorbell;

use super::state::{CoreState, Snapshot};

/// Largest number of messages in a mailbox. A message between cores is a whole batch.
const MESSAGE_COUNT_MAX: usize = 1_024;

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

impl CallTarget for Snapshot {
    fn message(call: Call<Self>) -> Message {
        Message::Stats(call)
    }
}

/// What a core can find in its mailbox.
pub(crate) enum Message {
    /// Run this, and send its result.
    Job(Box<dyn Job>),
    /// Run this.
    Call(Call),
    /// Run this, which uses keys.
    Items(Call),
    /// Requests, answers or transactions of another core.
    Mail(Mail),
    /// Runs a closure on the core's current statistics.
    Stats(Call<Snapshot>),
    /// A message whose type only the plugin knows.
    #[cfg_attr(not(feature = "node"), expect(dead_code, reason = "only a plugin uses it"))]
    Plugin(Box<dyn Any + Send>),
    /// That core has stopped, and will not answer its requests.
    CoreStopped(usize),
    /// Stop: close the clients once their answers are out, then leave the loop.
    Stop,
}

/// The sending end of a core's mailbox.
pub(crate) struct Port {
    sender: Sender<Message>,
    /// Used to drop messages that will never be taken out: a bounded channel keeps its messages for
    /// as long as there is a sender, and with them the senders of their answers.
    receiver: Receiver<Message>,
    bell: Arc<Doorbell>,
    /// Notified when a full mailbox has room again.
    room: Event,
    stopped: AtomicBool,
    drained: AtomicBool,
    closing: AtomicBool,
}

/// The core's end of its mailbox.
pub(crate) struct Mailbox {
    pub(crate) receiver: Receiver<Message>,
}

impl Port {
    pub(crate) fn new(bell: Arc<Doorbell>) -> (Self, Mailbox) {
        let (sender, receiver) = crossbeam_channel::bounded(MESSAGE_COUNT_MAX);
        let port = Self {
            sender,
            receiver: receiver.clone(),
            bell,
            room: Event::new(),
            stopped: AtomicBool::new(false),
            drained: AtomicBool::new(false),
            closing: AtomicBool::new(false),
        };
        (port, Mailbox { receiver })
    }

    pub(crate) fn bell(&self) -> &Arc<Doorbell> {
        &self.bell
    }

    /// Posts a message if there is room.
    ///
    /// # Errors
    ///
    /// The message comes back when the mailbox is full or its core has stopped.
    pub(crate) fn try_post(&self, message: Message) -> Result<(), TrySendError<Message>> {
        if self.is_stopped() {
            return Err(TrySendError::Disconnected(message));
        }
        self.sender.try_send(message)?;
        // Rings with a fence between the sending above and the check below; see `set_stopped`.
        self.bell.ring();
        if self.is_stopped() {
            self.discard();
        }
        Ok(())
    }

    /// Posts a batch of another core, or returns it if there is no room. One for a core that has stopped is dropped:
    /// all cores are told, and give up their requests to it.
    pub(crate) fn offer(&self, mail: Mail) -> Option<Mail> {
        match self.try_post(Message::Mail(mail)) {
            Err(TrySendError::Full(Message::Mail(mail))) => Some(mail),
            _ => None,
        }
    }

    /// Posts a message, waiting for room.
    ///
    /// # Errors
    ///
    /// [`Error::Closed`] when the core has stopped.
    pub(crate) async fn post(&self, mut message: Message) -> Result<(), Error> {
        loop {
            match self.try_post(message) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Disconnected(_)) => return Err(Error::Closed),
                Err(TrySendError::Full(back)) => message = back,
            }
            // Listen first, then try again, so that room made in between is not missed.
            let room = self.room.listen();
            match self.try_post(message) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Disconnected(_)) => return Err(Error::Closed),
                Err(TrySendError::Full(back)) => message = back,
            }
            room.await;
        }
    }

    /// Wakes threads that wait for room, after the core has taken messages out.
    pub(crate) fn made_room(&self) {
        self.room.notify(usize::MAX);
    }

    /// Whether the core has left its loop.
    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }

    /// Called when the core stops reading its mailbox. Later posts are refused; earlier messages
    /// are dropped, which tells their callers.
    ///
    /// A message posted at the same time is dropped either here or by its sender: the core first
    /// marks itself as stopped and *then* empties the mailbox, and the sender first posts and
    /// *then* checks for the mark.
    pub(crate) fn set_stopped(&self) {
        self.stopped.store(true, Ordering::Release);
        fence(Ordering::SeqCst);
        self.discard();
        self.made_room();
    }

    fn discard(&self) {
        while self.receiver.try_recv().is_ok() {}
    }

    /// Whether the core, after it was told to stop, has sent its clients their replies.
    pub(crate) fn is_drained(&self) -> bool {
        self.drained.load(Ordering::Acquire)
    }

    pub(crate) fn set_drained(&self) {
        self.drained.store(true, Ordering::Release);
    }

    /// Whether the core has left its loop, and finishes the work in progress.
    pub(crate) fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Acquire)
    }

    pub(crate) fn set_closing(&self) {
        self.closing.store(true, Ordering::Release);
    }
}
