//! Reads of one key of any type, for commands that run as tasks.

use gridkv_cluster::ValueType;
use gridkv_core::error::Error;
use gridkv_core::job::Access;
use gridkv_core::shard::{Shard, Versioned};

use crate::api::handle::Handle;

/// Returns the record of `key`, whatever its type.
pub(super) async fn get_any(handle: &Handle, key: &[u8]) -> Result<Option<Versioned>, Error> {
    let get =
        |shard: &mut Shard, key: &[u8]| Ok(shard.read_any(shard.key(key))?.map(Versioned::from));
    handle.on_owner(Access::Read, key.to_vec(), get).await
}

/// Returns `None` if the key does not exist.
pub(super) async fn type_of(handle: &Handle, key: &[u8]) -> Result<Option<ValueType>, Error> {
    let inspect = |shard: &mut Shard, key: &[u8]| {
        Ok(shard.peek(shard.key(key))?.map(|record| record.value_type))
    };
    handle.on_owner(Access::Read, key.to_vec(), inspect).await
}
