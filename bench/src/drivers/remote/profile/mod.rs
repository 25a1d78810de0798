//! Derives workload options by sampling a running server (`--like`).
//!
//! # Invariants
//!
//! - The workload has the sampled types, key counts and sizes. If more than [`OMITTED_SHARE_MAX`] of
//!   the commands or keys cannot be reproduced, there is no workload.
//! - Every other known difference is a caveat of the report.
//!
//! A sample cannot reveal the key distribution, which must be set with `--distribution`.

mod operations;
mod sample;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use self::operations::{BATCH_COMMANDS, COLLECTION_OPERATIONS, KEY_OPERATIONS, STRING_OPERATIONS};
use crate::options::WorkloadOptions;
use crate::report::units::{count, percent};
use crate::workload::{CollectionType, CustomCommand, Operation};

const OMITTED_SHARE_MAX: f64 = 0.01;

/// The sampled sizes are reduced to the means of groups, each with at most one in this many.
const SIZE_GROUP_COUNT: usize = 20;

/// The key counts are reduced if the data set would exceed this many bytes.
const PAYLOAD_BYTES_MAX: f64 = (1_u64 << 30) as f64;

/// Limits that keep the derived options valid.
const CONNECTIONS_MAX: u64 = 10_000;
const KEY_BYTES_MAX: usize = 64 << 10;

/// The operation that stands in for the deletion of collections.
const DELETE_ABSENT: &str = "del-absent";

/// The name of the type of strings.
const STRING: &str = "string";

/// Call counts by command.
type Calls = BTreeMap<String, f64>;

/// A workload profile sampled from a server.
#[derive(Debug, Default)]
pub struct WorkloadProfile {
    calls: Calls,
    /// True if `calls` were observed during the sample, rather than since the server started.
    is_live: bool,
    client_count: u64,
    key_count: u64,
    has_other_databases: bool,
    /// The sampled keys, by the name of their type.
    types: BTreeMap<String, TypeSample>,
}

#[derive(Debug, Default)]
struct TypeSample {
    key_sizes: Vec<usize>,
    /// The sizes of strings, or the element counts of collections. Empty for other types.
    lengths: Vec<usize>,
    element_sizes: Vec<usize>,
}

/// The options that reproduce a [`WorkloadProfile`].
#[derive(Clone, Debug, Default)]
pub struct DerivedOptions {
    /// The command-line arguments to add.
    pub arguments: Vec<String>,
    /// True if the server has strings, which are then loaded even if no operation uses them.
    pub has_strings: bool,
    /// A description of the sample.
    pub origin: String,
    /// The known differences between the workload and that of the server.
    pub caveats: Vec<String>,
}

/// Derives the options that the user has not given.
struct Derivation<'a> {
    profile: &'a WorkloadProfile,
    given: &'a WorkloadOptions,
    is_given: &'a dyn Fn(&str) -> bool,
    derived: DerivedOptions,
    /// The types that the workload has, with their numbers of keys.
    key_counts: BTreeMap<&'a str, u64>,
}

impl WorkloadProfile {
    /// Derives the options that are missing from `given`. `is_given` takes the name of an option's
    /// field, and returns true if the option is on the command line.
    ///
    /// # Errors
    ///
    /// Returns a message if the commands or the keys cannot be reproduced.
    pub fn derive(
        &self,
        given: &WorkloadOptions,
        is_given: &dyn Fn(&str) -> bool,
    ) -> Result<DerivedOptions, String> {
        let (derived, key_counts) = Default::default();
        let mut derivation = Derivation { profile: self, given, is_given, derived, key_counts };
        derivation.add_keys()?;
        if !["mix", "reads", "workload", "set_on_miss"].into_iter().any(is_given) {
            derivation.add_mix()?;
        }
        if self.client_count > 0 {
            derivation.add("connections", self.client_count.min(CONNECTIONS_MAX));
        }
        let mut derived = derivation.derived;
        derived.has_strings = derivation.key_counts.contains_key(STRING);
        derived.arguments.extend((!is_given("load")).then(|| "--load".to_owned()));
        let period = if self.is_live { "in one second" } else { "since the server started" };
        let [calls, sampled, keys] =
            [self.call_count() as u64, self.sampled_count() as u64, self.key_count].map(count);
        derived.origin = format!("{calls} calls {period}, {sampled} of {keys} keys sampled");
        Ok(derived)
    }

    /// Returns the number of calls, without those that only delimit transactions.
    fn call_count(&self) -> f64 {
        self.calls.iter().filter(|(name, _)| !is_delimiter(name)).map(|(_, calls)| calls).sum()
    }

