//! Names what has limited the throughput of a run. Performs no I/O.
//!
//! By Little's law, the mean number of requests in flight is the throughput times the service time. If that is
//! nearly the most that the connections allow, the run was limited by whatever those requests spent their time on.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::report::RunMetrics;

/// The connections are saturated above this fraction of their requests in flight, and the cores above this busy fraction.
const IN_FLIGHT_SHARE_MIN: f64 = 0.8;
const BUSY_SHARE_MIN: f64 = 0.9;
/// A server that has served less than this fraction of the offered load is saturated.
const SERVED_SHARE_MIN: f64 = 0.8;
/// A wait is the bottleneck if it takes more than this fraction of the service time.
const WAIT_SHARE_MIN: f64 = 0.4;

/// The resource that has limited the throughput of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bottleneck {
    /// A core of the server was busy.
    Cpu,
    /// The requests in flight waited for syncs of the log.
    Syncs,
    /// The requests in flight waited for reads from disk.
    DiskReads,
    /// The requests in flight waited for the network, for other nodes, or for something that the server does not report.
    Connections,
    /// Like [`Bottleneck::Connections`], but the cause may be the CPU of a server that was not measured.
    Unknown,
}

/// What a GridKV node has done between two replies to `INFO`.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Activity {
    /// The fraction of the time that its busiest core was busy.
    pub busy_share: f64,
    /// The mean time that a command waited for the log, in microseconds.
    pub log_wait_us: f64,
    /// The same for reads from disk.
    pub disk_wait_us: f64,
    /// True if the node is a member of a cluster, whose other members may have done the work.
    pub has_peers: bool,
}

impl Activity {
    /// Returns `None` if a field is missing, or the node has restarted.
    pub(crate) fn between(infos: [&BTreeMap<String, String>; 2], time: Duration) -> Option<Self> {
        let number = |index: usize, name: &str| infos[index].get(name)?.parse::<u64>().ok();
        let growth = |name: &str| Some(number(1, name)?.checked_sub(number(0, name)?)? as f64);
        let command_count = growth("total_commands_processed")?.max(1.0);
        let busy_us = |core| growth(&format!("gridkv_busy_usec_core{core}"));
        let busy_us = (0..number(1, "cores")?).map(busy_us).reduce(|a, b| Some(a?.max(b?)))??;
        // Requests also wait in that queue for a locked key.
        let has_read = growth("gridkv_wal_reads").is_some_and(|count| count > 0.0);
        let disk_wait_us = if has_read { growth("gridkv_wait_usec_disk")? } else { 0.0 };
        Some(Self {
            busy_share: busy_us / (time.as_secs_f64() * 1e6),
            log_wait_us: growth("gridkv_wait_usec_log")? / command_count,
            disk_wait_us: disk_wait_us / command_count,
            has_peers: infos[1].contains_key("gridkv_members_run_id"),
        })
    }
}

/// The conditions of a run against a server.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Concurrency {
    /// The number of connections times the pipeline depth.
    pub in_flight_max: usize,
    /// `None` for other servers than GridKV.
    pub activity: Option<Activity>,
}

impl Bottleneck {
    /// Returns `None` if the server had capacity to spare, or the run was not against a server.
    pub(crate) fn of(run: &RunMetrics) -> Option<Self> {
        let Concurrency { in_flight_max, activity } = run.concurrency?;
        let service_us = run.latency_service.as_ref().or(run.latency.as_ref())?.mean_us;
        let in_flight = run.rate? * service_us / 1e6;
        let is_open = run.send_delay.is_some();
        if is_open
            && run.errors.unsent == 0
            && run.offered_rate.is_none_or(|offered| run.rate >= Some(offered * SERVED_SHARE_MIN))
            && in_flight < in_flight_max as f64 * IN_FLIGHT_SHARE_MIN
        {
            return None;
        }
        // Other servers run commands on one thread. Time in which it waits for a CPU counts too.
        let process = || run.server.as_ref().and_then(|it| Some(it.cpus_busy? + it.cpus_awaited?));
        let busy_share = activity.map(|it| it.busy_share).or_else(process);
        let Activity { log_wait_us, disk_wait_us, has_peers, .. } = activity.unwrap_or_default();
        Some(if busy_share >= Some(BUSY_SHARE_MIN) {
            Self::Cpu
        } else if log_wait_us.max(disk_wait_us) < service_us * WAIT_SHARE_MIN {
            if busy_share.is_none() || has_peers { Self::Unknown } else { Self::Connections }
        } else if log_wait_us >= disk_wait_us {
            Self::Syncs
        } else {
            Self::DiskReads
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::measurement;

    #[test]
    fn busy_share_follows_the_busiest_core() {
        let info = |us: u64| {
            let growing = ["gridkv_busy_usec_core1", "gridkv_wait_usec_disk"].map(|it| (it, us));
            let idle =
                ["gridkv_busy_usec_core0", "gridkv_wait_usec_log", "total_commands_processed"];
            let fields = growing.into_iter().chain(idle.map(|it| (it, 0))).chain([("cores", 2)]);
            fields.map(|(name, value)| (name.to_owned(), value.to_string())).collect()
        };
        let activity = Activity::between([&info(0), &info(1_000_000)], Duration::from_secs(1));
        assert_eq!(activity, Some(Activity { busy_share: 1.0, ..Activity::default() }));
    }

    #[test]
    fn unmeasured_cpu_is_not_ruled_out() {
        for activity in [None, Some(Activity { has_peers: true, ..Activity::default() })] {
            let concurrency = Some(Concurrency { in_flight_max: 50, activity });
            let run = RunMetrics { concurrency, server: None, ..RunMetrics::new(&measurement()) };
            assert_eq!(Bottleneck::of(&run), Some(Bottleneck::Unknown));
        }
    }

    #[test]
    fn saturated_resource_is_named() {
        for (offered, busy_share, log_wait_us, disk_wait_us, expected) in [
            (None, 0.95, 900.0, 0.0, Some(Bottleneck::Cpu)),
            (None, 0.5, 900.0, 50.0, Some(Bottleneck::Syncs)),
            (None, 0.5, 50.0, 900.0, Some(Bottleneck::DiskReads)),
            (None, 0.5, 50.0, 50.0, Some(Bottleneck::Connections)),
            (Some(49_000.0), 0.5, 900.0, 0.0, Some(Bottleneck::Syncs)),
            (Some(20_000.0), 0.5, 900.0, 0.0, None),
        ] {
            let mut run = RunMetrics::new(&measurement());
            let activity =
                Some(Activity { busy_share, log_wait_us, disk_wait_us, has_peers: false });
            run.concurrency = Some(Concurrency { in_flight_max: 50, activity });
            run.latency.as_mut().unwrap().mean_us = 1_000.0;
            (run.rate, run.send_delay) =
                (offered.or(run.rate), offered.and_then(|_| run.latency.clone()));
            assert_eq!(Bottleneck::of(&run), expected);
        }
    }
}
