//! Notices files that are removed or replaced while they are open, and restores them from their
//! descriptors.
//!
//! ```text
//!   idle --(the directory has changed)--> searching --(a file is missing)--> draining --> restoring
//!     ^--------------------------------------'  ^--------------------------------------------'
//! ```
//!
//! The caller only reads the change time of the open directory. Searching and restoring use paths
//! and may block, so each runs on a temporary thread.
//!
//! A file that is truncated leaves its directory unchanged, so the caller also checks a few sizes at a time.
//! Such a file cannot be restored, and is reported for as long as it is open.
//!
//! # Invariants
//!
//! - While a file is copied, no operation other than a read is in flight. The others are deferred.
//! - Nothing is restored once the path of the directory's parent leads elsewhere.

use std::collections::BTreeSet;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::thread::JoinHandle;
use std::time::Duration;

use gridkv_cluster::Instant;

use super::{DirectDisk, PendingOp};
use crate::atomic_file::{Access, AtomicFile, parent_of, set_aside, sync_parent};
use crate::disk::{FileId, Op, OpId, zeroed};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which a thread is polled while files are being restored.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Pause after a file could not be restored.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// A missing file is reported for this long, so that it is seen even if it is restored at once.
const ALARM_TIME: Duration = Duration::from_secs(10);
/// The number of files whose size is checked in each interval.
const SIZE_CHECK_COUNT: usize = 128;
const COPY_BYTES: usize = 1 << 20;
const FILE_MODE: u32 = 0o640;

/// The device and the inode of a file.
pub(super) type Identity = (u64, u64);

/// A file of the directory, or `None` for the directory itself.
type Target = Option<FileId>;

#[derive(Debug)]
enum Stage {
    Idle,
    Searching(JoinHandle<Option<Target>>),
    /// Waits for the operations in flight.
    Draining(Target),
    /// The result is the new descriptor, or `None` if the target was not missing after all.
    Restoring(Target, JoinHandle<io::Result<Option<OwnedFd>>>),
}

/// The state of a target after an attempt to restore it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// It was not missing, or the store itself has removed it.
    Present,
    Restored,
    Missing,
}

/// The state of watching a directory.
#[derive(Debug)]
pub(super) struct Watch {
    stage: Stage,
    parent: Identity,
    due_at: Instant,
    /// The change time of the directory at the last two searches. Its resolution is coarse, so one
    /// search is not enough.
    searched: [Option<(i64, i64)>; 2],
    deferred: Vec<(OpId, Op)>,
    alarm_until: Option<Instant>,
    /// The file with which the check of sizes continues.
    next_file: FileId,
    truncated: BTreeSet<FileId>,
}

impl Watch {
    pub(super) const fn due_at(&self) -> Instant {
        self.due_at
    }

    const fn has_alarm(&self) -> bool {
        self.alarm_until.is_some()
    }

    pub(super) fn has_missing_files(&self) -> bool {
        self.has_alarm() || !self.truncated.is_empty()
    }

    /// Takes an operation that must wait for a copy, or returns it.
    pub(super) fn defer(&mut self, id: OpId, op: Op) -> Option<Op> {
        let is_paused = matches!(self.stage, Stage::Draining(_) | Stage::Restoring(..));
        if !is_paused || matches!(op, Op::Read { .. }) {
            return Some(op);
        }
        self.deferred.push((id, op));
        None
    }
}

pub(super) fn identity_of(fd: &OwnedFd) -> Option<Identity> {
    rustix::fs::fstat(fd).ok().map(|it| (it.st_dev, it.st_ino))
}

/// Returns true if `path` is known not to lead to the file with this identity.
fn is_missing(path: &Path, identity: Option<Identity>) -> bool {
    let is_other = |found: Metadata| identity.is_some_and(|it| it != (found.dev(), found.ino()));
    path.metadata().map_or_else(|error| error.kind() == ErrorKind::NotFound, is_other)
}

fn path_of(directory: &Path, target: Target) -> PathBuf {
    target.map_or_else(|| directory.to_owned(), |file| directory.join(file.name()))
}

