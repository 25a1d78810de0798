//! Wakes a core from other threads.
//!
//! A core sleeps in its io_uring. A thread that works for one of its stores writes to an eventfd, which the core
//! reads through its port: so the end of the thread's work is an event as the end of any disk operation.

use std::collections::VecDeque;
use std::io;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;

use rustix::event::EventfdFlags;

use super::port::{Inbox, IoPort, Work};
use super::zeroed;

/// The core's end.
#[derive(Debug)]
pub struct Bell {
    port: IoPort,
    inbox: Inbox,
    descriptor: Rc<OwnedFd>,
    is_armed: bool,
}

/// The end for other threads.
#[derive(Clone, Debug)]
pub struct BellRope(Arc<OwnedFd>);

impl Bell {
    /// A bell for the core that runs this port's operations.
    ///
    /// # Errors
    ///
    /// When the process has no descriptor left.
    pub fn new(port: &IoPort) -> io::Result<(Self, BellRope)> {
        // Without NONBLOCK, so that the kernel waits for a ring instead of failing the read.
        let descriptor = rustix::event::eventfd(0, EventfdFlags::CLOEXEC)?;
        let rope = BellRope(port.bell().map_or_else(|| descriptor.try_clone().map(Arc::new), Ok)?);
        // The bell of a port with threads wakes the core itself: a read would keep one of them for ever.
        let is_armed = port.bell().is_some();
        let inbox = Inbox::new(VecDeque::new().into());
        let descriptor = Rc::new(descriptor);
        Ok((Self { port: port.clone(), inbox, descriptor, is_armed }, rope))
    }

    /// Lets the next ring wake the core; one since the last call does so at once.
    pub fn arm(&mut self) {
        if self.inbox.borrow_mut().drain(..).next().is_some() {
            self.is_armed = false;
        }
        if !self.is_armed {
            self.is_armed = true;
            let descriptor = Rc::clone(&self.descriptor);
            let work = Work::Read { descriptor, offset: 0, buffer: zeroed(size_of::<u64>()) };
            self.port.start(&self.inbox, 0, work);
        }
    }
}

impl BellRope {
    /// Wakes the core.
    pub fn ring(&self) {
        // It fails only while the core has 2^64 rings to hear of.
        let _ = rustix::io::write(&*self.0, &1_u64.to_ne_bytes());
    }
}
