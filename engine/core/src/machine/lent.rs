//! Lends a core's shards to the application's own tasks while the core is suspended.

use gridkv_cluster::Token;

use super::Core;
use super::disk_queue::DiskQueue;
use super::requests::must_wait;
use crate::exec::job::Access;
use crate::shard::View;
use crate::transaction::locks::Locks;

/// The shards of a core, with the state that determines whether work on a key must wait. Empty
/// while nothing is lent.
#[derive(Default)]
pub struct LentShards {
    shards: Vec<View>,
    disk_queue: DiskQueue,
    locks: Locks,
    is_replicated: bool,
}

impl LentShards {
    /// Returns the shard that owns `token`, if it is one of these shards.
    #[inline]
    pub fn shard_of(&mut self, token: Token) -> Option<&mut View> {
        self.shards.iter_mut().find(|shard| shard.range().contains(token))
    }

    /// Returns true if the core would run this work immediately. See [`Core::try_run`].
    #[inline]
    pub fn can_run_now(&self, token: Token, access: Access) -> bool {
        let awaits_admission = access == Access::Any && !self.locks.is_idle();
        !(self.is_replicated
            || awaits_admission
            || must_wait(&self.disk_queue, &self.locks, token, access))
    }
}

impl Core {
    /// Lends the shards or takes them back. The core must not be called in between.
    pub fn swap_lent(&mut self, lent: &mut LentShards) {
        std::mem::swap(self.shards.as_vec_mut(), &mut lent.shards);
        std::mem::swap(&mut self.disk_queue, &mut lent.disk_queue);
        std::mem::swap(&mut self.locks, &mut lent.locks);
        lent.is_replicated = self.replication.is_some();
    }
}
