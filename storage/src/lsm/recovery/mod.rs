//! Opens the trees of a store, and determines whether it has lost durable writes.

pub(super) mod damage;
pub(super) mod files;
pub(super) mod marks;
mod salvage;

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use fjall::{LsmError, PersistMode};
use gridkv_cluster::ShardRange;

use self::damage::{Damage, MARKER, find_damage, mark_suspect, rebuild, remove_marker};
use self::files::SCRATCH_DIRECTORY;
use self::marks::{Mismatch, find_mismatches};
use self::salvage::{reconcile, salvage};
use super::ledger::{Batches, LOSS_KEY, Ledger};
use super::record::StoreState;
use super::threads::open_trees;
use super::trees::Trees;
use crate::atomic_file::UNUSABLE;
use crate::backend::{DataLoss, DiskOptions, Options, Tombstones};
use crate::directory::{Directory, LSM_DIRECTORY};
use crate::lineage::Lineage;

const UNREADABLE: &str = "a file in the directory `lsm` is missing or damaged";
const DAMAGED: &str = "records are unreadable";
const DAMAGED_WITHOUT_LOSS: &str = "a file is damaged, but all records are readable";
const CHECK_CACHE_BYTES: u64 = 1 << 20;

/// The condition of a store's files. A string describes the evidence of a loss.
enum Finding {
    Intact(Trees),
    /// The trees can be used, but lack batches.
    Incomplete(Trees, &'static str),
    /// Some files must be replaced. The path is that of the tree `values` if it is outdated.
    Unusable(&'static str, Option<PathBuf>),
    Foreign,
}

impl Finding {
    const fn evidence(&self) -> Option<&'static str> {
        match self {
            Self::Intact(_) => None,
            Self::Incomplete(_, evidence) | Self::Unusable(evidence, _) => Some(*evidence),
            Self::Foreign => Some(Lineage::FOREIGN),
        }
    }
}

/// Returns true if an error is caused by the contents of a directory, and not by a lack of
/// resources or permissions.
fn is_damage(error: &fjall::Error) -> bool {
    match error {
        fjall::Error::Io(error) | fjall::Error::Storage(LsmError::Io(error)) => matches!(
            error.kind(),
            ErrorKind::NotFound | ErrorKind::UnexpectedEof | ErrorKind::InvalidData
        ),
        error => !matches!(error, fjall::Error::Locked | fjall::Error::Poisoned),
    }
}

fn inspect(
    directory: &Path,
    cache_bytes: u64,
    range: ShardRange,
    lineage: &Lineage,
) -> fjall::Result<Finding> {
    let is_new = lineage.recorded().is_none();
    if is_new {
        files::remove_unfinished(directory)?;
    }
    // fjall would delete the remains of an incomplete tree, and replace it with an empty one.
    if !is_new && !files::has_all_trees(directory)? {
        return Ok(Finding::Unusable("a tree in `lsm/keyspaces` is missing", None));
    }
    files::restore_constant_files(directory)?;
    match open_trees(directory, cache_bytes)
        .and_then(|trees| verify(directory, trees, range, lineage))
    {
        Err(error) if is_damage(&error) => {
            tracing::error!(directory = %directory.display(), %error, "cannot open the trees");
            Ok(Finding::Unusable(UNREADABLE, None))
        }
        result => result,
    }
}

fn verify(
    directory: &Path,
    trees: Trees,
    range: ShardRange,
    lineage: &Lineage,
) -> fjall::Result<Finding> {
    let mismatches = find_mismatches(&trees, range)?;
    let batches = Batches::read(directory, &trees)?;
    if batches.are_foreign(lineage) {
        return Ok(Finding::Foreign);
    }
    if !mismatches.is_empty() {
        if mismatches.iter().all(|(_, it)| *it == Mismatch::Batches) {
            // fjall may be flushing the tree already, which erases this evidence.
            trees.state.insert(LOSS_KEY, [])?;
            trees.database.persist(PersistMode::SyncData)?;
        }
        let mut paths = mismatches.iter().map(|(tree, _)| tree.path());
        let values = paths.find(|it| *it == trees.values.path()).map(Path::to_owned);
        return Ok(Finding::Unusable("a tree in `lsm/keyspaces` is outdated or replaced", values));
    }
    let earlier = trees.state.contains_key(LOSS_KEY)?.then_some("an earlier start found a loss");
    Ok(match batches.find_loss(lineage).or(earlier) {
        Some(evidence) => Finding::Incomplete(trees, evidence),
        None => Finding::Intact(trees),
    })
}

/// Fails if a shard's directory has the files of another backend instead of trees.
fn check_backend(shard: &Path) -> io::Result<()> {
    let names: Vec<_> = files::list(shard)?.iter().map(|it| files::name_of(it)).collect();
    let is_harmless = |name: &String| {
        name.starts_with('.')
            || [SCRATCH_DIRECTORY, MARKER, UNUSABLE, "lost+found"].contains(&&**name)
    };
    if names.iter().any(|it| it == LSM_DIRECTORY) || names.iter().all(is_harmless) {
        Ok(())
    } else {
        Err(io::Error::other("its records were written by another backend"))
    }
}

/// Returns trees whose files are usable, and whether writes may have been lost. Fails with
/// [`DataLoss`] instead if that is fatal.
fn open_usable(
    options: &Options,
    disk: &DiskOptions,
    cache_bytes: u64,
) -> fjall::Result<(Trees, bool)> {
    let (shard, directory) = (&disk.directory, disk.directory.join(LSM_DIRECTORY));
    let report = |evidence: &str| {
        let (directory, evidence) = (shard.display().to_string(), evidence.to_owned());
        if disk.loss.is_fatal {
            return Err(io::Error::other(DataLoss { directory, evidence }));
        }
        tracing::error!(directory, evidence, "acknowledged writes may have been lost");
        Ok(())
    };
    let finding = inspect(&directory, cache_bytes, options.range, &disk.loss.lineage)?;
    let has_loss = finding.evidence().map(report).transpose()?.is_some();
    let is_member = options.tombstones == Tombstones::Keep;
    let trees = match finding {
        Finding::Intact(trees) | Finding::Incomplete(trees, _) => trees,
        Finding::Unusable(_, values) => {
            // An outdated value would have the version of its record, so no repair would replace it.
            let omitted = values.filter(|_| is_member);
            salvage(shard, &|part| Some(part) != omitted.as_deref(), true, |_| Ok(()))?;
            open_trees(&directory, cache_bytes)?
        }
        Finding::Foreign => {
            salvage(shard, &|_| false, true, |_| Ok(()))?;
            open_trees(&directory, cache_bytes)?
        }
    };
    // An operator may accept a loss that only `check` has found.
    let is_suspect = has_loss || shard.join(MARKER).exists() || (!is_member && !disk.loss.is_fatal);
    let mut damage = if is_suspect { find_damage(&trees)? } else { Damage::default() };
    if damage.trees.is_empty() {
        return Ok((trees, has_loss));
    }
    if damage.has_loss {
        report(DAMAGED)?;
    }
    damage.has_loss |= has_loss;
    rebuild(shard, trees, &damage)?;
    Ok((open_trees(&directory, cache_bytes)?, damage.has_loss))
}

/// Opens and verifies the trees of a store, and completes an interrupted clear.
pub(super) fn recover(
    options: &Options,
    disk: &DiskOptions,
    cache_bytes: u64,
) -> fjall::Result<(Trees, Ledger, StoreState)> {
    check_backend(&disk.directory)?;
    files::remove_tree(&disk.directory.join(SCRATCH_DIRECTORY))?;
    let start = || {
        let (trees, has_loss) = open_usable(options, disk, cache_bytes)?;
        remove_marker(&disk.directory)?;
        start_run(options, disk, trees, has_loss).inspect_err(|_| mark_suspect(&disk.directory))
    };
    match start() {
        // A compaction may meet a corrupt block at any time. The second attempt verifies the files.
        Err(fjall::Error::Poisoned) => start(),
        result => result,
    }
}

fn start_run(
    options: &Options,
    disk: &DiskOptions,
    trees: Trees,
    has_loss: bool,
) -> fjall::Result<(Trees, Ledger, StoreState)> {
    let directory = disk.directory.join(LSM_DIRECTORY);
    if trees.read_state()?.is_some_and(|it| it.is_clearing) {
        trees.clear()?;
    }
    let ledger = Ledger::open(&directory, &trees, disk.loss.lineage.clone(), has_loss)?;
    if has_loss {
        reconcile(&trees, options)?;
    }
    let state = trees.read_state()?.unwrap_or_default();
    Ok((trees, ledger, state))
}

/// The result of checking a shard of the backend `lsm`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LsmReport {
    /// Records, including tombstones.
    pub record_count: u64,
    /// Keys with a value.
    pub key_count: u64,
    /// Bytes of their keys and values.
    pub payload_bytes: u64,
    /// Tables with records or values.
    pub table_count: usize,
    /// Size of the files, in bytes.
    pub disk_bytes: u64,
    /// The evidence that writes have been lost or files are damaged, if there is any.
    pub loss: Option<&'static str>,
}

