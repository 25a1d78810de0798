//! Verifies that the segments of a new snapshot have not been truncated since they were written.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use super::format::{DATA_START, HeaderBlock, parse_header};
use crate::directory::{Directory, DirectoryError};

/// Checks the size of these segments of each shard against their headers. Blocks on one read for each.
///
/// # Errors
///
/// [`DirectoryError::Damaged`] for the first that is too short or has lost its start, or [`DirectoryError::Io`].
pub(crate) fn verify_segment_sizes(
    directory: &Directory,
    files: &[Vec<String>],
) -> Result<(), DirectoryError> {
    for (index, names) in (0..directory.shard_count()).zip(files) {
        for path in names.iter().map(|name| directory.shard_path(index).join(name)) {
            match is_truncated(&path) {
                Ok(false) => {}
                Ok(true) => {
                    return Err(DirectoryError::Damaged {
                        path,
                        reason: "it was truncated".to_owned(),
                    });
                }
                Err(reason) => return Err(DirectoryError::Io { doing: "read", path, reason }),
            }
        }
    }
    Ok(())
}

fn is_truncated(path: &Path) -> io::Result<bool> {
    let (file, mut start) = (File::open(path)?, Vec::new());
    let bytes = file.metadata()?.len();
    file.take(DATA_START as u64).read_to_end(&mut start)?;
    // Later writes extend a file that is still in use, and leave a hole at its start.
    Ok(match parse_header(&start) {
        HeaderBlock::Valid(header) => bytes < header.file_bytes.into(),
        HeaderBlock::Blank => true,
        HeaderBlock::Unknown(_) | HeaderBlock::Damaged => false,
    })
}
