//! The memory budgets of a node, which its shards and its requests share.

use gridkv_core::resp::Value;
use gridkv_tests::client::{Client, bulk, ok};
use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::data::{temp_path, utf8};
use gridkv_tests::long_requests::{BURST_CLIENT_COUNT, burst};
use gridkv_tests::server::ServerProcess;
use gridkv_tests::wait_for;

/// A copy for each client would take 400 MB.
#[test]
#[ignore = "slow"]
fn concurrent_transactions_share_their_working_memory() {
    let (_directory, data) = temp_path("data");
    let options = "--cores 2 --request-memory 64MiB";
    let mut server = ServerProcess::on_disk(&data, options);
    server.connect().call_ok(&[&b"SET"[..], b"bits", &[vec![0; 4_000_000], vec![0x80]].concat()]);
    server.terminate();
    let server = ServerProcess::on_disk(&data, options);
    let bits = Value::Array(vec![Value::Integer(0), Value::Integer(1)]);
    let growth = burst(&server, &["MULTI", "GETBIT bits 1", "GETBIT bits 32000000", "EXEC"], &bits);
    assert!(growth < 150, "{growth} MiB for transactions");
    let script = "EVAL_RO local\ts=string.rep('v',4e6)redis.call('mget','a','b')return#s 0";
    let growth = burst(&server, &[script], &Value::Integer(4_000_000));
    assert!(growth < 200, "{growth} MiB for scripts");
}

/// A disk block for each key would take 240 MB.
#[test]
#[ignore = "slow"]
fn cold_reads_keep_no_block_per_key() {
    let (_directory, data) = temp_path("data");
    let keys: Vec<_> = (0..60_000 / BURST_CLIENT_COUNT).map(|it| format!("{{$}}{it}")).collect();
    let mut server = ServerProcess::on_disk(&data, "--cores 1");
    let mut client = server.connect();
    for number in 0..BURST_CLIENT_COUNT {
        let write = format!("MSET {} v", keys.join(" v ")).replace('$', &number.to_string());
        assert_eq!(client.cmd(&write), ok());
    }
    server.terminate();
    let server = ServerProcess::on_disk(&data, "--cores 1");
    let values = Value::Array(vec![Value::Array(vec![bulk("v"); keys.len()])]);
    let growth = burst(&server, &["MULTI", &format!("MGET {}", keys.join(" ")), "EXEC"], &values);
    assert!(growth < 130, "{growth} MiB");
}

const SMALL_BUDGETS: &str = "--cache 8MiB --request-memory 16MiB --script-timeout 60s";

/// Each request uses 160 MB of values, which are too short to be loaded one at a time.
fn use_more_than_the_budget(server: &ServerProcess) {
    let (mut client, value) = (server.connect(), "v".repeat(50_000));
    client.allow_long_requests();
    let keys: Vec<_> = (0..3_200).map(|it| format!("{{a}}{it}")).collect();
    for keys in keys.chunks(16) {
        client.pipeline(keys.iter().map(|key| format!("SET {key} {value}")));
    }
    let (fields, value) = (&keys[..160], value.repeat(20));
    fields.iter().for_each(|field| _ = client.call(&["HSET", "hash", field, &value]));
    let (all, fields) = (keys.join(" "), fields.join(" "));
    let script = "for i = 0, 3299 do redis.call('strlen', KEYS[1] .. i % 3200) end \
                  return redis.call('setrange', KEYS[1], 3999999, 'v')";
    let reads = keys.iter().map(|key| format!("STRLEN {key}\n")).collect::<Vec<_>>().concat();
    for (lines, expected) in [
        (format!("EVAL {} 1 {{a}}", script.replace(' ', "\t")), "4000000"),
        (format!("MULTI\n{reads}SETRANGE {{a}}0 0 v\nEXEC"), &*["50000"; 3_201].join(" ")),
        (format!("EXISTS {all}"), "3200"),
        (format!("MGET {all}"), "OOM"),
        (format!("DEL {all}"), "3200"),
        (format!("HMGET hash {fields}"), "OOM"),
        (format!("HEXPIRE hash 1000 FIELDS 160 {fields}"), "OOM"),
        (format!("HDEL hash {fields}"), "160"),
    ] {
        let peak = || gridkv_tests::process::peak_resident_bytes(server.id()).expect("it runs");
        let before = peak();
        lines.lines().for_each(|line| client.send(&line.split(' ').collect::<Vec<_>>()));
        let reply = lines.lines().fold(String::new(), |_, _| client.reply_text());
        assert!(reply.contains(expected), "{lines:.20}: {reply:.100}");
        let growth = peak().saturating_sub(before) >> 20;
        assert!(growth < 100, "{lines:.20}: {growth} MiB");
    }
}

