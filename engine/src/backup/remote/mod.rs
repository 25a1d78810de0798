//! Copies of snapshots on other machines.
//!
//! A store has files by key, behind a command or in S3. A snapshot there has the id `NAME.CUT`, with its cut in
//! milliseconds since 1970: a name that is used again overwrites nothing. The owner `MEMBER-DIRECTORY` has the start of
//! its data directory's id: a cluster that was restored beside the original never touches the original's files.
//!
//! ```text
//! OWNER/ID/MANIFEST, SNAPSHOT, shard-0000/...   the snapshot's files, as they are
//! complete/ID/OWNER                             its receipt: the files with their sizes and checksums
//! damaged/ID/OWNER                              the same, for a snapshot whose records were damaged on the node
//! ```
//!
//! # Invariants
//!
//! - A receipt is written after each file was read back and found equal, and is removed before any of them.
//! - A snapshot is removed only when enough newer ones are whole: see `retention.rs`.
//! - No core waits for a store: see `uploader.rs`.
//! - No error text has a secret of the environment, or an argument of the command.

mod command;
mod receipt;
mod retention;
#[cfg(feature = "s3")]
mod s3;
mod target;
#[cfg(test)]
mod tests;
mod upload;
mod uploader;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

pub use self::receipt::{Receipt, SentFile, SentPart, SnapshotId, copies, owner};
pub(crate) use self::retention::SCHEDULED;
pub use self::target::{SnapshotTarget, Store};
pub(crate) use self::uploader::{UploadFigures, Uploader};

impl SnapshotTarget {
    /// Prepares calls of the store. Each fails after `timeout`, or once `quit` is set.
    ///
    /// # Errors
    ///
    /// The problem with the target, in one line.
    pub fn open(&self, timeout: Duration, quit: Arc<AtomicBool>) -> Result<Box<dyn Store>, String> {
        let limits = target::Limits { timeout, quit };
        match &self.kind {
            target::Kind::Command { program, arguments } => {
                Ok(Box::new(command::CommandStore::new(program, arguments, limits)))
            }
            #[cfg(feature = "s3")]
            target::Kind::S3 { bucket, prefix } => {
                Ok(Box::new(s3::S3Store::open(bucket, prefix, limits)?))
            }
            #[cfg(not(feature = "s3"))]
            target::Kind::S3 { .. } => unreachable!("the target is rejected when it is parsed"),
        }
    }
}
