//! Creates a data directory with any number of shards from a snapshot. With a
//! [`Plan`], it creates the directory of one member of a new cluster, containing
//! only that member's slots.
//!
//! The directory is filled under a temporary name and moved when complete, so a node cannot be
//! started on a partial restore.
//!
//! # Why the member's key is moved
//!
//! The key enters the directory together with the records. A node that has not restored therefore
//! cannot authenticate to the others, and cannot act as a member with empty slots. The key is also
//! removed from its old location, so the member cannot restore a second time after the cluster has
//! accepted new writes.

mod catalog;
mod destination;
mod filter;
mod plan;
mod plan_file;
mod scratch;
mod sources;

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};

use gridkv_cluster::catalog::{Catalog, Kind};
use gridkv_cluster::topology::Member;
use gridkv_cluster::topology::consensus::encode_durable_state;
use gridkv_cluster::{Slot, WallTime};
use gridkv_core::error::error_chain;
use gridkv_storage::directory::{
    ClusterPart, Directory, DirectoryError, DirectorySettings, TOPOLOGY,
};
use gridkv_storage::disk::probe;
use gridkv_storage::file::slot_restore::{SlotSource, restore_slots};
use gridkv_storage::file::{RestoreStats, RestoreTarget, RestoreWindow};
use rustix::rand::{GetRandomFlags, getrandom};

use self::destination::{RESTORING, check_unused, publish, work_path};
pub use self::filter::KeyFilter;
pub use self::plan::{PlanOptions, write_plan};
use self::plan_file::directory_id;
pub use self::plan_file::{Plan, PlannedSource};
use self::scratch::Scratch;
pub use self::sources::Selection;
use self::sources::{Source, Sources, with_parts, with_sources, write_error};
use crate::backup::remote::{UploadedPart, list_parts, owner};
use crate::clock::wall_time;
use crate::config::Config;
use crate::runtime::identity_files::{certificate_path, key_path, load_key};

/// The parameters of a restore.
#[derive(Clone, Debug)]
pub struct RestoreOptions<'a> {
    /// The snapshots to read.
    pub selection: Selection<'a>,
    /// The directory to create. It must not exist, or be empty.
    pub destination: &'a Path,
    /// The number of shards; `None` for that of the snapshot. A plan overrides it.
    pub shard_count: Option<u16>,
    /// The size of a WAL segment; `None` for that of the snapshot.
    pub segment_bytes: Option<u32>,
    /// The disk space for fetched files; `None` for a quarter of the free space.
    pub scratch_bytes: Option<u64>,
}

/// A complete restore.
#[derive(Debug)]
pub struct Restored {
    /// What was read and written.
    pub stats: RestoreStats,
    /// The size of the files fetched from a remote store; `None` for local snapshots.
    pub fetched_bytes: Option<u64>,
    /// The number of users.
    pub user_count: usize,
    /// The number of function libraries.
    pub library_count: usize,
    /// The time of the snapshots.
    pub taken_at: WallTime,
}

/// Restores all slots of the snapshots, their users and their function libraries into one directory.
///
/// # Errors
///
/// Returns a message that names the remedy. If a snapshot is damaged, the directory is kept and
/// holds the readable keys. After any other error, it does not exist.
pub fn restore_all(options: &RestoreOptions<'_>) -> Result<Restored, String> {
    check_unused(options.destination)?;
    with_sources(&options.selection, options.destination, &|sources| {
        sources.check_coverage(&options.selection)?;
        let job = Restore {
            sources,
            portions: sources
                .snapshots
                .iter()
                .map(|source| (source, Slot::all().collect()))
                .collect(),
            window: sources.window(),
            settings: directory_settings(options, sources)?,
            id: u128::from_le_bytes(random_bytes()?),
            catalog: catalog::merge(&sources.snapshots, &options.selection)?,
            filter: None,
            extra_files: Vec::new(),
        };
        job.run(options)
    })
}

