//! A minimal test server: the test binary, executed again with a port in its environment.
//!
//! It stores no data, and every read finds a value. The mode selects further behavior:
//! `exit` immediately, `deaf` (never listen), `mute` (never reply), `die-after=N` requests, or
//! `busy-us=N` to spend N microseconds on each request, one request at a time.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const PORT: &str = "RESPONDER_PORT";
const MODE: &str = "RESPONDER_MODE";
pub(crate) const TAG: &str = "RESPONDER_TAG";

/// Returns a command line that starts a responder. `tag` distinguishes it from those of other
/// tests.
pub(crate) fn command(tag: &str, mode: &str) -> String {
    let program = std::env::current_exe().unwrap();
    let program = program.display();
    let test = "responder::serves_when_asked";
    format!("env {PORT}={{port}} {MODE}={mode} {TAG}=.{tag}. {program} --exact {test} --nocapture")
}

/// Returns the PIDs of the running responders tagged with `tag`.
pub(crate) fn running_pids(tag: &str) -> Vec<u32> {
    let tag = format!("{TAG}=.{tag}.");
    let ids = std::fs::read_dir("/proc").unwrap().flatten();
    let ids = ids.filter_map(|it| it.file_name().to_str()?.parse().ok());
    let has_tag = |id: &u32| {
        let environment = std::fs::read(format!("/proc/{id}/environ")).unwrap_or_default();
        let stat = std::fs::read_to_string(format!("/proc/{id}/stat")).unwrap_or_default();
        environment.split(|it| *it == 0).any(|it| it == tag.as_bytes()) && !stat.contains(") Z")
    };
    ids.filter(has_tag).collect()
}

/// Runs a responder if the environment requests one. Otherwise, checks that a child process
/// which is started in this way runs one.
#[test]
fn serves_when_asked() {
    let Ok(port) = std::env::var(PORT) else {
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        child.args(["--exact", "responder::serves_when_asked"]).env(PORT, "0").env(MODE, "exit");
        return assert_eq!(child.output().unwrap().status.code(), Some(3));
    };
    let mode = std::env::var(MODE).unwrap();
    let number = |name: &str| -> Option<u64> { mode.strip_prefix(name)?.parse().ok() };
    match mode.as_str() {
        "exit" => {
            std::io::stderr().write_all(b"out of luck\n").unwrap();
            std::process::exit(3);
        }
        "deaf" => thread::sleep(Duration::from_secs(600)),
        _ => {}
    }
    let listener = TcpListener::bind(("127.0.0.1", port.parse().unwrap())).unwrap();
    let busy = number("busy-us=").map(Duration::from_micros);
    let service = Service {
        is_mute: mode == "mute",
        remaining: AtomicU64::new(number("die-after=").unwrap_or(u64::MAX)),
        service_time: busy.unwrap_or_default(),
        serial_lock: Mutex::new(()),
    };
    thread::scope(|scope| {
        for stream in listener.incoming().flatten() {
            scope.spawn(|| service.serve(stream));
        }
    });
}

struct Service {
    is_mute: bool,
    remaining: AtomicU64,
    service_time: Duration,
    serial_lock: Mutex<()>,
}

impl Service {
    fn serve(&self, mut stream: TcpStream) {
        stream.set_nodelay(true).unwrap();
        let mut input = Vec::new();
        let mut chunk = [0; 65536];
        while let Ok(read @ 1..) = stream.read(&mut chunk) {
            input.extend_from_slice(&chunk[..read]);
            let mut replies = Vec::new();
            while let Some((name, len)) = parse_request(&input) {
                replies.extend_from_slice(self.reply(&name));
                input.drain(..len);
            }
            if !self.is_mute && stream.write_all(&replies).is_err() {
                return;
            }
        }
    }

    fn reply(&self, name: &[u8]) -> &'static [u8] {
        if self.remaining.fetch_sub(1, Ordering::Relaxed) == 0 {
            std::io::stderr().write_all(b"had enough\n").unwrap();
            std::process::exit(4);
        }
        if !self.service_time.is_zero() {
            let _guard = self.serial_lock.lock().unwrap();
            let start = Instant::now();
            while start.elapsed() < self.service_time {
                thread::yield_now();
            }
        }
        match name {
            b"PING" => b"+PONG\r\n",
            b"DBSIZE" => b":0\r\n",
            b"GET" => b"$1\r\nx\r\n",
            _ => b"+OK\r\n",
        }
    }
}

/// Returns the name and length of the first request, if it has arrived completely.
fn parse_request(input: &[u8]) -> Option<(Vec<u8>, usize)> {
    let line = |from: usize| {
        let len = input.get(from..)?.windows(2).position(|it| it == b"\r\n")?;
        Some((&input[from..from + len], from + len + 2))
    };
    let number = |text: &[u8]| std::str::from_utf8(&text[1..]).unwrap().parse::<usize>().unwrap();
    let (head, mut at) = line(0)?;
    if head.first() != Some(&b'*') {
        return Some((head.to_vec(), at));
    }
    let mut name = Vec::new();
    for index in 0..number(head) {
        let (len, start) = line(at)?;
        let end = start + number(len);
        let word = input.get(start..end)?;
        input.get(end..end + 2)?;
        if index == 0 {
            name = word.to_vec();
        }
        at = end + 2;
    }
    Some((name, at))
}
