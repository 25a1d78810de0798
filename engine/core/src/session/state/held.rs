//! The work that a session has accepted but not started, which `order` and `split` drive.

use std::collections::VecDeque;

use crate::account::ChargeGuard;
use crate::exec::request::RequestHeader;
use crate::exec::transaction::Transaction;
use crate::machine::write_order::HeldQueue;
use crate::pubsub::TopicKind;
use crate::transaction::split::Split;

/// The held work of one session. Messages have their own queue because they also wait for earlier
/// announcements, which would otherwise start one at a time.
#[derive(Default)]
pub(in crate::session) struct Held {
    pub(in crate::session) requests: HeldQueue<HeldRequest>,
    pub(in crate::session) messages: VecDeque<HeldMessage>,
    /// The replies below this sequence number are known to be complete.
    pub(in crate::session) complete_before: u64,
}

pub(in crate::session) struct HeldRequest {
    pub(in crate::session) header: RequestHeader,
    pub(in crate::session) args: Vec<Vec<u8>>,
    /// The reply of which it is a part.
    pub(in crate::session) sequence: u64,
    /// It follows the data writes below this number.
    pub(in crate::session) writes_end: usize,
    pub(in crate::session) _charge: ChargeGuard,
}

pub(in crate::session) struct HeldMessage {
    pub(in crate::session) kind: TopicKind,
    pub(in crate::session) channel: Vec<u8>,
    pub(in crate::session) payload: Vec<u8>,
    /// The reply to `PUBLISH`, or `None` for a message of a transaction.
    pub(in crate::session) sequence: Option<u64>,
    /// It follows the data writes below this number.
    pub(in crate::session) writes_end: usize,
    pub(in crate::session) _charge: ChargeGuard,
}

/// A transaction that runs in parts.
pub(in crate::session) struct RunningSplit {
    pub(in crate::session) split: Split,
    /// The version of the users under which `EXEC` was authorized.
    pub(in crate::session) users_version: u64,
    /// Accounts for the memory of the requests.
    pub(in crate::session) _charge: ChargeGuard,
    /// The part that is changing subscriptions, if there is one.
    pub(in crate::session) subscription: Option<QueuedSubscription>,
}

/// A part of a transaction that changes subscriptions, in steps.
pub(in crate::session) struct QueuedSubscription {
    /// The number of the part.
    pub(in crate::session) number: usize,
    pub(in crate::session) request: Transaction,
    /// The position of its next name, or `None` while it waits for the other nodes.
    pub(in crate::session) next: Option<usize>,
    pub(in crate::session) reply: Vec<u8>,
}
