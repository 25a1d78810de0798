//! Makes a store usable again after a loss.
//!
//! fjall opens a database only if all its files are intact. A new one is therefore assembled from
//! those *parts* of the old one that fjall accepts: whole trees, and prefixes of journals. The old
//! directory is then moved aside unchanged.

use std::fs;
use std::path::{Path, PathBuf};

use fjall::PersistMode;
use gridkv_cluster::Mutation;
use gridkv_cluster::model::token::hidden::is_hidden;

use super::files::{self, CATALOG, SCRATCH_DIRECTORY, TREE_COUNT, TREES_DIRECTORY};
use super::is_damage;
use super::marks::{MARKS_KEY, entries_outside};
use crate::atomic_file::{set_aside, sync_parent};
use crate::backend::Options;
use crate::directory::LSM_DIRECTORY;
use crate::lsm::ledger::LOSS_KEY;
use crate::lsm::record::{
    self, DecodeError, STATE_KEY, StoredRecord, Totals, expiry_key, split_tree_key,
};
use crate::lsm::threads::open_trees;
use crate::lsm::trees::Trees;

/// The search for the readable prefix of a journal ends at this precision, in bytes.
const PREFIX_PRECISION_BYTES: u64 = 64;
/// Number of writes per batch while the trees are reconciled.
const BATCH_LEN_MAX: usize = 4_096;

/// A tree or a journal.
struct Part {
    from: PathBuf,
    /// Its path in the new database.
    to: PathBuf,
    bytes_max: u64,
}

/// A new database, and the parts that it has accepted.
struct Assembly {
    directory: PathBuf,
    parts: Vec<Part>,
    /// A number above that of every old tree.
    unused_id: usize,
}

impl Assembly {
    /// Creates the database from the parts, and opens it.
    fn open(&self) -> fjall::Result<Trees> {
        files::remove_tree(&self.directory)?;
        for Part { from, to, bytes_max } in &self.parts {
            files::copy_tree(from, to, *bytes_max)?;
        }
        if !self.parts.is_empty() {
            // fjall numbers new trees above this directory, so they reuse no number of the catalog.
            fs::create_dir(self.directory.join(TREES_DIRECTORY).join(self.unused_id.to_string()))?;
        }
        files::restore_constant_files(&self.directory)?;
        // A new tree receives the journal's records only when it is opened for the second time.
        drop(open_trees(&self.directory, 0)?);
        let trees = open_trees(&self.directory, 0)?;
        trees.read_state()?;
        trees.read_heads()?;
        Ok(trees)
    }

    /// Adds a part, unless the database cannot be opened with it. Returns true if it was added.
    fn try_add(&mut self, from: &Path, within: &str, bytes_max: u64) -> fjall::Result<bool> {
        let to = self.directory.join(within).join(files::name_of(from));
        self.parts.push(Part { from: from.to_owned(), to, bytes_max });
        match self.open() {
            Err(error) if is_damage(&error) => {
                self.parts.pop();
                Ok(false)
            }
            result => result.map(|_| true),
        }
    }

    /// Adds the longest prefix of a journal with which the database can be opened.
    fn add_journal(&mut self, journal: &Path) -> fjall::Result<()> {
        if self.try_add(journal, "", u64::MAX)? {
            return Ok(());
        }
        let (mut accepted, mut rejected) = (0, journal.metadata()?.len());
        while rejected - accepted > PREFIX_PRECISION_BYTES {
            let middle = u64::midpoint(accepted, rejected);
            if self.try_add(journal, "", middle)? {
                self.parts.pop();
                accepted = middle;
            } else {
                rejected = middle;
            }
        }
        self.try_add(journal, "", accepted).map(drop)
    }
}

