//! Collections with pages in disk-backed stores.

use std::path::Path;

use gridkv_core::resp::Value;
use gridkv_tests::checks::strings::{assert_string, check_long_string};
use gridkv_tests::client::{Client, encode_line, items, text};
use gridkv_tests::cluster::free_address;
use gridkv_tests::data::{corrupt, on_disk, reopened, restore, temp_path, utf8};
use gridkv_tests::node::{Node, SHAPES, with};
use gridkv_tests::pages::{assert_members, check_deltas, element, fill};
use gridkv_tests::server::{ServerProcess, run_cli};
use gridkv_tests::wait_for;
use rustix::process::Signal;

fn start(data: &Path, storage: &str) -> (ServerProcess, Client) {
    let options = "--cores 1 --segment 4MiB --cache 1MiB --max-memory 2MiB --durability commit";
    let arguments =
        ["--storage", storage, "--data", utf8(data)].into_iter().chain(options.split(' '));
    let program = ServerProcess::start(&arguments.collect::<Vec<_>>());
    let client = program.connect();
    (program, client)
}

fn kill(mut program: ServerProcess) {
    program.signal(Signal::KILL);
    program.wait();
}

fn check_kills(storage: &str) {
    let (_root, data) = temp_path("data");
    let (program, mut client) = start(&data, storage);
    fill(&mut client, "ZADD z", 0..1_000, 1_000);
    assert!(program.metric("gridkv_payload_bytes") > 2 << 20, "the set exceeds the memory limit");
    let add = |it| encode_line(&format!("ZADD z {it} {}", element(it, 1_000)));
    client.send_raw(&(1_000..1_100).flat_map(add).collect::<Vec<_>>());
    (0..20).for_each(|_| assert_eq!(client.reply_text(), "1"));
    kill(program);

    let (program, mut client) = start(&data, storage);
    let count = client.cmd_text("ZCARD z").parse().expect("the reply is a number");
    assert!(count >= 1_020, "{count}");
    assert_eq!(client.cmd_text(&format!("ZRANK z {}", element(999, 1_000))), "999");
    assert_members(&mut client, "ZRANGE z 0 -1", 0..count, 1_000);
    assert_eq!(client.cmd_text("ZREMRANGEBYRANK z 10 -1"), (count - 10).to_string());
    kill(program);

    let (program, mut client) = start(&data, storage);
    wait_for("the detached pages are deleted", || program.metric("gridkv_payload_bytes") < 200_000);
    assert_members(&mut client, "ZRANGE z 0 -1", 0..10, 1_000);
    fill(&mut client, "ZADD z", 10..1_000, 1_000);
    assert_eq!(client.cmd_text("DEL z"), "1");
    kill(program);

    let (program, _) = start(&data, storage);
    wait_for("the pages are deleted", || program.metric("gridkv_payload_bytes") == 0);
}

#[test]
#[ignore = "slow"]
fn file_survives_kills_during_splits_and_sweeps() {
    check_kills("file");
}

#[test]
#[ignore = "slow"]
fn lsm_survives_kills_during_splits_and_sweeps() {
    check_kills("lsm");
}

/// The keys `a` and `b` are in different shards. Many moves are in flight at each kill.
#[test]
#[ignore = "slow"]
fn moves_between_shards_survive_kills() {
    const PAIR_COUNT: usize = 16;
    for storage in ["file", "lsm"] {
        let (_root, data) = temp_path("data");
        let start = |more: &str| {
            let options =
                format!("--storage {storage} --shards 2 --segment 1MiB --durability commit {more}");
            ServerProcess::start(
                &options.split_whitespace().chain(["--data", utf8(&data)]).collect::<Vec<_>>(),
            )
        };
        for round in 0..6 {
            let program = start("");
            let mut clients: Vec<_> = (0..PAIR_COUNT).map(|_| program.connect()).collect();
            for (pair, client) in clients.iter_mut().enumerate() {
                let [a, b] = ["a", "b"].map(|tag| format!("{{{tag}}}{pair}"));
                if round == 0 {
                    client.cmd(&format!("RPUSH {a} job"));
                }
                assert_eq!(client.cmd_text(&format!("EXISTS {a} {b}")), "1", "{storage}");
                let moves = [format!("RENAME {a} {b}"), format!("RPOPLPUSH {b} {a}")];
                client.send_raw(&moves.map(|it| encode_line(&it)).concat().repeat(200));
            }
            clients[PAIR_COUNT - 1].reply_text();
            kill(program);
        }
        let check = |mut client: Client| {
            for pair in 0..PAIR_COUNT {
                wait_for("one key exists", || {
                    client.cmd_text(&format!("EXISTS {{a}}{pair} {{b}}{pair}")) == "1"
                });
            }
        };
        // The last kill precedes resharding, or the conversion to a cluster.
        if storage == "file" {
            check(Node::open(with(reopened(3, &data), "pinned", "false")).connect());
        } else {
            check(
                start(&format!("--cluster {} --bootstrap --replicas 1", free_address())).connect(),
            );
        }
    }
}

