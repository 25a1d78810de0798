//! A soak client that sends all command families and checks every reply.
//!
//! | keys | level | checked by |
//! |---|---|---|
//! | `book:*`: strings that are set and deleted, or written once | `quorum` | a [`KeyModel`] |
//! | `model:*`: all types, also in `MULTI` and scripts | `linearizable` | one [`Register`] each |
//! | `shared:*`: counters shared by all clients | `quorum` | the monitor |
//! | `brief:*`: unique keys that expire or are deleted | `linearizable` | the clock |

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use fastrand::Rng;
use gridkv_core::resp::Value;

use super::monitor::Monitor;
use crate::client::{bulk, encode, ok, text};
use crate::cluster::Endpoint;
use crate::cluster::failover::{CallOutcome, FailoverClient, connect};
use crate::key_model::collections::{Action, Kind};
use crate::key_model::register::{Op, Register, Request};
use crate::key_model::{KeyModel, WriteOutcome};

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
const SHORT_TTL: Duration = Duration::from_secs(4);

/// A client and its models of its keys.
#[derive(Debug)]
pub(super) struct Writer {
    number: u16,
    rng: Rng,
    endpoints: Vec<Endpoint>,
    quorum: FailoverClient,
    linearizable: FailoverClient,
    key_model: KeyModel,
    cooldowns: Vec<Cooldown>,
    keys: Vec<(Register, Cooldown)>,
    /// The write-once keys written so far, each with the round of its write.
    write_once: Vec<(usize, u64)>,
    expiring: VecDeque<ExpiringKey>,
    /// A counter that makes values, names and messages unique.
    serial: u64,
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

#[derive(Debug)]
struct ExpiringKey {
    name: String,
    earliest_expiry: Instant,
    latest_expiry: Instant,
}

impl Writer {
    pub(super) fn new(number: u16, endpoints: Vec<Endpoint>, rng: Rng) -> Self {
        Self {
            number,
            rng,
            quorum: FailoverClient::new(endpoints.clone(), None),
            linearizable: FailoverClient::new(endpoints.clone(), Some("linearizable")),
            endpoints,
            key_model: KeyModel::new(number, QUORUM_KEY_COUNT),
            cooldowns: vec![Cooldown::default(); QUORUM_KEY_COUNT],
            keys: vec![Default::default(); MODEL_KEY_COUNT],
            write_once: Vec::new(),
            expiring: VecDeque::new(),
            serial: 0,
        }
    }

    /// Sends one or a few requests.
    pub(super) fn step(&mut self, monitor: &Monitor) -> Result<(), String> {
        self.serial += 1;
        match self.rng.u16(..400) {
            0..100 => self.step_quorum(monitor),
            100..280 => self.step_linearizable(monitor),
            280..310 => self.step_counter(monitor),
            310..365 => self.step_expiring(monitor),
            365..390 => self.publish(monitor),
            390..392 => self.scan(monitor),
            392..396 => {
                self.abandon_connection();
                Ok(())
            }
            _ => {
                self.quorum.fail_over();
                self.linearizable.fail_over();
                Ok(())
            }
        }
    }

    /// Reads a key and then writes it. The read ensures that the write cannot mask a lost one.
    fn step_quorum(&mut self, monitor: &Monitor) -> Result<(), String> {
        let key = self.rng.usize(..QUORUM_KEY_COUNT);
        let name = self.key_model.key_name(key);
        let read = monitor.request(&mut self.quorum, "strings", &[vec!["GET", &name]])?;
        let CallOutcome::Value(found) = read else { return Ok(()) };
        self.key_model.check_get(key, &found, false)?;
        if !self.cooldowns[key].has_elapsed(monitor) {
            return Ok(());
        }
        let is_write_once = key < WRITE_ONCE_KEY_COUNT;
        let len_max = if self.rng.u8(..30) == 0 { 60_000 } else { 2_000 };
        let is_deletion = !is_write_once && self.rng.u8(..4) == 0;
        let (write, value) = self.key_model.start_write(is_deletion, self.rng.usize(..len_max));
        let args: Vec<&[u8]> = match &value {
            Some(value) => vec![b"SET", name.as_bytes(), value],
            None => vec![b"DEL", name.as_bytes()],
        };
        let write_outcome = match monitor.request(&mut self.quorum, "strings", &[args])? {
            // A delete that finds nothing is treated as a read.
            CallOutcome::Value(Value::Integer(0)) => return self.key_model.check(key, None, false),
            CallOutcome::Value(reply) if reply == ok() || reply == Value::Integer(1) => {
                WriteOutcome::Applied
            }
            CallOutcome::Value(other) => return Err(format!("{name}: a write returned {other:?}")),
            CallOutcome::Refused(_) => WriteOutcome::Refused,
            CallOutcome::Unknown(_) => WriteOutcome::Unknown,
        };
        self.key_model.finish_write(key, write, write_outcome);
        self.cooldowns[key] = match write_outcome {
            WriteOutcome::Applied if is_write_once => {
                self.write_once.push((key, monitor.round()));
                Cooldown { deadline: None, round: u64::MAX }
            }
            WriteOutcome::Unknown => Cooldown::after_unknown_outcome(monitor),
            _ => Cooldown { deadline: Some(Instant::now() + CLOCK_MARGIN), round: 0 },
        };
        Ok(())
    }

