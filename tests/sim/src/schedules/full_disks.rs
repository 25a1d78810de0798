//! A few large values or many smaller ones, on disks that fill up and stay full.
//!
//! Other runs free the disk before they check for progress. Here every request must finish while it
//! is full. Reads and deletions must succeed, and other writes either succeed or have no effect.
//! Only a request that meets a crash or a partition may fail otherwise.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use fastrand::Rng;
use gridkv_cluster::quorum::Level;
use gridkv_storage::disk::{Disk as _, Faults};

use super::cluster::Cluster;
use crate::report::Report;
use crate::world::effect::Completion;

/// The seeds that run this workload.
pub(crate) const SEEDS: Range<u64> = 2 << 32..3 << 32;
/// The segment size in MiB, the size of the longest value in KiB, and the number of keys. With the default
/// segment size, the files of a small store are smaller than its longest values.
const SIZES: [(u32, usize, usize); 4] =
    [(1, 3_072, 12), (2, 3_072, 12), (1, 1_024, 40), (64, 12_288, 12)];
const ROUND_COUNT: usize = 30;
/// Simulated time. Only a request that is stuck reaches it.
const FINISH_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the segment size of a run.
pub(super) const fn segment_bytes(seed: u64) -> u32 {
    SIZES[seed as usize % SIZES.len()].0 << 20
}

/// A command, with the length of its value.
#[derive(Clone, Copy, Debug)]
enum Command {
    Set(usize),
    GetSet(usize),
    Append(usize),
    /// Writes the value again, but counts as a consumer.
    Expire,
    Strlen,
    Del,
}

impl Command {
    fn draw(rng: &mut Rng, bytes_max: usize) -> Self {
        let bytes_max = bytes_max >> [0, 0, 2, 10][rng.usize(..4)];
        let bytes = rng.usize(1..bytes_max);
        match rng.u8(..10) {
            0..4 => Self::Set(bytes),
            4 => Self::GetSet(bytes),
            5..7 => Self::Append(bytes.div_ceil(100)),
            7..9 => Self::Strlen,
            _ => Self::Del,
        }
    }

    const fn name_and_bytes(self) -> (&'static str, Option<usize>) {
        match self {
            Self::Set(bytes) => ("SET", Some(bytes)),
            Self::GetSet(bytes) => ("GETSET", Some(bytes)),
            Self::Append(bytes) => ("APPEND", Some(bytes)),
            Self::Expire => ("EXPIRE", Some(6)),
            Self::Strlen => ("STRLEN", None),
            Self::Del => ("DEL", None),
        }
    }

    /// Returns the start of the reply and the new length, for a value of this `length`.
    fn outcome(self, length: usize) -> (String, usize) {
        match self {
            Self::Set(bytes) => ("+OK".to_owned(), bytes),
            Self::GetSet(bytes) if length == 0 => ("_".to_owned(), bytes),
            Self::GetSet(bytes) => (format!("${length}\r"), bytes),
            Self::Append(bytes) => (format!(":{}\r", length + bytes), length + bytes),
            Self::Strlen => (format!(":{length}\r"), length),
            Self::Expire => (format!(":{}\r", length.min(1)), length),
            Self::Del => (format!(":{}\r", length.min(1)), 0),
        }
    }
}

struct Run<'a> {
    cluster: &'a mut Cluster,
    rng: &'a mut Rng,
    slot_count: usize,
    /// The length of each value, or 0.
    lengths: Vec<usize>,
    report: Report,
}

pub(super) fn run(cluster: &mut Cluster, rng: &mut Rng) -> Report {
    let (_, kibibytes, key_count) = SIZES[cluster.options.seed as usize % SIZES.len()];
    let (slot_count, full_from) = ([1, key_count / 4, key_count][rng.usize(..3)], rng.usize(3..10));
    let (bytes_max, lengths) = (kibibytes << 10, vec![0; key_count]);
    let mut run = Run { cluster, rng, slot_count, lengths, report: Report::default() };
    for round in 0..ROUND_COUNT {
        if round == full_from {
            run.limit_disks(5 * bytes_max as u64);
        }
        let is_uniform = run.rng.u8(..4) == 0 && round > full_from;
        let count = run.rng.usize(1..=if is_uniform { key_count } else { key_count / 4 });
        let keys = run.rng.choose_multiple(0..key_count, count);
        let mut draw =
            || if is_uniform { Command::Expire } else { Command::draw(run.rng, bytes_max) };
        let commands: Vec<_> = keys.into_iter().map(|it| (it, draw())).collect();
        if run.rng.u8(..5) == 0 {
            run.interrupt(&commands);
        } else {
            run.finish(&commands);
        }
        match run.rng.u8(..12) {
            0 => drop(run.cluster.restart_members(FINISH_TIMEOUT)),
            1..3 => run.cluster.let_time_pass(0),
            _ => {}
        }
    }
    for command in [Command::Strlen, Command::Del] {
        (0..key_count).for_each(|key| run.finish(&[(key, command)]));
    }
    run.report
}

