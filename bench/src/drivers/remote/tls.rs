//! Optional TLS on top of a connection's socket.

use std::fmt;
use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{
    ClientConfig, ClientConnection, DigitallySignedStruct, RootCertStore, SignatureScheme,
};
use socket2::Socket;

/// The server certificates that a client accepts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Trust {
    System,
    File(String),
    AnyCertificate,
}

#[derive(Clone, Debug)]
pub(super) struct TlsConnector {
    config: Arc<ClientConfig>,
}

impl TlsConnector {
    /// `identity` names the PEM files of a client certificate and its key.
    pub(super) fn new(trust: &Trust, identity: Option<(&str, &str)>) -> Result<Self, String> {
        let provider = Arc::new(gridkv_net::tls::crypto_provider());
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?;
        let builder = match trust {
            Trust::AnyCertificate => builder
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(InsecureVerifier { provider })),
            Trust::File(path) => builder.with_root_certificates(load_roots(path)?),
            Trust::System => builder.with_root_certificates(system_roots()?),
        };
        let Some((certificate, key)) = identity else {
            return Ok(Self { config: Arc::new(builder.with_no_client_auth()) });
        };
        let chain = CertificateDer::pem_file_iter(certificate).and_then(Iterator::collect);
        let chain = chain.map_err(|error| format!("{certificate}: {error}"))?;
        let key = PrivateKeyDer::from_pem_file(key).map_err(|error| format!("{key}: {error}"))?;
        let config = builder.with_client_auth_cert(chain, key);
        Ok(Self { config: Arc::new(config.map_err(|error| format!("{certificate}: {error}"))?) })
    }

    fn session(&self, host: &str) -> io::Result<ClientConnection> {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        ClientConnection::new(Arc::clone(&self.config), name).map_err(io::Error::other)
    }
}

fn system_roots() -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if roots.is_empty() {
        return Err("the system has no trusted certificates: specify ca=FILE".to_owned());
    }
    Ok(roots)
}

fn load_roots(path: &str) -> Result<RootCertStore, String> {
    let failed =
        |reason: &dyn fmt::Display| format!("cannot read certificates from {path}: {reason}");
    let file = File::open(path).map_err(|error| failed(&error))?;
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_reader_iter(BufReader::new(file)) {
        let certificate = certificate.map_err(|error| failed(&error))?;
        roots.add(certificate).map_err(|error| failed(&error))?;
    }
    if roots.is_empty() { Err(failed(&"the file contains no certificate")) } else { Ok(roots) }
}

/// Accepts any certificate, but still verifies handshake signatures against it.
#[derive(Debug)]
struct InsecureVerifier {
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for InsecureVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// A socket with an optional TLS session. Like a plain socket, it may read or write partially or
/// return `WouldBlock`.
pub(super) struct Stream {
    pub(super) socket: Socket,
    session: Option<Box<ClientConnection>>,
}

impl Stream {
    pub(super) fn new(socket: Socket, tls: Option<&TlsConnector>, host: &str) -> io::Result<Self> {
        let session = tls.map(|tls| tls.session(host)).transpose()?.map(Box::new);
        Ok(Self { socket, session })
    }

    /// Returns true if the TLS session may hold buffered input that epoll does not report.
    #[inline]
    pub(super) fn may_buffer_input(&self) -> bool {
        self.session.is_some()
    }

    /// Returns true if the TLS session has output that has not been written to the socket.
    #[inline]
    pub(super) fn wants_write(&self) -> bool {
        self.session.as_ref().is_some_and(|it| it.wants_write())
    }
}

impl Read for Stream {
    #[inline]
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let Some(session) = &mut self.session else { return self.socket.read(bytes) };
        loop {
            match session.reader().read(bytes) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return result,
            }
            if session.read_tls(&mut self.socket)? == 0 {
                return Ok(0);
            }
            session.process_new_packets().map_err(io::Error::other)?;
            if session.wants_write() {
                match session.write_tls(&mut self.socket) {
                    Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                    _ => {}
                }
            }
        }
    }
}

impl Write for Stream {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(session) = &mut self.session else { return self.socket.write(bytes) };
        let accepted = session.writer().write(bytes)?;
        self.flush()?;
        if accepted == 0 { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(accepted) }
    }

    /// Writes as much buffered TLS output as the socket accepts; see [`Stream::wants_write`].
    fn flush(&mut self) -> io::Result<()> {
        let Some(session) = &mut self.session else { return Ok(()) };
        while session.wants_write() {
            match session.write_tls(&mut self.socket) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