#[test]
#[ignore = "slow"]
fn transaction_drops_values_above_the_budget() {
    let (_directory, data) = temp_path("data");
    use_more_than_the_budget(&ServerProcess::on_disk(&data, &format!("--cores 1 {SMALL_BUDGETS}")));
}

#[test]
#[ignore = "slow"]
fn leader_drops_values_above_the_budget() {
    let spec = Spec::default().with("--replicas 1 --storage file").with(SMALL_BUDGETS);
    use_more_than_the_budget(Cluster::start_ready(1, &spec.with("--cores 1")).members[0].program());
}

/// A request that waits for memory must not load its element at each retry.
#[test]
#[ignore = "slow"]
fn waiting_requests_read_their_elements_once() {
    let (_directory, data) = temp_path("data");
    let server = ServerProcess::on_disk(&data, "--cores 1 --cache 1MiB --request-memory 16MiB");
    let (mut client, value) = (server.connect(), "v".repeat(500_000));
    (0..BURST_CLIENT_COUNT)
        .for_each(|it| _ = client.call(&["RPUSH", &it.to_string(), &value, &value]));
    let before = server.metric("gridkv_wal_reads_total");
    burst(&server, &["LRANGE $ 0 -1"], &Value::Array(vec![bulk(&value); 2]));
    let count = server.metric("gridkv_wal_reads_total") - before;
    assert!(count <= 6 * BURST_CLIENT_COUNT as u64, "{count} reads");
}

/// Later tasks start while earlier ones end, and must not inherit their buffers.
#[test]
#[ignore = "slow"]
fn waiting_tasks_inherit_no_buffers() {
    let (_directory, data) = temp_path("data");
    let server = ServerProcess::on_disk(&data, &format!("--cores 1 {SMALL_BUDGETS}"));
    let mut client = server.connect();
    client.allow_long_requests();
    (0..600).for_each(|it| client.cmd_ok(&format!("SET {it} {}", "v".repeat(800_000))));
    let peak = || gridkv_tests::process::peak_resident_bytes(server.id()).expect("it runs");
    let before = peak();
    let replies =
        client.pipeline((0..1_200).map(|it| format!("EXPIRE {} {}", it % 600, 1_000 + it)));
    assert!(replies.iter().all(|it| *it == Value::Integer(1)));
    let growth = peak().saturating_sub(before) >> 20;
    assert!(growth < 100, "{growth} MiB");
}

#[test]
#[ignore = "slow"]
fn rereads_count_towards_the_script_timeout() {
    let (_directory, data) = temp_path("data");
    let server = ServerProcess::on_disk(
        &data,
        "--cores 1 --cache 1MiB --request-memory 8MiB --script-timeout 200ms",
    );
    let mut client = server.connect();
    (0..5).for_each(|it| client.cmd_ok(&format!("SET {it} {}", "v".repeat(4_000_000))));
    let script = "for i = 1, 300 do redis.call('getbit', i % 5, 0) end";
    client.send(&["EVAL", script, "0"]);
    assert!(client.reply_text().contains("time limit"));
}

/// Reads 2,000 keys of 8 kB, which are about twice the cache.
fn read_all(client: &mut Client) {
    let lengths = client.pipeline((0..2_000).map(|it| format!("STRLEN {it}")));
    assert!(lengths.iter().all(|it| *it == Value::Integer(8_000)));
}

