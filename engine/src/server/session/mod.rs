//! Hosts the [sessions](gridkv_core::session) of a core: adds what depends on sockets, tasks and
//! telemetry.

mod blocked;
mod details;
mod host;
mod observer;
mod redirect;
pub(super) mod wait;

use std::time::Instant;

use self::wait::Waiting;
use crate::runtime::sockets::tls::TlsConnection;
use crate::server::commands::scope::Liveness;
use crate::server::connection::return_path::SocketPath;
use crate::server::state::ServerState;

pub(crate) use gridkv_core::session::{Pause, ReplyMode};

pub(crate) use self::blocked::unblock_if_closing;
pub(crate) use self::details::{ClientDetails, new_client};

pub(crate) type Session = gridkv_core::session::Session<ServerState>;
pub(crate) type Client = gridkv_core::session::Client<ServerState>;
pub(crate) type ClientProfile = gridkv_core::session::ClientProfile<ServerState>;
pub(crate) type Phase = gridkv_core::session::Phase<Instant>;

/// The socket and scheduling state of one client connection.
pub(crate) struct Transport {
    pub(super) tls: Option<Box<TlsConnection>>,
    pub(super) liveness: Liveness,
    /// Short direct reads that remain before the connection returns to buffered receives.
    pub(super) direct_reads_left: u8,
    /// Membership in the server's `flush_queue`, `ready` and `stalled` lists.
    pub(super) is_in_flush_queue: bool,
    pub(super) is_ready: bool,
    pub(super) is_stalled: bool,
    /// True if the session received pushes in this iteration.
    pub(super) is_notified: bool,
    /// Bytes of unread replies that the core has accounted to this session.
    pub(super) charged_bytes: usize,
    /// Set while it counts as unauthenticated, and the input bytes accounted as such.
    pub(super) is_pre_auth: bool,
    pub(super) pre_auth_bytes: usize,
    /// Bytes of the output being sent that the kernel had not accepted at the last check.
    pub(super) unsent_bytes: usize,
    /// The time when unsent replies last made progress.
    pub(super) output_progress_at: Instant,
    /// `None` with TLS, whose state belongs to this core.
    pub(super) return_path: Option<SocketPath>,
    /// The earliest time for another attempt to move.
    pub(super) next_move_at: Instant,
    /// After a move, no blocking command causes another one before this time.
    pub(super) settled_at: Instant,
    /// The reply for which short output is held back.
    pub(super) corked_until: Option<u64>,
    waiting: Option<Box<Waiting>>,
}

impl Transport {
    pub(super) fn new(tls: Option<Box<TlsConnection>>, now: Instant) -> Self {
        Self {
            tls,
            liveness: Liveness::default(),
            direct_reads_left: 0,
            is_in_flush_queue: false,
            is_ready: false,
            is_stalled: false,
            is_notified: false,
            charged_bytes: 0,
            is_pre_auth: false,
            pre_auth_bytes: 0,
            unsent_bytes: 0,
            output_progress_at: now,
            return_path: None,
            next_move_at: now,
            settled_at: now,
            corked_until: None,
            waiting: None,
        }
    }
}

/// Returns the time since which the client has neither read nor sent anything. Sending counts
/// because a pipelining client may read no replies until it has sent everything.
pub(super) fn inactive_since(session: &Session) -> Instant {
    session.transport.output_progress_at.max(session.client.active_at)
}

/// Requests a wake-up if anything waits behind a reply that another core may send.
#[inline]
pub(super) fn await_return_path(session: &mut Session, state: &ServerState) {
    let is_interrupted = session.is_paused || session.is_closing();
    if let Some(path) = &mut session.transport.return_path
        && let Some((sequence, _)) = path.lent_for
        && (session.replies.next_sequence() > sequence + 1 || is_interrupted)
    {
        path.request_wakeup(state.port());
    }
}
