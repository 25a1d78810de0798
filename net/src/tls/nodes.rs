//! TLS 1.3 between nodes. Each end presents its identity key as a raw public key (RFC 7250), so
//! there is no certificate that can expire.
//!
//! This layer accepts any key. The nodes verify the keys inside the connection, where a man in the
//! middle is detected because its key differs from that of the node whose handshake it relays
//! ([`TlsConnection::node_key`]).

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::{CryptoProvider, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{
    CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer,
    UnixTime,
};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    ClientConfig, ClientConnection, DigitallySignedStruct, DistinguishedName, Error, ServerConfig,
    ServerConnection, SignatureScheme,
};

use super::TlsConnection;

/// The DER prefixes of an Ed25519 public key and secret key (RFC 8410).
const PUBLIC_KEY_PREFIX: [u8; 12] =
    [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];
const SECRET_KEY_PREFIX: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];

/// The configuration for connections between nodes.
#[derive(Clone, Debug)]
pub struct NodeTls {
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

impl NodeTls {
    /// Creates the configuration for the node with this Ed25519 key pair.
    ///
    /// # Panics
    ///
    /// Panics if the public key does not match the secret key.
    pub fn new(secret: &[u8; 32], public: &[u8; 32]) -> Self {
        let provider = Arc::new(super::crypto_provider());
        let secret = PrivatePkcs8KeyDer::from([&SECRET_KEY_PREFIX[..], secret].concat());
        let key = provider.key_provider.load_private_key(PrivateKeyDer::Pkcs8(secret));
        let key = key.expect("any 32 bytes are a secret key");
        let public = CertificateDer::from([&PUBLIC_KEY_PREFIX[..], public].concat());
        assert_eq!(key.public_key().as_deref(), Some(&*public), "the keys form a pair");
        let certified_key = Arc::new(CertifiedKey::new(vec![public], key));
        let server_key = AlwaysResolvesServerRawPublicKeys::new(Arc::clone(&certified_key));
        let client_key = AlwaysResolvesClientRawPublicKeys::new(certified_key);
        let verifier = Arc::new(AnyKeyVerifier(Arc::clone(&provider)));
        let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])
            .expect("the crypto provider supports TLS 1.3")
            .with_client_cert_verifier(Arc::clone(&verifier) as Arc<dyn ClientCertVerifier>)
            .with_cert_resolver(Arc::new(server_key));
        // Disable resumption, so that every connection proves the keys again.
        server.send_tls13_tickets = 0;
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .expect("the crypto provider supports TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_client_cert_resolver(Arc::new(client_key));
        client.resumption = Resumption::disabled();
        client.enable_sni = false;
        Self { server: Arc::new(server), client: Arc::new(client) }
    }

    /// Creates the accepting end of a connection.
    pub fn accept(&self) -> TlsConnection {
        let connection = ServerConnection::new(Arc::clone(&self.server));
        TlsConnection::new(connection.expect("the TLS configuration is valid").into())
    }

    /// Creates the dialling end of a connection.
    pub fn dial(&self) -> TlsConnection {
        // The name is not sent.
        let name = ServerName::try_from("node").expect("the server name is valid");
        let connection = ClientConnection::new(Arc::clone(&self.client), name);
        TlsConnection::new(connection.expect("the TLS configuration is valid").into())
    }
}

#[cfg(feature = "quic")]
impl NodeTls {
    /// Returns the server and client configurations for QUIC, which requires an ALPN protocol name.
    pub(crate) fn quic_configs(&self) -> (ServerConfig, ClientConfig) {
        let (mut server, mut client) = ((*self.server).clone(), (*self.client).clone());
        server.alpn_protocols = vec![b"gridkv".to_vec()];
        client.alpn_protocols.clone_from(&server.alpn_protocols);
        (server, client)
    }
}

