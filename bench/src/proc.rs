//! Reads server and machine statistics from `/proc`, pins threads and raises resource limits.
//!
//! A local server is identified by its listening port: `/proc/net/tcp` gives the socket's inode,
//! and the server's processes are those that hold a descriptor for it. Remote servers and other
//! users' processes are not visible, so nothing is reported about them.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::thread::{CpuSet, sched_setaffinity};
use serde::Serialize;

/// The highest number in a CPU list. It bounds the size of a range.
const CPU_NUMBER_MAX: usize = 4096;

/// The state of a listening socket in `/proc/net/tcp`.
const STATE_LISTEN: &str = "0A";

/// CPU time of a process, summed over its threads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CpuTime {
    /// User time, with clock tick resolution.
    pub user: Duration,
    /// System time, with clock tick resolution.
    pub system: Duration,
    /// User plus system time, from the scheduler's high-resolution clock.
    pub total: Duration,
}

impl CpuTime {
    fn zip_with(self, other: Self, combine: fn(Duration, Duration) -> Duration) -> Self {
        Self {
            user: combine(self.user, other.user),
            system: combine(self.system, other.system),
            total: combine(self.total, other.total),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct CpuUsage {
    pub(crate) time: CpuTime,
    /// Time spent runnable but waiting for a CPU, which indicates interference.
    pub(crate) wait: Duration,
}

impl CpuUsage {
    pub(crate) fn since(self, earlier: Self) -> Self {
        let time = self.time.zip_with(earlier.time, Duration::saturating_sub);
        Self { time, wait: self.wait.saturating_sub(earlier.wait) }
    }
}

/// The processes that listen on one address. There is only one unless the server forks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProcessSet {
    process_ids: Vec<u32>,
}

impl ProcessSet {
    /// Finds the processes that listen on `address`, if they are visible in `/proc`.
    pub(crate) fn listening_on(address: SocketAddr) -> Option<Self> {
        let mut inodes = BTreeSet::new();
        for table in ["/proc/net/tcp", "/proc/net/tcp6"] {
            let text = fs::read_to_string(table).unwrap_or_default();
            inodes.extend(listening_inodes(&text, address));
        }
        if inodes.is_empty() {
            return None;
        }
        let mut process_ids: Vec<u32> =
            process_ids().into_iter().filter(|&it| holds_socket(it, &inodes)).collect();
        process_ids.sort_unstable();
        (!process_ids.is_empty()).then_some(Self { process_ids })
    }

    /// Finds the process that listens on the Unix-domain socket at `path`.
    pub(crate) fn listening_on_path(path: &Path) -> Option<Self> {
        let connection = UnixStream::connect(path).ok()?;
        let peer = rustix::net::sockopt::socket_peercred(&connection).ok()?;
        Some(Self { process_ids: vec![peer.pid.as_raw_nonzero().get().cast_unsigned()] })
    }

    pub(crate) fn union(mut self, others: Self) -> Self {
        self.process_ids.extend(others.process_ids);
        self.process_ids.sort_unstable();
        self.process_ids.dedup();
        self
    }

    pub(crate) const fn new(process_ids: Vec<u32>) -> Self {
        Self { process_ids }
    }

    pub(crate) fn current() -> Self {
        Self { process_ids: vec![std::process::id()] }
    }

    pub(crate) fn process_ids(&self) -> &[u32] {
        &self.process_ids
    }

    /// Returns the cumulative CPU time, or `None` if a process has exited.
    pub(crate) fn cpu_time(&self) -> Option<CpuTime> {
        let ticks_per_second = rustix::param::clock_ticks_per_second();
        let mut sum = CpuTime::default();
        for id in &self.process_ids {
            let text = fs::read_to_string(format!("/proc/{id}/stat")).ok()?;
            let (user, system) = parse_cpu_time(&text, ticks_per_second)?;
            let clock = clock_getcpuclockid(Pid::from_raw(id.cast_signed())).ok()?;
            let total = clock.now().ok()?.into();
            sum = sum.zip_with(CpuTime { user, system, total }, Duration::saturating_add);
        }
        Some(sum)
    }

    /// Returns the cumulative CPU usage, or `None` if a process has exited.
    pub(crate) fn cpu_usage(&self) -> Option<CpuUsage> {
        let mut usage = CpuUsage { time: self.cpu_time()?, wait: Duration::ZERO };
        for id in &self.process_ids {
            for task in fs::read_dir(format!("/proc/{id}/task")).ok()?.flatten() {
                // A thread may exit while the list is read.
                let text = fs::read_to_string(task.path().join("schedstat")).unwrap_or_default();
                usage.wait += parse_cpu_wait(&text).unwrap_or_default();
            }
        }
        Some(usage)
    }

    /// Returns the resident memory in bytes, or `None` if a process has exited.
    pub(crate) fn resident_bytes(&self) -> Option<u64> {
        self.process_ids
            .iter()
            .map(|id| parse_resident_bytes(&fs::read_to_string(format!("/proc/{id}/status")).ok()?))
            .sum()
    }

    /// Returns the CPUs to which any thread is pinned. Threads that may run on every CPU are
    /// ignored.
    pub(crate) fn pinned_cpus(&self) -> BTreeSet<usize> {
        let online = online_cpus();
        let mut pinned = BTreeSet::new();
        for id in &self.process_ids {
            let Ok(tasks) = fs::read_dir(format!("/proc/{id}/task")) else { continue };
            for task in tasks.flatten() {
                let text = fs::read_to_string(task.path().join("status")).unwrap_or_default();
                let allowed = parse_allowed_cpus(&text).unwrap_or_default();
                if !online.is_subset(&allowed) {
                    pinned.extend(allowed);
                }
            }
        }
        pinned
    }
}

/// The machine on which the benchmark ran.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Machine {
    /// The CPU model name from `/proc/cpuinfo`.
    pub cpu_model: String,
    /// Number of logical CPUs.
    pub cpu_count: usize,
    /// The kernel release.
    pub kernel: String,
    /// The one-minute load average before the run.
    pub load_average: f64,
}

impl Machine {
    pub(crate) fn detect() -> Self {
        let read = |path| fs::read_to_string(path).unwrap_or_default();
        let load = read("/proc/loadavg");
        Self {
            cpu_model: parse_cpu_model(&read("/proc/cpuinfo")).unwrap_or_default(),
            cpu_count: online_cpus().len(),
            kernel: read("/proc/sys/kernel/osrelease").trim().to_owned(),
            load_average: load.split(' ').next().and_then(|it| it.parse().ok()).unwrap_or(0.0),
        }
    }
}

/// Returns the time that this thread has spent runnable but waiting for a CPU.
pub(crate) fn thread_cpu_wait() -> Duration {
    let text = fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    parse_cpu_wait(&text).unwrap_or_default()
}

/// Pins the calling thread to `cpus`. Does nothing if the set is empty.
pub(crate) fn pin_thread(cpus: &BTreeSet<usize>) -> io::Result<()> {
    if cpus.is_empty() {
        return Ok(());
    }
    let mut set = CpuSet::new();
    cpus.range(..CpuSet::MAX_CPU).for_each(|&cpu| set.set(cpu));
    Ok(sched_setaffinity(None, &set)?)
}

/// Raises this process's open file limit to its maximum.
pub(crate) fn raise_open_file_limit() -> io::Result<()> {
    let limit = getrlimit(Resource::Nofile);
    Ok(setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?)
}

pub(crate) fn online_cpus() -> BTreeSet<usize> {
    let text = fs::read_to_string("/sys/devices/system/cpu/online").unwrap_or_default();
    parse_cpu_list(text.trim()).unwrap_or_default()
}

/// Parses a CPU list such as `0,2-3`. Returns `None` if it is invalid.
pub(crate) fn parse_cpu_list(text: &str) -> Option<BTreeSet<usize>> {
    let mut cpus = BTreeSet::new();
    for range in text.split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let (first, last): (usize, usize) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
        if first > last || last > CPU_NUMBER_MAX {
            return None;
        }
        cpus.extend(first..=last);
    }
    Some(cpus)
}

