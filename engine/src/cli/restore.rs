//! `gridkv restore`: makes a data directory from a snapshot, with any number of shards.
//!
//! The directory is filled under a temporary name, and gets its final name when it is complete, so
//! that no node can be started on an incomplete one.

use std::collections::BTreeSet;
use std::fmt::{self, Display};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{ArgAction, ArgMatches, Command};
use gridkv::Config;
use gridkv_cluster::TokenKey;
use gridkv_cluster::token::SLOT_COUNT;
use gridkv_storage::directory::{Directory, New, Part};
use gridkv_storage::disk::probe;
use gridkv_storage::file::{Restored, Window, restore};

use super::{describe, flag, human, required, say};

pub(super) fn command() -> Command {
    Command::new("restore")
        .about("makes a data directory from a snapshot")
        .arg(
            flag("from", "SNAPSHOT", "the snapshot; for a cluster, repeat it for each member's")
                .required(true)
                .action(ArgAction::Append),
        )
        .arg(flag("data", "DIR", "the new directory; it must not be there").required(true))
        .arg(
            flag("partial", "", "restores what is there, although some slots are in no snapshot")
                .num_args(0)
                .action(ArgAction::SetTrue),
        )
        .arg(flag("shards", "N", "its number of shards [default: as many as the snapshot has]"))
        .arg(flag("segment", "SIZE", "size of its log's files [default: as in the snapshot]"))
}

pub(super) fn run(matches: &ArgMatches) -> ExitCode {
    let from: Vec<&String> = matches.get_many("from").into_iter().flatten().collect();
    let to = required(matches, "data");
    match make(matches, &from, Path::new(to)) {
        Ok(restored) if restored.damaged_count > 0 => crate::fail(&format!(
            "{to} has the {} keys that could be read: {} places of the snapshot are damaged; \
             `gridkv check --data {}` lists them",
            restored.key_count, restored.damaged_count, from[0]
        )),
        Ok(restored) if restored.missing_count > 0 => crate::fail(&format!(
            "{to} lacks {} keys that the snapshot should have: `gridkv check --data {}` may say why",
            restored.missing_count, from[0]
        )),
        Ok(restored) => {
            let (keys, bytes) = (restored.key_count, human(restored.payload_bytes));
            say(&format!("restored {keys} keys of {bytes} into {to}"));
            ExitCode::SUCCESS
        }
        Err(problem) => crate::fail(&problem),
    }
}

/// A snapshot, or those of several members of a cluster, taken together.
struct Source {
    snapshots: Vec<Directory>,
    window: Window,
}

impl Source {
    fn open_all(paths: &[&String], is_partial: bool) -> Result<Self, String> {
        let open = |path: &&String| Directory::open_snapshot(Path::new(path));
        let opened: Result<Vec<_>, _> = paths.iter().map(open).collect();
        let opened = opened.map_err(|error| describe(&error))?;
        let cut = opened[0].1.cut;
        if let Some(at) = opened.iter().position(|(_, note)| note.cut != cut) {
            let (one, other) = (paths[0], paths[at]);
            return Err(format!(
                "{one} and {other} were not taken together: `gridkv snapshot NAME --cluster` takes one of all \
                 members"
            ));
        }
        let parts: Vec<Option<&Part>> = opened.iter().map(|(_, note)| note.part.as_ref()).collect();
        let gaps = Gaps::of(&parts);
        if gaps.slot_count > 0 && !is_partial {
            return Err(gaps.to_string());
        }
        if !gaps.members.is_empty() {
            say(&gaps.to_string());
        }
        let window = Window::of(opened.iter().map(|(_, note)| note)).expect("--from is required");
        Ok(Self { snapshots: opened.into_iter().map(|(snapshot, _)| snapshot).collect(), window })
    }
}

/// What the snapshots of some members of a cluster may lack.
struct Gaps {
    /// Slots that none of them has.
    slot_count: usize,
    /// Members whose snapshots were not given.
    members: Vec<String>,
}

