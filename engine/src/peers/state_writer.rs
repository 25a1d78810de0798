//! Writes the promises of the node to its cluster to disk, on a separate thread: a sync takes milliseconds, and
//! the control core also serves clients.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use gridkv_storage::disk::is_no_room;
use rustix::fs::{CWD, FallocateFlags, RenameFlags, fallocate, renameat_with};

use super::control;
use crate::runtime::node::Node;

/// Pause after a disk was found full.
const FULL_RETRY: Duration = Duration::from_secs(1);
/// Space that a file keeps for its next version.
const SPARE_BYTES: u64 = 64 << 10;

/// Nothing is being written.
const IDLE: u8 = 0;
const BUSY: u8 = 1;
/// The bytes are on disk, and this was not reported yet.
const DONE: u8 = 2;
const FAILED: u8 = 3;

/// A file whose contents are replaced by one version after the other.
pub(super) struct StateWriter {
    file: PathBuf,
    state: Arc<AtomicU8>,
    thread: Option<(Sender<Vec<u8>>, JoinHandle<()>)>,
}

impl StateWriter {
    pub(super) fn new(file: PathBuf) -> Self {
        Self { file, state: Arc::new(AtomicU8::new(IDLE)), thread: None }
    }

    /// Begins to write `bytes`, which replace the file's contents.
    pub(super) fn keep(&mut self, node: &Arc<Node>, bytes: Vec<u8>) {
        assert_eq!(self.state.swap(BUSY, Ordering::AcqRel), IDLE, "one thing is kept at a time");
        if self.thread.is_none() {
            self.thread = start(self.file.clone(), Arc::clone(&self.state), Arc::downgrade(node));
        }
        let Some((sender, _)) = &self.thread else {
            // Without a thread the core blocks until they are written.
            let state = write_durably(&self.file, &bytes).map_or_else(failed, |()| DONE);
            return self.state.store(state, Ordering::Release);
        };
        sender.send(bytes).expect("the thread waits for work");
    }

    /// Whether [`StateWriter::take_done`] has something to tell.
    pub(super) fn is_done(&self) -> bool {
        matches!(self.state.load(Ordering::Acquire), DONE | FAILED)
    }

    /// Whether the bytes have reached the disk since the last call.
    ///
    /// # Panics
    ///
    /// When they could not be written: other nodes rely on them.
    pub(super) fn take_done(&self) -> bool {
        match self.state.load(Ordering::Acquire) {
            DONE => self.state.swap(IDLE, Ordering::AcqRel) == DONE,
            FAILED => panic!("cannot write the cluster's state to disk"),
            _ => false,
        }
    }
}

impl Drop for StateWriter {
    /// Waits for the current write, since another node may use the directory right after this.
    fn drop(&mut self) {
        if let Some((sender, thread)) = self.thread.take() {
            drop(sender);
            // The thread has reported its errors.
            let _ = thread.join();
        }
    }
}

fn start(
    file: PathBuf,
    state: Arc<AtomicU8>,
    node: Weak<Node>,
) -> Option<(Sender<Vec<u8>>, JoinHandle<()>)> {
    let (sender, receiver) = bounded(1);
    let run = move || run(&file, &receiver, &state, &node);
    let thread = std::thread::Builder::new().name("gridkv-keeper".to_owned()).spawn(run);
    thread.ok().map(|thread| (sender, thread))
}

fn run(file: &Path, work: &Receiver<Vec<u8>>, state: &AtomicU8, node: &Weak<Node>) {
    while let Ok(bytes) = work.recv() {
        let Some(done) = write(file, &bytes, work) else { return };
        state.store(done, Ordering::Release);
        let Some(node) = node.upgrade() else { return };
        // If the control core's mailbox is full, it has its next turn at once, and checks by
        // itself.
        control::try_post(&node, super::host::PeerHost::poll_state_writer);
    }
}

/// Writes the file, and returns the state that follows; `None` if the node ends first. On a full disk it tries again: what
/// is not on disk is not promised yet.
fn write(file: &Path, bytes: &[u8], work: &Receiver<Vec<u8>>) -> Option<u8> {
    let mut is_told = false;
    loop {
        match write_durably(file, bytes) {
            Err(error) if is_no_room(&error) => {
                if !std::mem::replace(&mut is_told, true) {
                    let file = file.display();
                    tracing::error!(%file, "the disk is full: the node takes part in no change of the topology");
                }
                // The next work comes after this is done.
                if work.recv_timeout(FULL_RETRY) == Err(RecvTimeoutError::Disconnected) {
                    return None;
                }
            }
            written => return Some(written.map_or_else(failed, |()| DONE)),
        }
    }
}

/// The state after an error.
#[expect(clippy::needless_pass_by_value, reason = "the shape of a closure")]
fn failed(error: io::Error) -> u8 {
    tracing::error!(%error, "the topology could not be kept: stopping");
    FAILED
}

/// Writes a file so that after a crash it has either its old or its new contents.
///
/// The file before the last one stays, with some space, and is written next. So a full disk mostly has room for it.
///
/// # Errors
///
/// The error of the file system. The file is unchanged.
pub(super) fn write_durably(file: &Path, bytes: &[u8]) -> io::Result<()> {
    let spare = file.with_extension("tmp");
    let mut written = OpenOptions::new().write(true).create(true).truncate(false).open(&spare)?;
    written.write_all(bytes)?;
    written.set_len(bytes.len() as u64)?;
    // Where it is refused, a later version may find no room.
    let _ = fallocate(&written, FallocateFlags::KEEP_SIZE, 0, SPARE_BYTES);
    written.sync_all()?;
    if renameat_with(CWD, &spare, CWD, file, RenameFlags::EXCHANGE).is_err() {
        // There is no earlier version, or the file system cannot exchange names.
        std::fs::rename(&spare, file)?;
    }
    File::open(file.parent().unwrap_or_else(|| Path::new(".")))?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_has_its_last_version() {
        let place = tempfile::tempdir().unwrap();
        let file = place.path().join("topology");
        for text in ["first", "second, and longer", "3"] {
            write_durably(&file, text.as_bytes()).unwrap();
            assert_eq!(std::fs::read_to_string(&file).unwrap(), text);
        }
    }
}
