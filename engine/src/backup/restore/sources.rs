//! The snapshots that a restore reads: local directories, or copies in a remote store.
//!
//! If a file of a remote part is missing or damaged, the work starts over without that part, as long as the others
//! are complete. The downloads are kept for that.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use gridkv_cluster::model::token::SLOT_COUNT;
use gridkv_core::error::error_chain;
use gridkv_storage::directory::{ClusterPart, Directory, SnapshotInfo};
use gridkv_storage::file::{RestoreWindow, Retention};

use super::scratch::Scratch;
use crate::backup::remote::{
    RetryingStore, Store, UploadManifest, UploadedPart, is_complete, list_parts, open_store,
    origins,
};
use crate::config::snapshot_target::SnapshotTarget;

/// The name that selects the newest complete snapshot in a store.
const LATEST: &str = "latest";

/// Selects the snapshots that a restore or a plan reads.
#[derive(Clone, Debug)]
pub struct Selection<'a> {
    /// The directories of the snapshots. With `store`: one name, an ID, or `latest`.
    pub from: Vec<&'a str>,
    /// The remote store to which the snapshots were uploaded.
    pub store: Option<SnapshotTarget>,
    /// How long a call of the store may take, and an outage of the store may last.
    pub timeout: Duration,
    /// True to keep the downloads for another attempt if the store fails.
    pub keeps_downloads: bool,
    /// True to go on even if acknowledged writes may be missing.
    pub allows_partial: bool,
    /// Receives one line for each snapshot or file that is skipped or missing, and for each outage.
    pub warn: fn(&str),
}

impl Selection<'_> {
    /// Opens the remote store, if there is one.
    pub(super) fn open_store(&self) -> Result<Option<RetryingStore>, String> {
        let open = |target| open_store(target, self.timeout, Arc::default());
        let store = self.store.as_ref().map(open).transpose();
        let store = store.map_err(|reason| format!("--at: {reason}"))?;
        Ok(store.map(|it| it.with_patience(self.timeout, self.warn)))
    }
}

/// A snapshot of one node.
pub(super) struct Source {
    /// The name used in messages.
    pub(super) label: String,
    pub(super) directory: Directory,
    pub(super) info: SnapshotInfo,
    /// Set if the snapshot is in a remote store.
    pub(super) remote: Option<(UploadedPart, UploadManifest)>,
}

/// Snapshots that were taken together.
pub(super) struct Sources<'a> {
    pub(super) snapshots: Vec<Source>,
    /// The owners of the remote parts that are left out because they are damaged.
    pub(super) dropped: Vec<String>,
    pub(super) scratch: Option<&'a Scratch>,
}

