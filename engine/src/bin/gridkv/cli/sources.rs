//! The snapshots that a restore reads: directories on this machine, or copies in a store.
//!
//! Of a copy the description is fetched first, and each shard when it is read. A restore reads a shard twice, for its
//! deletions and for its values. So shards stay on the disk as far as there is room, and the others are fetched again.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt::{self, Display};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::{Arg, ArgAction, ArgMatches};
use gridkv::remote::{Receipt, SentFile, SentPart, SnapshotId, Store, copies};
use gridkv::{Config, SnapshotTarget};
use gridkv_cluster::token::SLOT_COUNT;
use gridkv_storage::directory::{Directory, Part, SnapshotFiles, SnapshotNote};
use gridkv_storage::file::Window;

use super::{describe, flag, say};

/// In place of a name: the newest snapshot in a store that is whole.
const LATEST: &str = "latest";

/// The flags that name snapshots.
pub(super) fn flags() -> [Arg; 3] {
    let from = "the snapshot's directory; for a cluster, repeat it for each member's. With --at: its name, its id, or \
                `latest`";
    [
        flag("from", "SNAPSHOT", from).action(ArgAction::Append),
        flag("at", "TARGET", "where the snapshot was sent to, as in --snapshot-to"),
        flag("partial", "", "takes what is there, although some slots are in no snapshot")
            .num_args(0)
            .action(ArgAction::SetTrue),
    ]
}

/// The store that `--at` names, if it is given.
pub(super) fn store(matches: &ArgMatches) -> Result<Option<Box<dyn Store>>, String> {
    let open = |text: &String| {
        let target: SnapshotTarget = text.trim().parse()?;
        target.open(Config::default().uploads.timeout, Arc::default())
    };
    let store = matches.get_one::<String>("at").map(open).transpose();
    store.map_err(|why| format!("--at: {why}"))
}

/// A snapshot of one node.
pub(super) struct Source {
    /// Its name in messages.
    pub(super) label: String,
    pub(super) directory: Directory,
    pub(super) note: SnapshotNote,
    /// Set for a copy in a store.
    sent: Option<(SentPart, Receipt)>,
}

/// Snapshots that were taken together.
pub(super) struct Sources {
    pub(super) all: Vec<Source>,
    scratch: Option<Scratch>,
}

impl Sources {
    /// Opens the snapshots that the flags name, at least one. Fetched files lie beside the path `beside`.
    pub(super) fn open(matches: &ArgMatches, beside: &Path) -> Result<Self, String> {
        let from: Vec<&String> = matches.get_many("from").into_iter().flatten().collect();
        let sources = match (store(matches)?, &from[..]) {
            (_, []) => return Err("--from is needed, or --at with --plan".to_owned()),
            (None, paths) => {
                let all = paths.iter().map(|path| open_here(path)).collect::<Result<_, _>>()?;
                Self { all, scratch: None }
            }
            (Some(store), [name]) => {
                let parts = choose(&*store, name)?;
                Self::of_store(store, parts, beside)?
            }
            (Some(_), _) => return Err("with --at, one --from names all parts".to_owned()),
        };
        let first = &sources.all[0];
        if let Some(other) = sources.all.iter().find(|it| it.note.cut != first.note.cut) {
            return Err(format!(
                "{} and {} were not taken together: `gridkv snapshot NAME --cluster` takes one of all members",
                first.label, other.label
            ));
        }
        Ok(sources)
    }

    /// Fetches the descriptions of copies.
    pub(super) fn of_store(
        store: Box<dyn Store>,
        parts: Vec<SentPart>,
        beside: &Path,
    ) -> Result<Self, String> {
        let scratch = Scratch::make(store, beside)?;
        let all = parts.into_iter().map(|part| scratch.open(part)).collect::<Result<_, _>>()?;
        Ok(Self { all, scratch: Some(scratch) })
    }

    /// Refuses snapshots that leave slots out, unless `--partial` is given. Returns whether those of all members are
    /// there, and names the others.
    pub(super) fn look_for_gaps(&self, matches: &ArgMatches) -> Result<bool, String> {
        let parts: Vec<Option<&Part>> = self.all.iter().map(|it| it.note.part.as_ref()).collect();
        let gaps = Gaps::of(&parts);
        if gaps.slot_count > 0 && !matches.get_flag("partial") {
            return Err(gaps.to_string());
        }
        if !gaps.members.is_empty() {
            say(&gaps.to_string());
        }
        Ok(gaps.members.is_empty())
    }

    pub(super) fn window(&self) -> Window {
        Window::of(self.all.iter().map(|it| &it.note)).expect("a snapshot was opened")
    }

    /// Sets how many bytes of fetched shards may stay on the disk.
    pub(super) fn set_room(&self, bytes: u64) {
        self.scratch.iter().for_each(|scratch| scratch.room_bytes.set(bytes));
    }

    /// Bytes that were fetched; `None` without a store.
    pub(super) fn fetched_bytes(&self) -> Option<u64> {
        self.scratch.as_ref().map(|scratch| scratch.fetched_bytes.get())
    }

