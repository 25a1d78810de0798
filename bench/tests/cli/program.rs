//! Helpers for running the `gridkv-bench` binary.

use std::io::{BufRead, BufReader};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::responder::running_pids;

pub(crate) const SHORT_RUN: &str =
    "--keys 100 --warmup 10ms --duration 50ms -c 2 --server-start-timeout 5s";

pub(crate) fn binary() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_gridkv-bench"));
    command.stdin(Stdio::null()).stdout(Stdio::piped());
    command
}

/// An `agent` or `respond` process on a free port. It is killed on drop.
pub(crate) struct Daemon {
    child: Child,
    pub(crate) address: String,
}

impl Daemon {
    pub(crate) fn spawn(command: &mut Command) -> Self {
        let mut child = command.args(["--listen", "127.0.0.1:0"]).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        Self { child, address: line.trim().trim_start_matches("listening at ").to_owned() }
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A finished run of the binary, and the directory for its servers.
pub(crate) struct Run {
    pub(crate) output: Output,
    directory: tempfile::TempDir,
    tag: String,
}

impl Run {
    pub(crate) fn stderr(&self) -> String {
        String::from_utf8(self.output.stderr.clone()).unwrap()
    }

    pub(crate) fn stdout(&self) -> String {
        String::from_utf8(self.output.stdout.clone()).unwrap()
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.stdout()).unwrap_or_else(|_| panic!("{}", self.stderr()))
    }

    /// Checks that the run failed with one line on standard error and left no process or file
    /// behind.
    pub(crate) fn assert_fails_with(&self, expected: &str) {
        let stderr = self.stderr();
        assert!(stderr.contains(expected), "{stderr}");
        assert_eq!(stderr.lines().filter(|it| !it.starts_with("warning: ")).count(), 1, "{stderr}");
        assert!(!self.output.status.success());
        self.assert_cleaned_up();
    }

    pub(crate) fn assert_success(&self) {
        assert!(self.output.status.success(), "{}", self.stderr());
        self.assert_cleaned_up();
    }

    pub(crate) fn assert_cleaned_up(&self) {
        assert_eq!(running_pids(&self.tag), Vec::<u32>::new());
        assert!(std::fs::read_dir(self.directory.path()).unwrap().next().is_none());
    }
}

/// Runs the binary with `arguments`, which may contain spaces, and the space-separated options in
/// `line`.
pub(crate) fn bench(tag: &str, arguments: &[&str], line: &str) -> Run {
    bench_with(tag, arguments, line, |_| {})
}

/// Like `bench`, but calls `meanwhile` while the binary is running.
pub(crate) fn bench_with(
    tag: &str,
    arguments: &[&str],
    line: &str,
    meanwhile: impl FnOnce(Pid),
) -> Run {
    let directory = tempfile::tempdir().unwrap();
    let mut command = binary();
    command.args(arguments).args(line.split_ascii_whitespace());
    let child = command.arg("--dir").arg(directory.path()).stderr(Stdio::piped()).spawn().unwrap();
    let pid = Pid::from_child(&child);
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| meanwhile(pid))) {
        // Its servers would otherwise make every later run of the test fail.
        let _ = kill_process(pid, Signal::TERM);
        resume_unwind(panic);
    }
    Run { output: child.wait_with_output().unwrap(), directory, tag: tag.to_owned() }
}

/// Waits until the responders tagged with `tag` have used 0.1 s of CPU time in total, which only
/// load can cause.
pub(crate) fn await_load(tag: &str) {
    let ticks = |id: &u32| -> u64 {
        let stat = std::fs::read_to_string(format!("/proc/{id}/stat")).unwrap_or_default();
        let fields = stat.rsplit_once(')').map_or("", |it| it.1).split_ascii_whitespace();
        // User and system time are fields 14 and 15. Fields 1 and 2 precede the closing
        // parenthesis.
        fields.skip(11).take(2).filter_map(|it| it.parse::<u64>().ok()).sum()
    };
    let ticks_min = rustix::param::clock_ticks_per_second() / 10;
    // On a busy machine the responders get little time, so the deadline applies to each tick.
    let total = || running_pids(tag).iter().map(ticks).sum::<u64>();
    (1..=ticks_min).for_each(|count| await_condition(|| total() >= count));
}

pub(crate) fn await_condition(holds: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !holds() {
        assert!(Instant::now() < deadline, "timed out");
        std::thread::sleep(Duration::from_millis(10));
    }
}
