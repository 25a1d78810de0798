//! An owner's record of its snapshots and files in a store, and of when each file was last read back.
//!
//! Its two copies are overwritten in turn. If both are lost, it is rebuilt from the manifests that the store lists.

use std::collections::{BTreeMap, BTreeSet};

use gridkv_storage::directory::{from_sealed_toml, to_sealed_toml};
use serde::{Deserialize, Serialize};

use super::listing::{has_manifest, list_manifests};
use super::manifest::{SnapshotId, UploadManifest, UploadedPart, checksum, read_file, stored_key};
use super::target::{Failure, Store, StoreError, StoreResult, put_and_verify, unless_bad};
use crate::config::snapshot_target::is_safe_component;

pub(super) const INDEX_FOLDER: &str = "index";
const FORMAT_VERSION: u64 = 1;

/// Each upload reads back one in this many files, and no fewer than [`SCRUB_BYTES_MIN`].
const SCRUB_RATIO: usize = 16;
const SCRUB_BYTES_MIN: u64 = 32 << 20;
/// The cost of a request, in bytes of a scrub.
const REQUEST_BYTES: u64 = 1 << 20;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Index {
    format: u64,
    /// Counts the writes of the index, and serves as its clock.
    generation: u32,
    /// The newest snapshot whose upload has scrubbed.
    scrubbed: Option<SnapshotId>,
    parts: BTreeMap<SnapshotId, PartEntry>,
    /// By the key of the first copy.
    pub(super) files: BTreeMap<String, FileEntry>,
    #[serde(skip)]
    owner: String,
    /// The parts that it lacks because their manifests are damaged. They may need any file.
    #[serde(skip)]
    pub(super) unknown: Vec<UploadedPart>,
    /// The keys in the last listing of the owner's folder.
    #[serde(skip)]
    pub(super) listed: BTreeSet<String>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct PartEntry {
    is_damaged: bool,
    /// True until the manifest has been written, and the other manifests have been checked after that.
    is_pending: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct FileEntry {
    pub(super) xxh3: String,
    pub(super) state: FileState,
    /// True if the file has the second of its two keys.
    pub(super) is_spare: bool,
    /// The oldest and the newest snapshot with this file. Those in between have it too.
    pub(super) snapshots: (SnapshotId, SnapshotId),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum FileState {
    /// It must be read back, or else replaced.
    Unverified,
    /// It was last read back in this generation.
    Verified(u32),
    /// Its snapshots have been removed by a command, which may delete it at any time.
    Released,
}

impl FileEntry {
    pub(super) fn belongs_to(&self, id: &SnapshotId) -> bool {
        (&self.snapshots.0..=&self.snapshots.1).contains(&id)
    }

    pub(super) const fn is_verified(&self) -> bool {
        matches!(self.state, FileState::Verified(_))
    }
}

impl Index {
    /// Reads the newest intact copy, or returns an empty index.
    pub(super) fn load(store: &dyn Store, owner: &str) -> StoreResult<Self> {
        let mut newest = Self { format: FORMAT_VERSION, ..Self::default() };
        for key in Self::keys(owner) {
            let bytes = unless_bad(store.get(&key))?.unwrap_or_default();
            let copy = from_sealed_toml::<Self>(&bytes, FORMAT_VERSION).ok();
            // Its keys are deleted in the end, so they must be the owner's.
            let is_own = |key: &String| {
                key.split('/').all(is_safe_component) && key.split('/').any(|it| it == owner)
            };
            let copy = copy.filter(|it| it.generation > newest.generation);
            newest = copy.filter(|it| it.files.keys().all(is_own)).unwrap_or(newest);
        }
        Ok(Self { owner: owner.to_owned(), ..newest })
    }

    pub(super) fn keys(owner: &str) -> [String; 2] {
        [0, 1].map(|copy| format!("{INDEX_FOLDER}/{owner}.{copy}"))
    }

    /// Overwrites the older copy. After an error, the index must be loaded again.
    pub(super) fn save(&mut self, store: &dyn Store) -> StoreResult<()> {
        self.generation = self.generation.saturating_add(1);
        let key = &Self::keys(&self.owner)[self.generation as usize % 2];
        put_and_verify(store, key, to_sealed_toml(self).as_bytes())
    }

    /// Saves the index, and then looks again for the parts and files that seemed to be missing. A store that is not
    /// mounted looks empty, so only one that has just taken a write is believed. The caller saves the result.
    pub(super) fn confirm(&mut self, store: &dyn Store) -> StoreResult<()> {
        self.save(store)?;
        self.adopt_listed(store)?;
        self.verify_doubtful(store)?;
        if Self::load(store, &self.owner)?.generation == self.generation {
            return Ok(());
        }
        Err(StoreError::new(
            Failure::Unavailable,
            "the store has lost the index that it had just taken",
        ))
    }

    /// Reads back the needed files that are not verified. Returns true if any of them is intact.
    pub(super) fn verify_doubtful(&mut self, store: &dyn Store) -> StoreResult<bool> {
        let unverified = self.files.iter().filter(|(_, it)| it.state == FileState::Unverified);
        let keys = unverified.map(|(key, _)| key).filter(|key| self.needs(key));
        let mut has_found = false;
        for key in keys.cloned().collect::<Vec<_>>() {
            has_found |= self.verify(store, &key)?.is_some();
        }
        Ok(has_found)
    }

    /// Returns the parts, oldest first.
    pub(super) fn parts(&self) -> Vec<UploadedPart> {
        self.parts.keys().filter_map(|id| self.part(id)).collect()
    }

    pub(super) fn part(&self, id: &SnapshotId) -> Option<UploadedPart> {
        let PartEntry { is_damaged, .. } = *self.parts.get(id)?;
        let has_bad_files = self.files.values().any(|it| !it.is_verified() && it.belongs_to(id));
        Some(UploadedPart { id: id.clone(), owner: self.owner.clone(), is_damaged, has_bad_files })
    }

    /// Returns true if a part has the file with this key.
    pub(super) fn needs(&self, key: &str) -> bool {
        self.files.get(key).is_some_and(|file| self.parts.keys().any(|id| file.belongs_to(id)))
    }

    /// Records a part whose manifest is about to be written.
    pub(super) fn announce(&mut self, part: &UploadedPart, manifest: &[u8]) {
        let entry = PartEntry { is_damaged: part.is_damaged, is_pending: true };
        self.parts.insert(part.id.clone(), entry);
        self.files.remove(&part.manifest_key());
        self.add_file(&part.manifest_key(), &checksum(manifest), &part.id);
    }

    pub(super) fn forget(&mut self, id: &SnapshotId) {
        self.parts.remove(id);
    }

    /// Records that a snapshot has a file. A new entry is the first to be scrubbed.
    pub(super) fn add_file(&mut self, key: &str, xxh3: &str, id: &SnapshotId) {
        let file = self.files.entry(key.to_owned()).or_insert_with(|| FileEntry {
            xxh3: xxh3.to_owned(),
            state: FileState::Verified(0),
            is_spare: false,
            snapshots: (id.clone(), id.clone()),
        });
        let (first, last) = &file.snapshots;
        file.snapshots = (first.min(id).clone(), last.max(id).clone());
    }

    /// Records that a copy of a file has just been read back.
    pub(super) fn mark_verified(&mut self, key: &str, xxh3: &str, is_spare: bool) {
        if let Some(file) = self.files.get_mut(key) {
            xxh3.clone_into(&mut file.xxh3);
            (file.state, file.is_spare) = (FileState::Verified(self.generation), is_spare);
        }
    }

    /// Makes the parts those whose manifests exist.
    pub(super) fn reconcile(&mut self, store: &dyn Store) -> StoreResult<()> {
        let manifests = self.adopt_listed(store)?;
        let mut removed = Vec::new();
        for part in self.parts() {
            let (key, is_pending) = (part.manifest_key(), self.parts[&part.id].is_pending);
            let is_listed = manifests.iter().any(|it| it.manifest_key() == key);
            if !is_listed && !has_manifest(store, &part)? {
                self.forget(&part.id);
                removed.push((part.id, is_pending));
            } else if is_pending {
                self.verify(store, &key)?;
            }
        }
        for file in self.files.values_mut() {
            // A removal may not have seen a pending part.
            let is_kept = self.parts.iter().any(|(id, it)| !it.is_pending && file.belongs_to(id));
            for (id, was_pending) in removed.iter().filter(|_| !is_kept) {
                if file.belongs_to(id) && file.state != FileState::Released {
                    // The manifest of a pending part has most likely never been written.
                    file.state =
                        if *was_pending { FileState::Unverified } else { FileState::Released };
                }
            }
        }
        self.parts.values_mut().for_each(|it| it.is_pending = false);
        Ok(())
    }

    /// Adds the parts of which the store lists a file, such as those of an earlier release. Returns the listed
    /// manifests.
    pub(super) fn adopt_listed(&mut self, store: &dyn Store) -> StoreResult<Vec<UploadedPart>> {
        let mut manifests = list_manifests(store)?;
        manifests.retain(|it| it.owner == self.owner);
        let mut paths = store.list(&self.owner)?;
        paths.retain(|path| path.split('/').all(is_safe_component));
        self.listed = paths.iter().map(|path| format!("{}/{path}", self.owner)).collect();
        let folders = paths.iter().filter_map(|path| SnapshotId::parse(path.split_once('/')?.0));
        let ids: BTreeSet<_> = folders.chain(manifests.iter().map(|it| it.id.clone())).collect();
        self.unknown.clear();
        for (id, is_damaged) in ids.iter().flat_map(|id| [(id, false), (id, true)]) {
            if !self.parts.contains_key(id) {
                let part = UploadedPart::new(id.clone(), self.owner.clone());
                self.adopt(store, UploadedPart { is_damaged, ..part })?;
            }
        }
        Ok(manifests)
    }

    /// Adds a part if its manifest exists. Its files were verified before that was written.
    fn adopt(&mut self, store: &dyn Store, part: UploadedPart) -> StoreResult<()> {
        let bytes = match store.get(&part.manifest_key()) {
            Err(error) if error.failure == Failure::Absent => return Ok(()),
            result => unless_bad(result)?.unwrap_or_default(),
        };
        let Ok(manifest) = UploadManifest::parse(&bytes) else {
            self.unknown.push(part);
            return Ok(());
        };
        // The store has only seemed to lack the manifest, so no command is deleting the files.
        let was_released =
            self.files.get(&part.manifest_key()).is_some_and(|it| it.state == FileState::Released);
        let files = manifest.files.iter().map(|it| (part.key_of(it), it.xxh3.clone()));
        for (key, xxh3) in files.chain([(part.manifest_key(), checksum(&bytes))]) {
            self.add_file(&key, &xxh3, &part.id);
            let file = self.files.get_mut(&key).expect("it has just been added");
            if was_released && file.state == FileState::Released {
                file.state = FileState::Unverified;
            }
        }
        self.parts.insert(part.id, PartEntry { is_damaged: part.is_damaged, is_pending: false });
        Ok(())
    }

    /// Reads a file back. Returns its size, or `None` if it is missing or damaged.
    fn verify(&mut self, store: &dyn Store, key: &str) -> StoreResult<Option<u64>> {
        let Some(file) = self.files.get_mut(key) else { return Ok(None) };
        match read_file(store, key, &file.xxh3, file.is_spare) {
            Ok((bytes, is_spare)) => {
                (file.state, file.is_spare) = (FileState::Verified(self.generation), is_spare);
                Ok(Some(bytes.len() as u64))
            }
            Err(error) if error.is_bad_file() => {
                if file.is_verified() {
                    tracing::warn!(key, why = %error, "an uploaded file is missing or damaged");
                }
                file.state = FileState::Unverified;
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the keys of the verified files that the last listing has omitted.
    pub(super) fn unlisted(&self) -> Vec<String> {
        let is_unlisted = |(key, file): &(&String, &FileEntry)| {
            let is_in_folder = key.split('/').next() == Some(self.owner.as_str());
            is_in_folder
                && file.is_verified()
                && !self.listed.contains(&stored_key(key, file.is_spare))
        };
        self.files.iter().filter(is_unlisted).map(|(key, _)| key.clone()).collect()
    }

    /// Reads back the files that the store does not list, until one shows that the listing is at fault.
    pub(super) fn verify_unlisted(&mut self, store: &dyn Store) -> StoreResult<()> {
        for key in self.unlisted() {
            if self.verify(store, &key)?.is_some()
                && !self.listed.contains(&stored_key(&key, self.files[&key].is_spare))
            {
                tracing::warn!(key, "the listings of the remote store omit files that it has");
                break;
            }
        }
        Ok(())
    }

    /// Reads back the least recently verified files, once for each new snapshot.
    pub(super) fn scrub(&mut self, store: &dyn Store, id: &SnapshotId) -> StoreResult<()> {
        if self.scrubbed.as_ref() >= Some(id) {
            return Ok(());
        }
        let needed = self.files.iter().filter(|(key, it)| it.is_verified() && self.needs(key));
        let mut files: Vec<_> = needed.map(|(key, it)| (it.state, key.clone())).collect();
        files.sort_unstable();
        let (mut count_left, mut bytes) = (files.len().div_ceil(SCRUB_RATIO), 0);
        for (_, key) in files {
            if count_left == 0 && bytes >= SCRUB_BYTES_MIN {
                break;
            }
            count_left = count_left.saturating_sub(1);
            bytes += self.verify(store, &key)?.unwrap_or(0).max(REQUEST_BYTES);
        }
        self.scrubbed = Some(id.clone());
        Ok(())
    }
}
