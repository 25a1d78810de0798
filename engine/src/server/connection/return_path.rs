//! Lets the core that owns a key reply directly to a client of another core (direct server return).
//!
//! A request that is not pipelined would otherwise wake the client's core a second time, only to
//! send the reply. That core instead learns of the reply whenever it wakes up next.
//!
//! # Invariants
//!
//! - Only one core writes to a socket at a time. A path is lent only while the connection has no
//!   other output, and later replies queue behind the forwarded one until its batch has returned.
//! - If anything waits behind that reply, its batch wakes the core.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use gridkv_core::machine::core_forwarding::ReturnPath;
use gridkv_net::ring::RemoteSender;

use crate::runtime::mailbox::Port;

/// The part that the other core uses. The mailbox orders all accesses.
struct Shared {
    sender: RemoteSender,
    epoch: Instant,
    sent_bytes: AtomicUsize,
    /// The time of the send, in nanoseconds since `epoch`.
    sent_at: AtomicU64,
}

impl ReturnPath for Shared {
    fn send(&self, reply: &[u8]) -> bool {
        let len = self.sender.send(reply);
        self.sent_bytes.store(len, Ordering::Relaxed);
        self.sent_at.store(self.epoch.elapsed().as_nanos() as u64, Ordering::Relaxed);
        len == reply.len()
    }
}

/// The return path of one connection.
pub(crate) struct SocketPath {
    shared: Arc<Shared>,
    /// The sequence number of the reply for which the path is lent, and the start of its request.
    pub(crate) lent_for: Option<(u64, Instant)>,
    is_blocking_client: bool,
}

impl SocketPath {
    pub(crate) fn new(sender: RemoteSender, epoch: Instant) -> Self {
        let shared = Shared { sender, epoch, sent_bytes: 0.into(), sent_at: 0.into() };
        Self { shared: Arc::new(shared), lent_for: None, is_blocking_client: false }
    }

    pub(crate) fn lend(&mut self, sequence: u64, now: Instant) -> Arc<dyn ReturnPath> {
        self.lent_for = Some((sequence, now));
        self.shared.sent_bytes.store(0, Ordering::Relaxed);
        Arc::<Shared>::clone(&self.shared)
    }

    /// Asks to be woken by the reply for which the path is lent.
    pub(crate) fn request_wakeup(&mut self, port: &Port) {
        if !std::mem::replace(&mut self.is_blocking_client, true) {
            port.blocked_client_count.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// Ends the loan. Returns how many bytes the other core has sent and when, unless there were none.
    pub(crate) fn reclaim(&mut self, port: &Port) -> Option<(usize, Instant)> {
        self.lent_for = None;
        if std::mem::take(&mut self.is_blocking_client) {
            port.blocked_client_count.fetch_sub(1, Ordering::Relaxed);
        }
        let Shared { epoch, sent_bytes, sent_at, .. } = &*self.shared;
        let len = sent_bytes.load(Ordering::Relaxed);
        (len > 0).then(|| (len, *epoch + Duration::from_nanos(sent_at.load(Ordering::Relaxed))))
    }
}
