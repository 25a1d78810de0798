//! Kills processes that leave a server's process group by daemonizing.
//!
//! The benchmark registers as a child subreaper, so the kernel reparents such a process to it. Any
//! child that the benchmark did not start itself must therefore have come from a server, and is
//! killed when a server is stopped.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, set_child_subreaper, waitpid};

/// How long to wait for killed processes to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

static IS_SUBREAPER: AtomicBool = AtomicBool::new(false);

/// The processes that the benchmark has started and not yet stopped.
static CHILDREN: Mutex<BTreeSet<i32>> = Mutex::new(BTreeSet::new());

/// Makes this process a child subreaper, so that it inherits orphaned descendants. From then on,
/// every child must be started as a [`Process`](super::Process).
pub(crate) fn become_subreaper() -> io::Result<()> {
    set_child_subreaper(Some(rustix::process::getpid()))?;
    IS_SUBREAPER.store(true, Ordering::Relaxed);
    Ok(())
}

pub(super) fn register(process: Pid) {
    CHILDREN.lock().expect("the lock is not poisoned").insert(process.as_raw_pid());
}

/// Unregisters a process that has exited, and kills all orphans.
pub(super) fn unregister(process: Pid) {
    CHILDREN.lock().expect("the lock is not poisoned").remove(&process.as_raw_pid());
    if !IS_SUBREAPER.load(Ordering::Relaxed) {
        return;
    }
    let deadline = Instant::now() + KILL_TIMEOUT;
    loop {
        let orphans = find_orphans();
        for orphan in &orphans {
            // The orphan may already have exited. Its children are handled in the next pass.
            let _ = kill_process(*orphan, Signal::KILL);
            let _ = waitpid(Some(*orphan), WaitOptions::NOHANG);
        }
        if orphans.is_empty() || Instant::now() > deadline {
            return;
        }
        thread::sleep(POLL_INTERVAL);
    }
}

fn find_orphans() -> Vec<Pid> {
    let children = CHILDREN.lock().expect("the lock is not poisoned");
    let self_pid = rustix::process::getpid().as_raw_pid();
    let Ok(entries) = fs::read_dir("/proc") else { return Vec::new() };
    let orphan = |entry: fs::DirEntry| {
        let id: i32 = entry.file_name().to_str()?.parse().ok()?;
        let stat = fs::read_to_string(entry.path().join("stat")).ok()?;
        let is_orphan = parse_parent(&stat)? == self_pid && !children.contains(&id);
        if is_orphan { Pid::from_raw(id) } else { None }
    };
    entries.flatten().filter_map(orphan).collect()
}

/// Parses the parent PID from `/proc/<pid>/stat`, where it follows the name and the state.
fn parse_parent(stat: &str) -> Option<i32> {
    stat.rsplit_once(')')?.1.split_ascii_whitespace().nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parent_parsing_handles_any_process_name() {
        assert_eq!(parse_parent("9 (a) b) S 12 7 7 0"), Some(12));
        assert_eq!(parse_parent("9 (a"), None);
    }
}