impl Run<'_> {
    fn limit_disks(&mut self, free_bytes_max: u64) {
        for disk in self.cluster.disks() {
            let used_bytes: u64 = disk.files().iter().map(|(_, bytes)| bytes).sum();
            let capacity_bytes = Some(used_bytes + self.rng.u64(..free_bytes_max));
            disk.set_faults(Faults { capacity_bytes, ..Faults::NONE });
        }
    }

    /// Starts commands for distinct keys.
    fn start(&mut self, commands: &[(usize, Command)]) {
        for &(key, command) in commands {
            let node = self.rng.usize(..self.cluster.node_count() - 1);
            let name = format!("{{{}}}{key}", key % self.slot_count);
            let (verb, bytes) = command.name_and_bytes();
            let value = bytes.map(|it| vec![self.rng.u8(b'1'..=b'9'); it]);
            let mut args = vec![verb.as_bytes(), name.as_bytes()];
            args.extend(value.as_deref());
            self.cluster.log(|| format!("n{node} starts {command:?} of {name}"));
            self.cluster.drive(node, |core, _, _| {
                assert!(core.request(key as u64, &args, Level::Linearizable));
            });
        }
    }

    /// Waits for the replies to `commands`. Returns the start of each, by key.
    fn take_replies(&mut self, commands: &[(usize, Command)]) -> BTreeMap<usize, String> {
        self.cluster.run_until(self.cluster.now + FINISH_TIMEOUT, |cluster| {
            cluster.workload.replies.as_ref().is_some_and(|it| it.len() == commands.len())
        });
        let mut replies =
            self.cluster.workload.replies.replace(BTreeMap::new()).unwrap_or_default();
        let start_of = |&(key, command): &(usize, Command)| match replies.remove(&(key as u64)) {
            Some(Completion::Command(Ok(reply))) => {
                (key, String::from_utf8_lossy(&reply[..reply.len().min(100)]).into_owned())
            }
            Some(Completion::Command(Err(error))) => (key, format!("-{error}")),
            _ => panic!("a request never finishes: {command:?} of key {key}"),
        };
        commands.iter().map(start_of).collect()
    }

    /// Runs commands without faults, and checks their replies.
    fn finish(&mut self, commands: &[(usize, Command)]) {
        self.start(commands);
        let replies = self.take_replies(commands);
        for &(key, command) in commands {
            let (reply, (expected, length)) = (&replies[&key], command.outcome(self.lengths[key]));
            if reply.starts_with("-DISKFULL") && command.name_and_bytes().1.is_some() {
                self.report.count("checked: rejected large writes");
            } else {
                assert!(reply.starts_with(&expected), "{command:?} of key {key} returns {reply:?}");
                self.lengths[key] = length;
                self.report.count("checked: requests on small disks");
            }
        }
    }

    /// Restarts all nodes or cuts one off while commands run. Then reads what they have done.
    fn interrupt(&mut self, commands: &[(usize, Command)]) {
        self.start(commands);
        (0..self.rng.u32(..60)).for_each(|_| self.cluster.step());
        let replies = if self.rng.bool() {
            self.cluster.restart_members(FINISH_TIMEOUT);
            self.take_replies(&[])
        } else {
            self.cluster.isolate(self.rng.usize(..self.cluster.node_count() - 1));
            let end = self.cluster.now + self.cluster.options.quorum_timeout;
            self.cluster.run_until(end, |_| false);
            self.take_replies(commands)
        };
        self.cluster.heal(0);
        self.cluster.run_until(self.cluster.now + FINISH_TIMEOUT / 2, |_| false);
        for &(key, command) in commands {
            let (old, new) = (self.lengths[key], command.outcome(self.lengths[key]).1);
            let possible = match replies.get(&key).filter(|it| !it.starts_with("-UNKNOWN")) {
                None => [old, new],
                Some(reply) if reply.starts_with('-') => [old; 2],
                Some(_) => [new; 2],
            };
            self.start(&[(key, Command::Strlen)]);
            let reply = &self.take_replies(&[(key, Command::Strlen)])[&key];
            let found = possible.into_iter().find(|it| *reply == format!(":{it}\r\n"));
            self.lengths[key] =
                found.unwrap_or_else(|| panic!("key {key} has {reply:?} after {command:?}"));
        }
    }
}