    fn sampled_count(&self) -> usize {
        self.types.values().map(|it| it.key_sizes.len()).sum()
    }
}

impl Derivation<'_> {
    fn add(&mut self, option: &str, value: impl std::fmt::Display) {
        if !(self.is_given)(&option.replace('-', "_")) {
            self.derived.arguments.push(format!("--{option}={value}"));
        }
    }

    /// Adds the strings and the collections.
    fn add_keys(&mut self) -> Result<(), String> {
        let profile = self.profile;
        let share = |it: &TypeSample| it.key_sizes.len() as f64 / profile.sampled_count() as f64;
        let (known, others): (Vec<_>, Vec<_>) =
            profile.types.iter().partition(|(_, it)| !it.lengths.is_empty());
        if known.is_empty() {
            return Err("the database has no keys to reproduce".to_owned());
        }
        let others = others.into_iter().map(|(name, it)| (name.as_str(), share(it))).collect();
        self.omit("keys", others, "")?;
        let key_bytes: f64 = known.iter().map(|(_, it)| share(it) * it.mean_bytes()).sum();
        let scale = (PAYLOAD_BYTES_MAX / (key_bytes * profile.key_count as f64)).min(1.0);
        if scale < 1.0 {
            let text = format!("it has {} of the keys, to stay within 1 GiB", percent(scale));
            self.derived.caveats.push(text);
        }
        for (name, sample) in known {
            let key_count = (share(sample) * scale * profile.key_count as f64).round().max(1.0);
            self.key_counts.insert(name, key_count as u64);
            self.add_type(name, key_count as u64, sample);
        }
        for it in &self.given.collections {
            self.key_counts.insert(it.kind.name(), it.key_count);
        }
        if (self.is_given)("keys") {
            self.key_counts.insert(STRING, self.given.keys);
        }
        Ok(())
    }

    fn add_type(&mut self, name: &str, key_count: u64, sample: &TypeSample) {
        if name == STRING {
            let largest = if (self.is_given)("keys") { self.given.keys } else { key_count };
            let bytes_min = format!("key:{largest}").len();
            let key_sizes = sample.key_sizes.iter().map(|&it| it.clamp(bytes_min, KEY_BYTES_MAX));
            self.add("keys", key_count);
            self.add("key-size", format_sizes(key_sizes.collect()));
            self.add("value-size", format_sizes(sample.lengths.clone()));
        } else if self.given.collections.iter().all(|it| it.kind.name() != name) {
            // A stream can be empty.
            let elements = format_sizes(sample.lengths.iter().map(|it| *it.max(&1)).collect());
            let bytes = format_sizes(sample.element_sizes.clone());
            let collection = format!("{name} keys={key_count} elements={elements} bytes={bytes}");
            self.derived.arguments.push(format!("--collection={collection}"));
        }
    }

    /// Adds `--mix` and its commands.
    fn add_mix(&mut self) -> Result<(), String> {
        let profile = self.profile;
        let total = profile.call_count();
        if total <= 0.0 {
            return Err("the server reports no calls in INFO commandstats: give --mix".to_owned());
        }
        let (mut weights, mut omitted) = (BTreeMap::<String, f64>::new(), Vec::new());
        let mut has_guesses = false;
        for (command, &calls) in
            profile.calls.iter().filter(|it| *it.1 > 0.0 && !is_delimiter(it.0))
        {
            let Some((name, template)) = self.operation(command) else {
                omitted.push((command.as_str(), calls / total));
                continue;
            };
            let is_own = self.given.custom_commands.iter().any(|it| it.name == name);
            has_guesses |=
                !is_own && (name.contains("range") || is_listed(BATCH_COMMANDS, command));
            if !weights.contains_key(&name) && !template.is_empty() && !is_own {
                self.derived.arguments.push(format!("--command={name}={template}"));
            }
            *weights.entry(name).or_default() += calls;
        }
        let advice = "; record them with MONITOR and use --replay, define each with --command \
            'NAME=...', or add keys of their type with --collection or --keys";
        self.omit("calls", omitted, advice)?;
        let has_deletions = weights.contains_key(DELETE_ABSENT);
        let has_removals = weights.keys().any(|it| is_listed("hdel srem zrem", it));
        let weights: Vec<_> =
            weights.iter().map(|(name, calls)| format!("{name}={calls}")).collect();
        self.add("mix", weights.join(","));
        let has_transactions = profile.calls.get("exec").is_some_and(|it| *it > 0.0);
        let caveats = [
            (!profile.is_live, "the server was nearly idle, so the mix is that since its start"),
            (has_guesses, "ranges are assumed to have 100 elements, and other commands one"),
            (has_deletions, "deletions find no key, so that the collections remain"),
            (has_removals, "removals shrink the collections during a run"),
            (has_transactions, "the commands of transactions are sent separately"),
            (profile.has_other_databases, "the mix includes the calls in other databases"),
        ];
        self.derived.caveats.extend(caveats.iter().filter(|it| it.0).map(|it| it.1.to_owned()));
        Ok(())
    }

    /// Returns the name of the operation for a command, and its template unless it needs none.
    /// Returns `None` if there is no template, or no key of its type.
    fn operation(&self, command: &str) -> Option<(String, String)> {
        if self.given.custom_commands.iter().any(|it| it.name == command) {
            return Some((command.to_owned(), String::new()));
        }
        if let Some(&(_, name, template)) =
            STRING_OPERATIONS.iter().find(|it| is_listed(it.0, command))
        {
            return self
                .key_counts
                .contains_key(STRING)
                .then(|| (name.to_owned(), template.to_owned()));
        }
        if let Some(&(_, name, template)) =
            KEY_OPERATIONS.iter().find(|it| is_listed(it.0, command))
        {
            let (&kind, _) = self.key_counts.iter().max_by_key(|(_, count)| **count)?;
            return Some(match (kind, Operation::from_name(name)) {
                (STRING, Some(_)) => (name.to_owned(), String::new()),
                (STRING, None) => (name.to_owned(), template.replace("KEY", "{key}")),
                // Nothing would restore a deleted collection to its size.
                _ if name == "del" => (DELETE_ABSENT.to_owned(), format!("DEL absent:{{{kind}}}")),
                _ => (format!("{name}-{kind}"), template.replace("KEY", &format!("{{{kind}}}"))),
            });
        }
        let &(commands, template) =
            COLLECTION_OPERATIONS.iter().find(|it| is_listed(it.0, command))?;
        let name = commands.split(' ').next()?;
        let parsed =
            CustomCommand::parse(&format!("{name}={template}")).expect("the templates are valid");
        let has_keys = |kind: CollectionType| self.key_counts.contains_key(kind.name());
        parsed.collection_types().all(has_keys).then(|| (name.to_owned(), template.to_owned()))
    }

    /// Adds a caveat for the commands or types that are omitted, or fails if their shares are too
    /// large.
    fn omit(
        &mut self,
        what: &str,
        mut shares: Vec<(&str, f64)>,
        advice: &str,
    ) -> Result<(), String> {
        shares.sort_by(|a, b| b.1.total_cmp(&a.1));
        let total: f64 = shares.iter().map(|it| it.1).sum();
        let names: Vec<&str> = shares.iter().map(|it| it.0).collect();
        let text = format!("{} of the {what} ({})", percent(total), names.join(", "));
        if total > OMITTED_SHARE_MAX {
            return Err(format!("cannot reproduce {text}{advice}"));
        }
        self.derived.caveats.extend((total > 0.0).then(|| format!("it omits {text}")));
        Ok(())
    }
}

