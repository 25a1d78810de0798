//! Shrinks a failing run. It disables features one at a time, then shortens the run and reduces the
//! number of keys and clients, as long as the run still fails in the same way.
//!
//! Each kind of fault has its own random stream, so disabling one does not affect the others.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use super::options::{Layout, Mail, Options};

/// Maximum number of reruns of a failing seed.
const RERUN_COUNT_MAX: usize = 80;

type Disable = fn(&mut Options);

/// The parts of a run that can be disabled, by command-line name, in the order they are tried.
const FEATURES: &[(&str, Disable)] = &[
    ("crash", |it| it.faults.crash = None),
    ("bounce", |it| it.faults.bounce = None),
    ("erase", |it| it.faults.erase = None),
    ("pause", |it| it.faults.pause = None),
    ("partition", |it| it.faults.partition = None),
    ("reset", |it| it.faults.reset = None),
    ("halfopen", |it| it.faults.half_open = None),
    ("stall", |it| it.faults.stall = None),
    ("deaf", |it| it.faults.deaf = None),
    ("jump", |it| it.faults.clock_jump = None),
    ("wildjump", |it| it.faults.wild_jump = None),
    ("disk", |it| it.faults.disk = None),
    ("slowdisk", |it| it.faults.slow_disk = None),
    ("shortage", |it| it.faults.shortage = None),
    ("flush", |it| it.faults.flush = None),
    ("expiry", |it| it.has_expiry = false),
    ("held", |it| it.network.delayed_permille = 0),
    ("loss", |it| (it.network.loss_permille, it.network.duplicate_permille) = (0, 0)),
    ("damage", |it| it.network.corruption_per_100k = 0),
    ("weak", |it| it.weak_percent = 0),
    ("early", |it| it.has_early_faults = false),
    ("hasty", |it| it.has_early_clients = false),
    ("clocks", |it| (it.clock_spread, it.drift_ppm) = (Duration::ZERO, 0)),
    ("cores", |it| it.layouts.fill(Layout { shards: 1, cores: 1 })),
    ("mail", |it| it.mail = Mail { delay_max: Duration::ZERO, capacity: 1_024 }),
    ("keeps", |it| (it.persist_failure_percent, it.persist_slow_percent) = (0, 0)),
    ("majority", |it| it.tests_majority = false),
    ("change", |it| it.faults.membership_change = None),
    ("rollback", |it| it.faults.rollback = None),
    ("outage", |it| it.faults.outage = None),
    ("moves", |it| it.has_address_changes = false),
    ("powercut", |it| it.faults.power_cut = None),
    ("missed", |it| it.faults.missed_writes = None),
    ("backup", |it| it.faults.backup = None),
    ("zones", |it| it.has_zones = false),
];

/// The parts of a run that are turned off or reduced.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reduction {
    /// Names of the disabled features.
    pub without: BTreeSet<&'static str>,
    /// Duration of the fault phase, in milliseconds.
    pub fault_duration_ms: Option<u64>,
    /// Number of keys.
    pub key_count: Option<usize>,
    /// Number of clients.
    pub client_count: Option<usize>,
}

impl Reduction {
    /// Returns the options for a seed with this reduction applied.
    pub fn options(&self, seed: u64) -> Options {
        let mut options = Options::from_seed(seed);
        for (_, disable) in FEATURES.iter().filter(|(name, _)| self.without.contains(name)) {
            disable(&mut options);
        }
        options.fault_duration =
            self.fault_duration_ms.map_or(options.fault_duration, Duration::from_millis);
        options.key_count = self.key_count.unwrap_or(options.key_count);
        options.client_count = self.client_count.unwrap_or(options.client_count);
        options
    }

    /// Parses a comma-separated list of feature names. The error lists the valid ones.
    pub fn parse_features(names: &str) -> Result<BTreeSet<&'static str>, String> {
        let all: Vec<&'static str> = FEATURES.iter().map(|(name, _)| *name).collect();
        let feature = |name: &str| {
            let found = all.iter().copied().find(|it| *it == name);
            found.ok_or_else(|| {
                format!("unknown feature {name}; expected one of {}", all.join(", "))
            })
        };
        names.split(',').filter(|name| !name.is_empty()).map(feature).collect()
    }
}

