//! Replaces the trees that have corrupt blocks. fjall notices such a block only when it reads it. It
//! never repairs or drops it, and stops all writes once a compaction has met it, even in an
//! overwritten value.
//!
//! Reading every block would make each start slow. A store that has had an error therefore leaves a
//! marker file, and only the start after that verifies its trees.

use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::path::Path;

use fjall::{AbstractTree as _, Guard, Keyspace, Slice};
use xxhash_rust::xxh3::Xxh3Default;

use super::is_damage;
use super::salvage::salvage;
use crate::directory::LSM_DIRECTORY;
use crate::lsm::threads::open_trees;
use crate::lsm::trees::Trees;

/// The name of the marker, next to the directory `lsm`.
pub(super) const MARKER: &str = "lsm.suspect";

/// Has the next start verify the trees of the shard in this directory.
pub(in crate::lsm) fn mark_suspect(shard: &Path) {
    if let Err(error) = File::create(shard.join(MARKER)) {
        tracing::debug!(directory = %shard.display(), %error, "cannot mark the trees as suspect");
    }
}

pub(super) fn remove_marker(shard: &Path) -> io::Result<()> {
    match std::fs::remove_file(shard.join(MARKER)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// The damage in the tables and value files of a database.
#[derive(Default)]
pub(super) struct Damage {
    /// The positions in [`Trees::all`] of the trees that must be replaced.
    pub(super) trees: Vec<usize>,
    /// False if all entries are readable, as when only overwritten values are damaged.
    pub(super) has_loss: bool,
}

/// Reads all entries, and verifies all files.
pub(super) fn find_damage(trees: &Trees) -> fjall::Result<Damage> {
    let mut damage = Damage::default();
    for (position, tree) in trees.all().into_iter().enumerate() {
        let is_readable = visit(tree.iter(), |_, _| Ok(()))?;
        damage.has_loss |= !is_readable;
        if !is_readable || !has_intact_files(tree)? {
            damage.trees.push(position);
        }
    }
    Ok(damage)
}

/// Compares the files of a tree with their checksums, which also cover filters and overwritten values.
fn has_intact_files(tree: &Keyspace) -> io::Result<bool> {
    // This keeps a compaction from removing the files.
    let version = tree.tree.current_version();
    let tables = version.iter_tables().map(|it| (it.path.as_path(), it.checksum()));
    let values = version.blob_files.iter().map(|it| (it.path(), it.checksum()));
    for (path, expected) in tables.chain(values) {
        let (mut file, mut hasher) = (BufReader::new(File::open(path)?), Xxh3Default::new());
        while let bytes @ [_, ..] = file.fill_buf()? {
            hasher.update(bytes);
            let count = bytes.len();
            file.consume(count);
        }
        if hasher.digest128() != expected.into_u128() {
            tracing::error!(path = %path.display(), "a file does not match its checksum");
            return Ok(false);
        }
    }
    Ok(true)
}

/// Replaces the damaged trees with copies of their readable entries, which needs disk space for
/// those. The database must then be opened again.
pub(super) fn rebuild(shard: &Path, trees: Trees, damage: &Damage) -> fjall::Result<()> {
    let paths: Vec<_> = damage.trees.iter().map(|it| trees.all()[*it].path().to_owned()).collect();
    drop(trees);
    let is_wanted = |part: &Path| !paths.iter().any(|it| it.file_name() == part.file_name());
    salvage(shard, &is_wanted, damage.has_loss, |new| {
        let old = open_trees(&shard.join(LSM_DIRECTORY), 0)?;
        damage.trees.iter().try_for_each(|it| copy_readable(old.all()[*it], new.all()[*it]))
    })
}

/// Passes entries to `each`. Returns false if one is unreadable, which ends the iteration.
fn visit(
    entries: impl Iterator<Item = Guard>,
    mut each: impl FnMut(Slice, Slice) -> fjall::Result<()>,
) -> fjall::Result<bool> {
    for entry in entries {
        match entry.into_inner() {
            Ok((key, value)) => each(key, value)?,
            Err(error) if is_damage(&error) => return Ok(false),
            Err(error) => return Err(error),
        }
    }
    Ok(true)
}

/// Copies the entries before each unreadable range, and reads backwards to find those after it.
fn copy_readable(from: &Keyspace, to: &Keyspace) -> fjall::Result<()> {
    let (mut start, mut last) = (Unbounded, None);
    loop {
        let is_complete = visit(from.range::<Slice, _>((start, Unbounded)), |key, value| {
            last = Some(key.clone());
            to.insert(key, value)
        })?;
        if is_complete {
            return Ok(());
        }
        let next = find_readable(from, last.as_deref().unwrap_or_default())?;
        let gap =
            (last.clone().map_or(Unbounded, Excluded), next.clone().map_or(Unbounded, Excluded));
        visit(from.range::<Slice, _>(gap).rev(), |key, value| to.insert(key, value))?;
        let Some(next) = next else { return Ok(()) };
        (start, last) = (Included(next.clone()), Some(next));
    }
}

/// Returns a key above `last` at which an iteration can start. The distance in the first eight bytes,
/// which for records are the token, doubles with each attempt.
fn find_readable(tree: &Keyspace, last: &[u8]) -> fjall::Result<Option<Slice>> {
    let prefix = std::array::from_fn(|at| last.get(at).copied().unwrap_or(0));
    let candidates = (0..u64::BITS).map_while(|it| u64::from_be_bytes(prefix).checked_add(1 << it));
    for key in candidates.map(u64::to_be_bytes) {
        if visit(tree.range(key..).take(1), |_, _| Ok(()))? {
            return Ok(Some(key[..].into()));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    #[ignore = "slow"]
    fn copy_continues_after_a_corrupt_block() {
        const COUNT: u64 = 5_000;
        let directory = tempfile::tempdir().unwrap();
        let open = |name| Trees::open(&directory.path().join(name), 0).unwrap();
        let old = open("old");
        (0..COUNT).for_each(|it| old.records.insert((it << 50).to_be_bytes(), [7; 100]).unwrap());
        old.records.rotate_memtable_and_wait().unwrap();
        let path = old.records.tree.current_version().iter_tables().next().unwrap().path.clone();
        assert!(find_damage(&old).unwrap().trees.is_empty());
        let mut bytes = fs::read(&*path).unwrap();
        let at = bytes.len() / 3;
        bytes[at] ^= 4;
        fs::write(&*path, bytes).unwrap();
        assert!(find_damage(&old).unwrap().has_loss);
        let new = open("new");
        copy_readable(&old.records, &new.records).unwrap();
        assert!((COUNT - 50..COUNT).contains(&(new.records.len().unwrap() as u64)));
    }
}
