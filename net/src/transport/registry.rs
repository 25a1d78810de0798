//! Transports by name: the built-in ones, and those of other crates.
//!
//! ```
//! use gridkv_net::transport::{Encryption, Registry, Transport};
//!
//! let mut registry = Registry::new();
//! let tcp = registry.get("tcp").unwrap().clone();
//! registry.register("own", Transport::new(Encryption::Optional, move |options| tcp.open(options)));
//! assert!(registry.get("own").is_ok());
//! assert!(registry.get("pigeon").unwrap_err().to_string().contains("own, "));
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::sync::Arc;

use super::{Endpoint, Options, tcp};

/// The layer that encrypts the streams of a transport.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encryption {
    /// The nodes encrypt with TLS if configured to (`cluster_security = tls`).
    Optional,
    /// The nodes always encrypt with TLS.
    Tls,
    /// The transport encrypts, and also authenticates the keys of both ends
    /// ([`Streams::proven_key`](super::Streams::proven_key)).
    Own,
}

type Open = dyn Fn(&Options) -> io::Result<Endpoint> + Send + Sync;

/// A kind of transport.
#[derive(Clone)]
pub struct Transport {
    encryption: Encryption,
    open: Arc<Open>,
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transport").field("encryption", &self.encryption).finish_non_exhaustive()
    }
}

impl Transport {
    /// Creates a transport that is opened by calling `open`, before the node's cores start.
    #[must_use]
    pub fn new(
        encryption: Encryption,
        open: impl Fn(&Options) -> io::Result<Endpoint> + Send + Sync + 'static,
    ) -> Self {
        Self { encryption, open: Arc::new(open) }
    }

    /// Returns the layer that encrypts the streams.
    #[must_use]
    pub const fn encryption(&self) -> Encryption {
        self.encryption
    }

    /// Listens at the address of `options`.
    ///
    /// # Errors
    ///
    /// The transport's error; [`io::ErrorKind::AddrInUse`] when the address is not free.
    pub fn open(&self, options: &Options) -> io::Result<Endpoint> {
        (self.open)(options)
    }
}

/// No transport has this name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown transport `{name}`: expected one of {known}")]
pub struct UnknownTransport {
    /// The name that was given.
    pub name: String,
    /// The names of all transports, separated by commas.
    pub known: String,
}

/// Transports by name. The built-in ones are present from the start; other crates can add more.
#[derive(Clone, Debug)]
pub struct Registry {
    transports: BTreeMap<String, Transport>,
}

impl Default for Registry {
    fn default() -> Self {
        Self::new()
    }
}

impl Registry {
    /// Creates a registry with the built-in transports whose cargo features are enabled.
    #[must_use]
    pub fn new() -> Self {
        let mut registry = Self { transports: BTreeMap::new() };
        registry.register("tcp", Transport::new(Encryption::Optional, tcp::open));
        #[cfg(feature = "tls")]
        registry.register("tls", Transport::new(Encryption::Tls, tcp::open));
        #[cfg(feature = "quic")]
        registry.register("quic", Transport::new(Encryption::Own, super::quic::open));
        registry
    }

    /// Adds a transport, or replaces the one with this name.
    pub fn register(&mut self, name: &str, transport: Transport) {
        self.transports.insert(name.to_owned(), transport);
    }

    /// Returns the transport called `name`.
    ///
    /// # Errors
    ///
    /// [`UnknownTransport`], which lists the registered names.
    pub fn get(&self, name: &str) -> Result<&Transport, UnknownTransport> {
        self.transports.get(name).ok_or_else(|| {
            let known = self.transports.keys().cloned().collect::<Vec<_>>().join(", ");
            UnknownTransport { name: name.to_owned(), known }
        })
    }
}
