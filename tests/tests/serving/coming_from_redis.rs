//! Data of Redis and Valkey is imported, and written for them: files and single values.

use std::path::Path;

use gridkv_core::resp::Value;
use gridkv_tests::client::{bulk, encode, ok};
use gridkv_tests::node::{Node, SHAPES, builder, with};
use gridkv_tests::program::{Ended, command, run};
use gridkv_tests::redis::Redis;

const VALKEY_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/serving/data/valkey-9.1.rdb");

fn import(node: &Node, file: &Path) -> Ended {
    let file = file.to_str().expect("a plain name");
    run(command(&["import", file, "--to", &node.address.to_string()]))
}

/// A file of redis is imported and what is left out is named.
#[test]
fn import_names_what_it_leaves_out() {
    let node = Node::on_two_cores();
    let address = node.address.to_string();
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/serving/data/redis-7.0.rdb");
    let ended = run(command(&["import", file, "--to", &address]));
    assert!(ended.status.success(), "{ended:?}");
    let said = "6 keys were written; left out: 1 in database 3, 1 of type list, \
                2 of type set, 1 of type sorted set, 1 of type stream\n";
    assert_eq!(ended.out, said);
    let mut client = node.connect();
    let packed = "abc".repeat(50);
    for (key, value) in [
        ("plain", "hello"),
        ("number", "12345"),
        ("small", "-7"),
        ("packed", &packed),
        ("later", "v"),
    ] {
        assert_eq!(client.call(&["GET", key]), bulk(value));
    }
    assert_eq!(client.ask("PEXPIRETIME later"), Value::Integer(4_102_444_800_000));
    assert_eq!(client.ask("DBSIZE"), Value::Integer(6));
    let ended = run(command(&["import", file, "--to", &address, "--database", "3"]));
    assert!(ended.out.starts_with("1 keys were written; "), "{ended:?}");
    let ended = run(command(&["import", "/dev/null", "--to", &address]));
    assert_eq!(ended.status.code(), Some(1), "{ended:?}");
    node.stop();
}

#[test]
fn dump_is_restored_on_another_core() {
    for shape in SHAPES {
        let node = Node::start(shape);
        let mut client = node.connect();
        for key in node.key_of_each_shard() {
            assert_eq!(client.ask("SET from value"), ok());
            let Value::Bulk(dumped) = client.ask("DUMP from") else { panic!("it has a value") };
            let words: [&[u8]; 4] = [b"RESTORE", key.as_bytes(), b"5000000", &dumped];
            assert_eq!(client.call(&words), ok());
            assert_eq!(client.call(&["GET", &key]), bulk("value"));
            assert!(matches!(client.call(&["PTTL", &key]), Value::Integer(4_000_000..=5_000_000)));
            client.send(&words);
            assert!(matches!(client.reply(), Value::Error(text) if text.starts_with(b"BUSYKEY ")));
        }
        node.stop();
    }
}

#[test]
fn file_of_valkey_9_is_imported() {
    let node = Node::on_two_cores();
    let ended = import(&node, Path::new(VALKEY_FILE));
    let said = "5 keys were written; left out: 1 in database 3, 1 of type list, \
                1 libraries of functions (mylib)\n";
    assert_eq!(ended.out, said, "{ended:?}");
    let mut client = node.connect();
    assert_eq!(client.ask("GET greeting"), bulk("hello"));
    assert_eq!(client.ask("PEXPIRETIME later"), Value::Integer(4_102_444_800_000));
    node.stop();
}

#[test]
fn damaged_file_imports_nothing() {
    let node = Node::on_one_core();
    let place = tempfile::tempdir().unwrap();
    let (path, sound) = (place.path().join("dump.rdb"), std::fs::read(VALKEY_FILE).unwrap());
    let mut changed = sound.clone();
    let at = sound.windows(5).position(|it| it == b"hello").expect("it has this value");
    changed[at] = b'j';
    for damaged in [&changed[..], &sound[..sound.len() - 8], &sound[..sound.len() / 2]] {
        std::fs::write(&path, damaged).unwrap();
        let ended = import(&node, &path);
        assert_eq!(ended.status.code(), Some(1), "{ended:?}");
    }
    assert_eq!(node.connect().ask("DBSIZE"), Value::Integer(0));
    node.stop();
}

