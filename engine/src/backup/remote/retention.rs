//! Deletes a node's old snapshots from a remote store.
//!
//! A snapshot is *complete* if a quorum of each slot has uploaded undamaged parts, and the
//! store lists all files of this node's part. Only complete snapshots count towards retention, so
//! while too many uploads fail, the members keep their parts of the last restorable snapshots.
//!
//! # Invariants
//!
//! - A node deletes only its own files.
//! - A snapshot with a manifest is deleted only if it was scheduled and `keep` newer scheduled
//!   snapshots are complete.

use std::collections::{BTreeMap, BTreeSet};

use super::manifest::{self, SnapshotId, UploadManifest, UploadedPart, list_parts};
use super::target::Store;
use crate::config::snapshot_target::is_safe_component;

/// Prefix of the names of scheduled snapshots.
pub(crate) const SCHEDULED_PREFIX: &str = "auto-";

/// The paths of one owner's files, by snapshot.
type Files = BTreeMap<SnapshotId, BTreeSet<String>>;

/// Deletes this node's expired snapshots and the remains of its failed uploads. `uploaded` is the
/// part that it has just uploaded, and no other upload may be in progress.
///
/// Returns the deleted snapshots. After an error, the next call resumes the cleanup.
pub(super) fn prune(
    store: &dyn Store,
    uploaded: &UploadedPart,
    keep: usize,
) -> Result<Vec<SnapshotId>, String> {
    assert!(keep > 0, "at least one snapshot is retained");
    let parts = list_parts(store)?;
    let mut files = list_files(store, &uploaded.owner)?;
    let local_parts: Vec<&UploadedPart> =
        parts.iter().filter(|it| it.owner == uploaded.owner).collect();
    // If the listing omitted manifests, every snapshot would look like a failed upload.
    if !local_parts.iter().any(|it| it.id == uploaded.id) || !files.contains_key(&uploaded.id) {
        return Err(format!("the store does not list {}, which was just uploaded", uploaded.id));
    }
    let (mut complete_count, mut removed) = (0, Vec::new());
    for part in local_parts.iter().rev().filter(|it| it.id.name.starts_with(SCHEDULED_PREFIX)) {
        if complete_count < keep {
            if is_complete(store, part, &parts, &files)? {
                complete_count += 1;
            }
            continue;
        }
        store.delete(&part.manifest_key())?;
        remove_files(store, part, &files.remove(&part.id).unwrap_or_default())?;
        removed.push(part.id.clone());
    }
    // Files without a manifest are the remains of failed uploads.
    files.retain(|id, _| local_parts.iter().all(|part| part.id != *id));
    for (id, paths) in files {
        let part = UploadedPart { id, owner: uploaded.owner.clone(), is_damaged: false };
        let damaged = UploadedPart { is_damaged: true, ..part.clone() };
        // The listing of all manifests may be truncated, so look for this one individually.
        if !has_manifest(store, &part)? && !has_manifest(store, &damaged)? {
            remove_files(store, &part, &paths)?;
        }
    }
    Ok(removed)
}

/// Returns true if the store has the manifest of `part`. A store reports a missing file like any
/// other read error, so only a successful listing of the manifest's folder proves its absence.
fn has_manifest(store: &dyn Store, part: &UploadedPart) -> Result<bool, String> {
    let key = part.manifest_key();
    let (folder, name) = key.rsplit_once('/').expect("a manifest is in a folder");
    Ok(store.get(&key).is_ok() || store.list(folder)?.iter().any(|path| path == name))
}

fn list_files(store: &dyn Store, owner: &str) -> Result<Files, String> {
    let mut files = Files::new();
    for path in store.list(owner)?.iter().filter(|path| path.split('/').all(is_safe_component)) {
        if let Some((id, path)) = path.split_once('/')
            && let Some(id) = SnapshotId::parse(id)
        {
            files.entry(id).or_default().insert(path.to_owned());
        }
    }
    Ok(files)
}

/// Returns true if the snapshot that `part` belongs to is complete, as defined in the module
/// documentation.
fn is_complete(
    store: &dyn Store,
    part: &UploadedPart,
    parts: &[UploadedPart],
    files: &Files,
) -> Result<bool, String> {
    if part.is_damaged {
        return Ok(false);
    }
    let Some(listed) = files.get(&part.id) else { return Ok(false) };
    let Ok(manifest) = UploadManifest::parse(&store.get(&part.manifest_key())?) else {
        return Ok(false);
    };
    let has_files = manifest.files.iter().all(|file| listed.contains(&file.path));
    Ok(has_files && manifest::is_complete(store, &part.id, parts)?)
}

fn remove_files(
    store: &dyn Store,
    part: &UploadedPart,
    paths: &BTreeSet<String>,
) -> Result<(), String> {
    paths.iter().try_for_each(|path| store.delete(&part.file_key(path)))
}
