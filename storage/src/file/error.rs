//! Errors from opening a file store.

use std::io;

use super::format::{FORMAT, FORMAT_MIN, SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN};
use crate::backend::DataLoss;

/// A store could not be opened. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// A read failed with an operating system error.
    #[error("cannot read {file}")]
    Read {
        /// Name of the file.
        file: String,
        /// The underlying error.
        source: io::Error,
    },
    /// Recovered data could not be made durable.
    #[error("cannot sync {file}")]
    Sync {
        /// Name of the file.
        file: String,
        /// The underlying error.
        source: io::Error,
    },
    /// The file has a format that this version cannot read.
    #[error(
        "{file} has format {format}, but this version reads formats {FORMAT_MIN} to {FORMAT}: use \
         the version that wrote it"
    )]
    UnknownFormat {
        /// Name of the file.
        file: String,
        /// The format of the file.
        format: u32,
    },
    /// The segment size is invalid; the index could not address the records.
    #[error(
        "the segment size must be a power of two from {SEGMENT_BYTES_MIN} to {SEGMENT_BYTES_MAX} \
         bytes, not {bytes}"
    )]
    InvalidSegmentSize {
        /// The requested size, in bytes.
        bytes: u32,
    },
    /// A file is longer than its header states, or that length is invalid.
    #[error(
        "{file} has {found} bytes instead of {expected}: it was extended, or belongs to another \
         store"
    )]
    SizeMismatch {
        /// Name of the file.
        file: String,
        /// The actual length, in bytes.
        found: u64,
        /// The length according to the header, in bytes.
        expected: u64,
    },
    /// Durable writes may have been lost.
    #[error(transparent)]
    Loss(DataLoss),
    /// A file of another shard could not be moved out of the way.
    #[error("cannot move {file} aside")]
    SetAside {
        /// Name of the file.
        file: String,
        /// The operating system's error.
        source: io::Error,
    },
    /// The new segment could not be written.
    #[error("cannot start a new WAL segment")]
    StartSegment(#[source] io::Error),
}
