//! Adapter for fjall, a log-structured merge tree with a journal and background threads for flushes
//! and compaction.
//!
//! All threads share one keyspace handle, as fjall's documentation recommends. The journal is
//! persisted explicitly: a single write is inserted and then persisted, and a group of writes is
//! committed as one batch. Both use `PersistMode::SyncData`, which is `fdatasync`, as in redb and
//! GridKV. Compression is disabled.

use fjall::config::CompressionPolicy;
use fjall::{CompressionType, Database, Error, Keyspace, KeyspaceCreateOptions, PersistMode};
use gridkv_bench::workload::Generator;

use super::{Durability, OnValue, Op, Session, Store, StoreOptions, StoreResult};

/// Keys per batch in the load phase.
const LOAD_BATCH_SIZE: u64 = 1_000;

pub(crate) fn open(options: &StoreOptions) -> StoreResult<Box<dyn Store>> {
    let database = Database::builder(options.directory.join("fjall"))
        .cache_size(options.cache_bytes)
        .journal_compression(CompressionType::None)
        .manual_journal_persist(true)
        .open()?;
    let uncompressed = || {
        KeyspaceCreateOptions::default()
            .data_block_compression_policy(CompressionPolicy::all(CompressionType::None))
            .index_block_compression_policy(CompressionPolicy::all(CompressionType::None))
            .manual_journal_persist(true)
    };
    let items = database.keyspace("items", uncompressed)?;
    let persist = match options.durability {
        Durability::Commit => Some(PersistMode::SyncData),
        Durability::None => None,
    };
    Ok(Box::new(FjallStore { database, items, persist }))
}

#[derive(Clone)]
struct FjallStore {
    database: Database,
    items: Keyspace,
    /// The sync mode for writes, or `None` if writes are not synced.
    persist: Option<PersistMode>,
}

impl Store for FjallStore {
    fn session(&self) -> Box<dyn Session> {
        Box::new(self.clone())
    }

    fn load(&self, requests: &mut Generator, count: u64) -> StoreResult<()> {
        for start in (0..count).step_by(LOAD_BATCH_SIZE as usize) {
            let mut batch = self.database.batch();
            for _ in start..count.min(start + LOAD_BATCH_SIZE) {
                let request = requests.next_request();
                batch.insert(&self.items, request.key, request.value);
            }
            batch.commit()?;
        }
        Ok(self.sync()?)
    }
}

impl Session for FjallStore {
    fn run(&mut self, ops: &[Op<'_>], on_value: OnValue<'_>) -> StoreResult<Vec<bool>> {
        let found = match ops {
            [op] if op.is_write() => self.write_one(op, on_value).map(|it| vec![it]),
            _ if ops.iter().any(Op::is_write) => self.write_batch(ops, on_value),
            _ => ops.iter().map(|op| self.read(op, on_value)).collect(),
        };
        Ok(found?)
    }
}

impl FjallStore {
    fn sync(&self) -> Result<(), Error> {
        self.persist.map_or(Ok(()), |mode| self.database.persist(mode))
    }

    fn write_one(&self, op: &Op<'_>, on_value: OnValue<'_>) -> Result<bool, Error> {
        let is_found = self.read(op, on_value)?;
        match *op {
            Op::Set(key, value) | Op::ReadModifyWrite(key, value) => {
                self.items.insert(key, value)?;
            }
            Op::Delete(key) => self.items.remove(key)?,
            Op::Get(_) | Op::Exists(_) | Op::Scan(..) => {}
        }
        self.sync()?;
        Ok(is_found)
    }

    /// Runs `ops` as one batch. Reads do not see the writes of the same batch.
    fn write_batch(&self, ops: &[Op<'_>], on_value: OnValue<'_>) -> Result<Vec<bool>, Error> {
        let mut batch = self.database.batch().durability(self.persist);
        let mut found = Vec::with_capacity(ops.len());
        for op in ops {
            found.push(self.read(op, on_value)?);
            match *op {
                Op::Set(key, value) | Op::ReadModifyWrite(key, value) => {
                    batch.insert(&self.items, key, value);
                }
                Op::Delete(key) => batch.remove(&self.items, key),
                Op::Get(_) | Op::Exists(_) | Op::Scan(..) => {}
            }
        }
        batch.commit()?;
        Ok(found)
    }

    /// Runs the read part of `op`. A delete has one because fjall's `remove` does not report
    /// whether the key existed.
    fn read(&self, op: &Op<'_>, on_value: OnValue<'_>) -> Result<bool, Error> {
        match *op {
            Op::Get(key) | Op::ReadModifyWrite(key, _) => {
                let value = self.items.get(key)?;
                value.iter().for_each(|it| on_value(it));
                Ok(value.is_some())
            }
            Op::Exists(key) | Op::Delete(key) => self.items.contains_key(key),
            Op::Scan(from, count) => {
                let mut is_found = false;
                for row in self.items.range(from..).take(count) {
                    on_value(&row.value()?);
                    is_found = true;
                }
                Ok(is_found)
            }
            Op::Set(..) => Ok(true),
        }
    }
}
