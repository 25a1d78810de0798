//! Reasons why a store on disk does not open.

use std::io;

use super::format::{FORMAT, FORMAT_MIN, SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN};

/// A store could not be opened. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenFailure {
    /// The operating system has returned an error.
    #[error("cannot read {file}")]
    Read {
        /// Name of the file.
        file: String,
        /// The error.
        #[source]
        source: io::Error,
    },
    /// The file has a newer format than this program knows.
    #[error(
        "{file} has format {format}; this program reads {FORMAT_MIN} to {FORMAT}: use the program that wrote it"
    )]
    UnknownFormat {
        /// Name of the file.
        file: String,
        /// The format of the file.
        format: u32,
    },
    /// The size of log files is not valid: the index could not address their records.
    #[error(
        "a log's files have a power of two of bytes, {SEGMENT_BYTES_MIN} to {SEGMENT_BYTES_MAX}, not {bytes}"
    )]
    SegmentBytes {
        /// The size that was given, in bytes.
        bytes: u32,
    },
    /// The length of a file differs from that in its header.
    #[error("{file} has {found} bytes in place of {expected}: it was cut, or belongs elsewhere")]
    Size {
        /// Name of the file.
        file: String,
        /// The present length, in bytes.
        found: u64,
        /// The length according to the header, in bytes.
        expected: u64,
    },
    /// The new segment could not be written.
    #[error("cannot begin a segment")]
    Begin(#[source] io::Error),
}
