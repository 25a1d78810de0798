//! Wakes a core from other threads.
//!
//! An idle core sleeps in its io_uring. A background thread of one of its stores writes to an
//! eventfd, which the core reads through its I/O port. The core therefore sees the completion of
//! background work in the same way as the completion of a disk operation.

use std::io;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;

use rustix::event::EventfdFlags;

use super::port::{Inbox, IoPort, Operation};
use super::zeroed;

/// The core's side of a wakeup channel.
#[derive(Debug)]
pub struct Wakeup {
    port: IoPort,
    inbox: Inbox,
    fd: Rc<OwnedFd>,
    /// True if a signal will wake the core.
    is_armed: bool,
}

/// The sending side of a wakeup channel, used by other threads.
#[derive(Clone, Debug)]
pub struct WakeupSender(Arc<OwnedFd>);

impl Wakeup {
    /// Creates a wakeup channel for the core that executes this port's operations.
    ///
    /// # Errors
    ///
    /// Fails if the process has run out of file descriptors.
    pub fn new(port: &IoPort) -> io::Result<(Self, WakeupSender)> {
        // No NONBLOCK, so that the kernel waits for a signal instead of failing the read.
        let fd = rustix::event::eventfd(0, EventfdFlags::CLOEXEC)?;
        let sender = match port.eventfd() {
            Some(eventfd) => WakeupSender(eventfd),
            None => WakeupSender(Arc::new(fd.try_clone()?)),
        };
        // A thread-backed port has its own eventfd, which wakes the core directly. Submitting a
        // read would block one of the port's threads indefinitely.
        let is_armed = port.eventfd().is_some();
        let fd = Rc::new(fd);
        Ok((Self { port: port.clone(), inbox: Inbox::default(), fd, is_armed }, sender))
    }

    /// Arms the channel so that the next signal wakes the core. A signal sent since the previous
    /// call wakes it immediately.
    pub fn arm(&mut self) {
        // A completed read has consumed a signal, so a new read is needed.
        if self.inbox.borrow_mut().drain(..).next().is_some() {
            self.is_armed = false;
        }
        if !self.is_armed {
            self.is_armed = true;
            let fd = Rc::clone(&self.fd);
            let work = Operation::Read { fd, offset: 0, buffer: zeroed(size_of::<u64>()) };
            self.port.start(&self.inbox, 0, work);
        }
    }
}

impl WakeupSender {
    /// Wakes the core.
    pub fn wake(&self) {
        // The write can fail only if the eventfd counter would overflow 64 bits.
        let _ = rustix::io::write(&*self.0, &1_u64.to_ne_bytes());
    }
}
