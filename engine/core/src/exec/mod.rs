//! The executor: requests and a [`View`](crate::shard::View) in, replies and a write set out.
//!
//! - [`Command`] describes a command. Its handler is in [`crate::commands`].
//! - `requests` is the request loop, and [`scope`] runs one request of it.
//! - `task` suspends a request that cannot complete inline, and `attempt` drives a task on one shard.
//! - [`request`], [`transaction`] and [`job`] own the arguments of work that has to wait.

pub(crate) mod arguments;
pub(crate) mod attempt;
mod command;
pub mod effects;
pub mod equivalent;
pub mod events;
pub mod job;
pub mod key_use;
mod large_write;
mod per_key;
pub mod request;
pub(crate) mod requests;
pub mod scope;
pub mod statistics;
pub(crate) mod task;
pub mod transaction;

pub(crate) use self::command::Options;
pub use self::command::parse_number;
pub use self::command::{
    Command, Flag, KeyCall, KeyOp, KeySearch, KeySpec, REDIS_VERSION, ReplySink, Run, integer,
    is_keyword, option_positions, text,
};
