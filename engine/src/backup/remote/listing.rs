//! Finds the snapshots in a store.
//!
//! Some stores omit files from their listings, so the owners and their indexes also have fixed keys. Owners
//! overwrite their common list without a lock. One that has been dropped adds itself again with its next upload.

use std::collections::{BTreeMap, BTreeSet};

use gridkv_storage::directory::{ClusterPart, SnapshotFiles};

use super::index::{INDEX_FOLDER, Index};
use super::manifest::{COMPLETE_FOLDER, DAMAGED_FOLDER, SnapshotId, UploadedPart};
use super::target::{Failure, Store, StoreResult, unless_bad};
use crate::config::snapshot_target::is_safe_component;

/// The file with one line for each owner.
const OWNERS_KEY: &str = "index/OWNERS";

/// Returns the parts whose manifests the store lists, oldest first. Ignores unrelated files.
pub(super) fn list_manifests(store: &dyn Store) -> StoreResult<Vec<UploadedPart>> {
    let mut parts = Vec::new();
    for (folder, is_damaged) in [(COMPLETE_FOLDER, false), (DAMAGED_FOLDER, true)] {
        parts.extend(store.list(folder)?.iter().filter_map(|path| {
            let (id, owner) = path.split_once('/').filter(|(_, owner)| is_safe_component(owner))?;
            let part = UploadedPart::new(SnapshotId::parse(id)?, owner.to_owned());
            Some(UploadedPart { is_damaged, ..part })
        }));
    }
    parts.sort_unstable();
    // An upload that is repeated after a crash may find damage only the second time.
    parts.dedup_by(|next, previous| (&next.id, &next.owner) == (&previous.id, &previous.owner));
    Ok(parts)
}

/// Returns true if the manifest of a part exists, even if it is damaged.
pub(super) fn has_manifest(store: &dyn Store, part: &UploadedPart) -> StoreResult<bool> {
    match store.get(&part.manifest_key()) {
        Err(error) if error.failure == Failure::Absent => Ok(false),
        result => unless_bad(result).map(|_| true),
    }
}

fn registered_owners(store: &dyn Store) -> StoreResult<BTreeSet<String>> {
    let bytes = unless_bad(store.get(OWNERS_KEY))?.unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    Ok(text.lines().filter(|it| is_safe_component(it)).map(str::to_owned).collect())
}

/// Adds an owner to the common list, or removes it.
pub(super) fn set_registered(store: &dyn Store, owner: &str, is_wanted: bool) -> StoreResult<()> {
    let mut owners = registered_owners(store)?;
    let has_changed =
        if is_wanted { owners.insert(owner.to_owned()) } else { owners.remove(owner) };
    if !has_changed {
        return Ok(());
    }
    let lines = owners.into_iter().map(|it| it + "\n");
    store.put(OWNERS_KEY, lines.collect::<String>().as_bytes())
}

/// Returns the owners that may have an index.
pub(super) fn list_owners(store: &dyn Store) -> StoreResult<BTreeSet<String>> {
    let names = store.list(INDEX_FOLDER)?;
    let names = names.iter().filter(|it| is_safe_component(it));
    let listed = names.filter_map(|name| Some(name.rsplit_once('.')?.0.to_owned()));
    Ok(listed.chain(registered_owners(store)?).collect())
}

/// Lists all parts in a store that have a manifest, oldest first. Downloads the index of each owner.
///
/// # Errors
///
/// Fails if the store cannot be read.
pub fn list_parts(store: &dyn Store) -> StoreResult<Vec<UploadedPart>> {
    collect_parts(store, |_| Ok(()))
}

/// Like [`list_parts`], but also notices the files that have disappeared since their owner's last upload. Lists all
/// files, and requests those that the listing omits.
///
/// # Errors
///
/// Fails if the store cannot be read.
pub fn audit_parts(store: &dyn Store) -> StoreResult<Vec<UploadedPart>> {
    collect_parts(store, |index| {
        index.adopt_listed(store).and_then(|_| index.verify_unlisted(store))
    })
}

fn collect_parts(
    store: &dyn Store,
    update: impl Fn(&mut Index) -> StoreResult<()>,
) -> StoreResult<Vec<UploadedPart>> {
    let by_name = |part: UploadedPart| ((part.id.clone(), part.owner.clone()), part);
    let mut parts: BTreeMap<_, _> = list_manifests(store)?.into_iter().map(by_name).collect();
    for owner in list_owners(store)? {
        let mut index = Index::load(store, &owner)?;
        update(&mut index)?;
        for (name, part) in index.parts().into_iter().map(by_name) {
            if parts.contains_key(&name) || has_manifest(store, &part)? {
                parts.insert(name, part);
            }
        }
    }
    Ok(parts.into_values().collect())
}

/// Returns true if the intact parts of the snapshot `id` among `parts` are those of all members,
/// or of a quorum of each slot. Downloads up to two small files for each part.
///
/// # Errors
///
/// Fails if the store cannot be read.
pub fn is_complete(
    store: &dyn Store,
    id: &SnapshotId,
    parts: &[UploadedPart],
) -> StoreResult<bool> {
    let mut intact: Vec<_> =
        parts.iter().filter(|it| it.id == *id && it.is_intact()).cloned().collect();
    let mut claims = Vec::new();
    for part in intact.clone() {
        let Some(manifest) = unless_bad(part.manifest(store))? else {
            intact.retain(|it| *it != part);
            continue;
        };
        if manifest.missing_members(id, &intact).is_empty() {
            return Ok(true);
        }
        if let Some(file) = manifest.files.iter().find(|it| it.path == SnapshotFiles::FILE_LIST) {
            let bytes = unless_bad(part.fetch(store, file))?;
            claims.extend(bytes.and_then(|it| ClusterPart::parse(&it)));
        }
    }
    Ok(ClusterPart::count_slots_without_quorum(&claims.iter().collect::<Vec<_>>()) == Some(0))
}

/// Returns the *origin* of each snapshot among sorted parts: the ID of the first data directory of its node or
/// cluster. Snapshots have the same origin if a chain of common directories connects them.
#[must_use]
pub fn origins(parts: &[UploadedPart]) -> BTreeMap<&SnapshotId, &str> {
    // Each directory points to one that is related and appeared earlier.
    let mut directories = BTreeMap::<&str, (usize, &str)>::new();
    for snapshot in parts.chunk_by(|previous, next| previous.id == next.id) {
        let mut related = BTreeSet::new();
        for directory in snapshot.iter().map(UploadedPart::directory) {
            let own = (directories.len(), directory);
            related.insert(*directories.entry(directory).or_insert(own));
        }
        if let Some(first) = related.pop_first() {
            directories.values_mut().filter(|it| related.contains(it)).for_each(|it| *it = first);
        }
    }
    parts.iter().map(|part| (&part.id, directories[part.directory()].1)).collect()
}
