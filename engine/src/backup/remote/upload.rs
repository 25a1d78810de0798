//! Uploads one snapshot to a store and verifies it. Segments that the store has are not sent again.

use std::collections::BTreeSet;
use std::ops::Range;

use gridkv_storage::directory::{SnapshotFiles, SnapshotName};
#[cfg(feature = "file")]
use gridkv_storage::file as format;

use super::manifest::{
    SEGMENTS_FOLDER, SnapshotId, UploadManifest, UploadedFile, UploadedPart, list_parts, owner,
};
use super::target::Store;

/// Each upload reads back one in this many of the segments that it shares with its predecessor.
/// Damage in the store would otherwise spoil all later snapshots, and show only in a restore.
const SCRUB_RATIO: usize = 16;

/// Uploads the files of a snapshot and then its manifest. Returns the uploaded part and the number
/// of bytes sent. Reads all of the snapshot's files.
///
/// A snapshot with damaged records is still uploaded, because it may be the best copy available.
/// After an error, the uploaded files remain until [`retention`](super::retention) deletes them.
pub(super) fn upload(
    store: &dyn Store,
    name: &SnapshotName,
    snapshot: &SnapshotFiles,
) -> Result<(UploadedPart, u64), String> {
    let part = snapshot.info.part.as_ref();
    let mut uploaded = UploadedPart {
        id: SnapshotId { cut_ms: snapshot.info.cut.wall().as_millis(), name: name.as_str().into() },
        owner: owner(part.map_or("", |part| &part.member), &snapshot.directory_id),
        is_damaged: false,
    };
    // The node stopped before it could record an earlier upload. Repeating the upload could only
    // damage it.
    if uploaded.manifest(store).is_ok() {
        return Ok((uploaded, 0));
    }
    let read = |path: &str| snapshot.read(path).map_err(|error| error.to_string());
    let (mut files, mut metadata_bytes) = (Vec::new(), 0);
    for path in snapshot.metadata() {
        let bytes = read(path)?;
        put_and_verify(store, &uploaded.file_key(path), &bytes)?;
        metadata_bytes += bytes.len() as u64;
        files.push(UploadedFile::new(path, &bytes));
    }
    let mut segments = Segments::list(store, uploaded.clone())?;
    for (path, _) in &snapshot.segments {
        let bytes = read(path)?;
        if format::has_damaged_records(&bytes) {
            tracing::error!(name = name.as_str(), path, "a snapshot file has damaged records");
            uploaded.is_damaged = true;
        }
        files.push(segments.store(path, bytes)?);
    }
    let manifest =
        UploadManifest::new(part.map(|part| part.members.clone()).unwrap_or_default(), files);
    let key = uploaded.manifest_key();
    put_and_verify(store, &key, manifest.to_text().as_bytes()).inspect_err(|_| {
        // Other members count a manifest by its name alone, so delete it. Report the original error.
        let _ = store.delete(&key);
    })?;
    Ok((uploaded, metadata_bytes + segments.sent_bytes))
}

/// The shared segments of one owner, during an upload.
pub(super) struct Segments<'a> {
    store: &'a dyn Store,
    part: UploadedPart,
    /// The names that the store lists. An interrupted upload may have left any of them incomplete.
    listed: BTreeSet<String>,
    /// The names that the owner's newest manifest has.
    verified: BTreeSet<String>,
    /// The number of verified segments to skip before the next one is read back.
    scrub_distance: usize,
    pub(super) sent_bytes: u64,
}

impl<'a> Segments<'a> {
    pub(super) fn list(store: &'a dyn Store, part: UploadedPart) -> Result<Self, String> {
        let listed = store.list(&format!("{}/{SEGMENTS_FOLDER}", part.owner))?;
        let newest = list_parts(store)?.into_iter().rfind(|it| it.owner == part.owner);
        // Without a readable manifest, every segment is compared.
        let manifest = newest.and_then(|it| it.manifest(store).ok());
        let verified: BTreeSet<_> = manifest.iter().flat_map(|it| it.segment_names()).collect();
        let scrub_distance = fastrand::usize(..verified.len().clamp(1, SCRUB_RATIO));
        let listed = listed.into_iter().collect();
        Ok(Self { store, part, listed, verified, scrub_distance, sent_bytes: 0 })
    }

    /// Sends a segment without its unused range, unless the store has an intact copy.
    pub(super) fn store(&mut self, path: &str, mut bytes: Vec<u8>) -> Result<UploadedFile, String> {
        let gap = format::unused_range(&bytes).unwrap_or_else(|| trailing_zeros(&bytes));
        bytes.drain(gap.clone());
        let file = UploadedFile::segment(path, &bytes, gap);
        let name = file.segment_name().expect("the file is a segment");
        let key = self.part.segment_key(&name);
        if self.listed.contains(&name) {
            let is_verified = self.verified.contains(&name);
            // A failed read is an error, because overwriting a good copy would put it at risk.
            if (is_verified && !self.is_scrub_due()) || self.store.get(&key)? == bytes {
                return Ok(file);
            }
            if is_verified {
                tracing::warn!(key, "a file has changed in the remote store; sending it again");
            }
        }
        put_and_verify(self.store, &key, &bytes).inspect_err(|_| {
            // A later upload might skip this copy. Report the original error.
            if self.verified.contains(&name) && self.store.get(&key).is_ok_and(|it| it != bytes) {
                let _ = self.store.delete(&key);
            }
        })?;
        self.sent_bytes += bytes.len() as u64;
        Ok(file)
    }

    fn is_scrub_due(&mut self) -> bool {
        let is_due = self.scrub_distance == 0;
        self.scrub_distance = if is_due { SCRUB_RATIO } else { self.scrub_distance } - 1;
        is_due
    }
}

/// Returns the unused range of a file that is not a sealed segment.
fn trailing_zeros(bytes: &[u8]) -> Range<usize> {
    const ZEROS: [u8; 4_096] = [0; _];
    let zeros = bytes.rchunks_exact(ZEROS.len()).take_while(|block| **block == ZEROS);
    bytes.len() - zeros.count() * ZEROS.len()..bytes.len()
}

/// Uploads a file, then reads it back and compares it.
fn put_and_verify(store: &dyn Store, key: &str, bytes: &[u8]) -> Result<(), String> {
    store.put(key, bytes)?;
    if store.get(key)? != bytes {
        return Err(format!("{key} is damaged: the data read back differs from the upload"));
    }
    Ok(())
}

/// The files of a custom backend have an unknown format and cannot be examined.
#[cfg(not(feature = "file"))]
mod format {
    pub(super) const fn has_damaged_records(_: &[u8]) -> bool {
        false
    }

    pub(super) const fn unused_range(_: &[u8]) -> Option<std::ops::Range<usize>> {
        None
    }
}