    /// Brings the files of a shard here. Those of the shard before may go.
    pub(super) fn fetch(&self, source: &Source, shard: u16) -> Result<(), String> {
        let Some((scratch, (part, receipt))) = self.scratch.as_ref().zip(source.sent.as_ref())
        else {
            return Ok(());
        };
        let path = source.directory.shard(shard);
        if path.exists() {
            return Ok(());
        }
        if let Some(passing) = scratch.passing.take() {
            std::fs::remove_dir_all(&passing).map_err(unwritable(&passing))?;
        }
        std::fs::create_dir(&path).map_err(unwritable(&path))?;
        let (folder, mut bytes) = (SnapshotFiles::folder_of(shard), 0);
        for file in receipt.files.iter().filter(|file| file.path.starts_with(&folder)) {
            scratch.fetch(part, file)?;
            bytes += file.bytes;
        }
        match scratch.room_bytes.get().checked_sub(bytes) {
            Some(left) => scratch.room_bytes.set(left),
            None => *scratch.passing.borrow_mut() = Some(path),
        }
        Ok(())
    }
}

fn open_here(path: &str) -> Result<Source, String> {
    let opened = Directory::open_snapshot(Path::new(path));
    let (directory, note) = opened.map_err(|error| describe(&error))?;
    Ok(Source { label: path.to_owned(), directory, note, sent: None })
}

/// The parts of the snapshot that a text names: by its id, or the newest of a name, or the newest whole one.
fn choose(store: &dyn Store, wanted: &str) -> Result<Vec<SentPart>, String> {
    let all = copies(store)?;
    let of = |id: &SnapshotId| all.iter().filter(|it| it.id == *id).cloned().collect::<Vec<_>>();
    let is_meant = |it: &&SentPart| it.id.name == wanted || it.id.to_string() == wanted;
    if let Some(named) = all.iter().rfind(is_meant) {
        return Ok(of(&named.id));
    }
    if wanted != LATEST {
        return Err(format!(
            "there is no snapshot `{wanted}`: `gridkv snapshots --at TARGET` lists them"
        ));
    }
    for parts in all.chunk_by(|one, next| one.id == next.id).rev() {
        let SentPart { id, is_damaged, .. } = &parts[0];
        if !is_damaged && parts[0].receipt(store)?.lacking(id, parts).is_empty() {
            return Ok(parts.to_vec());
        }
        say(&format!("{id} is not whole, and is passed over"));
    }
    Err("there is no whole snapshot: `gridkv snapshots --at TARGET` lists what is there".to_owned())
}

/// A directory for fetched files, which goes with this value.
struct Scratch {
    store: Box<dyn Store>,
    path: PathBuf,
    /// Bytes of further shards that may stay.
    room_bytes: Cell<u64>,
    /// The shard that found no room: it goes before the next one comes.
    passing: RefCell<Option<PathBuf>>,
    fetched_bytes: Cell<u64>,
}

impl Scratch {
    fn make(store: Box<dyn Store>, beside: &Path) -> Result<Self, String> {
        let path = temporary(beside, "fetching")?;
        let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&path);
        made.map_err(unwritable(&path))?;
        // The restored directory needs its room on the same disk.
        let free_bytes = rustix::fs::statvfs(&path).map_or(0, |it| it.f_bavail * it.f_frsize);
        let room_bytes = Cell::new(free_bytes / 4);
        Ok(Self {
            store,
            path,
            room_bytes,
            passing: RefCell::new(None),
            fetched_bytes: Cell::new(0),
        })
    }

    fn open(&self, part: SentPart) -> Result<Source, String> {
        let (receipt, path) = (part.receipt(&*self.store)?, self.path.join(&part.owner));
        std::fs::create_dir(&path).map_err(unwritable(&path))?;
        let is_description = |file: &&SentFile| SnapshotFiles::DESCRIPTION.contains(&&*file.path);
        receipt.files.iter().filter(is_description).try_for_each(|it| self.fetch(&part, it))?;
        let label = format!("{} of {}", part.id, part.owner);
        // A shard with a file less would look sound.
        let logs = SnapshotFiles::open(&path).map_err(|error| describe(&error))?.logs;
        let sent: BTreeSet<_> = receipt.files.iter().map(|it| (&it.path, it.bytes)).collect();
        if let Some((file, _)) = logs.iter().find(|(file, bytes)| !sent.contains(&(file, *bytes))) {
            return Err(format!("the receipt of {label} lacks {file}"));
        }
        let (directory, note) = Directory::open_description(&path).map_err(|it| describe(&it))?;
        Ok(Source { label, directory, note, sent: Some((part, receipt)) })
    }

    fn fetch(&self, part: &SentPart, file: &SentFile) -> Result<(), String> {
        let bytes = part.fetch(&*self.store, file)?;
        self.fetched_bytes.set(self.fetched_bytes.get() + file.bytes);
        let path = self.path.join(&part.owner).join(&file.path);
        std::fs::write(&path, bytes).map_err(unwritable(&path))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // The next restore names what is left.
        let _ = std::fs::remove_dir_all(&self.path);
    }
}

/// A path beside another one that nothing has yet.
pub(super) fn temporary(beside: &Path, extension: &str) -> Result<PathBuf, String> {
    let name = beside.file_name().ok_or_else(|| format!("{} is no name", beside.display()))?;
    let mut name = name.to_owned();
    name.push(format!(".{extension}"));
    let path = beside.with_file_name(name);
    if path.exists() {
        let path = path.display();
        return Err(format!(
            "{path} is in the way, from a restore that was interrupted: remove it"
        ));
    }
    Ok(path)
}

/// Writes a file that is not there yet, durably, and for its owner only.
pub(super) fn write_new(path: &Path, bytes: &[u8]) -> Result<(), String> {
    let made = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    made.and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()))
        .map_err(unwritable(path))
}

pub(super) fn unwritable(path: &Path) -> impl FnOnce(std::io::Error) -> String {
    move |error| format!("cannot write to {}: {error}", path.display())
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
