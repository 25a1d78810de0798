//! Tests of sweeps with servers that the benchmark starts itself.

use rustix::process::{Signal, kill_process};

use crate::program::{await_load, bench, bench_with};
use crate::responder::{command, running_pids};

const SHORT_RUN: &str =
    "--keys 100 --warmup 10ms --duration 100ms -c 2 --server-start-timeout 5s --rounds 2";

#[test]
fn each_combination_of_the_parameters_is_a_point() {
    let line = format!("{SHORT_RUN} --load --param pipeline=1..4*2 --param keys=50,100 --json -");
    let run = bench("grid", &["sweep", "--cmd", &command("grid", "")], &line);
    run.assert_success();
    let report = run.json();
    let points = report["rows"].as_array().unwrap();
    let params: Vec<_> = points
        .iter()
        .map(|it| format!("{} {}", it["params"]["pipeline"], it["params"]["keys"]))
        .collect();
    let quoted = |a: u32, b: u32| format!("\"{a}\" \"{b}\"");
    let expected = [(1, 50), (1, 100), (2, 50), (2, 100), (4, 50), (4, 100)];
    assert_eq!(params, expected.map(|(a, b)| quoted(a, b)));
    let target = |index: usize| &points[index]["target"];
    assert_eq!((target(0), target(1)), (target(4), target(5)), "one server for each set of keys");
    assert_ne!(target(0), target(1));
    assert!(points.iter().all(|it| it["runs"].as_array().unwrap().len() == 2));
    // On an overloaded machine, a run this short may complete no request, or leave some unanswered.
    let is_measured = |run: &serde_json::Value| {
        let errors = ["error_replies", "unanswered", "unsent", "lost_connections"];
        run["rate"].as_f64() > Some(0.0)
            && errors.iter().all(|it| run["errors"][it].as_u64().unwrap() == 0)
    };
    let has_best = points.iter().any(|it| it["runs"].as_array().unwrap().iter().all(is_measured));
    assert_eq!(report["best"][0].is_number(), has_best, "{report}");
    assert!(report["abort_reason"].is_null());
}

#[test]
fn changed_command_line_restarts_the_server() {
    let server = command("anew", "busy-us={cost}");
    let line = format!("{SHORT_RUN} --load --param cost=1,300 --param pipeline=1,2 --json -");
    let run = bench("anew", &["sweep", "--cmd", &server], &line);
    run.assert_success();
    let report = run.json();
    let target = |index: usize| report["rows"][index]["target"].clone();
    let is_loaded = |index: usize| report["rows"][index]["preparation"]["loading"].is_object();
    assert_eq!((target(0), target(2)), (target(1), target(3)));
    assert_ne!(target(0), target(2));
    assert_eq!([0, 1, 2, 3].map(is_loaded), [true, false, true, false]);
}

#[test]
fn capacity_of_a_slow_server_is_found() {
    // At 5 ms per request, the capacity is 200 requests per second for any arrival pattern.
    let server = command("knee", "busy-us=5000");
    let line = format!(
        "{SHORT_RUN} --bound p50=30ms --knee-start 100 --knee-precision 0.3 --arrivals fixed \
         --no-load --json -"
    )
    .replace("--duration 100ms", "--duration 300ms");
    let run =
        bench("knee", &["capacity", "--cmd", &server], &format!("{line} --fail-if rate<1e300"));
    run.assert_cleaned_up();
    let row = &run.json()["rows"][0];
    assert_eq!(row["searches"].as_array().unwrap().len(), 2);
    // A busy machine lowers the saturation point, possibly until no rate passes.
    for round in row["rounds"].as_array().unwrap() {
        assert!(round["rate"].as_f64().is_none_or(|rate| rate < 260.0), "{row}");
    }
    assert!(!run.output.status.success());
}

#[test]
fn invalid_sweep_is_one_error_line() {
    let run = |line: &str| bench("nothing", &[], line);
    run("sweep resp://127.0.0.1:1").assert_fails_with("nothing to sweep: give --param NAME=LIST");
    run("sweep resp://127.0.0.1:1 --param speed=1")
        .assert_fails_with("unknown parameter speed: expected");
    run("sweep in-core --param connections=1,2").assert_fails_with("has no effect on in-core");
    run("sweep in-core --knee 5ms").assert_fails_with("in-core does not support an open loop");
    run("sweep --param pipeline=1").assert_fails_with("no target given");
    run("sweep resp://127.0.0.1:1 --param pipeline=1,2").assert_fails_with("cannot connect");
    let list = run("sweep resp://127.0.0.1:1 --param pipeline=8..1*2");
    assert!(list.stderr().contains("8..1*2 is empty"), "{}", list.stderr());
    assert!(!list.output.status.success());
}

