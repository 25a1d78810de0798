//! TLS over a blocking socket, for threads that serve or use one connection.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{PrivateKeyDer, ServerName};
use rustls::{
    AlertDescription, CertificateError, ClientConfig, ClientConnection, RootCertStore,
    ServerConnection, StreamOwned,
};

use super::{Identity, NameKind, file_error, load_certificates, peer_names};

/// A blocking TLS connection. Dropping it sends `close_notify`.
#[derive(Debug)]
pub struct Stream(Side);

#[derive(Debug)]
enum Side {
    Server(Box<StreamOwned<ServerConnection, TcpStream>>),
    Client(Box<StreamOwned<ClientConnection, TcpStream>>),
}

impl Identity {
    /// Creates the server end for an accepted socket. The handshake runs on the first read.
    pub fn accept_blocking(&self, socket: TcpStream) -> Stream {
        let connection = self.new_connection(Instant::now());
        Stream(Side::Server(Box::new(StreamOwned::new(connection, socket))))
    }
}

impl Stream {
    /// Returns the names in the peer's certificate, or `None` if it has presented none.
    #[must_use]
    pub fn peer_names(&self, kind: NameKind) -> Option<Vec<String>> {
        match &self.0 {
            Side::Server(stream) => peer_names(&stream.conn, kind),
            Side::Client(stream) => peer_names(&stream.conn, kind),
        }
    }
}

/// The PEM files of a client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientFiles {
    /// The CA certificates for verifying the server, instead of those that the system trusts.
    pub ca: Option<PathBuf>,
    /// The client's certificate and private key.
    pub identity: Option<(PathBuf, PathBuf)>,
}

/// Starts TLS with the server `host`. Unless `files` name a CA, its certificate must be signed by one
/// that this system trusts or that `SSL_CERT_FILE` names.
///
/// # Errors
///
/// Fails if the connection cannot be set up. An invalid server certificate is reported by the first
/// write or read.
pub fn connect(host: &str, socket: TcpStream, files: &ClientFiles) -> Result<Stream, String> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(match &files.ca {
        Some(path) => load_certificates(path)?,
        None => rustls_native_certs::load_native_certs().certs,
    });
    if roots.is_empty() {
        return Err("no trusted CA certificates found: set SSL_CERT_FILE to a CA file".to_owned());
    }
    let builder = ClientConfig::builder_with_provider(Arc::new(super::crypto_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .with_root_certificates(roots);
    let config = match &files.identity {
        Some((certificate, key)) => {
            let key = PrivateKeyDer::from_pem_file(key).map_err(|error| file_error(key, error))?;
            let config = builder.with_client_auth_cert(load_certificates(certificate)?, key);
            config.map_err(|error| file_error(certificate, error))?
        }
        None => builder.with_no_client_auth(),
    };
    let name = ServerName::try_from(host.to_owned()).map_err(|error| error.to_string())?;
    let connection =
        ClientConnection::new(Arc::new(config), name).map_err(|error| error.to_string())?;
    Ok(Stream(Side::Client(Box::new(StreamOwned::new(connection, socket)))))
}

/// Why a client's TLS connection failed, if other [`ClientFiles`] or another address may help.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientProblem {
    /// No trusted CA has signed the server's certificate.
    UnknownServer,
    /// The server requires a client certificate, or does not trust the one that it received.
    ClientRejected,
    /// The server does not speak TLS.
    NotTls,
}

impl ClientProblem {
    /// Classifies an error of a [`Stream`].
    pub fn of(error: &io::Error) -> Option<Self> {
        use AlertDescription::{
            BadCertificate, CertificateRequired, CertificateUnknown, DecryptError, UnknownCA,
        };
        use CertificateError::{BadSignature, UnknownIssuer};
        match error.get_ref()?.downcast_ref()? {
            rustls::Error::InvalidCertificate(UnknownIssuer | BadSignature) => {
                Some(Self::UnknownServer)
            }
            rustls::Error::AlertReceived(
                CertificateRequired | CertificateUnknown | UnknownCA | BadCertificate
                | DecryptError,
            ) => Some(Self::ClientRejected),
            rustls::Error::InvalidMessage(_) => Some(Self::NotTls),
            _ => None,
        }
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.0 {
            Side::Server(stream) => stream.read(buffer),
            Side::Client(stream) => stream.read(buffer),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.0 {
            Side::Server(stream) => stream.write(bytes),
            Side::Client(stream) => stream.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match &mut self.0 {
            Side::Server(stream) => stream.flush(),
            Side::Client(stream) => stream.flush(),
        }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        match &mut self.0 {
            Side::Server(stream) => stream.conn.send_close_notify(),
            Side::Client(stream) => stream.conn.send_close_notify(),
        }
        // The peer may have disconnected.
        let _ = self.flush();
    }
}
