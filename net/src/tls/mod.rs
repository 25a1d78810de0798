//! Sans-I/O TLS between a connection and its session. Converts socket bytes to plaintext and back.
//!
//! A client's output of one event loop iteration is packed into as few records as possible, so a
//! pipeline of small replies costs one encryption instead of one per reply. Only this module uses
//! the TLS library.

mod nodes;
mod stream;

use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{Connection, RootCertStore, ServerConfig, ServerConnection};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer;

pub use self::nodes::NodeTls;
#[cfg(feature = "quic")]
pub(crate) use self::nodes::quic_peer_key;
pub use self::stream::{ClientFiles, ClientProblem, Stream, connect};

/// Returns the cryptography of all TLS connections, which is that of *ring*. It has no post-quantum
/// key exchange, for which rustls needs AWS-LC, a large C library.
#[must_use]
#[expect(deprecated, reason = "deprecated only for the lack of post-quantum algorithms")]
pub fn crypto_provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Interval at which the files are checked for changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

const SECONDS_PER_DAY: u64 = 86_400;
/// A warning is logged daily once a certificate expires within this time.
const EXPIRY_WARNING_PERIOD: Duration = Duration::from_secs(14 * SECONDS_PER_DAY);
const WARNING_INTERVAL: Duration = Duration::from_secs(SECONDS_PER_DAY);

/// The PEM files of a server's identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PemFiles {
    /// The server certificate, followed by the intermediate certificates up to one that clients
    /// trust.
    pub certificate: PathBuf,
    /// The private key.
    pub key: PathBuf,
    /// The CA certificates for verifying clients, or `None` if client certificates are not
    /// requested.
    pub client_ca: Option<PathBuf>,
    /// True if a client certificate is required. Otherwise only invalid certificates are rejected.
    pub requires_client_certificate: bool,
}

/// The server identity for new connections. The files are reloaded when they change, and existing
/// connections keep the old identity.
#[derive(Debug)]
pub struct Identity {
    files: PemFiles,
    current: Mutex<LoadedIdentity>,
}

/// The currently loaded certificate and its reload state.
#[derive(Debug)]
struct LoadedIdentity {
    config: Arc<ServerConfig>,
    mtimes: Vec<Option<SystemTime>>,
    checked_at: Instant,
    /// The earliest expiry of the presented certificates.
    expires_at: SystemTime,
    /// When the last expiry warning was logged.
    warned_at: Option<Instant>,
}

impl LoadedIdentity {
    fn load(files: &PemFiles, now: Instant) -> Result<Self, String> {
        // Read first, so that a change during loading triggers another reload.
        let mtimes = files.mtimes();
        let config = Arc::new(files.load_config()?);
        let presented_chain = load_certificates(&files.certificate)?;
        let expires_at = presented_chain.iter().filter_map(|it| expiry(it)).min();
        let expires_at = expires_at.ok_or("cannot read the expiry date of the certificate")?;
        Ok(Self { config, mtimes, checked_at: now, expires_at, warned_at: None })
    }

    fn warn_if_expiring(&mut self, now: Instant) {
        let remaining = self.expires_at.duration_since(SystemTime::now()).unwrap_or_default();
        let warned_recently =
            self.warned_at.is_some_and(|at| now.saturating_duration_since(at) < WARNING_INTERVAL);
        if remaining < EXPIRY_WARNING_PERIOD && !warned_recently {
            self.warned_at = Some(now);
            let days = remaining.as_secs() / SECONDS_PER_DAY;
            tracing::warn!(days, "the TLS certificate for clients expires soon");
        }
    }
}

fn expiry(certificate: &[u8]) -> Option<SystemTime> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let seconds = u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0);
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds))
}

/// The kind of names in a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameKind {
    /// The common name of the subject.
    Common,
    /// The URI subject alternative names, such as `spiffe://example.org/app`.
    Uri,
}

