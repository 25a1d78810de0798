//! SCAN, CLUSTERSCAN and KEYS: plans the steps of a request and builds its reply.
//!
//! A [`ScanCommand`] is a sans-I/O state machine. Its driver executes each step from
//! [`ScanCommand::poll_step`] on a core or in the cluster, and calls [`ScanCommand::on_step`].

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};

use gridkv_cluster::model::token::database::name_of;
use gridkv_cluster::{ClientSlot, Slot, Token};

use crate::exec::{integer, is_keyword, text};
use crate::glob;
use crate::resp::failure::Failure;
use crate::resp::{Protocol, Reply};
use crate::root::Kind;
use crate::scan::{Cursor, STEP_INDEX_SLOTS, ScanStep};

/// The overhead of a key in a reply, in bytes.
const KEY_OVERHEAD_BYTES: usize = 16;

/// A SCAN call stops once it has this many bytes of keys, regardless of its COUNT.
const SCAN_BYTES_MAX: usize = 1 << 20;

/// Keys are written into chunks of this many bytes, so that no step copies or frees all of them.
const CHUNK_BYTES: usize = 256 << 10;

/// Budget of matching steps for the keys of one scan step: a few milliseconds. Patterns that are
/// not adversarial need less than 1% of it.
const MATCH_STEPS_MAX: u64 = 5_000_000;

/// The `COUNT` of a request without that option, as in Redis.
const DEFAULT_COUNT: usize = 10;

/// A SCAN call stops after this many steps that found no key. Until then only keys count towards its
/// `COUNT`, so a few keys are returned at once, however many shards, free slots, tombstones and pages
/// surround them.
const EMPTY_STEPS_MAX: usize = 128;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ScanKind {
    Scan,
    ClusterScan,
    /// KEYS, with the maximum size of its reply in bytes.
    Keys(usize),
}

/// One request that lists keys.
#[derive(Debug)]
pub struct ScanCommand {
    kind: ScanKind,
    pattern: Pattern,
    type_filter: Option<&'static str>,
    slot: Option<Slot>,
    /// The next token, or `None` at the end of the keyspace.
    next: Option<Token>,
    /// The number of keys that may still be examined.
    budget: usize,
    empty_step_count: usize,
    /// The minimum size of the next step, which grows while steps find nothing.
    step_slots_min: usize,
    key_count: usize,
    key_bytes: usize,
    /// The keys so far, encoded in RESP. There is always at least one chunk.
    chunks: Vec<Vec<u8>>,
}

/// A step for the driver to execute.
#[derive(Debug)]
pub struct StepRequest {
    /// The first token.
    pub from: Token,
    /// The approximate number of index slots to examine.
    pub budget: usize,
    /// The pattern with which every key of the database must be compared.
    pub pattern: Pattern,
}

impl ScanCommand {
    /// Parses one of these requests, whose arity has already been checked:
    ///
    /// - `KEYS pattern`, which fails if its reply exceeds `reply_bytes_max`
    /// - `SCAN cursor [MATCH pattern] [COUNT n] [TYPE type]`
    /// - `CLUSTERSCAN cursor [MATCH pattern] [COUNT n] [TYPE type] [SLOT slot]`, as in Valkey 9.1.
    ///   The cursor has the form `0-{TAG}-POSITION`. Clients send it to the master of its hash tag,
    ///   but any node accepts it.
    pub fn parse(args: &[impl AsRef<[u8]>], reply_bytes_max: usize) -> Result<Self, Failure> {
        let (name, first) = (args[0].as_ref(), args[1].as_ref());
        let mut scan = Self {
            kind: ScanKind::Scan,
            pattern: Pattern::new(b"*"),
            type_filter: None,
            slot: None,
            next: Some(Token::MIN),
            budget: DEFAULT_COUNT,
            empty_step_count: 0,
            step_slots_min: 1,
            key_count: 0,
            key_bytes: 0,
            chunks: vec![Vec::new()],
        };
        if is_keyword(name, "KEYS") {
            scan.kind = ScanKind::Keys(reply_bytes_max);
            scan.budget = usize::MAX;
            scan.pattern = Pattern::new(first);
        } else if is_keyword(name, "SCAN") {
            let cursor = std::str::from_utf8(first).ok().and_then(|it| it.parse().ok());
            let cursor: Cursor = cursor.ok_or_else(|| Failure::text("ERR invalid cursor"))?;
            scan.next = cursor.token();
            scan.parse_options(&args[2..])?;
        } else {
            scan.kind = ScanKind::ClusterScan;
            scan.parse_options(&args[2..])?;
            let start = match first {
                b"0" => scan.slot.map_or(Token::MIN, Slot::first),
                _ => parse_cluster_cursor(first)
                    .ok_or_else(|| Failure::text("ERR Invalid cursor"))?,
            };
            if scan.slot.is_some_and(|slot| slot != start.slot()) {
                return Err(Failure::text("ERR Cursor slot mismatch with SLOT argument"));
            }
            scan.next = Some(start);
        }
        Ok(scan)
    }

