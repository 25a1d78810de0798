//! Replaces `enabled.rs` in a build without the feature `tls`.

use std::net::TcpStream;
use std::time::Instant;

use gridkv_cluster::identity::Identity as NodeIdentity;

use crate::config::{CertificateUser, TlsConfig};
use crate::error::{OpenError, invalid_option};

#[derive(Debug)]
pub(crate) enum Identity {}

#[derive(Debug)]
pub(crate) enum TlsConnection {}

#[derive(Clone, Debug)]
pub(crate) enum NodeTls {}

impl NodeTls {
    pub(crate) fn accept(&self) -> TlsConnection {
        match *self {}
    }

    pub(crate) fn dial(&self) -> TlsConnection {
        match *self {}
    }
}

impl Identity {
    pub(crate) fn accept(&self, _: Instant) -> TlsConnection {
        match *self {}
    }

    pub(crate) fn accept_blocking(&self, _: TcpStream) -> TcpStream {
        match *self {}
    }

    pub(crate) fn expires_at(&self) -> std::time::SystemTime {
        match *self {}
    }
}

impl TlsConnection {
    pub(crate) fn is_handshaking(&self) -> bool {
        match *self {}
    }

    pub(crate) fn node_key(&self) -> Option<[u8; 32]> {
        match *self {}
    }

    pub(crate) fn peer_has_closed(&self) -> bool {
        match *self {}
    }

    pub(crate) fn has_output(&self) -> bool {
        match *self {}
    }

    pub(crate) fn decrypt(&mut self, _: &[u8], _: &mut Vec<u8>) -> Result<(), String> {
        match *self {}
    }

    pub(crate) fn encrypt(&mut self, _: &[u8]) -> Vec<u8> {
        match *self {}
    }

    pub(crate) fn take_output(&mut self) -> Vec<u8> {
        match *self {}
    }

    pub(crate) fn close(&mut self) {
        match *self {}
    }
}

pub(crate) fn load_identity(_: &TlsConfig) -> Result<Identity, String> {
    Err("gridkv was built without TLS".to_owned())
}

pub(crate) fn user_names(session: &TlsConnection, _: CertificateUser) -> Option<Vec<String>> {
    match *session {}
}

pub(crate) fn stream_user_names(_: &TcpStream, _: CertificateUser) -> Option<Vec<String>> {
    None
}

pub(crate) fn peer_config(_: &NodeIdentity) -> Result<NodeTls, OpenError> {
    Err(invalid_option("cluster_security", "gridkv was built without TLS"))
}
