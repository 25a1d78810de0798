//! The interface through which the RESP server and the cluster extend the embedded API.
//!
//! The API does not know about sessions or peers. A [`Plugin`] adds them to the node, and its
//! [`Driver`](crate::runtime::plugin::Driver) adds them to the event loop of each core. The default
//! methods describe a node that has neither.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};

use gridkv_cluster::{Token, WallTime};
use gridkv_core::error::Error;
use gridkv_core::shard::Layout;
use gridkv_storage::{KeyOrder, KeyRange};

use super::handle::Handle;
use super::health::{ClusterMember, ClusterProblems};
use super::keyspaces::Keyspaces;
use super::operations::line::Lines;
use super::single_flight::SingleFlight;
use crate::backup::snapshot::Snapshots;
use crate::config::Config;
use crate::error::OpenError;
use crate::runtime::data::DataDir;
use crate::runtime::node::Node;
use crate::runtime::plugin::{Guard, Resources};

/// The result of an asynchronous method of a trait object.
pub(crate) type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The keys that one step of a scan found, and the position of the next step.
pub(crate) type ScanStep<P> = (Vec<Vec<u8>>, Option<P>);

/// The node-wide part of a plugin.
pub(crate) trait Plugin: Send + Sync {
    /// Binds sockets and reads files, before any core starts.
    fn open(
        &self,
        config: &Config,
        layout: Layout,
        data: Option<&Arc<DataDir>>,
        now: WallTime,
    ) -> Result<Resources, OpenError>;

    /// Opens the admin port, after all cores have started. Dropping the guard closes the port.
    fn start_admin(&self, address: SocketAddr, handle: Handle) -> Result<Guard, OpenError>;

    /// Applies new values of the options `names` before the cores adopt `settings`. An error has
    /// the index of the rejected option and the reason. If `acl_file` is among them, it is read again.
    fn reconfigure<'a>(
        &self,
        _handle: &'a Handle,
        _names: &'a [&'static str],
        _settings: &'a Config,
    ) -> BoxFuture<'a, Result<(), (usize, String)>> {
        Box::pin(async { Ok(()) })
    }

    /// Returns the operations that involve other nodes; `None` outside a cluster.
    fn cluster(&self, _node: &Node) -> Option<&'static dyn Cluster> {
        None
    }

    /// Reports that a reload of the configuration has changed the options `names`.
    fn on_reloaded(&self, _node: &Node, _names: &[&'static str]) {}

    /// Returns further metrics, in the Prometheus text format.
    fn metrics<'a>(&self, _handle: &'a Handle) -> BoxFuture<'a, Result<String, Error>> {
        Box::pin(async { Ok(String::new()) })
    }
}

/// The calls of the API that involve other members of the cluster.
pub(crate) trait Cluster: Send + Sync {
    /// Returns all members, including this node.
    fn members<'a>(&self, handle: &'a Handle) -> BoxFuture<'a, Result<Vec<ClusterMember>, Error>>;

    /// Returns the reason why this node is not a member yet, if it is not.
    fn join_problem<'a>(&self, handle: &'a Handle) -> BoxFuture<'a, Result<Option<String>, Error>>;

    /// Returns the problems of the other members, and their consequences.
    fn problems<'a>(&self, handle: &'a Handle) -> BoxFuture<'a, Result<ClusterProblems, Error>>;

    /// Returns how long this node's disk has not answered a probe, if it counts as hung.
    fn disk_hang(&self, node: &Node) -> Option<std::time::Duration>;

    /// Returns the options that were changed for all members, and override their configuration.
    fn shared_options(&self, node: &Node) -> Vec<(&'static str, String)>;

    /// Deletes all keys on all members.
    fn clear<'a>(&self, handle: &'a Handle) -> BoxFuture<'a, Result<(), Error>>;

    /// Runs one step of a scan in token order, over at most `budget` index slots.
    fn scan_by_token<'a>(
        &self,
        handle: &'a Handle,
        from: Token,
        budget: usize,
    ) -> BoxFuture<'a, Result<ScanStep<Token>, Error>>;

    /// Runs one step of a scan in key order. Returns `None` if a member does not keep that order.
    fn scan_by_key<'a>(
        &self,
        handle: &'a Handle,
        range: &'a KeyRange,
        order: KeyOrder,
        budget: usize,
    ) -> BoxFuture<'a, Result<Option<ScanStep<Vec<u8>>>, Error>>;
}

/// The state that all handles to a node share.
pub(crate) struct ApiState {
    pub(super) plugin: Box<dyn Plugin>,
    pub(super) single_flight: SingleFlight,
    pub(super) keyspaces: Keyspaces,
    pub(super) lines: Lines,
    /// The configuration as it was last loaded. It is locked while its file is read or rewritten, never by a core.
    pub(crate) loaded_config: Mutex<Config>,
}

/// Opens everything that the layers above the runtime keep in a node.
pub(crate) fn open_resources(
    plugin: Box<dyn Plugin>,
    config: &Config,
    layout: Layout,
    data: Option<&Arc<DataDir>>,
    now: WallTime,
) -> Result<Resources, OpenError> {
    let mut resources = plugin.open(config, layout, data, now)?;
    let snapshots = Arc::new(Snapshots::new(data, now, config)?);
    let (single_flight, keyspaces, lines) = Default::default();
    let loaded_config = Mutex::new(config.clone());
    resources.state.push(Arc::new(ApiState {
        plugin,
        single_flight,
        keyspaces,
        lines,
        loaded_config,
    }));
    resources.state.push(Arc::<Snapshots>::clone(&snapshots));
    resources.background.push(snapshots);
    Ok(resources)
}

impl ApiState {
    pub(crate) fn of(node: &Node) -> &Self {
        node.extension().expect("every node has the state of the API")
    }
}

impl Handle {
    /// Returns the operations that involve other nodes; `None` outside a cluster.
    pub(super) fn cluster(&self) -> Option<&'static dyn Cluster> {
        ApiState::of(self.node()).plugin.cluster(self.node())
    }
}