fn peer_names(connection: &rustls::CommonState, kind: NameKind) -> Option<Vec<String>> {
    Some(names(connection.peer_certificates()?.first()?, kind))
}

fn names(certificate: &[u8], kind: NameKind) -> Vec<String> {
    let Ok((_, certificate)) = X509Certificate::from_der(certificate) else { return Vec::new() };
    if kind == NameKind::Common {
        let names = certificate.subject().iter_common_name();
        return names.filter_map(|name| name.as_str().ok().map(str::to_owned)).collect();
    }
    let alternative = certificate.subject_alternative_name().ok().flatten();
    let names = alternative.iter().flat_map(|it| &it.value.general_names);
    let uri = |name: &GeneralName<'_>| match name {
        GeneralName::URI(uri) => Some((*uri).to_owned()),
        _ => None,
    };
    names.filter_map(uri).collect()
}

impl PemFiles {
    fn mtimes(&self) -> Vec<Option<SystemTime>> {
        let paths = [&self.certificate, &self.key].into_iter().chain(&self.client_ca);
        paths.map(|path| path.metadata().ok()?.modified().ok()).collect()
    }

    fn load_config(&self) -> Result<ServerConfig, String> {
        let provider = Arc::new(crypto_provider());
        let chain = load_certificates(&self.certificate)?;
        let key =
            PrivateKeyDer::from_pem_file(&self.key).map_err(|it| file_error(&self.key, it))?;
        let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?;
        let builder = match &self.client_ca {
            Some(ca_file) => {
                let mut roots = RootCertStore::empty();
                for certificate in load_certificates(ca_file)? {
                    roots.add(certificate).map_err(|error| file_error(ca_file, error))?;
                }
                let mut verifier =
                    WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
                if !self.requires_client_certificate {
                    verifier = verifier.allow_unauthenticated();
                }
                builder.with_client_cert_verifier(verifier.build().map_err(|it| it.to_string())?)
            }
            None => builder.with_no_client_auth(),
        };
        let config = builder.with_single_cert(chain, key);
        let mut config = config.map_err(|error| file_error(&self.certificate, error))?;
        if self.client_ca.is_some() {
            // A resumed session does not verify the certificate again, so it would outlast its expiry.
            config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
        }
        Ok(config)
    }
}

fn file_error(path: &Path, error: impl std::fmt::Display) -> String {
    format!("{}: {error}", path.display())
}

/// Reads all certificates from a PEM file. Fails if it has none.
fn load_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let parsed = CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
    let chain: Vec<_> = parsed.map_err(|error| file_error(path, error))?;
    if chain.is_empty() {
        return Err(file_error(path, "the file contains no certificate"));
    }
    Ok(chain)
}

impl Identity {
    /// Loads the identity from its files.
    ///
    /// # Errors
    ///
    /// Returns a message with the invalid file and the problem.
    pub fn open(files: PemFiles) -> Result<Self, String> {
        let mut current = LoadedIdentity::load(&files, Instant::now())?;
        current.warn_if_expiring(Instant::now());
        Ok(Self { files, current: Mutex::new(current) })
    }

    /// Returns the earliest expiry of the presented certificates.
    pub fn expires_at(&self) -> SystemTime {
        self.current.lock().unwrap_or_else(PoisonError::into_inner).expires_at
    }

    /// Creates the server end of a new connection. Checks the files for changes at most once per
    /// second, with blocking I/O.
    pub fn accept(&self, now: Instant) -> TlsConnection {
        TlsConnection::new(self.new_connection(now).into())
    }

