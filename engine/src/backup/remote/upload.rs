//! Uploads one snapshot to a store and verifies it.

use gridkv_storage::directory::{SnapshotFiles, SnapshotName};
#[cfg(feature = "file")]
use gridkv_storage::file::has_damaged_records;

use super::manifest::{SnapshotId, UploadManifest, UploadedFile, UploadedPart, owner};
use super::target::Store;

/// Uploads the files of a snapshot and then its manifest. Returns the uploaded part and the number
/// of bytes sent.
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
    let mut files = Vec::new();
    let segments = snapshot.segments.iter().map(|(path, _)| path.as_str());
    for path in SnapshotFiles::METADATA.into_iter().chain(segments) {
        let bytes = snapshot.read(path).map_err(|error| error.to_string())?;
        let is_segment = !SnapshotFiles::METADATA.contains(&path);
        if is_segment && has_damaged_records(&bytes) {
            tracing::error!(name = name.as_str(), path, "a snapshot file has damaged records");
            uploaded.is_damaged = true;
        }
        put_and_verify(store, &uploaded.file_key(path), &bytes)?;
        files.push(UploadedFile::new(path, &bytes));
    }
    let bytes = files.iter().map(|file| file.bytes).sum();
    let manifest =
        UploadManifest::new(part.map(|part| part.members.clone()).unwrap_or_default(), files);
    let key = uploaded.manifest_key();
    put_and_verify(store, &key, manifest.to_text().as_bytes()).inspect_err(|_| {
        // Other members count a manifest by its name alone, so delete it. Report the original error.
        let _ = store.delete(&key);
    })?;
    Ok((uploaded, bytes))
}

/// Uploads a file, then reads it back and compares it.
fn put_and_verify(store: &dyn Store, key: &str, bytes: &[u8]) -> Result<(), String> {
    store.put(key, bytes)?;
    if store.get(key)? != bytes {
        return Err(format!("{key} is damaged: the data read back differs from the upload"));
    }
    Ok(())
}

/// The files of a custom backend have an unknown format and cannot be checked.
#[cfg(not(feature = "file"))]
const fn has_damaged_records(_: &[u8]) -> bool {
    false
}
