//! `gridkv doctor`: checks that the machine is suitable for a node with this configuration, and
//! suggests changes.

use std::fmt::Display;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Command, ExitCode};

use gridkv::Engine;
use gridkv::config::{Config, RuntimeKind};
use gridkv::storage::disk::{ProbeResult, probe};
use rustix::fs::{major, minor};
use rustix::process::{Resource, getrlimit};

use super::{format_bytes, print_line};

/// Highest latency of a durable write that is reported as ok, in microseconds.
const SYNC_MICROS_MAX: u128 = 5_000;
/// Lowest free disk space that is reported as ok, in bytes.
const FREE_BYTES_MIN: u64 = 1 << 30;

/// Prints the result of each check.
#[derive(Default)]
struct Report {
    has_failed: bool,
}

impl Report {
    fn pass(&self, subject: impl Display) {
        print_line(&format!("ok     {subject}"));
    }

    /// Reports that the node can run, but not optimally.
    fn warn(&self, subject: impl Display, remedy: impl Display) {
        print_line(&format!("warn   {subject}: {remedy}"));
    }

    /// Reports that the node cannot start.
    fn fail(&mut self, subject: impl Display, remedy: impl Display) {
        print_line(&format!("ERROR  {subject}: {remedy}"));
        self.has_failed = true;
    }

    fn pass_or_warn(&self, has_passed: bool, subject: impl Display, remedy: impl Display) {
        if has_passed { self.pass(subject) } else { self.warn(subject, remedy) }
    }
}

