//! The authenticated sender of a message.

use super::PublicKey;
use crate::model::MemberId;

/// The sender of a message. Trust a message's claims about its sender only where
/// [`Sender::may_claim`] allows it: a signature proves who signed the bytes, not whom the bytes
/// name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sender {
    /// The node has authenticated with this identity.
    Verified(MemberId),
    /// Authentication is disabled: see [`Security::Off`](super::Security::Off).
    Unverified,
}

impl Sender {
    /// Returns false if the sender authenticated with an identity other than `id`.
    #[must_use]
    pub fn may_claim(self, id: MemberId) -> bool {
        match self {
            Self::Verified(verified) => verified == id,
            Self::Unverified => true,
        }
    }

    /// Returns false if the sender authenticated with a key other than `key`.
    #[must_use]
    pub fn may_claim_key(self, key: PublicKey) -> bool {
        self.may_claim(key.id())
    }
}