/// Verifies a shard like a starting node, and reads all its records. Opening trees modifies them, so
/// this uses a temporary copy in the shard's directory, which needs space for the journals.
///
/// # Errors
///
/// Fails if that copy cannot be created or opened for a reason other than damage.
pub fn check_lsm_shard(directory: &Directory, index: u16) -> io::Result<LsmReport> {
    let shard = directory.shard_path(index);
    let scratch = shard.join(SCRATCH_DIRECTORY);
    files::remove_tree(&scratch)?;
    let check = || {
        for path in files::list(&shard.join(LSM_DIRECTORY))? {
            files::copy_tree(&path, &scratch.join(files::name_of(&path)), u64::MAX)?;
        }
        let range = ShardRange::new(index, directory.shard_count());
        let finding = inspect(&scratch, CHECK_CACHE_BYTES, range, &directory.lineage(index))?;
        let mut report = LsmReport { loss: finding.evidence(), ..LsmReport::default() };
        if let Finding::Intact(trees) | Finding::Incomplete(trees, _) = finding {
            let damage = find_damage(&trees)?;
            if damage.has_loss {
                report.loss = Some(DAMAGED);
            } else {
                count(&trees, &mut report)?;
                if !damage.trees.is_empty() {
                    report.loss.get_or_insert(DAMAGED_WITHOUT_LOSS);
                }
            }
        }
        Ok::<_, fjall::Error>(report)
    };
    let report = check().map_err(io::Error::other);
    files::remove_tree(&scratch).and(report)
}

fn count(trees: &Trees, report: &mut LsmReport) -> fjall::Result<()> {
    let state = trees.read_state()?.unwrap_or_default();
    report.key_count = state.totals.key_count.saturating_sub(state.totals.hidden_count);
    report.payload_bytes = state.totals.payload_bytes;
    report.table_count = trees.records.table_count() + trees.values.table_count();
    report.disk_bytes = trees.usage().used_bytes;
    report.record_count = state.totals.key_count + state.totals.tombstone_count;
    Ok(())
}
