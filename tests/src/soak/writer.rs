//! A soak client that sends all command families and checks every reply.
//!
//! | keys | level |
//! |---|---|
//! | `book:*`: strings that are set and deleted, or written once | `quorum` |
//! | `model:*`: all types, also in `MULTI` and scripts | `linearizable` |
//! | `shared:*`: counters shared by all clients | `quorum` |
//! | `brief:*`: unique keys that expire or are deleted | `linearizable` |

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use fastrand::Rng;
use gridkv_core::resp::Value;

use super::monitor::Monitor;
use super::setup::Setup;
use crate::client::{encode, text};
use crate::cluster::Endpoint;
use crate::cluster::failover::{CallOutcome, FailoverClient, connect};
use crate::key_model::{Action, Consistency, KeyModel, Kind, Op, Request, Span, Ttl, WriteId};

const QUORUM_KEY_COUNT: usize = 150;
/// The first `book:*` keys are written only once.
const WRITE_ONCE_KEY_COUNT: usize = 20;
const MODEL_KEY_COUNT: usize = 80;
/// The command families of the `model:*` keys, assigned round-robin.
const FAMILIES: [&str; 8] =
    ["strings", "counters", "bits", "hashes", "lists", "sets", "sorted sets", "streams"];

/// A generous bound on the clock difference between serving nodes. At `quorum`, a write may lose to
/// an earlier write within this margin, and a key may expire this much early or late.
const CLOCK_MARGIN: Duration = Duration::from_millis(1_500);
const SHORT_TTL: Ttl = Ttl { duration: Duration::from_secs(4), margin: CLOCK_MARGIN };

/// A client and its models of its keys.
#[derive(Debug)]
pub(super) struct Writer {
    number: u16,
    rng: Rng,
    endpoints: Vec<Endpoint>,
    /// False if keys with an expiry may be evicted, which the models do not allow for.
    uses_expiry: bool,
    quorum: Keys,
    linearizable: Keys,
    /// The write-once keys written so far, each with the round of its write.
    write_once: Vec<(usize, u64)>,
    /// The short-lived keys, each with the time by which it must have expired.
    expiring: VecDeque<(KeyModel, Instant)>,
    /// A counter that makes values, names and messages unique.
    serial: u64,
    /// The time spent scanning since the last successful linearizable request.
    scan_time: Duration,
}

/// The time and round before which a key must not be written.
#[derive(Clone, Copy, Debug, Default)]
struct Cooldown {
    deadline: Option<Instant>,
    round: u64,
}

impl Cooldown {
    /// Returns the cooldown after a write with an unknown outcome. A paused node may still execute
    /// that write until the cluster has recovered, but not after one more round.
    fn after_unknown_outcome(monitor: &Monitor) -> Self {
        Self { deadline: None, round: monitor.round() + 2 }
    }

    fn has_elapsed(&self, monitor: &Monitor) -> bool {
        self.round <= monitor.round()
            && self.deadline.is_none_or(|deadline| deadline < Instant::now())
    }
}

/// The keys and the connection of one consistency level.
#[derive(Debug)]
struct Keys {
    caller: FailoverClient,
    consistency: Consistency,
    model: KeyModel,
    cooldowns: Vec<Cooldown>,
}

impl Keys {
    fn new(caller: FailoverClient, consistency: Consistency, model: KeyModel) -> Self {
        let cooldowns = vec![Cooldown::default(); model.registers.len()];
        Self { caller, consistency, model, cooldowns }
    }

    /// Sends a request and checks its outcome. Returns true if it succeeded.
    fn call(
        &mut self,
        monitor: &Monitor,
        family: &'static str,
        key: usize,
        request: &Request,
    ) -> Result<bool, String> {
        let send = |commands: &[_]| monitor.request(&mut self.caller, family, commands);
        let outcome = self.model.call(key, request, self.consistency, send)?;
        if matches!(outcome, CallOutcome::Unknown(_)) && !request.is_read() {
            self.cooldowns[key] = Cooldown::after_unknown_outcome(monitor);
        }
        Ok(matches!(outcome, CallOutcome::Value(_)))
    }
}

