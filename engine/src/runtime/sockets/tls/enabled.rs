//! Builds the TLS configuration from the options.

use gridkv_cluster::identity::Identity as NodeIdentity;
use gridkv_net::tls::{Files, NameKind};
pub(crate) use gridkv_net::tls::{Identity, Nodes, Secure};

use crate::config::{CertificateUser, ClientCertificates, TlsConfig};
use crate::error::OpenError;

/// Loads the node's certificate and key.
pub(crate) fn identify(config: &TlsConfig) -> Result<Identity, String> {
    let verifies_clients = config.client_certificates != ClientCertificates::Off;
    if config.certificate.as_os_str().is_empty() || config.key.as_os_str().is_empty() {
        return Err("tls_cert and tls_key are required".to_owned());
    }
    if verifies_clients && config.clients.is_none() {
        return Err("tls_clients needs tls_ca to verify client certificates".to_owned());
    }
    Identity::open(Files {
        certificate: config.certificate.clone(),
        key: config.key.clone(),
        clients: config.clients.clone().filter(|_| verifies_clients),
        requires_client_certificate: config.client_certificates == ClientCertificates::Required,
    })
}

/// Returns the names in a client's certificate that may identify a user.
pub(crate) fn names(secure: &Secure, mapping: CertificateUser) -> Vec<String> {
    match mapping {
        CertificateUser::Off => Vec::new(),
        CertificateUser::Common => secure.names(NameKind::Common),
        CertificateUser::Uri => secure.names(NameKind::Uri),
    }
}

/// Builds the TLS configuration for connections between nodes.
#[expect(clippy::unnecessary_wraps, reason = "fails in builds without TLS")]
pub(crate) fn nodes(identity: &NodeIdentity) -> Result<Nodes, OpenError> {
    Ok(Nodes::new(identity.secret(), &identity.public().0))
}
