//! Listen addresses for clients.

use std::fmt;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::Path;
use std::sync::Arc;

use super::syntax::{Custom, ParseResult, invalid, join, parsed};

const UNIX_PREFIX: &str = "unix:";

/// An address that clients connect to, or the address of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientAddress {
    /// An IP address and port.
    Tcp(SocketAddr),
    /// The path of a Unix-domain socket. Its clients have the same address.
    Unix(Arc<Path>),
}

impl ClientAddress {
    /// Returns the IP address and port, or `None` for a Unix-domain socket.
    #[must_use]
    pub fn tcp(&self) -> Option<SocketAddr> {
        match self {
            Self::Tcp(address) => Some(*address),
            Self::Unix(_) => None,
        }
    }

    /// Returns the path of a Unix-domain socket.
    #[must_use]
    pub fn path(&self) -> Option<&Path> {
        match self {
            Self::Tcp(_) => None,
            Self::Unix(path) => Some(path),
        }
    }
}

impl From<SocketAddr> for ClientAddress {
    fn from(address: SocketAddr) -> Self {
        Self::Tcp(address)
    }
}

/// Uses the syntax of the `listen` option.
impl fmt::Display for ClientAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(f),
            Self::Unix(path) => write!(f, "{UNIX_PREFIX}{}", path.display()),
        }
    }
}

/// An IP address and port. A host name is resolved.
pub(super) const ADDRESS: Custom<SocketAddr> = parsed(socket_address);

/// A comma-separated list of client addresses.
pub(super) const CLIENT_ADDRESSES: Custom<Vec<ClientAddress>> = Custom(
    |text| text.split(',').map(|text| client_address(text.trim())).collect(),
    |addresses| join(addresses.iter()),
);

pub(super) fn socket_address(text: &str) -> ParseResult<SocketAddr> {
    let resolved = text.to_socket_addrs().ok().and_then(|mut resolved| resolved.next());
    resolved.map_or_else(|| invalid("expected an address such as 127.0.0.1:7379, or off"), Ok)
}

fn client_address(text: &str) -> ParseResult<ClientAddress> {
    match text.strip_prefix(UNIX_PREFIX) {
        Some("") => invalid("expected a path, as in unix:/run/gridkv.sock"),
        Some(path) => Ok(ClientAddress::Unix(Path::new(path).into())),
        None if text == "off" => invalid("expected either addresses or off, not both"),
        None => socket_address(text).map(ClientAddress::Tcp),
    }
}
