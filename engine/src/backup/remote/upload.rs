//! Uploads one snapshot to a store and verifies it. Files that the store has are not sent again.

use std::ops::Range;

use gridkv_core::error::error_chain;
use gridkv_storage::directory::{SnapshotFiles, SnapshotName};
#[cfg(feature = "file")]
use gridkv_storage::file as format;

use super::index::{FileState, Index};
use super::listing::set_registered;
use super::manifest::{
    SnapshotId, UploadManifest, UploadedFile, UploadedPart, checksum, owner, read_file, stored_key,
};
use super::target::{Failure, Store, StoreResult, put_and_verify};

/// The index is saved after this many files, so that another attempt need not read them back.
const UNSAVED_COUNT_MAX: usize = 64;

/// A file of a local snapshot, as it is stored.
pub(super) struct LocalFile {
    pub(super) file: UploadedFile,
    pub(super) bytes: Vec<u8>,
    pub(super) has_damaged_records: bool,
}

/// A snapshot to upload.
pub(super) struct LocalPart<'a> {
    pub(super) part: UploadedPart,
    pub(super) members: Vec<String>,
    pub(super) paths: Vec<&'a str>,
    pub(super) read: &'a dyn Fn(&str) -> Result<LocalFile, String>,
}

/// Returns the ID of a local snapshot.
pub(super) fn id_of(name: &SnapshotName, snapshot: &SnapshotFiles) -> SnapshotId {
    SnapshotId { cut_ms: snapshot.info.cut.wall().as_millis(), name: name.as_str().into() }
}

/// Uploads a snapshot of the data directory, as [`upload_part`] does.
pub(super) fn upload(
    store: &dyn Store,
    name: &SnapshotName,
    snapshot: &SnapshotFiles,
) -> Result<(UploadedPart, u64), String> {
    let read = |path: &str| {
        let mut bytes = snapshot.read(path).map_err(|error| error.to_string())?;
        if snapshot.metadata().any(|it| it == path) {
            let file = UploadedFile::new(path, &bytes);
            return Ok(LocalFile { file, bytes, has_damaged_records: false });
        }
        let has_damaged_records = format::has_damaged_records(&bytes);
        if has_damaged_records {
            tracing::error!(name = name.as_str(), path, "a snapshot file has damaged records");
        }
        let gap = format::unused_range(&bytes).unwrap_or_else(|| trailing_zeros(&bytes));
        bytes.drain(gap.clone());
        Ok(LocalFile { file: UploadedFile::segment(path, &bytes, gap), bytes, has_damaged_records })
    };
    let cluster = snapshot.info.part.as_ref();
    let owner = owner(cluster.map_or("", |it| &it.member), &snapshot.directory_id);
    let mut paths: Vec<&str> = snapshot.metadata().collect();
    paths.extend(snapshot.segments.iter().map(|(path, _)| path.as_str()));
    let members = cluster.map(|it| it.members.clone()).unwrap_or_default();
    let mut part = UploadedPart::new(id_of(name, snapshot), owner);
    part.is_damaged = format::has_lost_segments(&snapshot.path).map_err(|it| error_chain(&it))?;
    if part.is_damaged {
        tracing::error!(name = name.as_str(), "a snapshot has files that are not its segments");
    }
    upload_part(store, &LocalPart { part, members, paths, read: &read })
}

/// Reads back some earlier files, and uploads the files of a snapshot and then its manifest. If that exists already,
/// only bad files are replaced. Returns the part and the number of bytes sent. Reads all of the snapshot's files.
///
/// A snapshot with damaged records is still uploaded, because it may be the best copy available.
/// After an error, the uploaded files remain until [`retention`](super::retention) deletes them.
pub(super) fn upload_part(
    store: &dyn Store,
    local: &LocalPart<'_>,
) -> Result<(UploadedPart, u64), String> {
    let UploadedPart { id, owner, .. } = &local.part;
    let mut index = Index::load(store, owner)?;
    index.reconcile(store)?;
    index.verify_unlisted(store)?;
    index.scrub(store, id)?;
    index.confirm(store)?;
    index.save(store)?;
    set_registered(store, owner, true)?;
    let mut upload = Upload { store, local, index, sent_bytes: 0, unsaved_count: 0 };
    if upload.index.part(id).is_none() {
        upload.create()?;
    }
    if let Some(part) = upload.index.part(id).filter(|it| it.has_bad_files) {
        upload.repair(&part)?;
    }
    let part =
        upload.index.part(id).ok_or_else(|| format!("{id} was removed during its upload"))?;
    Ok((part, upload.sent_bytes))
}

struct Upload<'a> {
    store: &'a dyn Store,
    local: &'a LocalPart<'a>,
    index: Index,
    sent_bytes: u64,
    unsaved_count: usize,
}

