//! The disk space that snapshots hold.
//!
//! A segment is shared by hard links between the WAL and any number of snapshots. Its space is
//! freed with its last link, so a set of snapshots can hold more than the sum of its members.

use std::collections::BTreeMap;
use std::fs::DirEntry;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::{Directory, SnapshotName};

/// The unit of `st_blocks`.
const STAT_BLOCK_BYTES: u64 = 512;

#[derive(Clone, Copy, Debug)]
struct Link {
    inode: u64,
    link_count: u64,
    bytes: u64,
}

/// The segments that one snapshot has on the file system of the data directory.
#[derive(Clone, Debug)]
pub struct SnapshotSpace(Vec<Link>);

impl SnapshotSpace {
    /// Returns the size of the segments in bytes, including the shared ones. It is 0 for a snapshot
    /// on another file system.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.0.iter().map(|link| link.bytes).sum()
    }

    /// Returns the bytes that each removal frees if the snapshots are removed in this order. Takes
    /// `O(n log n)` time for `n` links.
    pub fn freed_bytes<'a>(snapshots: impl IntoIterator<Item = &'a Self>) -> Vec<u64> {
        let mut removed_counts = BTreeMap::<u64, u64>::new();
        let mut freed = Vec::new();
        for snapshot in snapshots {
            let mut bytes = 0;
            for link in &snapshot.0 {
                let count = removed_counts.entry(link.inode).or_default();
                *count += 1;
                if *count == link.link_count {
                    bytes += link.bytes;
                }
            }
            freed.push(bytes);
        }
        freed
    }
}

impl Directory {
    /// Measures a snapshot, with one blocking system call for each segment. Files that cannot be
    /// examined are left out.
    #[must_use]
    pub fn snapshot_space(&self, name: &SnapshotName) -> SnapshotSpace {
        let device = self.path().metadata().map(|it| it.dev()).ok();
        let shards = entries(&self.snapshots_path().join(name.as_str()));
        let files = shards.flat_map(|it| entries(&it.path())).filter_map(|it| it.metadata().ok());
        let links = files.filter(|file| Some(file.dev()) == device).map(|file| Link {
            inode: file.ino(),
            link_count: file.nlink(),
            bytes: file.blocks() * STAT_BLOCK_BYTES,
        });
        SnapshotSpace(links.collect())
    }
}

fn entries(directory: &Path) -> impl Iterator<Item = DirEntry> + use<> {
    std::fs::read_dir(directory).into_iter().flatten().map_while(Result::ok)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_is_freed_with_its_last_link() {
        let link = |inode, link_count| Link { inode, link_count, bytes: inode };
        let (own, common, live) = (link(1, 1), link(10, 2), link(100, 3));
        let old = SnapshotSpace(vec![own, common, live]);
        let new = SnapshotSpace(vec![common, live]);
        assert_eq!(SnapshotSpace::freed_bytes([&old, &new]), [1, 10]);
        assert_eq!(SnapshotSpace::freed_bytes([&new, &old]), [0, 11]);
    }
}
