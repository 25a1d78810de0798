//! Import from and export to Redis and Valkey, both as files and as single values.

use std::assert_matches;
use std::path::{Path, PathBuf};

use gridkv_core::resp::Value;
use gridkv_tests::assert_contains;
use gridkv_tests::client::{Client, bulk, encode_line, ok};
use gridkv_tests::data::{temp_path, utf8};
use gridkv_tests::node::{Node, SHAPES};
use gridkv_tests::redis::Redis;
use gridkv_tests::server::{Finished, run_cli};

const VALKEY_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/redis/valkey-9.1.rdb");

fn import(node: &Node, file: &Path) -> Finished {
    run_cli(&["import", utf8(file), "--to", &node.address.to_string()])
}

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/redis").join(name)
}

/// Encodes commands as an append-only file.
fn encode_aof(commands: &str) -> Vec<u8> {
    commands.split("; ").flat_map(encode_line).collect()
}

/// Returns the keys that an import reported as skipped, sorted.
fn skipped_keys(output: &Finished) -> String {
    let lines = output.stderr.lines();
    let names = lines.filter_map(|line| line.strip_prefix("skipped key \"")?.split('"').next());
    let mut names: Vec<&str> = names.collect();
    names.sort_unstable();
    names.join(" ")
}

#[test]
fn file_of_redis_7_is_imported() {
    let node = Node::on_two_cores();
    let address = node.address.to_string();
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/redis/redis-7.0.rdb");
    let output = run_cli(&["import", file, "--to", &address]);
    assert!(output.status.success() && output.stdout == "12 keys were written\n", "{output:?}");
    let mut client = node.connect();
    let packed = "abc".repeat(50);
    let values =
        ["plain", "number", "small", "packed", "later"].map(|key| client.call(&["GET", key]));
    assert_eq!(values, ["hello", "12345", "-7", &packed, "v"].map(bulk));
    assert_eq!(client.cmd("PEXPIRETIME later"), Value::Integer(4_102_444_800_000));
    assert_eq!(client.cmd("DBSIZE"), Value::Integer(11));
    let output = run_cli(&["import", file, "--to", &address, "--database", "3"]);
    assert!(output.status.success() && output.stdout == "1 keys were written\n", "{output:?}");
    run_cli(&["import", "/dev/null", "--to", &address]).assert_code(1);
}

#[test]
fn dump_is_restored_on_another_core() {
    for node in Node::of_each_shape() {
        let mut client = node.connect();
        for key in node.key_per_shard() {
            client.cmd_ok("SET from value");
            let Value::Bulk(dumped) = client.cmd("DUMP from") else { panic!("it has a value") };
            let args: [&[u8]; 4] = [b"RESTORE", key.as_bytes(), b"5000000", &dumped];
            client.call_ok(&args);
            assert_eq!(client.call(&["GET", &key]), bulk("value"));
            assert_matches!(client.call(&["PTTL", &key]), Value::Integer(4_000_000..=5_000_000));
            client.send(&args);
            assert_matches!(client.reply(), Value::Error(text) if text.starts_with(b"BUSYKEY "));
        }
    }
}

#[test]
fn file_of_valkey_9_is_imported() {
    let node = Node::on_two_cores();
    let output = import(&node, Path::new(VALKEY_FILE));
    assert_eq!(output.assert_success(), "7 keys were written\n");
    assert_contains(&node.connect().cmd_text("FUNCTION LIST"), &["library_name"]);
    let mut client = node.connect();
    assert_eq!(client.cmd("GET greeting"), bulk("hello"));
    assert_eq!(client.cmd("PEXPIRETIME later"), Value::Integer(4_102_444_800_000));
}

