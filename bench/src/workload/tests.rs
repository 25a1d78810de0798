use std::collections::BTreeSet;

use super::*;
use crate::options::parse_measure;

fn workload() -> Workload {
    let line = "--keys 1000 --value-size 8-32 --reads 0.25 --distribution zipfian --scan-rows 1-10";
    Workload { seed: 42, ..parse_measure("in-core", line).workload.workload().unwrap() }
}

fn insert_workload() -> Workload {
    let mix = Mix::new(&[(Operation::Get, 0.5), (Operation::Insert, 0.5)]).unwrap();
    Workload { mix, distribution: Distribution::Latest { theta: 0.99 }, ..workload() }
}

fn part(index: u64) -> Partition {
    Partition { index, count: 8, in_flight_max: 4 }
}

#[derive(Debug, PartialEq)]
struct DrawnRequest {
    operation: Operation,
    key_index: u64,
    key: Vec<u8>,
    value: Vec<u8>,
}

fn draw(generator: &mut Generator, count: usize) -> Vec<DrawnRequest> {
    let next = |_| {
        let Request { operation, key_index, key, value, .. } = generator.next_request();
        DrawnRequest { operation, key_index, key: key.to_vec(), value: value.to_vec() }
    };
    (0..count).map(next).collect()
}

#[test]
fn seed_and_a_stream_determine_every_request() {
    for is_distinct in [false, true] {
        let workload = Workload { is_distinct, ..workload() };
        let first = draw(&mut workload.requests(part(3)), 1000);
        assert_eq!(first, draw(&mut workload.requests(part(3)), 1000));
        assert_ne!(first, draw(&mut workload.requests(part(4)), 1000));
        let other = Workload { seed: 43, ..workload };
        assert_ne!(first, draw(&mut other.requests(part(3)), 1000));
    }
}

#[test]
fn read_fraction_and_value_sizes_match_options() {
    let requests = draw(&mut workload().requests(part(0)), 100_000);
    let reads = requests.iter().filter(|it| it.operation == Operation::Get).count();
    assert!(reads.abs_diff(25_000) < 1000, "{reads}");
    for DrawnRequest { operation, key, value, .. } in &requests {
        assert_eq!(key.len(), 16);
        match operation {
            Operation::Get => assert!(value.is_empty()),
            _ => assert!((8..=32).contains(&value.len())),
        }
    }
    for bytes in [8, 32] {
        assert!(requests.iter().any(|it| it.value.len() == bytes));
    }
}

#[test]
fn loading_writes_every_key_once() {
    let workload = workload();
    let mut keys = Vec::new();
    for part in 0..3 {
        let range = workload.load_range(part, 3);
        let count = usize::try_from(range.end - range.start).unwrap();
        let requests = draw(&mut workload.load_requests(range), count);
        assert!(requests.iter().all(|it| it.operation == Operation::Set));
        keys.extend(requests.into_iter().map(|it| it.key));
    }
    let all: Vec<Vec<u8>> = (0..1000).map(|key| format!("key:{key:012}").into_bytes()).collect();
    assert_eq!(keys, all);
}

#[test]
fn loaded_collections_are_routed_by_their_keys() {
    let line = "--keys 1 --key-size 5 --collection 'set keys=2' --collection 'list keys=1'";
    let workload = parse_measure("in-core", line).workload.workload().unwrap();
    let mut generator = workload.load_requests(0..workload.load_count());
    for expected in ["key:0", "set:key:0", "set:key:1", "list:key:0"] {
        let spec = generator.next_spec();
        assert_eq!(generator.key(spec), expected.as_bytes());
    }
}

#[test]
fn loaded_keys_have_the_tags_of_their_readers() {
    for (prefix, starts) in [
        ("{tag:2}", ["{0}", "{1}", "{0}"]),
        ("{tag:2}:", ["{0}:", "{1}:", "{0}:"]),
        ("{tag}", ["{tag}"; 3]),
    ] {
        let line = format!(
            "--keys 3 --key-size 5 --mix it=1 --command 'it=MGET {prefix}{{key}} {prefix}{{key2}}'"
        );
        let workload = parse_measure("in-core", &line).workload.workload().unwrap();
        let mut generator = workload.load_requests(0..workload.load_count());
        for (index, start) in starts.into_iter().enumerate() {
            let (spec, expected) = (generator.next_spec(), format!("{start}key:{index}"));
            assert_eq!(generator.key(spec), expected.as_bytes());
            assert_eq!(generator.build_request(spec).key, expected.as_bytes());
        }
    }
}

