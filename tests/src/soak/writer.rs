//! A soak client that sends all command families and checks every reply.
//!
//! | keys | level | checked by |
//! |---|---|---|
//! | `book:*`: strings that are set and deleted, or written once | `quorum` | a [`KeyModel`] |
//! | `model:*`: all types, also in `MULTI` and scripts | `linearizable` | one [`Key`] each |
//! | `shared:*`: counters shared by all clients | `quorum` | the monitor |
//! | `brief:*`: unique keys that expire or are deleted | `linearizable` | the clock |

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use fastrand::Rng;
use gridkv_core::resp::Value;

use super::board::Board;
use super::model::{Key, Request, Step};
use crate::client::{bulk, encode, ok, text};
use crate::cluster::Endpoint;
use crate::cluster::caller::{CallOutcome, Caller, connect};
use crate::cluster::key_model::{KeyModel, WriteOutcome};

const BOOK_KEY_COUNT: usize = 150;
/// The first `book:*` keys are written only once.
const LASTING_KEY_COUNT: usize = 20;
const MODEL_KEY_COUNT: usize = 80;
/// The command families of the `model:*` keys, assigned round-robin.
const FAMILIES: [&str; 4] = ["strings", "counters", "bits", "hashes"];

/// A generous bound on the clock difference between serving nodes. At `quorum`, a write may lose to
/// an earlier write within this margin, and a key may expire this much early or late.
const CLOCK_MARGIN: Duration = Duration::from_millis(1_500);
const BRIEF_LIFE: Duration = Duration::from_secs(4);

/// A client and its models of its keys.
#[derive(Debug)]
pub(super) struct Writer {
    number: u16,
    rng: Rng,
    endpoints: Vec<Endpoint>,
    plain: Caller,
    linearizable: Caller,
    key_model: KeyModel,
    cooldowns: Vec<Cooldown>,
    keys: Vec<(Key, Cooldown)>,
    /// The write-once keys written so far, each with the round of its write.
    lasting: Vec<(usize, u64)>,
    briefs: VecDeque<Brief>,
    /// A counter that makes values, names and messages unique.
    serial: u64,
}

/// The time and round before which a key must not be written.
#[derive(Clone, Copy, Debug, Default)]
struct Cooldown {
    until: Option<Instant>,
    round: u64,
}

impl Cooldown {
    /// Returns the cooldown after a write with an unknown outcome. A paused node may still execute
    /// that write until the cluster has recovered, but not after one more round.
    fn after_unknown_outcome(board: &Board) -> Self {
        Self { until: None, round: board.round() + 2 }
    }

    fn is_over(&self, board: &Board) -> bool {
        self.round <= board.round() && self.until.is_none_or(|until| until < Instant::now())
    }
}

#[derive(Debug)]
struct Brief {
    name: String,
    lives_until: Instant,
    gone_at: Instant,
}

impl Writer {
    pub(super) fn new(number: u16, endpoints: Vec<Endpoint>, rng: Rng) -> Self {
        Self {
            number,
            rng,
            plain: Caller::new(endpoints.clone(), None),
            linearizable: Caller::new(endpoints.clone(), Some("linearizable")),
            endpoints,
            key_model: KeyModel::new(number, BOOK_KEY_COUNT),
            cooldowns: vec![Cooldown::default(); BOOK_KEY_COUNT],
            keys: vec![Default::default(); MODEL_KEY_COUNT],
            lasting: Vec::new(),
            briefs: VecDeque::new(),
            serial: 0,
        }
    }

    /// Sends one or a few requests.
    pub(super) fn step(&mut self, board: &Board) -> Result<(), String> {
        self.serial += 1;
        match self.rng.u16(..400) {
            0..100 => self.use_book(board),
            100..280 => self.use_model(board),
            280..310 => self.use_shared(board),
            310..365 => self.use_brief(board),
            365..390 => self.publish(board),
            390..392 => self.scan(board),
            392..396 => {
                self.abandon_connection();
                Ok(())
            }
            _ => {
                self.plain.fail_over();
                self.linearizable.fail_over();
                Ok(())
            }
        }
    }

