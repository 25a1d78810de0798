//! Replaces `enabled.rs` in a build without the feature `tls`.

use std::net::TcpStream;
use std::time::Instant;

use gridkv_cluster::identity::Identity as NodeIdentity;

use crate::config::{CertificateUser, TlsConfig};
use crate::error::{OpenError, invalid_option};

#[derive(Debug)]
pub(crate) enum Identity {}

#[derive(Debug)]
pub(crate) enum Secure {}

#[derive(Clone, Debug)]
pub(crate) enum Nodes {}

impl Nodes {
    pub(crate) fn accept(&self) -> Secure {
        match *self {}
    }

    pub(crate) fn dial(&self) -> Secure {
        match *self {}
    }
}

impl Identity {
    pub(crate) fn accept(&self, _: Instant) -> Secure {
        match *self {}
    }

    pub(crate) fn serve(&self, _: TcpStream) -> TcpStream {
        match *self {}
    }

    pub(crate) fn ends_at(&self) -> std::time::SystemTime {
        match *self {}
    }
}

impl Secure {
    pub(crate) fn is_handshaking(&self) -> bool {
        match *self {}
    }

    pub(crate) fn node_key(&self) -> Option<[u8; 32]> {
        match *self {}
    }

    pub(crate) fn has_ended(&self) -> bool {
        match *self {}
    }

    pub(crate) fn has_output(&self) -> bool {
        match *self {}
    }

    pub(crate) fn open(&mut self, _: &[u8], _: &mut Vec<u8>) -> Result<(), String> {
        match *self {}
    }

    pub(crate) fn seal(&mut self, _: &[u8]) -> Vec<u8> {
        match *self {}
    }

    pub(crate) fn take_output(&mut self) -> Vec<u8> {
        match *self {}
    }

    pub(crate) fn close(&mut self) {
        match *self {}
    }
}

pub(crate) fn identify(_: &TlsConfig) -> Result<Identity, String> {
    Err("gridkv was built without TLS".to_owned())
}

pub(crate) fn names(secure: &Secure, _: CertificateUser) -> Vec<String> {
    match *secure {}
}

pub(crate) fn nodes(_: &NodeIdentity) -> Result<Nodes, OpenError> {
    Err(invalid_option("cluster_security", "gridkv was built without TLS"))
}
