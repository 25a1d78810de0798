//! Transports by name: the built-in ones, and those of other crates.
//!
//! ```
//! use gridkv_net::transport::{Encryption, Registry, Transport};
//!
//! let mut registry = Registry::new();
//! let tcp = registry.get("tcp").unwrap().clone();
//! registry.register("custom", Transport::new(Encryption::Optional, move |it| tcp.open(it)));
//! assert!(registry.get("custom").is_ok());
//! assert!(registry.get("unknown").unwrap_err().to_string().contains("custom, "));
//! ```

use std::fmt;
use std::io;
use std::sync::Arc;

use gridkv_cluster::registry::{self, Component};

use super::{Endpoint, Options, tcp};

/// The layer that encrypts the streams of a transport.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encryption {
    /// The nodes encrypt with TLS if configured to (`cluster_security = tls`).
    Optional,
    /// The nodes always encrypt with TLS.
    Tls,
    /// The transport encrypts, and also authenticates the keys of both ends
    /// ([`Streams::peer_key`](super::Streams::peer_key)).
    Native,
}

type OpenFn = dyn Fn(&Options) -> io::Result<Endpoint> + Send + Sync;

/// A factory for the endpoints of one protocol. Cheap to clone.
#[derive(Clone)]
pub struct Transport {
    encryption: Encryption,
    open: Arc<OpenFn>,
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

/// Maps names to transports.
pub type Registry = registry::Registry<Transport>;

impl Component for Transport {
    const KIND: &str = "transport";

    fn register_built_in(registry: &mut Registry) {
        registry.register("tcp", Self::new(Encryption::Optional, tcp::open));
        #[cfg(feature = "tls")]
        registry.register("tls", Self::new(Encryption::Tls, tcp::open));
        #[cfg(feature = "quic")]
        registry.register("quic", Self::new(Encryption::Native, super::quic::open));
    }
}
