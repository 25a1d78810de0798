//! The configuration of a run, which is normally drawn from its seed.
//!
//! Nodes that have plenty of everything never reach the code that handles scarcity, so the budgets
//! are small. See Groce et al., "Swarm Testing" (ISSTA 2012).

use fastrand::Rng;

use crate::cluster::Spec;

const MIB: u64 = 1 << 20;
/// The size of a disk that does not fill up by itself. `lsm` needs it, because it treats a disk with
/// a few hundred MiB free as full.
const LARGE_DISK_BYTES: u64 = 4 << 30;
/// The value of `--input-limit` and `--waiting-limit`.
const CLIENT_BUFFER_BYTES: u64 = 16 * MIB;
/// The code of an unoptimized binary, its stacks, and the memory that the allocator retains.
const PROCESS_BYTES: u64 = 128 * MIB;
/// The state of all slots, the queues to other nodes, and the copies of large writes.
const MEMBER_BYTES: u64 = 128 * MIB;
/// The compactions of `lsm`, which no option limits.
const LSM_BYTES: u64 = 128 * MIB;

/// Small buffers and frequent repair ensure that all buffers fill up and tombstones are collected
/// within minutes.
const STRESS_ARGUMENTS: &str = "--sync-log 1MiB --change-log 2MiB --repair-interval 10s";

/// The source of the nodes' options.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Profile {
    /// The seed. Such a run includes overloads, and checks peak memory instead of its growth.
    Drawn,
    /// Three nodes with the `file` backend, small buffers and frequent repair.
    Fixed,
    /// Three nodes with the server's defaults.
    Defaults,
}

#[derive(Clone, Debug)]
pub(super) struct Setup {
    pub(super) is_cluster: bool,
    pub(super) core_count: u64,
    pub(super) is_persistent: bool,
    pub(super) is_single_database: bool,
    /// True if keys with an expiry may be evicted.
    pub(super) evicts: bool,
    pub(super) disk_bytes: u64,
    /// The sum of a node's budgets, if it has any.
    pub(super) memory_bytes_max: Option<u64>,
    pub(super) spec: Spec,
}

impl Setup {
    pub(super) fn new(profile: Profile, seed: u64) -> Self {
        let spec = match profile {
            // The faults and the requests are independent of these draws.
            Profile::Drawn => return Self::draw(&mut Rng::with_seed(!seed)),
            Profile::Fixed => Spec::file().with(STRESS_ARGUMENTS),
            Profile::Defaults => Spec::default().with("--storage file"),
        };
        Self {
            is_cluster: true,
            core_count: 2,
            is_persistent: true,
            is_single_database: false,
            evicts: false,
            disk_bytes: LARGE_DISK_BYTES,
            memory_bytes_max: None,
            spec,
        }
    }

    fn draw(rng: &mut Rng) -> Self {
        let (is_cluster, core_count) = (rng.bool(), rng.u64(1..=4));
        let storage = pick(rng, &["file", "file", "file", "lsm", "memory"]);
        let placement = pick(rng, &["sharded", "sharded", "single"]);
        // The other policies could evict any key, which leaves nothing to check.
        let policy =
            pick(rng, &["volatile-lfu", "volatile-lru", "volatile-random", "volatile-ttl"]);
        let evicts = rng.bool() && storage != "lsm";
        let max_memory = pick(rng, &[32, 64, 128]) * MIB;
        let request_memory = pick(rng, &[32, 64]) * MIB;
        let cache = pick(rng, &[1, 4, 16]) * MIB;
        let mut spec = Spec::default().with(STRESS_ARGUMENTS).with(&format!(
            "--storage {storage} --database-0 {placement} --max-memory {max_memory} \
             --request-memory {request_memory} --input-limit {CLIENT_BUFFER_BYTES} \
             --waiting-limit {CLIENT_BUFFER_BYTES}"
        ));
        if evicts {
            spec = spec.with(&format!("--eviction {policy}"));
        }
        if storage != "memory" {
            spec = spec.with(&format!("--cache {cache}"));
        }
        let mut disk_bytes = LARGE_DISK_BYTES;
        if storage == "file" {
            disk_bytes = pick(rng, &[192, 256, 1_024]) * MIB;
            spec = spec.with(&format!("--segment {}MiB", pick(rng, &[1, 2, 4])));
            if rng.bool() {
                let (seconds, keep) = (rng.u8(2..20), rng.u8(1..50));
                spec = spec.with(&format!("--snapshot-every {seconds}s --snapshot-keep {keep}"));
            }
        }
        // See `limits.md` and `backends.md`. A core has a buffer for input and two for replies.
        let budget_bytes = max_memory * 6 / 5
            + cache * 9 / 8
            + 2 * request_memory
            + core_count * 3 * CLIENT_BUFFER_BYTES;
        let other_bytes = PROCESS_BYTES
            + if is_cluster { MEMBER_BYTES } else { 0 }
            + if storage == "lsm" { LSM_BYTES } else { 0 };
        Self {
            is_cluster,
            core_count,
            is_persistent: storage != "memory",
            is_single_database: placement == "single",
            evicts,
            disk_bytes,
            memory_bytes_max: Some(budget_bytes + other_bytes),
            spec,
        }
    }

    pub(super) const fn node_count(&self) -> usize {
        if self.is_cluster { 3 } else { 1 }
    }

    pub(super) fn describe(&self) -> String {
        format!(
            "{}, disks of {} MiB, --cores {} {}",
            if self.is_cluster { "a cluster" } else { "a standalone node" },
            self.disk_bytes / MIB,
            self.core_count,
            self.spec.arguments.join(" ")
        )
    }
}

pub(super) fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.usize(..choices.len())]
}
