//! Detects lost batches. fjall takes the first invalid bytes of a journal for a torn write, and
//! silently discards the rest of that journal.
//!
//! Batches are numbered. Each inserts a *link* with its number into the tree `state`, and removes
//! that of its predecessor. Link 0 is never removed. A gap in the batches therefore leaves an extra
//! link, and a missing start leaves no link 0. The value of a link is a [`Stamp`]. A missing end
//! shows in the *ledger*, a file with the number of the last durable batch:
//!
//! ```text
//!   | number, 8 | its XXH3-64, 8 |
//! ```
//!
//! Each tree is flushed by itself, so the links say nothing about the other trees. About one batch
//! per second therefore also stores the [marks](super::recovery::marks) of all trees.
//!
//! # Invariants
//!
//! - The ledger is written only after a sync of the journal, so a crash cannot look like a loss. It
//!   is itself synced only at shutdown, so it may lag after a power failure.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use fjall::{OwnedWriteBatch, PersistMode};
use xxhash_rust::xxh3::xxh3_64;

use super::recovery::marks::{MARKS_KEY, encode_marks};
use super::threads::DELETION_FREE_BYTES_MIN;
use super::trees::Trees;
use crate::atomic_file::{Access, replace};
use crate::disk::is_out_of_space;
use crate::lineage::{Lineage, Stamp};

const FILE_NAME: &str = "ledger";
const LINK_PREFIX: &[u8] = b"link";
/// This key is in the tree `state` from the discovery of a loss until it is accepted.
pub(super) const LOSS_KEY: &[u8] = b"loss";
/// Minimum interval between batches that store the marks, whose cost grows with the tables.
const MARKS_INTERVAL: Duration = Duration::from_secs(1);

/// What the files of a store say about its batches.
pub(super) struct Batches {
    /// The number and the stamp of each link, in ascending order.
    links: Vec<(u64, Option<Stamp>)>,
    /// The number in the ledger, if that is readable.
    recorded: Option<u64>,
}

impl Batches {
    pub(super) fn read(directory: &Path, trees: &Trees) -> fjall::Result<Self> {
        let recorded = match std::fs::read(directory.join(FILE_NAME)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            bytes => decode(&bytes?),
        };
        let mut links = Vec::new();
        for guard in trees.state.prefix(LINK_PREFIX) {
            let (key, value) = guard.into_inner()?;
            let number = key.last_chunk().copied().map(u64::from_be_bytes);
            links.extend(number.map(|number| (number, Stamp::decode(&value))));
        }
        Ok(Self { links, recorded })
    }

    /// Returns true if another shard has written any of the batches.
    pub(super) fn are_foreign(&self, lineage: &Lineage) -> bool {
        self.links.iter().filter_map(|(_, stamp)| *stamp).any(|it| lineage.is_foreign(it.owner()))
    }

    /// Describes the loss that the links and the number in the ledger show, if any.
    pub(super) fn find_loss(&self, lineage: &Lineage) -> Option<&'static str> {
        let (last, stamp) = match self.links[..] {
            [] => (0, None),
            [(0, _), last] => last,
            _ => return Some("an earlier journal is missing or incomplete"),
        };
        let is_new = lineage.recorded().is_none();
        match self.recorded {
            Some(recorded) if last < recorded => Some("the journal has lost its end"),
            None if !is_new => Some("the file `ledger` is missing or damaged"),
            _ => stamp.map_or(!is_new, |it| lineage.is_stale(it)).then_some(Lineage::STALE),
        }
    }
}

/// Numbers the batches of a store, and records which are durable.
pub(super) struct Ledger {
    path: PathBuf,
    /// `None` if the disk was too full to create it.
    file: Option<File>,
    lineage: Lineage,
    /// The number of the last batch.
    last: u64,
    /// The stamp of the last batch of this run.
    stamp: Option<Stamp>,
    marked_at: Option<Instant>,
}

