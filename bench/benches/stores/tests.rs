//! Tests that each adapter of the `stores` benchmark returns correct results and keeps acknowledged
//! writes.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

mod store;

use std::path::Path;

use clap::Parser;
use gridkv::Engine;
use gridkv_bench::drivers::{EmbeddedTarget, Target};
use gridkv_bench::options::{Cli, Command, MeasureOptions};
use store::{Durability, Op, OpenFn, Session, StoreOptions, StoreTarget, open_fjall, open_redb};

const STORES: [(&str, OpenFn); 2] = [("redb", open_redb), ("fjall", open_fjall)];

fn options(directory: &Path, durability: Durability) -> StoreOptions {
    StoreOptions { directory: directory.to_owned(), durability, cache_bytes: 1 << 20 }
}

fn measure_options(line: &str) -> MeasureOptions {
    let arguments = ["gridkv-bench", "run", "embedded"].into_iter();
    let cli = Cli::try_parse_from(arguments.chain(line.split_ascii_whitespace())).unwrap();
    let Command::Run(options) = cli.command else { panic!("expected the run command") };
    options.measure
}

/// Runs `ops`. Returns a found flag per operation, and the values read, separated by spaces.
fn run(session: &mut dyn Session, ops: &[Op<'_>]) -> (Vec<bool>, String) {
    let mut values = String::new();
    let mut on_value = |value: &[u8]| {
        values.push_str(std::str::from_utf8(value).unwrap());
        values.push(' ');
    };
    let found = session.run(ops, &mut on_value).unwrap();
    (found, values)
}

fn check_operations(session: &mut dyn Session) {
    let (a, b, c) = (&b"a"[..], &b"b"[..], &b"c"[..]);
    let mut check = |ops: &[Op<'_>], found: &[bool], values: &str| {
        assert_eq!(run(session, ops), (found.to_vec(), values.to_owned()), "{ops:?}");
    };
    check(&[Op::Get(a)], &[false], "");
    check(&[Op::Scan(a, 5)], &[false], "");
    check(&[Op::Set(a, b"1")], &[true], "");
    check(&[Op::Get(a)], &[true], "1 ");
    check(&[Op::ReadModifyWrite(a, b"2")], &[true], "1 ");
    check(&[Op::ReadModifyWrite(c, b"3")], &[false], "");
    check(&[Op::Set(b, b"4"), Op::Exists(a), Op::Delete(c)], &[true; 3], "");
    check(&[Op::Get(a), Op::Get(b), Op::Get(c)], &[true, true, false], "2 4 ");
    check(&[Op::Delete(c)], &[false], "");
    check(&[Op::Set(c, b"5")], &[true], "");
    check(&[Op::Scan(a, 2)], &[true], "2 4 ");
    check(&[Op::Scan(b, 9)], &[true], "4 5 ");
}

#[test]
fn stores_return_correct_results() {
    for (name, open) in STORES {
        for durability in [Durability::Commit, Durability::None] {
            let directory = tempfile::tempdir().unwrap();
            let store = open(&options(directory.path(), durability)).unwrap();
            println!("{name}, {durability:?}");
            check_operations(&mut *store.session());
        }
    }
}

#[test]
fn session_sees_acknowledged_writes_of_other_sessions() {
    for (_, open) in STORES {
        let directory = tempfile::tempdir().unwrap();
        let store = open(&options(directory.path(), Durability::Commit)).unwrap();
        let (mut one, mut other) = (store.session(), store.session());
        for value in ["1", "2", "3"] {
            run(&mut *one, &[Op::Set(b"key", value.as_bytes())]);
            assert_eq!(run(&mut *other, &[Op::Get(b"key")]), (vec![true], format!("{value} ")));
        }
    }
}

#[test]
fn reopened_store_keeps_acknowledged_writes() {
    for (name, open) in STORES {
        let directory = tempfile::tempdir().unwrap();
        let store = open(&options(directory.path(), Durability::Commit)).unwrap();
        run(&mut *store.session(), &[Op::Set(b"a", b"1")]);
        run(&mut *store.session(), &[Op::Set(b"b", b"2"), Op::Set(b"c", b"3"), Op::Delete(b"a")]);
        drop(store);
        let store = open(&options(directory.path(), Durability::Commit)).unwrap();
        let got = run(&mut *store.session(), &[Op::Scan(b"a", 9)]);
        assert_eq!(got, (vec![true], "2 3 ".to_owned()), "{name}");
    }
}

#[test]
fn reopened_gridkv_keeps_acknowledged_writes() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let options = measure_options(&format!(
        "-n 1 --keys 100 --load --warmup 0s --reads 0 --engine storage=file --engine \
         durability=commit --engine segment=1MiB --engine data={}",
        data.display()
    ));
    let workload = options.workload.workload().unwrap();
    let mut target = EmbeddedTarget::new(workload.clone(), options);
    target.prepare().unwrap();
    assert_eq!(target.measure().unwrap().recorder.completed, 1);
    target.release();
    let engine = Engine::builder().cores(1).data(&data).open().unwrap();
    let handle = engine.handle();
    let mut key = workload.key_buffer();
    for index in 0..100 {
        let value = handle.blocking().get(key.format(index)).unwrap();
        assert_eq!(value.map(|it| it.len()), Some(64), "key {index}");
    }
}

#[test]
fn each_store_is_loaded_and_measured() {
    for (name, open) in STORES {
        for line in [
            "--mix get=16,set=14,insert=14,scan=14,rmw=14,del=14,exists=14 --threads 2",
            "--reads 0.5 --calls batch -P 16",
            "--reads 1",
        ] {
            let directory = tempfile::tempdir().unwrap();
            let measure = measure_options(&format!("{line} -n 64 --keys 100 --load --warmup 0s"));
            let workload = measure.workload.workload().unwrap();
            let options = options(directory.path(), Durability::Commit);
            let mut target = StoreTarget::new(name, open, options, workload, measure);
            target.prepare().unwrap();
            let recorder = target.measure().unwrap().recorder;
            target.release();
            assert_eq!(recorder.completed, 64, "{name} {line}");
            assert_eq!(recorder.errors.error_replies, 0);
        }
    }
}

#[test]
fn unsupported_store_features_are_refused() {
    let directory = tempfile::tempdir().unwrap();
    for line in ["--mix incr=1", "--ttl 5s"] {
        let measure = measure_options(line);
        let workload = measure.workload.workload().unwrap();
        let options = options(directory.path(), Durability::None);
        let mut target = StoreTarget::new("redb", open_redb, options, workload, measure);
        assert!(target.prepare().is_err(), "{line}");
    }
}
