//! The form in which a shard receives keys.

use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::{Token, TokenKey};

use crate::error::{Error, Result};

/// A key with its precomputed token.
#[derive(Clone, Copy, Debug)]
pub struct Key<'a> {
    /// The key.
    pub bytes: &'a [u8],
    /// The token, computed with the shard's token key.
    pub token: Token,
}

impl<'a> Key<'a> {
    /// Creates a key and computes its token.
    pub fn new(token_key: &TokenKey, bytes: &'a [u8]) -> Self {
        Self { bytes, token: token_key.token(bytes) }
    }

    /// Fails for the key of a hidden record, which only the engine may write.
    #[inline]
    pub(crate) fn check_writable(self) -> Result<()> {
        if is_hidden(self.bytes) { Err(Error::ReservedKey.into()) } else { Ok(()) }
    }
}
