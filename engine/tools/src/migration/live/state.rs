//! The files from which an interrupted `gridkv import --follow` resumes.
//!
//! ```text
//!   lock
//!   claim             the source and the target, whose databases this import has filled
//!   plan              the boot ID of the machine, and each primary with its slots
//!   safe              exists if the last report was that it is safe to switch
//!   servers           the primaries and replicas that the source has had
//!   libraries         the names of the function libraries that it has loaded into the target
//!   primary-N/
//!     dump.rdb
//!     id              the replication ID
//!     stream-OFFSET   the replication stream from that offset on
//!     journal         entries of the tracker, each group followed by a position
//! ```
//!
//! The stream and the journal are not synced, so they survive the process but not the kernel. After
//! a reboot the plan is void, and all keys are copied again.

use std::collections::{BTreeSet, VecDeque};
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use gridkv_core::exec::parse_number;
use gridkv_core::rdb::Commands;
use gridkv_storage::atomic_file::{self, Access};

use crate::aof::follow::Tracker;
use crate::cli::connection::request;
use crate::migration::client::Client;
use crate::migration::loader::{BATCH_BYTES_MAX, BATCH_REQUESTS_MAX};
use crate::migration::topology::Primary;
use crate::migration::{Result, file_error};

const SEGMENT_BYTES: u64 = 64 << 20;
/// The journal is compacted once it exceeds twice its compacted size by this much.
const JOURNAL_SLACK_BYTES: u64 = 16 << 20;
/// The maximum size of a command, which is Redis' default `client-query-buffer-limit`.
const COMMAND_BYTES_MAX: usize = 1 << 30;

pub(super) fn dump_path(shard: &Path) -> PathBuf {
    shard.join("dump.rdb")
}

/// Records a library before the follower of `shard` loads it.
pub(super) fn record_library(shard: &Path, name: &str) -> Result<(), String> {
    let path = shard.with_file_name("libraries");
    let file = File::options().create(true).append(true).open(&path);
    let line = format!("{name}\n");
    file.and_then(|mut it| it.write_all(line.as_bytes()).and_then(|()| it.sync_data()))
        .map_err(|error| file_error(&path, error))
}

pub(super) fn replace(path: &Path, text: &str) -> Result<(), String> {
    let result = atomic_file::replace(path, ".new", Access::Default, text.as_bytes());
    result.map_err(|error| file_error(&error.path, error.source))
}

/// Returns the first line of a plan, which is void after a reboot, or if the target may have lost writes.
fn plan_header(target: &mut Client) -> Result<String> {
    Ok(format!("{} {}", boot_id(), target.loss_stamp()?))
}

fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

/// The locked state directory.
pub(super) struct Directory {
    path: PathBuf,
    lock: File,
}

impl Directory {
    pub(super) fn open(path: &Path) -> Result<Self, String> {
        let create = DirBuilder::new().recursive(true).mode(0o700).create(path);
        let lock = create
            .and_then(|()| File::create(path.join("lock")))
            .map_err(|it| file_error(path, it))?;
        lock.try_lock().map_err(|_| file_error(path, "another import is using this directory"))?;
        Ok(Self { path: path.to_owned(), lock })
    }

    /// Returns a name for the connections of all imports that use this directory.
    pub(super) fn connection_name(&self) -> String {
        format!("gridkv-import-{}-{}", boot_id(), self.lock.metadata().map_or(0, |it| it.ino()))
    }

    pub(super) fn shard_path(&self, index: usize) -> PathBuf {
        self.path.join(format!("primary-{index}"))
    }

    pub(super) fn servers_path(&self) -> PathBuf {
        self.path.join("servers")
    }

    /// Returns true if an earlier run has written to the target. Fails if it had another source, or
    /// none of these nodes.
    pub(super) fn is_claimed(&self, source: &str, nodes: &[&str]) -> Result<bool, String> {
        let Ok(text) = fs::read_to_string(self.path.join("claim")) else { return Ok(false) };
        let mut lines = text.lines();
        if lines.next() == Some(source) && lines.any(|it| nodes.contains(&it)) {
            return Ok(true);
        }
        Err(file_error(
            &self.path,
            "this is the state of another import; remove it, or use --state",
        ))
    }

