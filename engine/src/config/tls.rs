//! The options about TLS for clients.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use super::text::{address, one_of};

/// Whether clients present certificates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientCertificates {
    /// Clients are not asked for a certificate.
    #[default]
    Off,
    /// A client with a certificate is let in only if [`TlsConfig::clients`] has signed it; a client without
    /// one is let in, too.
    Optional,
    /// A client without a certificate, or with one from another signer, is refused.
    Required,
}

/// The kinds by their names as values of the option.
const KINDS: [(&str, ClientCertificates); 3] = [
    ("off", ClientCertificates::Off),
    ("optional", ClientCertificates::Optional),
    ("required", ClientCertificates::Required),
];

/// The user that a certificate makes a client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CertificateUser {
    /// None: the client has to authenticate.
    #[default]
    Off,
    /// The user whose name is the certificate's common name.
    Common,
    /// The user whose name is a URI among the certificate's alternative names.
    Uri,
}

/// The choices by their names as values of the option.
const USERS: [(&str, CertificateUser); 3] =
    [("off", CertificateUser::Off), ("cn", CertificateUser::Common), ("uri", CertificateUser::Uri)];

/// The options about TLS for clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TlsConfig {
    /// The address for clients that use TLS; `None` for no listener.
    pub address: Option<SocketAddr>,
    /// The node's certificate, and the intermediate ones up to a certificate that clients know, in
    /// PEM.
    pub certificate: PathBuf,
    /// Its private key, in PEM.
    pub key: PathBuf,
    /// Certificates of the authorities that sign those of clients, in PEM.
    pub clients: Option<PathBuf>,
    /// Whether clients present certificates.
    pub client_certificates: ClientCertificates,
    /// The user that a client with a certificate is, without `AUTH`.
    pub user: CertificateUser,
}

impl TlsConfig {
    /// Sets an option by its name, like [`Config::set`](super::Config::set).
    pub(super) fn set(&mut self, name: &str, text: &str) -> Result<(), Option<String>> {
        match name {
            "tls_listen" => self.address = address(text)?,
            "tls_cert" => self.certificate = PathBuf::from(text),
            "tls_key" => self.key = PathBuf::from(text),
            "tls_ca" => self.clients = (!text.is_empty()).then(|| PathBuf::from(text)),
            "tls_clients" => self.client_certificates = one_of(text, &KINDS)?,
            "tls_user" => self.user = one_of(text, &USERS)?,
            _ => return Err(None),
        }
        Ok(())
    }

    /// The text of an option, like [`Config::text`](super::Config::text).
    pub(super) fn text(&self, name: &str) -> Option<String> {
        let path = |path: &Path| path.display().to_string();
        Some(match name {
            "tls_listen" => self.address.map_or_else(|| "off".to_owned(), |it| it.to_string()),
            "tls_cert" => path(&self.certificate),
            "tls_key" => path(&self.key),
            "tls_ca" => self.clients.as_deref().map_or_else(String::new, path),
            "tls_clients" => {
                let kind = KINDS.iter().find(|(_, kind)| *kind == self.client_certificates)?;
                kind.0.to_owned()
            }
            "tls_user" => USERS.iter().find(|(_, user)| *user == self.user)?.0.to_owned(),
            _ => return None,
        })
    }
}
