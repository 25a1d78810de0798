//! Shrinks a failing run. It disables features one at a time, then shortens the run and reduces the
//! number of keys and clients, as long as the run still fails in the same way.
//!
//! Each kind of fault has its own random stream, so disabling one does not affect the others.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use super::options::Options;

/// Maximum number of reruns of a failing seed.
const TRY_COUNT_MAX: usize = 80;

/// A part of a run that can be turned off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "each variant is named after the option that it disables")]
pub enum Feature {
    Crash,
    Bounce,
    Erase,
    Pause,
    Partition,
    Reset,
    HalfOpen,
    Stall,
    Deaf,
    Jump,
    WildJump,
    Disk,
    SlowDisk,
    Flush,
    Expiry,
    Held,
    Loss,
    Damage,
    Weak,
    Early,
    Hasty,
    Clocks,
    Cores,
    Mail,
    Keeps,
    Majority,
    Change,
    RollBack,
    Outage,
    Moves,
    PowerCut,
    Missed,
    Backup,
    Zones,
}

impl Feature {
    const ALL: [Self; 34] = [
        Self::Crash,
        Self::Bounce,
        Self::Erase,
        Self::Pause,
        Self::Partition,
        Self::Reset,
        Self::HalfOpen,
        Self::Stall,
        Self::Deaf,
        Self::Jump,
        Self::WildJump,
        Self::Disk,
        Self::SlowDisk,
        Self::Flush,
        Self::Expiry,
        Self::Held,
        Self::Loss,
        Self::Damage,
        Self::Weak,
        Self::Early,
        Self::Hasty,
        Self::Clocks,
        Self::Cores,
        Self::Mail,
        Self::Keeps,
        Self::Majority,
        Self::Change,
        Self::RollBack,
        Self::Outage,
        Self::Moves,
        Self::PowerCut,
        Self::Missed,
        Self::Backup,
        Self::Zones,
    ];

    /// Returns the feature's command-line name.
    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    fn turn_off(self, options: &mut Options) {
        let (faults, network) = (&mut options.faults, &mut options.network);
        match self {
            Self::Crash => faults.crash = None,
            Self::Bounce => faults.bounce = None,
            Self::Erase => faults.erase = None,
            Self::Pause => faults.pause = None,
            Self::Partition => faults.partition = None,
            Self::Reset => faults.reset = None,
            Self::HalfOpen => faults.half_open = None,
            Self::Stall => faults.stall = None,
            Self::Deaf => faults.deaf = None,
            Self::Jump => faults.jump = None,
            Self::WildJump => faults.wild_jump = None,
            Self::Disk => faults.disk = None,
            Self::SlowDisk => faults.slow_disk = None,
            Self::Flush => faults.flush = None,
            Self::Expiry => options.has_expiry = false,
            Self::Held => network.delayed_permille = 0,
            Self::Loss => (network.loss_permille, network.duplicate_permille) = (0, 0),
            Self::Damage => network.damage_per_100k = 0,
            Self::Weak => options.weak_percent = 0,
            Self::Early => options.has_early_faults = false,
            Self::Hasty => options.has_early_clients = false,
            Self::Clocks => (options.clock_spread, options.drift_ppm) = (Duration::ZERO, 0),
            Self::Cores => options.layouts.iter_mut().for_each(|it| (it.shards, it.cores) = (1, 1)),
            Self::Keeps => (options.persist_failure_percent, options.persist_slow_percent) = (0, 0),
            Self::Majority => options.tests_majority = false,
            Self::Change => faults.change = None,
            Self::RollBack => faults.roll_back = None,
            Self::Outage => faults.outage = None,
            Self::PowerCut => faults.power_cut = None,
            Self::Missed => faults.missed = None,
            Self::Backup => faults.backup = None,
            Self::Zones => options.has_zones = false,
            Self::Moves => options.has_address_changes = false,
            Self::Mail => (options.mail.delay_max, options.mail.capacity) = (Duration::ZERO, 1_024),
        }
    }
}

/// The parts of a run that are turned off or reduced.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reduction {
    /// Features that are turned off.
    pub without: BTreeSet<Feature>,
    /// Duration of the fault phase, in milliseconds.
    pub trouble_ms: Option<u64>,
    /// Number of keys.
    pub key_count: Option<usize>,
    /// Number of clients.
    pub client_count: Option<usize>,
}

