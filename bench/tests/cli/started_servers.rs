//! Tests of servers that the benchmark starts itself: output, exit status and cleanup.
//!
//! The servers are instances of this test binary; see `responder`.

use std::time::{Duration, Instant};

use rustix::process::{Signal, kill_process};

use crate::program::{SHORT_RUN, await_condition, await_load, bench, bench_with};
use crate::responder::{command, running_pids};

/// Saves a shell script, and returns its file and a command that runs it with `{port}`.
fn script_command(script: &str) -> (tempfile::NamedTempFile, String) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, script.replace("{port}", "$1")).unwrap();
    let line = format!("sh {} {{port}}", file.path().display());
    (file, line)
}

#[test]
fn server_is_started_loaded_and_stopped() {
    let line = format!("{SHORT_RUN} --load --json -").replace("--duration 50ms", "-n 50");
    let run = bench("plain", &["run", "--cmd", &command("plain", "")], &line);
    run.assert_success();
    let report = run.json();
    assert_eq!(report["preparation"]["loading"]["keys"], 100);
    assert!(report["metrics"]["requests"].as_u64().unwrap() > 0);
    assert_eq!(report["metrics"]["server"]["process_ids"].as_array().unwrap().len(), 1);
}

/// The responder acknowledges every push and keeps nothing.
#[test]
fn lost_jobs_fail_the_run() {
    let line = "--workload queue-list --mix push=1 --warmup 0s -n 30 -c 2";
    for (condition, status) in [("rate>1e9", 1), ("lost>0", 3)] {
        let arguments = ["run", "--cmd", &command("lossy", ""), "--fail-if", condition];
        let run = bench("lossy", &arguments, line);
        run.assert_fails_with("lost");
        assert_eq!(run.output.status.code(), Some(status));
        let headline = run.stdout().lines().next().unwrap().to_owned();
        assert!(headline.ends_with("LOST 30 of 30 acknowledged jobs."), "{headline}");
    }
}

#[test]
fn cpu_time_covers_all_server_processes() {
    let first = command("several", "");
    let second = first.replace("{port}", "{port2}");
    let arguments = ["run", "--cmd", &first, "--cmd", &second];
    let run = bench("several", &arguments, &format!("{SHORT_RUN} --json -"));
    run.assert_success();
    let metrics = &run.json()["metrics"];
    assert_eq!(metrics["server"]["process_ids"].as_array().unwrap().len(), 2);
}

#[test]
fn both_sides_of_comparison_are_started_and_stopped() {
    let server = command("sides", "");
    let arguments = ["compare", "--a-cmd", &server, "--b-cmd", &server];
    let line = format!("{SHORT_RUN} --json -").replace("--duration 50ms", "-n 50");
    let run = bench("sides", &arguments, &line);
    run.assert_success();
    let report = run.json();
    let comparison = &report["comparison"];
    assert_eq!(comparison["a"]["runs"].as_array().unwrap().len(), 5);
    assert_eq!(comparison["ratios"]["rate"]["count"], 5);
    assert_ne!(comparison["a"]["target"], comparison["b"]["target"]);
    let name = comparison["b"]["name"].as_str().unwrap();
    assert!(name.starts_with("cli-") && name.ends_with(" #2"), "{name}");
}

fn is_suspended(id: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{id}/stat")).is_ok_and(|it| it.contains(") T "))
}

#[test]
fn idle_side_is_suspended() {
    let arguments =
        ["compare", "--a-cmd", &command("still-a", ""), "--b-cmd", &command("still-b", "")];
    let run = bench_with("still-a", &arguments, &format!("{SHORT_RUN} --pairs 10000"), |program| {
        let deadline = Instant::now() + Duration::from_secs(20);
        let is_seen = |tag| running_pids(tag).into_iter().any(is_suspended);
        let are_seen = ["still-a", "still-b"].map(|tag| {
            std::iter::repeat_with(|| is_seen(tag)).find(|it| *it || Instant::now() > deadline)
        });
        kill_process(program, Signal::TERM).unwrap();
        assert_eq!(are_seen, [Some(true); 2]);
    });
    run.assert_fails_with("interrupted by a signal");
    assert_eq!(running_pids("still-b"), Vec::<u32>::new());
}

#[test]
fn command_password_is_masked_in_output() {
    for mode in ["", "exit"] {
        let server = command("secret", mode).replacen("env", "env A_PASSWORD=s3cret", 1);
        let run = bench("secret", &["run", "--cmd", &server], &format!("{SHORT_RUN} --json -"));
        let output = run.stdout() + &run.stderr();
        assert!(output.contains("A_PASSWORD=***") && !output.contains("s3cret"), "{output}");
    }
}

