//! RESP, the Redis client protocol, as a pure codec. It uses no socket or clock, and never
//! allocates based on a length that a peer merely announces.
//!
//! | side | reads | writes |
//! |---|---|---|
//! | server | [`Parser`]: requests, parsed in place | [`Reply`]: replies in RESP2 or RESP3 |
//! | client | [`ReplyScanner`], [`parse_reply`] | [`encode_command`] |
//!
//! Requests are arrays of bulk strings, or inline commands as typed into a terminal.
//!
//! # Invariants
//!
//! - Memory grows with the bytes that have arrived, never with an announced length.
//! - The result does not depend on how the byte stream is fragmented: the requests and the error
//!   are the same.
//! - A connection without a partially received request holds no memory in this module.

#[cfg(test)]
mod fuzz;
pub(crate) mod header;
pub mod inline;

pub mod arguments;
pub mod client;
pub mod error;
pub mod failure;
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
