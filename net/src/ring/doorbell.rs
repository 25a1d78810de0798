//! Lets other threads wake a core that sleeps in its data ring.
//!
//! A thread calls [`Doorbell::ring`] after posting to a core's mailbox. This costs a fence and a
//! load while the core is awake, and a system call only while it sleeps.
//!
//! # Why no wake-up is lost
//!
//! The core marks itself as asleep and *then* checks its mailbox once more. The sender fills the
//! mailbox and *then* checks whether the core is asleep. With a sequentially consistent fence
//! between the two steps on both sides, at least one side sees the other's store, as in Dekker's
//! algorithm.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::atomic::{AtomicU8, Ordering, fence};
use std::sync::{Arc, OnceLock, Weak};

use rustix::event::{EventfdFlags, eventfd};

/// The states of a core.
const AWAKE: u8 = 0;
const ASLEEP: u8 = 1;
const ASLEEP_IN_RING: u8 = 2;

/// A core's doorbell, shared by all threads that can wake the core.
#[derive(Debug)]
pub struct Doorbell {
    state: AtomicU8,
    event: OwnedFd,
    /// The core's io_uring, for as long as it exists.
    ring: OnceLock<Weak<OwnedFd>>,
}

impl Doorbell {
    /// Creates a doorbell for a core that is awake.
    ///
    /// # Errors
    ///
    /// Fails if the process has run out of file descriptors.
    pub fn new() -> io::Result<Self> {
        let event = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Self { state: AtomicU8::new(AWAKE), event, ring: OnceLock::new() })
    }

    /// Wakes the core if it is asleep. Call this after posting the work.
    #[inline]
    pub fn ring(&self) {
        if self.claim() != AWAKE {
            self.signal();
        }
    }

    /// Like [`Doorbell::ring`], but if the core sleeps in an io_uring, returns that ring instead.
    /// The caller must then wake it.
    pub(super) fn ring_or_claim(&self) -> Option<Arc<OwnedFd>> {
        let ring = match self.claim() {
            AWAKE => return None,
            ASLEEP_IN_RING => self.ring.get().and_then(Weak::upgrade),
            _ => None,
        };
        if ring.is_none() {
            self.signal();
        }
        ring
    }

    /// Marks the core as awake and returns its previous state, so that only one sender wakes it.
    #[inline]
    fn claim(&self) -> u8 {
        fence(Ordering::SeqCst);
        if self.state.load(Ordering::Relaxed) == AWAKE {
            return AWAKE;
        }
        self.state.swap(AWAKE, Ordering::AcqRel)
    }

    pub(super) fn signal(&self) {
        // This fails only if the counter is full, in which case the core is being woken anyway.
        let _ = rustix::io::write(&self.event, &1_u64.to_ne_bytes());
    }

    /// Registers the core's io_uring. If that is replaced later, senders use the eventfd.
    pub(super) fn attach_ring(&self, ring: &Arc<OwnedFd>) {
        self.ring.get_or_init(|| Arc::downgrade(ring));
    }

    /// Marks the core as asleep. The core must check for work once more after this call.
    #[inline]
    pub fn mark_asleep(&self) {
        self.state.store(ASLEEP, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    /// Like [`Doorbell::mark_asleep`], for a core that will sleep in
    /// [`DataRing::tick`](super::DataRing::tick), where other rings can wake it more cheaply.
    #[inline]
    pub fn mark_asleep_in_ring(&self) {
        self.state.store(ASLEEP_IN_RING, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    /// Marks the core as awake.
    #[inline]
    pub fn mark_awake(&self) {
        self.state.store(AWAKE, Ordering::Relaxed);
    }

    /// Returns a descriptor for a core that sleeps outside its ring. It is readable from the moment
    /// the doorbell rings until the ring has consumed the signal.
    ///
    /// # Errors
    ///
    /// Fails if the process has run out of file descriptors.
    pub fn try_clone_fd(&self) -> io::Result<OwnedFd> {
        self.event.try_clone()
    }

    pub(super) fn descriptor(&self) -> RawFd {
        self.event.as_raw_fd()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    use super::*;

    fn take_signal(bell: &Doorbell) -> bool {
        rustix::io::read(&bell.event, &mut [0; 8]).is_ok()
    }

    #[test]
    fn core_that_is_awake_costs_no_write() {
        let bell = Doorbell::new().unwrap();
        bell.ring();
        assert!(!take_signal(&bell));
    }

    #[test]
    fn sleeping_core_is_woken_once() {
        let bell = Doorbell::new().unwrap();
        bell.mark_asleep();
        bell.ring();
        bell.ring();
        assert!(take_signal(&bell));
        assert!(!take_signal(&bell));
    }

    #[test]
    fn no_wake_up_is_lost_between_two_threads() {
        // Send one message at a time, and let the reader sleep whenever it finds none. A lost
        // wake-up would block it in `poll`, which the timeout turns into a failure.
        const MESSAGES: u64 = 20_000;
        let bell = Doorbell::new().unwrap();
        let sent = AtomicU64::new(0);
        let seen = AtomicU64::new(0);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for message in 1..=MESSAGES {
                    sent.store(message, Ordering::Release);
                    bell.ring();
                    while seen.load(Ordering::Acquire) < message {
                        std::hint::spin_loop();
                    }
                }
            });
            while seen.load(Ordering::Relaxed) < MESSAGES {
                bell.mark_asleep();
                if sent.load(Ordering::Acquire) == seen.load(Ordering::Relaxed) {
                    let mut fds = [PollFd::new(&bell.event, PollFlags::IN)];
                    let timeout = Timespec { tv_sec: 20, tv_nsec: 0 };
                    assert_eq!(poll(&mut fds, Some(&timeout)).unwrap(), 1, "a wake-up was lost");
                }
                bell.mark_awake();
                take_signal(&bell);
                seen.store(sent.load(Ordering::Acquire), Ordering::Release);
            }
        });
    }
}