    /// Records that the dumps are complete and the target is empty.
    pub(super) fn claim(
        &self,
        source: &str,
        nodes: &[&str],
        primaries: &[Primary],
        target: &mut Client,
    ) -> Result<(), String> {
        replace(&self.path.join("claim"), &format!("{source}\n{}\n", nodes.join("\n")))?;
        let line = |Primary { endpoint, slots }: &Primary| {
            let slots = slots.iter().map(|(first, last)| format!(" {first}-{last}"));
            format!("\n{endpoint}{}", slots.collect::<String>())
        };
        replace(
            &self.path.join("plan"),
            &(plan_header(target)? + &primaries.iter().map(line).collect::<String>()),
        )
    }

    /// Returns the primaries of the copy that can be resumed, if there is one.
    pub(super) fn plan(&self, target: &mut Client) -> Result<Option<Vec<Primary>>> {
        // Without a plan, the target may have restarted, and is connected again only later.
        let Ok(text) = fs::read_to_string(self.path.join("plan")) else { return Ok(None) };
        Ok(Self::parse_plan(&text, &plan_header(target)?))
    }

    fn parse_plan(text: &str, header: &str) -> Option<Vec<Primary>> {
        let primary = |line: &str| {
            let mut words = line.split(' ');
            let range =
                |it: &str| it.split_once('-').and_then(|(a, b)| a.parse().ok().zip(b.parse().ok()));
            Some(Primary {
                endpoint: words.next()?.to_owned(),
                slots: words.map(range).collect::<Option<_>>()?,
            })
        };
        let (_, primaries) = text.split_once('\n').filter(|it| it.0 == header)?;
        primaries.lines().map(primary).collect()
    }

    /// Returns true if clients may have been switched to the target since the last run.
    pub(super) fn was_safe(&self) -> bool {
        self.path.join("safe").exists()
    }

    pub(super) fn set_safe(&self, is_safe: bool) -> Result<(), String> {
        let path = self.path.join("safe");
        let result = match (is_safe, path.exists()) {
            (true, false) => File::create(&path).map(drop),
            (false, true) => fs::remove_file(&path),
            _ => Ok(()),
        };
        result.map_err(|error| file_error(&path, error))
    }

    /// Returns the [recorded](record_library) libraries.
    pub(super) fn libraries(&self) -> BTreeSet<String> {
        let text = fs::read_to_string(self.path.join("libraries")).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    pub(super) fn forget_plan(&self) {
        let _ = fs::remove_file(self.path.join("plan"));
    }

    /// Replaces the files of all primaries with `count` empty directories.
    pub(super) fn reset(&self, count: usize) -> Result<(), String> {
        self.forget_plan();
        let paths = || (0..).map(|index| self.shard_path(index));
        let old: Vec<_> = paths().take_while(|it| it.exists()).collect();
        let result = old.iter().rev().try_for_each(fs::remove_dir_all);
        let create = |path| DirBuilder::new().mode(0o700).create(path);
        result
            .and_then(|()| paths().take(count).try_for_each(create))
            .map_err(|it| file_error(&self.path, it))
    }

    /// Removes the files of the import, and the directory unless it has others.
    pub(super) fn remove(&self) {
        // Without the claim, no later run can flush the target.
        ["claim", "safe", "servers", "libraries", "lock"]
            .iter()
            .for_each(|name| drop(fs::remove_file(self.path.join(name))));
        let _ = self.reset(0);
        let _ = fs::remove_dir(&self.path);
    }
}

fn segment_path(shard: &Path, offset: u64) -> PathBuf {
    shard.join(format!("stream-{offset}"))
}

/// Returns the starting offsets of the stream files, in order.
pub(super) fn segments(shard: &Path) -> io::Result<Vec<u64>> {
    let offset = |it: fs::DirEntry| it.file_name().to_str()?.strip_prefix("stream-")?.parse().ok();
    let mut offsets: Vec<u64> = fs::read_dir(shard)?.flatten().filter_map(offset).collect();
    offsets.sort_unstable();
    Ok(offsets)
}

/// Appends to the stream files.
pub(super) struct StreamWriter {
    shard: PathBuf,
    file: File,
    start: u64,
    pub(super) offset: u64,
}

impl StreamWriter {
    /// Opens the file that starts at `start`, at its end.
    pub(super) fn open(shard: &Path, start: u64) -> io::Result<Self> {
        let file = File::options().create(true).append(true).open(segment_path(shard, start))?;
        Ok(Self { shard: shard.to_owned(), start, offset: start + file.metadata()?.len(), file })
    }

    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.offset - self.start >= SEGMENT_BYTES {
            *self = Self::open(&self.shard, self.offset)?;
        }
        self.file.write_all(bytes).map(|()| self.offset += bytes.len() as u64)
    }
}