#[test]
fn invalid_server_options_print_one_error_line() {
    let run = |line: &str| bench("none", &[], line);
    run("run").assert_fails_with(
        "no target given: specify an address, or a command that starts a server (--cmd)",
    );
    run("compare").assert_fails_with("no target given as A");
    run("run --cmd server-{prot}")
        .assert_fails_with("has the unknown placeholder {prot}; expected {port},");
    run("run --cmd no-such-program-{port}").assert_fails_with("cannot start `no-such-program-");
    run("run in-core --cmd x")
        .assert_fails_with("in-core runs in-process and takes no server command");
    run("run resp://127.0.0.1:1").assert_fails_with("cannot connect to 127.0.0.1:1");
    run("run --server-cpus 4000 --cmd no-{port}").assert_fails_with("cannot start `no-");
}

#[test]
fn early_exit_shows_the_last_output() {
    let run = bench("exits", &["run", "--cmd", &command("exits", "exit")], SHORT_RUN);
    run.assert_fails_with("exited before it was ready (exit status: 3); last output: ");
    run.assert_fails_with("out of luck");
}

#[test]
fn server_that_never_listens_is_stopped() {
    let line = SHORT_RUN.replace("timeout 5s", "timeout 300ms");
    bench("deaf", &["run", "--cmd", &command("deaf", "deaf")], &line)
        .assert_fails_with("was not ready within 0.3 s");
    let mute = bench("mute", &["run", "--cmd", &command("mute", "mute")], SHORT_RUN);
    mute.assert_fails_with("no reply to PING");
}

#[test]
fn failure_of_second_side_stops_the_first() {
    let (good, bad) = (command("second", ""), command("second", "exit"));
    bench("second", &["compare", "--a-cmd", &good, "--b-cmd", &bad], SHORT_RUN)
        .assert_fails_with("out of luck");
}

#[test]
fn server_crash_leaves_a_partial_comparison() {
    let (good, bad) = (command("dies", ""), command("dies", "die-after=3000"));
    let line = format!("{SHORT_RUN} --pairs 100 --rate 5000 --arrivals fixed");
    let run = bench("dies", &["compare", "--a-cmd", &good, "--b-cmd", &bad], &line);
    run.assert_fails_with("exited (exit status: 4); last output: ");
    run.assert_fails_with("had enough");
    assert!(run.stdout().contains("\nPARTIAL "), "{}", run.stdout());
    assert!(run.stdout().contains("\n  rate "), "{}", run.stdout());
}

#[test]
fn signal_leaves_a_partial_comparison() {
    for (tag, signal) in [("term", Signal::TERM), ("int", Signal::INT)] {
        let server = command(tag, "");
        let arguments = ["compare", "--a-cmd", &server, "--b-cmd", &server];
        let run = bench_with(tag, &arguments, &format!("{SHORT_RUN} --pairs 10000"), |program| {
            await_load(tag);
            kill_process(program, signal).unwrap();
        });
        run.assert_fails_with("interrupted by a signal");
        assert!(run.stdout().contains("\nPARTIAL       interrupted"), "{}", run.stdout());
    }
}

#[test]
fn signal_ends_the_wait_for_a_server() {
    let server = command("wait", "deaf");
    let run = bench_with("wait", &["run", "--cmd", &server], SHORT_RUN, |program| {
        await_condition(|| !running_pids("wait").is_empty());
        kill_process(program, Signal::TERM).unwrap();
    });
    run.assert_fails_with("interrupted by a signal");
}

/// A server that ignores `SIGTERM` is killed together with its children.
#[test]
fn stubborn_server_is_killed_with_its_children() {
    let script =
        format!("trap '' TERM; {} & {}", command("stubborn", "deaf"), command("stubborn", ""));
    let (_file, line) = script_command(&script);
    bench("stubborn", &["run", "--cmd", &line], SHORT_RUN).assert_success();
}

#[test]
fn daemonizing_server_is_refused_and_ended() {
    let (_file, line) = script_command(&format!("setsid {} &", command("daemon", "deaf")));
    let run = bench("daemon", &["run", "--cmd", &line], SHORT_RUN);
    run.assert_fails_with("exited before it was ready (exit status: 0)");
    let arguments = ["compare", "--a-cmd", &command("daemon", ""), "--b-cmd", &line];
    let twice = bench("daemon", &arguments, SHORT_RUN);
    twice.assert_fails_with("exited before it was ready (exit status: 0)");
}