/// Restores only the selected keys into one directory. Of a cluster, it reads only the shards that
/// may contain them.
///
/// # Errors
///
/// Returns a message that names the remedy. If a snapshot is damaged, the directory is kept and
/// holds the readable keys, so an error does not mean that nothing was written.
pub fn restore_keys(
    options: &RestoreOptions<'_>,
    filter: &KeyFilter<'_>,
) -> Result<Restored, String> {
    check_unused(options.destination)?;
    with_sources(&options.selection, options.destination, &|sources| {
        sources.check_coverage(&options.selection)?;
        // The recovery point of a standalone node depends on all of its shards.
        let slots = |it: &Source| {
            if it.info.part.is_some() { filter.slots() } else { Slot::all().collect() }
        };
        let job = Restore {
            sources,
            portions: sources.snapshots.iter().map(|source| (source, slots(source))).collect(),
            window: sources.window(),
            settings: directory_settings(options, sources)?,
            id: u128::from_le_bytes(random_bytes()?),
            catalog: Catalog::default(),
            filter: Some(filter),
            extra_files: Vec::new(),
        };
        job.run(options)
    })
}

/// Restores the slots of one member of a plan, and moves the member's key from the directory
/// `identity` into the new one. Also returns the member.
///
/// # Errors
///
/// As [`restore_all`]. The key stays in `identity`, unless its removal is what failed.
pub fn restore_member<'a>(
    options: &RestoreOptions<'_>,
    plan: &'a Plan,
    identity: &Path,
) -> Result<(Restored, &'a Member), String> {
    let RestoreOptions { selection, destination, .. } = options;
    check_unused(destination)?;
    let member = find_member(plan, identity)?;
    let mut identity_files = vec![key_path(identity), certificate_path(identity)];
    identity_files.retain(|path| path.exists());
    let work = |sources: &Sources<'_>| run_member(options, plan, member, &identity_files, sources);
    let restored = match selection.open_store()? {
        // Without `--from`, the plan selects the snapshot by its cut.
        Some(store) if selection.from.is_empty() => {
            let is_of = |source: &PlannedSource, part: &UploadedPart| {
                part.owner == owner(&source.member, &source.directory)
            };
            let (mut parts, cut_ms) = (list_parts(&store)?, plan.window.cut.wall().as_millis());
            parts.retain(|it| {
                it.id.cut_ms == cut_ms && plan.sources.iter().any(|source| is_of(source, it))
            });
            let required = plan.required_sources(member);
            let is_wanted =
                |it: &UploadedPart| required.iter().any(|(source, _)| is_of(source, it));
            let scratch = Scratch::open(store, destination, selection)?;
            with_parts(scratch, &parts, &is_wanted, selection, &work)?
        }
        _ => with_sources(selection, destination, &work)?,
    };
    for path in &identity_files {
        std::fs::remove_file(path).map_err(write_error(path))?;
    }
    Ok((restored, member))
}

fn run_member(
    options: &RestoreOptions<'_>,
    plan: &Plan,
    member: &Member,
    identity_files: &[PathBuf],
    sources: &Sources<'_>,
) -> Result<Restored, String> {
    let portions = select_portions(plan, plan.required_sources(member), sources)?;
    let catalog = catalog::merge(&sources.snapshots, &options.selection)?;
    let topology_file = (TOPOLOGY.into(), encode_durable_state(&plan.topology));
    let mut extra_files = vec![topology_file, catalog::member_file(&catalog)];
    for path in identity_files {
        let bytes = std::fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
        extra_files.push((path.file_name().expect("identity files have names").into(), bytes));
    }
    let (shard_count, token_secret) = (member.shard_count, plan.topology.token_secret);
    let settings =
        DirectorySettings { shard_count, token_secret, ..directory_settings(options, sources)? };
    let id = directory_id(plan.topology.cluster, member);
    let window = plan.window;
    Restore { sources, portions, window, settings, id, catalog, filter: None, extra_files }
        .run(options)
}

/// Returns the member of the plan whose key is in the directory `identity`.
fn find_member<'a>(plan: &'a Plan, identity: &Path) -> Result<&'a Member, String> {
    let (path, identity_name) = (key_path(identity), identity.display());
    if !matches!(Directory::open(identity), Err(DirectoryError::Absent { .. })) {
        return Err(format!(
            "{identity_name} is a node's data directory, whose key cannot be moved; use a \
             directory from `gridkv keygen`"
        ));
    }
    let key = load_key(&path).map_err(|error| error_chain(&error))?.ok_or_else(|| {
        format!(
            "{} does not exist. A member can restore only once; after that, replace it with an \
             empty node using --replace",
            path.display()
        )
    })?;
    let member = plan.topology.member(key.id()).filter(|member| member.key == key.public().0);
    member.ok_or_else(|| {
        format!("no member of the plan has the key in {identity_name}, {}", key.public())
    })
}

