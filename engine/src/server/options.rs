//! The methods of [`Builder`] and [`Engine`] that require the feature `node`.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;

use gridkv_cluster::topology::endpoint::Endpoint;
use gridkv_net::transport::Transport;

#[cfg(doc)]
use crate::Handle;
use crate::api::engine::Engine;
use crate::builder::Builder;
use crate::config::{ClientAddress, ClusterSecurity};
use crate::peers::start::ClusterNode;

impl Builder {
    /// Makes the engine a node of a cluster, where other nodes reach it at this address. The first node forms the
    /// cluster; the others [`join`](Builder::join) it. [`Handle::wait_ready`] returns when the node serves.
    #[must_use]
    pub fn cluster(mut self, address: SocketAddr) -> Self {
        self.config.cluster.address = Some(address);
        self
    }

    /// Joins the cluster of one of these nodes.
    #[must_use]
    pub fn join(mut self, nodes: impl IntoIterator<Item = SocketAddr>) -> Self {
        let endpoint = |it: SocketAddr| Endpoint { host: it.ip().to_string(), port: it.port() };
        self.config.cluster.join = nodes.into_iter().map(endpoint).collect();
        self
    }

    /// Keeps this many copies of each key, 1 to 16, in a cluster that this node forms; by default three.
    #[must_use]
    pub fn replicas(mut self, count: u8) -> Self {
        self.config.cluster.replica_count = count;
        self
    }

    /// Names this node in its cluster.
    #[must_use]
    pub fn node_id(mut self, name: &str) -> Self {
        name.clone_into(&mut self.config.cluster.node_name);
        self
    }

    /// Sets whether nodes prove to each other who they are.
    #[must_use]
    pub fn cluster_security(mut self, security: ClusterSecurity) -> Self {
        self.config.cluster.security = security;
        self
    }

    /// Serves Redis clients at this address; port 0 chooses a free one. The option `listen` takes several, and
    /// paths of Unix-domain sockets: see [`Builder::set`].
    #[must_use]
    pub fn listen(mut self, address: SocketAddr) -> Self {
        self.config.listen = vec![address.into()];
        self
    }

    /// Adds a transport between nodes, or replaces the one with this name. The option `transport` chooses it.
    #[must_use]
    pub fn register_transport(mut self, name: &str, transport: Transport) -> Self {
        self.plugin.transports.register(name, transport);
        self
    }
}

impl Engine {
    /// The first address and port for Redis clients, with the port that was chosen if 0 was asked for.
    #[must_use]
    pub fn listen_address(&self) -> Option<SocketAddr> {
        self.threads.node.server().tcp_address()
    }

    /// All addresses for Redis clients that use no TLS.
    pub fn listen_addresses(&self) -> impl Iterator<Item = &ClientAddress> {
        let client_listeners = self.threads.node.server().client_listeners.iter();
        client_listeners.filter(|it| !it.is_secure).map(|it| &it.address)
    }

    /// The address for Redis clients that use TLS, with the port that was chosen if 0 was asked for.
    #[must_use]
    pub fn tls_address(&self) -> Option<SocketAddr> {
        self.threads.node.server().tls_listener.as_ref().map(|tls_listener| tls_listener.address)
    }

    /// The address that serves metrics, with the port that was chosen if 0 was asked for.
    #[must_use]
    pub fn admin_address(&self) -> Option<SocketAddr> {
        self.threads.node.server().admin_address.get().copied()
    }

    /// Whether the node stops because another running process has the same identity, most likely
    /// started from a copy of its data directory.
    #[must_use]
    pub fn has_identity_conflict(&self) -> bool {
        self.threads.node.cluster_node().is_some_and(ClusterNode::has_conflict)
    }

    /// Whether a client has sent `SHUTDOWN`. The owner of the engine decides what follows.
    #[must_use]
    pub fn shutdown_requested(&self) -> bool {
        self.threads.node.shutdown_requested.load(Ordering::Acquire)
    }
}
