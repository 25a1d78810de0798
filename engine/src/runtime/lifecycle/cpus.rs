//! Selects the CPUs of a node and checks the kernel version.

use std::collections::BTreeSet;
use std::fs;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use crate::config::Cores;
use crate::error::OpenError;

/// The oldest kernel that has all features the data ring needs.
const KERNEL_MIN: (u32, u32) = (6, 1);

/// Kernels whose io_uring has known bugs.
const KERNELS_WITH_BUGS: [(u32, u32, u32); 2] = [(6, 1, 141), (6, 15, 4)];

/// Maximum number of engine cores that are counted per CPU.
const SLOTS_PER_CPU: usize = 16;

/// Up to this many unpinned cores may run on fewer CPUs.
const UNPINNED_COUNT_MAX: usize = 256;

/// Rejects a kernel that is too old, and warns about one with known bugs.
pub(crate) fn check_kernel() -> Result<(), OpenError> {
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    let Some((major, minor, patch)) = parse_release(&release) else { return Ok(()) };
    if (major, minor) < KERNEL_MIN {
        return Err(OpenError::KernelTooOld { found: release });
    }
    if KERNELS_WITH_BUGS.contains(&(major, minor, patch)) {
        tracing::warn!(%release, "this kernel has known io_uring bugs; upgrade it");
    }
    Ok(())
}

/// Parses a kernel release such as `6.1.141-generic`.
fn parse_release(release: &str) -> Option<(u32, u32, u32)> {
    let mut numbers = release.split(|it: char| !it.is_ascii_digit()).map(str::parse::<u32>);
    let (major, minor) = (numbers.next()?.ok()?, numbers.next()?.ok()?);
    Some((major, minor, numbers.next().and_then(Result::ok).unwrap_or(0)))
}

/// The CPUs that an engine runs on, one per core. While this value exists, other engines on the
/// machine see them as claimed.
pub(crate) struct CpuClaims {
    pub(crate) cpus: Vec<usize>,
    _claims: Vec<UnixDatagram>,
}

/// Selects one CPU per core from those available to the process. Prefers CPUs with the fewest cores
/// of other engines, and distinct physical cores.
pub(crate) fn select(cores: &Cores) -> Result<CpuClaims, OpenError> {
    let allowed = allowed_cpus();
    let reject = |option, problem| Err(OpenError::Option { option, problem });
    let (candidates, count) = match cores {
        Cores::All => (allowed.clone(), allowed.len().min(cgroup_quota())),
        Cores::Count(0) => return reject("cores", "0 requested; the minimum is 1".to_owned()),
        Cores::Count(count) if *count > allowed.len() => {
            let available = allowed.len();
            let problem = format!("{count} requested, but the process may use only {available}");
            return reject("cores", problem);
        }
        Cores::Count(count) => (allowed, *count),
        Cores::Cpus(cpus) if cpus.is_empty() => {
            return reject("cpus", "none listed; at least one is required".to_owned());
        }
        Cores::Cpus(cpus) => match cpus.iter().find(|cpu| !allowed.contains(cpu)) {
            Some(cpu) => {
                let mut available = allowed.clone();
                available.sort_unstable();
                let problem = format!("the process may not use CPU {cpu}, only {available:?}");
                return reject("cpus", problem);
            }
            None => (cpus.clone(), cpus.len()),
        },
    };
    Ok(claim(&candidates, count, claim_slot))
}

/// Like [`select`], for cores that are not pinned and may therefore outnumber the CPUs.
pub(crate) fn select_unpinned(cores: &Cores) -> Result<CpuClaims, OpenError> {
    let Cores::Count(count @ ..=UNPINNED_COUNT_MAX) = *cores else { return select(cores) };
    let mut claims = select(&Cores::Count(count.min(allowed_cpus().len())))?;
    claims.cpus = claims.cpus.iter().copied().cycle().take(count).collect();
    Ok(claims)
}

/// Claims `count` of the CPUs: first those that no engine uses, then those with one core, and so
/// on.
fn claim(
    candidates: &[usize],
    count: usize,
    try_claim: impl Fn(usize, usize) -> Option<UnixDatagram>,
) -> CpuClaims {
    let (mut chosen, mut claims) = (Vec::with_capacity(count), Vec::with_capacity(count));
    for slot in 0..SLOTS_PER_CPU {
        for cpu in candidates {
            if chosen.len() < count
                && !chosen.contains(cpu)
                && let Some(claim) = try_claim(*cpu, slot)
            {
                chosen.push(*cpu);
                claims.push(claim);
            }
        }
    }
    // Claims are advisory: if too few succeed, use CPUs without one.
    let others = candidates.iter().filter(|cpu| !chosen.contains(cpu)).copied();
    let others: Vec<usize> = others.take(count - chosen.len()).collect();
    chosen.extend(others);
    chosen.sort_by_key(|cpu| candidates.iter().position(|candidate| candidate == cpu));
    CpuClaims { cpus: chosen, _claims: claims }
}

