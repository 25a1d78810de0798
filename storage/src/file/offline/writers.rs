//! Fills the shards of a new directory, each on a thread of its own.

use crossbeam_channel::{Receiver, Sender};
use gridkv_cluster::model::archive::{List, Packed as _};
use gridkv_cluster::model::token::hidden::is_lane;
use gridkv_cluster::{Instant, Mutation, ShardRange, WallTime};

use super::restore::Sink;
use super::{OfflineError, RestoreStats, RestoreTarget, file_options, open_disk, options};
use crate::backend::{Error, Keyspace as _, Log as _, LossPolicy, Records as _, Stats};
use crate::directory::Directory;
use crate::disk::{DirectDisk, Disk as _, SyncMethod};
use crate::file::FileStorage;

/// Records are sent in batches of about this size, which is well below that of a commit.
const BATCH_BYTES: usize = 128 << 10;
/// The number of batches that may wait for each writer.
const QUEUE_LEN: usize = 16;

/// The queues of the writers.
pub(super) struct Writers<'a> {
    to: &'a Directory,
    queues: Vec<Sender<Vec<u8>>>,
}

impl Writers<'_> {
    /// Writes the records that `read` passes to its sink, except the markers of transactions.
    pub(super) fn with_sink<T>(
        &self,
        read: impl FnOnce(Sink<'_>) -> Result<T, OfflineError>,
    ) -> Result<T, OfflineError> {
        let (token_key, mut batches) = (self.to.token_key(), vec![Vec::new(); self.queues.len()]);
        let result = read(&mut |record| {
            let shard =
                ShardRange::owner(token_key.slot(record.key).first(), self.to.shard_count()).0;
            let batch = &mut batches[usize::from(shard)];
            if !is_lane(record.key) {
                record.pack(batch);
            }
            if batch.len() < BATCH_BYTES { Ok(()) } else { self.send(shard, std::mem::take(batch)) }
        })?;
        (0..).zip(batches).try_for_each(|(shard, batch)| self.send(shard, batch))?;
        Ok(result)
    }

    fn send(&self, shard: u16, batch: Vec<u8>) -> Result<(), OfflineError> {
        // The writer reports why it has stopped.
        self.queues[usize::from(shard)].send(batch).map_err(|_| OfflineError::Write {
            directory: self.to.shard_path(shard).display().to_string(),
            source: Error::LogFailed,
        })
    }
}

/// Makes durable in the target what `produce` writes, and adds the number and the size of the keys to its result.
pub(super) fn write_shards(
    RestoreTarget { directory: to, method, now }: RestoreTarget<'_>,
    produce: impl FnOnce(&Writers<'_>) -> Result<RestoreStats, OfflineError>,
) -> Result<RestoreStats, OfflineError> {
    let restored = std::thread::scope(|scope| {
        let start = |index| {
            let (queue, batches) = crossbeam_channel::bounded(QUEUE_LEN);
            (queue, scope.spawn(move || TargetShard::open(to, index, method)?.fill(&batches, now)))
        };
        let (queues, threads): (_, Vec<_>) = (0..to.shard_count()).map(start).unzip();
        let produced = produce(&Writers { to, queues });
        let mut written = RestoreStats::default();
        for thread in threads {
            written.add(&thread.join().expect("writing a shard does not panic")?);
        }
        written.add(&produced?);
        Ok::<_, OfflineError>(written)
    })?;
    to.record_progress()?;
    Ok(restored)
}

/// A shard that is being filled.
struct TargetShard {
    store: FileStorage<DirectDisk>,
}

impl TargetShard {
    fn open(to: &Directory, index: u16, method: SyncMethod) -> Result<Self, OfflineError> {
        let path = to.shard_path(index);
        let disk = open_disk(&path, method)?;
        let options = options(to, index);
        let policy = LossPolicy { lineage: to.lineage(index), is_fatal: true };
        FileStorage::open_with(disk, file_options(to, &path), &options, WallTime::EPOCH, policy)
            .map(|(store, _)| Self { store })
            .map_err(|source| OfflineError::Open { directory: path.display().to_string(), source })
    }

    fn write_error(&self, source: Error) -> OfflineError {
        OfflineError::Write { directory: self.store.directory.clone(), source }
    }

    /// Applies the records of all batches, and closes the store.
    fn fill(
        mut self,
        batches: &Receiver<Vec<u8>>,
        now: WallTime,
    ) -> Result<RestoreStats, OfflineError> {
        for batch in batches {
            for record in List::<Mutation<'_>>::new(&batch).iter() {
                let token = self.store.token_key.token(record.key);
                while let Err(error) = self.store.apply(token, &record, WallTime::EPOCH) {
                    let Error::Busy(_) = error else { return Err(self.write_error(error)) };
                    self.wait();
                }
            }
            self.store.tick(Instant::ZERO);
        }
        let Stats { key_count, payload_bytes, .. } = self.store.stats();
        let mut written = RestoreStats { key_count, payload_bytes, ..RestoreStats::default() };
        self.store.index.scan(0, u64::MAX, usize::MAX, &mut |_, meta| {
            let is_key = !meta.is_tombstone && !meta.is_hidden;
            written.expired_count += u64::from(is_key && !meta.is_live(now));
        });
        self.close().map(|()| written)
    }

    fn wait(&mut self) {
        self.store.tick(Instant::ZERO);
        // Ignore the error: if no operation is in flight, space is already available.
        let _ = self.store.log.disk.wait();
        self.store.tick(Instant::ZERO);
        while self.store.poll_ready().is_some() {}
    }

    fn close(&mut self) -> Result<(), OfflineError> {
        self.store.close();
        if self.store.has_failed() {
            return Err(self.write_error(Error::LogFailed));
        }
        // A WAL that is out of space has not failed, but its last records are still unwritten.
        let is_durable = self.store.durable() >= self.store.appended();
        if is_durable { Ok(()) } else { Err(self.write_error(Error::DiskFull)) }
    }
}
