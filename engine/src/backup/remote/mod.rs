//! Uploads of snapshots to a remote store.
//!
//! A store maps keys to files, and is either an external command or S3. An uploaded snapshot has
//! the ID `NAME.CUT`, where the cut is a Unix time in milliseconds, so reusing a name overwrites
//! nothing. The owner `MEMBER-DIRECTORY` includes a prefix of the data directory's ID, so a
//! restored cluster that runs alongside the original never touches the original's files.
//!
//! ```text
//! OWNER/ID/...              the snapshot's metadata: MANIFEST, SNAPSHOT and CATALOG
//! OWNER/segments/HASH.log   a WAL segment without its unused space, named by its checksum
//! complete/ID/OWNER         the snapshot's manifest: the files with their sizes and checksums
//! damaged/ID/OWNER          the same, for a snapshot whose records were damaged on the node
//! index/OWNER.0, .1         the owner's snapshots and files, and when each was last read back
//! index/OWNERS              the owners
//! ```
//!
//! A segment is immutable, so an owner's snapshots share most of theirs. Owners share no files, and
//! one thread both uploads and prunes an owner's files, so the store needs no locks. Releases up
//! to 0.3.0 stored whole segments in `OWNER/ID/`.
//!
//! # Invariants
//!
//! - A manifest is written only when each of its files has been read back, and has not failed since. It is
//!   deleted before any of the files.
//! - A part with a file that has failed is not intact until the file is replaced.
//! - A snapshot is deleted only when enough newer ones are complete. See `retention.rs`.
//! - No core waits for the store. See `uploader.rs`.
//! - Error messages never contain a secret from the environment or an argument of the command.

mod command;
mod index;
mod listing;
mod manifest;
mod retention;
mod retry;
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

pub use self::listing::{audit_parts, is_complete, list_parts, origins};
pub use self::manifest::{SnapshotId, UploadManifest, UploadedFile, UploadedPart, owner};
pub(crate) use self::retention::SCHEDULED_PREFIX;
pub use self::retention::remove;
pub use self::retry::RetryingStore;
pub use self::target::{Failure, Store, StoreError, StoreResult};
pub(crate) use self::uploader::{UploadMetrics, Uploader};
use crate::config::snapshot_target::{SnapshotTarget, TargetKind};

/// Opens the store of `target`. Each attempt of a call fails after `timeout`, or once `quit` is set. Opening
/// fails if the S3 client cannot be configured.
pub fn open_store(
    target: &SnapshotTarget,
    timeout: Duration,
    quit: Arc<AtomicBool>,
) -> Result<RetryingStore, String> {
    let limits = target::CallLimits { timeout, quit: Arc::clone(&quit) };
    let store: Box<dyn Store> = match &target.kind {
        TargetKind::Command { program, arguments } => {
            Box::new(command::CommandStore::new(program, arguments, limits))
        }
        #[cfg(feature = "s3")]
        TargetKind::S3 { bucket, prefix } => Box::new(s3::S3Store::open(bucket, prefix, limits)?),
        #[cfg(not(feature = "s3"))]
        TargetKind::S3 { .. } => unreachable!("the target is rejected when it is parsed"),
    };
    Ok(RetryingStore::new(store, quit))
}
