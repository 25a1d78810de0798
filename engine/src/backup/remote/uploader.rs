//! The thread that sends a node's snapshots to a store.
//!
//! It has no queue: its work is the snapshots in the data directory that are not marked as sent, newest first. So an
//! upload that fails, or that a restart interrupts, is repeated for as long as its snapshot is there.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use gridkv_storage::directory::{SnapshotFiles, SnapshotName};

use super::receipt::SentPart;
use super::retention::remove_old;
use super::target::Store;
use super::upload::upload;

/// The pause after a failure doubles from the first of these to the second.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(300);

/// The thread and its commands get the processors that the cores leave.
const NICE: i32 = 10;

/// Figures about the uploads of this run.
#[derive(Clone, Debug, Default)]
pub(crate) struct UploadFigures {
    pub(crate) sent_count: u64,
    pub(crate) sent_bytes: u64,
    pub(crate) failed_count: u64,
    /// Snapshots that are not sent yet.
    pub(crate) waiting_count: u64,
    /// The cut of the newest undamaged snapshot that was sent, in milliseconds since 1970; 0 before the first.
    pub(crate) newest_ms: u64,
    /// What has failed in the last round. The reason is in the log only: it is the store's text, and health is public.
    failure: Option<String>,
    /// The cut and the name of the newest damaged snapshot that was sent.
    damaged: Option<(u64, String)>,
    /// The snapshot that is being sent.
    current: Option<SnapshotName>,
}

impl UploadFigures {
    /// What needs an operator's attention.
    pub(crate) fn trouble(&self) -> Option<String> {
        let damaged = self.damaged.as_ref().filter(|(cut_ms, _)| *cut_ms >= self.newest_ms);
        let damaged =
            damaged.map(|(_, name)| format!("snapshot {name} was sent with damaged records"));
        self.failure.clone().or(damaged).map(|it| format!("{it}: see the log"))
    }
}

#[derive(Default)]
struct Shared {
    figures: Mutex<UploadFigures>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Shared {
    /// The figures are consistent after each step, so a panic elsewhere does no harm.
    fn figures(&self) -> MutexGuard<'_, UploadFigures> {
        self.figures.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) struct Uploader {
    shared: Arc<Shared>,
    quit: Arc<AtomicBool>,
    unparker: parking::Unparker,
}

impl Uploader {
    /// Starts the thread for the snapshots in a directory. `quit` is the flag that ends the store's calls.
    ///
    /// The caller must not be a core: a thread inherits the processors of its parent.
    pub(crate) fn start(
        store: Box<dyn Store>,
        quit: Arc<AtomicBool>,
        snapshots: PathBuf,
        keep: usize,
    ) -> std::io::Result<Self> {
        let (shared, (parker, unparker)) = (Arc::<Shared>::default(), parking::pair());
        let mut rounds = Rounds {
            store,
            snapshots,
            keep,
            shared: Arc::clone(&shared),
            quit: Arc::clone(&quit),
            untidy: None,
        };
        let thread = std::thread::Builder::new().name("gridkv-upload".to_owned());
        let thread = thread.spawn(move || rounds.run(&parker))?;
        *shared.thread.lock().unwrap_or_else(PoisonError::into_inner) = Some(thread);
        Ok(Self { shared, quit, unparker })
    }

    /// Tells the thread of a new snapshot.
    pub(crate) fn on_snapshot(&self) {
        self.shared.figures().waiting_count += 1;
        self.unparker.unpark();
    }

    pub(crate) fn figures(&self) -> UploadFigures {
        self.shared.figures().clone()
    }

    pub(crate) fn is_sending(&self, name: &SnapshotName) -> bool {
        self.shared.figures().current.as_ref() == Some(name)
    }

    /// Gives up the present upload, and waits for the thread.
    pub(crate) fn finish(&self) {
        self.tell_to_quit();
        let thread = self.shared.thread.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(thread) = thread {
            // A panic there has been reported by that thread.
            let _ = thread.join();
        }
    }