#[test]
fn keys_of_other_commands_are_not_loaded() {
    let line = "--keys 3 --key-size 5 --mix it=1 --command 'it=LPUSH queue:{key} a'";
    let workload = parse_measure("in-core", line).workload.workload().unwrap();
    let mut generator = workload.load_requests(0..workload.load_count());
    let spec = generator.next_spec();
    assert_eq!(generator.key(spec), b"key:0");
}

#[test]
fn values_do_not_repeat() {
    let value_sizes = Sizes::Uniform(16, 32);
    let workload = Workload { value_sizes, ..workload() };
    let values: BTreeSet<Vec<u8>> =
        draw(&mut workload.load_requests(0..1000), 1000).into_iter().map(|it| it.value).collect();
    assert_eq!(values.len(), 1000);
}

#[test]
fn drawn_requests_are_repeatable() {
    let mut generator = Workload { is_distinct: true, ..workload() }.requests(part(0));
    for _ in 0..100 {
        let spec = generator.next_spec();
        let first = format!("{:?}", generator.build_request(spec));
        generator.next_request();
        assert_eq!(format!("{:?}", generator.build_request(spec)), first);
    }
}

#[test]
fn threads_insert_distinct_keys_and_read_existing() {
    let workload = insert_workload();
    let mut inserted = BTreeSet::new();
    for index in 0..8 {
        let mut thread_keys = Vec::new();
        let requests = draw(&mut workload.requests(part(index)), 1000);
        for DrawnRequest { operation, key_index: key, .. } in requests {
            if operation == Operation::Insert {
                assert!(inserted.insert(key), "{key} twice");
                thread_keys.push(key);
            } else {
                let acknowledged = &thread_keys[..thread_keys.len().saturating_sub(4)];
                assert!(key < 1000 || acknowledged.contains(&key), "{key}");
            }
        }
        assert!(thread_keys.len() > 400);
    }
    // The inserted keys interleave without gaps, up to the progress of the slowest thread.
    assert!((1000..1000 + 8 * 400).all(|key| inserted.contains(&key)));
}

#[test]
fn newest_keys_are_read_most() {
    let mut generator =
        insert_workload().requests(Partition { index: 0, count: 1, in_flight_max: 0 });
    let mut newest = 999;
    let (mut reads, mut newest_reads) = (0, 0);
    for DrawnRequest { operation, key_index: key, .. } in draw(&mut generator, 20_000) {
        if operation == Operation::Insert {
            newest = key;
        } else {
            reads += 1;
            newest_reads += u32::from(key == newest);
        }
    }
    // The expected fraction is 1 / zeta(1000, 0.99) = 1 / 7.7.
    let fraction = f64::from(newest_reads) / f64::from(reads);
    assert!((fraction - 0.13).abs() < 0.02, "{newest_reads} of {reads}");
}

#[test]
fn scans_read_consecutive_existing_keys() {
    let mix = Mix::new(&[(Operation::Scan, 1.0)]).unwrap();
    let mut generator = Workload { mix, ..workload() }.requests(part(0));
    let mut lengths = BTreeSet::new();
    let mut keys = workload().key_buffer();
    for _ in 0..10_000 {
        let request = generator.next_request();
        assert_eq!(request.rows[0], request.key);
        for (row, index) in request.rows.iter().zip(request.key_index..) {
            assert!(index < 1000);
            assert_eq!(keys.format(index), row);
        }
        lengths.insert(request.rows.len());
    }
    assert_eq!(lengths, (1..=10).collect());
}

#[test]
fn times_to_live_are_within_their_bounds() {
    let bounds = (Duration::from_secs(10), Duration::from_secs(20));
    let mut generator =
        Workload { time_to_live: Some(bounds), ..workload() }.load_requests(0..1000);
    let drawn: Vec<Duration> =
        (0..1000).map(|_| generator.next_request().time_to_live.unwrap()).collect();
    assert!(drawn.iter().all(|it| (bounds.0..=bounds.1).contains(it)));
    assert!(drawn.iter().any(|it| *it < Duration::from_secs(11)));
    assert!(drawn.iter().any(|it| *it > Duration::from_secs(19)));
}