/// A command, with the offset at which it ends.
pub(super) type Command = (u64, Vec<Vec<u8>>);

/// Reads commands from the stream files.
pub(super) struct StreamReader {
    shard: PathBuf,
    file: File,
    /// The starting offsets of the files up to the open one.
    starts: VecDeque<u64>,
    /// The bytes from `offset` on that have been read from the files.
    buffer: Vec<u8>,
    offset: u64,
}

impl StreamReader {
    pub(super) fn open(shard: &Path, offset: u64) -> io::Result<Self> {
        let starts: VecDeque<u64> =
            segments(shard)?.into_iter().filter(|it| *it <= offset).collect();
        let start = *starts.back().ok_or_else(|| io::Error::other("a stream file is missing"))?;
        let mut file = File::open(segment_path(shard, start))?;
        file.seek(SeekFrom::Start(offset - start))?;
        Ok(Self { shard: shard.to_owned(), file, starts, buffer: Vec::new(), offset })
    }

    /// Returns a batch of the complete commands before `received`. It ends once it reaches `limit`.
    pub(super) fn read(&mut self, received: u64, limit: u64) -> io::Result<Vec<Command>> {
        let mut wanted = BATCH_BYTES_MAX;
        loop {
            let is_drained = self.fill(received, wanted)?;
            let (mut rest, mut commands, mut len) = (&self.buffer[..], Vec::new(), 0);
            while commands.len() < BATCH_REQUESTS_MAX && self.offset + (len as u64) < limit {
                match Commands::new(&mut rest).next() {
                    Some(Ok(args)) => {
                        len = self.buffer.len() - rest.len();
                        commands.push((self.offset + len as u64, args));
                    }
                    Some(Err(error)) if error.kind() != ErrorKind::UnexpectedEof && len == 0 => {
                        return Err(error);
                    }
                    _ => break,
                }
            }
            if len > 0 || is_drained || self.offset >= limit {
                self.buffer.drain(..len);
                self.offset += len as u64;
                return Ok(commands);
            }
            if self.buffer.len() >= COMMAND_BYTES_MAX {
                return Err(io::Error::new(ErrorKind::InvalidData, "a command exceeds 1 GiB"));
            }
            wanted = (2 * self.buffer.len()).min(COMMAND_BYTES_MAX);
        }
    }

    /// Grows the buffer to `wanted` bytes. Returns true if fewer have been received.
    fn fill(&mut self, received: u64, wanted: usize) -> io::Result<bool> {
        loop {
            let end = self.offset + self.buffer.len() as u64;
            let count =
                received.saturating_sub(end).min(wanted.saturating_sub(self.buffer.len()) as u64);
            if count == 0 {
                return Ok(self.buffer.len() < wanted);
            }
            if (&self.file).take(count).read_to_end(&mut self.buffer)? == 0 {
                if self.starts.back() == Some(&end) {
                    return Err(io::Error::other("a stream file is truncated"));
                }
                self.file = File::open(segment_path(&self.shard, end))?;
                self.starts.push_back(end);
            }
        }
    }

