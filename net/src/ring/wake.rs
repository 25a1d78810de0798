//! Wakes another core by posting a completion to its ring (`IORING_OP_MSG_RING`).
//!
//! The message is submitted with the rest of the iteration, so it needs no system call of its own,
//! and the other core has no eventfd to read. The eventfd remains for `epoll`, for a core that
//! sleeps outside its ring, and for a message that fails.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use io_uring::opcode::MsgRingData;
use io_uring::squeue::Flags;
use io_uring::types::Fd;

use super::kernel::Kernel;
use super::{ConnectionId, DataRing, Doorbell, NO_CONNECTION, Operation, user_data};

/// The other rings of the process.
#[derive(Default)]
pub(super) struct Siblings {
    doorbells: Vec<Arc<Doorbell>>,
    /// The descriptor through which they reach this ring, unless it uses `epoll`.
    own_ring: Option<Arc<OwnedFd>>,
    /// Keeps the targets of queued messages open.
    targets: Vec<Arc<OwnedFd>>,
}

impl Siblings {
    pub(super) fn new(kernel: &mut Kernel, doorbell: &Doorbell) -> io::Result<Self> {
        let Some(uring) = kernel.uring() else { return Ok(Self::default()) };
        // SAFETY: the io_uring owns the descriptor, and is borrowed for longer.
        let descriptor = unsafe { BorrowedFd::borrow_raw(uring.as_raw_fd()) };
        let own_ring = Arc::new(descriptor.try_clone_to_owned()?);
        doorbell.attach_ring(&own_ring);
        Ok(Self { own_ring: Some(own_ring), ..Self::default() })
    }

    pub(super) fn on_failure(&self, index: usize) {
        self.doorbells[index].signal();
    }

    /// Releases the targets once the kernel has taken all messages.
    pub(super) fn release_targets(&mut self, kernel: &mut Kernel) {
        if !self.targets.is_empty() && kernel.uring().is_some_and(|it| it.submission().is_empty()) {
            self.targets.clear();
        }
    }
}

impl DataRing {
    /// Sets the doorbells that [`DataRing::wake`] refers to by index.
    pub fn set_siblings(&mut self, doorbells: Vec<Arc<Doorbell>>) {
        self.siblings.doorbells = doorbells;
    }

    /// Like [`Doorbell::ring`], but takes effect only with the next [`DataRing::tick`].
    ///
    /// # Panics
    ///
    /// Panics if there is no sibling with this index.
    pub fn wake(&mut self, index: usize) {
        let doorbell = &self.siblings.doorbells[index];
        if self.siblings.own_ring.is_none() {
            return doorbell.ring();
        }
        let Some(target) = doorbell.ring_or_claim() else { return };
        let ignored = user_data(Operation::Ignored, NO_CONNECTION);
        let id = ConnectionId { slot: index as u32, generation: 0 };
        let entry = MsgRingData::new(Fd(target.as_raw_fd()), 0, ignored, None).build();
        let entry = entry.flags(Flags::SKIP_SUCCESS).user_data(user_data(Operation::Wake, id));
        self.siblings.targets.push(target);
        // SAFETY: the entry refers to no memory, and its descriptor stays open until it is submitted.
        unsafe { self.kernel.push_entry(&entry, &mut self.completions) };
    }
}
