//! `gridkv restore`: creates a data directory with any number of shards from a snapshot. With a
//! [plan](super::plan_file), it creates the directory of one member of a new cluster, containing
//! only that member's slots.
//!
//! The directory is filled under a temporary name and renamed when complete, so a node cannot be
//! started on a partial restore.
//!
//! # Why the member's key is moved
//!
//! The key enters the directory together with the records. A node that has not restored therefore
//! cannot authenticate to the others, and cannot act as a member with empty slots. The key is also
//! removed from its old location, so the member cannot restore a second time after the cluster has
//! accepted new writes.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;

use clap::{ArgMatches, Command};
use gridkv::Config;
use gridkv::identity_files::{certificate_path, key_path, load_key};
use gridkv::remote::{list_parts, owner};
use gridkv_cluster::Slot;
use gridkv_cluster::topology::Member;
use gridkv_cluster::topology::consensus::encode_durable_state;
use gridkv_storage::directory::{Directory, DirectoryError, DirectorySettings, TOPOLOGY};
use gridkv_storage::disk::probe;
use gridkv_storage::file::slot_restore::{SlotSource, restore_slots};
use gridkv_storage::file::{RestoreStats, RestoreWindow};

use super::plan_file::{Plan, PlannedSource, directory_id};
use super::sources::{self, Source, Sources, temp_path, write_error};
use super::{error_chain, flag, format_bytes, print_line, random_bytes, required};

pub(super) fn command() -> Command {
    let data = "the directory to create; it must not exist or must be empty";
    let segment = "the size of WAL segment files [default: same as the snapshot]";
    let plan = "restores only one member's slots, according to a plan from `gridkv plan`";
    let identity = "the member's `gridkv keygen` directory; the key is moved out of it";
    let scratch = "with --at: disk space for fetched files; files that do not fit are fetched \
                   twice [default: a quarter of the free disk]";
    let plan = flag("plan", "FILE", plan).requires("identity");
    Command::new("restore")
        .about("creates a data directory from a snapshot")
        .args(sources::flags())
        .arg(flag("data", "DIR", data).required(true))
        .arg(flag("shards", "N", "the number of shards [default: same as the snapshot]"))
        .arg(flag("segment", "SIZE", segment))
        .arg(plan.conflicts_with_all(["shards", "partial"]))
        .arg(flag("identity", "DIR", identity).requires("plan"))
        .arg(flag("scratch", "SIZE", scratch).requires("at"))
}

pub(super) fn run(matches: &ArgMatches) -> Result<(), String> {
    let destination = Path::new(required(matches, "data"));
    check_unused(destination)?;
    match matches.get_one::<String>("plan") {
        Some(plan) => restore_member(matches, &Plan::read(Path::new(plan))?, destination),
        None => restore_all(matches, destination),
    }
}

fn check_unused(destination: &Path) -> Result<(), String> {
    let name = destination.display();
    let exists = destination.try_exists().map_err(|error| format!("{name}: {error}"))?;
    if exists && std::fs::read_dir(destination).is_ok_and(|mut it| it.next().is_some()) {
        return Err(format!("{name} exists and is not empty; restore into a new directory"));
    }
    Ok(())
}

/// Restores all slots of the snapshots into one directory.
fn restore_all(matches: &ArgMatches, destination: &Path) -> Result<(), String> {
    let sources = Sources::open(matches, destination)?;
    sources.check_coverage(matches)?;
    let job = Restore {
        sources: &sources,
        portions: sources.snapshots.iter().map(|source| (source, Slot::all().collect())).collect(),
        window: sources.window(),
        settings: directory_settings(matches, &sources)?,
        id: u128::from_le_bytes(random_bytes()?),
        extra_files: Vec::new(),
    };
    job.run(matches, destination)
}

/// Restores the slots of one member of a plan, and moves the member's key into the directory.
fn restore_member(matches: &ArgMatches, plan: &Plan, destination: &Path) -> Result<(), String> {
    let identity = Path::new(required(matches, "identity"));
    let member = find_member(plan, identity)?;
    let planned_sources = plan.required_sources(member);
    let sources = match sources::open_store(matches)? {
        // Without `--from`, the plan selects the snapshot by its cut.
        Some(store) if !matches.contains_id("from") => {
            let planned = planned_sources.iter().map(|(source, _)| source);
            let owners: Vec<_> = planned.map(|it| owner(&it.member, &it.directory)).collect();
            let mut parts = list_parts(&*store)?;
            let cut_ms = plan.window.cut.wall().as_millis();
            parts.retain(|it| it.id.cut_ms == cut_ms && owners.contains(&it.owner));
            Sources::from_store(store, parts, destination)?
        }
        _ => Sources::open(matches, destination)?,
    };
    let portions = select_portions(plan, planned_sources, &sources)?;
    let mut extra_files = vec![(TOPOLOGY.into(), encode_durable_state(&plan.topology))];
    let mut identity_files = vec![key_path(identity), certificate_path(identity)];
    identity_files.retain(|path| path.exists());
    for path in &identity_files {
        let bytes = std::fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
        extra_files.push((path.file_name().expect("identity files have names").into(), bytes));
    }
    let (shard_count, token_secret) = (member.shard_count, plan.topology.token_secret);
    let settings =
        DirectorySettings { shard_count, token_secret, ..directory_settings(matches, &sources)? };
    let id = directory_id(plan.topology.cluster, member);
    Restore { sources: &sources, portions, window: plan.window, settings, id, extra_files }
        .run(matches, destination)?;
    for path in &identity_files {
        std::fs::remove_file(path).map_err(write_error(path))?;
    }
    let Member { name, address, zone, weight, .. } = member;
    let zone = if zone.is_empty() { String::new() } else { format!(" --zone {zone}") };
    print_line(&format!(
        "restored member {name} of plan {:016x}; start it with --data {} --cluster {address} \
         --node-id {name}{zone} --virtual-nodes {weight}",
        plan.topology.cluster,
        destination.display()
    ));
    Ok(())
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
    sources: &'a Sources,
) -> Result<Vec<(&'a Source, BTreeSet<Slot>)>, String> {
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
    matches: &ArgMatches,
    sources: &Sources,
) -> Result<DirectorySettings, String> {
    let mut config = Config::default();
    // A member without slots may have no snapshot to read.
    if let Some(Source { directory, .. }) = sources.snapshots.first() {
        config.shards = Some(directory.shard_count());
        config.segment = directory.segment_bytes();
        config.database_zero = directory.token_key().database_zero();
    }
    let default_shard_count = config.shards.unwrap_or(1);
    for name in ["shards", "segment"] {
        if let Some(text) = matches.get_one::<String>(name) {
            config.set_from(name, text, &format!("--{name}")).map_err(|it| it.to_string())?;
        }
    }
    let shard_count = config.shards.unwrap_or(default_shard_count);
    let token_secret = config.database_zero.secret(random_bytes()?);
    Ok(DirectorySettings { shard_count, segment_bytes: config.segment, token_secret })
}