/// The file contains a stream with idempotent producers and a released entry, an array with every
/// kind of element, and a vector set.
#[test]
fn dump_of_redis_8_8_is_imported() {
    let node = Node::on_one_core();
    let output = import(&node, &fixture("redis-8.8.rdb"));
    assert_eq!(skipped_keys(&output), "array stream vectors", "{output:?}");
    let mut client = node.connect();
    assert_eq!([client.cmd_text("DBSIZE"), client.cmd_text("HLEN large")], ["7", "3"]);
    // The output of `DUMP small` on that server.
    let payload = b"\x19\x00\xd8\xc3,\xbb\x03\x00\x00\x17\x17\x00\x00\x00\x03\x00\x81f\x02\x81v\x02\xf4\x00\xd8\xc3,\xbb\x03\x00\x00\t\xff\x0e\x00\x80\x03\xc5\x0c\xfd\x83\xe5S";
    client.call_ok(&[&b"RESTORE"[..], b"restored", b"0", payload]);
    for (key, field) in [("small", "f"), ("restored", "f"), ("large", "b")] {
        assert_eq!(client.call(&["HPEXPIRETIME", key, "FIELDS", "1", field]), far_expiry());
    }
}

fn far_expiry() -> Value {
    Value::Array(vec![Value::Integer(4_102_444_800_000)])
}

/// Both directories were produced by the same commands. `counter` is 100 in the base file.
#[test]
fn appendonlydir_is_imported_exactly() {
    for (directory, skipped, key_count) in [
        ("redis-8.8-appendonlydir", "array stream vectors", "12"),
        ("valkey-9.1-appendonlydir", "", "13"),
    ] {
        let (node, directory) = (Node::on_two_cores(), fixture(directory));
        let mut client = node.connect();
        for part in ["appendonly.aof.2.incr.aof", "appendonly.aof.2.base.rdb"] {
            import(&node, &directory.join(part)).assert_failure("only a part");
        }
        assert_eq!(client.cmd_text("DBSIZE"), "0");
        // The second import must not apply an increment twice.
        for path in [directory.clone(), directory.join("appendonly.aof.manifest")] {
            let output = import(&node, &path);
            output.assert_code((!skipped.is_empty()).into());
            assert_eq!(skipped_keys(&output), skipped, "{output:?}");
            let strings = Value::Array(["101", "410", "1", "xy", "v"].map(bulk).into());
            assert_eq!(client.cmd("MGET counter n m scripted untouched"), strings);
            assert_eq!(client.cmd("HGET restored a"), bulk("2"));
            assert_eq!(client.cmd("HPEXPIRETIME session FIELDS 1 f"), far_expiry());
            assert_eq!(client.cmd("HPEXPIRETIME restored FIELDS 1 b"), far_expiry());
            assert_eq!(client.cmd_text("EXISTS deleted moved"), "0");
            assert_eq!(client.cmd_text("TYPE replaced"), "set");
            assert_eq!(client.cmd_text("DBSIZE"), key_count);
        }
    }
}

#[test]
fn incomplete_appendonlydir_imports_nothing() {
    let node = Node::on_one_core();
    let temp_dir = tempfile::tempdir().unwrap();
    let write =
        |name: &str, bytes: &[u8]| std::fs::write(temp_dir.path().join(name), bytes).unwrap();
    let fails_with = |problem: &str| import(&node, temp_dir.path()).assert_failure(problem);
    fails_with("no *.manifest file");
    let manifest = b"file gone seq 1 type h\nfile one seq 2 type i\nfile two seq 3 type i\n";
    write("log.manifest", manifest);
    write("one", &encode_aof("SET a 1; MULTI; SET b 1"));
    fails_with("two: No such file");
    write("two", &encode_aof("INCR a"));
    fails_with("one: truncated");
    let mut client = node.connect();
    assert_eq!(client.cmd_text("DBSIZE"), "0");
    write("one", &encode_aof("SET a 1; SELECT 1"));
    assert!(import(&node, temp_dir.path()).status.success());
    assert_eq!(client.cmd("GET a"), bulk("2"));
}

