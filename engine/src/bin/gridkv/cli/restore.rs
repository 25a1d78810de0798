//! `gridkv restore`: makes a data directory from a snapshot, with any number of shards. With a
//! [plan](super::plan_file) it is that of one member of a new cluster, with the slots that the member keeps.
//!
//! The directory is filled under a temporary name, and gets its final name when it is complete, so
//! that no node can be started on an incomplete one.
//!
//! # Why the member's key moves
//!
//! The key comes into the directory with the records. So a node that has not restored is a stranger to the others,
//! and cannot pass for a member with nothing in its slots. And the key leaves its old place, so that the member does
//! not restore a second time, when the cluster has gone on.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::process::ExitCode;

use clap::{ArgMatches, Command};
use gridkv::Config;
use gridkv::identity_files::{certificate_path, key_path, load_key};
use gridkv::remote::{copies, owner};
use gridkv_cluster::Slot;
use gridkv_cluster::topology::Member;
use gridkv_cluster::topology::agreement::kept_of;
use gridkv_storage::directory::{Directory, DirectoryError, New, TOPOLOGY};
use gridkv_storage::disk::probe;
use gridkv_storage::file::portions::{Portion, restore_portions};
use gridkv_storage::file::{Restored, Window};

use super::plan_file::{Plan, PlannedSource, directory_id};
use super::sources::{self, Source, Sources, temporary, unwritable};
use super::{describe, flag, human, random, required, say};

pub(super) fn command() -> Command {
    let scratch = "with --at: room for fetched files; what does not fit is fetched twice [default: a quarter of the \
                   free disk]";
    Command::new("restore")
        .about("makes a data directory from a snapshot")
        .args(sources::flags())
        .arg(flag("data", "DIR", "the new directory; it must not be there").required(true))
        .arg(flag("shards", "N", "its number of shards [default: as many as the snapshot has]"))
        .arg(flag("segment", "SIZE", "size of its log's files [default: as in the snapshot]"))
        .arg(
            flag(
                "plan",
                "FILE",
                "restores the slots of one member of the cluster of `gridkv plan`",
            )
            .requires("identity")
            .conflicts_with_all(["shards", "partial"]),
        )
        .arg(
            flag("identity", "DIR", "that member's directory of `gridkv keygen`; the key moves")
                .requires("plan"),
        )
        .arg(flag("scratch", "SIZE", scratch).requires("at"))
}

pub(super) fn run(matches: &ArgMatches) -> ExitCode {
    let to = Path::new(required(matches, "data"));
    let done = refuse_used(to).and_then(|()| match matches.get_one::<String>("plan") {
        Some(plan) => restore_member(matches, &Plan::read(Path::new(plan))?, to),
        None => restore_all(matches, to),
    });
    done.map_or_else(|problem| crate::fail(&problem), |()| ExitCode::SUCCESS)
}

fn refuse_used(to: &Path) -> Result<(), String> {
    let is_there = to.try_exists().map_err(|error| format!("{}: {error}", to.display()))?;
    if is_there && std::fs::read_dir(to).is_ok_and(|mut it| it.next().is_some()) {
        return Err(format!("{} is there and not empty: restore into a new one", to.display()));
    }
    Ok(())
}

fn restore_all(matches: &ArgMatches, to: &Path) -> Result<(), String> {
    let sources = Sources::open(matches, to)?;
    sources.look_for_gaps(matches)?;
    let work = Work {
        sources: &sources,
        portions: sources.all.iter().map(|source| (source, Slot::all().collect())).collect(),
        window: sources.window(),
        new: shape(matches, &sources)?,
        id: u128::from_le_bytes(random()?),
        files: Vec::new(),
    };
    work.make(matches, to)
}

