//! `gridkv doctor`: checks whether a machine suits a node with this configuration, and suggests changes.

use std::fmt::Display;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use gridkv::storage::disk::{Probed, probe};
use gridkv::{Config, Engine, RuntimeKind};
use rustix::process::{Resource, getrlimit};

use super::{human, say};

/// Longest time for a durable write that is reported as fine, in microseconds.
const SYNC_MICROS_MAX: u128 = 5_000;
/// Least free space that is reported as fine, in bytes.
const SPACE_BYTES_MIN: u64 = 1 << 30;

/// The result of one check. Only [`Finding::Wrong`] keeps a node from starting.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Finding {
    Fine,
    /// A node runs, but not as well as it could.
    Doubtful,
    /// A node does not start.
    Wrong,
}

/// The findings so far.
struct Report {
    worst: Finding,
}

impl Report {
    /// Adds a line, with `remedy` unless all is fine.
    fn add(&mut self, finding: Finding, what: impl Display, remedy: &str) {
        let mark = match finding {
            Finding::Fine => "ok   ",
            Finding::Doubtful => "hm   ",
            Finding::Wrong => "WRONG",
        };
        let separator = if remedy.is_empty() { "" } else { ": " };
        say(&format!("{mark}  {what}{separator}{remedy}"));
        if finding == Finding::Wrong || self.worst == Finding::Fine {
            self.worst = finding;
        }
    }

    fn judge(&mut self, is_fine: bool, otherwise: Finding, what: impl Display, remedy: &str) {
        let (finding, remedy) = if is_fine { (Finding::Fine, "") } else { (otherwise, remedy) };
        self.add(finding, what, remedy);
    }
}

