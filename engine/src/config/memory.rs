//! The memory of the machine, and the defaults that follow from it.

use std::path::Path;
use std::sync::LazyLock;

use super::Config;

/// The cache of an embedded engine, whose memory belongs to its application.
pub(super) const SMALL_CACHE_BYTES: u64 = 512 << 20;
/// The server's cache is the machine's memory divided by this. The index and requests need the rest.
const CACHE_DIVISOR: u64 = 4;

impl Config {
    /// Returns the memory of the machine in bytes, or the limit of the process's control group (v1 or v2)
    /// if that is less. Only the first call reads them.
    #[must_use]
    pub fn machine_memory() -> u64 {
        static BYTES: LazyLock<u64> = LazyLock::new(|| {
            let system = rustix::system::sysinfo();
            let bytes = system.totalram * u64::from(system.mem_unit);
            let limit = cgroup_limit(|path| std::fs::read_to_string(path).ok());
            limit.map_or(bytes, |limit| limit.min(bytes))
        });
        *BYTES
    }

    pub(crate) fn cache_bytes(&self) -> u64 {
        self.cache.unwrap_or_else(|| Self::machine_memory() / CACHE_DIVISOR)
    }
}

/// Returns the lowest memory limit among the process's control group and its ancestors.
fn cgroup_limit(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let limit_of = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
        let (mount, name) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            "memory" => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
            _ => return None,
        };
        let files = Path::new(group).ancestors().map(|it| Path::new(mount).join(it).join(name));
        files.filter_map(|file| read(&file)?.trim().parse().ok()).min()
    };
    read(Path::new("/proc/self/cgroup"))?.lines().filter_map(limit_of).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_of_an_ancestor_group_applies() {
        let limit_in = |groups: &str| {
            cgroup_limit(|path| {
                let text = match path.to_str()? {
                    "/proc/self/cgroup" => groups,
                    "/sys/fs/cgroup/slice/unit/memory.max" => "max\n",
                    "/sys/fs/cgroup/slice/memory.max" => "1000\n",
                    "/sys/fs/cgroup/memory/memory.limit_in_bytes" => "2000\n",
                    _ => return None,
                };
                Some(text.to_owned())
            })
        };
        assert_eq!(limit_in("0::/slice/unit\n"), Some(1_000));
        assert_eq!(limit_in("5:cpu:/slice\n4:memory:/container/one\n"), Some(2_000));
        assert_eq!(limit_in("0::/other\n"), None);
    }
}