#[test]
fn damaged_file_imports_nothing() {
    let node = Node::on_one_core();
    let temp_dir = tempfile::tempdir().unwrap();
    let (path, intact) = (temp_dir.path().join("dump.rdb"), std::fs::read(VALKEY_FILE).unwrap());
    let mut changed = intact.clone();
    let at = intact.windows(5).position(|it| it == b"hello").expect("it has this value");
    changed[at] = b'j';
    for damaged in [&changed[..], &intact[..intact.len() - 8], &intact[..intact.len() / 2]] {
        std::fs::write(&path, damaged).unwrap();
        import(&node, &path).assert_code(1);
    }
    assert_eq!(node.connect().cmd("DBSIZE"), Value::Integer(0));
}

/// Redis appends the latest commands after an RDB preamble. A flush among them must not affect the
/// node's existing keys.
#[test]
fn commands_after_rdb_preamble_are_imported() {
    let node = Node::on_two_cores();
    let mut client = node.connect();
    client.cmd_ok("SET own value");
    let (_root, path) = temp_path("appendonly.aof");
    let tail = encode_aof(
        "SELECT 0; INCR number; DEL greeting; SELECT 16; SET x y; SELECT 0; MULTI; INCR number",
    );
    let dump = std::fs::read(VALKEY_FILE).unwrap();
    for cut in [&b""[..], b"*2\r\n$3\r\nDE"] {
        std::fs::write(&path, [&dump[..], &tail, cut].concat()).unwrap();
        let expected = "6 keys were written after replaying 6 commands; \
                    skipped: database 16 (1), truncated tail (1)\n";
        assert_eq!(import(&node, &path).stdout, expected);
        assert_eq!(client.cmd("GET number"), bulk("12346"));
        assert_eq!(client.cmd("EXISTS greeting own"), Value::Integer(1));
    }
    // A file without an RDB preamble, and with a flush.
    std::fs::write(&path, encode_aof("SELECT 0; SET early 1; FLUSHALL; SELECT 0; SET late 2"))
        .unwrap();
    import(&node, &path).assert_success();
    assert_eq!(client.cmd("EXISTS early late own"), Value::Integer(2));
    // Two sessions whose first expiry time has passed. One of them was extended in time.
    let [expired, extended] =
        ["over", "kept"].map(|key| format!("HSET {key} a 1; PEXPIREAT {key} 9; HSET {key} b 2"));
    let rest = "PEXPIREAT kept 4102444800000 GT; SET n 0 PXAT 9; INCR n";
    std::fs::write(&path, encode_aof(&format!("{expired}; {extended}; {rest}"))).unwrap();
    assert!(import(&node, &path).status.success());
    assert_eq!([client.cmd_text("EXISTS over n"), client.cmd_text("HLEN kept")], ["0", "2"]);
}

#[test]
fn oversized_values_are_named_and_skipped() {
    let node = Node::start_with(SHAPES[1], &[("max_value", "100KiB")]);
    let (_root, path) = temp_path("dump.rdb");
    let (mut writer, mut file) = (gridkv_core::rdb::Writer::default(), Vec::new());
    writer.begin(&mut file);
    for number in 0..2_000 {
        let len = if number % 1_000 == 7 { 200 << 10 } else { 10 };
        let record = gridkv_core::rdb::Value::String(vec![b'v'; len]);
        let key = format!("key:{number}");
        writer.entry(&mut file, key.as_bytes(), &record, None, gridkv::value::WallTime::EPOCH);
    }
    writer.finish(&mut file);
    std::fs::write(&path, file).unwrap();
    let output = import(&node, &path);
    assert_eq!(output.stdout, "1998 keys were written; skipped: too large (2)\n", "{output:?}");
    // If the user may not query the size limit, the import still discovers it.
    let mut client = node.connect();
    client.cmd_ok("ACL SETUSER default -config");
    for output in [output, import(&node, &path)] {
        assert_eq!((output.status.code(), &skipped_keys(&output)[..]), (Some(1), "key:1007 key:7"));
    }
}

