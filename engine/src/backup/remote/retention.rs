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
//! - A shared segment is deleted only if all remaining manifests of its owner have been read, and
//!   none lists it.

use std::collections::{BTreeMap, BTreeSet};

use super::manifest::{
    self, SEGMENTS_FOLDER, SnapshotId, UploadManifest, UploadedPart, list_parts,
};
use super::target::Store;
use crate::config::snapshot_target::is_safe_component;

/// Prefix of the names of scheduled snapshots.
pub(crate) const SCHEDULED_PREFIX: &str = "auto-";

/// The files of one owner.
#[derive(Default)]
struct Files {
    /// The paths of the files that belong to one snapshot.
    by_snapshot: BTreeMap<SnapshotId, BTreeSet<String>>,
    /// The names of the shared segments.
    segments: BTreeSet<String>,
}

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
    let mut local_parts: Vec<UploadedPart> =
        parts.iter().filter(|it| it.owner == uploaded.owner).cloned().collect();
    // If the listing omitted manifests, every snapshot would look like a failed upload.
    if !local_parts.iter().any(|it| it.id == uploaded.id)
        || !files.by_snapshot.contains_key(&uploaded.id)
    {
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
        remove_files(store, part, &files.by_snapshot.remove(&part.id).unwrap_or_default())?;
        removed.push(part.id.clone());
    }
    local_parts.retain(|part| !removed.contains(&part.id));
    // Files without a manifest are the remains of failed uploads.
    files.by_snapshot.retain(|id, _| local_parts.iter().all(|part| part.id != *id));
    for (id, paths) in files.by_snapshot {
        let part = UploadedPart { id, owner: uploaded.owner.clone(), is_damaged: false };
        let damaged = UploadedPart { is_damaged: true, ..part.clone() };
        // The listing of all manifests may be truncated, so look for this one individually.
        if has_manifest(store, &part)? {
            local_parts.push(part);
        } else if has_manifest(store, &damaged)? {
            local_parts.push(damaged);
        } else {
            remove_files(store, &part, &paths)?;
        }
    }
    for name in unneeded_segments(store, files.segments, &local_parts)? {
        store.delete(&uploaded.segment_key(&name))?;
    }
    Ok(removed)
}

/// Returns the segments that none of the `kept` parts needs.
fn unneeded_segments(
    store: &dyn Store,
    mut segments: BTreeSet<String>,
    kept: &[UploadedPart],
) -> Result<BTreeSet<String>, String> {
    for part in kept.iter().rev() {
        if segments.is_empty() {
            break;
        }
        let manifest = part.manifest(store).map_err(|reason| {
            format!("{reason}; no segment can be removed until that manifest is read or deleted")
        })?;
        for name in manifest.segment_names() {
            segments.remove(&name);
        }
    }
    Ok(segments)
}

/// Returns true if the store has the manifest of `part`. A store reports a missing file like any
/// other read error, so only a successful listing of the manifest's folder proves its absence.
fn has_manifest(store: &dyn Store, part: &UploadedPart) -> Result<bool, String> {
    let key = part.manifest_key();
    let (folder, name) = key.rsplit_once('/').expect("a manifest is in a folder");
    Ok(store.get(&key).is_ok() || store.list(folder)?.iter().any(|path| path == name))
}

fn list_files(store: &dyn Store, owner: &str) -> Result<Files, String> {
    let mut files = Files::default();
    for path in store.list(owner)?.iter().filter(|path| path.split('/').all(is_safe_component)) {
        let Some((folder, path)) = path.split_once('/') else { continue };
        if folder == SEGMENTS_FOLDER {
            files.segments.insert(path.to_owned());
        } else if let Some(id) = SnapshotId::parse(folder) {
            files.by_snapshot.entry(id).or_default().insert(path.to_owned());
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
    let Some(listed) = files.by_snapshot.get(&part.id) else { return Ok(false) };
    let Ok(manifest) = UploadManifest::parse(&store.get(&part.manifest_key())?) else {
        return Ok(false);
    };
    let has_files = manifest.files.iter().all(|file| {
        file.segment_name()
            .map_or_else(|| listed.contains(&file.path), |name| files.segments.contains(&name))
    });
    Ok(has_files && manifest::is_complete(store, &part.id, parts)?)
}

fn remove_files(
    store: &dyn Store,
    part: &UploadedPart,
    paths: &BTreeSet<String>,
) -> Result<(), String> {
    paths.iter().try_for_each(|path| store.delete(&part.file_key(path)))
}
