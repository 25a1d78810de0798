//! Adapter for fjall, a log-structured merge tree with a journal and background threads for flushes
//! and compaction.
//!
//! All threads share one keyspace handle, as fjall's documentation recommends. The journal is
//! persisted explicitly: a single write is inserted and then persisted, and a group of writes is
//! committed as one batch. Both use `PersistMode::SyncData`, which is `fdatasync`, as in redb and
//! GridKV. Compression is disabled.

use fjall::config::CompressionPolicy;
use fjall::{
    CompressionType, Database, Error, Keyspace, KeyspaceCreateOptions, OwnedWriteBatch, PersistMode,
};
use gridkv_bench::workload::Generator;

use super::{Durability, OnValue, Op, Session, Store, StoreOptions};

/// Keys per batch in the load phase.
const LOAD_BATCH_SIZE: u64 = 1_000;

/// Opens the database in the options' directory.
pub(crate) fn open(options: &StoreOptions) -> Result<Box<dyn Store>, String> {
    open_here(options).map(|it| -> Box<dyn Store> { Box::new(it) }).map_err(|it| it.to_string())
}

fn open_here(options: &StoreOptions) -> Result<Shared, Error> {
    let database = Database::builder(options.directory.join("fjall"))
        .cache_size(options.cache_bytes)
        .journal_compression(CompressionType::None)
        .manual_journal_persist(true)
        .open()?;
    let plain = || {
        KeyspaceCreateOptions::default()
            .data_block_compression_policy(CompressionPolicy::all(CompressionType::None))
            .index_block_compression_policy(CompressionPolicy::all(CompressionType::None))
            .manual_journal_persist(true)
    };
    let items = database.keyspace("items", plain)?;
    let persist = match options.durability {
        Durability::Commit => Some(PersistMode::SyncData),
        Durability::None => None,
    };
    Ok(Shared { database, items, persist })
}

/// State shared by all threads.
#[derive(Clone)]
struct Shared {
    database: Database,
    items: Keyspace,
    /// The sync mode for writes, or `None` if writes are not synced.
    persist: Option<PersistMode>,
}

impl Store for Shared {
    fn session(&self) -> Box<dyn Session> {
        Box::new(self.clone())
    }

    fn load(&self, requests: &mut Generator, count: u64) -> Result<(), String> {
        self.fill(requests, count).map_err(|it| it.to_string())
    }
}

impl Session for Shared {
    fn run(&mut self, ops: &[Op<'_>], on_value: OnValue<'_>) -> Result<Vec<bool>, String> {
        let done = match ops {
            [op] if op.is_write() => self.write_one(op, on_value).map(|it| vec![it]),
            _ if ops.iter().any(Op::is_write) => self.write_all(ops, on_value),
            _ => ops.iter().map(|op| self.read(op, on_value)).collect(),
        };
        done.map_err(|it| it.to_string())
    }
}

impl Shared {
    fn fill(&self, requests: &mut Generator, count: u64) -> Result<(), Error> {
        let mut left = count;
        while left > 0 {
            let stride = left.min(LOAD_BATCH_SIZE);
            left -= stride;
            let mut batch = self.database.batch();
            for _ in 0..stride {
                let request = requests.draw();
                batch.insert(&self.items, request.key, request.value);
            }
            batch.commit()?;
        }
        self.persist.map_or(Ok(()), |mode| self.database.persist(mode))
    }

    fn write_one(&self, op: &Op<'_>, on_value: OnValue<'_>) -> Result<bool, Error> {
        let is_found = self.read_before_write(op, on_value)?;
        match *op {
            Op::Set(key, value) | Op::ReadModifyWrite(key, value) => {
                self.items.insert(key, value)?;
            }
            Op::Delete(key) => self.items.remove(key)?,
            Op::Get(_) | Op::Exists(_) | Op::Scan(..) => {
                unreachable!("expected a write operation")
            }
        }
        self.persist.map_or(Ok(()), |mode| self.database.persist(mode))?;
        Ok(is_found)
    }

    /// Runs `ops` as one batch. Reads do not see the writes of the same batch.
    fn write_all(&self, ops: &[Op<'_>], on_value: OnValue<'_>) -> Result<Vec<bool>, Error> {
        let mut batch = self.database.batch().durability(self.persist);
        let found = ops.iter().map(|op| self.add(&mut batch, op, on_value)).collect();
        batch.commit()?;
        found
    }

    fn add(
        &self,
        batch: &mut OwnedWriteBatch,
        op: &Op<'_>,
        on_value: OnValue<'_>,
    ) -> Result<bool, Error> {
        match *op {
            Op::Set(key, value) | Op::ReadModifyWrite(key, value) => {
                let is_found = self.read_before_write(op, on_value)?;
                batch.insert(&self.items, key, value);
                Ok(is_found)
            }
            Op::Delete(key) => {
                let is_found = self.read_before_write(op, on_value)?;
                batch.remove(&self.items, key);
                Ok(is_found)
            }
            Op::Get(_) | Op::Exists(_) | Op::Scan(..) => self.read(op, on_value),
        }
    }

    /// Reads the key before a write whose result depends on the old value. A delete needs this
    /// because fjall's `remove` does not report whether the key existed.
    fn read_before_write(&self, op: &Op<'_>, on_value: OnValue<'_>) -> Result<bool, Error> {
        match *op {
            Op::ReadModifyWrite(key, _) => self.read(&Op::Get(key), on_value),
            Op::Delete(key) => self.read(&Op::Exists(key), on_value),
            Op::Set(..) | Op::Get(_) | Op::Exists(_) | Op::Scan(..) => Ok(true),
        }
    }

    fn read(&self, op: &Op<'_>, on_value: OnValue<'_>) -> Result<bool, Error> {
        match *op {
            Op::Get(key) => {
                let value = self.items.get(key)?;
                value.iter().for_each(|it| on_value(it));
                Ok(value.is_some())
            }
            Op::Exists(key) => self.items.contains_key(key),
            Op::Scan(from, count) => {
                let mut is_found = false;
                for row in self.items.range(from..).take(count) {
                    on_value(&row.value()?);
                    is_found = true;
                }
                Ok(is_found)
            }
            Op::Set(..) | Op::ReadModifyWrite(..) | Op::Delete(_) => {
                unreachable!("expected a read operation")
            }
        }
    }
}
