//! An IP address or host name with a port.
//!
//! A host name is stored as given and resolved on each connection attempt.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use rkyv::{Archive, Deserialize, Serialize};

/// Maximum length of a host name in bytes (RFC 1035, section 2.3.4).
const HOST_BYTES_MAX: usize = 253;
/// Maximum length of one label of a host name, in bytes.
const LABEL_BYTES_MAX: usize = 63;

/// A host and port to connect to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
#[rkyv(attr(allow(missing_docs, reason = "documented on the source type")))]
pub struct Endpoint {
    /// An IP address without brackets, or a host name.
    pub host: String,
    /// The port, which must not be 0.
    pub port: u16,
}

/// The text is not a valid [`Endpoint`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected an address or a host name with a port, such as 10.0.0.1:7379 or node-1.example:7379"
)]
pub struct ParseError;

impl Endpoint {
    /// Returns the socket address if the host is an IP address.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        Some(SocketAddr::new(self.host.parse().ok()?, self.port))
    }

    /// Returns true if a client can connect to the endpoint: the host is a name or a non-wildcard
    /// address, and the port is not 0.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let is_host = match self.host.parse::<IpAddr>() {
            Ok(ip) => !ip.to_canonical().is_unspecified(),
            Err(_) => is_host_name(&self.host),
        };
        is_host && self.port != 0
    }
}

/// Returns true for a valid host name, with or without a trailing dot. An invalid address such as
/// `10.0.0.256` is not a host name (WHATWG URL, "ends in a number").
fn is_host_name(text: &str) -> bool {
    let name = text.strip_suffix('.').unwrap_or(text);
    let is_label_byte = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    let is_label = |label: &str| {
        !label.is_empty()
            && label.len() <= LABEL_BYTES_MAX
            && label.bytes().all(is_label_byte)
            && !label.starts_with('-')
    };
    let last = name.rsplit('.').next().unwrap_or_default();
    name.len() <= HOST_BYTES_MAX
        && name.split('.').all(is_label)
        && !last.bytes().all(|byte| byte.is_ascii_digit())
}

impl From<SocketAddr> for Endpoint {
    fn from(address: SocketAddr) -> Self {
        Self { host: address.ip().to_canonical().to_string(), port: address.port() }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address() {
            Some(address) => write!(f, "{address}"),
            None => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

impl FromStr for Endpoint {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let endpoint = match text.parse::<SocketAddr>() {
            Ok(address) => Self { host: address.ip().to_string(), port: address.port() },
            Err(_) => {
                let (host, port) = text.rsplit_once(':').ok_or(ParseError)?;
                Self { host: host.to_owned(), port: port.parse().map_err(|_| ParseError)? }
            }
        };
        if endpoint.is_valid() { Ok(endpoint) } else { Err(ParseError) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_names_round_trip() {
        for text in ["10.0.0.1:7379", "[2001:db8::1]:7379", "node-1.example.com:1", "n_1.:65535"] {
            assert_eq!(text.parse::<Endpoint>().map(|it| it.to_string()), Ok(text.to_owned()));
        }
    }

    #[test]
    fn invalid_endpoint_is_rejected() {
        let long = format!("{}:1", "a.".repeat(127) + "b");
        for text in [
            "",
            "7379",
            ":7379",
            "host",
            "host:",
            "host:0",
            "host:65536",
            "0.0.0.0:7379",
            "[::]:7379",
            "[::ffff:0.0.0.0]:7379",
            "10.0.0.256:7379",
            "10.0.0:7379",
            "a..b:1",
            "-a:1",
            "a b:1",
            "a\r\nb:1",
            "::1:7379x",
            &long,
        ] {
            assert_eq!(text.parse::<Endpoint>(), Err(ParseError), "{text}");
        }
    }
}
