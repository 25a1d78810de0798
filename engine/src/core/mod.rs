//! The decisions of one core about keys, on their way into the package `gridkv-core`.

pub(crate) mod account;
pub(crate) mod acl;
pub(crate) mod clock;
pub(crate) mod commands;
pub(crate) mod commit_queue;
pub(crate) mod disk_queue;
pub(crate) mod equivalent;
pub(crate) mod error;
pub(crate) mod forward;
pub(crate) mod glob;
pub(crate) mod job;
pub(crate) mod locks;
pub(crate) mod machine;
pub mod rdb;
pub(crate) mod replication;
pub(crate) mod replies;
pub(crate) mod reply_to;
pub(crate) mod request;
pub(crate) mod scripts;
pub(crate) mod shard;
pub(crate) mod shards;
pub(crate) mod transaction;
pub(crate) mod wait;
pub(crate) mod walk;
