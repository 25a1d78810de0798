//! The QUIC configuration for connections between nodes.

use std::sync::Arc;
use std::time::Duration;

use quinn_proto::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn_proto::{
    ClientConfig, EndpointConfig, HashedConnectionIdGenerator, IdleTimeout, MtuDiscoveryConfig,
    ServerConfig, TransportConfig, VarInt,
};
use ring::hmac;

use super::super::Options;
use crate::tls::NodeTls;

/// Maximum number of open streams per peer. A peer opens one per pair of its cores and this node's
/// shards.
const STREAM_COUNT_MAX: u32 = 4_096;
/// Maximum number of in-flight datagrams that exceed the path MTU, each of which uses a stream.
const LONG_DATAGRAM_COUNT_MAX: u32 = 16;
/// The receive window of a stream in bytes, which bounds its bandwidth-delay product.
const RECEIVE_WINDOW: u32 = 2 << 20;
/// The send window of a connection: the bytes that are unsent or unacknowledged.
const SEND_WINDOW: u64 = 16 << 20;
/// The size of a connection's datagram buffers, in bytes.
const DATAGRAM_BUFFER_BYTES: usize = 64 << 10;

/// Maximum packet size, that of Ethernet with jumbo frames. MTU discovery finds the limit of each
/// path.
pub(super) const PACKET_BYTES_MAX: u16 = 8_952;

pub(super) struct Configs {
    pub(super) endpoint: Arc<EndpointConfig>,
    pub(super) server: Arc<ServerConfig>,
    pub(super) client: ClientConfig,
}

impl Configs {
    pub(super) fn new(options: &Options) -> Self {
        let identity = &options.identity;
        // Derive the keys from the identity, so that a restarted node can send stateless resets for
        // its old connections.
        let secret = hmac::Key::new(hmac::HMAC_SHA256, identity.secret());
        let reset_key = hmac::sign(&secret, b"gridkv 1 quic stateless reset");
        let id_key = hmac::sign(&secret, b"gridkv 1 quic connection ids");
        let id_key =
            u64::from_le_bytes(*id_key.as_ref().first_chunk().expect("a digest has 32 bytes"));
        let reset_key = hmac::Key::new(hmac::HMAC_SHA256, reset_key.as_ref());
        let mut endpoint = EndpointConfig::new(Arc::new(reset_key));
        endpoint.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(id_key)));
        endpoint.max_udp_payload_size(PACKET_BYTES_MAX).expect("the size is above QUIC's minimum");

        let transport = Arc::new(transport_config(options.peer_timeout));
        let (server, client) = NodeTls::new(identity.secret(), &identity.public().0).quic_configs();
        let suite = "the crypto provider supports the cipher suite of Initial packets";
        let server = Arc::new(QuicServerConfig::try_from(server).expect(suite));
        let mut server = ServerConfig::with_crypto(server);
        // A running node never changes its address, so connection migration is disabled.
        server.transport_config(Arc::clone(&transport)).migration(false);
        let mut client =
            ClientConfig::new(Arc::new(QuicClientConfig::try_from(client).expect(suite)));
        client.transport_config(transport);
        Self { endpoint: Arc::new(endpoint), server: Arc::new(server), client }
    }
}

fn transport_config(peer_timeout: Duration) -> TransportConfig {
    let mut mtu = MtuDiscoveryConfig::default();
    mtu.upper_bound(PACKET_BYTES_MAX);
    let timeout_max = IdleTimeout::from(VarInt::MAX);
    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(STREAM_COUNT_MAX.into())
        .max_concurrent_uni_streams(LONG_DATAGRAM_COUNT_MAX.into())
        .max_idle_timeout(Some(peer_timeout.try_into().unwrap_or(timeout_max)))
        .stream_receive_window(RECEIVE_WINDOW.into())
        .send_window(SEND_WINDOW)
        .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER_BYTES))
        .datagram_send_buffer_size(DATAGRAM_BUFFER_BYTES)
        .mtu_discovery_config(Some(mtu));
    transport
}
