//! The data of sessions, without the logic that advances them.

pub(super) mod blocked;
pub(super) mod client;
pub(super) mod held;
pub(super) mod input;
pub(super) mod multi;

use std::collections::BTreeSet;

use gridkv_cluster::Token;

use self::blocked::BlockedClients;
use super::{HostTypes, ParsedBatch};
use crate::account::{ClientMemory, UnreadReplies};

/// The state that the sessions of one core share.
pub struct SessionContext<H: HostTypes> {
    /// Accounts for the memory that clients hold between requests, such as commands queued for
    /// `EXEC`.
    pub(super) client_memory: ClientMemory,
    /// Bytes of replies that clients have not read.
    pub unread: UnreadReplies,
    /// The clients of blocking commands.
    pub blocked: BlockedClients<H>,
    /// True while clients wait for the [lease](gridkv_cluster::user_lease) on the users.
    pub awaits_users: bool,
    /// The address and token of the first key in the current input, if it was hashed for a prefetch.
    pub known_token: Option<(usize, Token)>,
    /// Buffer for the requests that are parsed together.
    pub(super) batch: ParsedBatch,
    /// Buffer for the stored keys of a batch on the fast path.
    pub(super) key_buffer: Vec<u8>,
}

impl<H: HostTypes> SessionContext<H> {
    /// Creates the state of a core whose driver accounts for unread replies in `unread`.
    pub fn new(unread: UnreadReplies) -> Self {
        Self {
            client_memory: ClientMemory::default(),
            unread,
            blocked: BlockedClients { ready: Vec::new(), deadlines: BTreeSet::new() },
            awaits_users: false,
            known_token: None,
            batch: ParsedBatch::new(),
            key_buffer: Vec::new(),
        }
    }
}
