//! Graceful shutdown: notifies the cluster, sends outstanding replies, and stops the cores.

use std::mem::{forget, take};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::error::ShutdownError;
use crate::runtime::calls::undelivered;
use crate::runtime::lifecycle::startup::{CoreThreads, POLL_INTERVAL};
use crate::runtime::mailbox::{Message, Port, is_full};

/// Time allowed for clients to read their replies at shutdown. It also bounds the delay caused by
/// an unresponsive core.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Time allowed for a core to leave its event loop after `quit`, which every iteration checks.
const QUIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Time then allowed for a core to close its stores, since disks may be slow.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

impl CoreThreads {
    /// Returns true if the calling thread is one of these.
    pub(crate) fn includes_current(&self) -> bool {
        self.threads.iter().any(|it| it.thread().id() == std::thread::current().id())
    }

    /// Moves the threads and their resources to a new owner.
    pub(crate) fn take(&mut self) -> Self {
        Self {
            node: Arc::clone(&self.node),
            threads: take(&mut self.threads),
            hosted_core: self.hosted_core.take(),
            socket_files: self.socket_files.take(),
            progress_recorder: self.progress_recorder.take(),
            has_started: self.has_started,
            data: self.data.take(),
        }
    }

    /// Stops accepting requests, sends outstanding replies, and stops the cores.
    pub(crate) fn stop(&mut self) -> Result<(), ShutdownError> {
        // Both are taken below, so the cores are stopped only once.
        if self.threads.is_empty() && self.hosted_core.is_none() {
            return Ok(());
        }
        if !self.node.process.is_current() {
            // In a forked child, the threads, socket files and directory lock belong to the parent.
            forget(take(&mut self.threads));
            forget(self.socket_files.take());
            forget(self.progress_recorder.take());
            forget(self.data.take());
            forget(Arc::clone(&self.node));
            return Ok(());
        }
        self.node.failed_writes.is_shutting_down.store(true, Ordering::SeqCst);
        self.node.closed.store(true, Ordering::Release);
        self.return_undelivered();
        self.drain();
        let (panicked, hung) = self.quit_and_join();
        if let Some(change_logs) = &self.node.change_logs {
            change_logs.close();
        }
        let has_hung_core = !hung.is_empty();
        self.node.background.iter().for_each(|work| work.stop(has_hung_core));
        if let Some(recorder) = self.progress_recorder.take().filter(|_| !has_hung_core) {
            recorder.finish();
        }
        let has_unsynced_writes = self.node.has_unsynced_writes.load(Ordering::SeqCst);
        let is_clean = panicked.is_empty() && !has_hung_core && !has_unsynced_writes;
        if let Some(cluster) = self.node.cluster {
            cluster.close(&self.node, is_clean);
        }
        let failed = &self.node.failed_writes;
        let [abandoned_write_count, failed_write_count] =
            [&failed.abandoned_count, &failed.unreported_count].map(|it| it.load(Ordering::SeqCst));
        if is_clean && abandoned_write_count + failed_write_count == 0 {
            return Ok(());
        }
        let error = ShutdownError {
            panicked,
            hung,
            abandoned_write_count,
            failed_write_count,
            has_unsynced_writes,
        };
        if self.has_started {
            tracing::error!(%error, "the shutdown was not clean");
        }
        Err(error)
    }

    /// Returns popped elements to their collections. A member waits for that before it leaves,
    /// because the outcome of a write that is in flight then may stay unknown.
    fn return_undelivered(&self) {
        undelivered::return_all(&self.node);
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while self.node.is_replicated()
            && !self.node.undelivered.is_idle()
            && Instant::now() < deadline
        {
            sleep(POLL_INTERVAL);
        }
    }

    /// Asks the cores to stop, and waits for them to send their outstanding replies. The timeout does
    /// not run while an accepted request makes progress.
    fn drain(&self) {
        let mut deadline = Instant::now() + DRAIN_TIMEOUT;
        // Messages are handled in order, and a core must leave the cluster before it stops.
        if let Some(cluster) = self.node.cluster {
            cluster.leave(&self.node, deadline);
        }
        let mut unnotified_ports: Vec<&Port> = self.node.ports.iter().collect();
        let is_finished = |port: &Port| port.is_drained() || port.is_stopped();
        loop {
            // Retry while a mailbox is full. A stopped core needs no message.
            unnotified_ports.retain(|port| is_full(&port.try_post(Message::Stop)));
            if self.node.ports.iter().all(is_finished) {
                return;
            }
            if self.node.ports.iter().any(|it| it.has_progressed.swap(false, Ordering::Relaxed)) {
                deadline = Instant::now() + DRAIN_TIMEOUT;
            }
            if Instant::now() >= deadline {
                return tracing::warn!("shutdown timed out; outstanding replies are dropped");
            }
            sleep(POLL_INTERVAL);
        }
    }

    /// Signals the cores to leave their event loops.
    pub(crate) fn quit(&self) {
        self.node.quit.store(true, Ordering::Release);
        self.node.ports.iter().for_each(|port| port.doorbell().ring());
    }

    /// Stops the cores. Returns those that have panicked, and those that did not stop in time, whose threads are
    /// left running.
    fn quit_and_join(&mut self) -> (Vec<usize>, Vec<usize>) {
        // A running core stops before `quit` only if it panics.
        let mut panicked = self.node.stopped_cores();
        self.quit();
        let quit_at = Instant::now();
        let mut hung = Vec::new();
        let wait_for = |core: usize, has_stopped: &dyn Fn() -> bool| {
            let port = &self.node.ports[core];
            let timeout = || if port.is_closing() { CLOSE_TIMEOUT } else { QUIT_TIMEOUT };
            while !has_stopped() && quit_at.elapsed() < timeout() {
                sleep(POLL_INTERVAL);
            }
            has_stopped()
        };
        if let Some(core) = self.hosted_core.take()
            && !wait_for(core, &|| self.node.ports[core].is_stopped())
        {
            tracing::error!(core, "the application thread is not polling its core");
            hung.push(core);
        }
        for (core, thread) in take(&mut self.threads).into_iter().enumerate() {
            if !wait_for(core, &|| thread.is_finished()) {
                tracing::error!(core, "a core did not stop; abandoning its thread");
                hung.push(core);
            } else if thread.join().is_err() {
                panicked.push(core);
            }
        }
        panicked.sort_unstable();
        panicked.dedup();
        (panicked, hung)
    }
}

impl Drop for CoreThreads {
    fn drop(&mut self) {
        // Errors have already been logged.
        let _ = self.stop();
    }
}