#[test]
fn pages_survive_a_snapshot_and_resharding() {
    let (root, data) = temp_path("data");
    let copy = root.path().join("copy");
    let node = Node::open(on_disk(SHAPES[1], &data));
    fill(&mut node.connect(), "RPUSH l", 0..500, 100);
    let snapshot = node.blocking().snapshot(None).unwrap().path;
    assert_eq!(restore(&snapshot, &copy, 5), 1);
    let node = Node::open(reopened(2, &copy));
    assert_members(&mut node.connect(), "LRANGE l 0 -1", 0..500, 100);
    node.connect().cmd("PEXPIRE l 1");
    wait_for("the pages are deleted", || node.blocking().stats().unwrap().hidden_count == 0);
}

#[test]
fn check_names_a_damaged_collection() {
    let (_root, data) = temp_path("data");
    let node = Node::open(on_disk(SHAPES[0], &data));
    let mut client = node.connect();
    client.cmd_ok("SELECT 2");
    fill(&mut client, "RPUSH l", 0..100, 2_000);
    fill(&mut client, "ZADD z", 0..300, 50);
    node.stop();
    let check = || run_cli(&["check", "--data", utf8(&data)]);
    check().assert_success();
    corrupt(&data, element(57, 2_000).as_bytes());
    let report = check().stdout;
    assert!(
        report.contains("damaged collection \"l\" in database 2") && !report.contains("\"z\""),
        "{report}"
    );
}

/// The name is stored in the root and in the owner record, so both become corrupt.
#[test]
fn corrupt_collection_can_be_created_again() {
    let (_root, data) = temp_path("data");
    let node = Node::open(on_disk(SHAPES[0], &data));
    fill(&mut node.connect(), "RPUSH victim", 0..100, 2_000);
    node.stop();
    corrupt(&data, b"victim");
    let node = Node::open(on_disk(SHAPES[0], &data));
    let mut client = node.connect();
    assert_eq!(client.cmd_text("DEL victim"), "1");
    fill(&mut client, "RPUSH victim", 0..200, 2_000);
    assert_members(&mut client, "LRANGE victim 0 -1", 0..200, 2_000);
}

#[test]
#[ignore = "slow"]
fn change_of_a_large_hash_writes_little() {
    let (_root, data) = temp_path("data");
    let program = ServerProcess::on_disk(&data, "--cores 1 --durability commit");
    let mut client = program.connect();
    fill(&mut client, "HSET h", 0..10_000, 100);
    let before = program.metric("gridkv_wal_written_bytes_total");
    (0..20).for_each(|it| assert_eq!(client.cmd_text(&format!("HINCRBY h new{it} 1")), "1"));
    let bytes = (program.metric("gridkv_wal_written_bytes_total") - before) / 20;
    assert!(bytes <= 16 << 10, "{bytes}");
}

#[test]
#[ignore = "slow"]
fn small_changes_are_deltas() {
    let (_root, data) = temp_path("data");
    let node = Node::open(on_disk(SHAPES[1], &data));
    let delta_count = || node.blocking().log_stats().unwrap().unwrap().delta_count;
    check_deltas(&mut node.connect(), &node.key_per_shard(), delta_count);
}