    fn parse_options(&mut self, args: &[impl AsRef<[u8]>]) -> Result<(), Failure> {
        for pair in args.chunks(2) {
            let [arg, value] = pair else { return Err(Failure::Syntax) };
            let (arg, value) = (arg.as_ref(), value.as_ref());
            if is_keyword(arg, "COUNT") {
                let count = usize::try_from(integer(value)?).ok().filter(|count| *count > 0);
                self.budget = count.ok_or(Failure::Syntax)?;
            } else if is_keyword(arg, "MATCH") {
                self.pattern = Pattern::new(value);
            } else if is_keyword(arg, "TYPE") {
                self.type_filter = Some(parse_type(value)?);
            } else if is_keyword(arg, "SLOT") && self.kind == ScanKind::ClusterScan {
                let slot = integer(value).ok().and_then(|it| Slot::new(it.try_into().ok()?));
                let slot = slot.ok_or_else(|| Failure::text("ERR Invalid or out of range slot"))?;
                if self.slot.replace(slot).is_some() {
                    return Err(Failure::text("ERR SLOT option can only be specified once"));
                }
            } else {
                return Err(Failure::Syntax);
            }
        }
        Ok(())
    }

    /// Returns the only slot whose keys the driver may pass to [`ScanCommand::on_step`], if any.
    pub const fn slot_filter(&self) -> Option<Slot> {
        self.slot
    }

    /// Returns the type by which the driver must filter the keys of each step.
    pub fn type_filter(&self) -> Option<&'static str> {
        self.type_filter
    }

    /// Returns true for CLUSTERSCAN, which covers all keys regardless of the connection's scope.
    pub fn ignores_scope(&self) -> bool {
        self.kind == ScanKind::ClusterScan
    }

    /// Returns true if the request scans to the end, so that its driver may read ahead.
    pub const fn is_exhaustive(&self) -> bool {
        matches!(self.kind, ScanKind::Keys(_))
    }

    /// Returns the next step, or `None` if the reply is complete. `first_in_scope` returns the
    /// first token in the connection's scope at or after a given token.
    pub fn poll_step(
        &mut self,
        first_in_scope: impl FnOnce(Token) -> Option<Token>,
    ) -> Option<StepRequest> {
        let is_in_slot = |token: &Token| self.slot.is_none_or(|slot| slot == token.slot());
        self.next = self.next.and_then(first_in_scope).filter(is_in_slot);
        let from = self.next?;
        let is_full = self.key_bytes >= SCAN_BYTES_MAX || self.empty_step_count >= EMPTY_STEPS_MAX;
        let is_full = is_full && !matches!(self.kind, ScanKind::Keys(_));
        // A request may end only at a position that a cursor can represent.
        if (self.budget == 0 || is_full) && Cursor::before(from).is_some() {
            return None;
        }
        self.pattern.steps_left.store(MATCH_STEPS_MAX, Ordering::Relaxed);
        let budget = self.budget.clamp(self.step_slots_min, STEP_INDEX_SLOTS);
        Some(StepRequest { from, budget, pattern: self.pattern.clone() })
    }

    /// Adds the matching keys of a step. Fails if matching the pattern took too long, or if the reply
    /// to KEYS is too large.
    pub fn on_step(&mut self, (keys, next): ScanStep<Token>) -> Result<(), Failure> {
        if self.pattern.steps_left.load(Ordering::Relaxed) == 0 {
            return Err(Failure::limit("matching the keys against this pattern takes too long"));
        }
        self.next = next;
        let examined_count = self.pattern.examined_count.swap(0, Ordering::Relaxed);
        self.budget = self.budget.saturating_sub(examined_count);
        // A large `COUNT` pays for its empty steps first.
        if examined_count == 0 && self.budget > STEP_INDEX_SLOTS * EMPTY_STEPS_MAX {
            self.budget -= STEP_INDEX_SLOTS;
        } else if examined_count == 0 {
            self.empty_step_count += 1;
        }
        self.step_slots_min =
            if examined_count > 0 { 1 } else { STEP_INDEX_SLOTS.min(4 * self.step_slots_min) };
        self.key_bytes += keys.iter().map(|key| KEY_OVERHEAD_BYTES + key.len()).sum::<usize>();
        if matches!(self.kind, ScanKind::Keys(bytes_max) if self.key_bytes > bytes_max) {
            return Err(Failure::limit("more keys than output_limit allows: use SCAN"));
        }
        let chunk = self.chunks.last_mut().expect("there is at least one chunk");
        for key in keys {
            // Bulk strings and arrays are the same in both protocols.
            Reply::new(chunk, Protocol::Resp2).bulk(name_of(&key));
            self.key_count += 1;
        }
        if chunk.len() >= CHUNK_BYTES {
            self.chunks.push(Vec::new());
        }
        Ok(())
    }

    /// Returns the reply as a list of chunks.
    pub fn into_reply(mut self) -> Vec<Vec<u8>> {
        // The key count comes first in the reply but is known only at the end.
        let mut header = Vec::new();
        let mut reply = Reply::new(&mut header, Protocol::Resp2);
        if !matches!(self.kind, ScanKind::Keys(_)) {
            let cursor = self.next.and_then(|token| Some((token.slot(), Cursor::before(token)?)));
            let cursor = match cursor {
                None => "0".to_owned(),
                Some((_, cursor)) if self.kind == ScanKind::Scan => cursor.to_string(),
                Some((slot, cursor)) => {
                    format!("0-{{{}}}-{cursor}", SLOT_TAGS[usize::from(slot.number())])
                }
            };
            reply.array(2);
            reply.bulk(cursor.as_bytes());
        }
        reply.array(self.key_count);
        self.chunks[0].splice(..0, header);
        self.chunks
    }
}

