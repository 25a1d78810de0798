//! Adapter for redb, a single-writer copy-on-write B+ tree.
//!
//! Each call that writes runs in its own write transaction, which blocks other writers. Each reader
//! caches a view (a read transaction with the table open) until the next commit. A read therefore
//! costs only the tree lookup and still sees every acknowledged write.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use gridkv_bench::workload::Generator;
use redb::backends::InMemoryBackend;
use redb::{
    Builder, Database, Durability as RedbDurability, Error, ReadOnlyTable, ReadableDatabase,
    ReadableTable, Table, TableDefinition, WriteTransaction,
};

use super::{Durability, OnValue, Op, Session, Store, StoreOptions, StoreResult};

type Bytes = &'static [u8];

const TABLE: TableDefinition<'static, Bytes, Bytes> = TableDefinition::new("items");

/// Keys per transaction in the load phase.
const LOAD_BATCH_SIZE: u64 = 100_000;

/// Opens the database in the options' directory, or in memory for `Durability::None`.
pub(crate) fn open(options: &StoreOptions) -> StoreResult<Box<dyn Store>> {
    let mut builder = Builder::new();
    builder.set_cache_size(usize::try_from(options.cache_bytes).unwrap_or(usize::MAX));
    let (database, durability) = match options.durability {
        Durability::Commit => {
            (builder.create(options.directory.join("redb"))?, RedbDurability::Immediate)
        }
        Durability::None => {
            (builder.create_with_backend(InMemoryBackend::new())?, RedbDurability::None)
        }
    };
    let store = RedbStore { database: Arc::new(database), durability, commits: Arc::default() };
    // Create the table: opening a table for reading fails if it was never opened for writing.
    store.write(|_| Ok(()))?;
    Ok(Box::new(store))
}

#[derive(Clone)]
struct RedbStore {
    database: Arc<Database>,
    durability: RedbDurability,
    /// The commit counter. A view taken at a different count is stale.
    commits: Arc<AtomicU64>,
}

impl RedbStore {
    fn write<T>(
        &self,
        work: impl FnOnce(&mut Table<'_, Bytes, Bytes>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut transaction: WriteTransaction = self.database.begin_write()?;
        transaction.set_durability(self.durability)?;
        let result = work(&mut transaction.open_table(TABLE)?)?;
        transaction.commit()?;
        self.commits.fetch_add(1, Ordering::Release);
        Ok(result)
    }
}

impl Store for RedbStore {
    fn session(&self) -> Box<dyn Session> {
        Box::new(RedbSession { store: self.clone(), view: None })
    }

    fn load(&self, requests: &mut Generator, count: u64) -> StoreResult<()> {
        for start in (0..count).step_by(LOAD_BATCH_SIZE as usize) {
            self.write(|table| {
                for _ in start..count.min(start + LOAD_BATCH_SIZE) {
                    let request = requests.next_request();
                    table.insert(request.key, request.value)?;
                }
                Ok(())
            })?;
        }
        Ok(())
    }
}

struct RedbSession {
    store: RedbStore,
    view: Option<View>,
}

struct View {
    table: ReadOnlyTable<Bytes, Bytes>,
    /// The commit count from before the view was taken.
    commits: u64,
}

impl RedbSession {
    fn view(&mut self) -> Result<&ReadOnlyTable<Bytes, Bytes>, Error> {
        let commits = self.store.commits.load(Ordering::Acquire);
        if self.view.as_ref().is_none_or(|view| view.commits != commits) {
            self.view = None;
            let table = self.store.database.begin_read()?.open_table(TABLE)?;
            self.view = Some(View { table, commits });
        }
        Ok(&self.view.as_ref().expect("the view was just refreshed").table)
    }
}

impl Session for RedbSession {
    fn run(&mut self, ops: &[Op<'_>], on_value: OnValue<'_>) -> StoreResult<Vec<bool>> {
        let result: Result<Vec<bool>, Error> = if ops.iter().any(Op::is_write) {
            // A stale view would prevent page reuse.
            self.view = None;
            self.store.write(|table| ops.iter().map(|op| write(table, op, on_value)).collect())
        } else {
            self.view().and_then(|table| ops.iter().map(|op| read(table, op, on_value)).collect())
        };
        Ok(result?)
    }
}

fn write(
    table: &mut Table<'_, Bytes, Bytes>,
    op: &Op<'_>,
    on_value: OnValue<'_>,
) -> Result<bool, Error> {
    match *op {
        Op::Set(key, value) => {
            table.insert(key, value)?;
            Ok(true)
        }
        Op::ReadModifyWrite(key, value) => {
            let is_found = read(table, &Op::Get(key), on_value)?;
            table.insert(key, value)?;
            Ok(is_found)
        }
        Op::Delete(key) => Ok(table.remove(key)?.is_some()),
        Op::Get(_) | Op::Exists(_) | Op::Scan(..) => read(table, op, on_value),
    }
}

fn read(
    table: &impl ReadableTable<Bytes, Bytes>,
    op: &Op<'_>,
    on_value: OnValue<'_>,
) -> Result<bool, Error> {
    match *op {
        Op::Get(key) => {
            let value = table.get(key)?;
            value.iter().for_each(|it| on_value(it.value()));
            Ok(value.is_some())
        }
        Op::Exists(key) => Ok(table.get(key)?.is_some()),
        Op::Scan(from, count) => {
            let mut is_found = false;
            for row in table.range(from..)?.take(count) {
                on_value(row?.1.value());
                is_found = true;
            }
            Ok(is_found)
        }
        Op::Set(..) | Op::ReadModifyWrite(..) | Op::Delete(_) => {
            unreachable!("expected a read operation")
        }
    }
}