    fn model_name(&self, key: usize) -> String {
        format!("model:{}:{key}", self.number)
    }

    fn step_linearizable(&mut self, monitor: &Monitor) -> Result<(), String> {
        let key = self.rng.usize(..MODEL_KEY_COUNT);
        let (name, family) = (self.model_name(key), FAMILIES[key % FAMILIES.len()]);
        let may_write = self.keys[key].1.has_elapsed(monitor);
        let (family, request) = match self.rng.u8(..10) {
            kind if kind < 2 || !may_write => (family, full_read(key)),
            2 => (
                "transactions",
                Request::Transaction((0..3).map(|_| self.random_op(family)).collect()),
            ),
            3 => ("scripts", Request::Script((0..3).map(|_| self.random_op(family)).collect())),
            _ => (family, Request::Single(self.random_op(family))),
        };
        let (model, cooldown) = &mut self.keys[key];
        match monitor.request(&mut self.linearizable, family, &request.commands(&name))? {
            CallOutcome::Value(reply) => {
                monitor.record_served(self.number);
                model.check_reply(&request, &reply).map_err(|error| format!("{name}: {error}"))?;
            }
            CallOutcome::Unknown(_) if request != full_read(key) => {
                model.record_unknown(&request);
                *cooldown = Cooldown::after_unknown_outcome(monitor);
            }
            CallOutcome::Refused(_) | CallOutcome::Unknown(_) => {}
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
            (_, 1..3) => Op::Expire,
            (_, 3..6) => Op::Persist,
            ("strings", 6..16) => Op::GetSet(value),
            ("strings", 16..20) => Op::SetIfAbsent(value),
            ("strings", 20..24) => Op::SetExpiring(value),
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
        match monitor.request(&mut self.quorum, "shared counters", &[vec!["INCR", &name]])? {
            CallOutcome::Value(Value::Integer(reply)) => {
                let checked = monitor.state().counters[index].check_reply(floor, reply);
                return checked.map_err(|error| format!("{name}: {error}"));
            }
            CallOutcome::Value(other) => return Err(format!("{name}: INCR returned {other:?}")),
            CallOutcome::Refused(_) => monitor.state().counters[index].on_rejected(),
            CallOutcome::Unknown(_) => {}
        }
        Ok(())
    }

    /// Reads, deletes or creates a short-lived key. Reads cover both expired and live keys. Most
    /// keys are never accessed again.
    fn step_expiring(&mut self, monitor: &Monitor) -> Result<(), String> {
        let sent_at = Instant::now();
        let kind = self.rng.u8(..6);
        let key = match kind {
            0 | 1 => self.expiring.pop_back(),
            2 if self.expiring.front().is_some_and(|it| it.latest_expiry < sent_at) => {
                self.expiring.pop_front()
            }
            _ => None,
        };
        let Some(ExpiringKey { name, earliest_expiry, latest_expiry }) = key else {
            return self.create_expiring(monitor);
        };
        let args = vec![if kind == 0 { "GETDEL" } else { "GET" }, &name];
        match monitor.request(&mut self.linearizable, "expiry", &[args])? {
            CallOutcome::Value(Value::Null) if Instant::now() < earliest_expiry => {
                Err(format!("{name} expired too early"))
            }
            CallOutcome::Value(found) if found != Value::Null && latest_expiry < sent_at => {
                Err(format!("{name} still exists {:?} after its expiry", sent_at - latest_expiry))
            }
            CallOutcome::Value(found) if found != Value::Null && found != bulk(&name) => {
                Err(format!("{name} holds {found:?}"))
            }
            _ => Ok(()),
        }
    }

    fn create_expiring(&mut self, monitor: &Monitor) -> Result<(), String> {
        let name = format!("brief:{}:{}", self.number, self.serial);
        let ttl = SHORT_TTL.as_millis().to_string();
        let sent_at = Instant::now();
        let args = vec!["SET", &name, &name, "PX", &ttl];
        if monitor.request(&mut self.linearizable, "expiry", &[args])? == CallOutcome::Value(ok()) {
            let earliest_expiry = sent_at + SHORT_TTL - CLOCK_MARGIN;
            let latest_expiry = Instant::now() + SHORT_TTL + CLOCK_MARGIN;
            self.expiring.push_back(ExpiringKey { name, earliest_expiry, latest_expiry });
        }
        if self.expiring.len() > 200 {
            self.expiring.pop_front();
        }
        Ok(())
    }

    /// Publishes a message. Order is only guaranteed per connection, so each message identifies its
    /// connection.
    fn publish(&mut self, monitor: &Monitor) -> Result<(), String> {
        let message =
            format!("{} {} {}", self.number, self.quorum.connection_number(), self.serial);
        monitor.request(&mut self.quorum, "pub/sub", &[vec!["PUBLISH", "news", &message]]).map(drop)
    }

    /// Checks that a completed scan returns every key that existed throughout it.
    fn scan(&mut self, monitor: &Monitor) -> Result<(), String> {
        let (pattern, round) = (format!("book:{}:*", self.number), monitor.round());
        let request = |args: &[&str]| monitor.request(&mut self.quorum, "scans", &[args.to_vec()]);
        let Some(scanned) = scan_all(&pattern, request)? else { return Ok(()) };
        let write_once = self.write_once.iter().filter(|(_, written_in)| *written_in < round);
        let mut names = write_once.map(|(key, _)| self.key_model.key_name(*key));
        names.find(|it| !scanned.contains(it)).map_or(Ok(()), |it| Err(format!("SCAN misses {it}")))
    }

    /// Abandons a connection in the middle of a request or transaction. The node must free the
    /// connection's state.
    fn abandon_connection(&mut self) {
        let endpoint = &self.endpoints[self.rng.usize(..self.endpoints.len())];
        let Some(connection) = connect(endpoint) else { return };
        let name = self.model_name(0);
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
            let is_authoritative = level == "linearizable";
            for key in 0..QUORUM_KEY_COUNT {
                let name = self.key_model.key_name(key);
                reader.check(&["GET", &name], |it| {
                    self.key_model.check_get(key, it, is_authoritative)
                })?;
            }
            for key in 0..MODEL_KEY_COUNT {
                let (request, name) = (full_read(key), self.model_name(key));
                let mut copy = self.keys[key].0.clone();
                let model = if is_authoritative { &mut self.keys[key].0 } else { &mut copy };
                reader.check(&request.commands(&name)[0], |it| model.check_reply(&request, it))?;
            }
        }
        Ok(QUORUM_KEY_COUNT + MODEL_KEY_COUNT)
    }

    /// Checks which of the client's keys a scan returned, and removes them from `scanned`.
    pub(super) fn check_scanned(&self, scanned: &mut BTreeSet<String>) -> Result<(), String> {
        let mut check = |name: String, allows: &dyn Fn(bool) -> bool| {
            let is_scanned = scanned.remove(&name);
            let verb = if is_scanned { "shows" } else { "misses" };
            allows(is_scanned).then_some(()).ok_or_else(|| format!("SCAN {verb} {name}"))
        };
        for key in 0..QUORUM_KEY_COUNT {
            check(self.key_model.key_name(key), &|it| self.key_model.allows(key, it))?;
        }
        let mut keys = self.keys.iter().enumerate();
        keys.try_for_each(|(key, (model, _))| check(self.model_name(key), &|it| model.allows(it)))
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

    /// Retries a read until it gets a reply, and checks that reply. Level `one` reads the node's
    /// own replica, which is given time to catch up.
    pub(super) fn check<T: AsRef<str> + AsRef<[u8]>>(
        &mut self,
        args: &[T],
        mut verify: impl FnMut(&Value) -> Result<(), String>,
    ) -> Result<(), String> {
        let what = format!("{} at {}", AsRef::<str>::as_ref(&args[1]), self.level);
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