impl Upload<'_> {
    fn create(&mut self) -> Result<(), String> {
        let (mut part, mut files) = (self.local.part.clone(), Vec::new());
        for path in &self.local.paths {
            let LocalFile { file, bytes, has_damaged_records } = (self.local.read)(path)?;
            self.send(&part.key_of(&file), &file.xxh3, &bytes)?;
            part.is_damaged |= has_damaged_records;
            files.push(file);
        }
        let manifest = UploadManifest::new(self.local.members.clone(), files).to_text();
        let key = part.manifest_key();
        self.index.announce(&part, manifest.as_bytes());
        self.index.save(self.store)?;
        put_and_verify(self.store, &key, manifest.as_bytes()).inspect_err(|_| {
            // Other members count a manifest by its name alone, so delete it. Report the original error.
            let _ = self.store.delete(&key);
        })?;
        self.index.reconcile(self.store)?;
        Ok(self.index.save(self.store)?)
    }

    /// Replaces the bad files of a part, unless the local ones have changed too.
    fn repair(&mut self, part: &UploadedPart) -> Result<(), String> {
        let is_wanted = |index: &Index, key: &str, xxh3: &str| {
            index.files.get(key).is_some_and(|it| !it.is_verified() && it.xxh3 == xxh3)
        };
        let mut files = Vec::new();
        for path in &self.local.paths {
            let LocalFile { file, bytes, .. } = (self.local.read)(path)?;
            if is_wanted(&self.index, &part.key_of(&file), &file.xxh3) {
                self.send(&part.key_of(&file), &file.xxh3, &bytes)?;
            }
            files.push(file);
        }
        let manifest = UploadManifest::new(self.local.members.clone(), files).to_text();
        let (key, xxh3) = (part.manifest_key(), checksum(manifest.as_bytes()));
        if is_wanted(&self.index, &key, &xxh3) {
            put_and_verify(self.store, &key, manifest.as_bytes())?;
            self.index.mark_verified(&key, &xxh3, false);
        }
        Ok(self.index.save(self.store)?)
    }

    /// Makes sure that the store has a verified copy of a file.
    fn send(&mut self, key: &str, xxh3: &str, bytes: &[u8]) -> StoreResult<()> {
        let (id, known) = (&self.local.part.id, self.index.files.get(key));
        if known.is_some_and(|it| it.is_verified() && it.xxh3 == xxh3) {
            self.index.add_file(key, xxh3, id);
            return Ok(());
        }
        let was_spare = known.is_some_and(|it| it.is_spare);
        let found = match known {
            Some(known) if known.state == FileState::Released => Err(Failure::Damaged),
            None if !self.index.listed.contains(key) => Err(Failure::Absent),
            // An earlier attempt may have sent it.
            _ => match read_file(self.store, key, xxh3, was_spare) {
                Ok((_, is_spare)) => Ok(is_spare),
                Err(error) if error.is_bad_file() => Err(error.failure),
                Err(error) => return Err(error),
            },
        };
        // An interrupted overwrite can delete a copy that was only unreadable for a while.
        let is_spare = found.unwrap_or_else(|failure| was_spare != (failure == Failure::Damaged));
        if found.is_err() {
            put_and_verify(self.store, &stored_key(key, is_spare), bytes)?;
            self.sent_bytes += bytes.len() as u64;
        }
        self.index.add_file(key, xxh3, id);
        self.index.mark_verified(key, xxh3, is_spare);
        self.unsaved_count += 1;
        if self.unsaved_count == UNSAVED_COUNT_MAX || is_spare != was_spare {
            self.unsaved_count = 0;
            self.index.save(self.store)?;
        }
        if is_spare != was_spare {
            // A copy that cannot be deleted only takes space.
            let _ = self.store.delete(&stored_key(key, was_spare));
        }
        Ok(())
    }
}

/// Returns the unused range of a file that is not a sealed segment.
fn trailing_zeros(bytes: &[u8]) -> Range<usize> {
    const ZEROS: [u8; 4_096] = [0; _];
    let zeros = bytes.rchunks_exact(ZEROS.len()).take_while(|block| **block == ZEROS);
    bytes.len() - zeros.count() * ZEROS.len()..bytes.len()
}

/// The files of a custom backend have an unknown format and cannot be examined.
#[cfg(not(feature = "file"))]
mod format {
    pub(super) const fn has_damaged_records(_: &[u8]) -> bool {
        false
    }

    #[expect(clippy::unnecessary_wraps, reason = "the signature is that of the `file` backend")]
    pub(super) const fn has_lost_segments(_: &std::path::Path) -> std::io::Result<bool> {
        Ok(false)
    }

    pub(super) const fn unused_range(_: &[u8]) -> Option<std::ops::Range<usize>> {
        None
    }
}