pub(crate) fn run(config: &Config) -> ExitCode {
    let mut report = Report::default();
    check_kernel(&mut report, config);
    check_limits(&report, config);
    check_memory(&report, config);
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
    check_clock(&report, config);
    if let Err(error) = config.check_files() {
        report.fail("cannot use the ACL file, a certificate or the snapshot store", error);
    }
    if report.has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

fn check_kernel(report: &mut Report, config: &Config) {
    let name = rustix::system::uname();
    report.pass(format!("Linux {}", name.release().to_string_lossy()));
    let start = |runtime| -> Result<(), Box<dyn std::error::Error>> {
        Ok(Engine::builder().storage("memory").set("runtime", runtime)?.open()?.shutdown()?)
    };
    let benefit =
        "io_uring would save two system calls per request and a thread switch per disk write";
    match (start("io_uring"), config.runtime) {
        (Ok(()), Some(RuntimeKind::Portable)) => {
            report.warn("runtime = portable, although io_uring is available", benefit);
        }
        (Ok(()), _) => report.pass("io_uring works"),
        (Err(uring_error), runtime)
            if runtime != Some(RuntimeKind::IoUring) && start("portable").is_ok() =>
        {
            report.warn("falling back to epoll and threads", format!("{benefit}. {uring_error}"));
        }
        (Err(error), _) => report.fail("cannot start a core", error),
    }
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    report.pass(format!("available CPUs: {cpus}"));
}

fn check_limits(report: &Report, config: &Config) {
    let needed = config.max_clients as u64 + crate::RESERVED_DESCRIPTORS;
    // The node raises the soft limit on its own, so only the hard limit matters.
    let allowed = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
    let remedy = format!(
        "max_clients = {} needs {needed}; raise the limit (ulimit -Hn, LimitNOFILE) or lower \
         max_clients",
        config.max_clients
    );
    report.pass_or_warn(allowed >= needed, format!("open file limit: {allowed}"), remedy);
}

fn check_memory(report: &Report, config: &Config) {
    let allowed = Config::machine_memory();
    let subject = format!("available memory: {}", format_bytes(allowed));
    match config.max_memory {
        None if config.storage == "memory" => {
            report.warn(subject, "without max_memory, the node can use all of it");
        }
        Some(limit) if limit > allowed / 10 * 9 => {
            let limit = format_bytes(limit);
            let remedy =
                format!("max_memory = {limit} leaves too little memory for client connections");
            report.warn(subject, remedy);
        }
        _ => report.pass(subject),
    }
}

fn check_disk(report: &mut Report, data: &Path) {
    let absolute_path = std::path::absolute(data).unwrap_or_else(|_| data.to_owned());
    // The node creates the directory at startup, so check its nearest existing ancestor.
    let Some(directory) = absolute_path.ancestors().find(|it| it.is_dir()) else { return };
    let name = directory.display();
    match probe(directory) {
        Ok(ProbeResult { latency: None, .. }) => {
            let remedy = "the node will serve reads and deletions, and reject other writes until \
                          space is freed";
            report.warn(format!("{name} is full"), remedy);
        }
        Ok(ProbeResult { latency: Some(took), method }) => {
            let micros = took.as_micros();
            let subject = format!("a durable write in {name} takes {micros} us ({method:?})");
            let remedy =
                "every write waits this long; use a faster disk or durability = interval:1s";
            report.pass_or_warn(micros <= SYNC_MICROS_MAX, subject, remedy);
        }
        Err(error) => {
            let remedy =
                format!("{error}; the user that runs the node needs write permission there");
            report.fail(format!("cannot create a file in {name}"), remedy);
        }
    }
    if let Ok(space) = rustix::fs::statvfs(directory) {
        let free = space.f_bavail * space.f_frsize;
        let subject = format!("free space in {name}: {}", format_bytes(free));
        let remedy = "writes are rejected when the disk is full";
        report.pass_or_warn(free >= FREE_BYTES_MIN, subject, remedy);
    }
    check_mount(report, directory);
}

fn check_mount(report: &Report, directory: &Path) {
    let Ok(status) = rustix::fs::stat(directory) else { return };
    let Ok(mounts) = std::fs::read("/proc/self/mountinfo") else { return };
    let device = format!("{}:{}", major(status.st_dev), minor(status.st_dev));
    if is_xfs_without_lazytime(&String::from_utf8_lossy(&mounts), &device) {
        let remedy = "timestamp updates send io_uring writes through a kernel worker thread; add \
                      lazytime to the mount options";
        report.warn(format!("{} is on XFS without lazytime", directory.display()), remedy);
    }
}

/// Looks up `device`, given as `MAJOR:MINOR`, in a table in the format of `proc_pid_mountinfo(5)`.
/// `lazytime` is an option of the superblock, so all mounts of a device agree on it.
fn is_xfs_without_lazytime(mounts: &str, device: &str) -> bool {
    mounts.lines().any(|line| match line.split(' ').collect::<Vec<_>>()[..] {
        [_, _, mounted, .., "-", "xfs", _, options] => {
            mounted == device && !options.split(',').any(|it| it == "lazytime")
        }
        _ => false,
    })
}

fn check_address(report: &mut Report, option: &str, address: SocketAddr) {
    match TcpListener::bind(address) {
        Ok(_) => report.pass(format!("{option} = {address} is free")),
        Err(error) => {
            let remedy = format!("{error}; is a node already running?");
            report.fail(format!("cannot listen on {option} = {address}"), remedy);
        }
    }
}

/// Checks clock synchronization. A node whose clock skew exceeds `max_clock_drift` cannot be a
/// member.
fn check_clock(report: &Report, config: &Config) {
    if config.cluster.address.is_none() {
        return;
    }
    let mut command = Command::new("timedatectl");
    let output = command.args(["show", "--property", "NTPSynchronized", "--value"]).output();
    let remedy = "cluster nodes need synchronised clocks; run chrony or systemd-timesyncd";
    match output.map(|it| it.stdout) {
        Ok(text) if text.starts_with(b"yes") => report.pass("the clock is synchronised"),
        Ok(text) if text.starts_with(b"no") => report.warn("the clock is not synchronised", remedy),
        _ => report.warn("cannot determine if the clock is synchronised", remedy),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lazytime_is_recommended_only_on_xfs() {
        let mounts = "20 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n\
                      21 20 8:16 / /lazytime rw shared:2 master:1 - xfs /dev/sdb rw,inode64\n\
                      22 20 8:32 / /data rw,relatime - xfs /dev/sdc rw,lazytime,inode64\n";
        let found = ["8:1", "8:16", "8:32", "9:0"].map(|it| is_xfs_without_lazytime(mounts, it));
        assert_eq!(found, [false, true, false, false]);
    }
}