/// The pattern of a request, with its remaining budget for the current step.
#[derive(Clone, Debug)]
pub struct Pattern {
    /// `None` matches all keys.
    text: Option<Arc<[u8]>>,
    steps_left: Arc<AtomicU64>,
    /// The number of keys that the current step has compared with it.
    examined_count: Arc<AtomicUsize>,
}

impl Pattern {
    fn new(text: &[u8]) -> Self {
        Self {
            text: (text != b"*").then(|| text.into()),
            steps_left: Arc::default(),
            examined_count: Arc::default(),
        }
    }

    /// Returns true if the name of `key` matches. None does once the budget is exhausted.
    pub fn matches(&self, key: &[u8]) -> bool {
        self.examined_count.fetch_add(1, Ordering::Relaxed);
        let Some(text) = &self.text else { return true };
        // Only one core uses the pattern at a time.
        let mut remaining = self.steps_left.load(Ordering::Relaxed);
        let is_match = glob::matches_within(text, name_of(key), &mut remaining);
        self.steps_left.store(is_match.map_or(0, |_| remaining), Ordering::Relaxed);
        is_match == Some(true)
    }
}

/// For each slot, a number whose digits are a hash tag of that slot.
static SLOT_TAGS: LazyLock<Vec<u32>> = LazyLock::new(|| {
    let mut tags = vec![0; Slot::all().count()];
    let (mut remaining, mut number) = (tags.len(), 0_u32);
    while remaining > 0 {
        number += 1;
        let slot = ClientSlot::for_key(itoa::Buffer::new().format(number).as_bytes());
        let tag = &mut tags[usize::from(slot.number())];
        if *tag == 0 {
            remaining -= 1;
        }
        *tag = number;
    }
    tags
});

/// Parses the argument of `TYPE`.
fn parse_type(arg: &[u8]) -> Result<&'static str, Failure> {
    let name = Kind::ALL.map(Kind::name).into_iter().find(|it| is_keyword(arg, it));
    name.ok_or_else(|| Failure::text(format!("ERR unknown type name '{}'", text(arg))))
}

/// Returns the first token after a CLUSTERSCAN cursor.
fn parse_cluster_cursor(cursor: &[u8]) -> Option<Token> {
    let (_, position) = std::str::from_utf8(cursor).ok()?.strip_prefix("0-{")?.split_once("}-")?;
    // The tag was chosen so that clients route the cursor to the slot in which the scan continues.
    let slot = Slot::new(ClientSlot::for_key(cursor).number())?;
    Some(position.parse::<Cursor>().ok()?.token()?.max(slot.first()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scan_ends_only_at_a_cursor_position() {
        let mut scan = ScanCommand::parse(&["SCAN", "0", "COUNT", "1"], 0).unwrap();
        for next in [Token(1), Token(1 << 18)] {
            let step = scan.poll_step(Some).unwrap();
            assert!(step.budget == 1 && step.pattern.matches(b"k"));
            scan.on_step((vec![b"k".to_vec()], Some(next))).unwrap();
        }
        assert!(scan.poll_step(Some).is_none());
        assert_eq!(scan.into_reply().concat(), b"*2\r\n$1\r\n1\r\n*2\r\n$1\r\nk\r\n$1\r\nk\r\n");
    }
}