#[test]
fn hash_above_max_value_is_imported() {
    let (source, (_root, path)) = (Node::on_one_core(), temp_path("dump.rdb"));
    let mut client = source.connect();
    client.pipeline((0..300).map(|field| format!("HSET h {field} {}", "v".repeat(500))));
    client.cmd("HPEXPIREAT h 4102444800000 FIELDS 1 7");
    client.cmd("PEXPIREAT h 4102444800001");
    client.call(&["HSET", "oversized", "a", "1", "b", &"v".repeat(200 << 10), "c", "1"]);
    run_cli(&["export", utf8(&path), "--from", &source.address.to_string()]).assert_success();
    let node = Node::start_with(SHAPES[1], &[("max_value", "100KiB")]);
    let mut target = node.connect();
    target.cmd("HSET h old 1");
    assert_eq!(import(&node, &path).stdout, "1 keys were written; skipped: too large (1)\n");
    for line in ["HGETALL h", "PEXPIRETIME h", "HPEXPIRETIME h FIELDS 2 7 8"] {
        assert!(target.cmd(line) == client.cmd(line), "{line}");
    }
    assert_eq!(target.cmd_text("KEYS *"), "h");
}

/// Writes 5,001 keys, of which `large` has 10 MiB and expires, and exports them.
fn export_sample(node: &Node) -> (tempfile::TempDir, PathBuf) {
    let mut client = node.connect();
    for number in 0..5_000 {
        client.send(&["SET", &format!("key:{number}"), &number.to_string()]);
    }
    (0..5_000).for_each(|_| assert_eq!(client.reply(), ok()));
    let large = "v".repeat(10 << 20);
    client.call_ok(&["SET", "large", &large, "PXAT", "4102444800000"]);
    let (root, path) = temp_path("dump.rdb");
    let output = run_cli(&["export", utf8(&path), "--from", &node.address.to_string()]);
    assert!(output.stdout.starts_with("5001 keys were written to "), "{output:?}");
    (root, path)
}

/// An exported file can be imported again.
#[test]
#[ignore = "slow"]
fn exported_file_has_all_keys() {
    for node in Node::of_each_shape() {
        let mut client = node.connect();
        let (_root, path) = export_sample(&node);
        client.cmd_ok("FLUSHALL");
        assert_eq!(import(&node, &path).stdout, "5001 keys were written\n");
        assert_eq!(client.cmd("GET key:4999"), bulk("4999"));
        assert!(client.cmd("GET large") == bulk("v".repeat(10 << 20)));
        assert_eq!(client.cmd("PEXPIRETIME large"), Value::Integer(4_102_444_800_000));
    }
}

#[test]
#[ignore = "needs Redis"]
fn redis_loads_an_export() {
    for node in Node::of_each_shape() {
        let (_root, path) = export_sample(&node);
        let redis = Redis::load(&path);
        let mut client = Client::connect(redis.address);
        assert_eq!(client.cmd("DBSIZE"), Value::Integer(5_001));
        assert_eq!(client.cmd("PEXPIRETIME large"), Value::Integer(4_102_444_800_000));
    }
}

#[test]
fn import_into_an_evicting_node_fails() {
    let node = Node::start_with(SHAPES[0], &[("storage", "cache"), ("max_memory", "2MiB")]);
    let (_root, file) = temp_path("log.aof");
    let commands: Vec<String> = (0..500).map(|key| format!("SETRANGE {key} 9999 x")).collect();
    std::fs::write(&file, encode_aof(&commands.join("; "))).unwrap();
    let output = import(&node, &file);
    output.assert_code(1);
    assert!(output.stdout.contains("evicted by the node"), "{output:?}");
}

