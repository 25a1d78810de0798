//! What a store tells those who keep something that is derived from its records.

use std::rc::Rc;

use gridkv_cluster::{Mutation, Token};

/// Called for each change, before the call that has made it returns. It must not use the store.
pub type Observer = Rc<dyn Fn(StoreEvent<'_>)>;

/// A change of a store's records. A store reports only [`StoreEvent::Removed`]; its caller knows of the others.
#[derive(Clone, Copy, Debug)]
pub enum StoreEvent<'a> {
    /// A mutation has won.
    Applied(Token, &'a Mutation<'a>),
    /// The store has removed a value by itself.
    Removed {
        /// The token of its key.
        token: Token,
        /// `None` with [`Reporting::Tokens`].
        key: Option<&'a [u8]>,
        /// The reason.
        cause: RemovalCause,
    },
    /// Any number of records are gone.
    Cleared,
}

/// The reason why a store has removed a value by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RemovalCause {
    /// Its time had passed.
    Expired,
    /// Its memory was needed.
    Evicted,
}

/// What a store reports of the values that it removes by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reporting {
    /// Nothing, so all reads have to ask the store.
    Nothing,
    /// The tokens of expired values, whose keys are on disk. Such a store does not evict.
    Tokens,
    /// Tokens and keys.
    Keys,
}
