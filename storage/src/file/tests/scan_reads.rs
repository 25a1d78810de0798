//! Scans of on-disk records, running concurrently with each other and with writes.

use super::*;

/// A scan that repeats its step after each wait and retains nothing in between.
struct Scanner {
    from: Option<Token>,
    waits_for: Option<Ticket>,
    found: Vec<Vec<u8>>,
    is_replica: bool,
}

impl Scanner {
    fn new(is_replica: bool) -> Self {
        Self { from: Some(Token::MIN), waits_for: None, found: Vec::new(), is_replica }
    }

    /// Runs the next step, unless it has to wait.
    fn advance(&mut self, rig: &mut Rig, ready: &mut Vec<Ticket>) {
        let Some(from) = self.from else { return };
        let ticket = self.waits_for;
        if let Some(ticket) = ticket {
            let Some(at) = ready.iter().position(|it| *it == ticket) else { return };
            ready.swap_remove(at);
        }
        let (mut found, now) = (Vec::new(), rig.now);
        let step = if self.is_replica {
            rig.store.walk_accepted(from, 100, &mut |_, _| true, &mut |it| {
                assert!(it.value.is_some());
                found.push(it.key.to_vec());
            })
        } else {
            rig.store.walk(from, 100, now, &mut |entry| found.push(entry.key.to_vec()))
        };
        self.waits_for = None;
        match step {
            Step::Done(next) => {
                assert!(next.is_none_or(|next| next > from), "a scan makes progress");
                self.from = next;
                self.found.append(&mut found);
            }
            Step::Loading(ticket) => self.waits_for = Some(ticket),
        }
        // Release immediately, the worst case: other scans cannot rely on what this one has read.
        ticket.into_iter().for_each(|ticket| rig.store.release(ticket));
    }

    fn assert_found(mut self, keys: &[Vec<u8>]) {
        self.found.sort_unstable();
        assert_eq!(self.found.len(), keys.len());
        assert!(self.found == keys);
    }
}

/// Runs scans to completion, calling `between` after each event loop iteration. Returns the number
/// of iterations.
fn run(rig: &mut Rig, scanners: &mut [Scanner], mut between: impl FnMut(&mut Rig)) -> usize {
    let mut ready = Vec::new();
    for turn in 0..50_000 {
        if scanners.iter().all(|scanner| scanner.from.is_none()) {
            return turn;
        }
        scanners.iter_mut().for_each(|scanner| scanner.advance(rig, &mut ready));
        ready.extend(rig.turn_for_tickets());
        between(rig);
    }
    panic!("the scan does not terminate");
}

fn keys(count: u32) -> Vec<Vec<u8>> {
    let mut keys: Vec<Vec<u8>> = (0..count).map(key).collect();
    keys.sort_unstable();
    keys
}

/// Creates a store that was closed and reopened, so that no records are in memory.
fn cold(count: u32, value_bytes: usize) -> (Rig, SimulatedDisk) {
    let disk = SimulatedDisk::new(5, Faults::NONE);
    let mut rig = Rig::open(disk.clone(), setup(4 << 20, 0));
    for number in 0..count {
        rig.set(&key(number), &vec![7; value_bytes]);
        if number % 64 == 0 {
            rig.turn();
        }
    }
    rig.store.close();
    let rig = rig.reopen(disk.clone());
    (rig, disk)
}

#[test]
fn concurrent_scans_complete() {
    let (mut rig, _) = cold(3_000, 50);
    let mut scanners: Vec<Scanner> = [false, false, true, false, true].map(Scanner::new).into();
    run(&mut rig, &mut scanners[..2], |_| {});
    run(&mut rig, &mut scanners, |_| {});
    let keys = keys(3_000);
    scanners.into_iter().for_each(|scanner| scanner.assert_found(&keys));
}

/// The records of a step are scattered across the WAL. Reading them individually would take 12,000
/// reads.
#[test]
fn scan_reads_in_log_order() {
    for is_replica in [false, true] {
        let (mut rig, disk) = cold(12_000, 100);
        let before = disk.counts().read_count;
        let mut scanners = [Scanner::new(is_replica)];
        run(&mut rig, &mut scanners, |_| {});
        let read_count = disk.counts().read_count - before;
        assert!(read_count <= 200, "{read_count} reads");
        let [scanner] = scanners;
        scanner.assert_found(&keys(12_000));
    }
}

#[test]
fn scan_completes_while_its_keys_are_rewritten() {
    for is_replica in [false, true] {
        let (mut rig, _) = cold(2_000, 50);
        let (mut next, mut scanners) = (0, [Scanner::new(is_replica)]);
        run(&mut rig, &mut scanners, |rig| {
            for _ in 0..20 {
                rig.set(&key(next % 2_000), &[8; 60]);
                next += 7;
            }
        });
        let [scanner] = scanners;
        scanner.assert_found(&keys(2_000));
    }
}

#[test]
fn scan_of_long_keys_uses_bounded_memory() {
    let disk = SimulatedDisk::new(5, Faults::NONE);
    let mut rig = Rig::open(disk.clone(), setup(4 << 20, 0));
    let key = |number: u32| [vec![1; 60_000], number.to_be_bytes().to_vec()].concat();
    for number in 0..300 {
        rig.set(&key(number), b"v");
        rig.turn();
    }
    rig.store.close();
    let mut rig = rig.reopen(disk);
    let (mut scanners, mut bytes_max) = ([Scanner::new(false)], 0);
    run(&mut rig, &mut scanners, |rig| bytes_max = bytes_max.max(rig.store.scan_reads.bytes()));
    assert!(bytes_max < 24 << 20, "{bytes_max} bytes");
    let [scanner] = scanners;
    scanner.assert_found(&(0..300).map(key).collect::<Vec<_>>());
}

#[test]
fn unused_windows_are_dropped() {
    let (mut rig, _) = cold(1_000, 50);
    run(&mut rig, &mut [Scanner::new(false)], |_| {});
    assert!(rig.store.scan_reads.bytes() > 0);
    rig.turn_after(Duration::from_secs(10));
    assert_eq!(rig.store.scan_reads.bytes(), 0);
}

/// The first scan reports the corruption. Later scans skip the record, whose key is no longer
/// known.
#[test]
fn damaged_key_fails_one_scan() {
    let (mut rig, disk) = cold(200, 50);
    let (file, offset) = rig.location_of(&key(7));
    // Corrupt a byte of the key.
    disk.flip_bit(file, offset + 13, 0);
    let mut from = Some(Token::MIN);
    let (mut found, mut failed) = (0, 0);
    while let Some(token) = from {
        let now = rig.now;
        match rig.store.walk(token, 100, now, &mut |_| found += 1) {
            Step::Done(next) => from = next,
            Step::Loading(ticket) => {
                failed += usize::from(rig.wait_for(ticket).is_err());
                rig.store.release(ticket);
            }
        }
    }
    assert_eq!((found, failed), (199, 1));
    assert_eq!(rig.stats().damaged_count, 1);
}
