//! Calls from any thread to the cores of a node.
//!
//! A call is a closure in the core's [mailbox](super::mailbox). Its result returns through a one-shot
//! channel, so the future works with any executor.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use gridkv_cluster::quorum::OpError;
use gridkv_cluster::state::ClusterState;
use gridkv_core::error::{Error, Halt};
use gridkv_core::exec::job::{Access, JobResult, once, retryable};
use gridkv_core::shard::Shards;

use crate::runtime::mailbox::{CallTarget, Message};
use crate::runtime::node::{CONTROL_CORE, Node};
use crate::runtime::state::CoreState;
use crate::runtime::tasks::check_yielding;
use crate::runtime::{closure, spin};

/// Posts work to the cores of a node, and waits for its results.
#[derive(Clone)]
pub(crate) struct Caller {
    node: Arc<Node>,
    survives_shutdown: bool,
}

impl Caller {
    /// Creates a caller whose calls fail with [`Error::Closed`] once the node begins to shut down.
    pub(crate) fn new(node: &Arc<Node>) -> Self {
        Self { node: Arc::clone(node), survives_shutdown: false }
    }

    /// Creates a caller for work that runs to completion during shutdown, such as a client command.
    pub(crate) fn surviving_shutdown(node: &Arc<Node>) -> Self {
        Self { node: Arc::clone(node), survives_shutdown: true }
    }

    #[inline]
    pub(crate) fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// Returns the control core's view of the cluster state.
    pub(crate) async fn cluster_state(&self) -> Result<ClusterState, Error> {
        let cluster_state = self.on_core(CONTROL_CORE, |state: &mut CoreState| {
            state.core.replication.as_ref().and_then(|replication| replication.state().cloned())
        });
        cluster_state.await?.ok_or(Error::NotApplied { why: OpError::NoCluster })
    }

    /// Runs `work` with the shards of a core, and reruns it if it has to wait for the disk. Before
    /// returning [`Halt::Wait`], `work` must either change nothing or remember its progress.
    pub(crate) async fn run_retryable<T: Send + 'static>(
        &self,
        core: usize,
        work: impl FnMut(&mut Shards) -> Result<T, Halt> + Send + 'static,
    ) -> Result<T, Error> {
        self.wait_for(self.post_retryable(core, work).await?).await?
    }

    /// Posts retryable `work` to a core and returns the receiver of its result.
    pub(crate) async fn post_retryable<T: Send + 'static>(
        &self,
        core: usize,
        work: impl FnMut(&mut Shards) -> Result<T, Halt> + Send + 'static,
    ) -> Result<JobResult<T>, Error> {
        let (job, receiver) = retryable(work);
        self.post(core, Message::Job(job)).await?;
        Ok(receiver)
    }

    /// Runs `work` once with the shards of a core. Returns its result when its writes are durable.
    pub(crate) async fn on_shards<T: Send + 'static>(
        &self,
        core: usize,
        work: impl FnOnce(&mut Shards) -> T + Send + 'static,
    ) -> Result<T, Error> {
        self.wait_for(self.post_to_shards(core, Access::Local, work).await?).await?
    }

    /// Waits for a result from a core, spinning first if configured. See `spin::wait_for`.
    pub(crate) async fn wait_for<T>(&self, reply: oneshot::AsyncReceiver<T>) -> Result<T, Error> {
        spin::wait_for(self.node.config.idle, reply).await.map_err(|_| Error::Interrupted)
    }

    /// Posts `work` to a core and returns the receiver of its result.
    pub(crate) async fn post_to_shards<T: Send + 'static>(
        &self,
        core: usize,
        access: Access,
        work: impl FnOnce(&mut Shards) -> T + Send + 'static,
    ) -> Result<JobResult<T>, Error> {
        let (job, receiver) = once(access, work);
        self.post(core, Message::Job(job)).await?;
        Ok(receiver)
    }

    /// Runs `work` on a core. It must not write to the shards.
    pub(crate) async fn on_core<C: CallTarget + ?Sized, T: Send + 'static>(
        &self,
        core: usize,
        work: impl FnOnce(&mut C) -> T + Send + 'static,
    ) -> Result<T, Error> {
        self.post_to_core(core, work).await?.await.map_err(|_| Error::Interrupted)
    }

    /// Posts `work` to a core and returns the receiver of its result.
    async fn post_to_core<C: CallTarget + ?Sized, T: Send + 'static>(
        &self,
        core: usize,
        work: impl FnOnce(&mut C) -> T + Send + 'static,
    ) -> Result<oneshot::AsyncReceiver<T>, Error> {
        let (sender, receiver) = oneshot::async_channel();
        // The receiver may have been dropped.
        let call = move |target: &mut C| drop(sender.send(work(target)));
        self.post(core, C::message(Box::new(call))).await?;
        Ok(receiver)
    }

    /// Returns true if the shutdown of the node has ended this caller's calls.
    #[inline]
    pub(crate) fn is_closed(&self) -> bool {
        !self.survives_shutdown && self.node.closed.load(Ordering::Acquire)
    }

    /// Rejects a call that could never complete.
    #[inline]
    pub(crate) fn check_usable(&self) -> Result<(), Error> {
        if self.is_closed() {
            Err(Error::Closed)
        } else if !self.node.process.is_current() {
            Err(Error::Forked)
        } else if closure::is_running() {
            Err(Error::OnCore)
        } else {
            Ok(())
        }
    }

    /// Sends a message to a core, waiting while its mailbox is full.
    pub(crate) async fn post(&self, core: usize, message: Message) -> Result<(), Error> {
        self.check_usable()?;
        check_yielding().await?;
        self.node.ports[core].post(message).await.map_err(|_| self.stopped_error(core))
    }

    /// Returns the error for a core that no longer accepts calls.
    pub(crate) fn stopped_error(&self, core: usize) -> Error {
        if self.node.closed.load(Ordering::Acquire) {
            Error::Closed
        } else {
            Error::CoreStopped { core }
        }
    }

    /// Runs `work` on all cores in parallel.
    pub(crate) async fn on_all_cores<C: CallTarget + ?Sized, T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut C) -> T + Clone + Send + 'static,
    ) -> Result<Vec<T>, Error> {
        let core_count = self.node.layout.core_count;
        let mut receivers = Vec::with_capacity(core_count);
        for core in 0..core_count {
            receivers.push(self.post_to_core(core, work.clone()).await?);
        }
        let mut results = Vec::with_capacity(core_count);
        for receiver in receivers {
            results.push(receiver.await.map_err(|_| Error::Interrupted)?);
        }
        Ok(results)
    }
}