/// Selects the snapshots that a member needs from the supplied ones.
fn select_portions<'a>(
    plan: &Plan,
    planned_sources: Vec<(&PlannedSource, BTreeSet<Slot>)>,
    sources: &'a Sources<'a>,
) -> Result<Vec<Portion<'a>>, String> {
    let is_planned = |source: &&Source| {
        let is_listed = plan.sources.iter().any(|it| it.directory == source.directory.id());
        is_listed && source.info.cut == plan.window.cut
    };
    if let Some(other) = sources.snapshots.iter().find(|it| !is_planned(it)) {
        let label = &other.label;
        return Err(format!("{label} is not one of the snapshots that the plan was created from"));
    }
    let (mut portions, mut missing) = (Vec::new(), Vec::new());
    for (planned, slots) in planned_sources {
        match sources.snapshots.iter().find(|it| it.directory.id() == planned.directory) {
            Some(source) => portions.push((source, slots)),
            None if sources.dropped.contains(&owner(&planned.member, &planned.directory)) => {}
            None => missing.push(planned.label()),
        }
    }
    if missing.is_empty() {
        return Ok(portions);
    }
    let missing = missing.join(", ");
    Err(format!("the snapshots of {missing} are missing: they contain slots of this member"))
}

fn directory_settings(
    options: &RestoreOptions<'_>,
    sources: &Sources<'_>,
) -> Result<DirectorySettings, String> {
    let mut config = Config::default();
    // A member without slots may have no snapshot to read.
    if let Some(Source { directory, .. }) = sources.snapshots.first() {
        config.segment = directory.segment_bytes();
        config.database_zero = directory.token_key().database_zero();
    }
    let saved_count = sources.snapshots.first().map(|it| it.directory.shard_count());
    let shard_count = options.shard_count.or(saved_count).unwrap_or(1);
    let segment_bytes = options.segment_bytes.unwrap_or(config.segment);
    let token_secret = config.database_zero.secret(random_bytes()?);
    Ok(DirectorySettings { shard_count, segment_bytes, token_secret })
}

/// A snapshot, and the slots to restore from it.
type Portion<'a> = (&'a Source, BTreeSet<Slot>);

/// Returns true if `intact` has a quorum of the replicas of each slot that `damaged` contains and should supply.
fn can_replace(intact: &[Portion<'_>], (damaged, slots): &Portion<'_>) -> bool {
    let parts = intact.iter().filter_map(|(source, _)| source.info.part.as_ref());
    let parts: Vec<&ClusterPart> = parts.collect();
    damaged.info.part.as_ref().is_some_and(|part| {
        let mut supplied = slots.iter().filter(|slot| part.contains(**slot));
        supplied.all(|slot| ClusterPart::have_quorum(&parts, *slot))
    })
}

/// A restore job: the contents of the new directory.
struct Restore<'a> {
    sources: &'a Sources<'a>,
    portions: Vec<Portion<'a>>,
    window: RestoreWindow,
    settings: DirectorySettings,
    id: u128,
    /// The users and function libraries.
    catalog: Catalog,
    filter: Option<&'a KeyFilter<'a>>,
    extra_files: Vec<catalog::NewFile>,
}