    fn tell_to_quit(&self) {
        self.quit.store(true, Ordering::Release);
        self.unparker.unpark();
    }
}

impl Drop for Uploader {
    fn drop(&mut self) {
        self.tell_to_quit();
    }
}

/// The state of the thread.
struct Rounds {
    store: Box<dyn Store>,
    snapshots: PathBuf,
    keep: usize,
    shared: Arc<Shared>,
    quit: Arc<AtomicBool>,
    /// The last copy that was sent, until older ones are removed.
    untidy: Option<SentPart>,
}

impl Rounds {
    fn run(&mut self, parker: &parking::Parker) {
        // Uploads work at any priority.
        let _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), NICE);
        let mut pause = RETRY_MIN;
        while !self.has_quit() {
            let failure = self.round();
            let is_well = failure.is_none();
            self.shared.figures().failure = failure;
            if is_well {
                pause = RETRY_MIN;
                parker.park();
            } else {
                parker.park_timeout(pause);
                pause = (pause * 2).min(RETRY_MAX);
            }
        }
    }

    fn has_quit(&self) -> bool {
        self.quit.load(Ordering::Acquire)
    }

    /// Tries each waiting snapshot once, so that one which cannot be sent stops no other. Returns what has failed.
    fn round(&mut self) -> Option<String> {
        let (mut tried, mut failure) = (Vec::new(), None);
        while !self.has_quit() {
            let unsent = match SnapshotFiles::unsent(&self.snapshots) {
                Ok(unsent) => unsent,
                Err(error) => return self.fail("snapshots cannot be listed", &error.to_string()),
            };
            let untidy = self.tidy();
            self.shared.figures().waiting_count = unsent.len() as u64;
            let Some(name) = unsent.into_iter().find(|name| !tried.contains(name)) else {
                return failure.or(untidy);
            };
            self.shared.figures().current = Some(name.clone());
            let sent = self.send(&name);
            self.shared.figures().current = None;
            if let Err(why) = sent {
                let failed = self.fail(&format!("snapshot {} was not sent", name.as_str()), &why);
                failure = failure.or(failed);
                tried.push(name);
            }
        }
        failure
    }

    fn send(&mut self, name: &SnapshotName) -> Result<(), String> {
        let begun_at = Instant::now();
        let snapshot = SnapshotFiles::open(&self.snapshots.join(name.as_str()));
        let snapshot = snapshot.map_err(|error| error.to_string())?;
        let (copy, bytes) = upload(&*self.store, name, &snapshot)?;
        snapshot.mark_sent().map_err(|error| error.to_string())?;
        let (id, took) = (&copy.id, begun_at.elapsed());
        tracing::info!(%id, owner = copy.owner, bytes, ?took, "snapshot sent and checked");
        let mut figures = self.shared.figures();
        figures.sent_count += 1;
        figures.sent_bytes += bytes;
        if copy.is_damaged {
            figures.damaged = figures.damaged.take().max(Some((id.cut_ms, id.name.clone())));
        } else {
            figures.newest_ms = figures.newest_ms.max(id.cut_ms);
        }
        self.untidy = Some(copy);
        Ok(())
    }

    /// Removes old snapshots from the store, if one was sent since that was last done. Returns what has failed.
    fn tidy(&mut self) -> Option<String> {
        match remove_old(&*self.store, self.untidy.as_ref()?, self.keep) {
            Ok(removed) => {
                self.untidy = None;
                for id in removed {
                    tracing::info!(%id, "an old snapshot was removed from the store");
                }
                None
            }
            Err(why) => self.fail("old snapshots stay in the store", &why),
        }
    }

    /// Logs and counts a failure, unless the node's end has caused it. Health shows it before the round is over.
    fn fail(&self, what: &str, why: &str) -> Option<String> {
        if self.has_quit() {
            return None;
        }
        tracing::error!(why, "{what}");
        let mut figures = self.shared.figures();
        figures.failed_count += 1;
        figures.failure = Some(what.to_owned());
        figures.failure.clone()
    }
}
