//! RESP, the protocol of Redis clients, as a pure codec: no socket, no clock, and no allocation
//! whose size a peer only announces.
//!
//! | side | reads | writes |
//! |---|---|---|
//! | server | [`Parser`]: requests, found in place | [`Reply`]: replies in RESP2 or RESP3 |
//! | client | [`ReplyScanner`], [`parse_reply`] | [`encode_command`] |
//!
//! Requests are arrays of bulk strings, or inline commands as typed into a terminal.
//!
//! # Invariants
//!
//! - Memory grows with the bytes that have arrived, never with an announced length.
//! - The result does not depend on how a stream of bytes was cut into pieces: the same requests,
//!   and the same error.
//! - A connection with no half-received request holds no memory here.

#[cfg(test)]
mod fuzz;
mod header;
pub(crate) mod inline;

pub mod arguments;
pub mod client;
pub mod error;
pub mod limits;
pub mod parser;
pub mod reply;
pub mod value;

pub use arguments::Arguments;
pub use client::{ReplyError, ReplyKind, ReplyScanner, ScannedReply, encode_command, scan_reply};
pub use error::ProtocolError;
pub use header::peek_key;
pub use limits::{Authentication, Limits};
pub use parser::{Parser, Step};
pub use reply::{Protocol, Reply};
pub use value::{Value, parse_reply};