impl Writer {
    pub(super) fn new(number: u16, endpoints: Vec<Endpoint>, rng: Rng, setup: &Setup) -> Self {
        let caller = |level| FailoverClient::new(endpoints.clone(), level);
        let strings = KeyModel::new("book", number, QUORUM_KEY_COUNT);
        let all_types = KeyModel::new("model", number, MODEL_KEY_COUNT);
        Self {
            number,
            rng,
            uses_expiry: !setup.evicts,
            quorum: Keys::new(caller(None), Consistency::Quorum, strings),
            linearizable: Keys::new(
                caller(Some("linearizable")),
                Consistency::Linearizable,
                all_types,
            ),
            endpoints,
            write_once: Vec::new(),
            expiring: VecDeque::new(),
            serial: 0,
            scan_time: Duration::ZERO,
        }
    }

    /// Sends one or a few requests.
    pub(super) fn step(&mut self, monitor: &Monitor) -> Result<(), String> {
        self.serial += 1;
        match self.rng.u16(..400) {
            0..100 => self.step_quorum(monitor),
            100..280 => self.step_linearizable(monitor),
            280..310 => self.step_counter(monitor),
            310..365 if self.uses_expiry => self.step_expiring(monitor),
            310..390 => self.publish(monitor),
            390..392 => self.scan(monitor),
            392..396 => {
                self.abandon_connection();
                Ok(())
            }
            _ => {
                self.quorum.caller.fail_over();
                self.linearizable.caller.fail_over();
                Ok(())
            }
        }
    }

    /// Reads a key and then writes it. The read ensures that the write cannot mask a lost one.
    fn step_quorum(&mut self, monitor: &Monitor) -> Result<(), String> {
        let (keys, key) = (&mut self.quorum, self.rng.usize(..QUORUM_KEY_COUNT));
        if !keys.call(monitor, "strings", key, &Request::GET)?
            || !keys.cooldowns[key].has_elapsed(monitor)
        {
            return Ok(());
        }
        let is_write_once = key < WRITE_ONCE_KEY_COUNT;
        let len_max = if self.rng.u8(..30) == 0 { 60_000 } else { 2_000 };
        let op = if !is_write_once && self.rng.u8(..4) == 0 {
            Op::Delete
        } else {
            keys.model.unique_set(self.rng.usize(..len_max), None)
        };
        if keys.call(monitor, "strings", key, &Request::Single(op))? && is_write_once {
            self.write_once.push((key, monitor.round()));
            keys.cooldowns[key].round = u64::MAX;
        }
        keys.cooldowns[key].deadline = Some(Instant::now() + CLOCK_MARGIN);
        Ok(())
    }

    fn step_linearizable(&mut self, monitor: &Monitor) -> Result<(), String> {
        let key = self.rng.usize(..MODEL_KEY_COUNT);
        let family = FAMILIES[key % FAMILIES.len()];
        let may_write = self.linearizable.cooldowns[key].has_elapsed(monitor);
        let (family, request) = match self.rng.u8(..10) {
            kind if kind < 2 || !may_write => (family, full_read(key)),
            2 => (
                "transactions",
                Request::Transaction((0..3).map(|_| self.random_op(family)).collect()),
            ),
            3 => ("scripts", Request::Script((0..3).map(|_| self.random_op(family)).collect())),
            _ => (family, Request::Single(self.random_op(family))),
        };
        if self.linearizable.call(monitor, family, key, &request)? {
            monitor.record_served(self.number, std::mem::take(&mut self.scan_time));
        }
        Ok(())
    }

    fn random_op(&mut self, family: &str) -> Op {
        self.serial += 1;
        let choice = self.rng.u8(..40);
        if let Some(kind) = Kind::of_family(family)
            && choice >= 6
        {
            return Op::Collection(kind, kind.random_action(&mut self.rng, self.serial));
        }
        // Some hashes are too large for one record.
        let value = format!("{}{}", self.serial, ".".repeat(self.rng.usize(..1_000)));
        let (field, number) = (self.rng.u8(..16), self.rng.i64(1..100));
        match (family, choice) {
            (_, 0) => Op::Delete,
            (_, 1..3) if self.uses_expiry => Op::Expire,
            (_, 1..6) => Op::Persist,
            ("strings", 6..16) => Op::GetSet(value),
            ("strings", 16..20) => Op::SetIfAbsent(value),
            ("strings", 20..24) if self.uses_expiry => Op::SetExpiring(value),
            ("strings", 24..28) => Op::GetDelete,
            ("strings", _) => Op::Append(value),
            ("counters", kind) => Op::Increment(if kind < 16 { -number } else { number }),
            ("bits", 6..12) => Op::CountBits,
            ("bits", _) => Op::SetBit(self.rng.usize(..300), self.rng.bool()),
            (_, 6..12) => Op::DeleteField(format!("text{field}")),
            (_, 12..20) => Op::IncrementField(format!("sum{}", field % 4), number),
            _ => Op::SetField(format!("text{field}"), value),
        }
    }

