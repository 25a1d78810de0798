//! Persists the node's Paxos state for the topology on a separate thread, because a sync takes
//! milliseconds and the control core also serves clients.

use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use gridkv_storage::directory::{KeptFiles, TOPOLOGY};

use crate::peers::control;
use crate::runtime::node::Node;

/// Retry interval while the disk is full or failing.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

// The values of `StateWriter::state`.
const IDLE: u8 = 0;
const BUSY: u8 = 1;
/// The write is durable but has not been reported yet.
const DONE: u8 = 2;
const FAILED: u8 = 3;

/// The file of the topology, whose contents are atomically replaced, one version at a time.
pub(super) struct StateWriter {
    files: KeptFiles,
    state: Arc<AtomicU8>,
    /// Started by the first write.
    thread: Option<(Sender<Vec<u8>>, JoinHandle<()>)>,
}

impl StateWriter {
    pub(crate) fn new(files: KeptFiles) -> Self {
        Self { files, state: Arc::new(AtomicU8::new(IDLE)), thread: None }
    }

    /// Starts replacing the file's contents with `bytes`.
    pub(super) fn start_write(&mut self, node: &Arc<Node>, bytes: Vec<u8>) {
        let previous = self.state.swap(BUSY, Ordering::AcqRel);
        assert_eq!(previous, IDLE, "one write is in flight at a time");
        if self.thread.is_none() {
            self.thread =
                spawn_writer(self.files.clone(), Arc::clone(&self.state), Arc::downgrade(node));
        }
        let Some((sender, _)) = &self.thread else {
            // If the thread could not be started, write synchronously on the core.
            let result = self.files.replace(TOPOLOGY, &bytes).inspect_err(
                |error| tracing::error!(%error, "cannot persist the topology; stopping"),
            );
            return self.state.store(if result.is_ok() { DONE } else { FAILED }, Ordering::Release);
        };
        sender.send(bytes).expect("the writer thread outlives its sender");
    }

    /// Returns true if [`StateWriter::take_done`] has a result to report.
    pub(crate) fn is_done(&self) -> bool {
        matches!(self.state.load(Ordering::Acquire), DONE | FAILED)
    }

    /// Returns true if a write has become durable since the last call.
    /// Panics if the write failed, because other nodes rely on this state being durable.
    pub(super) fn take_done(&self) -> bool {
        match self.state.load(Ordering::Acquire) {
            DONE => self.state.swap(IDLE, Ordering::AcqRel) == DONE,
            FAILED => panic!("cannot write the cluster's state to disk"),
            _ => false,
        }
    }
}

impl Drop for StateWriter {
    /// Waits for the write in progress, because another node may open the directory immediately
    /// afterwards.
    fn drop(&mut self) {
        if let Some((sender, thread)) = self.thread.take() {
            drop(sender);
            // The thread has already logged its errors.
            let _ = thread.join();
        }
    }
}

/// Starts the writer thread. Returns `None` if it cannot be spawned.
fn spawn_writer(
    files: KeptFiles,
    state: Arc<AtomicU8>,
    node: Weak<Node>,
) -> Option<(Sender<Vec<u8>>, JoinHandle<()>)> {
    let (sender, receiver) = bounded(1);
    let run = move || run_writer(&files, &receiver, &state, &node);
    let thread = std::thread::Builder::new().name("gridkv-state".to_owned()).spawn(run);
    thread.ok().map(|thread| (sender, thread))
}

/// Writes each requested version, retrying until it succeeds or the node stops. Retrying is safe
/// because each attempt writes the whole file and no promise is sent before it is durable.
fn run_writer(
    files: &KeptFiles,
    requests: &Receiver<Vec<u8>>,
    state: &AtomicU8,
    node: &Weak<Node>,
) {
    while let Ok(bytes) = requests.recv() {
        let mut has_logged = false;
        while let Err(error) = files.replace(TOPOLOGY, &bytes) {
            if !std::mem::replace(&mut has_logged, true) {
                tracing::error!(
                    file = %files.path(TOPOLOGY).display(), %error,
                    "cannot persist the topology; this node takes no part in topology changes \
                     until it can"
                );
            }
            // No new work arrives before this write completes.
            if requests.recv_timeout(RETRY_INTERVAL) == Err(RecvTimeoutError::Disconnected) {
                return;
            }
        }
        state.store(DONE, Ordering::Release);
        let Some(node) = node.upgrade() else { return };
        // If the mailbox is full, the control core is about to run anyway and polls the state
        // itself.
        control::try_post(&node, crate::peers::host::PeerHost::poll_state_writer);
    }
}
