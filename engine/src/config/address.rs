//! Addresses at which clients connect.

use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use super::text::{Parsed, address, expected};

/// The prefix of a socket's path.
const UNIX: &str = "unix:";

/// An address at which clients connect, or of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientAddress {
    /// An address and a port.
    Tcp(SocketAddr),
    /// A Unix-domain socket, by its path. Its clients have the same address.
    Unix(Arc<Path>),
}

impl ClientAddress {
    /// The address and port; `None` for a Unix-domain socket.
    #[must_use]
    pub fn tcp(&self) -> Option<SocketAddr> {
        match self {
            Self::Tcp(address) => Some(*address),
            Self::Unix(_) => None,
        }
    }

    /// The path of a Unix-domain socket.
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

/// As in the option `listen`.
impl fmt::Display for ClientAddress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(formatter),
            Self::Unix(path) => write!(formatter, "{UNIX}{}", path.display()),
        }
    }
}

/// Addresses with commas between them, or `off` for none.
pub(super) fn addresses(text: &str) -> Parsed<Vec<ClientAddress>> {
    if text == "off" {
        return Ok(Vec::new());
    }
    text.split(',').map(|text| one_address(text.trim())).collect()
}

fn one_address(text: &str) -> Parsed<ClientAddress> {
    match text.strip_prefix(UNIX) {
        Some("") => expected("a path is needed, as in unix:/run/gridkv.sock"),
        Some(path) => Ok(ClientAddress::Unix(Path::new(path).into())),
        None => address(text)?.map_or_else(
            || expected("addresses or off are needed, not both"),
            |address| Ok(ClientAddress::Tcp(address)),
        ),
    }
}

/// The text of addresses. [`addresses`] reads the same from it.
pub(super) fn text_of(addresses: &[ClientAddress]) -> String {
    let texts: Vec<String> = addresses.iter().map(ClientAddress::to_string).collect();
    if texts.is_empty() { "off".to_owned() } else { texts.join(",") }
}