#[test]
fn server_crash_leaves_a_partial_sweep() {
    let server = command("sweep-dies", "die-after=600");
    let line = format!("{SHORT_RUN} --rate 2000 --arrivals fixed --param pipeline=1..100+1");
    let run = bench("sweep-dies", &["sweep", "--cmd", &server], &line);
    run.assert_fails_with("had enough");
    assert!(run.stdout().contains("\nPARTIAL "), "{}", run.stdout());
}

#[test]
fn refused_value_marks_its_row_only() {
    let server = command("sweep-exit", "{mode}");
    let line = format!("{SHORT_RUN} --param mode=busy-us=1,exit,busy-us=2");
    let run = bench("sweep-exit", &["sweep", "--cmd", &server], &line);
    run.assert_success();
    let output = run.stdout();
    let is_refused =
        |name| output.lines().find(|it| it.starts_with(name)).unwrap().ends_with(" refused");
    assert_eq!(["  mode=exit", "  mode=busy-us=2"].map(is_refused), [true, false], "{output}");
    assert!(output.contains("WARNING       mode=exit was not measured:"), "{output}");
}

#[test]
fn signal_leaves_a_partial_sweep() {
    let server = command("sweep-term", "");
    let line = format!("{SHORT_RUN} --param pipeline=1..200+1");
    let run = bench_with("sweep-term", &["sweep", "--cmd", &server], &line, |program| {
        await_load("sweep-term");
        assert_eq!(running_pids("sweep-term").len(), 1);
        kill_process(program, Signal::TERM).unwrap();
    });
    run.assert_fails_with("interrupted by a signal");
    assert!(run.stdout().contains("\nPARTIAL       interrupted"), "{}", run.stdout());
}

#[test]
fn saved_reports_are_compared_and_fail_a_build() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).display().to_string();
    let line = format!("{SHORT_RUN} --json {} --csv {}", path("old.json"), path("old.csv"))
        .replace("--duration 100ms", "-n 50");
    bench("saved", &["run", "--cmd", &command("saved", "")], &line).assert_success();
    let csv = std::fs::read_to_string(path("old.csv")).unwrap();
    assert_eq!(csv.lines().map(|it| it.split(',').count()).collect::<Vec<_>>(), [11; 3], "{csv}");
    let mut report: serde_json::Value =
        serde_json::from_str(&std::fs::read_to_string(path("old.json")).unwrap()).unwrap();
    for (name, rates) in [("old.json", [100, 101, 99]), ("new.json", [90, 91, 89])] {
        report["rounds"] = rates.map(|it| serde_json::json!({ "rate": it })).into();
        report["workload"]["seed"] = rates[0].into();
        std::fs::write(path(name), report.to_string()).unwrap();
    }
    let (old, new) = (path("old.json"), path("new.json"));
    let compare = |condition| bench("saved", &["compare", &old, &new, "--fail-if", condition], "");
    let slower = compare("rate<0.95");
    slower.assert_fails_with("--fail-if 'rate<0.95' holds: rate is 0.900");
    assert!(slower.stdout().contains("The reports differ in: workload."), "{}", slower.stdout());
    let runs = [slower, compare("rate<0.9"), compare("p99>2")];
    assert_eq!(runs.map(|it| it.output.status.code()), [3, 0, 1].map(Some));
}

#[test]
fn embedded_engine_is_tuned_within_its_loss() {
    let directory = tempfile::tempdir().unwrap();
    let toml = directory.path().join("tuned.toml");
    let line = "--bound p50=1s --keys 10 --warmup 0s --duration 20ms --rounds 3 --knee-start 500 \
        --knee-precision 1 --engine segment=1MiB --json -";
    let run = bench("tune", &["tune", "embedded", "--toml", toml.to_str().unwrap()], line);
    run.assert_cleaned_up();
    let report = run.json();
    let trials = report["trials"].as_array().unwrap();
    assert!(trials.iter().all(|it| it["row"]["skip_reason"].is_null()), "{report}");
    // On a busy machine, possibly no rate passes.
    let Ok(text) = std::fs::read_to_string(toml) else {
        return run.assert_fails_with("no rate could be sustained");
    };
    assert!(text.contains("\ndurability = \"commit\"\n"), "{text}");
    assert!(!text.contains("\nstorage = \"memory\""), "{text}");
    let options =
        text.lines().filter(|it| !it.starts_with('#')).filter_map(|it| it.split_once(" = "));
    options.fold(gridkv::Engine::builder(), |builder, (name, value)| {
        builder.set(name, value.trim_matches('"')).unwrap()
    });
}

/// Loading these keys would never end.
#[test]
fn tune_stops_when_its_budget_ends() {
    let line = "--p99 1s --keys 100000000000 --warmup 0s --duration 1ms --engine segment=1MiB";
    for (budget, expected) in [("10ms", "give at least 1s"), ("3s", "--budget was too short")] {
        bench("tune", &["tune", "embedded", "--budget", budget], line).assert_fails_with(expected);
    }
}