impl fmt::Display for Reduction {
    /// Formats the reduction as command-line arguments.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = self.without.iter().copied().collect();
        if !names.is_empty() {
            write!(f, " --without {}", names.join(","))?;
        }
        let counts = [
            ("fault-ms", self.fault_duration_ms),
            ("keys", self.key_count.map(|it| it as u64)),
            ("clients", self.client_count.map(|it| it as u64)),
        ];
        for (name, count) in counts {
            if let Some(count) = count {
                write!(f, " --{name} {count}")?;
            }
        }
        Ok(())
    }
}

/// Returns the kind of a failure: the start of its message, with digits removed.
pub fn failure_kind(reason: &str) -> String {
    let prefix = reason.split([':', '\n']).next().unwrap_or_default();
    prefix.chars().filter(|it| !it.is_ascii_digit()).collect()
}

/// Finds the smallest run with the same kind of failure. `run` executes a candidate and returns its
/// failure message, if any.
pub(super) fn shrink(
    seed: u64,
    from: &Reduction,
    reason: &str,
    run: impl Fn(&Reduction) -> Option<String>,
) -> Reduction {
    let mut minimal = from.clone();
    let kind = failure_kind(reason);
    let mut tries = 0;
    let mut fails = |candidate: &Reduction| {
        tries += 1;
        tries <= RERUN_COUNT_MAX
            && run(candidate).is_some_and(|reason| failure_kind(&reason) == kind)
    };
    for &(feature, _) in FEATURES {
        let mut candidate = minimal.clone();
        candidate.without.insert(feature);
        let is_smaller =
            format!("{:?}", candidate.options(seed)) != format!("{:?}", minimal.options(seed));
        if is_smaller && fails(&candidate) {
            minimal = candidate;
        }
    }
    loop {
        let options = minimal.options(seed);
        let millis = options.fault_duration.as_millis() as u64;
        let durations =
            [millis / 2, millis * 3 / 4, millis * 9 / 10].into_iter().filter(|it| *it > 50);
        let fewer = |count: usize| {
            [1, count / 2, count.saturating_sub(1)]
                .into_iter()
                .filter(move |it| (1..count).contains(it))
        };
        let with_duration = |ms| Reduction { fault_duration_ms: Some(ms), ..minimal.clone() };
        let with_keys = |count| Reduction { key_count: Some(count), ..minimal.clone() };
        let with_clients = |count| Reduction { client_count: Some(count), ..minimal.clone() };
        let next = durations
            .map(with_duration)
            .chain(fewer(options.key_count).map(with_keys))
            .chain(fewer(options.client_count).map(with_clients))
            .find(|it| fails(it));
        let Some(next) = next else { return minimal };
        minimal = next;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shrinking_drops_needless_features() {
        let needs = |it: &Reduction| {
            let options = it.options(5);
            let is_long = options.fault_duration >= Duration::from_millis(700);
            let fails = is_long && !it.without.contains("mail") && options.key_count > 2;
            fails.then(|| "key-7 is gone: 3".to_owned())
        };
        let from = Reduction::default();
        assert!(needs(&from).is_some(), "{:?}", from.options(5));
        let minimal = shrink(5, &from, "key-1 is gone: 2", needs);
        assert!(!minimal.without.contains("mail"));
        let options = minimal.options(5);
        assert_eq!((options.key_count, options.client_count), (3, 1));
        assert!(options.fault_duration < Duration::from_millis(1_000), "{options:?}");
        assert!(options.faults.crash.is_none() && options.faults.partition.is_none());
    }

    #[test]
    fn reduction_formats_as_command_line() {
        let without = Reduction::parse_features("flush,weak").unwrap();
        let reduction = Reduction { without, fault_duration_ms: Some(70), ..Reduction::default() };
        assert_eq!(reduction.to_string(), " --without flush,weak --fault-ms 70");
        assert!(Reduction::parse_features("rain").is_err());
    }
}
