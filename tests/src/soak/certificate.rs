//! Renews the TLS certificate that a node presents to clients, and verifies that the node uses it.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use crate::cluster::failover::REPLY_TIMEOUT;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const HOST: &str = "gridkv";

/// Writes a new `node.pem` and `node.key` into a directory.
pub(super) fn renew(directory: &Path) -> Result<CertificateDer<'static>> {
    let generated = rcgen::generate_simple_self_signed([HOST.to_owned()])?;
    std::fs::write(directory.join("node.key"), generated.signing_key.serialize_pem())?;
    std::fs::write(directory.join("node.pem"), generated.cert.pem())?;
    Ok(generated.cert.der().clone())
}

/// Succeeds if a client that trusts only this certificate gets a reply.
pub(super) fn verify(address: SocketAddr, certificate: &CertificateDer<'static>) -> Result<()> {
    let mut roots = RootCertStore::empty();
    roots.add(certificate.clone())?;
    let config = ClientConfig::builder_with_provider(gridkv_net::tls::crypto_provider().into())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let socket = TcpStream::connect_timeout(&address, REPLY_TIMEOUT)?;
    socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
    let connection = ClientConnection::new(Arc::new(config), HOST.try_into()?)?;
    let mut stream = StreamOwned::new(connection, socket);
    let mut reply = [0; 7];
    stream.write_all(b"PING\r\n")?;
    stream.read_exact(&mut reply)?;
    if reply == *b"+PONG\r\n" { Ok(()) } else { Err(reply.escape_ascii().to_string().into()) }
}