    fn step_counter(&mut self, monitor: &Monitor) -> Result<(), String> {
        let index = self.rng.usize(..monitor.state().counters.len());
        let name = format!("shared:{index}");
        let floor = monitor.state().counters[index].begin();
        let commands = [vec!["INCR", &name]];
        let outcome = monitor.request(&mut self.quorum.caller, "shared counters", &commands)?;
        let checked = monitor.state().counters[index].finish(floor, &outcome);
        checked.map_err(|error| format!("{name}: {error}"))
    }

    /// Reads, deletes or creates a short-lived key. Reads cover both expired and live keys. Most
    /// keys are never accessed again.
    fn step_expiring(&mut self, monitor: &Monitor) -> Result<(), String> {
        let kind = self.rng.u8(..6);
        let key = match kind {
            0 | 1 => self.expiring.pop_back(),
            2 if self.expiring.front().is_some_and(|(_, expiry)| *expiry < Instant::now()) => {
                self.expiring.pop_front()
            }
            _ => None,
        };
        let mut call = |model: &mut KeyModel, op| {
            let send = |all: &[_]| monitor.request(&mut self.linearizable.caller, "expiry", all);
            model.call(0, &Request::Single(op), Consistency::Linearizable, send)
        };
        if let Some((mut model, _)) = key {
            return call(&mut model, if kind == 0 { Op::GetDelete } else { Op::Get }).map(drop);
        }
        let mut model = KeyModel::new(&format!("brief:{}", self.serial), self.number, 1);
        let id = WriteId { client: self.number, sequence: self.serial, filler_len: 0 };
        if let CallOutcome::Value(_) = call(&mut model, Op::Set(id, Some(SHORT_TTL)))? {
            let latest_expiry = Instant::now() + SHORT_TTL.duration + SHORT_TTL.margin;
            self.expiring.push_back((model, latest_expiry));
        }
        if self.expiring.len() > 200 {
            self.expiring.pop_front();
        }
        Ok(())
    }

    /// Publishes a message. Order is only guaranteed per connection, so each message identifies its
    /// connection.
    fn publish(&mut self, monitor: &Monitor) -> Result<(), String> {
        let caller = &mut self.quorum.caller;
        let message = format!("{} {} {}", self.number, caller.connection_number(), self.serial);
        monitor.request(caller, "pub/sub", &[vec!["PUBLISH", "news", &message]]).map(drop)
    }

    /// Checks that a completed scan returns every key that existed throughout it.
    fn scan(&mut self, monitor: &Monitor) -> Result<(), String> {
        let (pattern, round) = (format!("book:{}:*", self.number), monitor.round());
        let caller = &mut self.quorum.caller;
        let request = |args: &[&str]| monitor.request(caller, "scans", &[args.to_vec()]);
        let started_at = Instant::now();
        let scanned = scan_all(&pattern, request)?;
        self.scan_time += started_at.elapsed();
        let Some(scanned) = scanned else { return Ok(()) };
        let write_once = self.write_once.iter().filter(|(_, written_in)| *written_in < round);
        let mut names = write_once.map(|(key, _)| self.quorum.model.key_name(*key));
        names.find(|it| !scanned.contains(it)).map_or(Ok(()), |it| Err(format!("SCAN misses {it}")))
    }

    /// Abandons a connection in the middle of a request or transaction. The node must free the
    /// connection's state.
    fn abandon_connection(&mut self) {
        let endpoint = &self.endpoints[self.rng.usize(..self.endpoints.len())];
        let Some(connection) = connect(endpoint) else { return };
        let name = self.linearizable.model.key_name(0);
        let mut bytes = encode(&["SCAN", "0", "COUNT", "5"]);
        bytes.extend(encode(&["WATCH", &name]));
        bytes.extend(encode(&["MULTI"]));
        bytes.extend(encode(&["SET", &name, "never"]));
        bytes.truncate(self.rng.usize(1..=bytes.len()));
        // The node may be down by now.
        let _ = std::io::Write::write_all(&mut connection.stream(), &bytes);
    }