impl TypeSample {
    /// Returns the mean size of a key with its value.
    fn mean_bytes(&self) -> f64 {
        let mean =
            |sizes: &[usize]| sizes.iter().map(|it| *it as f64).sum::<f64>() / sizes.len() as f64;
        let element_bytes =
            if self.element_sizes.is_empty() { 1.0 } else { mean(&self.element_sizes) };
        mean(&self.key_sizes) + mean(&self.lengths) * element_bytes
    }
}

fn is_delimiter(command: &str) -> bool {
    is_listed("exec watch", command)
}

fn is_listed(names: &str, name: &str) -> bool {
    names.split(' ').any(|it| it == name)
}

/// Formats a sample in the syntax of `--value-size`, preserving its mean. Sizes are grouped only
/// with those of the same order of magnitude, so that a few large ones remain large.
fn format_sizes(mut sizes: Vec<usize>) -> String {
    sizes.sort_unstable();
    let group_len = sizes.len().div_ceil(SIZE_GROUP_COUNT);
    let magnitudes = sizes.chunk_by(|a, b| a.checked_ilog2() == b.checked_ilog2());
    let mut counts = BTreeMap::<usize, usize>::new();
    for group in magnitudes.flat_map(|it| it.chunks(group_len)) {
        let mean = group.iter().map(|it| *it as f64).sum::<f64>() / group.len() as f64;
        *counts.entry(mean.round() as usize).or_default() += group.len();
    }
    if counts.len() <= 1 {
        return counts.keys().next().unwrap_or(&1).to_string();
    }
    counts.iter().map(|(size, count)| format!("{size}:{count}")).collect::<Vec<_>>().join(",")
}
