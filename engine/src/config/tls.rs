//! The TLS options for client connections.

use std::net::SocketAddr;
use std::path::PathBuf;

/// The policy for client certificates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientCertificates {
    /// Clients are not asked for a certificate.
    #[default]
    Off,
    /// Clients may connect without a certificate. A certificate that is presented must be signed by
    /// an authority in [`TlsConfig::clients`].
    Optional,
    /// Clients without a certificate, or with one from another authority, are rejected.
    Required,
}

/// How a client certificate maps to a user.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CertificateUser {
    /// No mapping: the client must authenticate with `AUTH`.
    #[default]
    Off,
    /// The user whose name is the certificate's common name.
    Common,
    /// The user whose name is a URI among the certificate's alternative names.
    Uri,
}

/// The TLS options for client connections.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TlsConfig {
    /// The address for TLS clients; `None` for no listener.
    pub address: Option<SocketAddr>,
    /// The node's certificate chain in PEM, including intermediates up to a root that clients
    /// trust.
    pub certificate: PathBuf,
    /// The private key of the certificate, in PEM.
    pub key: PathBuf,
    /// The certificate authorities that sign client certificates, in PEM.
    pub clients: Option<PathBuf>,
    /// The policy for client certificates.
    pub client_certificates: ClientCertificates,
    /// How a client certificate maps to a user without `AUTH`.
    pub user: CertificateUser,
}