    /// Reads all of the client's keys from one node at three consistency levels. Returns the number
    /// of keys.
    pub(super) fn check_all(
        &mut self,
        monitor: &Monitor,
        node: &Endpoint,
    ) -> Result<usize, String> {
        for level in ["linearizable", "quorum", "one"] {
            let mut reader = Reader::new(monitor, node, level);
            for key in 0..QUORUM_KEY_COUNT {
                reader.check_key(&mut self.quorum.model, key, &Request::GET)?;
            }
            for key in 0..MODEL_KEY_COUNT {
                reader.check_key(&mut self.linearizable.model, key, &full_read(key))?;
            }
        }
        Ok(QUORUM_KEY_COUNT + MODEL_KEY_COUNT)
    }

    /// Checks which of the client's keys a scan returned, and removes them from `scanned`.
    pub(super) fn check_scanned(&self, scanned: &mut BTreeSet<String>) -> Result<(), String> {
        for model in [&self.quorum.model, &self.linearizable.model] {
            for (key, register) in model.registers.iter().enumerate() {
                let name = model.key_name(key);
                let is_scanned = scanned.remove(&name);
                if !register.allows(is_scanned) {
                    return Err(format!(
                        "SCAN {} {name}",
                        if is_scanned { "shows" } else { "misses" }
                    ));
                }
            }
        }
        Ok(())
    }
}

/// Reads from one node of a fault-free cluster.
#[derive(Debug)]
pub(super) struct Reader<'a> {
    monitor: &'a Monitor,
    caller: FailoverClient,
    level: &'static str,
}

impl<'a> Reader<'a> {
    pub(super) fn new(monitor: &'a Monitor, node: &Endpoint, level: &'static str) -> Self {
        Self { monitor, caller: FailoverClient::new(vec![node.clone()], Some(level)), level }
    }

    fn check_key(
        &mut self,
        model: &mut KeyModel,
        key: usize,
        read: &Request,
    ) -> Result<(), String> {
        let (consistency, started_at) = (Consistency::of_level(self.level), Instant::now());
        self.check(&read.commands(&model.key_name(key))[0], |reply| {
            model.check_reply(key, read, reply, Span::since(started_at), consistency)
        })
    }

    /// Retries a read until it gets a reply, and checks that reply. Level `one` reads the node's
    /// own replica, which is given time to catch up.
    pub(super) fn check<T: AsRef<[u8]>>(
        &mut self,
        args: &[T],
        mut verify: impl FnMut(&Value) -> Result<(), String>,
    ) -> Result<(), String> {
        let what = format!("{} at {}", args[1].as_ref().escape_ascii(), self.level);
        let verdict = self.monitor.wait_for(&what, || match self.caller.call(args) {
            CallOutcome::Value(reply) if self.level == "one" => verify(&reply).map(Ok),
            CallOutcome::Value(reply) => Ok(verify(&reply)),
            CallOutcome::Refused(error) | CallOutcome::Unknown(error) => Err(error),
        });
        verdict?.map_err(|error| format!("{what}: {error}"))
    }
}

/// Returns the keys from a complete `SCAN`, or `None` if one of its requests fails.
pub(super) fn scan_all(
    pattern: &str,
    mut request: impl FnMut(&[&str]) -> Result<CallOutcome, String>,
) -> Result<Option<BTreeSet<String>>, String> {
    let (mut cursor, mut scanned) = ("0".to_owned(), BTreeSet::new());
    loop {
        let outcome = request(&["SCAN", &cursor, "MATCH", pattern, "COUNT", "500"])?;
        let CallOutcome::Value(Value::Array(reply)) = outcome else { return Ok(None) };
        let [next, Value::Array(names)] = &reply[..] else {
            return Err(format!("SCAN returned {reply:?}"));
        };
        scanned.extend(names.iter().map(text));
        cursor = text(next);
        if cursor == "0" {
            return Ok(Some(scanned));
        }
    }
}

fn full_read(key: usize) -> Request {
    let family = FAMILIES[key % FAMILIES.len()];
    Request::Single(match Kind::of_family(family) {
        Some(kind) => Op::Collection(kind, Action::ReadAll),
        None if family == "hashes" => Op::GetFields,
        None => Op::Get,
    })
}
