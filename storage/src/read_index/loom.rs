//! Model-checks the read index with loom, over the interleavings of two threads and all values that
//! the memory model allows.

#[allow(
    clippy::duplicate_mod,
    dead_code,
    unreachable_pub,
    reason = "compiles the same source file against loom's atomics"
)]
#[path = "ring.rs"]
mod ring;

mod sync {
    pub(super) use ::loom::sync::Arc;
    pub(super) use ::loom::sync::atomic::{AtomicU64, Ordering, fence};

    pub(super) type Words = Box<[AtomicU64]>;

    pub(super) fn zeros(count: usize) -> Words {
        (0..count).map(|_| AtomicU64::new(0)).collect()
    }
}

use ::loom::sync::atomic::AtomicBool;
use gridkv_cluster::{NodeId, Timestamp, Token, ValueType, Version};

use self::ring::{Geometry, IndexReader, ReadIndex};
use self::sync::{Arc, Ordering};
use crate::backend::Record;

const TOKEN: Token = Token(7);

/// Bounds the search, whose cost grows exponentially with preemptions. A torn read needs only two:
/// one to start the reader, and one to let the writer overwrite the entry that is being copied.
const PREEMPTIONS: usize = 2;

/// Space for two of the four-word entries that [`publish`] writes.
const GEOMETRY: Geometry = Geometry { word_count: 8, bucket_count: 1, sample_count: 2 };
const START_POSITION: u64 = 0;

/// Publishes a record whose value repeats its timestamp, so that a reader can detect tearing.
fn publish(index: &mut ReadIndex, number: u64) {
    let version = Version { timestamp: Timestamp(number), node: NodeId(0) };
    let value = &number.to_le_bytes();
    let record = Record { value, version, expires_at: None, value_type: ValueType::String };
    index.publish(TOKEN, b"", Some(record));
}

fn read(reader: &IndexReader) -> Option<u64> {
    let hit = reader.find(TOKEN, b"")?;
    let number = hit.version.timestamp.0;
    assert_eq!(hit.value()?, Some(number.to_le_bytes().to_vec()), "the entry is torn");
    Some(number)
}

/// Publishes record 1 in a ring of two entries, then runs `write` concurrently with a read. A read
/// that starts after the write is acknowledged must not find record 1.
fn race(write: fn(&mut ReadIndex)) {
    let mut builder = ::loom::model::Builder::new();
    builder.preemption_bound = Some(PREEMPTIONS);
    builder.check(move || {
        let mut index = ReadIndex::new(GEOMETRY, START_POSITION);
        publish(&mut index, 1);
        let reader = index.reader();
        let acknowledged = Arc::new(AtomicBool::new(false));
        let seen = Arc::clone(&acknowledged);
        let thread = ::loom::thread::spawn(move || {
            let is_acknowledged = seen.load(Ordering::Acquire);
            assert!(read(&reader) != Some(1) || !is_acknowledged, "the read is stale");
        });
        write(&mut index);
        acknowledged.store(true, Ordering::Release);
        thread.join().unwrap();
    });
}

#[test]
fn published_entry_is_not_torn() {
    race(|index| publish(index, 2));
}

#[test]
fn overwritten_entry_is_noticed() {
    race(|index| (2..=3).for_each(|number| publish(index, number)));
}

#[test]
fn withdrawn_entry_is_not_found() {
    race(|index| index.withdraw(TOKEN));
    race(ReadIndex::withdraw_all);
}
