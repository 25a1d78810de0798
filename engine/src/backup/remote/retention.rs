//! Deletes a node's old snapshots from a remote store.
//!
//! A snapshot is *complete* if every member of its cluster has uploaded an undamaged part, and the
//! store lists all files of this node's part. Only complete snapshots count towards retention, so
//! while one member's uploads fail, the others keep their parts of the last restorable snapshots.
//!
//! # Invariants
//!
//! - A node deletes only its own files.
//! - A snapshot with a receipt is deleted only if it was scheduled and `keep` newer scheduled
//!   snapshots are complete.

use std::collections::{BTreeMap, BTreeSet};

use super::receipt::{Receipt, SnapshotId, UploadedPart, list_parts};
use super::target::{Store, is_plain};

/// Prefix of the names of scheduled snapshots.
pub(crate) const SCHEDULED: &str = "auto-";

/// The paths of one owner's files, by snapshot.
type Files = BTreeMap<SnapshotId, BTreeSet<String>>;

/// Deletes the expired snapshots of the owner of `sent`, which was just uploaded, and the remains
/// of its failed uploads. Returns the deleted snapshots. No upload by that owner may be in
/// progress.
///
/// # Errors
///
/// Returns a one-line message. The next call resumes the cleanup.
pub(super) fn remove_old(
    store: &dyn Store,
    sent: &UploadedPart,
    keep: usize,
) -> Result<Vec<SnapshotId>, String> {
    assert!(keep > 0);
    let (all, mut files) = (list_parts(store)?, files_of(store, &sent.owner)?);
    let own: Vec<&UploadedPart> = all.iter().filter(|it| it.owner == sent.owner).collect();
    // If the listing omitted receipts, every snapshot would look like the remains of a failed
    // upload.
    if !own.iter().any(|it| it.id == sent.id) || !files.contains_key(&sent.id) {
        return Err(format!("the store does not list {}, which was just uploaded", sent.id));
    }
    let (mut complete_count, mut removed) = (0, Vec::new());
    for copy in own.iter().rev().filter(|it| it.id.name.starts_with(SCHEDULED)) {
        if complete_count < keep {
            complete_count += usize::from(is_complete(store, copy, &all, &files)?);
            continue;
        }
        store.delete(&copy.receipt_key())?;
        remove_files(store, copy, &files.remove(&copy.id).unwrap_or_default())?;
        removed.push(copy.id.clone());
    }
    for (id, paths) in files.into_iter().filter(|(id, _)| own.iter().all(|it| it.id != *id)) {
        let copy = UploadedPart { id, owner: sent.owner.clone(), is_damaged: false };
        // The listing may be truncated, so also request the receipt by name.
        if store.get(&copy.receipt_key()).is_err() {
            remove_files(store, &copy, &paths)?;
        }
    }
    Ok(removed)
}

fn files_of(store: &dyn Store, owner: &str) -> Result<Files, String> {
    let mut files = Files::new();
    for path in store.list(owner)?.iter().filter(|path| path.split('/').all(is_plain)) {
        let parts = path.split_once('/');
        if let Some((id, path)) = parts.and_then(|(id, path)| Some((SnapshotId::parse(id)?, path)))
        {
            files.entry(id).or_default().insert(path.to_owned());
        }
    }
    Ok(files)
}

/// Returns true if the snapshot that `copy` belongs to is complete, as defined in the module
/// documentation.
fn is_complete(
    store: &dyn Store,
    copy: &UploadedPart,
    all: &[UploadedPart],
    files: &Files,
) -> Result<bool, String> {
    let Some(listed) = files.get(&copy.id).filter(|_| !copy.is_damaged) else { return Ok(false) };
    let Ok(receipt) = Receipt::parse(&store.get(&copy.receipt_key())?) else { return Ok(false) };
    let has_files = receipt.files.iter().all(|file| listed.contains(&file.path));
    Ok(has_files && receipt.missing_members(&copy.id, all).is_empty())
}

fn remove_files(
    store: &dyn Store,
    copy: &UploadedPart,
    paths: &BTreeSet<String>,
) -> Result<(), String> {
    paths.iter().try_for_each(|path| store.delete(&copy.key_of(path)))
}
