//! The runtime of one core: its thread, shards and clients.
//!
//! ```text
//!            +------------------ event loop iteration --------------------+
//!            |                                                            |
//!   sockets -> data ring -> sessions: parse, prefetch, execute -> replies -> data ring -> sockets
//!            |                   |            ^                           |
//!   mailbox -> calls, requests   |            |                           |
//!            |  of other cores --+-> shards --+   links -> other cores' mailboxes
//!            |                                                            |
//!            +--> timers: expiry, timeouts ---> yield to tasks, or sleep -+
//! ```
//!
//! [`state`] holds what one core owns and [`node`] what all cores share. [`event_loop`] runs a
//! core. Sessions and peer links take part through the traits in [`plugin`].
//!
//! # Invariants
//!
//! - The state of a core is owned by one thread. Other threads reach it only through a
//!   [`Message`](mailbox::Message).
//! - All decisions about keys are made by the [`Core`](gridkv_core::machine::Core) state machine.
//!   This module feeds it events and executes its outputs.
//! - A panic stops only the core on which it occurs. Its clients are disconnected, calls for its
//!   shards fail with an error that says so, and the other cores keep running.

pub(crate) mod caller;
pub(crate) mod calls;
pub(crate) mod change_logs;
pub(crate) mod closure;
pub(crate) mod data;
pub(crate) mod event_loop;
pub(crate) mod executor;
pub(crate) mod helper_thread;
#[doc(hidden)]
#[cfg(feature = "node")]
pub mod identity_files;
pub(crate) mod lifecycle;
pub(crate) mod mailbox;
pub(crate) mod node;
pub(crate) mod plugin;
pub(crate) mod routing;
#[cfg(feature = "node")]
pub(crate) mod sockets;
pub(crate) mod spin;
pub(crate) mod state;
pub(crate) mod tasks;
pub(crate) mod token_keys;