impl Reduction {
    /// Returns the options for a seed with this reduction applied.
    #[must_use]
    pub fn options(&self, seed: u64) -> Options {
        let mut options = Options::draw(seed);
        self.without.iter().for_each(|feature| feature.turn_off(&mut options));
        options.fault_duration =
            self.trouble_ms.map_or(options.fault_duration, Duration::from_millis);
        options.key_count = self.key_count.unwrap_or(options.key_count);
        options.client_count = self.client_count.unwrap_or(options.client_count);
        options
    }

    /// Parses a comma-separated list of feature names.
    ///
    /// # Errors
    ///
    /// Returns a message with the unknown name and all valid names.
    pub fn without(names: &str) -> Result<BTreeSet<Feature>, String> {
        let feature = |name: &str| {
            let found = Feature::ALL.into_iter().find(|it| it.name() == name);
            let all: Vec<String> = Feature::ALL.into_iter().map(Feature::name).collect();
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
        let names: Vec<String> = self.without.iter().map(|it| it.name()).collect();
        if !names.is_empty() {
            write!(f, " --without {}", names.join(","))?;
        }
        let counts = [
            ("trouble-ms", self.trouble_ms),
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
#[must_use]
pub fn kind_of(reason: &str) -> String {
    let prefix = reason.split([':', '\n']).next().unwrap_or_default();
    prefix.chars().filter(|it| !it.is_ascii_digit()).collect()
}

/// Finds the smallest run with the same kind of failure. `run` executes a candidate and returns its
/// failure message, if any.
pub(super) fn shrink(
    seed: u64,
    (from, reason): (&Reduction, &str),
    run: impl Fn(&Reduction) -> Option<String>,
) -> Reduction {
    let mut minimal = from.clone();
    let kind = kind_of(reason);
    let mut tries = 0;
    let mut fails = |candidate: &Reduction| {
        tries += 1;
        tries <= TRY_COUNT_MAX && run(candidate).is_some_and(|reason| kind_of(&reason) == kind)
    };
    for feature in Feature::ALL {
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
        let millis = u64::try_from(options.fault_duration.as_millis()).expect("it is short");
        let mut candidates = Vec::new();
        let fewer = |count: usize| {
            [1, count / 2, count - count.min(1)]
                .into_iter()
                .filter(move |it| *it > 0 && *it < count)
        };
        candidates.extend(
            [millis / 2, millis * 3 / 4, millis * 9 / 10]
                .into_iter()
                .filter(|it| *it > 50)
                .map(|it| Reduction { trouble_ms: Some(it), ..minimal.clone() }),
        );
        candidates.extend(
            fewer(options.key_count).map(|it| Reduction { key_count: Some(it), ..minimal.clone() }),
        );
        candidates.extend(
            fewer(options.client_count)
                .map(|it| Reduction { client_count: Some(it), ..minimal.clone() }),
        );
        let Some(next) = candidates.into_iter().find(|it| fails(it)) else { return minimal };
        minimal = next;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Shrinking removes everything that the failure does not depend on.
    #[test]
    fn shrinking_drops_needless_features() {
        let needs = |it: &Reduction| {
            let options = it.options(5);
            let is_long = options.fault_duration >= Duration::from_millis(700);
            let fails = is_long && !it.without.contains(&Feature::Mail) && options.key_count > 2;
            fails.then(|| "key-7 is gone: 3".to_owned())
        };
        let from = Reduction::default();
        assert!(needs(&from).is_some(), "{:?}", from.options(5));
        let minimal = shrink(5, (&from, "key-1 is gone: 2"), needs);
        assert!(!minimal.without.contains(&Feature::Mail));
        let options = minimal.options(5);
        assert_eq!((options.key_count, options.client_count), (3, 1));
        assert!(options.fault_duration < Duration::from_millis(1_000), "{options:?}");
        assert!(options.faults.crash.is_none() && options.faults.partition.is_none());
    }

    #[test]
    fn reduction_formats_as_command_line() {
        let without = Reduction::without("flush,weak").unwrap();
        let reduction = Reduction { without, trouble_ms: Some(70), ..Reduction::default() };
        assert_eq!(reduction.to_string(), " --without flush,weak --trouble-ms 70");
        assert!(Reduction::without("rain").is_err());
    }
}
