//! Model-checks the ring with loom, over all interleavings of two threads and all values that the
//! memory model allows.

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
}

use ::loom::model::Builder;
use ::loom::thread;
use rkyv::util::AlignedVec;

use self::ring::{Read, Sequence, SyncLog, SyncReader};

/// Maximum number of preemptions per thread. Higher bounds find no further bugs and take much
/// longer.
const PREEMPTIONS: usize = 3;

fn check(case: impl Fn() + Send + Sync + 'static) {
    let mut builder = Builder::new();
    builder.preemption_bound = Some(PREEMPTIONS);
    builder.check(case);
}

/// Returns the contents of entry `sequence`: `word_count` identical words.
fn entry(sequence: u64, word_count: usize) -> Vec<u8> {
    (100 + sequence).to_ne_bytes().repeat(word_count)
}

fn push(log: &mut SyncLog, word_count: usize) {
    let next = log.next();
    assert_eq!(log.push(&entry(next.0, word_count)), next);
}

/// Reads `count` times, starting at `from`. Every entry must be intact, and every overrun must move
/// forward.
fn read_entries(reader: &SyncReader, from: u64, count: usize, word_count: usize) -> Sequence {
    let mut from = Sequence(from);
    let mut bytes = AlignedVec::new();
    for _ in 0..count {
        match reader.read(from, &mut bytes) {
            Read::Entry { sequence, next } => {
                assert_eq!((sequence, next), (from, from.next()));
                assert_eq!(&bytes[..], entry(sequence.0, word_count));
                from = next;
            }
            Read::End => {}
            Read::Overrun { oldest } => {
                assert!(oldest > from);
                from = oldest;
            }
        }
    }
    from
}

/// A ring that receives `before` entries, and then `during` more concurrently with a reader.
struct Race {
    word_count: usize,
    slot_count: usize,
    entry_words: usize,
    before: usize,
    during: usize,
}

fn race(Race { word_count, slot_count, entry_words, before, during }: Race) {
    check(move || {
        let mut log = SyncLog::new(word_count, slot_count);
        (0..before).for_each(|_| push(&mut log, entry_words));
        let reader = log.reader();
        let from = log.oldest().0;
        let writer = thread::spawn(move || {
            (0..during).for_each(|_| push(&mut log, entry_words));
            log
        });
        read_entries(&reader, from, 2, entry_words);
        let log = writer.join().unwrap();
        // Once the writer has finished, all remaining entries can be read.
        let end = read_entries(&reader, log.oldest().0, word_count + 1, entry_words);
        assert_eq!(end, log.next());
    });
}

#[test]
fn published_entry_is_not_torn() {
    race(Race { word_count: 16, slot_count: 8, entry_words: 2, before: 0, during: 2 });
}

#[test]
#[ignore = "slow"]
fn overwritten_words_are_detected() {
    race(Race { word_count: 8, slot_count: 16, entry_words: 2, before: 4, during: 2 });
    race(Race { word_count: 4, slot_count: 16, entry_words: 1, before: 4, during: 3 });
}

#[test]
#[ignore = "slow"]
fn overwritten_index_slot_is_detected() {
    race(Race { word_count: 32, slot_count: 2, entry_words: 2, before: 1, during: 2 });
    race(Race { word_count: 32, slot_count: 4, entry_words: 2, before: 3, during: 3 });
}

#[test]
#[ignore = "slow"]
fn two_readers_do_not_disturb_each_other() {
    check(|| {
        let mut log = SyncLog::new(8, 8);
        (0..4).for_each(|_| push(&mut log, 2));
        let reader = log.reader();
        let other = reader.clone();
        let reading = thread::spawn(move || read_entries(&other, 1, 1, 2));
        let writing = thread::spawn(move || push(&mut log, 2));
        read_entries(&reader, 1, 1, 2);
        reading.join().unwrap();
        writing.join().unwrap();
    });
}
