//! Records histories of clients that contend for one key at `linearizable`, for the independent
//! checker in `tests/by_hand/judge.sh`. `tests/sim/src/edn.rs` describes the format.

use std::io::Write as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use gridkv_core::resp::Value;

use super::monitor::Monitor;
use crate::client::text;
use crate::cluster::failover::{CallOutcome, FailoverClient};

/// The checker's cost is exponential in the worst case, so the clients regularly move to a new key.
const OPERATIONS_PER_KEY: u64 = 200;

/// The histories of all keys, with one file per key.
#[derive(Debug)]
pub(super) struct Histories {
    directory: PathBuf,
    started_at: Instant,
    operation_count: AtomicU64,
}

impl Histories {
    pub(super) fn new(directory: PathBuf) -> Self {
        Self { directory, started_at: Instant::now(), operation_count: AtomicU64::new(0) }
    }

    /// Sends one operation. Each has its own process number, because some never complete.
    pub(super) fn step(
        &self,
        monitor: &Monitor,
        caller: &mut FailoverClient,
    ) -> Result<(), String> {
        let process = self.operation_count.fetch_add(1, Ordering::Relaxed);
        let key = format!("shared:history:{}", process / OPERATIONS_PER_KEY);
        let value = format!("{process},");
        let (function, args): (_, Vec<&str>) = match process % 7 {
            0 | 3 => ("read", vec!["GET", &key]),
            1 | 5 => ("append", vec!["APPEND", &key, &value]),
            2 => ("write", vec!["SET", &key, &value]),
            4 => ("delete", vec!["DEL", &key]),
            _ => ("set-if-absent", vec!["SET", &key, &value, "NX", "GET"]),
        };
        let nil = || "nil".to_owned();
        let argument = args.get(2).map_or_else(nil, |it| format!("{it:?}"));
        self.record(process, "invoke", function, &argument)?;
        let (kind, result) = match monitor.request(caller, "histories", &[args])? {
            CallOutcome::Value(reply) => match (function, reply) {
                ("write" | "delete", _) | (_, Value::Null) => ("ok", nil()),
                (_, Value::Integer(len)) => ("ok", len.to_string()),
                (_, reply) => ("ok", format!("{:?}", text(&reply))),
            },
            CallOutcome::Refused(_) => ("fail", nil()),
            CallOutcome::Unknown(_) => ("info", nil()),
        };
        self.record(process, kind, function, &result)
    }

    /// Appends an event with a single write, so that the lines of a file are in real-time order.
    fn record(&self, process: u64, kind: &str, function: &str, value: &str) -> Result<(), String> {
        let path = self.directory.join(format!("key-{}.edn", process / OPERATIONS_PER_KEY));
        let time = self.started_at.elapsed().as_nanos();
        let line = format!(
            "{{:process {process}, :type :{kind}, :f :{function}, :value {value}, :time {time}}}\n"
        );
        let file = std::fs::File::options().create(true).append(true).open(&path);
        let written = file.and_then(|mut file| file.write_all(line.as_bytes()));
        written.map_err(|error| format!("{}: {error}", path.display()))
    }
}
