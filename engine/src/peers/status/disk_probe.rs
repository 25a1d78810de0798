//! Tests the disk with a small synchronous write. An idle store has no unfinished operation, so a
//! hung disk would otherwise be noticed only after another member has been stopped in reliance on it.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use gridkv_core::error::Error;
use rustix::fs::{Mode, OFlags};

/// For this long, a completed probe stands for a new one.
const VALIDITY: Duration = Duration::from_secs(1);
/// The time for which a caller waits, which is half of what its own caller allows.
const WAIT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, Debug, Default)]
enum State {
    #[default]
    Unused,
    Started(Instant),
    Completed(Instant),
}

/// At most one probe is in flight, on a thread of its own.
#[derive(Clone, Debug, Default)]
pub(super) struct DiskProbe(Arc<Mutex<State>>);

impl DiskProbe {
    /// Probes the file system of `directory`. Returns the age of the probe if it is unfinished after
    /// a second. A write that fails is finished. `pause` waits for a given time.
    pub(crate) async fn run<F: Future<Output = Result<(), Error>>>(
        &self,
        directory: &Path,
        pause: impl Fn(Duration) -> F,
    ) -> Result<Option<Duration>, Error> {
        self.start(directory);
        loop {
            let State::Started(at) = *self.state() else { return Ok(None) };
            if at.elapsed() >= WAIT {
                return Ok(Some(at.elapsed()));
            }
            pause(POLL_INTERVAL).await?;
        }
    }

    /// Returns the age of the probe that is unfinished, if any.
    pub(crate) fn pending_for(&self) -> Option<Duration> {
        if let State::Started(at) = *self.state() { Some(at.elapsed()) } else { None }
    }

    fn start(&self, directory: &Path) {
        let mut state = self.state();
        match *state {
            State::Started(_) => return,
            State::Completed(at) if at.elapsed() < VALIDITY => return,
            State::Completed(_) | State::Unused => {}
        }
        let (probe, directory) = (self.clone(), directory.to_owned());
        let run = move || {
            let _ = write_test_file(&directory);
            *probe.state() = State::Completed(Instant::now());
        };
        if std::thread::Builder::new().name("gridkv-probe".to_owned()).spawn(run).is_ok() {
            *state = State::Started(Instant::now());
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The file has no name, so a crash leaves nothing behind.
fn write_test_file(directory: &Path) -> io::Result<()> {
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::open(directory, flags, Mode::RUSR | Mode::WUSR)?);
    file.write_all(&[0])?;
    file.sync_data()
}
