//! Tests that invalid input and failures produce a one-line error and a non-zero exit status.

use rustix::process::{Signal, kill_process};

use crate::program::{Run, SHORT_RUN, await_load, bench, bench_with};
use crate::responder::command;

fn run(line: &str) -> Run {
    bench("none", &[], line)
}

#[test]
fn invalid_options_print_one_error_line() {
    for (line, expected) in [
        ("run in-core --workload ycsb-g", "unknown workload: expected one of ycsb-a, ycsb-b"),
        ("run in-core --rate 0", "expected requests per second, from 0.001 to 1e9"),
        ("run resp://127.0.0.1:1 --rate 1e12", "expected requests per second, from 0.001 to 1e9"),
        ("run resp://127.0.0.1:1 --rate NaN", "expected requests per second, from 0.001 to 1e9"),
        ("run in-core --rate 100", "in-core does not support an open loop: omit --rate"),
        ("run http://127.0.0.1:1", "expected resp://HOST:PORT"),
        ("run in-core --duration 1", "invalid value '1' for '--duration"),
        ("run in-core --mix get=1,fly=1", "unknown operation \"fly\""),
        ("run in-core --mix get=0", "at least one must be positive"),
        ("run in-core --fail-if p99>5", "must be a duration"),
        ("run in-core --fail-if lost>0", "only a queue workload has jobs"),
        ("run in-core --workload ycsb-a --consumers 2", "--consumers needs a queue workload"),
        ("capacity redis://127.0.0.1:1 --p99 2ms --workload queue-list", "add --consumers"),
        ("run in-core --mix x=1 --command x=GET:__rand_int__", "a placeholder of another tool"),
        ("run embedded --collection hash", "collections and several databases need a RESP server"),
        ("run in-core --set-on-miss", "would distort the hit rate"),
        ("run in-core --replay /nowhere", "--replay /nowhere: No such file"),
        ("run in-core --like 127.0.0.1:1", "--like: cannot connect"),
        ("run in-core --agent a:1", "in-core does not support --agent"),
        ("capacity redis://127.0.0.1:1", "a latency bound is required, such as --p99 2ms"),
        ("capacity redis://127.0.0.1:1 --p99 2ms", "cannot connect"),
        ("capacity redis://127.0.0.1:1 --p99 2ms --rate 5", "omit --rate"),
        ("capacity redis://127.0.0.1:1 --bound p101=1s", "expected a percentile and a duration"),
        ("tune --p99 2ms --loss 2s", "invalid value '2s' for '--loss"),
        ("compare old.json in-core", "a report can only be compared with a report"),
        ("compare /nowhere.json /nowhere.json", "/nowhere.json: No such file"),
        ("run in-core --mix scan=1", "in-core cannot run this workload: the shard API has no scan"),
        (
            "run embedded --mix append=1",
            "embedded cannot run this workload: the embedded API has no append",
        ),
        ("run in-core --keys 1000 --key-size 6", "--key-size 6 allows only 100 keys"),
        ("run in-core --colour blue", "unexpected argument '--colour' found"),
        ("compare in-core embedded --pairs 4", "invalid value '4' for '--pairs"),
        ("run in-core --client-cpus 9999", "invalid value '9999' for '--client-cpus"),
    ] {
        run(line).assert_fails_with(expected);
    }
    for line in ["fly", "sweep in-core --param fly=1", "cluster --fault 1s:melt:1 --nodes 3"] {
        assert!(!run(line).output.status.success(), "{line}");
        assert_eq!(run(line).stderr().lines().count(), 1, "{line}");
    }
}

#[test]
fn unreachable_servers_are_reported() {
    run("run resp://127.0.0.1:1")
        .assert_fails_with("cannot connect to 127.0.0.1:1: Connection refused");
    run("run resp://no-such-host.invalid:1")
        .assert_fails_with("cannot resolve no-such-host.invalid:1");
    run("run resp://me:secret@127.0.0.1:1?x=1")
        .assert_fails_with("cannot resolve resp://me:***@127");
}

#[test]
fn protocol_mismatch_is_reported() {
    // The responder speaks RESP, not the memcached protocol.
    let server = command("other", "");
    let arguments = ["run", "memcached://127.0.0.1:{port}", "--cmd", &server];
    bench("other", &arguments, SHORT_RUN).assert_fails_with("127.0.0.1:");
}

#[test]
fn excess_errors_fail_but_still_report_results() {
    // The reply to `WAIT` is not a number, so every write counts as an error.
    let server = command("errors", "");
    let arguments = ["run", "resp://127.0.0.1:{port}?wait=1", "--cmd", &server];
    let line = format!("{SHORT_RUN} --reads 0.5 --json -").replace("--duration 50ms", "-n 200");
    let failed = bench("errors", &arguments, &line);
    failed.assert_fails_with("of the requests failed, --errors-max is 1 %");
    let metrics = &failed.json()["metrics"];
    assert!(metrics["errors"]["error_replies"].as_u64().unwrap() > 0);
    assert!(metrics["rate"].as_f64().unwrap() > 0.0);
    bench("errors", &arguments, &format!("{line} --errors-max 1")).assert_success();
}

#[test]
fn server_crash_leaves_a_partial_result() {
    let server = command("dying", "die-after=3000");
    let arguments = ["run", "--cmd", &server];
    let line = format!("{SHORT_RUN} --json -").replace("50ms", "20s");
    let failed = bench("dying", &arguments, &line);
    failed.assert_fails_with("failed during the run");
    let report = failed.json();
    let reason = report["metrics"]["abort_reason"].as_str().unwrap();
    assert!(reason.contains("failed during the run"), "{reason}");
    assert!(report["metrics"]["requests"].as_u64().unwrap() > 1000);
}

#[test]
fn signal_leaves_a_partial_measurement() {
    let server = command("long", "");
    let line = format!("{SHORT_RUN} --json -").replace("50ms", "600s");
    let failed = bench_with("long", &["run", "--cmd", &server], &line, |program| {
        await_load("long");
        kill_process(program, Signal::INT).unwrap();
    });
    failed.assert_fails_with("interrupted by a signal");
    assert_eq!(failed.json()["metrics"]["abort_reason"], "interrupted by a signal");
}
