//! Deletes snapshots from a remote store: a node its own old ones, and an operator any.
//!
//! A snapshot is *complete* if a quorum of each slot has intact parts. Only complete snapshots count towards
//! retention, so while too many uploads fail or files are damaged, the members keep the last restorable ones.
//!
//! # Invariants
//!
//! - A node deletes only its own files, and a manifest only if it was scheduled and `keep` newer scheduled
//!   snapshots are complete.
//! - A file is deleted only if the files of all remaining parts of its owner are known, and none is that file.
//! - A removal deletes a manifest and then looks for new ones, and an upload writes a manifest and then looks
//!   for deleted ones. As in Dekker's algorithm, one of them sees the other. Either the removal spares the
//!   files that they share, or the upload sends them again under their other keys.

use super::index::Index;
use super::listing::{is_complete, list_manifests, list_owners, list_parts, set_registered};
use super::manifest::{SPARE_SUFFIX, SnapshotId, UploadedPart, stored_key};
use super::target::Store;

/// Prefix of the names of scheduled snapshots.
pub(crate) const SCHEDULED_PREFIX: &str = "auto-";

/// Deletes an owner's expired snapshots and the remains of its failed uploads. None of its uploads may be in progress.
///
/// Returns the deleted snapshots. After an error, the next call resumes the cleanup.
pub(super) fn prune(
    store: &dyn Store,
    owner: &str,
    keep: usize,
) -> Result<Vec<SnapshotId>, String> {
    assert!(keep > 0, "at least one snapshot is retained");
    let (parts, mut index) = (list_parts(store)?, Index::load(store, owner)?);
    index.reconcile(store)?;
    let (mut complete_count, mut removed) = (0, Vec::new());
    let own = index.parts().into_iter().rev();
    for part in own.filter(|it| it.id.name.starts_with(SCHEDULED_PREFIX)) {
        if complete_count < keep {
            complete_count +=
                usize::from(part.is_intact() && is_complete(store, &part.id, &parts)?);
            continue;
        }
        store.delete(&part.manifest_key())?;
        index.forget(&part.id);
        index.files.remove(&part.manifest_key());
        removed.push(part.id);
    }
    index.confirm(store)?;
    if !index.unknown.is_empty() {
        return Err(describe_unknown(&index));
    }
    // A listing that omits files may also hide a part of an earlier release, which needs the unknown ones.
    let is_stray =
        |key: &&String| !index.files.contains_key(key.strip_suffix(SPARE_SUFFIX).unwrap_or(key));
    let is_listing_whole = index.unlisted().iter().all(|key| !index.needs(key));
    let mut garbage: Vec<_> =
        index.listed.iter().filter(|_| is_listing_whole).filter(is_stray).cloned().collect();
    let unneeded: Vec<_> = index.files.keys().filter(|key| !index.needs(key)).cloned().collect();
    for key in unneeded {
        garbage.extend(index.files.remove(&key).map(|it| stored_key(&key, it.is_spare)));
    }
    index.save(store)?;
    garbage.iter().try_for_each(|key| store.delete(key))?;
    Ok(removed)
}

fn describe_unknown(index: &Index) -> String {
    let ids: Vec<_> = index.unknown.iter().map(|it| it.id.to_string()).collect();
    format!(
        "no file can be deleted while the manifest of {} is damaged; see `gridkv snapshots --remove`",
        ids.join(" and ")
    )
}

/// Deletes all parts of the snapshot with this ID, and the files that no other snapshot needs. Its nodes may be
/// running or gone. Returns the number of parts.
///
/// # Errors
///
/// Fails if the snapshot does not exist, or the store fails. A second call resumes the removal.
pub fn remove(store: &dyn Store, id: &str) -> Result<usize, String> {
    let not_found = || format!("no snapshot has the ID `{id}`; see `gridkv snapshots --at TARGET`");
    let id = SnapshotId::parse(id).ok_or_else(not_found)?;
    let mut owners = list_owners(store)?;
    owners.extend(list_manifests(store)?.into_iter().filter(|it| it.id == id).map(|it| it.owner));
    let mut parts = Vec::new();
    for owner in owners {
        let mut index = Index::load(store, &owner)?;
        index.adopt_listed(store)?;
        let unknown = || index.unknown.iter().find(|it| it.id == id).cloned();
        parts.extend(index.part(&id).or_else(unknown).map(|part| (part, index)));
    }
    if parts.is_empty() {
        return Err(not_found());
    }
    parts.iter().try_for_each(|(part, _)| store.delete(&part.manifest_key()))?;
    parts.iter().try_for_each(|(part, index)| remove_files(store, part, index))?;
    Ok(parts.len())
}

/// Deletes the files of a part without a manifest. `before` was loaded while it still had one.
fn remove_files(store: &dyn Store, part: &UploadedPart, before: &Index) -> Result<(), String> {
    let mut current = Index::load(store, &part.owner)?;
    current.reconcile(store)?;
    if !current.unknown.is_empty() {
        return Err(describe_unknown(&current));
    }
    for (key, file) in &before.files {
        if file.belongs_to(&part.id) && !current.needs(key) && *key != part.manifest_key() {
            store.delete(&stored_key(key, file.is_spare))?;
        }
    }
    if current.parts().is_empty() {
        Index::keys(&part.owner).iter().try_for_each(|key| store.delete(key))?;
        set_registered(store, &part.owner, false)?;
        // The owner may have completed an upload meanwhile.
        let mut rebuilt = Index::load(store, &part.owner)?;
        rebuilt.adopt_listed(store)?;
        if !rebuilt.parts().is_empty() {
            rebuilt.save(store)?;
        }
    }
    Ok(())
}
