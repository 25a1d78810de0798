//! Reads the trees for a core that needs the result at once, without letting a hung disk block it.
//!
//! Any read may wait for the disk, even if its blocks are cached, because fjall holds the lock of a tree
//! while it writes that tree's manifest. The core therefore hands the read to a thread, and waits for as
//! long as the thread keeps running. The store does not change meanwhile, so the result is current.
//!
//! The thread inherits the core's CPU, which is idle while the core waits.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use gridkv_cluster::anti_entropy::Stalled;

use super::threads::catch_panic;
use super::trees::Trees;

/// A read is abandoned if the thread has not run for this long. The core waits at most twice as long.
const SILENCE_MAX: Duration = Duration::from_millis(250);

type Read = Box<dyn FnOnce(&Trees) + Send>;

#[derive(Default)]
struct Shared {
    /// True while the thread has a read. Between calls, that is an abandoned one.
    is_busy: AtomicBool,
    /// The kernel's scheduling statistics for the thread, which change whenever it runs.
    statistics: OnceLock<File>,
}

/// The thread that scans the trees of one store.
pub(super) struct Scanner {
    reads: Option<mpsc::Sender<Read>>,
    thread: Option<JoinHandle<()>>,
    shared: Arc<Shared>,
}

impl Scanner {
    pub(super) fn start(trees: Trees) -> io::Result<Self> {
        let (reads, receiver) = mpsc::channel::<Read>();
        let shared = Arc::<Shared>::default();
        let own = Arc::clone(&shared);
        let thread = thread::Builder::new().name("lsm-scan".to_owned()).spawn(move || {
            if let Ok(file) = File::open("/proc/thread-self/schedstat") {
                own.statistics.get_or_init(|| file);
            }
            receiver.iter().for_each(|read| read(&trees));
        })?;
        Ok(Self { reads: Some(reads), thread: Some(thread), shared })
    }

    /// Returns the result of `read`. Fails if that stalls, and at once while an earlier one is stalled.
    pub(super) fn run<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Trees) -> fjall::Result<T> + Send + 'static,
    ) -> Result<fjall::Result<T>, Stalled> {
        if self.shared.is_busy.swap(true, Ordering::Relaxed) {
            return Err(Stalled);
        }
        let ((sender, receiver), shared) = (mpsc::sync_channel(1), Arc::clone(&self.shared));
        let read = Box::new(move |trees: &Trees| {
            let result = catch_panic(|| read(trees));
            shared.is_busy.store(false, Ordering::Relaxed);
            // The core may have given up.
            let _ = sender.send(result);
        });
        let sent = self.reads.as_ref().map(|reads| reads.send(read));
        assert!(matches!(sent, Some(Ok(()))), "the thread outlives its scanner");
        let mut previous = None;
        loop {
            match receiver.recv_timeout(SILENCE_MAX) {
                Ok(result) => return Ok(result),
                Err(RecvTimeoutError::Disconnected) => unreachable!("every read has a result"),
                Err(RecvTimeoutError::Timeout) => {}
            }
            // Without statistics, a long read cannot be told from a stalled one, and must not fail.
            let current = self.statistics();
            if current.is_some() && current == previous {
                tracing::warn!("a scan is waiting for the disk, and is postponed");
                return Err(Stalled);
            }
            previous = current;
        }
    }

    fn statistics(&self) -> Option<[u8; 64]> {
        let mut bytes = [0; 64];
        self.shared.statistics.get()?.read_at(&mut bytes, 0).ok()?;
        // A kernel that does not collect them reports zeros.
        (!bytes.starts_with(b"0 0 0")).then_some(bytes)
    }
}

impl Drop for Scanner {
    /// Joins the thread, which closes its trees.
    fn drop(&mut self) {
        self.reads = None;
        // Reads catch their own panics.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}