    /// Removes the files that end at or before `offset`.
    pub(super) fn release(&mut self, offset: u64) -> io::Result<()> {
        while self.starts.get(1).is_some_and(|next| *next <= offset) {
            fs::remove_file(segment_path(&self.shard, self.starts[0]))?;
            self.starts.pop_front();
        }
        Ok(())
    }
}

/// How far a follower is.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Position {
    /// True once the function libraries of the dump are on the target.
    pub(super) has_libraries: bool,
    /// The number of keys of the dump that are on the target.
    pub(super) loaded_count: u64,
    /// The number of keys, commands and libraries that were skipped.
    pub(super) skipped_count: u64,
    /// The offset up to which the tracker has recorded the commands.
    pub(super) applied: u64,
    /// The offset up to which commands may have reached the target.
    pub(super) sent: u64,
    /// The database that is selected at `applied`.
    pub(super) database: u64,
}

impl Position {
    fn encode(self) -> Vec<u8> {
        let Self { has_libraries, loaded_count, skipped_count, applied, sent, database } = self;
        let numbers = [has_libraries.into(), loaded_count, skipped_count, applied, sent, database]
            .map(|it| it.to_string());
        request(
            &[&b"position"[..]]
                .into_iter()
                .chain(numbers.iter().map(String::as_bytes))
                .collect::<Vec<_>>(),
        )
    }

    fn decode(entry: &[Vec<u8>]) -> Option<Self> {
        let (_, numbers) = entry.split_first().filter(|it| it.0 == b"position")?;
        let numbers: Vec<u64> = numbers.iter().map(|it| parse_number(it)).collect::<Option<_>>()?;
        let [has_libraries, loaded_count, skipped_count, applied, sent, database] =
            numbers.try_into().ok()?;
        Some(Self {
            has_libraries: has_libraries == 1,
            loaded_count,
            skipped_count,
            applied,
            sent,
            database,
        })
    }
}

/// A [`Tracker`] and a [`Position`], which are saved together.
pub(super) struct Journal {
    pub(super) tracker: Tracker,
    pub(super) position: Position,
    path: PathBuf,
    file: File,
    /// The bytes that can be appended before the next compaction.
    room: u64,
}

impl Journal {
    /// Restores the last commit. Without one, starts at the first stream file in `database`.
    pub(super) fn open(shard: &Path, database: u64) -> io::Result<Self> {
        let path = shard.join("journal");
        let mut file = File::options().create(true).read(true).append(true).open(&path)?;
        let applied = segments(shard)?.first().copied().unwrap_or(0);
        let (mut position, mut count) =
            (Position { applied, sent: applied, database, ..Position::default() }, 0);
        for (index, entry) in Commands::new(BufReader::new(&file)).enumerate() {
            match entry {
                Ok(entry) => {
                    if let Some(it) = Position::decode(&entry) {
                        (position, count) = (it, index);
                    }
                }
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => {}
                Err(error) => return Err(error),
            }
        }
        file.rewind()?;
        let mut tracker = Tracker::default();
        for entry in Commands::new(BufReader::new(&file)).take(count) {
            let entry = entry?;
            let is_valid = Position::decode(&entry).is_some() || tracker.recover(&entry).is_some();
            is_valid.then_some(()).ok_or_else(|| io::Error::other("the journal is damaged"))?;
        }
        let mut journal = Self { tracker, position, path, file, room: 0 };
        journal.commit().map(|()| journal)
    }

    /// Saves the tracker and the position atomically.
    pub(super) fn commit(&mut self) -> io::Result<()> {
        let bytes = [self.tracker.take_journal(), self.position.encode()].concat();
        if let Some(room) = self.room.checked_sub(bytes.len() as u64) {
            self.room = room;
            return self.file.write_all(&bytes);
        }
        let temporary = self.path.with_extension("new");
        let mut out = BufWriter::new(File::create(&temporary)?);
        self.tracker.compact(|entry| out.write_all(entry))?;
        out.write_all(&self.position.encode())?;
        self.file = out.into_inner()?;
        self.room = self.file.metadata()?.len() + JOURNAL_SLACK_BYTES;
        fs::rename(temporary, &self.path)
    }
}