/// A restore job: the contents of the new directory.
struct Restore<'a> {
    sources: &'a Sources,
    /// The slots to restore from each snapshot.
    portions: Vec<(&'a Source, BTreeSet<Slot>)>,
    window: RestoreWindow,
    settings: DirectorySettings,
    id: u128,
    /// Additional files to write, by name.
    extra_files: Vec<(std::ffi::OsString, Vec<u8>)>,
}

impl Restore<'_> {
    /// Creates the directory and prints a summary. If a snapshot is damaged, the directory is kept
    /// although an error is returned.
    fn run(&self, matches: &ArgMatches, destination: &Path) -> Result<(), String> {
        if let Some(text) = matches.get_one::<String>("scratch") {
            let size = text.parse::<bytesize::ByteSize>();
            let size = size.map_err(|_| "--scratch: expected a size such as 100GiB")?;
            self.sources.set_scratch_limit(size.as_u64());
        }
        let temp_dir = temp_path(destination, "restoring")?;
        let restored = self.populate(&temp_dir).and_then(|restored| {
            std::fs::rename(&temp_dir, destination)
                .and_then(|()| sync_parent(destination))
                .map_err(|error| format!("cannot create {}: {error}", destination.display()))?;
            Ok(restored)
        });
        if restored.is_err() {
            // Report the original error, not a cleanup failure.
            let _ = std::fs::remove_dir_all(&temp_dir);
        }
        self.report(&restored?, &destination.display().to_string())
    }

    /// Writes the records and the additional files into the temporary directory, and syncs it.
    fn populate(&self, temp_dir: &Path) -> Result<RestoreStats, String> {
        let created = Directory::create_with_id(temp_dir, &self.settings, self.id);
        let directory = created.map_err(|error| error_chain(&error))?;
        let method = probe(temp_dir).map_err(write_error(temp_dir))?.method;
        let portions = self.portions.iter();
        let portions =
            portions.map(|(source, slots)| SlotSource { snapshot: &source.directory, slots });
        let portions: Vec<SlotSource<'_>> = portions.collect();
        let fetch = |index: usize, shard| self.sources.fetch(self.portions[index].0, shard);
        let restored = restore_slots(&portions, &fetch, self.window, &directory, method);
        let restored = restored.map_err(|error| error_chain(&error))?;
        for (name, bytes) in &self.extra_files {
            sources::write_new(&temp_dir.join(name), bytes)?;
        }
        File::open(temp_dir).and_then(|it| it.sync_all()).map_err(write_error(temp_dir))?;
        Ok(restored)
    }

    fn report(&self, restored: &RestoreStats, destination: &str) -> Result<(), String> {
        let RestoreStats { key_count, damaged_count, missing_count, .. } = *restored;
        let fetched_bytes = self.sources.fetched_bytes();
        let check = match (self.sources.snapshots.first(), fetched_bytes) {
            (Some(local), None) => format!("`gridkv check --data {}`", local.label),
            _ => "`gridkv check` on a local copy of its files".to_owned(),
        };
        if damaged_count > 0 {
            return Err(format!(
                "{destination} contains the {key_count} readable keys, but {damaged_count} \
                 locations in the snapshot are damaged; {check} lists them"
            ));
        }
        if missing_count > 0 {
            return Err(format!(
                "{destination} is missing {missing_count} keys that the snapshot should contain; \
                 {check} may show why"
            ));
        }
        let (records, shards) = (restored.read_record_count, restored.read_shard_count);
        let fetched =
            fetched_bytes.map(|it| format!(", fetched {}", format_bytes(it))).unwrap_or_default();
        let bytes = format_bytes(restored.payload_bytes);
        print_line(&format!(
            "restored {key_count} keys of {bytes} into {destination}; read {records} records in \
             {shards} shards{fetched}"
        ));
        Ok(())
    }
}

fn sync_parent(path: &Path) -> std::io::Result<()> {
    let parent = path.parent().filter(|it| !it.as_os_str().is_empty());
    File::open(parent.unwrap_or_else(|| Path::new(".")))?.sync_all()
}
