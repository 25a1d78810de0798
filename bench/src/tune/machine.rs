//! Measures the idle machine before tuning.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::thread::{CpuSet, sched_getaffinity};
use serde::Serialize;

use crate::statistics::Spread;

const IDLE_TIME: Duration = Duration::from_millis(500);
const SYNC_COUNT: usize = 25;

/// Indexes into [`cpu_ticks`].
const BUSY_FIELDS: [usize; 5] = [0, 1, 2, 5, 6];
const STEAL_FIELD: usize = 7;

/// `TMPFS_MAGIC` and `RAMFS_MAGIC` of `linux/magic.h`.
const IN_MEMORY_FS_TYPES: [u32; 2] = [0x0102_1994, 0x8584_58f6];

/// Measurements of the machine while the benchmark is idle.
#[derive(Clone, Debug, Serialize)]
pub struct IdleMachine {
    /// The fraction of CPU time used by other processes.
    pub others_share: Option<f64>,
    /// The fraction of CPU time stolen by the hypervisor.
    pub stolen_share: Option<f64>,
    /// The CPU frequency governor, if the kernel has one.
    pub governor: Option<String>,
    /// Median time to write and sync 4 KiB, in microseconds.
    pub sync_us: f64,
    /// True if the directory is on an in-memory file system, where a sync is free.
    pub is_in_memory: bool,
}

impl IdleMachine {
    /// Takes the measurements, which needs about a second.
    pub(super) fn measure(directory: &Path) -> io::Result<Self> {
        let before = cpu_ticks();
        std::thread::sleep(IDLE_TIME);
        let ticks: Vec<f64> =
            cpu_ticks().iter().zip(before).map(|(after, before)| after - before).collect();
        let share = |fields: &[usize]| {
            let part: Option<f64> = fields.iter().map(|it| ticks.get(*it)).sum();
            Some(part? / ticks.iter().sum::<f64>()).filter(|it| it.is_finite())
        };
        let file = tempfile::tempfile_in(directory)?;
        let sync = |_| {
            let started_at = Instant::now();
            file.write_all_at(&[1; 4096], 0).and_then(|()| file.sync_data())?;
            Ok(started_at.elapsed().as_secs_f64() * 1e6)
        };
        let times: Vec<f64> = (0..SYNC_COUNT).map(sync).collect::<io::Result<_>>()?;
        let governor =
            std::fs::read_to_string("/sys/devices/system/cpu/cpu0/cpufreq/scaling_governor");
        Ok(Self {
            others_share: share(&BUSY_FIELDS),
            stolen_share: share(&[STEAL_FIELD]),
            governor: governor.ok().map(|it| it.trim().to_owned()),
            sync_us: Spread::new(times).expect("at least one sync was timed").median,
            // The magic numbers are 32 bits wide.
            is_in_memory: IN_MEMORY_FS_TYPES.contains(&(rustix::fs::fstatfs(&file)?.f_type as u32)),
        })
    }
}

/// Returns the tick counts over all CPUs: user, nice, system, idle, iowait, irq, softirq and steal.
fn cpu_ticks() -> Vec<f64> {
    let text = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    text.split_ascii_whitespace().skip(1).take(8).map_while(|it| it.parse().ok()).collect()
}

/// Returns the CPUs on which this process may run.
pub(super) fn allowed_cpus() -> BTreeSet<usize> {
    let mask = sched_getaffinity(None).unwrap_or_default();
    (0..CpuSet::MAX_CPU).filter(|it| mask.is_set(*it)).collect()
}
