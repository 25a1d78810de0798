//! Tests that a killed node still has all data that it reported as durable.
//!
//! | module | contents |
//! |---|---|
//! | `writer` | a client that writes until it is disconnected |
//! | [`rounds`] | repeated cycles of load, kill, restart and verification on one directory |
//!
//! # Checked properties
//!
//! - Every acknowledged write is present with its newest value, or has expired on time.
//! - A write without a reply was applied completely or not at all, and never before an earlier
//!   write to the same key.
//! - A value that a client has *read* is also present, whether or not its write was acknowledged.
//!
//! `kill -9` leaves the kernel and its page cache intact, so these tests do not show that a write
//! was synced before it was acknowledged. The simulated disk in `storage` covers that.

pub mod rounds;
mod writer;