/// Extracts the peer's key from the identity that it presented on a QUIC connection.
#[cfg(feature = "quic")]
pub(crate) fn quic_peer_key(presented: Box<dyn std::any::Any>) -> Option<[u8; 32]> {
    parse_raw_key(presented.downcast::<Vec<CertificateDer<'static>>>().ok()?.first()?)
}

/// Accepts any key for which the peer proves possession of the secret.
#[derive(Debug)]
struct AnyKeyVerifier(Arc<CryptoProvider>);

fn tls12_error() -> Error {
    Error::General("connections between nodes require TLS 1.3".to_owned())
}

impl ServerCertVerifier for AnyKeyVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(tls12_error())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = SubjectPublicKeyInfoDer::from(key.as_ref());
        let algorithms = &self.0.signature_verification_algorithms;
        verify_tls13_signature_with_raw_key(message, &key, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

impl ClientCertVerifier for AnyKeyVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(tls12_error())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls13_signature(self, message, key, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

/// Extracts the raw public key that a peer presented instead of a certificate.
pub(super) fn parse_raw_key(presented: &[u8]) -> Option<[u8; 32]> {
    presented.strip_prefix(&PUBLIC_KEY_PREFIX)?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// RFC 8032, 7.1, tests 1 and 2.
    const KEYS: [(&str, &str); 2] = [
        (
            "9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60",
            "d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a",
        ),
        (
            "4ccd089b28ff96da9db6c346ec114e0f5b8a319f35aba624da8cf6ed4fb8a6fb",
            "3d4017c3e843895a92b70aa74d1b7ebc9c982ccf2ec4968cc0cd55f12af4660c",
        ),
    ];

    fn from_hex(hex: &str) -> [u8; 32] {
        std::array::from_fn(|index| u8::from_str_radix(&hex[index * 2..][..2], 16).unwrap())
    }

    /// Passes the output of each end to the other, until neither has any.
    fn exchange(one: &mut TlsConnection, other: &mut TlsConnection, received: &mut [Vec<u8>; 2]) {
        while one.has_output() || other.has_output() {
            let (from_one, from_other) = (one.take_output(), other.take_output());
            other.decrypt(&from_one, &mut received[1]).unwrap();
            one.decrypt(&from_other, &mut received[0]).unwrap();
        }
    }

    #[test]
    fn handshake_exchanges_keys_and_keeps_early_data() {
        let [one, other] =
            KEYS.map(|(secret, public)| NodeTls::new(&from_hex(secret), &from_hex(public)));
        let (mut client, mut server, mut received) =
            (one.dial(), other.accept(), Default::default());
        let hello = client.encrypt(b"hello");
        server.decrypt(&hello, &mut Vec::new()).unwrap();
        exchange(&mut client, &mut server, &mut received);
        assert_eq!(received, [Vec::new(), b"hello".to_vec()]);
        assert_eq!(client.node_key(), Some(from_hex(KEYS[1].1)));
        assert_eq!(server.node_key(), Some(from_hex(KEYS[0].1)));
        let reply = server.encrypt(b"well");
        assert!(!reply.windows(4).any(|window| window == b"well"));
        client.decrypt(&reply, &mut received[0]).unwrap();
        assert_eq!(received[0], b"well");
    }

    /// RFC 8446, section 6.1.
    #[test]
    fn input_after_closure_is_ignored() {
        let node = NodeTls::new(&from_hex(KEYS[0].0), &from_hex(KEYS[0].1));
        let (mut client, mut server, mut received) =
            (node.dial(), node.accept(), Default::default());
        exchange(&mut client, &mut server, &mut received);
        client.close();
        exchange(&mut client, &mut server, &mut received);
        assert_eq!(server.decrypt(b"late", &mut received[1]), Ok(()));
        assert!(server.peer_has_closed() && received[1].is_empty());
    }

    #[test]
    fn foreign_protocol_is_refused() {
        let (secret, public) = KEYS[0];
        let nodes = NodeTls::new(&from_hex(secret), &from_hex(public));
        for mut connection in [nodes.accept(), nodes.dial()] {
            let result = connection.decrypt(b"GRIDKV and more that is no record", &mut Vec::new());
            assert!(result.is_err());
        }
    }
}