fn process_ids() -> Vec<u32> {
    let Ok(entries) = fs::read_dir("/proc") else { return Vec::new() };
    entries.flatten().filter_map(|it| it.file_name().to_str()?.parse().ok()).collect()
}

fn holds_socket(process_id: u32, inodes: &BTreeSet<u64>) -> bool {
    let Ok(descriptors) = fs::read_dir(format!("/proc/{process_id}/fd")) else { return false };
    descriptors.flatten().any(|descriptor| {
        let link = fs::read_link(descriptor.path()).unwrap_or_default();
        parse_socket_link(&link.to_string_lossy()).is_some_and(|inode| inodes.contains(&inode))
    })
}

/// Extracts the inode from a link target such as `socket:[12345]`.
fn parse_socket_link(link: &str) -> Option<u64> {
    link.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
}

/// Returns the inodes of the sockets in the contents of `/proc/net/tcp` that listen on `address`.
fn listening_inodes(text: &str, address: SocketAddr) -> BTreeSet<u64> {
    let inode = |line: &str| -> Option<u64> {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let [_, local, _, state, _, _, _, _, _, inode, ..] = fields[..] else { return None };
        let listener = parse_socket_address(local)?;
        let accepts = listener.port() == address.port()
            && (listener.ip().is_unspecified()
                || listener.ip().to_canonical() == address.ip().to_canonical());
        if state == STATE_LISTEN && accepts { inode.parse().ok() } else { None }
    };
    text.lines().skip(1).filter_map(inode).collect()
}