/// Puts a copy of an open file, or an empty directory, at `path`.
fn restore(path: &Path, target: Target, old: OwnedFd) -> io::Result<OwnedFd> {
    set_aside(path)?;
    if target.is_none() {
        fs::create_dir(path)?;
        sync_parent(path).map_err(|error| error.source)?;
        return Ok(File::open(path)?.into());
    }
    let (flags, old) = (rustix::fs::fcntl_getfl(&old)?, File::from(old));
    let copy = AtomicFile::create(path, ".tmp", Access::Mode(FILE_MODE)).map_err(|it| it.source)?;
    // The old descriptor may use direct I/O, which needs an aligned buffer.
    let (mut buffer, mut offset, len) = (zeroed(COPY_BYTES), 0, old.metadata()?.len());
    while offset < len {
        let count = old.read_at(&mut buffer, offset)?;
        if count == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        copy.file().write_all_at(&buffer[..count], offset)?;
        offset += count as u64;
    }
    copy.commit().map_err(|error| error.source)?;
    let new = File::options().read(true).write(true).open(path)?;
    rustix::fs::fcntl_setfl(&new, flags)?;
    Ok(new.into())
}

fn spawn<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    std::thread::Builder::new().name("gridkv-watch".to_owned()).spawn(work)
}

impl DirectDisk {
    /// Makes [`Disk::watch`](crate::disk::Disk::watch) restore the files that go missing.
    pub(crate) fn start_watch(&mut self) -> io::Result<()> {
        let parent = parent_of(&self.path).metadata()?;
        self.watch = Some(Watch {
            stage: Stage::Idle,
            parent: (parent.dev(), parent.ino()),
            due_at: Instant::ZERO,
            searched: [None; 2],
            deferred: Vec::new(),
            alarm_until: None,
            next_file: FileId(0),
            truncated: BTreeSet::new(),
        });
        Ok(())
    }

    /// Returns a function that finds the first missing target.
    fn search_job(&self) -> impl FnOnce() -> Option<Target> + Send + use<> {
        let mut targets = vec![(None, identity_of(&self.directory))];
        let files = self.files.iter().filter(|(_, it)| !it.is_removing);
        targets.extend(files.map(|(id, file)| (Some(*id), file.identity)));
        let directory = self.path.clone();
        move || {
            let mut targets = targets.into_iter();
            targets
                .find(|(it, identity)| is_missing(&path_of(&directory, *it), *identity))
                .map(|it| it.0)
        }
    }

    fn descriptor_mut(&mut self, target: Target) -> Option<&mut Rc<OwnedFd>> {
        match target {
            Some(file) => self.usable_file(file).map(|it| &mut it.fd),
            None => Some(&mut self.directory),
        }
    }

    /// Returns a function that restores a target if it is still missing.
    fn restore_job(
        &mut self,
        target: Target,
        parent: Identity,
    ) -> impl FnOnce() -> io::Result<Option<OwnedFd>> + Send + use<> {
        let old = self.descriptor_mut(target).map(|fd| fd.try_clone());
        let directory = self.path.clone();
        move || {
            let path = path_of(&directory, target);
            let Some(old) = old.transpose()?.filter(|it| is_missing(&path, identity_of(it))) else {
                return Ok(None);
            };
            if is_missing(parent_of(&directory), Some(parent)) {
                return Err(io::Error::other("the data directory has been moved or removed"));
            }
            restore(&path, target, old).map(Some)
        }
    }

    fn is_drained(&self) -> bool {
        self.in_flight.values().all(|it| matches!(it, PendingOp::Read(_)))
    }

    /// Continues with the new descriptor of a target.
    fn adopt(&mut self, target: Target, result: io::Result<Option<OwnedFd>>) -> Outcome {
        let path = path_of(&self.path, target);
        let fd = match result {
            Ok(Some(fd)) => fd,
            Ok(None) => return Outcome::Present,
            Err(error) => {
                tracing::error!(
                    path = %path.display(), %error,
                    "a file in use is missing and cannot be restored; its data is lost at the next start"
                );
                return Outcome::Missing;
            }
        };
        tracing::error!(path = %path.display(), "a file in use was removed, and has been restored");
        if let Some(file) = target.and_then(|it| self.files.get_mut(&it)) {
            // The reads in flight use the old descriptor.
            (file.identity, file.read_count) = (identity_of(&fd), 0);
        }
        let old = self.descriptor_mut(target).map(|it| std::mem::replace(it, Rc::new(fd)));
        self.pending_close.extend(old);
        self.close_unused_fds();
        Outcome::Restored
    }

