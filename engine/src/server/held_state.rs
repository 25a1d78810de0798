//! The work that a session has accepted but not started, which `session::order` and `session::split` drive.

use std::collections::VecDeque;

use gridkv_core::account::ChargeGuard;
use gridkv_core::exec::request::RequestHeader;
use gridkv_core::machine::write_order::HeldQueue;
use gridkv_core::pubsub::TopicKind;
use gridkv_core::transaction::split::Split;

/// The held work of one session. Messages have their own queue because they also wait for earlier
/// announcements, which would otherwise start one at a time.
#[derive(Default)]
pub(super) struct Held {
    pub(super) requests: HeldQueue<HeldRequest>,
    pub(super) messages: VecDeque<HeldMessage>,
    /// The replies below this sequence number are known to be complete.
    pub(super) complete_before: u64,
}

pub(super) struct HeldRequest {
    pub(super) header: RequestHeader,
    pub(super) args: Vec<Vec<u8>>,
    /// The reply of which it is a part.
    pub(super) sequence: u64,
    /// It follows the data writes below this number.
    pub(super) writes_end: usize,
    pub(super) _charge: ChargeGuard,
}

pub(super) struct HeldMessage {
    pub(super) kind: TopicKind,
    pub(super) channel: Vec<u8>,
    pub(super) payload: Vec<u8>,
    /// The reply to `PUBLISH`, or `None` for a message of a transaction.
    pub(super) sequence: Option<u64>,
    /// It follows the data writes below this number.
    pub(super) writes_end: usize,
    pub(super) _charge: ChargeGuard,
}

/// A transaction that runs in parts.
pub(super) struct RunningSplit {
    pub(super) split: Split,
    /// The version of the users under which `EXEC` was authorized.
    pub(super) users_version: u64,
    /// Accounts for the memory of the requests.
    pub(super) _charge: ChargeGuard,
}