    /// Reads a key and then writes it. The read ensures that the write cannot mask a lost one.
    fn use_book(&mut self, board: &Board) -> Result<(), String> {
        let key = self.rng.usize(..BOOK_KEY_COUNT);
        let name = self.key_model.key_name(key);
        let CallOutcome::Value(found) =
            board.ask(&mut self.plain, "strings", &[vec!["GET", &name]])?
        else {
            return Ok(());
        };
        self.key_model.check(key, bytes(&found)?, false)?;
        if !self.cooldowns[key].is_over(board) {
            return Ok(());
        }
        let is_lasting = key < LASTING_KEY_COUNT;
        let len_max = if self.rng.u8(..30) == 0 { 60_000 } else { 2_000 };
        let is_deletion = !is_lasting && self.rng.u8(..4) == 0;
        let (write, value) = self.key_model.begin(is_deletion, self.rng.usize(..len_max));
        let words: Vec<&[u8]> = match &value {
            Some(value) => vec![b"SET", name.as_bytes(), value],
            None => vec![b"DEL", name.as_bytes()],
        };
        let write_outcome = match board.ask(&mut self.plain, "strings", &[words])? {
            // A delete that finds nothing is treated as a read.
            CallOutcome::Value(Value::Integer(0)) => return self.key_model.check(key, None, false),
            CallOutcome::Value(reply) if reply == ok() || reply == Value::Integer(1) => {
                WriteOutcome::Done
            }
            CallOutcome::Value(other) => return Err(format!("{name}: a write returned {other:?}")),
            CallOutcome::Refused(_) => WriteOutcome::Refused,
            CallOutcome::Unknown(_) => WriteOutcome::Unknown,
        };
        self.key_model.end(key, write, write_outcome);
        self.cooldowns[key] = match write_outcome {
            WriteOutcome::Done if is_lasting => {
                self.lasting.push((key, board.round()));
                Cooldown { until: None, round: u64::MAX }
            }
            WriteOutcome::Unknown => Cooldown::after_unknown_outcome(board),
            _ => Cooldown { until: Some(Instant::now() + CLOCK_MARGIN), round: 0 },
        };
        Ok(())
    }

    fn model_name(&self, key: usize) -> String {
        format!("model:{}:{key}", self.number)
    }

    fn use_model(&mut self, board: &Board) -> Result<(), String> {
        let key = self.rng.usize(..MODEL_KEY_COUNT);
        let (name, family) = (self.model_name(key), FAMILIES[key % FAMILIES.len()]);
        let may_write = self.keys[key].1.is_over(board);
        let (family, request) = match self.rng.u8(..10) {
            kind if kind < 2 || !may_write => (family, whole_read(key)),
            2 => {
                ("transactions", Request::Transaction((0..3).map(|_| self.draw(family)).collect()))
            }
            3 => ("scripts", Request::Script((0..3).map(|_| self.draw(family)).collect())),
            _ => (family, Request::Single(self.draw(family))),
        };
        let (model, rest) = &mut self.keys[key];
        match board.ask(&mut self.linearizable, family, &request.commands(&name))? {
            CallOutcome::Value(reply) => {
                board.served(self.number);
                model.answered(&request, &reply).map_err(|wrong| format!("{name}: {wrong}"))?;
            }
            CallOutcome::Unknown(_) if request != whole_read(key) => {
                model.record_unknown(&request);
                *rest = Cooldown::after_unknown_outcome(board);
            }
            CallOutcome::Refused(_) | CallOutcome::Unknown(_) => {}
        }
        Ok(())
    }

    fn draw(&mut self, family: &str) -> Step {
        // Some hashes exceed 4 KiB, above which they are replicated as deltas.
        let value = format!("{}{}", self.serial, ".".repeat(self.rng.usize(..1_000)));
        let (field, number) = (self.rng.u8(..16), self.rng.i64(1..100));
        match (family, self.rng.u8(..40)) {
            (_, 0) => Step::Delete,
            (_, 1..3) => Step::Expire,
            (_, 3..6) => Step::Persist,
            ("strings", 6..16) => Step::Swap(value),
            ("strings", 16..20) => Step::SetIfAbsent(value),
            ("strings", 20..24) => Step::SetExpiring(value),
            ("strings", 24..28) => Step::Take,
            ("strings", _) => Step::Append(value),
            ("counters", kind) => Step::Add(if kind < 16 { -number } else { number }),
            ("bits", 6..12) => Step::CountBits,
            ("bits", _) => Step::SetBit(self.rng.usize(..300), self.rng.bool()),
            (_, 6..12) => Step::DeleteField(format!("text{field}")),
            (_, 12..20) => Step::AddToField(format!("sum{}", field % 4), number),
            _ => Step::SetField(format!("text{field}"), value),
        }
    }

