//! An idle node uses no CPU.
//!
//! This is the only test that measures over a fixed time instead of waiting for a condition,
//! because the condition is that nothing happens for three seconds. A spinning core uses 100% of a
//! CPU and a sleeping one far less than 1%. The threshold is 10%. It is independent of machine
//! load, because the test measures the process's CPU time. `idle = poll` is excluded, since it
//! spins by definition.

use std::time::{Duration, Instant};

use gridkv_core::resp::Value;
use gridkv_tests::client::numbered_keys;
use gridkv_tests::process::{cpu_ticks, eprint_line};
use gridkv_tests::server::ServerProcess;
use gridkv_tests::wait_for;

/// Duration of the idle measurement.
const MEASURE_TIME: Duration = Duration::from_secs(3);

/// 10 % of that time, in hundredths of a second of CPU time.
const TICKS_MAX: u64 = 30;

/// Time within which a store finishes its background work. With durability `none`, it writes after
/// one second.
const QUIET_PERIOD: Duration = Duration::from_millis(1_500);

/// Returns the WAL metrics that change whenever a node does any work.
fn wal_metrics(program: &ServerProcess) -> Vec<String> {
    let (_, metrics) = program.http_get("/metrics");
    let names = ["commits_total", "syncs_total", "written_bytes_total", "disk_bytes", "segments"];
    let is_wanted =
        |line: &&str| names.iter().any(|name| line.starts_with(&format!("gridkv_wal_{name} ")));
    let found: Vec<String> = metrics.lines().filter(is_wanted).map(str::to_owned).collect();
    assert_eq!(found.len(), names.len(), "{metrics}");
    found
}

/// Waits until the WAL metrics of all nodes have been stable for a while.
fn wait_until_quiet(programs: &[ServerProcess]) {
    let all = || programs.iter().flat_map(wal_metrics).collect::<Vec<_>>();
    let (mut seen, mut since) = (all(), Instant::now());
    wait_for("nothing is written any more", || {
        let found = all();
        if found != seen {
            (seen, since) = (found, Instant::now());
        }
        since.elapsed() > QUIET_PERIOD
    });
}

/// An idle node uses no CPU, regardless of its durability level and idle strategy.
#[test]
#[ignore = "slow"]
fn idle_node_uses_no_cpu() {
    let root = tempfile::tempdir().unwrap();
    let (mut labels, mut programs, mut clients) = (Vec::new(), Vec::new(), Vec::new());
    for durability in ["commit", "interval:200ms", "none"] {
        for idle in ["park", "batch:100us", "spin:50us"] {
            let label = format!("--durability {durability} --idle {idle}");
            let data = root.path().join(format!("{durability} {idle}"));
            let program =
                ServerProcess::on_disk(data, &format!("--cores 1 --segment 1MiB {label}"));
            let mut client = program.connect();
            client.set_each(&numbered_keys(100), "value");
            assert_eq!(client.cmd("DEL key:0"), Value::Integer(1));
            labels.push(label);
            programs.push(program);
            clients.push(client);
        }
    }
    // The flush makes the timer of the transaction over two shards unnecessary.
    let flushed = ServerProcess::on_disk(root.path().join("flushed"), "--cores 1 --shards 2");
    let replies = flushed.connect().pipeline(["MSETNX a 1 b 2", "FLUSHALL"].map(str::to_owned));
    assert_eq!(replies[0], Value::Integer(1));
    labels.push("after a flush".to_owned());
    programs.push(flushed);
    wait_until_quiet(&programs);
    let used = || programs.iter().map(|program| cpu_ticks(program.id())).collect::<Vec<_>>();
    let before = used();
    std::thread::sleep(MEASURE_TIME);
    let after = used();
    let mut busy = Vec::new();
    for (index, label) in labels.iter().enumerate() {
        let ticks = after[index] - before[index];
        eprint_line(&format!("{label}: {ticks} hundredths of a second in {MEASURE_TIME:?}"));
        if ticks > TICKS_MAX {
            busy.push(format!("{label}: {ticks} ticks"));
        }
    }
    assert!(busy.is_empty(), "CPU time used while idle: {busy:?}");
}
