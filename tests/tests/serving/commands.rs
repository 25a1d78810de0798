//! Checks every command against the replies and error texts of Redis 7.2, on nodes of several
//! shapes. If Redis is installed, the same requests are also sent to it.

use std::net::SocketAddr;

use gridkv_tests::client::{Client, text};
use gridkv_tests::data::on_disk;
use gridkv_tests::node::{Node, SHAPES, Shape, with};
use gridkv_tests::redis::Redis;
use gridkv_tests::script::{MatchKind, Scenario, Step, parse, render};
use gridkv_tests::wait_for;

const TABLES: [(&str, &str); 13] = [
    ("functions.txt", include_str!("../../fixtures/tables/functions.txt")),
    ("geo.txt", include_str!("../../fixtures/tables/geo.txt")),
    ("collections.txt", include_str!("../../fixtures/tables/collections.txt")),
    ("once.txt", include_str!("../../fixtures/tables/once.txt")),
    ("hashes.txt", include_str!("../../fixtures/tables/hashes.txt")),
    ("strings.txt", include_str!("../../fixtures/tables/strings.txt")),
    ("keys.txt", include_str!("../../fixtures/tables/keys.txt")),
    ("connection.txt", include_str!("../../fixtures/tables/connection.txt")),
    ("bits.txt", include_str!("../../fixtures/tables/bits.txt")),
    ("transactions.txt", include_str!("../../fixtures/tables/transactions.txt")),
    ("scripts.txt", include_str!("../../fixtures/tables/scripts.txt")),
    ("users.txt", include_str!("../../fixtures/tables/users.txt")),
    ("server.txt", include_str!("../../fixtures/tables/server.txt")),
];

fn start(shape: Shape) -> Node {
    Node::start_with(shape, &[("debug_commands", "true")])
}

/// Returns a new connection to an empty store, once it is the only connection.
fn connect_and_flush(address: SocketAddr) -> Client {
    let mut client = Client::connect(address);
    wait_for("earlier clients are gone", || text(&client.cmd("CLIENT LIST")).lines().count() == 1);
    client.cmd_ok("FLUSHALL");
    client
}

/// Returns the replies to one step. A missing reply is replaced by how the connection ended.
fn run_step(client: &mut Client, step: &Step) -> Vec<String> {
    client.send(&step.args);
    let reply = |client: &mut Client| match client.try_reply_bytes() {
        Ok(bytes) => render(&bytes),
        Err(end) => format!("{end:?}"),
    };
    step.replies.iter().map(|_| reply(client)).collect()
}

/// Reruns a scenario if its differences may be due to elapsed time, since a second boundary can
/// fall between any two requests.
fn retry_on_timing(mut differences: impl FnMut() -> Vec<String>) -> Vec<String> {
    let is_time_dependent = |it: &String| it.contains("TTL") || it.contains("IDLETIME");
    let stable = (0..3).map(|_| differences()).find(|diffs| !diffs.iter().any(is_time_dependent));
    stable.unwrap_or_else(differences)
}

/// Formats a step's location and arguments for a failure message.
fn describe_step(file: &str, step: &Step) -> String {
    let words: Vec<_> = step.args.iter().map(|word| word.escape_ascii().to_string()).collect();
    format!("{file}:{}: {}", step.line, words.join(" "))
}

/// Runs a scenario and returns its differences from the table, one paragraph each.
fn diff_with_table(file: &str, scenario: &Scenario, address: SocketAddr) -> Vec<String> {
    let mut client = connect_and_flush(address);
    let mut diffs = Vec::new();
    for step in &scenario.steps {
        for (expected, reply) in step.replies.iter().zip(run_step(&mut client, step)) {
            if !expected.matches(&reply) {
                let (location, text) = (describe_step(file, step), &expected.text);
                diffs.push(format!("{location}\n  expected {text}\n       got {reply}"));
            }
            if ["Closed", "Reset", "TimedOut"].contains(&reply.as_str()) {
                return diffs;
            }
        }
    }
    diffs
}

/// Runs `diff` on every scenario of every table and returns all differences.
fn diff_all(diff: impl Fn(&str, &Scenario) -> Vec<String>) -> Vec<String> {
    let mut diffs = Vec::new();
    for (file, table) in TABLES {
        for scenario in parse(table) {
            diffs.extend(retry_on_timing(|| diff(file, &scenario)));
        }
    }
    diffs
}

#[test]
fn every_command_matches_the_tables() {
    for shape in SHAPES {
        let node = start(shape);
        let diffs = diff_all(|file, scenario| diff_with_table(file, scenario, node.address));
        node.stop();
        assert!(diffs.is_empty(), "{shape:?}:\n{}", diffs.join("\n"));
    }
}

/// Requests whose replies in the tables only apply to the memory backend.
const IN_MEMORY_ONLY: [&str; 2] = ["OBJECT FREQ s", "CONFIG GET appendonly"];

/// On disk, replies wait for durability and some commands execute twice. With one shard, one of the
/// two cores owns no shard.
#[test]
#[ignore = "slow"]
fn every_command_matches_the_tables_on_disk() {
    for shape in [Shape { cores: 2, shards: 1 }, SHAPES[2]] {
        let temp_dir = tempfile::tempdir().unwrap();
        let on_disk = on_disk(shape, &temp_dir.path().join("data"));
        let node = Node::open(with(on_disk, "debug_commands", "true"));
        let mut diffs = diff_all(|file, scenario| diff_with_table(file, scenario, node.address));
        node.stop();
        diffs.retain(|diff| {
            !IN_MEMORY_ONLY.iter().any(|line| diff.contains(&format!(": {line}\n")))
        });
        assert!(diffs.is_empty(), "{shape:?}:\n{}", diffs.join("\n"));
    }
}

/// Returns the differences between GridKV's replies and Redis's, one paragraph each.
fn diff_with_redis(file: &str, scenario: &Scenario, addresses: [SocketAddr; 2]) -> Vec<String> {
    let [mut ours, mut theirs] = addresses.map(connect_and_flush);
    let mut diffs = Vec::new();
    for step in &scenario.steps {
        if step.replies.iter().any(|reply| reply.kind == MatchKind::Closed) {
            continue;
        }
        let (our_replies, their_replies) = (run_step(&mut ours, step), run_step(&mut theirs, step));
        for (expected, (our, their)) in
            step.replies.iter().zip(our_replies.iter().zip(&their_replies))
        {
            if !expected.are_equivalent(our, their) {
                let location = describe_step(file, step);
                diffs.push(format!("{location}\n   ours {our}\n  theirs {their}"));
            }
        }
    }
    diffs
}

#[test]
#[ignore = "needs Redis"]
fn redis_gives_the_same_replies() {
    let redis = Redis::start("redis-server");
    let node = start(SHAPES[1]);
    let addresses = [node.address, redis.address];
    let diffs = diff_all(|file, scenario| diff_with_redis(file, scenario, addresses));
    node.stop();
    assert!(diffs.is_empty(), "{} differences:\n{}", diffs.len(), diffs.join("\n"));
}

#[test]
fn info_follows_config_set() {
    let node = start(SHAPES[1]);
    let mut client = node.connect();
    let changes = "CONFIG SET maxmemory 100mb maxmemory-policy allkeys-lfu maxclients 77";
    client.cmd_ok(changes);
    let report = text(&client.cmd("INFO"));
    for line in ["maxmemory:104857600", "maxmemory_policy:allkeys-lfu", "maxclients:77"] {
        assert!(report.lines().any(|it| it == line), "{line} is not in {report}");
    }
}
