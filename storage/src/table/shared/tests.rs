use std::rc::Rc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};

use fastrand::Rng;
use gridkv_cluster::model::token::SLOT_COUNT;
use gridkv_cluster::{NodeId, ShardRange, Timestamp};

use crate::backend::parts::*;
use crate::shared::SharedReader;
use crate::{Durability, MemoryStorage, Options, Tombstones};

const NOW: WallTime = WallTime::from_millis(1_000);

/// Chooses a size that Miri can handle in minutes (`cargo xtask miri`).
const fn scaled<T: Copy>(native: T, interpreted: T) -> T {
    if cfg!(miri) { interpreted } else { native }
}

struct Writer {
    store: MemoryStorage,
    gate: Rc<ReadGate>,
    token_key: TokenKey,
    version: Version,
}

impl Writer {
    fn open() -> (Self, SharedReader) {
        let token_key = TokenKey::new([7; TokenKey::BYTES]);
        let mut store = MemoryStorage::new(&Options {
            range: ShardRange::WHOLE,
            token_key: token_key.clone(),
            disk: None,
            memory_bytes_max: None,
            eviction: Eviction::Refuse,
            tombstones: Tombstones::Drop,
            seed: 1,
        });
        let gate = Rc::new(ReadGate::new(Durability::Commit));
        // The table alone must be linearizable.
        gate.set_single_write(true);
        let reader = SharedReader::new(&gate, store.share_reads(Rc::clone(&gate)).unwrap());
        (Self { store, gate, token_key, version: Version::ZERO }, reader)
    }

    fn write(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.version =
            Version { timestamp: Timestamp(self.version.timestamp.0 + 1), node: NodeId(0) };
        let mutation = Mutation::new(key, value, self.version);
        while self.store.apply(self.token_key.token(key), &mutation, NOW).is_err() {
            // A ticket that outlived this write could evict the key of the next one.
            while self.store.poll_ready().is_none() {
                self.store.tick(Instant::ZERO);
            }
        }
    }

    fn fill(&mut self, numbers: std::ops::Range<u32>, value: Option<&[u8]>) {
        numbers.for_each(|number| self.write(&number.to_le_bytes(), value));
    }

    fn settle(&mut self) {
        for _ in 0..200 {
            self.store.collect_expired(256, NOW);
            self.store.tick(Instant::ZERO);
        }
    }
}

#[test]
fn stalled_reader_keeps_its_record() {
    let changes: [fn(&mut Writer); 4] = [
        |it| it.write(b"last", Some(&[2; 100])),
        |it| it.write(b"last", None),
        |it| it.store.clear(it.version).unwrap(),
        // Only compaction, which moves the last item.
        |_| {},
    ];
    for change in changes {
        let (mut writer, reader) = Writer::open();
        writer.fill(0..2_000, Some(&[0; 100]));
        writer.write(b"last", Some(&[1; 100]));
        let token = writer.token_key.token(b"last");
        // The holes appear only after the second reader has started.
        let writer = std::cell::RefCell::new(writer);
        reader.read(token, b"last", || NOW, |_| writer.borrow_mut().fill(0..1_500, None));
        let stall = |record: Option<&Record<'_>>| {
            let mut writer = writer.borrow_mut();
            change(&mut writer);
            writer.settle();
            writer.fill(0..3_000, Some(&[3; 100]));
            assert!(writer.store.stats().retired_bytes > 0);
            record.unwrap().value == [1; 100]
        };
        assert_eq!(reader.read(token, b"last", || NOW, stall), Some(true));
        let mut writer = writer.into_inner();
        writer.settle();
        assert_eq!((writer.store.stats().retired_bytes, writer.store.next_tick_at()), (0, None));
        drop(writer);
        assert_eq!(reader.read(token, b"last", || NOW, |_| ()), None);
    }
}

#[test]
fn moved_items_stay_intact_for_readers() {
    /// Stalls readers around the cell at which compaction ends, and then adds records.
    fn stall(writer: &std::cell::RefCell<Writer>, reader: &SharedReader, number: u32) {
        if number == 1_700 {
            writer.borrow_mut().settle();
            return writer.borrow_mut().fill(2_000..3_000, Some(&[2; 100]));
        }
        let key = number.to_le_bytes();
        let token = writer.borrow().token_key.token(&key);
        let is_intact = |record: Option<&Record<'_>>| {
            stall(writer, reader, number + 4);
            record.unwrap().value == [1; 100]
        };
        assert_eq!(reader.read(token, &key, || NOW, is_intact), Some(true));
    }
    let (mut writer, reader) = Writer::open();
    writer.fill(0..2_000, Some(&[1; 100]));
    let writer = std::cell::RefCell::new(writer);
    reader.read(Token::MIN, b"", || NOW, |_| writer.borrow_mut().fill(0..600, None));
    stall(&writer, &reader, 1_380);
}