    fn use_shared(&mut self, board: &Board) -> Result<(), String> {
        let index = self.rng.usize(..board.notes().counters.len());
        let name = format!("shared:{index}");
        let floor = board.notes().counters[index].begin();
        match board.ask(&mut self.plain, "shared counters", &[vec!["INCR", &name]])? {
            CallOutcome::Value(Value::Integer(reply)) => {
                let checked = board.notes().counters[index].answered(floor, reply);
                return checked.map_err(|wrong| format!("{name}: {wrong}"));
            }
            CallOutcome::Value(other) => return Err(format!("{name}: INCR returned {other:?}")),
            CallOutcome::Refused(_) => board.notes().counters[index].refused(),
            CallOutcome::Unknown(_) => {}
        }
        Ok(())
    }

    /// Reads, deletes or creates a short-lived key. Reads cover both expired and live keys. Most
    /// keys are never accessed again.
    fn use_brief(&mut self, board: &Board) -> Result<(), String> {
        let asked_at = Instant::now();
        let kind = self.rng.u8(..6);
        let brief = match kind {
            0 | 1 => self.briefs.pop_back(),
            2 if self.briefs.front().is_some_and(|it| it.gone_at < asked_at) => {
                self.briefs.pop_front()
            }
            _ => None,
        };
        let Some(Brief { name, lives_until, gone_at }) = brief else {
            return self.make_brief(board);
        };
        let words = vec![if kind == 0 { "GETDEL" } else { "GET" }, &name];
        match board.ask(&mut self.linearizable, "expiry", &[words])? {
            CallOutcome::Value(Value::Null) if Instant::now() < lives_until => {
                Err(format!("{name} expired too early"))
            }
            CallOutcome::Value(found) if found != Value::Null && gone_at < asked_at => {
                Err(format!("{name} still exists {:?} after its expiry", asked_at - gone_at))
            }
            CallOutcome::Value(found) if found != Value::Null && found != bulk(&name) => {
                Err(format!("{name} holds {found:?}"))
            }
            _ => Ok(()),
        }
    }

    fn make_brief(&mut self, board: &Board) -> Result<(), String> {
        let name = format!("brief:{}:{}", self.number, self.serial);
        let life = BRIEF_LIFE.as_millis().to_string();
        let asked_at = Instant::now();
        let words = vec!["SET", &name, &name, "PX", &life];
        if board.ask(&mut self.linearizable, "expiry", &[words])? == CallOutcome::Value(ok()) {
            let lives_until = asked_at + BRIEF_LIFE - CLOCK_MARGIN;
            let gone_at = Instant::now() + BRIEF_LIFE + CLOCK_MARGIN;
            self.briefs.push_back(Brief { name, lives_until, gone_at });
        }
        if self.briefs.len() > 200 {
            self.briefs.pop_front();
        }
        Ok(())
    }

    /// Publishes a message. Order is only guaranteed per connection, so each message identifies its
    /// connection.
    fn publish(&mut self, board: &Board) -> Result<(), String> {
        let message = format!("{} {} {}", self.number, self.plain.connection_number(), self.serial);
        board.ask(&mut self.plain, "pub/sub", &[vec!["PUBLISH", "news", &message]]).map(drop)
    }