/// The work on snapshots. It is repeated if it fails on a remote part that is not needed.
pub(super) type Work<'a, T> = &'a dyn Fn(&Sources<'_>) -> Result<T, String>;

/// Runs `work` on the snapshots of `selection`; there is at least one. Fetched files go into a working
/// directory of `destination`.
pub(super) fn with_sources<T>(
    selection: &Selection<'_>,
    destination: &Path,
    work: Work<'_, T>,
) -> Result<T, String> {
    let checked = |sources: &Sources<'_>| sources.check_cuts().and_then(|()| work(sources));
    match (selection.open_store()?, &selection.from[..]) {
        (_, []) => Err("specify --from, or --at with --plan".to_owned()),
        (None, paths) => {
            let snapshots = paths.iter().map(|path| open_local(path)).collect::<Result<_, _>>()?;
            checked(&Sources { snapshots, dropped: Vec::new(), scratch: None })
        }
        (Some(store), [name]) => {
            let parts = select_parts(&store, name, selection)?;
            let scratch = Scratch::open(store, destination, selection)?;
            with_parts(scratch, &parts, &|_| true, selection, &checked)
        }
        (Some(_), _) => {
            let reason = "it selects all parts of the snapshot";
            Err(format!("with --at, specify --from only once: {reason}"))
        }
    }
}

/// Runs `work` on those parts of a remote snapshot that `is_wanted` selects.
pub(super) fn with_parts<T>(
    mut scratch: Scratch,
    all: &[UploadedPart],
    is_wanted: &dyn Fn(&UploadedPart) -> bool,
    selection: &Selection<'_>,
    work: Work<'_, T>,
) -> Result<T, String> {
    let are_complete = |scratch: &Scratch, parts: &[UploadedPart]| {
        parts.first().map_or(Ok(false), |it| is_complete(&scratch.store, &it.id, parts))
    };
    // Damaged parts are used only if they are needed.
    let mut parts = all.to_vec();
    if !parts.iter().all(UploadedPart::is_intact) && are_complete(&scratch, &parts)? {
        parts.retain(UploadedPart::is_intact);
    }
    loop {
        let dropped = all.iter().filter(|it| !parts.contains(it)).map(|it| it.owner.clone());
        let (wanted, dropped) = (parts.iter().filter(|it| is_wanted(it)), dropped.collect());
        let result = scratch
            .begin(&wanted.collect::<Vec<_>>())
            .and_then(|snapshots| work(&Sources { snapshots, dropped, scratch: Some(&scratch) }));
        let Some((part, error)) = scratch.failure.take() else {
            scratch.is_kept = false;
            return result;
        };
        if !error.is_bad_file() {
            return Err(scratch.suggest(&error, "repeat the command when the store answers"));
        }
        parts.retain(|it| *it != part);
        if are_complete(&scratch, &parts)? || (scratch.accepts_damage && !parts.is_empty()) {
            (selection.warn)(&format!("skipping the part of {}: {error}", part.owner));
        } else if selection.allows_partial && !scratch.accepts_damage {
            (parts, scratch.accepts_damage) = (all.to_vec(), true);
        } else {
            let partial = if scratch.accepts_damage { "" } else { ", or use --partial" };
            return Err(scratch.suggest(&error, &format!("choose another snapshot{partial}")));
        }
    }
}

impl Sources<'_> {
    fn check_cuts(&self) -> Result<(), String> {
        let first = &self.snapshots[0];
        if let Some(other) = self.snapshots.iter().find(|it| it.info.cut != first.info.cut) {
            return Err(format!(
                "{} and {} were not taken together; use `gridkv snapshot NAME --cluster` to \
                 snapshot all members",
                first.label, other.label
            ));
        }
        Ok(())
    }

    /// Fails if the snapshots lack a quorum of a slot, unless `--partial` is given. Returns true if
    /// every member's snapshot is present, and otherwise prints the missing members.
    pub(super) fn check_coverage(&self, selection: &Selection<'_>) -> Result<bool, String> {
        let parts: Vec<Option<&ClusterPart>> =
            self.snapshots.iter().map(|it| it.info.part.as_ref()).collect();
        let gaps = Gaps::new(&parts);
        if (gaps.slot_count > 0 || gaps.minority_count > 0) && !selection.allows_partial {
            return Err(gaps.to_string());
        }
        if !gaps.members.is_empty() {
            (selection.warn)(&gaps.to_string());
        }
        Ok(gaps.members.is_empty())
    }

    pub(super) fn window(&self) -> RestoreWindow {
        RestoreWindow::from_snapshots(self.snapshots.iter().map(|it| &it.info))
            .expect("a snapshot was opened")
    }

    /// Provides the files of a shard. May delete those of the previous shard.
    pub(super) fn fetch(&self, source: &Source, shard: u16) -> Result<Retention, String> {
        self.scratch.map_or(Ok(Retention::Kept), |scratch| scratch.fetch_shard(source, shard))
    }
}

fn open_local(path: &str) -> Result<Source, String> {
    let opened = Directory::open_snapshot(Path::new(path));
    let (directory, info) = opened.map_err(|error| error_chain(&error))?;
    Ok(Source { label: path.to_owned(), directory, info, remote: None })
}

