//! Admits writes to a store that may be out of memory or disk space.
//!
//! A full store must still serve the commands that empty it, and some of them first add a little:
//! `XREADGROUP` records pending entries, and a worker's script moves a job to a list of active ones.
//! As in Valkey, admission therefore depends on the command, and not only on its growth.

use gridkv_cluster::model::edits::Edits;
use gridkv_cluster::model::token::hidden::is_lane;
use gridkv_cluster::{Mutation, Token};
use gridkv_storage::backend::{LentEdits, Reservation};
use gridkv_storage::{Error as StoreError, Storage};

use super::Store;
use super::view::write_set::KeyWrite;
use crate::error::{Error, Result};

/// Determines whether a write may use the store's reserve.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Role {
    Producer,
    /// See [`gridkv_storage::Records::admit_consumer`].
    Consumer,
    /// See [`gridkv_storage::Records::admit_move`].
    Mover,
}

impl Role {
    /// Returns the role of writes that commit together.
    pub(crate) fn of_all(roles: impl Iterator<Item = Self>) -> Self {
        roles.min().unwrap_or(Self::Consumer)
    }
}

impl Store {
    /// Applies admitted mutations atomically: after a crash, either all or none are present.
    pub(crate) fn apply_all(&mut self, mutations: &[(Token, Mutation<'_>)]) {
        self.apply_edited(mutations, &[], LentEdits::default());
    }

    /// Like [`Self::apply_all`], for mutations that end with those of the `writes` of this shard.
    pub(crate) fn apply_writes(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        writes: &[KeyWrite],
    ) {
        if writes.iter().all(|it| it.edits.is_none()) {
            return self.apply_all(mutations);
        }
        let own = writes.iter().rev().filter(|it| self.shard.range.contains(it.token));
        let mut edits = vec![None; mutations.len()];
        edits.iter_mut().rev().zip(own).for_each(|(edits, write)| *edits = write.edits.as_ref());
        self.apply_edited(mutations, &edits, LentEdits::default());
    }

    /// Like [`Self::apply_all`]. See [`gridkv_storage::replica::ReplicaStore::apply_all`] for the other arguments.
    pub(crate) fn apply_edited(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        edits: &[Option<&Edits>],
        lent: LentEdits<'_>,
    ) {
        if !mutations.is_empty() {
            self.shard.replica.apply_all(mutations, edits, lent, self.shard.now);
            self.on_write();
        }
    }

    /// Admits and applies mutations.
    pub(crate) fn commit(&mut self, mutations: &[(Token, Mutation<'_>)], role: Role) -> Result<()> {
        self.admit(mutations, role).map(|()| self.apply_all(mutations))
    }

    pub(super) fn admit_to_store(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        role: Role,
    ) -> Result<(), StoreError> {
        let now = self.shard.now;
        let admitted = self.admit_with(mutations, role, |store, role| match role {
            Role::Producer => store.admit(mutations, now),
            Role::Consumer | Role::Mover => store.admit_consumer(mutations, now),
        });
        match admitted {
            Err(StoreError::OutOfMemory { .. } | StoreError::DiskFull) if role == Role::Mover => {
                self.shard.replica.store_mut().admit_move(mutations, now)
            }
            _ => admitted,
        }
    }

    /// Borrows memory for mutations, and calls `admit`. A consumer uses the reserve only if it has to.
    fn admit_with<T>(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        role: Role,
        admit: impl Fn(&mut dyn Storage, Role) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let (lease, store) = self.shard.replica.lease_mut();
        let mutations = mutations.iter().map(|(_, mutation)| mutation);
        match lease.write(store, mutations, 0, |store| admit(store, Role::Producer)) {
            Err(StoreError::OutOfMemory { .. } | StoreError::DiskFull)
                if role >= Role::Consumer =>
            {
                admit(store, Role::Consumer)
            }
            admitted => admitted,
        }
    }

    /// Makes a write of values wait while other shards free the memory that belongs to this one.
    #[inline]
    pub(super) fn await_lent_memory<'a, 'm: 'a>(
        &mut self,
        mut mutations: impl Iterator<Item = &'a Mutation<'m>>,
    ) -> Result<()> {
        if self.shard.replica.lease().is_owed()
            && !self.is_blocking
            && mutations.any(|it| it.value.is_some() && !is_lane(it.key))
        {
            gridkv_cluster::probe!(true, "a write waits for lent memory");
            return Err(self.wait_for_capacity());
        }
        Ok(())
    }

    /// Checks that mutations can be applied now. Fails like [`Self::apply`].
    pub(crate) fn admit(&mut self, mutations: &[(Token, Mutation<'_>)], role: Role) -> Result<()> {
        if mutations.is_empty() {
            return Ok(());
        }
        self.shard.check_writable()?;
        self.await_lent_memory(mutations.iter().map(|(_, mutation)| mutation))?;
        let admitted = self.admit_to_store(mutations, role);
        self.on_admission(admitted, mutations.len())
    }

    fn on_admission<T>(&mut self, admitted: Result<T, StoreError>, count: usize) -> Result<T> {
        admitted.map_err(|error| match error {
            // Each value was checked when it was written.
            StoreError::TooLarge { value_bytes, .. } if count > 1 => {
                Error::TransactionTooLarge { bytes: value_bytes }.into()
            }
            error => self.on_store_error(error),
        })
    }

    /// Like [`Self::admit`], for mutations that are applied later, after [`Self::admit_reserved`].
    pub(crate) fn reserve(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        role: Role,
    ) -> Result<Reservation> {
        if mutations.is_empty() {
            return Ok(Reservation::default());
        }
        self.shard.check_writable()?;
        self.await_lent_memory(mutations.iter().map(|(_, mutation)| mutation))?;
        let now = self.shard.now;
        let reserved = self.admit_with(mutations, role, |store, role| {
            store.reserve(mutations, role == Role::Consumer, now)
        });
        self.on_admission(reserved, mutations.len())
    }

    /// Admits mutations that have a reservation. They may have to wait, but fail only if the log has.
    pub(crate) fn admit_reserved(&mut self, mutations: &[(Token, Mutation<'_>)]) -> Result<()> {
        if mutations.is_empty() {
            return Ok(());
        }
        let admitted = self.shard.replica.store_mut().admit_reserved(mutations, self.shard.now);
        self.on_admission(admitted, mutations.len())
    }
}
