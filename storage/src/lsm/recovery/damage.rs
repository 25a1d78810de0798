//! Replaces the trees that have corrupt blocks. fjall notices such a block only when it reads it. It
//! never repairs or drops it, and stops all writes once a compaction has met it.
//!
//! Reading every block would make each start slow. A store that has had an error therefore leaves a
//! marker file, and only the start after that verifies its trees.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::path::Path;

use fjall::{Guard, Keyspace, Slice};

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

/// Reads all trees, and returns the positions in [`Trees::all`] of those that are partly unreadable.
pub(super) fn find_damaged(trees: &Trees) -> fjall::Result<Vec<usize>> {
    let mut damaged = Vec::new();
    for (position, tree) in trees.all().into_iter().enumerate() {
        if !visit(tree.iter(), |_, _| Ok(()))? {
            damaged.push(position);
        }
    }
    Ok(damaged)
}

/// Replaces the `damaged` trees with copies of their readable entries, which needs disk space for
/// those. The database must then be opened again, and be [reconciled](super::salvage::reconcile).
pub(super) fn rebuild(shard: &Path, trees: Trees, damaged: &[usize]) -> fjall::Result<()> {
    let paths: Vec<_> = damaged.iter().map(|it| trees.all()[*it].path().to_owned()).collect();
    drop(trees);
    let is_wanted = |part: &Path| !paths.iter().any(|it| it.file_name() == part.file_name());
    salvage(shard, &is_wanted, |new| {
        let old = open_trees(&shard.join(LSM_DIRECTORY), 0)?;
        damaged.iter().try_for_each(|it| copy_readable(old.all()[*it], new.all()[*it]))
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
