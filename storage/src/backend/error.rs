//! The errors of a store.

use super::Ticket;

/// A failure to read one record. Other records may still be readable.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The disk returned an I/O error.
    #[error("cannot read {file} at offset {offset}: {reason}")]
    Disk {
        /// Name of the file.
        file: String,
        /// Offset of the record in the file, in bytes.
        offset: u64,
        /// Error message of the operating system.
        reason: String,
    },
    /// The record is corrupt: the bytes read differ from the bytes written.
    #[error("the record in {file} at offset {offset} is damaged")]
    Damaged {
        /// Name of the file.
        file: String,
        /// Offset of the record in the file, in bytes.
        offset: u64,
    },
}

/// The state of the store that prevented a mutation from being applied. The key is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The WAL or memory is temporarily out of space, or the current record must be read first.
    /// When the ticket is ready, retry and then release the ticket.
    #[error("the store is waiting for disk I/O")]
    Busy(Ticket),
    /// The disk is full. Deletions are still accepted.
    #[error("the disk is full")]
    DiskFull,
    /// A WAL write has failed, so the store rejects all further writes. Mutations that were applied
    /// but are not yet durable will never become durable.
    #[error("the write-ahead log has failed: the store is read-only")]
    LogFailed,
    /// The memory limit is reached, and eviction is not allowed or did not free enough.
    #[error("out of memory: {used_bytes} of {max_bytes} bytes in use, {needed_bytes} more needed")]
    OutOfMemory {
        /// Bytes in use by the store.
        used_bytes: u64,
        /// The store's limit in bytes.
        max_bytes: u64,
        /// Bytes that the write would have added.
        needed_bytes: u64,
    },
    /// The key or the value exceeds the size limit of a record.
    #[error("record too large: key of {key_bytes} bytes, value of {value_bytes} bytes")]
    TooLarge {
        /// Length of the key, in bytes.
        key_bytes: usize,
        /// Length of the value, in bytes.
        value_bytes: usize,
    },
}

/// A store was not opened because it may have lost durable writes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{directory} may have lost acknowledged writes ({evidence}): put the original files back, \
     restore a snapshot into a new directory, or start once with `--accept-loss`, after which keys \
     may be missing or have earlier values"
)]
pub struct DataLoss {
    /// Path of the store's directory.
    pub directory: String,
    /// Describes what is missing or damaged.
    pub evidence: String,
}
