//! The operations of the embedded API. Applications know a [`View`](crate::shard::View) as `Shard`.

pub mod collections;
mod hashes;
mod strings;
mod update;

pub use self::hashes::{FieldMap, ShardHash};
pub use self::update::{Current, Update};