pub(crate) fn run(config: &Config) -> ExitCode {
    let mut report = Report { worst: Finding::Fine };
    check_kernel(&mut report, config);
    check_limits(&mut report, config);
    check_memory(&mut report, config);
    if config.storage != "memory" {
        check_disk(&mut report, &config.data);
    }
    let addresses = [
        ("admin", config.admin),
        ("tls_listen", config.tls.address),
        ("cluster", config.cluster.address),
    ];
    let others = addresses.into_iter().filter_map(|(option, address)| Some((option, address?)));
    let listen = config.listen.iter().filter_map(|it| Some(("listen", it.tcp()?)));
    for (option, address) in listen.chain(others) {
        check_address(&mut report, option, address);
    }
    check_clock(&mut report, config);
    if let Err(error) = config.check_files() {
        report.add(
            Finding::Wrong,
            "a file of users or certificates cannot be used",
            &error.to_string(),
        );
    }
    if report.worst == Finding::Wrong { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

fn check_kernel(report: &mut Report, config: &Config) {
    let name = rustix::system::uname();
    report.add(Finding::Fine, format!("Linux {}", name.release().to_string_lossy()), "");
    let start = |runtime| -> Result<(), Box<dyn std::error::Error>> {
        Ok(Engine::builder().storage("memory").set("runtime", runtime)?.open()?.shutdown()?)
    };
    let gain = "io_uring would save two system calls a request, and a change of threads for each write to disk";
    match (start("io_uring"), config.runtime) {
        (Ok(()), Some(RuntimeKind::Portable)) => {
            report.add(Finding::Doubtful, "runtime = portable, though io_uring works", gain);
        }
        (Ok(()), _) => report.add(Finding::Fine, "io_uring works", ""),
        (Err(refusal), runtime)
            if runtime != Some(RuntimeKind::IoUring) && start("portable").is_ok() =>
        {
            report.add(
                Finding::Doubtful,
                "the node runs on epoll and threads",
                &format!("{gain}. {refusal}"),
            );
        }
        (Err(error), _) => report.add(Finding::Wrong, "no core starts", &error.to_string()),
    }
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    report.add(Finding::Fine, format!("processors for this process: {cpus}"), "");
}

fn check_limits(report: &mut Report, config: &Config) {
    let needed = config.max_clients as u64 + 1_024;
    // The node raises the soft limit by itself.
    let allowed = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
    let remedy = format!(
        "max_clients = {} needs {needed}: raise it (ulimit -Hn, LimitNOFILE), or lower max_clients",
        config.max_clients
    );
    let what = format!("descriptors for this process: {allowed}");
    report.judge(allowed >= needed, Finding::Doubtful, what, &remedy);
}

/// The memory that this process may use, in bytes: that of the machine, or the limit of its cgroup.
pub(super) fn allowed_memory_bytes() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/meminfo").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let total = line.split_whitespace().next()?.parse::<u64>().ok()? * 1_024;
    let group = std::fs::read_to_string("/sys/fs/cgroup/memory.max").ok();
    let group = group.and_then(|text| text.trim().parse::<u64>().ok());
    Some(group.map_or(total, |limit| limit.min(total)))
}

fn check_memory(report: &mut Report, config: &Config) {
    let Some(allowed) = allowed_memory_bytes() else { return };
    let what = format!("memory for this process: {}", human(allowed));
    match config.max_memory {
        None if config.storage == "memory" => {
            report.add(Finding::Doubtful, what, "without max_memory the node takes all of it");
        }
        Some(limit) if limit > allowed / 10 * 9 => {
            let remedy = format!("max_memory = {} leaves no room for clients", human(limit));
            report.add(Finding::Doubtful, what, &remedy);
        }
        _ => report.add(Finding::Fine, what, ""),
    }
}

fn check_disk(report: &mut Report, data: &Path) {
    let full = std::path::absolute(data).unwrap_or_else(|_| data.to_owned());
    // The directory is created when the node starts.
    let Some(there) = full.ancestors().find(|it| it.is_dir()).map(PathBuf::from) else { return };
    let name = there.display();
    match probe(&there) {
        Ok(Probed { took: None, .. }) => {
            let remedy =
                "a node serves reads and deletions, and refuses other writes until there is room";
            report.add(Finding::Doubtful, format!("{name} is full"), remedy);
        }
        Ok(Probed { took: Some(took), method }) => {
            let micros = took.as_micros();
            let what = format!("a durable write in {name} takes {micros} us ({method:?})");
            let remedy = "each write waits that long: another disk, or durability = interval:1s";
            report.judge(micros <= SYNC_MICROS_MAX, Finding::Doubtful, what, remedy);
        }
        Err(error) => {
            let remedy = format!("{error}: who runs the node must be able to write there");
            report.add(Finding::Wrong, format!("no file can be written in {name}"), &remedy);
        }
    }
    if let Ok(space) = rustix::fs::statvfs(&there) {
        let free = space.f_bavail * space.f_frsize;
        let what = format!("room in {name}: {}", human(free));
        report.judge(
            free >= SPACE_BYTES_MIN,
            Finding::Doubtful,
            what,
            "a full disk takes no writes",
        );
    }
}

fn check_address(report: &mut Report, option: &str, address: SocketAddr) {
    match TcpListener::bind(address) {
        Ok(_) => report.add(Finding::Fine, format!("{option} = {address} is free"), ""),
        Err(error) => {
            let remedy = format!("{error}; a node that runs already?");
            report.add(Finding::Wrong, format!("{option} = {address} cannot be taken"), &remedy);
        }
    }
}

/// Checks the clock: a difference above `max_clock_drift` keeps a member out.
fn check_clock(report: &mut Report, config: &Config) {
    if config.cluster.address.is_none() {
        return;
    }
    let mut asked = Command::new("timedatectl");
    let answer = asked.args(["show", "--property", "NTPSynchronized", "--value"]).output();
    let remedy = "nodes of a cluster need clocks that agree: run chrony or systemd-timesyncd";
    match answer.map(|it| it.stdout) {
        Ok(text) if text.starts_with(b"yes") => {
            report.add(Finding::Fine, "the clock is synchronised", "");
        }
        Ok(text) if text.starts_with(b"no") => {
            report.add(Finding::Doubtful, "the clock is not synchronised", remedy);
        }
        _ => {
            report.add(Finding::Doubtful, "whether the clock is synchronised is not known", remedy);
        }
    }
}