#[test]
fn shared_heap_reuses_and_releases_memory() {
    let (mut writer, _reader) = Writer::open();
    (0..3).for_each(|_| writer.fill(0..10_000, Some(&[1; 400])));
    assert!(writer.store.stats().fragmentation_bytes < 200_000);
    (0..100).for_each(|it| writer.fill(it * 100..it * 100 + 95, None));
    writer.settle();
    assert!(writer.store.stats().fragmentation_bytes < 700_000);
}

#[test]
fn gate_opens_after_the_last_hold() {
    let (Writer { store: _store, gate, token_key, .. }, reader) = Writer::open();
    let token = token_key.token(b"key");
    let steps: [(&dyn Fn(), bool); 14] = [
        (&|| gate.lock(token), false),
        (&|| gate.unlock(token), true),
        (&|| gate.hide(token, LogPosition(1)), false),
        (&|| gate.hide(token, LogPosition(2)), false),
        (&|| gate.reveal(LogPosition(1)), false),
        (&|| gate.lock(token), false),
        (&|| gate.reveal(LogPosition(2)), false),
        (&|| gate.unlock(token), true),
        (&|| gate.set_durability(Durability::None, LogPosition(2)), true),
        (&|| gate.hide(token, LogPosition(3)), true),
        (&|| gate.set_durability(Durability::Commit, LogPosition(3)), false),
        (&|| gate.reveal(LogPosition(3)), true),
        (&|| gate.close_slots(), false),
        (&|| gate.open_slots(token.slot(), 1), true),
    ];
    for (index, (step, is_open)) in steps.into_iter().enumerate() {
        step();
        assert_eq!(reader.read(token, b"key", || NOW, |_| ()).is_some(), is_open, "step {index}");
    }
}

#[test]
fn lease_reports_its_use_and_expires() {
    let (Writer { store: _store, gate, .. }, reader) = Writer::open();
    let (now, slot) = (gridkv_cluster::Now::new(Instant::ZERO, NOW), Token::MAX.slot());
    gate.set_lease(slot, Some(gridkv_cluster::leader::Lease::new(now, Duration::from_secs(1))));
    for read_count in [0, 1, 2, 0] {
        (0..read_count).for_each(|_| reader.read_leased(Token::MAX, b"", || now, |_| ()).unwrap());
        assert_eq!(gate.take_lease_use(slot), read_count > 0);
    }
    let second = Duration::from_secs(1);
    for (at, wall) in [(now.at + second, NOW), (now.at, NOW + second)] {
        assert_eq!(
            reader.read_leased(Token::MAX, b"", || gridkv_cluster::Now::new(at, wall), |_| ()),
            None
        );
    }
}

#[test]
fn steady_writes_hide_only_their_own_keys() {
    let (Writer { store: _store, gate, .. }, reader) = Writer::open();
    // These tokens share a stripe.
    let is_open = |number| reader.read(Token(number), b"", || NOW, |_| ()).is_some();
    for number in 1..1_000 {
        gate.hide(Token(number), LogPosition(number));
        gate.reveal(LogPosition(number - 1));
        assert!(is_open(number - 1) && !is_open(number));
    }
}

/// The states of a key are numbered in increasing order. In odd states, the key has a value.
#[derive(Default)]
struct Register {
    key: Vec<u8>,
    /// The latest state whose write has started, and the latest that was completed or read.
    started: AtomicU64,
    observed: AtomicU64,
}

impl Register {
    fn start(&self, has_value: bool) -> u64 {
        let state = (self.started.load(Acquire) + 1).next_multiple_of(2) + u64::from(has_value);
        self.started.store(state, Release);
        state
    }

    fn complete(&self) {
        self.observed.store(self.started.load(Acquire), Release);
    }

    fn value(&self, state: u64) -> Vec<u8> {
        let count = if (state + u64::from(self.key[0])).is_multiple_of(scaled(251, 23)) {
            1_500
        } else {
            1 + state % 3 * 4
        };
        [&state.to_le_bytes(), &self.key[..]].concat().repeat(count as usize)
    }

