//! Turns blocks that the disk cannot read into corrupt ones, which recovery and repair can skip.
//!
//! Writing a block also makes a disk replace its bad sector. The page cache is bypassed, because it fails the reads of
//! all blocks that share a folio with a bad one: 128 of them in a trial on ext4.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::{Directory, DirectoryError, io};
use crate::atomic_file::UNUSABLE;
use crate::disk::{BLOCK_BYTES, zeroed};

const CHUNK_BYTES: usize = 256 * BLOCK_BYTES;
/// A block counts as unreadable after this many failed reads.
const ATTEMPT_COUNT: usize = 3;
/// With more unreadable blocks, the disk or its connection has probably failed as a whole, and may come back.
const BLOCK_COUNT_MAX: usize = 1_024;

impl Directory {
    /// Overwrites each 4 KiB block of the shards' files that cannot be read with zeros. Returns the files and the
    /// offsets. Reads all files, and blocks the caller. No store may be open.
    ///
    /// # Errors
    ///
    /// [`DirectoryError`] for any other I/O error. If over 1,024 blocks are unreadable, nothing is overwritten.
    pub fn zero_unreadable_blocks(&self) -> Result<Vec<(PathBuf, u64)>, DirectoryError> {
        let mut found = Vec::new();
        let mut paths: Vec<_> = (0..self.shard_count()).map(|it| self.shard_path(it)).collect();
        while let Some(path) = paths.pop() {
            if path.is_dir() && !path.ends_with(UNUSABLE) {
                for entry in path.read_dir().map_err(io("list", &path))? {
                    paths.push(entry.map_err(io("list", &path))?.path());
                }
            } else if path.is_file() {
                let blocks =
                    scan(&path, BLOCK_COUNT_MAX - found.len()).map_err(io("read", &path))?;
                found.extend(blocks.into_iter().map(|offset| (path.clone(), offset)));
            }
        }
        for (path, offset) in &found {
            overwrite(path, *offset).map_err(io("write", path))?;
            tracing::error!(file = %path.display(), offset, "overwrote an unreadable block");
        }
        Ok(found)
    }
}

/// Opens a file for direct I/O, if its file system supports that.
fn open(path: &Path, access: OFlags) -> io::Result<File> {
    let open = |flags| rustix::fs::open(path, access | OFlags::CLOEXEC | flags, Mode::empty());
    match open(OFlags::DIRECT) {
        Err(Errno::INVAL) => Ok(open(OFlags::empty())?.into()),
        result => Ok(result?.into()),
    }
}

fn scan(path: &Path, count_max: usize) -> io::Result<Vec<u64>> {
    let file = open(path, OFlags::RDONLY)?;
    let bytes = file.metadata()?.len();
    find_unreadable(bytes, count_max, |buffer, offset| {
        // A read that fails after some blocks returns their length instead of the error.
        let expected = (bytes - offset).min(buffer.len() as u64);
        let is_whole = file.read_at(buffer, offset)? as u64 >= expected;
        if is_whole { Ok(()) } else { Err(Errno::IO.into()) }
    })
}

/// Returns the offsets of the unreadable blocks among `bytes` bytes. Fails if there are more than `count_max`.
fn find_unreadable(
    bytes: u64,
    count_max: usize,
    mut read: impl FnMut(&mut [u8], u64) -> io::Result<()>,
) -> io::Result<Vec<u64>> {
    let mut is_readable = |buffer: &mut [u8], offset| match read(buffer, offset) {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => Ok(false),
        result => result.map(|()| true),
    };
    let (mut buffer, mut found) = (zeroed(CHUNK_BYTES), Vec::new());
    for start in (0..bytes).step_by(CHUNK_BYTES) {
        let len = (bytes - start).min(CHUNK_BYTES as u64) as usize;
        let chunk = &mut buffer[..len.next_multiple_of(BLOCK_BYTES)];
        if is_readable(chunk, start)? {
            continue;
        }
        'blocks: for (block, offset) in
            chunk.chunks_mut(BLOCK_BYTES).zip((start..).step_by(BLOCK_BYTES))
        {
            for _ in 0..ATTEMPT_COUNT {
                if is_readable(block, offset)? {
                    continue 'blocks;
                }
            }
            if found.len() == count_max {
                return Err(Errno::IO.into());
            }
            found.push(offset);
        }
    }
    Ok(found)
}

fn overwrite(path: &Path, offset: u64) -> io::Result<()> {
    let file = open(path, OFlags::RDWR)?;
    let bytes = file.metadata()?.len();
    file.write_all_at(&zeroed(BLOCK_BYTES), offset)?;
    // The last block may have been short.
    file.set_len(bytes)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_blocks_that_keep_failing_are_unreadable() {
        let (bytes, transient) = (CHUNK_BYTES as u64 + 10, 0);
        let find = |count_max| {
            let mut bad = vec![transient, transient, transient];
            find_unreadable(bytes, count_max, |buffer, at| {
                let range = at..at + buffer.len() as u64;
                let is_bad = bad.pop_if(|it| range.contains(it)).is_some()
                    || [9_000, bytes - 1].iter().any(|it| range.contains(it));
                if is_bad { Err(Errno::IO.into()) } else { Ok(()) }
            })
        };
        assert_eq!(find(2).unwrap(), [8_192, CHUNK_BYTES as u64]);
        assert!(find(1).is_err());
    }

    #[test]
    fn short_last_block_keeps_its_length() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, [1; BLOCK_BYTES + 10]).unwrap();
        assert_eq!(scan(file.path(), 0).unwrap(), [0; 0]);
        overwrite(file.path(), BLOCK_BYTES as u64).unwrap();
        assert_eq!(std::fs::read(&file).unwrap(), [&[1; BLOCK_BYTES][..], &[0; 10]].concat());
    }
}
