//! The values by which a caller follows the asynchronous work of a store.

/// Identifies a pending operation of a store. Unique within the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(
    /// Must be below 2^63. The engine uses the other numbers.
    pub u64,
);

/// A position in a store's write-ahead log. A mutation has the position of the group commit that
/// writes it to disk, so many mutations share one position.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogPosition(pub u64);

/// The result of one step of a scan, or of sampling a random key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step<T> {
    /// The step completed with this result.
    Done(T),
    /// Records must be read from disk first. When the ticket is ready, repeat the call with the
    /// same arguments and then release the ticket.
    Loading(Ticket),
}
