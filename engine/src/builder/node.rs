//! The methods of [`Builder`] and [`Engine`] that require the feature `node`.

use std::net::SocketAddr;

use gridkv_cluster::model::endpoint::Endpoint;
use gridkv_net::transport::Transport;

#[cfg(doc)]
use crate::Handle;
use crate::api::engine::Engine;
use crate::builder::Builder;
use crate::config::{ClientAddress, ClusterSecurity};
use crate::peers::start::ClusterNode;

impl Builder {
    /// Runs the engine as a cluster node that other nodes reach at `address`. The first node
    /// bootstraps the cluster and the others [`join`](Builder::join) it. [`Handle::wait_ready`]
    /// returns once the node can serve requests.
    #[must_use]
    pub fn cluster(mut self, address: SocketAddr) -> Self {
        self.config.cluster.address = Some(address);
        self
    }

    /// Joins the cluster through one of these seed nodes.
    #[must_use]
    pub fn join(mut self, seeds: impl IntoIterator<Item = SocketAddr>) -> Self {
        let endpoint =
            |seed: SocketAddr| Endpoint { host: seed.ip().to_string(), port: seed.port() };
        self.config.cluster.join = seeds.into_iter().map(endpoint).collect();
        self
    }

    /// Sets the replication factor (1 to 16) of a cluster that this node bootstraps. The default is
    /// 3.
    #[must_use]
    pub fn replicas(mut self, count: u8) -> Self {
        self.config.cluster.replica_count = count;
        self
    }

    /// Sets the name of this node in its cluster.
    #[must_use]
    pub fn node_id(mut self, name: &str) -> Self {
        name.clone_into(&mut self.config.cluster.node_name);
        self
    }

    /// Sets how nodes authenticate each other.
    #[must_use]
    pub fn cluster_security(mut self, security: ClusterSecurity) -> Self {
        self.config.cluster.security = security;
        self
    }

    /// Serves Redis clients on `address`. Port 0 selects a free port. For multiple addresses or
    /// Unix-domain sockets, set the `listen` option with [`Builder::set`].
    #[must_use]
    pub fn listen(mut self, address: SocketAddr) -> Self {
        self.config.listen = vec![address.into()];
        self
    }

    /// Adds a node-to-node transport, or replaces the one with this name. Select it with the
    /// `transport` option.
    #[must_use]
    pub fn register_transport(mut self, name: &str, transport: Transport) -> Self {
        self.plugin.transports.register(name, transport);
        self
    }
}

impl Engine {
    /// Returns the first TCP address for Redis clients, with the assigned port if port 0 was
    /// requested.
    #[must_use]
    pub fn listen_address(&self) -> Option<SocketAddr> {
        self.threads.node.server().tcp_address()
    }

    /// Returns all non-TLS addresses for Redis clients.
    pub fn listen_addresses(&self) -> impl Iterator<Item = &ClientAddress> {
        let client_listeners = self.threads.node.server().client_listeners.iter();
        client_listeners.filter(|it| !it.is_tls).map(|it| &it.address)
    }

    /// Returns the TLS address for Redis clients, with the assigned port if port 0 was requested.
    #[must_use]
    pub fn tls_address(&self) -> Option<SocketAddr> {
        self.threads.node.server().tls_listener.as_ref().map(|tls_listener| tls_listener.address)
    }

    /// Returns the address of the admin port, with the assigned port if port 0 was requested.
    #[must_use]
    pub fn admin_address(&self) -> Option<SocketAddr> {
        self.threads.node.server().admin_address.get().copied()
    }

    /// Returns true if the node is stopping because another running process has the same identity,
    /// most likely one started from a copy of its data directory.
    #[must_use]
    pub fn has_identity_conflict(&self) -> bool {
        self.threads.node.cluster_node().is_some_and(ClusterNode::has_conflict)
    }

    /// Returns true if a client has sent `SHUTDOWN`, or the node has left its cluster or cannot
    /// stay in it. The engine keeps running until its owner stops it.
    #[must_use]
    pub fn shutdown_requested(&self) -> bool {
        self.threads.node.should_stop()
    }
}
