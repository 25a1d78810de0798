//! Tests of `cluster` with real servers.

use std::path::Path;

use crate::program::bench;

/// The primary is killed during the partition, so counting the jobs waits for the failover.
#[test]
#[ignore = "needs Valkey, iproute2 and user namespaces"]
fn partition_loses_jobs_only_with_sentinel() {
    // `cargo test --workspace` builds this binary.
    let gridkv = Path::new(env!("CARGO_BIN_EXE_gridkv-bench")).with_file_name("gridkv-tested");
    let page = tempfile::NamedTempFile::new().unwrap();
    let arguments = [
        "cluster",
        &format!("--gridkv={}", gridkv.display()),
        &format!("--html={}", page.path().display()),
        "--node=--cores 1 --pinned false --storage memory",
        "--versus=valkey-server --repl-diskless-sync-delay 0",
        "--sentinel=down-after-milliseconds 2000",
        "--sentinel=failover-timeout 2000",
    ];
    let line = "--workload queue-list --mix push=100 --keys 2 --rate 100 -c 3 --warmup 500ms \
                --duration 3s --fault 0s:partition:1 --fault 2s:kill:1 --errors-max 1 --json -";
    let run = bench("none", &arguments, line);
    run.assert_success();
    let report = run.json();
    let [own, other] = [&report, &report["versus"]].map(|it| &it["metrics"]["jobs"]);
    assert!(own["acknowledged"].as_u64() > Some(0) && own["lost"] == 0, "{own}");
    // A kill alone loses only the jobs that are being replicated.
    assert!(other["lost"].as_u64() > Some(10), "{other}");
    let answer = report["answer"].to_string();
    assert!(answer.starts_with("[\"GridKV") && answer.contains("with Sentinel LOST"), "{answer}");
    assert!(answer.contains("down-after-milliseconds 2000), and no log"), "{answer}");
    let page = std::fs::read_to_string(page).unwrap();
    let (_, plots) = page.rsplit_once("Over time").unwrap();
    for label in ["GridKV", "with Sentinel", "partition node 1"] {
        assert!(plots.contains(label), "{label}");
    }
}