fn restore_member(matches: &ArgMatches, plan: &Plan, to: &Path) -> Result<(), String> {
    let identity = Path::new(required(matches, "identity"));
    let member = member_of(plan, identity)?;
    let needs = plan.needs_of(member);
    let sources = match sources::store(matches)?.filter(|_| !matches.contains_id("from")) {
        Some(store) => {
            let owners: Vec<_> =
                needs.iter().map(|(it, _)| owner(&it.member, &it.directory)).collect();
            let mut parts = copies(&*store)?;
            let cut_ms = plan.window.cut.wall().as_millis();
            parts.retain(|it| it.id.cut_ms == cut_ms && owners.contains(&it.owner));
            Sources::of_store(store, parts, to)?
        }
        None => Sources::open(matches, to)?,
    };
    let portions = portions(plan, needs, &sources)?;
    let mut files = vec![(TOPOLOGY.into(), kept_of(&plan.topology))];
    let moved =
        [key_path(identity), certificate_path(identity)].into_iter().filter(|it| it.exists());
    let moved: Vec<_> = moved.collect();
    for path in &moved {
        let bytes = std::fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
        files.push((path.file_name().expect("the path was joined").into(), bytes));
    }
    let (shard_count, token_secret) = (member.shard_count, plan.topology.token_secret);
    let new = New { shard_count, token_secret, ..shape(matches, &sources)? };
    let id = directory_id(plan.topology.cluster, member);
    Work { sources: &sources, portions, window: plan.window, new, id, files }.make(matches, to)?;
    moved.iter().try_for_each(|path| std::fs::remove_file(path).map_err(unwritable(path)))?;
    let Member { name, address, zone, weight, .. } = member;
    let zone = if zone.is_empty() { String::new() } else { format!(" --zone {zone}") };
    say(&format!(
        "it is member {name} of plan {:016x}: start it with --data {} --cluster {address} --node-id {name}{zone} \
         --virtual-nodes {weight}",
        plan.topology.cluster,
        to.display()
    ));
    Ok(())
}

/// The member of a plan whose key is in a directory.
fn member_of<'a>(plan: &'a Plan, identity: &Path) -> Result<&'a Member, String> {
    let (path, shown) = (key_path(identity), identity.display());
    if !matches!(Directory::open(identity), Err(DirectoryError::Absent { .. })) {
        return Err(format!(
            "{shown} is no directory of `gridkv keygen` alone: a node keeps its key"
        ));
    }
    let key = load_key(&path).map_err(|error| describe(&error))?.ok_or_else(|| {
        format!(
            "{} is not there. A member restores once: later an empty node takes its place, with --replace",
            path.display()
        )
    })?;
    let member = plan.topology.member(key.id()).filter(|member| member.key == key.public().0);
    member.ok_or_else(|| format!("no member of the plan has the key in {shown}, {}", key.public()))
}

/// Finds the snapshots that a member needs among the given ones.
fn portions<'a>(
    plan: &Plan,
    needs: Vec<(&PlannedSource, BTreeSet<Slot>)>,
    sources: &'a Sources,
) -> Result<Vec<(&'a Source, BTreeSet<Slot>)>, String> {
    let is_planned = |source: &&Source| {
        let is_known = plan.sources.iter().any(|it| it.directory == source.directory.id());
        is_known && source.note.cut == plan.window.cut
    };
    if let Some(other) = sources.all.iter().find(|it| !is_planned(it)) {
        return Err(format!("{} is not a snapshot that the plan was made of", other.label));
    }
    let (mut portions, mut missing) = (Vec::new(), Vec::new());
    for (planned, slots) in needs {
        match sources.all.iter().find(|it| it.directory.id() == planned.directory) {
            Some(source) => portions.push((source, slots)),
            None if planned.member.is_empty() => missing.push("the node"),
            None => missing.push(&planned.member),
        }
    }
    if missing.is_empty() {
        return Ok(portions);
    }
    Err(format!(
        "the snapshots of {} are missing: they have slots of this member",
        missing.join(", ")
    ))
}

/// The properties of the new directory.
fn shape(matches: &ArgMatches, sources: &Sources) -> Result<New, String> {
    let mut config = Config::default();
    // A member without slots may read no snapshot.
    if let Some(Source { directory, .. }) = sources.all.first() {
        (config.shards, config.segment) =
            (Some(directory.shard_count()), directory.segment_bytes());
    }
    let known = config.shards.unwrap_or(1);
    for name in ["shards", "segment"] {
        if let Some(text) = matches.get_one::<String>(name) {
            let set = config.set_from(name, text, &format!("--{name}"));
            set.map_err(|error| error.to_string())?;
        }
    }
    let shard_count = config.shards.unwrap_or(known);
    Ok(New { shard_count, segment_bytes: config.segment, token_secret: random()? })
}