    /// Ends a pause, blocking until its copy is complete.
    fn resume(&mut self, watch: &mut Watch) -> Outcome {
        let outcome = match std::mem::replace(&mut watch.stage, Stage::Idle) {
            Stage::Restoring(target, thread) => {
                let result = thread.join().unwrap_or_else(|_| Err(io::Error::other("a panic")));
                self.adopt(target, result)
            }
            _ => Outcome::Present,
        };
        watch.searched = [None; 2];
        watch.deferred.drain(..).for_each(|(id, op)| self.start(id, op));
        outcome
    }

    /// Starts the deferred operations, for a caller that is about to wait for them.
    pub(super) fn start_deferred(&mut self) {
        if let Some(mut watch) = self.watch.take_if(|it| !it.deferred.is_empty()) {
            self.resume(&mut watch);
            self.watch = Some(watch);
        }
    }

    pub(super) fn advance_watch(&mut self, now: Instant) {
        let Some(mut watch) = self.watch.take_if(|it| it.due_at <= now) else { return };
        let pause = self.step_watch(&mut watch, now);
        watch.due_at = now + pause;
        self.watch = Some(watch);
    }

    fn check_sizes(&self, watch: &mut Watch) {
        watch.truncated.retain(|it| self.files.contains_key(it));
        let mut files = self.files.range(watch.next_file..);
        for (id, file) in files.by_ref().take(SIZE_CHECK_COUNT) {
            if let Ok(stat) = rustix::fs::fstat(&file.fd)
                && stat.st_size.unsigned_abs() < file.bytes
                && watch.truncated.insert(*id)
            {
                tracing::error!(
                    path = %path_of(&self.path, Some(*id)).display(),
                    "a file in use was truncated; export the keys while they are still cached"
                );
            }
        }
        watch.next_file = files.next().map_or(FileId(0), |(id, _)| *id);
    }

    /// Returns the time until the next step.
    fn step_watch(&mut self, watch: &mut Watch, now: Instant) -> Duration {
        match std::mem::replace(&mut watch.stage, Stage::Idle) {
            Stage::Idle => {
                self.check_sizes(watch);
                let stat = rustix::fs::fstat(&self.directory).ok();
                let changed_at = stat.map(|it| (it.st_ctime, it.st_ctime_nsec as i64));
                if watch.searched == [changed_at; 2] {
                    watch.alarm_until.take_if(|until| *until <= now);
                    return CHECK_INTERVAL;
                }
                if let Ok(thread) = spawn(self.search_job()) {
                    watch.stage = Stage::Searching(thread);
                    watch.searched = [watch.searched[1], changed_at];
                }
                // The first result is used late, so that a recursive removal can complete.
                if watch.has_alarm() { POLL_INTERVAL } else { CHECK_INTERVAL }
            }
            Stage::Searching(thread) if thread.is_finished() => {
                let Ok(Some(target)) = thread.join() else {
                    watch.alarm_until.take_if(|until| *until <= now);
                    return if watch.has_alarm() { CHECK_INTERVAL } else { POLL_INTERVAL };
                };
                watch.stage = Stage::Draining(target);
                POLL_INTERVAL
            }
            Stage::Draining(target) if self.is_drained() => {
                match spawn(self.restore_job(target, watch.parent)) {
                    Ok(thread) => watch.stage = Stage::Restoring(target, thread),
                    Err(_) => _ = self.resume(watch),
                }
                POLL_INTERVAL
            }
            Stage::Restoring(target, thread) if thread.is_finished() => {
                watch.stage = Stage::Restoring(target, thread);
                let outcome = self.resume(watch);
                if outcome != Outcome::Present {
                    watch.alarm_until = Some(now + ALARM_TIME);
                }
                if outcome == Outcome::Missing { RETRY_INTERVAL } else { POLL_INTERVAL }
            }
            stage => {
                watch.stage = stage;
                POLL_INTERVAL
            }
        }
    }

    /// Restores all missing files, blocking the caller.
    pub(super) fn restore_missing(&mut self) {
        let Some(mut watch) = self.watch.take() else { return };
        self.resume(&mut watch);
        let is_idle = self.files.values().all(|it| it.write_count == 0);
        // The bound applies only if files are removed as fast as they are restored.
        for _ in (0..=self.files.len()).filter(|_| is_idle) {
            let Some(target) = self.search_job()() else { break };
            let result = self.restore_job(target, watch.parent)();
            if self.adopt(target, result) == Outcome::Missing {
                break;
            }
        }
        self.watch = Some(watch);
    }
}