    /// Creates a server connection, first reloading the files if they have changed.
    fn new_connection(&self, now: Instant) -> ServerConnection {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if now.saturating_duration_since(current.checked_at) >= CHECK_INTERVAL {
            current.checked_at = now;
            if self.files.mtimes() != current.mtimes {
                match LoadedIdentity::load(&self.files, now) {
                    Ok(newer) => {
                        tracing::info!("reloaded the TLS certificate");
                        *current = newer;
                    }
                    // The files may be only partially written.
                    Err(error) => {
                        tracing::warn!(
                            %error,
                            "cannot load the new TLS certificate; keeping the old one"
                        );
                    }
                }
            }
            current.warn_if_expiring(now);
        }
        let connection = ServerConnection::new(Arc::clone(&current.config));
        connection.expect("the TLS configuration is valid")
    }
}

/// The TLS state of one end of a connection.
pub struct TlsConnection {
    connection: Connection,
    has_sent_close: bool,
    peer_has_closed: bool,
}

impl std::fmt::Debug for TlsConnection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TlsConnection").field("is_handshaking", &self.is_handshaking()).finish()
    }
}

impl TlsConnection {
    fn new(mut connection: Connection) -> Self {
        // The caller bounds the amount of buffered data.
        connection.set_buffer_limit(None);
        Self { connection, has_sent_close: false, peer_has_closed: false }
    }

    /// Returns the Ed25519 key that the peer has proven to own, if it is a node ([`NodeTls`]).
    /// Returns `None` before the handshake has reached that point.
    pub fn node_key(&self) -> Option<[u8; 32]> {
        nodes::parse_raw_key(self.connection.peer_certificates()?.first()?)
    }

    /// Returns true while the handshake is in progress. A handshake costs as much as thousands of
    /// requests.
    pub fn is_handshaking(&self) -> bool {
        self.connection.is_handshaking()
    }

    /// Returns the names in the peer's certificate, or `None` if it has presented none.
    pub fn peer_names(&self, kind: NameKind) -> Option<Vec<String>> {
        peer_names(&self.connection, kind)
    }

    /// Processes bytes from the socket and appends the decrypted data to `plaintext`.
    ///
    /// # Errors
    ///
    /// Fails if the bytes are not valid TLS. The connection is then unusable, and
    /// [`TlsConnection::take_output`] returns the alert for the peer.
    pub fn decrypt(&mut self, mut bytes: &[u8], plaintext: &mut Vec<u8>) -> Result<(), String> {
        // Input after the closure alert is ignored (RFC 8446, section 6.1).
        while !bytes.is_empty() && !self.peer_has_closed {
            // Reading from memory fails only if more is buffered than a record can hold.
            self.connection.read_tls(&mut bytes).map_err(|error| error.to_string())?;
            let state = self.connection.process_new_packets().map_err(|error| error.to_string())?;
            self.peer_has_closed |= state.peer_has_closed();
            let start_len = plaintext.len();
            plaintext.resize(start_len + state.plaintext_bytes_to_read(), 0);
            let read = self.connection.reader().read_exact(&mut plaintext[start_len..]);
            read.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Encrypts `plaintext` and returns all pending output for the socket. Data written during the
    /// handshake is buffered until it completes.
    #[must_use]
    pub fn encrypt(&mut self, plaintext: &[u8]) -> Vec<u8> {
        self.connection.writer().write_all(plaintext).expect("the TLS buffer is unbounded");
        self.take_output()
    }

    /// Returns true if TLS has handshake or shutdown messages to send.
    pub fn has_output(&self) -> bool {
        self.connection.wants_write()
    }

    /// Takes the output for the socket.
    #[must_use]
    pub fn take_output(&mut self) -> Vec<u8> {
        let mut out = Vec::new();
        while self.connection.wants_write() {
            self.connection.write_tls(&mut out).expect("writing to a vector cannot fail");
        }
        out
    }

    /// Returns true if the peer has sent `close_notify`.
    pub const fn peer_has_closed(&self) -> bool {
        self.peer_has_closed
    }

    /// Sends `close_notify`, which announces that no more data follows.
    pub fn close(&mut self) {
        if !std::mem::replace(&mut self.has_sent_close, true) {
            self.connection.send_close_notify();
        }
    }
}
