//! The files of a fjall database.
//!
//! ```text
//! lsm/version, lsm/lock       the same in every database
//! lsm/N.jnl                   the journals, which all trees share
//! lsm/keyspaces/0/            the tree that has the names of the others
//! lsm/keyspaces/N/current     names the current version of a tree
//! lsm/keyspaces/N/vN          a version, which lists the files in tables/ and blobs/
//! ```

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use fjall::{AbstractTree as _, Keyspace};

use crate::atomic_file::{Access, parent_of, replace};
use crate::lsm::trees::Trees;

/// The directory next to `lsm` in which a copy of the database is assembled.
pub(super) const SCRATCH_DIRECTORY: &str = "lsm.tmp";
pub(super) const TREES_DIRECTORY: &str = "keyspaces";
/// The name of the tree that has the names of the others.
pub(super) const CATALOG: &str = "0";
/// The trees of a store, and the catalog.
pub(super) const TREE_COUNT: usize = 8;
const CURRENT: &str = "current";
/// The names and contents of the files that are the same in every database.
const CONSTANT_FILES: [(&str, &[u8]); 2] = [("version", b"FJL\x03"), ("lock", b"")];
/// The subdirectories of a tree whose files are never modified.
const IMMUTABLE_DIRECTORIES: [&str; 2] = ["tables", "blobs"];

pub(super) fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Returns the sorted entries of a directory, or none if it does not exist.
pub(super) fn list(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut paths = entries.map(|it| Ok(it?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.sort_unstable();
    Ok(paths)
}

pub(in crate::lsm) fn list_journals(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = list(directory)?;
    paths.retain(|path| path.extension().is_some_and(|it| it == "jnl"));
    Ok(paths)
}

/// Returns the trees that have a current version.
pub(super) fn list_trees(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = list(&directory.join(TREES_DIRECTORY))?;
    paths.retain(|path| path.join(CURRENT).exists());
    Ok(paths)
}

pub(super) fn has_all_trees(directory: &Path) -> io::Result<bool> {
    Ok(has_catalog(directory) && list_trees(directory)?.len() >= TREE_COUNT)
}

fn has_catalog(directory: &Path) -> bool {
    directory.join(TREES_DIRECTORY).join(CATALOG).join(CURRENT).exists()
}

/// Removes a database whose creation was interrupted before it had a tree, which fjall cannot open.
pub(super) fn remove_unfinished(directory: &Path) -> io::Result<()> {
    let trees = list(&directory.join(TREES_DIRECTORY))?;
    if trees.iter().any(|it| name_of(it) != CATALOG) {
        return Ok(());
    }
    for journal in list_journals(directory)? {
        let mut start = [0];
        if File::open(journal)?.read(&mut start)? > 0 && start != [0] {
            return Ok(());
        }
    }
    remove_tree(directory)
}

/// Restores the missing files of a database that hold no data. That includes an empty journal,
/// without which fjall would reuse sequence numbers.
pub(super) fn restore_constant_files(directory: &Path) -> io::Result<()> {
    if list(directory)?.is_empty() {
        return Ok(());
    }
    let journal = list_journals(directory)?.is_empty().then_some(("0.jnl", &[][..]));
    for (name, bytes) in CONSTANT_FILES.into_iter().chain(journal) {
        let path = directory.join(name);
        if !path.try_exists()? {
            replace(&path, ".tmp", Access::Default, bytes).map_err(|error| error.source)?;
        }
    }
    Ok(())
}

/// Removes a directory and its contents, if it exists.
pub(super) fn remove_tree(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Copies a file or directory, with hard links to immutable files and at most `bytes_max` bytes of
/// each other file.
pub(super) fn copy_tree(from: &Path, to: &Path, bytes_max: u64) -> io::Result<()> {
    if from.is_dir() {
        fs::create_dir_all(to)?;
        return list(from)?
            .iter()
            .try_for_each(|it| copy_tree(it, &to.join(name_of(it)), bytes_max));
    }
    fs::create_dir_all(parent_of(to))?;
    let is_immutable = IMMUTABLE_DIRECTORIES.contains(&&*name_of(parent_of(from)));
    if !is_immutable || fs::hard_link(from, to).is_err() {
        io::copy(&mut File::open(from)?.take(bytes_max), &mut File::create_new(to)?)?;
    }
    Ok(())
}

/// Makes a file or directory and its contents durable.
pub(super) fn sync_tree(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        list(path)?.iter().try_for_each(|it| sync_tree(it))?;
    }
    File::open(path)?.sync_all()
}

/// Returns true if a file of an open database is missing. A concurrent flush or compaction may
/// briefly look like that.
pub(in crate::lsm) fn has_missing_files(trees: &Trees) -> bool {
    let is_complete = |tree: &Keyspace| {
        let version = tree.tree.current_version();
        let own = [CURRENT.to_owned(), format!("v{}", version.id())];
        own.iter().all(|name| tree.path().join(name).exists())
            && version.iter_tables().all(|it| it.path.exists())
            && version.blob_files.iter().all(|it| it.path().exists())
    };
    let directory = parent_of(parent_of(trees.records.path()));
    list_journals(directory).is_ok_and(|it| it.len() < trees.database.journal_count())
        || !has_catalog(directory)
        || !trees.all().into_iter().all(is_complete)
}

/// Notices that the path of an open database leads to another directory. fjall creates and removes its files by
/// path, so it would destroy the database of a node that has started there.
pub(in crate::lsm) struct DirectoryWatch {
    path: PathBuf,
    /// Keeps the inode from being reused.
    handle: File,
}

impl DirectoryWatch {
    pub(in crate::lsm) const REPLACED: ErrorKind = ErrorKind::StaleNetworkFileHandle;

    pub(in crate::lsm) fn new(trees: &Trees) -> io::Result<Self> {
        let path = parent_of(parent_of(trees.records.path())).to_owned();
        Ok(Self { handle: File::open(&path)?, path })
    }

    /// Fails if that has happened. A path that leads nowhere is harmless.
    pub(in crate::lsm) fn check(&self) -> io::Result<()> {
        match [self.handle.metadata(), self.path.metadata()] {
            [Ok(own), Ok(found)] if (own.dev(), own.ino()) != (found.dev(), found.ino()) => {
                let problem = format!("{} has been replaced", self.path.display());
                Err(io::Error::new(Self::REPLACED, problem))
            }
            _ => Ok(()),
        }
    }
}

/// Notices that a journal of an open database has been replaced or truncated. fjall only appends to them.
#[derive(Default)]
pub(in crate::lsm) struct JournalWatch {
    /// The inode and the size of each journal at the last check.
    seen: BTreeMap<PathBuf, (u64, u64)>,
    is_damaged: bool,
}

impl JournalWatch {
    /// Returns true if that has happened at any time since the first check.
    pub(in crate::lsm) fn check(&mut self, trees: &Trees) -> bool {
        let paths = list_journals(parent_of(parent_of(trees.records.path()))).unwrap_or_default();
        let describe = |path: PathBuf| path.metadata().ok().map(|it| (path, (it.ino(), it.len())));
        let found: BTreeMap<_, _> = paths.into_iter().filter_map(describe).collect();
        self.is_damaged |= found.iter().any(|(path, (inode, bytes))| {
            self.seen.get(path).is_some_and(|seen| seen.0 != *inode || seen.1 > *bytes)
        });
        self.seen = found;
        self.is_damaged
    }
}
