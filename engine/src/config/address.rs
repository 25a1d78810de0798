//! Listen addresses for clients.

use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use super::text::{ParseResult, address, invalid, join};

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

/// Parses a comma-separated list of addresses, or `off` for none.
pub(super) fn parse_addresses(text: &str) -> ParseResult<Vec<ClientAddress>> {
    if text == "off" {
        return Ok(Vec::new());
    }
    text.split(',').map(|text| parse_address(text.trim())).collect()
}

fn parse_address(text: &str) -> ParseResult<ClientAddress> {
    match text.strip_prefix(UNIX_PREFIX) {
        Some("") => invalid("expected a path, as in unix:/run/gridkv.sock"),
        Some(path) => Ok(ClientAddress::Unix(Path::new(path).into())),
        None => match address(text)? {
            Some(address) => Ok(ClientAddress::Tcp(address)),
            None => invalid("expected either addresses or off, not both"),
        },
    }
}

/// The inverse of [`parse_addresses`].
pub(super) fn format_addresses(addresses: &[ClientAddress]) -> String {
    if addresses.is_empty() { "off".to_owned() } else { join(addresses.iter()) }
}
