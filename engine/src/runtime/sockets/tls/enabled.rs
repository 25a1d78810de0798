//! Builds the TLS configuration from the options.

use gridkv_cluster::identity::Identity as NodeIdentity;
pub(crate) use gridkv_net::tls::{Identity, NodeTls, TlsConnection};
use gridkv_net::tls::{NameKind, PemFiles, Stream};

use crate::config::{CertificateUser, ClientCertificates, TlsConfig};
use crate::error::OpenError;

/// Loads the node's certificate and key.
pub(crate) fn load_identity(config: &TlsConfig) -> Result<Identity, String> {
    let verifies_clients = config.client_certificates != ClientCertificates::Off;
    if config.certificate.as_os_str().is_empty() || config.key.as_os_str().is_empty() {
        return Err("tls_cert and tls_key are required".to_owned());
    }
    if verifies_clients && config.clients.is_none() {
        return Err("tls_clients needs tls_ca to verify client certificates".to_owned());
    }
    Identity::open(PemFiles {
        certificate: config.certificate.clone(),
        key: config.key.clone(),
        client_ca: config.clients.clone().filter(|_| verifies_clients),
        requires_client_certificate: config.client_certificates == ClientCertificates::Required,
    })
}

const fn name_kind(mapping: CertificateUser) -> Option<NameKind> {
    match mapping {
        CertificateUser::Off => None,
        CertificateUser::Common => Some(NameKind::Common),
        CertificateUser::Uri => Some(NameKind::Uri),
    }
}

/// Returns the names in a client's certificate that may identify a user, or `None` if no certificate identifies it.
pub(crate) fn user_names(session: &TlsConnection, mapping: CertificateUser) -> Option<Vec<String>> {
    session.peer_names(name_kind(mapping)?)
}

/// Like [`user_names`], for a blocking connection.
pub(crate) fn stream_user_names(stream: &Stream, mapping: CertificateUser) -> Option<Vec<String>> {
    stream.peer_names(name_kind(mapping)?)
}

/// Builds the TLS configuration for connections between nodes.
#[expect(clippy::unnecessary_wraps, reason = "fails in builds without TLS")]
pub(crate) fn peer_config(identity: &NodeIdentity) -> Result<NodeTls, OpenError> {
    Ok(NodeTls::new(identity.secret(), &identity.public().0))
}
