//! The configured node-to-node transport, and the choice of the layer that encrypts it.

use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use gridkv_cluster::identity::{Credentials, Peer};
use gridkv_cluster::wire::preamble::Preamble;
use gridkv_net::transport::{
    Datagrams, Encryption, Endpoint, Options, Registry, Streams, send_preamble,
};

use super::Link;
use crate::config::{ClusterConfig, ClusterSecurity};
use crate::error::{OpenError, invalid_option};
use crate::runtime::sockets::listen::{bind_error, retry_while_in_use};
use crate::runtime::sockets::pre_auth::PreAuthLimits;
use crate::runtime::sockets::tls::{NodeTls, peer_config};

/// The transport that a node's cores use to reach peers.
#[derive(Clone)]
pub(crate) struct PeerTransport {
    pub(crate) streams: Arc<dyn Streams>,
    /// The TLS configuration, if the nodes encrypt their connections themselves.
    pub(crate) tls: Option<NodeTls>,
    /// True if the transport encrypts and authenticates the keys of both ends.
    authenticates_peers: bool,
    /// Timeout for connecting, and for the handshake.
    pub(crate) connect_timeout: Duration,
}

impl PeerTransport {
    /// Opens the transport on the address `bind`.
    pub(crate) fn open(
        options: &ClusterConfig,
        registry: &Registry,
        bind: SocketAddr,
        credentials: &Credentials,
    ) -> Result<(Self, Box<dyn Datagrams>), OpenError> {
        let transport = registry.get(&options.transport);
        let transport =
            transport.map_err(|error| invalid_option("transport", &error.to_string()))?;
        let encryption = transport.encryption();
        if encryption == Encryption::Tls && !credentials.security.is_signing() {
            let name = &options.transport;
            let problem = format!("{name} requires node authentication; see `cluster_secret`");
            return Err(invalid_option("transport", &problem));
        }
        let needs_tls = match encryption {
            Encryption::Optional => options.security == ClusterSecurity::Tls,
            Encryption::Tls => true,
            Encryption::Native => false,
        };
        let tls = needs_tls.then(|| peer_config(&credentials.identity)).transpose()?;
        let transport_options = Options {
            address: bind,
            identity: credentials.identity.clone(),
            peer_timeout: options.peer_timeout,
            keepalive: options.keepalive,
        };
        let opened = retry_while_in_use(|| transport.open(&transport_options));
        let Endpoint { streams, datagrams } = opened.map_err(bind_error(&bind, "cluster"))?;
        let authenticates_peers = encryption == Encryption::Native;
        let connect_timeout = options.connect_timeout;
        Ok((Self { streams, tls, authenticates_peers, connect_timeout }, datagrams))
    }

    /// Completes an outgoing connection and sends the preamble. `socket` must not be shared.
    pub(super) fn finish_dial(
        &self,
        socket: Arc<OwnedFd>,
        preamble: Preamble,
    ) -> std::io::Result<OwnedFd> {
        self.streams.finish_dial(&socket)?;
        send_preamble(&socket, preamble)?;
        Arc::into_inner(socket).ok_or_else(|| std::io::ErrorKind::ResourceBusy.into())
    }

    /// Returns the peer's key as authenticated by the transport.
    pub(super) fn peer_key(&self, socket: &OwnedFd) -> Option<[u8; 32]> {
        self.streams.peer_key(socket.as_fd()).filter(|_| self.authenticates_peers)
    }

    /// Returns true if the link is encrypted, either by the node or by the transport. Fails if the
    /// encryption terminates at a node other than `peer`, the one that completed the handshake.
    pub(super) fn verify_encryption(&self, link: &Link, peer: &Peer) -> Result<bool, String> {
        let key = match &link.tls {
            Some(tls) => tls.node_key(),
            None if self.authenticates_peers => link.transport_key,
            None => return Ok(false),
        };
        if key == Some(peer.key.0) {
            Ok(true)
        } else {
            Err("possible man-in-the-middle: the TLS key is not the peer's key".to_owned())
        }
    }
}

/// Returns the limits for unauthenticated peers. The preamble and the handshake each get their own.
pub(super) fn pre_auth_limits(auth_timeout: Duration) -> PreAuthLimits {
    PreAuthLimits {
        count_max: 256,
        count_per_address: 128,
        // Can be short, because a peer sends its preamble as soon as it has connected.
        first_bytes_timeout: Duration::from_millis(300),
        auth_timeout,
    }
    .within_reserve()
}