#[test]
#[ignore = "slow"]
fn database_can_use_most_of_the_cache() {
    let (_directory, data) = temp_path("data");
    let server = ServerProcess::on_disk(&data, "--cores 2 --shards 16 --segment 1MiB --cache 8MiB");
    let mut client = server.connect();
    client.cmd_ok("SELECT 1");
    client.pipeline((0..2_000).map(|it| format!("SETRANGE {it} 7999 v")));
    let cache_bytes = || server.metric("gridkv_wal_cache_bytes");
    wait_for("the cache is full", || {
        read_all(&mut client);
        cache_bytes() > (8 << 20) / 10 * 8
    });
    client.cmd_ok("CONFIG SET cache 64mb");
    wait_for("all reads hit the cache", || {
        let read_count = server.metric("gridkv_wal_reads_total");
        read_all(&mut client);
        server.metric("gridkv_wal_reads_total") == read_count
    });
    client.cmd_ok("CONFIG SET cache 4mb");
    wait_for("the cache has shrunk", || cache_bytes() <= 4 << 20);
}

#[test]
fn database_can_use_most_of_the_memory() {
    let server = ServerProcess::start(&["--cores", "2", "--shards", "16", "--max-memory", "16MiB"]);
    let (mut client, value) = (server.connect(), "v".repeat(65_000));
    client.cmd_ok("SELECT 1");
    let count =
        (0..300).take_while(|it| client.call(&["SET", &it.to_string(), &value]) == ok()).count();
    assert!((80..=100).contains(&(100 * count * value.len() / (16 << 20))), "{count}");
    client.cmd_ok("SELECT 0");
    client.cmd_ok("SET a 1");
}

/// The two databases are in different shards, and only one of them is in use at a time.
#[test]
#[ignore = "slow"]
fn idle_database_returns_memory_to_a_writer() {
    let options = "--cores 2 --shards 8 --max-memory 32MiB --eviction volatile-lru";
    let server = ServerProcess::start(&options.split(' ').collect::<Vec<_>>());
    let mut client = server.connect();
    let mut write = |database: u8, count: usize, bytes: usize, expiry: &str| {
        client.cmd_ok(&format!("SELECT {database}"));
        let value = "v".repeat(bytes);
        let replies =
            client.pipeline((0..count).map(|it| format!("SET {bytes}:{it} {value}{expiry}")));
        assert_eq!(replies.iter().find(|it| **it != ok()), None, "in database {database}");
    };
    write(1, 20_000, 1, "");
    write(1, 400, 100_000, " EX 10000");
    write(2, 4_000, 4_000, "");
}

/// The values have 400 MB.
#[test]
#[ignore = "slow"]
fn changes_of_cold_values_share_their_memory() {
    for storage in ["file", "lsm"] {
        let (_directory, data) = temp_path("data");
        let options =
            ["--storage", storage, "--data", utf8(&data), "--cores", "1", "--max-memory", "32MiB"];
        let mut server = ServerProcess::start(&options);
        let mut client = server.connect();
        for number in 0..BURST_CLIENT_COUNT {
            client.cmd_ok(&format!("SET key{number} {}", "v".repeat(4_000_000)));
        }
        server.terminate();
        let server = ServerProcess::start(&options);
        let growth = burst(&server, &["APPEND key$ v"], &Value::Integer(4_000_001));
        assert!(growth < 200, "{growth} MiB with {storage}");
    }
}

#[test]
#[ignore = "slow"]
fn store_that_rejects_keys_counts_as_full() {
    for backend in ["memory", "file"] {
        let (_directory, data) = temp_path("data");
        let limits = ["--cores", "1", "--shards", "1", "--max-memory", "1MiB"];
        let server = ServerProcess::start(
            &[&["--storage", backend, "--data", utf8(&data)], &limits[..]].concat(),
        );
        let (mut client, mut keys) = (server.connect(), 0..);
        let mut write =
            || client.pipeline(keys.by_ref().take(500).map(|it| format!("SET {it} v EX 9999")));
        while write().contains(&ok()) {}
        // The rejected keys differ in how much the index would have to grow.
        for key in 0..20 {
            if client.cmd(&format!("SET last{key} v EX 9999")) != ok() {
                assert_eq!(server.metric("gridkv_memory_full_shards"), 1, "{backend}");
            }
        }
        client.cmd_ok("FLUSHALL");
        wait_for("the store has space", || server.metric("gridkv_memory_full_shards") == 0);
    }
}
