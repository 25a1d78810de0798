//! Sockets and protocols: how bytes move.
//!
//! - [`ring`]: the *data ring*, one io_uring per core that owns the core's sockets
//! - [`transport`]: streams and datagrams between nodes, by TCP or otherwise
//! - [`free_address`]: for programs that must know their port before they start
//! - `tls`: the layer between a socket and its user that encrypts
//!
//! This crate knows nothing about keys, and runs no loop of its own: the core that owns a ring
//! drives it.

#![deny(unsafe_code)]

mod free_address;
pub mod ring;
#[cfg(feature = "tls")]
pub mod tls;
#[cfg(feature = "transport")]
pub mod transport;

pub use self::free_address::free_address;