/// The second command reads the pages that the first has edited, and the script's edits are undone.
#[test]
fn transaction_holds_and_undoes_edits() {
    let (_root, data) = temp_path("data");
    let (program, mut client) = start(&data, "file");
    fill(&mut client, "RPUSH l", 0..200, 100);
    // These make the page dirty, so that the store lends it.
    let (same, wrong) = (element(100, 100), element(0, 100));
    [&wrong, &same].into_iter().for_each(|it| client.call_ok(&["LSET", "l", "100", it]));
    assert!(program.metric("gridkv_wal_dirty_bytes") > 1_000);
    let requests: [&[&str]; 3] =
        [&["LSET", "l", "100", &wrong], &["LINDEX", "l", "100"], &["LSET", "l", "100", &same]];
    assert_eq!(text(&client.exec(&requests).unwrap()[1]), wrong);
    let fails = "redis.call('LSET', 'l', 100, 'undone') return redis.call('INCR', 'l')";
    // After an earlier write, the script has to return to a savepoint.
    let requests: [&[&str]; 3] =
        [&["SET", "k", "v"], &["EVAL", fails, "1", "l"], &["LINDEX", "l", "100"]];
    assert_eq!(text(&client.exec(&requests).unwrap()[2]), same);
    assert_members(&mut client, "LRANGE l 0 -1", 0..200, 100);
    kill(program);

    let (_program, mut client) = start(&data, "file");
    assert_members(&mut client, "LRANGE l 0 -1", 0..200, 100);
}

/// The index has about 1,500 pages, and none is in memory after the restart.
#[test]
#[ignore = "slow"]
fn geospatial_search_reads_only_nearby_pages() {
    const SIDE: usize = 150;
    let (_root, data) = temp_path("data");
    let node = Node::open(on_disk(SHAPES[0], &data));
    let mut client = node.connect();
    for row in 0..SIDE {
        let place =
            |column| format!(" 10.{column:03} 50.{row:03} {}", element(row * SIDE + column, 40));
        client.cmd(&format!("GEOADD g{}", (0..SIDE).map(place).collect::<String>()));
    }
    node.stop();

    let node = Node::open(reopened(1, &data));
    let read_count = || node.blocking().log_stats().unwrap().unwrap().read_count;
    let mut client = node.connect();
    let mut search = |area: &str| {
        let before = read_count();
        (items(&client.cmd(&format!("GEOSEARCH g {area}"))).len(), read_count() - before)
    };
    let near = search("FROMLONLAT 10.07 50.07 BYRADIUS 120 m");
    let row = search("FROMLONLAT 10.07 50.02 BYBOX 100000 10 m");
    let first = search("FROMLONLAT 10 50 BYRADIUS 100 km COUNT 3 ANY");
    let all = search("BYPOLYGON 3 9 49 12 49 10 52");
    assert_eq!([near.0, row.0, first.0, all.0], [5, SIDE, 3, SIDE * SIDE]);
    assert!(near.1 > 0 && near.1.max(first.1) * 10 < all.1, "{near:?} {first:?} {all:?}");
    assert!(row.1 * 3 < all.1, "{row:?} {all:?}");
}

#[test]
fn partial_read_pages_a_string_on_disk() {
    let (_root, data) = temp_path("data");
    let model: Vec<u8> = (0..=250).cycle().take(3 << 20).collect();
    let (program, mut client) = start(&data, "file");
    client.call_ok(&[b"SET", &b"s"[..], &model, b"EXAT", b"4000000000"]);
    kill(program);

    let (program, mut client) = start(&data, "file");
    let mut watcher = program.connect();
    watcher.cmd_ok("WATCH s");
    // The value exceeds the cache, so each read of the whole record goes to the disk, until it has pages.
    wait_for("a page is cached", || {
        let read_count = program.metric("gridkv_wal_reads_total");
        assert_eq!(client.cmd_text("GETBIT s 15"), "1");
        program.metric("gridkv_wal_reads_total") == read_count
    });
    watcher.cmd_ok("MULTI");
    watcher.cmd("EXPIRETIME s");
    assert_eq!(items(&watcher.cmd("EXEC")), [Value::Integer(4_000_000_000)]);
    kill(program);

    let (_program, mut client) = start(&data, "file");
    assert_string(&mut client, "s", &model);
}

#[test]
fn long_string_survives_kills() {
    let (_root, data) = temp_path("data");
    let mut model = vec![1; 3 << 20];
    for seed in 0..2 {
        let (program, mut client) = start(&data, "file");
        if seed == 0 {
            client.call_ok(&[b"SET", &b"s"[..], &model]);
        }
        check_long_string(&mut client, "s", &mut model, seed);
        kill(program);
    }
    let (program, mut client) = start(&data, "file");
    // The value exceeds the cache, so reading all of it would go to the disk each time.
    assert_eq!(client.cmd_text("GETBIT s 24000007"), "1");
    let read_count = program.metric("gridkv_wal_reads_total");
    assert_eq!(client.cmd_text("GETBIT s 24000015"), "1");
    assert_eq!(program.metric("gridkv_wal_reads_total"), read_count);
    assert_string(&mut client, "s", &model);
}