/// Redis writes the latest commands behind a dump. A flush among them must not touch what the node has had before.
#[test]
fn commands_behind_a_dump_are_imported() {
    let node = Node::on_two_cores();
    let mut client = node.connect();
    assert_eq!(client.ask("SET own value"), ok());
    let place = tempfile::tempdir().unwrap();
    let path = place.path().join("appendonly.aof");
    let commands = |lines: &[&str]| -> Vec<u8> {
        lines.iter().flat_map(|line| encode(&line.split(' ').collect::<Vec<_>>())).collect()
    };
    let tail =
        commands(&["SELECT 0", "INCR number", "LPUSH l v", "DEL greeting", "SELECT 3", "SET x y"]);
    let dump = std::fs::read(VALKEY_FILE).unwrap();
    std::fs::write(&path, [&dump[..], &tail, b"*2\r\n$3\r\nDE"].concat()).unwrap();
    let said = "5 keys were written, and 2 commands behind them; left out: 1 LPUSH commands, \
                1 commands in database 3, 1 in database 3, 1 of type list, \
                1 libraries of functions (mylib), the last command, which the file has only in part\n";
    assert_eq!(import(&node, &path).out, said);
    assert_eq!(client.ask("GET number"), bulk("12346"));
    assert_eq!(client.ask("EXISTS greeting own"), Value::Integer(1));
    // Without a dump, and with a flush.
    let all = commands(&["SELECT 0", "SET early 1", "FLUSHALL", "SELECT 0", "SET late 2"]);
    std::fs::write(&path, all).unwrap();
    let ended = import(&node, &path);
    assert_eq!(ended.out, "0 keys were written, and 1 commands behind them\n", "{ended:?}");
    assert_eq!(client.ask("EXISTS early late own"), Value::Integer(2));
    // Two sessions whose first expiry has passed by now; one was prolonged in time.
    let session =
        |key| [format!("HSET {key} a 1"), format!("PEXPIREAT {key} 9"), format!("HSET {key} b 2")];
    let lines = [session("over"), session("kept")].concat();
    let lines: Vec<&str> = lines
        .iter()
        .map(String::as_str)
        .chain(["PEXPIREAT kept 4102444800000 GT", "SET n 0 PXAT 9", "INCR n"])
        .collect();
    std::fs::write(&path, commands(&lines)).unwrap();
    import(&node, &path);
    assert_eq!([client.say("EXISTS over n"), client.say("HLEN kept")], ["0", "2"]);
    node.stop();
}

#[test]
fn oversized_values_are_named_and_skipped() {
    let node = Node::open(with(builder(SHAPES[1]), "max_value", "100KiB"));
    let place = tempfile::tempdir().unwrap();
    let path = place.path().join("dump.rdb");
    let (mut writer, mut file) = (gridkv::rdb::Writer::default(), Vec::new());
    writer.begin(&mut file);
    for number in 0..2_000 {
        let len = if number % 1_000 == 7 { 200 << 10 } else { 10 };
        let record = gridkv::Versioned::new(vec![b'v'; len], gridkv::Version::ZERO, None);
        writer.entry(
            &mut file,
            format!("key:{number}").as_bytes(),
            &record,
            gridkv::WallTime::EPOCH,
        );
    }
    writer.end(&mut file);
    std::fs::write(&path, file).unwrap();
    let ended = import(&node, &path);
    let said = "1998 keys were written; left out: 2 longer than the node takes \
                (--max-value; key:7: 200.0KiB, key:1007: 200.0KiB)\n";
    assert_eq!(ended.out, said, "{ended:?}");
    // A user who may not ask for the bound finds it out.
    let mut client = node.connect();
    assert_eq!(client.ask("ACL SETUSER default -config"), ok());
    assert!(import(&node, &path).status.success());
    node.stop();
}

/// What a node writes is what it reads, and what Redis loads, if that is installed.
#[test]
fn exported_file_has_all_keys() {
    for shape in SHAPES {
        let node = Node::start(shape);
        let mut client = node.connect();
        for number in 0..5_000 {
            client.send(&["SET", &format!("key:{number}"), &number.to_string()]);
        }
        (0..5_000).for_each(|_| assert_eq!(client.reply(), ok()));
        let large = "v".repeat(10 << 20);
        assert_eq!(client.call(&["SET", "large", &large, "PXAT", "4102444800000"]), ok());
        let place = tempfile::tempdir().unwrap();
        let path = place.path().join("dump.rdb");
        let file = path.to_str().expect("a plain name");
        let ended = run(command(&["export", file, "--from", &node.address.to_string()]));
        assert!(ended.out.starts_with("5001 keys were written to "), "{ended:?}");
        assert_eq!(client.ask("FLUSHALL"), ok());
        assert_eq!(import(&node, &path).out, "5001 keys were written\n");
        assert_eq!(client.ask("GET key:4999"), bulk("4999"));
        assert!(client.ask("GET large") == bulk(&large));
        assert_eq!(client.ask("PEXPIRETIME large"), Value::Integer(4_102_444_800_000));
        if let Some(redis) = Redis::load(&path) {
            let mut theirs = gridkv_tests::client::Client::connect(redis.address);
            assert_eq!(theirs.ask("DBSIZE"), Value::Integer(5_001));
            assert_eq!(theirs.ask("PEXPIRETIME large"), Value::Integer(4_102_444_800_000));
        }
        node.stop();
    }
}