/// What goes into the new directory.
struct Work<'a> {
    sources: &'a Sources,
    /// The slots that are taken from each snapshot.
    portions: Vec<(&'a Source, BTreeSet<Slot>)>,
    window: Window,
    new: New,
    id: u128,
    /// Further files, by name.
    files: Vec<(std::ffi::OsString, Vec<u8>)>,
}

impl Work<'_> {
    /// Makes the directory and says so. After damage in a snapshot it is there in spite of the error.
    fn make(&self, matches: &ArgMatches, to: &Path) -> Result<(), String> {
        if let Some(text) = matches.get_one::<String>("scratch") {
            let size = text.parse::<bytesize::ByteSize>();
            let size = size.map_err(|_| "--scratch: a size such as 100GiB is needed")?;
            self.sources.set_room(size.as_u64());
        }
        let partial = temporary(to, "restoring")?;
        let restored = self.fill(&partial).and_then(|restored| {
            std::fs::rename(&partial, to)
                .and_then(|()| sync_parent(to))
                .map_err(|error| format!("cannot make {}: {error}", to.display()))?;
            Ok(restored)
        });
        if restored.is_err() {
            // The first error is the one to report.
            let _ = std::fs::remove_dir_all(&partial);
        }
        self.tell(&restored?, &to.display().to_string())
    }

    fn fill(&self, partial: &Path) -> Result<Restored, String> {
        let created = Directory::create_as(partial, &self.new, self.id);
        let directory = created.map_err(|error| describe(&error))?;
        let method = probe(partial).map_err(unwritable(partial))?.method;
        let portions = self.portions.iter();
        let portions =
            portions.map(|(source, slots)| Portion { snapshot: &source.directory, slots });
        let portions: Vec<Portion<'_>> = portions.collect();
        let fetch = |at: usize, shard| self.sources.fetch(self.portions[at].0, shard);
        let restored = restore_portions(&portions, &fetch, self.window, &directory, method);
        let restored = restored.map_err(|error| describe(&error))?;
        for (name, bytes) in &self.files {
            sources::write_new(&partial.join(name), bytes)?;
        }
        File::open(partial).and_then(|it| it.sync_all()).map_err(unwritable(partial))?;
        Ok(restored)
    }

    fn tell(&self, restored: &Restored, to: &str) -> Result<(), String> {
        let Restored { key_count, damaged_count, missing_count, .. } = *restored;
        let fetched_bytes = self.sources.fetched_bytes();
        let check = match self.sources.all.first().filter(|_| fetched_bytes.is_none()) {
            Some(source) => format!("`gridkv check --data {}`", source.label),
            None => "`gridkv check` of a copy of its files".to_owned(),
        };
        if damaged_count > 0 {
            return Err(format!(
                "{to} has the {key_count} keys that could be read: {damaged_count} places of the snapshot are \
                 damaged; {check} lists them"
            ));
        }
        if missing_count > 0 {
            return Err(format!(
                "{to} lacks {missing_count} keys that the snapshot should have: {check} may say why"
            ));
        }
        let (records, shards) = (restored.read_record_count, restored.read_shard_count);
        let fetched =
            fetched_bytes.map(|it| format!(", fetched {}", human(it))).unwrap_or_default();
        let bytes = human(restored.payload_bytes);
        say(&format!(
            "restored {key_count} keys of {bytes} into {to}; read {records} records in {shards} shards{fetched}"
        ));
        Ok(())
    }
}

fn sync_parent(path: &Path) -> std::io::Result<()> {
    let parent = path.parent().filter(|it| !it.as_os_str().is_empty());
    File::open(parent.unwrap_or_else(|| Path::new(".")))?.sync_all()
}