impl Ledger {
    /// Starts a run. If the store `has_loss`, durably replaces the evidence with [`LOSS_KEY`].
    pub(super) fn open(
        directory: &Path,
        trees: &Trees,
        lineage: Lineage,
        has_loss: bool,
    ) -> fjall::Result<Self> {
        let Batches { links, recorded } = Batches::read(directory, trees)?;
        let last = links.last().map(|(number, _)| *number).max(recorded).unwrap_or(0);
        let path = directory.join(FILE_NAME);
        let mut ledger = Self { path, file: None, lineage, last, stamp: None, marked_at: None };
        if has_loss {
            let mut batch = trees.database.batch();
            for (number, _) in links.iter().filter(|(number, _)| ![0, last].contains(number)) {
                batch.remove(&trees.state, link_key(*number));
            }
            if last > 0 {
                batch.insert(&trees.state, link_key(0), []);
            }
            batch.insert(&trees.state, LOSS_KEY, []);
            ledger.link(trees, &mut batch);
            batch.durability(Some(PersistMode::SyncData)).commit()?;
        }
        if recorded.is_some() {
            ledger.file = Some(File::options().write(true).open(&ledger.path)?);
        } else if let Err(error) = ledger.create_file()
            && !is_out_of_space(&error)
        {
            return Err(error.into());
        }
        ledger.write_empty_batch(trees)?;
        Ok(ledger)
    }

    fn create_file(&mut self) -> io::Result<()> {
        replace(&self.path, ".tmp", Access::Default, &encode(0)).map_err(|error| error.source)?;
        self.file = Some(File::options().write(true).open(&self.path)?);
        Ok(())
    }

    /// Creates the file again if it has been removed. Returns true in that case.
    pub(super) fn restore_file(&mut self) -> bool {
        let is_missing = self.file.is_some() && !self.path.exists();
        if is_missing && let Err(error) = self.create_file() {
            tracing::debug!(path = %self.path.display(), %error, "cannot restore the ledger");
        }
        is_missing
    }

    /// Gives a batch the next number.
    pub(super) fn link(&mut self, trees: &Trees, batch: &mut OwnedWriteBatch) {
        if self.last == 0 {
            batch.insert(&trees.state, link_key(0), []);
        } else {
            batch.remove(&trees.state, link_key(self.last));
        }
        self.last += 1;
        let stamp = self.stamp.insert(self.lineage.stamp(self.last));
        batch.insert(&trees.state, link_key(self.last), stamp.encode());
        if self.marked_at.is_none_or(|at| at.elapsed() >= MARKS_INTERVAL) {
            self.marked_at = Some(Instant::now());
            batch.insert(&trees.state, MARKS_KEY, encode_marks(trees));
        }
    }

    /// Makes a new stamp and the marks durable. On a full disk, only syncs the earlier batches,
    /// because fjall does not survive a failed write.
    fn write_empty_batch(&mut self, trees: &Trees) -> fjall::Result<()> {
        if trees.free_bytes() >= DELETION_FREE_BYTES_MIN {
            let mut batch = trees.database.batch();
            self.marked_at = None;
            self.link(trees, &mut batch);
            batch.commit()?;
        }
        trees.database.persist(PersistMode::SyncAll)?;
        Ok(self.on_synced()?)
    }

    /// Records that all batches are durable.
    pub(super) fn on_synced(&self) -> io::Result<()> {
        let (Some(file), Some(stamp)) = (&self.file, self.stamp) else { return Ok(()) };
        self.lineage.on_durable(stamp);
        match file.write_all_at(&encode(self.last), 0) {
            // The previous number remains true.
            Err(error) if is_out_of_space(&error) => Ok(()),
            result => result,
        }
    }

    /// Makes all batches and the ledger durable.
    pub(super) fn close(&mut self, trees: &Trees) -> fjall::Result<()> {
        self.write_empty_batch(trees)?;
        Ok(self.file.as_ref().map_or(Ok(()), File::sync_data)?)
    }
}

fn link_key(number: u64) -> Vec<u8> {
    [LINK_PREFIX, &number.to_be_bytes()].concat()
}

fn encode(number: u64) -> Vec<u8> {
    let bytes = number.to_be_bytes();
    [bytes, xxh3_64(&bytes).to_be_bytes()].concat()
}

fn decode(bytes: &[u8]) -> Option<u64> {
    let number = u64::from_be_bytes(*bytes.first_chunk()?);
    (bytes == encode(number)).then_some(number)
}
