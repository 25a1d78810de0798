//! One core: a thread, its shards, its clients.
//!
//! ```text
//!            +--------------------------- turn ---------------------------+
//!            |                                                            |
//!   sockets -> data ring -> sessions: parse, prefetch, execute -> replies -> data ring -> sockets
//!            |                   |            ^                           |
//!   mailbox -> calls, requests   |            |                           |
//!            |  of other cores --+-> shards --+   links -> other cores' mailboxes
//!            |                                                            |
//!            +--> timers: expiry, time-outs --> yield to tasks, or sleep -+
//! ```
//!
//! [`state`] has what commands use, [`event_loop`] drives it, and [`plugin`] is the interface through which clients and
//! peers take part. [`node`] has what all cores share.
//!
//! # Invariants
//!
//! - Everything in here belongs to one thread. Other threads reach it only through a
//!   [`Message`](mailbox::Message).
//! - Decisions about keys are made by the [`Core`](gridkv_core::machine::Core). This room gives it events, and carries out its outputs.
//! - A panic ends only the core that it happened on: its clients are disconnected, calls for its
//!   shards fail with an error that says so, and the other cores go on.

pub(crate) mod build;
pub(crate) mod clock;
pub(crate) mod cpus;
pub(crate) mod data;
#[expect(unsafe_code, reason = "the kernel is handed buffers that the stores own")]
mod disk;
pub(crate) mod event_loop;
pub(crate) mod executor;
#[expect(unsafe_code, reason = "the C library is handed a function")]
pub(crate) mod fork;
pub(crate) mod host;
pub(crate) mod mailbox;
pub(crate) mod node;
pub(crate) mod plugin;
pub(crate) mod routing;
pub(crate) mod shutdown;
#[cfg(feature = "node")]
pub(crate) mod sockets;
pub(crate) mod spin;
#[cfg(not(feature = "node"))]
pub(crate) mod standalone;
pub(crate) mod startup;
pub(crate) mod state;
mod stores;
pub(crate) mod tasks;
pub(crate) mod token_keys;