/// Parses an address such as `0100007F:1F90`: 32-bit words in native byte order, then the port.
fn parse_socket_address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let words = (0..ip.len() / 8)
        .map(|index| u32::from_str_radix(ip.get(index * 8..index * 8 + 8)?, 16).ok())
        .map(|word| word.map(u32::to_ne_bytes))
        .collect::<Option<Vec<[u8; 4]>>>()?;
    let ip = match *words.as_slice() {
        [word] => IpAddr::V4(Ipv4Addr::from(word)),
        _ => IpAddr::V6(Ipv6Addr::from(<[u8; 16]>::try_from(words.as_flattened()).ok()?)),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

/// Parses user and system time, fields 14 and 15 of `/proc/<pid>/stat`. Field 2, the process name,
/// may contain any character, including parentheses.
fn parse_cpu_time(text: &str, ticks_per_second: u64) -> Option<(Duration, Duration)> {
    let (_, fields) = text.rsplit_once(')')?;
    let mut fields = fields.split_ascii_whitespace().skip(11);
    let mut next = || {
        let ticks: u64 = fields.next()?.parse().ok()?;
        Some(Duration::from_secs_f64(ticks as f64 / ticks_per_second as f64))
    };
    Some((next()?, next()?))
}

/// Parses the run queue wait time, the second field of `schedstat`, which is in nanoseconds.
fn parse_cpu_wait(schedstat: &str) -> Option<Duration> {
    let nanoseconds = schedstat.split_ascii_whitespace().nth(1)?;
    Some(Duration::from_nanos(nanoseconds.parse().ok()?))
}

fn parse_resident_bytes(status: &str) -> Option<u64> {
    let line = status.lines().find_map(|it| it.strip_prefix("VmRSS:"))?;
    let kibibytes: u64 = line.trim().strip_suffix(" kB")?.trim().parse().ok()?;
    Some(kibibytes * 1024)
}

fn parse_allowed_cpus(status: &str) -> Option<BTreeSet<usize>> {
    parse_cpu_list(status.lines().find_map(|it| it.strip_prefix("Cpus_allowed_list:"))?.trim())
}

fn parse_cpu_model(cpuinfo: &str) -> Option<String> {
    let line = cpuinfo.lines().find(|it| it.starts_with("model name"))?;
    Some(line.split_once(':')?.1.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    const TCP: &str = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:18EB 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 11111 1 0000000000000000 100 0 0 10 0
   1: 00000000:18EC 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 22222 1 0000000000000000 100 0 0 10 0
   2: 0100007F:18EB 0100007F:D431 01 00000000:00000000 00:00000000 00000000     0        0 33333 1 0000000000000000 20 4 30 10 -1
";
    const TCP6: &str = "  sl  local_address                         remote_address                        st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 00000000000000000000000001000000:18EB 00000000000000000000000000000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 44444 1 0000000000000000 100 0 0 10 0
   1: 00000000000000000000000000000000:18ED 00000000000000000000000000000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 55555 1 0000000000000000 100 0 0 10 0
";

    fn inodes(text: &str, address: &str) -> Vec<u64> {
        listening_inodes(text, address.parse().unwrap()).into_iter().collect()
    }

    #[test]
    fn listener_is_found_by_exact_or_wildcard_address() {
        assert_eq!(inodes(TCP, "127.0.0.1:6379"), [11111]);
        assert_eq!(inodes(TCP, "127.0.0.1:6380"), [22222]);
        assert_eq!(inodes(TCP, "10.1.2.3:6379"), Vec::<u64>::new());
        assert_eq!(inodes(TCP6, "[::1]:6379"), [44444]);
        assert_eq!(inodes(TCP6, "127.0.0.1:6379"), Vec::<u64>::new());
        assert_eq!(inodes(TCP6, "127.0.0.1:6381"), [55555]);
    }

    #[test]
    fn cpu_time_parsing_handles_any_process_name() {
        let text = "42 (a) b) S 1 42 42 0 -1 4194560 2500 0 0 0 150 50 0 0 20 0 5 0 100 1000 200";
        let time = (Duration::from_millis(1500), Duration::from_millis(500));
        assert_eq!(parse_cpu_time(text, 100), Some(time));
        assert_eq!(parse_cpu_time("42 (cut", 100), None);
        assert_eq!(parse_cpu_time("42 (cut) S 1", 100), None);
    }

    #[test]
    fn status_file_yields_memory_and_cpus() {
        let text = "Name:\tredis-server\nVmRSS:\t   10240 kB\nCpus_allowed_list:\t0,2-3\n";
        assert_eq!(parse_resident_bytes(text), Some(10_485_760));
        assert_eq!(parse_allowed_cpus(text), Some([0, 2, 3].into()));
        assert_eq!(parse_resident_bytes("Name:\tkthreadd\n"), None);
    }

    #[test]
    fn wait_for_a_cpu_is_the_second_field() {
        assert_eq!(parse_cpu_wait("5000 1500 7\n"), Some(Duration::from_nanos(1500)));
        assert_eq!(parse_cpu_wait(""), None);
    }

    #[test]
    fn cpu_lists_are_read_or_refused() {
        assert_eq!(parse_cpu_list("1"), Some([1].into()));
        assert_eq!(parse_cpu_list("0-1,5"), Some([0, 1, 5].into()));
        for text in ["", "a", "3-1", "1-", "0-99999999"] {
            assert_eq!(parse_cpu_list(text), None, "{text}");
        }
    }

    /// With only tick resolution, a short measurement window would show no CPU time.
    #[test]
    fn cpu_time_is_finer_than_a_tick() {
        let total = || ProcessSet::current().cpu_time().unwrap().total;
        assert!((0..5).any(|_| total().subsec_nanos() % 1_000_000 != 0));
    }

    #[test]
    fn cpu_model_is_read_from_cpuinfo() {
        let text = "processor\t: 0\nmodel name\t: Some CPU @ 2GHz\n";
        assert_eq!(parse_cpu_model(text).as_deref(), Some("Some CPU @ 2GHz"));
    }

    #[test]
    fn this_process_is_found_by_its_own_listener() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = ProcessSet::listening_on(listener.local_addr().unwrap()).unwrap();
        assert_eq!(server, ProcessSet::current());
        assert!(server.cpu_time().is_some());
        assert!(server.resident_bytes().unwrap() > 0);
    }
}
