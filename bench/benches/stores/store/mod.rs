//! Adapters for other embedded stores, behind traits that expose only the workload's operations.
//!
//! A [`Session`] runs a group of [`Op`]s per call. If the store has transactions or batches, the
//! writes of a group are committed together.

mod fjall_store;
mod redb_store;

use std::collections::BTreeSet;
use std::hint::black_box;
use std::path::PathBuf;

use clap::ValueEnum;
use gridkv_bench::drivers::callers::{OwnedRequest, StoreClient, run_load};
use gridkv_bench::drivers::{Measurement, Preparation, Target, TargetError};
use gridkv_bench::options::{CallStyle, MeasureOptions};
use gridkv_bench::record::RequestOutcome;
use gridkv_bench::workload::{Generator, Operation, Workload};

pub(crate) use fjall_store::open as open_fjall;
pub(crate) use redb_store::open as open_redb;

pub(crate) type StoreResult<T> = Result<T, Box<dyn std::error::Error>>;

/// The point at which a write is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Durability {
    /// Once it is on disk.
    Commit,
    /// Immediately; the store keeps it in memory where possible.
    None,
}

#[derive(Clone, Debug)]
pub(crate) struct StoreOptions {
    /// An existing directory reserved for this store.
    pub(crate) directory: PathBuf,
    pub(crate) durability: Durability,
    /// Cache size for on-disk records, in bytes.
    pub(crate) cache_bytes: u64,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Op<'a> {
    Get(&'a [u8]),
    Exists(&'a [u8]),
    Set(&'a [u8], &'a [u8]),
    /// Reads a key, then writes it.
    ReadModifyWrite(&'a [u8], &'a [u8]),
    Delete(&'a [u8]),
    /// Reads the given number of keys in order, starting at the given key (inclusive).
    Scan(&'a [u8], usize),
}

impl Op<'_> {
    fn is_write(&self) -> bool {
        matches!(self, Self::Set(..) | Self::ReadModifyWrite(..) | Self::Delete(_))
    }
}

/// Receives each value that is read, without copying it.
pub(crate) type OnValue<'a> = &'a mut dyn FnMut(&[u8]);

/// An open store. It is closed when it and all its sessions are dropped.
pub(crate) trait Store {
    /// Creates a session for one thread.
    fn session(&self) -> Box<dyn Session>;

    /// Bulk-loads the keys of `count` requests by the store's fastest method.
    fn load(&self, requests: &mut Generator, count: u64) -> StoreResult<()>;
}

/// A per-thread handle to a store.
pub(crate) trait Session: Send {
    /// Runs `ops`, committing the writes as one group. Returns, for each operation, whether the
    /// key existed (always `true` for a plain write).
    fn run(&mut self, ops: &[Op<'_>], on_value: OnValue<'_>) -> StoreResult<Vec<bool>>;
}

pub(crate) type OpenFn = fn(&StoreOptions) -> StoreResult<Box<dyn Store>>;

/// Adapts a store to the benchmark's `Target` interface.
pub(crate) struct StoreTarget {
    name: &'static str,
    open: OpenFn,
    options: StoreOptions,
    workload: Workload,
    measure: MeasureOptions,
    store: Option<Box<dyn Store>>,
}

impl StoreTarget {
    /// Creates the target. The store is opened by [`Target::prepare`].
    pub(crate) fn new(
        name: &'static str,
        open: OpenFn,
        options: StoreOptions,
        workload: Workload,
        measure: MeasureOptions,
    ) -> Self {
        Self { name, open, options, workload, measure, store: None }
    }

    fn failure(&self, error: impl std::fmt::Display) -> TargetError {
        TargetError::Engine(format!("{}: {error}", self.name))
    }

    fn check_workload(&self) -> Result<(), TargetError> {
        let unsupported =
            |reason: String| Err(TargetError::Unsupported { target: self.name.to_owned(), reason });
        if self.workload.time_to_live.is_some() {
            return unsupported("it does not support expiry: omit --ttl".to_owned());
        }
        let refused = self.workload.mix.operations().find(|&it| !is_supported(it));
        let Some(operation) = refused else { return Ok(()) };
        unsupported(format!("it does not support {}", self.workload.operation_name(operation)))
    }
}

impl Target for StoreTarget {
    fn prepare(&mut self) -> Result<Preparation, TargetError> {
        self.release();
        self.check_workload()?;
        let store = (self.open)(&self.options).map_err(|error| self.failure(error))?;
        if self.measure.load {
            let count = self.workload.key_count;
            let mut requests = self.workload.load_requests(0..count);
            store.load(&mut requests, count).map_err(|error| self.failure(error))?;
        }
        self.store = Some(store);
        Ok(Preparation::default())
    }

    fn measure(&mut self) -> Result<Measurement, TargetError> {
        if self.store.is_none() {
            self.prepare()?;
        }
        let store = self.store.as_ref().expect("prepared above");
        let is_batch = self.measure.engine.calls == CallStyle::Batch;
        let new_client = |_| -> Box<dyn StoreClient> {
            Box::new(SessionClient { session: store.session(), is_batch })
        };
        let clients = (0..self.measure.threads).map(new_client).collect();
        // The store has no dedicated CPU, so callers are unpinned unless `--client-cpus` is given.
        let cpus = self.measure.client_cpus.as_ref().map_or_else(BTreeSet::new, |it| it.0.clone());
        run_load(clients, &self.workload, &self.measure, &cpus)
    }

    fn release(&mut self) {
        self.store = None;
    }
}

/// Returns true if all stores support `operation`.
fn is_supported(operation: Operation) -> bool {
    !matches!(operation, Operation::Increment | Operation::Append | Operation::Command(_))
}

struct SessionClient {
    session: Box<dyn Session>,
    is_batch: bool,
}

impl StoreClient for SessionClient {
    fn execute(&mut self, requests: &mut [OwnedRequest]) -> Vec<Result<RequestOutcome, String>> {
        let ops: Vec<Op<'_>> = requests.iter().map(to_op).collect();
        let group_len = if self.is_batch { ops.len().max(1) } else { 1 };
        let mut outcomes = Vec::with_capacity(ops.len());
        for group in ops.chunks(group_len) {
            match self.session.run(group, &mut touch) {
                Ok(hits) => {
                    outcomes.extend(hits.into_iter().map(RequestOutcome::hit_or_miss).map(Ok));
                }
                Err(error) => outcomes.extend(group.iter().map(|_| Err(error.to_string()))),
            }
        }
        outcomes
    }
}

fn to_op(request: &OwnedRequest) -> Op<'_> {
    let OwnedRequest { operation, key, value, rows, .. } = request;
    match operation {
        Operation::Get => Op::Get(key),
        Operation::Exists => Op::Exists(key),
        Operation::Set | Operation::Insert => Op::Set(key, value),
        Operation::ReadModifyWrite => Op::ReadModifyWrite(key, value),
        Operation::Delete => Op::Delete(key),
        Operation::Scan => Op::Scan(key, rows.len()),
        Operation::Increment | Operation::Append | Operation::Command(_) => {
            unreachable!("rejected when the target was prepared")
        }
    }
}

/// Touches a value, as the minimum work that a caller would do with it.
fn touch(value: &[u8]) {
    black_box(value.first().copied().unwrap_or(0) ^ value.last().copied().unwrap_or(0));
}
