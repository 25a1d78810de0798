//! Figures about a process from `/proc`, tools of the system, and messages.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use signal_hook::consts::{SIGINT, SIGTERM};

/// Prints a line on standard error.
pub fn say(line: &str) {
    // Without standard error there is no place to print it.
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// Prints a line on standard output.
pub fn tell(line: &str) {
    // Without standard output there is no place to print it.
    let _ = writeln!(std::io::stdout(), "{line}");
}

/// A flag that Ctrl-C and `SIGTERM` set, for programs that have namespaces or mounts to remove before they end.
///
/// # Panics
///
/// When the signals cannot be caught.
#[must_use]
pub fn interruption() -> Arc<AtomicBool> {
    let flag = Arc::default();
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(&flag)).expect("the signal can be caught");
    }
    flag
}

/// Runs a tool of the system, and returns its output.
///
/// # Errors
///
/// The command and its complaint, when it is absent or fails.
pub fn tool(words: &[&str]) -> Result<String, String> {
    let output = std::process::Command::new(words[0]).args(&words[1..]).output();
    let output = output.map_err(|error| format!("{}: {error}", words[0]))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(format!("{}: {}", words.join(" "), String::from_utf8_lossy(&output.stderr).trim()))
}

/// The resident set of a process, in bytes.
///
/// # Panics
///
/// When there is no such process.
#[must_use]
pub fn resident_bytes(process: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).expect("a process");
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).expect("it has memory");
    let kib = line.split_whitespace().nth(1).and_then(|text| text.parse::<u64>().ok());
    kib.expect("a number of KiB") << 10
}

/// The number of open descriptors of this process, without the one used to count them.
///
/// # Panics
///
/// When `/proc` is not mounted.
#[must_use]
pub fn descriptor_count() -> usize {
    std::fs::read_dir("/proc/self/fd").expect("/proc is mounted").count() - 1
}

/// The number of threads of this process.
///
/// # Panics
///
/// When `/proc` is not mounted.
#[must_use]
pub fn thread_count() -> usize {
    std::fs::read_dir("/proc/self/task").expect("/proc is mounted").count()
}

/// Processor time of a process so far, in hundredths of a second.
///
/// # Panics
///
/// When there is no such process.
#[must_use]
pub fn cpu_ticks(process: u32) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).expect("a process");
    let fields = stat.rsplit_once(')').expect("a name in brackets").1;
    fields.split_whitespace().skip(11).take(2).filter_map(|it| it.parse::<u64>().ok()).sum()
}