    /// Checks that a completed scan returns every key that existed throughout it.
    fn scan(&mut self, board: &Board) -> Result<(), String> {
        let (pattern, round) = (format!("book:{}:*", self.number), board.round());
        let ask = |words: &[&str]| board.ask(&mut self.plain, "scans", &[words.to_vec()]);
        let Some(shown) = scan_all(&pattern, ask)? else { return Ok(()) };
        let lasting = self.lasting.iter().filter(|(_, written_in)| *written_in < round);
        let mut names = lasting.map(|(key, _)| self.key_model.key_name(*key));
        names.find(|it| !shown.contains(it)).map_or(Ok(()), |it| Err(format!("SCAN misses {it}")))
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
    pub(super) fn check_all(&mut self, board: &Board, node: &Endpoint) -> Result<usize, String> {
        for level in ["linearizable", "quorum", "one"] {
            let mut reader = Reader::new(board, node, level);
            let settles = level == "linearizable";
            for key in 0..BOOK_KEY_COUNT {
                let name = self.key_model.key_name(key);
                reader
                    .check(&["GET", &name], |it| self.key_model.check(key, bytes(it)?, settles))?;
            }
            for key in 0..MODEL_KEY_COUNT {
                let (request, name) = (whole_read(key), self.model_name(key));
                let mut copy = self.keys[key].0.clone();
                let model = if settles { &mut self.keys[key].0 } else { &mut copy };
                reader.check(&request.commands(&name)[0], |it| model.answered(&request, it))?;
            }
        }
        Ok(BOOK_KEY_COUNT + MODEL_KEY_COUNT)
    }

    /// Checks which of the client's keys a scan returned, and removes them from `scanned`.
    pub(super) fn check_shown(&self, shown: &mut BTreeSet<String>) -> Result<(), String> {
        let mut check = |name: String, allows: &dyn Fn(bool) -> bool| {
            let is_shown = shown.remove(&name);
            let verb = if is_shown { "shows" } else { "misses" };
            allows(is_shown).then_some(()).ok_or_else(|| format!("SCAN {verb} {name}"))
        };
        for key in 0..BOOK_KEY_COUNT {
            check(self.key_model.key_name(key), &|it| self.key_model.allows(key, it))?;
        }
        let mut keys = self.keys.iter().enumerate();
        keys.try_for_each(|(key, (model, _))| check(self.model_name(key), &|it| model.allows(it)))
    }
}

/// Reads from one node of a fault-free cluster.
#[derive(Debug)]
pub(super) struct Reader<'a> {
    board: &'a Board,
    caller: Caller,
    level: &'static str,
}

impl<'a> Reader<'a> {
    pub(super) fn new(board: &'a Board, node: &Endpoint, level: &'static str) -> Self {
        Self { board, caller: Caller::new(vec![node.clone()], Some(level)), level }
    }

    /// Retries a read until it gets a reply, and checks that reply. Level `one` reads the node's
    /// own replica, which is given time to catch up.
    pub(super) fn check<T: AsRef<str> + AsRef<[u8]>>(
        &mut self,
        words: &[T],
        mut judge: impl FnMut(&Value) -> Result<(), String>,
    ) -> Result<(), String> {
        let what = format!("{} at {}", AsRef::<str>::as_ref(&words[1]), self.level);
        let verdict = self.board.until(&what, || match self.caller.ask(words) {
            CallOutcome::Value(reply) if self.level == "one" => judge(&reply).map(Ok),
            CallOutcome::Value(reply) => Ok(judge(&reply)),
            CallOutcome::Refused(why) | CallOutcome::Unknown(why) => Err(why),
        });
        verdict?.map_err(|wrong| format!("{what}: {wrong}"))
    }
}

/// Returns the keys from a complete `SCAN`, or `None` if one of its requests fails.
pub(super) fn scan_all(
    pattern: &str,
    mut ask: impl FnMut(&[&str]) -> Result<CallOutcome, String>,
) -> Result<Option<BTreeSet<String>>, String> {
    let (mut cursor, mut shown) = ("0".to_owned(), BTreeSet::new());
    loop {
        let outcome = ask(&["SCAN", &cursor, "MATCH", pattern, "COUNT", "500"])?;
        let CallOutcome::Value(Value::Array(reply)) = outcome else { return Ok(None) };
        let [next, Value::Array(names)] = &reply[..] else {
            return Err(format!("SCAN returned {reply:?}"));
        };
        shown.extend(names.iter().map(text));
        cursor = text(next);
        if cursor == "0" {
            return Ok(Some(shown));
        }
    }
}

fn whole_read(key: usize) -> Request {
    let is_hash = FAMILIES[key % FAMILIES.len()] == "hashes";
    Request::Single(if is_hash { Step::Fields } else { Step::Get })
}

fn bytes(reply: &Value) -> Result<Option<&[u8]>, String> {
    match reply {
        Value::Null => Ok(None),
        Value::Bulk(bytes) => Ok(Some(bytes)),
        other => Err(format!("GET returned {other:?}")),
    }
}