impl Restore<'_> {
    /// Creates the directory. If a snapshot is damaged, it is kept although an error is returned.
    fn run(&self, options: &RestoreOptions<'_>) -> Result<Restored, String> {
        let destination = options.destination;
        if let Some((scratch, bytes)) = self.sources.scratch.zip(options.scratch_bytes) {
            scratch.limit_bytes.set(bytes);
        }
        let temp_dir = match self.sources.scratch {
            Some(scratch) => scratch.restoring_path(),
            None => work_path(destination, RESTORING)?,
        };
        if temp_dir.exists() {
            let path = temp_dir.display();
            return Err(format!("{path} is left over from an interrupted restore; remove it"));
        }
        let restored =
            self.populate_from_intact(&temp_dir, &options.selection).and_then(|restored| {
                publish(&temp_dir, destination)
                    .map_err(|error| format!("cannot create {}: {error}", destination.display()))?;
                Ok(restored)
            });
        if restored.is_err() {
            // Report the original error, not a cleanup failure.
            let _ = std::fs::remove_dir_all(&temp_dir);
        }
        self.check(restored?, &destination.display().to_string())
    }

    /// Fills the temporary directory. Starts over without the damaged snapshots if the others can replace them,
    /// because a snapshot that has lost a deletion would bring back the value.
    fn populate_from_intact(
        &self,
        temp_dir: &Path,
        selection: &Selection<'_>,
    ) -> Result<RestoreStats, String> {
        let (stats, indexes) = self.populate(temp_dir, &self.portions)?;
        let mut intact = self.portions.clone();
        let damaged: Vec<_> = indexes.into_iter().rev().map(|it| intact.remove(it)).collect();
        if damaged.is_empty() || !damaged.iter().all(|it| can_replace(&intact, it)) {
            return Ok(stats);
        }
        for (source, _) in damaged {
            (selection.warn)(&format!("skipping {}, which is damaged", source.label));
        }
        std::fs::remove_dir_all(temp_dir).map_err(write_error(temp_dir))?;
        Ok(self.populate(temp_dir, &intact)?.0)
    }

    /// Writes the records and the additional files into the temporary directory, and syncs it. Also returns the
    /// indexes of the damaged portions.
    fn populate(
        &self,
        temp_dir: &Path,
        portions: &[Portion<'_>],
    ) -> Result<(RestoreStats, BTreeSet<usize>), String> {
        let created = Directory::create_with_id(temp_dir, &self.settings, self.id);
        let directory = created.map_err(|error| error_chain(&error))?;
        let method = probe(temp_dir).map_err(write_error(temp_dir))?.method;
        let sources = portions.iter().map(|(source, slots)| SlotSource {
            snapshot: &source.directory,
            slots,
            is_standalone: source.info.part.is_none(),
        });
        let sources: Vec<SlotSource<'_>> = sources.collect();
        let fetch = |index: usize, shard| self.sources.fetch(portions[index].0, shard);
        let filter = self.filter.map(|it| (it, it.slots()));
        let includes =
            |key: &[u8]| filter.as_ref().is_none_or(|(it, slots)| it.includes(slots, key));
        let target = RestoreTarget { directory: &directory, method, now: wall_time() };
        let restored = restore_slots(&sources, &fetch, &includes, self.window, target);
        let restored = restored.map_err(|error| error_chain(&error))?;
        for (name, bytes) in self.extra_files.iter().chain(&catalog::node_files(&self.catalog)) {
            sources::write_new(&temp_dir.join(name), bytes)?;
        }
        directory.record_node_files().map_err(|error| error_chain(&error))?;
        File::open(temp_dir).and_then(|it| it.sync_all()).map_err(write_error(temp_dir))?;
        Ok(restored)
    }

    /// Fails if the snapshots were damaged.
    fn check(&self, stats: RestoreStats, destination: &str) -> Result<Restored, String> {
        let RestoreStats { key_count, damaged_count, missing_count, .. } = stats;
        let fetched_bytes = self.sources.scratch.map(|it| it.fetched_bytes.get());
        let file_count = self.sources.scratch.map_or(0, |it| it.damaged.borrow().len());
        if file_count > 0 {
            return Err(format!(
                "{destination} contains the {key_count} readable keys, but {file_count} files of \
                 the snapshot are damaged; their keys may be missing or have earlier values"
            ));
        }
        let check = match (&self.sources.snapshots[..], fetched_bytes) {
            ([local], None) => format!("`gridkv check --data {}`", local.label),
            (_, None) => "`gridkv check` on each snapshot".to_owned(),
            _ => "`gridkv check` on the node's own copy of the snapshot".to_owned(),
        };
        if damaged_count > 0 {
            return Err(format!(
                "{destination} contains the {key_count} readable keys, but {damaged_count} \
                 locations in the snapshot are damaged; {check} lists them"
            ));
        }
        if missing_count > 0 {
            return Err(format!(
                "{destination} contains the {key_count} readable keys, but {missing_count} records \
                 of the snapshot are unreadable; {check} may show why"
            ));
        }
        let [user_count, library_count] =
            [Kind::User, Kind::Library].map(|it| catalog::definitions(&self.catalog, it).count());
        let taken_at = self.window.cut.wall();
        Ok(Restored { stats, fetched_bytes, user_count, library_count, taken_at })
    }
}

/// Returns at most 256 bytes from the kernel's random number generator.
pub fn random_bytes<const N: usize>() -> Result<[u8; N], String> {
    let mut bytes = [0; N];
    let fill = || getrandom(&mut bytes[..], GetRandomFlags::empty());
    let len = rustix::io::retry_on_intr(fill)
        .map_err(|error| format!("cannot get random bytes: {error}"))?;
    assert_eq!(len, N, "getrandom fills requests of up to 256 bytes completely");
    Ok(bytes)
}