/// Returns the parts of the snapshot selected by `selector`: an ID, the newest snapshot with that
/// name, or the newest complete one for `latest`. Skipping a newer one requires `--partial`.
fn select_parts(
    store: &dyn Store,
    selector: &str,
    selection: &Selection<'_>,
) -> Result<Vec<UploadedPart>, String> {
    let all = list_parts(store)?;
    let snapshots: Vec<_> = all.chunk_by(|previous, next| previous.id == next.id).rev().collect();
    let is_match =
        |it: &&[UploadedPart]| it[0].id.name == selector || it[0].id.to_string() == selector;
    let named: Vec<_> = snapshots.iter().copied().filter(is_match).collect();
    if let Some(parts) = named.first() {
        check_origin(selector, &all, &named, &|_| Ok(true))?;
        return Ok(parts.to_vec());
    }
    let remedy = "list the snapshots with `gridkv snapshots --at TARGET`";
    if selector != LATEST {
        return Err(format!("snapshot `{selector}` not found; {remedy}"));
    }
    let is_usable = |parts: &[UploadedPart]| Ok(is_complete(store, &parts[0].id, parts)?);
    check_origin(selector, &all, &snapshots, &is_usable)?;
    for parts in &snapshots {
        let (id, newest) = (&parts[0].id, &snapshots[0][0].id);
        if is_usable(parts)? {
            if id != newest && !selection.allows_partial {
                let age = Duration::from_millis(newest.cut_ms - id.cut_ms);
                return Err(format!(
                    "{newest} is incomplete, and the newest complete snapshot is {} older; to \
                     restore it without the newer data, use --from {id} or add --partial",
                    humantime::format_duration(age)
                ));
            }
            return Ok(parts.to_vec());
        }
        (selection.warn)(&format!("skipping {id}, which is incomplete"));
    }
    Err(format!("no complete snapshot found; {remedy}"))
}

/// Fails if the usable ones among `candidates`, which begin with the newest, come from unrelated nodes or clusters.
fn check_origin(
    selector: &str,
    all: &[UploadedPart],
    candidates: &[&[UploadedPart]],
    is_usable: &dyn Fn(&[UploadedPart]) -> Result<bool, String>,
) -> Result<(), String> {
    let (origins, mut newest) = (origins(all), BTreeMap::new());
    for parts in candidates {
        let (id, origin) = (&parts[0].id, origins[&parts[0].id]);
        if !newest.contains_key(origin) && is_usable(parts)? {
            newest.insert(origin, format!("--from {id}"));
        }
    }
    if newest.len() > 1 {
        let choices: Vec<_> = newest.into_values().collect();
        return Err(format!(
            "`{selector}` matches the snapshots of unrelated data directories; compare them with \
             `gridkv snapshots --at TARGET`, and use {}",
            choices.join(" or ")
        ));
    }
    Ok(())
}

/// Creates a new file with owner-only permissions, writes it and syncs it.
pub(super) fn write_new(path: &Path, bytes: &[u8]) -> Result<(), String> {
    let created = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    created
        .and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()))
        .map_err(write_error(path))
}

pub(super) fn write_error(path: &Path) -> impl FnOnce(std::io::Error) -> String {
    move |error| format!("cannot write to {}: {error}", path.display())
}

/// The data that may be missing from the snapshots of a subset of the members.
struct Gaps {
    /// Number of slots that no snapshot contains.
    slot_count: usize,
    /// Number of slots for which the snapshots are known to lack a quorum.
    minority_count: usize,
    /// Members whose snapshots were not supplied.
    members: Vec<String>,
}

impl Gaps {
    /// `None` stands for the snapshot of a standalone node, which contains all slots.
    fn new(parts: &[Option<&ClusterPart>]) -> Self {
        let claims: Option<Vec<_>> = parts.iter().copied().collect();
        let supplied: BTreeSet<&String> = parts.iter().flatten().map(|part| &part.member).collect();
        let all: BTreeSet<&String> =
            parts.iter().flatten().flat_map(|part| &part.members).collect();
        Self {
            slot_count: claims.as_ref().map_or(0, |it| ClusterPart::count_slots_below(it, 1)),
            minority_count: claims
                .filter(|_| all != supplied)
                .and_then(|it| ClusterPart::count_slots_without_quorum(&it))
                .unwrap_or(0),
            members: all.difference(&supplied).map(ToString::to_string).collect(),
        }
    }
}

impl Display for Gaps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (count, members) = (self.slot_count, self.members.join(", "));
        if count > 0 {
            write!(
                f,
                "{count} of {SLOT_COUNT} slots are in no snapshot; add the snapshots of \
                 {members}, or restore the available data with --partial"
            )
        } else if self.minority_count > 0 {
            write!(
                f,
                "without the snapshots of {members}, {} slots lack a quorum and may miss \
                 acknowledged writes; add them, or restore the available data with --partial",
                self.minority_count
            )
        } else {
            let loss = "all writes at quorum are included, but those at level one may be missing";
            write!(f, "without the snapshots of {members}: {loss}")
        }
    }
}