impl Gaps {
    fn of(parts: &[Option<&Part>]) -> Self {
        let has = |part: &Part, slot| {
            part.slots.iter().any(|(first, last)| (*first..=*last).contains(&slot))
        };
        let is_missing =
            |slot: &u16| !parts.iter().any(|it| it.is_none_or(|part| has(part, *slot)));
        let given: BTreeSet<&String> = parts.iter().flatten().map(|part| &part.member).collect();
        let all: BTreeSet<&String> =
            parts.iter().flatten().flat_map(|part| &part.members).collect();
        Self {
            slot_count: (0..SLOT_COUNT).filter(is_missing).count(),
            members: all.difference(&given).map(ToString::to_string).collect(),
        }
    }
}

impl Display for Gaps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (count, members) = (self.slot_count, self.members.join(", "));
        if count > 0 {
            write!(
                f,
                "no snapshot has the keys of {count} of {SLOT_COUNT} slots: give those of {members}, too, or restore \
                 what is there with --partial"
            )
        } else {
            write!(
                f,
                "without the snapshots of {members}: writes that only they had received are missing"
            )
        }
    }
}

fn make(matches: &ArgMatches, from: &[&String], to: &Path) -> Result<Restored, String> {
    let source = Source::open_all(from, matches.get_flag("partial"))?;
    let new = shape(matches, &source)?;
    let is_there = to.try_exists().map_err(|error| format!("{}: {error}", to.display()))?;
    if is_there && std::fs::read_dir(to).is_ok_and(|mut it| it.next().is_some()) {
        return Err(format!("{} is there and not empty: restore into a new one", to.display()));
    }
    let partial = partial_of(to)?;
    if partial.exists() {
        return Err(format!(
            "{} is in the way, from a restore that was interrupted: remove it",
            partial.display()
        ));
    }
    let restored = fill(&source, &partial, &new).and_then(|restored| {
        std::fs::rename(&partial, to)
            .and_then(|()| sync_parent(to))
            .map_err(|error| format!("cannot make {}: {error}", to.display()))?;
        Ok(restored)
    });
    if restored.is_err() {
        // The first error is the one to report.
        let _ = std::fs::remove_dir_all(&partial);
    }
    restored
}

/// The properties of the new directory.
fn shape(matches: &ArgMatches, source: &Source) -> Result<New, String> {
    let mut config = Config::default();
    for name in ["shards", "segment"] {
        if let Some(text) = matches.get_one::<String>(name) {
            let set = config.set_from(name, text, &format!("--{name}"));
            set.map_err(|error| error.to_string())?;
        }
    }
    let is_given = matches.get_one::<String>("segment").is_some();
    let first = &source.snapshots[0];
    let segment_bytes = if is_given { config.segment } else { first.segment_bytes() };
    Ok(New {
        shard_count: config.shards.unwrap_or_else(|| first.shard_count()),
        segment_bytes,
        token_secret: secret(),
    })
}

fn secret() -> [u8; TokenKey::BYTES] {
    let mut secret = [0; TokenKey::BYTES];
    fastrand::fill(&mut secret);
    secret
}

fn fill(source: &Source, partial: &Path, new: &New) -> Result<Restored, String> {
    let directory = Directory::create(partial, new).map_err(|error| describe(&error))?;
    let unwritable = |error| format!("cannot write to {}: {error}", partial.display());
    let method = probe(partial).map_err(unwritable)?.method;
    restore(&source.snapshots, source.window, &directory, method).map_err(|error| describe(&error))
}

/// The temporary name of the directory.
fn partial_of(to: &Path) -> Result<PathBuf, String> {
    let name = to.file_name().ok_or_else(|| format!("{} is no name", to.display()))?;
    let mut name = name.to_owned();
    name.push(".restoring");
    Ok(to.with_file_name(name))
}

fn sync_parent(path: &Path) -> std::io::Result<()> {
    let parent = path.parent().filter(|it| !it.as_os_str().is_empty());
    std::fs::File::open(parent.unwrap_or_else(|| Path::new(".")))?.sync_all()
}