/// Claims a slot on a CPU, unless another engine on this machine holds it. A slot is a socket in
/// the abstract namespace, which the kernel releases when the process exits.
fn claim_slot(cpu: usize, slot: usize) -> Option<UnixDatagram> {
    let name = format!("gridkv-cpu-{cpu}-{slot}");
    let address = SocketAddr::from_abstract_name(name).ok()?;
    UnixDatagram::bind_addr(&address).ok()
}

/// Returns the CPUs available to the process: the affinity mask of its main thread, which also
/// reflects its cpuset.
fn allowed_cpus() -> Vec<usize> {
    let process = rustix::process::getpid();
    let mask = rustix::thread::sched_getaffinity(Some(process)).unwrap_or_default();
    let cpus = (0..rustix::thread::CpuSet::MAX_CPU).filter(|cpu| mask.is_set(*cpu));
    order_by_preference(&cpus.collect::<Vec<_>>(), physical_core)
}

/// Returns the CPU quota of the process's cgroup (v1 or v2), rounded down to whole CPUs.
fn cgroup_quota() -> usize {
    // `available_parallelism` also considers the calling thread's affinity mask, which may be
    // narrower than that of the process.
    let query_quota = || {
        let mask = rustix::thread::sched_getaffinity(Some(rustix::process::getpid())).ok()?;
        rustix::thread::sched_setaffinity(None, &mask).ok()?;
        std::thread::available_parallelism().ok()
    };
    let thread = std::thread::Builder::new().spawn(query_quota).ok();
    thread.and_then(|it| it.join().ok()?).map_or(usize::MAX, usize::from)
}

/// Returns the package and core ID of a CPU. If they are unknown, the CPU counts as its own
/// physical core.
fn physical_core(cpu: usize) -> (usize, usize) {
    let read = |name: &str| {
        let path = format!("/sys/devices/system/cpu/cpu{cpu}/topology/{name}");
        fs::read_to_string(path).ok()?.trim().parse::<usize>().ok()
    };
    read("physical_package_id").zip(read("core_id")).unwrap_or((usize::MAX, cpu))
}

/// Orders CPUs by preference: one per physical core first, then their hyperthread siblings.
fn order_by_preference(cpus: &[usize], physical: impl Fn(usize) -> (usize, usize)) -> Vec<usize> {
    let mut seen = BTreeSet::new();
    let (mut first, siblings): (Vec<_>, Vec<_>) =
        cpus.iter().copied().partition(|cpu| seen.insert(physical(*cpu)));
    first.extend(siblings);
    first
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn physical_cores_come_before_siblings() {
        // CPUs 0 and 1 are siblings, as are 2 and 3.
        assert_eq!(order_by_preference(&[0, 1, 2, 3], |cpu| (0, cpu / 2)), [0, 2, 1, 3]);
        assert_eq!(order_by_preference(&[0, 1, 2, 3], |cpu| (0, cpu)), [0, 1, 2, 3]);
        assert_eq!(order_by_preference(&[0, 1, 2, 3], |cpu| (cpu % 2, 0)), [0, 1, 2, 3]);
    }

    #[test]
    fn kernel_release_is_parsed_with_any_suffix() {
        assert_eq!(parse_release("6.18.44-fc-v769"), Some((6, 18, 44)));
        assert_eq!(parse_release("6.1"), Some((6, 1, 0)));
        assert_eq!(parse_release("unknown"), None);
    }

    #[test]
    fn invalid_core_counts_are_refused_by_name() {
        let error = |cores| select(&cores).err().unwrap().to_string();
        assert!(error(Cores::Count(100_000)).starts_with("cores: 100000 requested"));
        assert!(error(Cores::Count(0)).starts_with("cores: 0 requested"));
        assert!(error(Cores::Cpus(vec![65_000])).starts_with("cpus: "));
        assert!(error(Cores::Cpus(Vec::new())).starts_with("cpus: none"));
    }

    #[test]
    fn engines_prefer_unclaimed_cpus() {
        let claimed = std::cell::RefCell::new(BTreeSet::from([(0, 0), (2, 0), (2, 1)]));
        let try_claim = |cpu, slot| {
            claimed.borrow_mut().insert((cpu, slot)).then(|| UnixDatagram::unbound().unwrap())
        };
        assert_eq!(claim(&[0, 2, 1, 3], 1, try_claim).cpus, [1]);
        assert_eq!(claim(&[0, 2, 1, 3], 2, try_claim).cpus, [0, 3]);
        assert_eq!(claim(&[0, 2, 1, 3], 4, try_claim).cpus, [0, 2, 1, 3]);
        assert_eq!(claim(&[0, 2], 2, |_, _| None).cpus, [0, 2], "no slot can be claimed");
    }

    #[test]
    fn cpu_slot_is_released_on_drop() {
        let cpu = 1_000_000 + usize::try_from(std::process::id()).unwrap();
        let slot = claim_slot(cpu, 0);
        assert!(slot.is_some() && claim_slot(cpu, 0).is_none());
        drop(slot);
        assert!(claim_slot(cpu, 0).is_some());
    }
}