/// Replaces the database of a shard with one that has its usable parts, among those that `is_wanted`
/// accepts, and with what `fill` adds. If it `has_loss`, the new database has [`LOSS_KEY`], and
/// must be [reconciled](reconcile).
pub(super) fn salvage(
    shard: &Path,
    is_wanted: &dyn Fn(&Path) -> bool,
    has_loss: bool,
    fill: impl FnOnce(&Trees) -> fjall::Result<()>,
) -> fjall::Result<()> {
    let (old, scratch) = (shard.join(LSM_DIRECTORY), shard.join(SCRATCH_DIRECTORY));
    let entries = files::list(&old.join(TREES_DIRECTORY))?;
    let ids = entries.iter().filter_map(|it| files::name_of(it).parse::<usize>().ok());
    let unused_id = ids.map(|id| id + 1).fold(TREE_COUNT, usize::max);
    let mut assembly = Assembly { directory: scratch.join("new"), parts: Vec::new(), unused_id };
    let (mut trees, mut journals) = (files::list_trees(&old)?, files::list_journals(&old)?);
    trees.retain(|it| is_wanted(it));
    journals.retain(|it| is_wanted(it));
    let catalog = trees.extract_if(.., |it| files::name_of(it) == CATALOG).next();
    let mut has_catalog = match catalog {
        Some(catalog) => assembly.try_add(&catalog, TREES_DIRECTORY, u64::MAX)?,
        None => false,
    };
    // The catalog of a new database is equivalent, unless a tree has been created later.
    if !has_catalog && trees.len() + journals.len() > 0 && unused_id == TREE_COUNT {
        let blank = scratch.join("blank");
        drop(open_trees(&blank, 0)?);
        let catalog = blank.join(TREES_DIRECTORY).join(CATALOG);
        has_catalog = assembly.try_add(&catalog, TREES_DIRECTORY, u64::MAX)?;
    }
    if has_catalog {
        for tree in &trees {
            assembly.try_add(tree, TREES_DIRECTORY, u64::MAX)?;
        }
        journals.iter().try_for_each(|it| assembly.add_journal(it))?;
    }
    let trees = assembly.open()?;
    fill(&trees)?;
    if has_loss {
        trees.state.insert(LOSS_KEY, [])?;
    }
    trees.state.remove(MARKS_KEY)?;
    trees.database.persist(PersistMode::SyncAll)?;
    drop(trees);
    files::sync_tree(&assembly.directory)?;
    set_aside(&old)?;
    fs::rename(&assembly.directory, &old)?;
    sync_parent(&old).map_err(|error| error.source)?;
    Ok(files::remove_tree(&scratch)?)
}

/// Makes the trees agree with the tree `records` after a loss, which may have affected each of them
/// differently. Removes the records that lack their value or belong to another shard.
pub(super) fn reconcile(trees: &Trees, options: &Options) -> fjall::Result<()> {
    let mut state = trees.read_state()?.unwrap_or_default();
    state.totals = Totals::default();
    trees.names.clear()?;
    trees.expiries.clear()?;
    for guard in entries_outside(&trees.values, options.range) {
        trees.values.remove(guard.key()?)?;
    }
    let mut batch = trees.database.batch();
    for guard in trees.records.iter() {
        let (tree_key, record) = guard.into_inner()?;
        let (token, key) = split_tree_key(&tree_key).ok_or(DecodeError)?;
        let stored = StoredRecord::decode(record, key)?;
        let key = stored.key(key);
        let meta = stored.meta(key.len());
        let has_value = !meta.is_separated()
            || trees.values.size_of(&tree_key)?.map(|it| it as usize) == meta.value_len;
        if has_value && options.range.contains(token) {
            state.totals.add(key, &meta);
            state.version_max = state.version_max.max(meta.version);
            if let Some(at) = meta.name_entry().filter(|_| !key.is_empty() && !is_hidden(key)) {
                let name = record::name_key(&options.token_key, key);
                batch.insert(&trees.names, &*name, record::encode_name_value(key, at));
            }
            if let Some(at) = meta.value_expiry() {
                let stub = |it: Mutation<'_>| StoredRecord::stub(&it).record;
                let stub = stored.mutation(key).map_or_else(|| stored.record.clone(), stub);
                batch.insert(&trees.expiries, expiry_key(at, &tree_key), stub);
            }
        } else {
            batch.remove(&trees.records, tree_key.clone());
            batch.remove(&trees.values, tree_key.clone());
        }
        if batch.len() >= BATCH_LEN_MAX {
            std::mem::replace(&mut batch, trees.database.batch()).commit()?;
        }
    }
    batch.insert(&trees.state, STATE_KEY, state.encode());
    batch.durability(Some(PersistMode::SyncData)).commit()
}
