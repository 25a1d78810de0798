//! A look at the machine before it is tuned.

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

/// `TMPFS_MAGIC` and `RAMFS_MAGIC` of `linux/magic.h`.
const IN_MEMORY: [u32; 2] = [0x0102_1994, 0x8584_58f6];

/// What the machine does while this program does nothing.
#[derive(Clone, Debug, Serialize)]
pub struct Look {
    /// The share of all CPU time that other programs take.
    pub others_share: Option<f64>,
    /// The share that other virtual machines take.
    pub stolen_share: Option<f64>,
    /// The governor of the CPU's frequency, if the kernel has one.
    pub governor: Option<String>,
    /// Median time to write 4 KiB and sync them, in microseconds.
    pub sync_us: f64,
    /// Whether the directory is in memory, where a sync costs nothing.
    pub is_in_memory: bool,
}

impl Look {
    /// Takes about a second.
    pub(super) fn take(directory: &Path) -> io::Result<Self> {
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
            let begun_at = Instant::now();
            file.write_all_at(&[1; 4096], 0).and_then(|()| file.sync_data())?;
            Ok(begun_at.elapsed().as_secs_f64() * 1e6)
        };
        let times: Vec<f64> = (0..SYNC_COUNT).map(sync).collect::<io::Result<_>>()?;
        let governor =
            std::fs::read_to_string("/sys/devices/system/cpu/cpu0/cpufreq/scaling_governor");
        Ok(Self {
            others_share: share(&[0, 1, 2, 5, 6]),
            stolen_share: share(&[7]),
            governor: governor.ok().map(|it| it.trim().to_owned()),
            sync_us: Spread::of(times).expect("there are some").median,
            // The constants have 32 bits.
            is_in_memory: IN_MEMORY.contains(&(rustix::fs::fstatfs(&file)?.f_type as u32)),
        })
    }
}

/// Ticks of all CPUs: user, nice, system, idle, iowait, irq, softirq and steal.
fn cpu_ticks() -> Vec<f64> {
    let text = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    text.split_ascii_whitespace().skip(1).take(8).map_while(|it| it.parse().ok()).collect()
}

/// The CPUs that this program may run on.
pub(super) fn allowed_cpus() -> BTreeSet<usize> {
    let mask = sched_getaffinity(None).unwrap_or_default();
    (0..CpuSet::MAX_CPU).filter(|it| mask.is_set(*it)).collect()
}
