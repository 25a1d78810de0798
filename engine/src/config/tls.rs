//! The TLS options for client connections.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use super::text::{OptionError, ParseResult, address, name_of, one_of, or_keyword};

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

/// The values of the `tls_clients` option.
const CERTIFICATE_POLICIES: [(&str, ClientCertificates); 3] = [
    ("off", ClientCertificates::Off),
    ("optional", ClientCertificates::Optional),
    ("required", ClientCertificates::Required),
];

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

/// The values of the `tls_user` option.
const USER_MAPPINGS: [(&str, CertificateUser); 3] =
    [("off", CertificateUser::Off), ("cn", CertificateUser::Common), ("uri", CertificateUser::Uri)];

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

impl TlsConfig {
    /// Sets an option by its name, like [`Config::set`](super::Config::set).
    pub(super) fn set(&mut self, name: &str, text: &str) -> ParseResult<()> {
        match name {
            "tls_listen" => self.address = address(text)?,
            "tls_cert" => self.certificate = PathBuf::from(text),
            "tls_key" => self.key = PathBuf::from(text),
            "tls_ca" => self.clients = (!text.is_empty()).then(|| PathBuf::from(text)),
            "tls_clients" => self.client_certificates = one_of(text, &CERTIFICATE_POLICIES)?,
            "tls_user" => self.user = one_of(text, &USER_MAPPINGS)?,
            _ => return Err(OptionError::Unknown),
        }
        Ok(())
    }

    /// Returns an option's value as text, like [`Config::text`](super::Config::text).
    pub(super) fn text(&self, name: &str) -> Option<String> {
        let path = |path: &Path| path.display().to_string();
        Some(match name {
            "tls_listen" => or_keyword(self.address, "off"),
            "tls_cert" => path(&self.certificate),
            "tls_key" => path(&self.key),
            "tls_ca" => self.clients.as_deref().map_or_else(String::new, path),
            "tls_clients" => name_of(self.client_certificates, &CERTIFICATE_POLICIES)?,
            "tls_user" => name_of(self.user, &USER_MAPPINGS)?,
            _ => return None,
        })
    }
}
