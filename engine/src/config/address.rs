//! Listen addresses for clients.

use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use super::text::{Parsed, address, expected, join};

const UNIX: &str = "unix:";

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
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(formatter),
            Self::Unix(path) => write!(formatter, "{UNIX}{}", path.display()),
        }
    }
}

/// Parses a comma-separated list of addresses, or `off` for none.
pub(super) fn addresses(text: &str) -> Parsed<Vec<ClientAddress>> {
    if text == "off" {
        return Ok(Vec::new());
    }
    text.split(',').map(|text| one_address(text.trim())).collect()
}

fn one_address(text: &str) -> Parsed<ClientAddress> {
    match text.strip_prefix(UNIX) {
        Some("") => expected("expected a path, as in unix:/run/gridkv.sock"),
        Some(path) => Ok(ClientAddress::Unix(Path::new(path).into())),
        None => match address(text)? {
            Some(address) => Ok(ClientAddress::Tcp(address)),
            None => expected("expected either addresses or off, not both"),
        },
    }
}

/// Formats addresses so that [`addresses`] can parse them back.
pub(super) fn text_of(addresses: &[ClientAddress]) -> String {
    if addresses.is_empty() { "off".to_owned() } else { join(addresses.iter()) }
}