    /// With one writer, a read is linearizable if its state is between the latest one observed
    /// before it and the latest one started (Lamport, "On interprocess communication", 1986).
    fn read(&self, reader: &SharedReader, token_key: &TokenKey) -> Option<()> {
        let min = self.observed.load(Acquire);
        let decode = |record: Option<&Record<'_>>| {
            let Some(Record { value, .. }) = record else { return min.next_multiple_of(2) };
            let state = u64::from_le_bytes(*value.first_chunk().unwrap());
            assert!(*value == self.value(state), "the value is torn");
            state
        };
        let token = token_key.token(&self.key);
        reader.prefetch(token);
        let state = reader.read(token, &self.key, || NOW, decode)?;
        assert!((min..=self.started.load(Acquire)).contains(&state), "{state} after {min}");
        self.observed.fetch_max(state, AcqRel);
        Some(())
    }
}

/// Prefers a few keys, so that reads race with writes of the same key.
fn choose<'a>(registers: &'a [Register], rng: &mut Rng) -> &'a Register {
    let count = if rng.bool() { 8 } else { registers.len() };
    &registers[rng.usize(..count)]
}

/// Moves all records away and back. Readers must not notice.
fn migrate(writer: &mut Writer, registers: &[Register]) {
    writer.gate.set_single_write(false);
    writer.gate.close_slots();
    writer.gate.reveal(LogPosition::default());
    writer.gate.set_single_write(true);
    assert_eq!(writer.store.purge_range(Token::MIN, Token::MAX, usize::MAX), None);
    for register in registers.iter().filter(|it| it.started.load(Acquire) % 2 == 1) {
        writer.write(&register.key, Some(&register.value(register.started.load(Acquire))));
    }
    writer.gate.open_slots(Token::MIN.slot(), SLOT_COUNT);
}

/// Covers splits, shrinking, compaction, eviction, flushes and migration. `SHARED_READS` sets the
/// number of reads.
#[test]
#[ignore = "slow"]
fn concurrent_reads_are_linearizable() {
    let read_count =
        std::env::var("SHARED_READS").map_or(scaled(300_000, 1_500), |it| it.parse().unwrap());
    let key = |it: u16| {
        [&it.to_le_bytes()[..], if it.is_multiple_of(2) { b"{tag}" } else { b"plain" }].concat()
    };
    let registers: Arc<[Register]> =
        (0..scaled(6_000, 80)).map(|it| Register { key: key(it), ..Register::default() }).collect();
    let ((mut writer, reader), mut rng) = (Writer::open(), Rng::with_seed(0));
    let evicted = Arc::clone(&registers);
    writer.store.set_observer(Rc::new(move |event| {
        let crate::StoreEvent::Removed { key: Some(key), .. } = event else { return };
        evicted[usize::from(u16::from_le_bytes([key[0], key[1]]))].start(false);
    }));
    let readers = [1, 2, 3].map(|seed| {
        let (registers, reader, token_key) =
            (Arc::clone(&registers), reader.clone(), writer.token_key.clone());
        std::thread::spawn(move || {
            let mut rng = Rng::with_seed(seed);
            let reads =
                std::iter::repeat_with(|| choose(&registers, &mut rng).read(&reader, &token_key));
            reads.flatten().take(read_count / 3).count()
        })
    });
    for round in (0..).take_while(|it| *it < 4 || !readers.iter().all(|it| it.is_finished())) {
        writer.store.set_memory_limit(
            (round % 4 == 1).then_some(scaled(400_000, 40_000)),
            Eviction::Random,
        );
        for _ in 0..scaled(20_000, 150) {
            let register = choose(&registers, &mut rng);
            let has_value = (rng.u8(..16) == 0) == (round % 4 == 2);
            let value = register.value(register.start(has_value));
            writer.write(&register.key, has_value.then_some(&value));
            register.complete();
        }
        if round % 4 == 0 {
            migrate(&mut writer, &registers);
        } else if round % 4 == 3 {
            registers.iter().for_each(|it| _ = it.start(false));
            writer.store.clear(writer.version).unwrap();
        }
        registers.iter().for_each(Register::complete);
    }
    assert!(
        readers.into_iter().all(|it| it.join().is_ok()) && writer.store.stats().evicted_count > 0
    );
}
