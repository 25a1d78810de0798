//! Detects lost batches. fjall takes the first invalid bytes of a journal for a torn write, and
//! silently discards the rest of that journal.
//!
//! Batches are numbered. Each inserts a *link* with its number into the tree `state`, and removes
//! that of its predecessor. Link 0 is never removed. A gap in the batches therefore leaves an extra
//! link, and a missing start leaves no link 0. A missing end shows in the *ledger*, a file with the
//! number of the last durable batch:
//!
//! ```text
//!   | number, 8 | its XXH3-64, 8 |
//! ```
//!
//! # Invariants
//!
//! - The ledger is written only after a sync of the journal, so a crash cannot look like a loss. It
//!   is itself synced only at shutdown, so it may lag after a power failure.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use fjall::{OwnedWriteBatch, PersistMode};
use xxhash_rust::xxh3::xxh3_64;

use super::record::{STATE_KEY, StoreState};
use super::threads::open_trees;
use super::trees::Trees;
use crate::atomic_file::{Access, replace};
use crate::backend::{DataLoss, LossPolicy};
use crate::disk::is_out_of_space;

const FILE_NAME: &str = "ledger";
const LINK_PREFIX: &[u8] = b"link";
/// This key is in the tree `state` from the discovery of a loss until it is accepted.
pub(super) const LOSS_KEY: &[u8] = b"loss";

/// Numbers the batches of a store, and records which are durable.
pub(super) struct Ledger {
    /// `None` if the disk was too full to create it.
    file: Option<File>,
    /// The number of the last batch.
    last: u64,
}

impl Ledger {
    /// Verifies that the trees have all durable batches, and sets [`LOSS_KEY`] or fails otherwise.
    pub(super) fn open(directory: &Path, trees: &Trees, policy: LossPolicy) -> fjall::Result<Self> {
        let path = directory.join(FILE_NAME);
        let recorded = match std::fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            bytes => decode(&bytes?),
        };
        let links = read_links(trees)?;
        let last = links.last().copied().max(recorded).unwrap_or(0);
        let earlier =
            trees.state.contains_key(LOSS_KEY)?.then_some("an earlier start found a loss");
        if let Some(evidence) = find_loss(&links, recorded, policy).or(earlier) {
            if policy.is_fatal {
                return Err(loss_error(directory, evidence).into());
            }
            let directory = directory.display().to_string();
            tracing::error!(directory, evidence, "acknowledged writes may have been lost");
            record_loss(trees, &links, last)?;
        }
        if recorded.is_none() {
            match replace(&path, ".tmp", Access::Default, &encode(0)) {
                Err(error) if is_out_of_space(&error.source) => {
                    return Ok(Self { file: None, last });
                }
                result => result.map_err(|error| error.source)?,
            }
        }
        Ok(Self { file: Some(File::options().write(true).open(&path)?), last })
    }

    pub(super) const fn has_file(&self) -> bool {
        self.file.is_some()
    }

    /// Gives a batch the next number.
    pub(super) fn link(&mut self, trees: &Trees, batch: &mut OwnedWriteBatch) {
        if self.last == 0 {
            batch.insert(&trees.state, link_key(0), []);
        } else {
            batch.remove(&trees.state, link_key(self.last));
        }
        self.last += 1;
        batch.insert(&trees.state, link_key(self.last), []);
    }

    /// Records that all batches are durable.
    pub(super) fn on_synced(&self) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        match file.write_all_at(&encode(self.last), 0) {
            // The previous number remains true.
            Err(error) if is_out_of_space(&error) => Ok(()),
            result => result,
        }
    }

    /// Makes all batches and the ledger durable.
    pub(super) fn close(&self, trees: &Trees) -> fjall::Result<()> {
        trees.database.persist(PersistMode::SyncAll)?;
        self.on_synced()?;
        Ok(self.file.as_ref().map_or(Ok(()), File::sync_data)?)
    }
}

/// Verifies that no tree is missing. This precedes opening them, because fjall would replace such a
/// tree with an empty one. Unless the loss is fatal, the absence of the ledger then stands for it.
pub(super) fn verify_trees(directory: &Path, policy: LossPolicy) -> fjall::Result<()> {
    if !policy.expects_ledger || Trees::are_present(directory)? {
        return Ok(());
    }
    if policy.is_fatal {
        return Err(loss_error(directory, "a tree in `keyspaces` is missing").into());
    }
    match std::fs::remove_file(directory.join(FILE_NAME)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        result => result.and_then(|()| File::open(directory)?.sync_all())?,
    }
    // The new tree receives the journal's records only when it is opened for the second time.
    open_trees(directory, 0).map(drop)
}

fn loss_error(directory: &Path, evidence: &str) -> io::Error {
    let directory = directory.display().to_string();
    io::Error::other(DataLoss { directory, evidence: evidence.to_owned() })
}

/// Describes the loss that the links and the number in the ledger show, if any.
fn find_loss(links: &[u64], recorded: Option<u64>, policy: LossPolicy) -> Option<&'static str> {
    let last = match links {
        [] => 0,
        [0, last] => *last,
        _ => return Some("an earlier journal is missing or incomplete"),
    };
    match recorded {
        Some(recorded) => (last < recorded).then_some("the journal has lost its end"),
        None => {
            policy.expects_ledger.then_some("the file `ledger` or a tree is missing or damaged")
        }
    }
}

/// Durably replaces the evidence of a loss with [`LOSS_KEY`]. The totals may include lost batches,
/// so all records are counted again.
fn record_loss(trees: &Trees, links: &[u64], last: u64) -> fjall::Result<()> {
    let mut batch = trees.database.batch();
    for link in links.iter().filter(|it| ![0, last].contains(it)) {
        batch.remove(&trees.state, link_key(*link));
    }
    if last > 0 {
        batch.insert(&trees.state, link_key(0), []);
        batch.insert(&trees.state, link_key(last), []);
    }
    let mut state: StoreState = trees.read_state()?.unwrap_or_default();
    trees.recount(&mut state)?;
    batch.insert(&trees.state, STATE_KEY, state.encode());
    batch.insert(&trees.state, LOSS_KEY, []);
    batch.durability(Some(PersistMode::SyncData)).commit()
}

fn link_key(number: u64) -> Vec<u8> {
    [LINK_PREFIX, &number.to_be_bytes()].concat()
}

/// Returns the numbers of all links, in ascending order.
fn read_links(trees: &Trees) -> fjall::Result<Vec<u64>> {
    let mut links = Vec::new();
    for guard in trees.state.prefix(LINK_PREFIX) {
        links.extend(guard.key()?.last_chunk().copied().map(u64::from_be_bytes));
    }
    Ok(links)
}

fn encode(number: u64) -> Vec<u8> {
    let bytes = number.to_be_bytes();
    [bytes, xxh3_64(&bytes).to_be_bytes()].concat()
}

fn decode(bytes: &[u8]) -> Option<u64> {
    let number = u64::from_be_bytes(*bytes.first_chunk()?);
    (bytes == encode(number)).then_some(number)
}