/// The tool reads 64 requests' worth of a collection at once, which is 512 KiB for this target.
#[test]
#[ignore = "slow"]
fn collections_are_read_in_parts() {
    let (source, (_root, path)) = (Node::on_one_core(), temp_path("dump.rdb"));
    let (mut client, value) = (source.connect(), "v".repeat(500));
    for form in ["RPUSH l V", "SADD s V", "ZADD z N V", "HSET h N V", "XADD x * f V"] {
        let line = |it: u32| form.replace(" N", &format!(" {}", it * 7 % 3_001));
        client.pipeline((0..3_000).map(|it| line(it).replace(" V", &format!(" {it}{value}"))));
    }
    client.cmd_ok("XGROUP CREATE x g 0");
    client.cmd("XREADGROUP GROUP g c COUNT 1000 STREAMS x >");
    client.cmd("HPEXPIREAT h 4102444800000 FIELDS 4 7 700 1400 2800");
    client.cmd("PEXPIREAT z 4102444800000");
    let from = source.address.to_string();
    for format in ["portable", "redis", "valkey"] {
        run_cli(&["export", utf8(&path), "--node", &from, "--format", format]).assert_success();
        let target = Node::start_with(SHAPES[1], &[("max_value", "64KiB")]);
        assert_eq!(import(&target, &path).assert_success(), "5 keys were written\n");
        let verified =
            run_cli(&["verify", &format!("redis://{from}"), &target.address.to_string()]);
        assert_eq!(verified.assert_success(), "no difference in 5 keys\n");
    }
}

/// Each collection exceeds `max_value`, so it is imported in parts.
#[test]
#[ignore = "slow"]
fn collections_survive_export_and_import() {
    let node = Node::start_with(SHAPES[1], &[("max_value", "100KiB")]);
    let mut client = node.connect();
    for form in ["RPUSH l", "SADD s", "ZADD z 1.5", "XADD x * f"] {
        client.pipeline((0..600).map(|number| format!("{form} {number:0200}")));
    }
    client.cmd_ok("XGROUP CREATE x g 0");
    client.cmd("XREADGROUP GROUP g c COUNT 150 STREAMS x >");
    assert_eq!(client.cmd_text("XTRIM x MAXLEN 493"), "107");
    assert_eq!(client.cmd_text("EXPIRE l 9999"), "1");
    let reads = "LRANGE l 0 -1; PEXPIRETIME l; SMEMBERS s; ZRANGE z 0 -1 WITHSCORES; XINFO STREAM x FULL COUNT 0";
    let read = |client: &mut Client| client.pipeline(reads.split("; ").map(str::to_owned));
    let (before, (_root, path)) = (read(&mut client), temp_path("dump.rdb"));
    run_cli(&["export", utf8(&path), "--from", &node.address.to_string()]).assert_success();
    client.cmd("DEL s z x");
    assert_eq!(import(&node, &path).stdout, "4 keys were written\n");
    assert!(read(&mut client) == before);
}

/// Without `INFO`, a tool cannot see evictions, restarts, corrupt keys, or the other primaries of a source.
#[test]
fn tools_give_no_verdict_without_info() {
    let (node, (_root, file)) = (Node::on_one_core(), temp_path("log.aof"));
    std::fs::write(&file, encode_aof("SET key value")).unwrap();
    let (url, file) = (format!("redis://tool:secret@{}", node.address), utf8(&file));
    let dump = format!("{file}.rdb");
    let commands: [&[&str]; 3] = [
        &["import", file, "--node", &url],
        &["export", &dump, "--node", &url],
        &["verify", &url, &url],
    ];
    node.connect().cmd_ok("ACL SETUSER tool on >secret ~* +@all -info");
    commands.iter().for_each(|it| run_cli(it).assert_failure("refused INFO"));
    node.connect().cmd_ok("ACL SETUSER tool -@dangerous +info +restore");
    commands.iter().for_each(|it| run_cli(it).assert_code(0));
}
