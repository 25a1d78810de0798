//! SCAN, CLUSTERSCAN and KEYS: which steps a request takes, and its reply.
//!
//! A [`Listing`] is a leaf. Its driver repeats [`Listing::poll_step`], takes that step on a core or in the cluster, and
//! hands the result to [`Listing::on_step`].

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

use gridkv_cluster::{Slot, Token, ValueType};

use super::{Cursor, STEP_SLOTS, WalkStep};
use crate::commands::failure::Failure;
use crate::commands::{integer, is_word, text};
use crate::glob;
use crate::resp::{Protocol, Reply};

/// Bytes that a key takes in a reply, besides its own.
const KEY_OVERHEAD_BYTES: usize = 16;

/// A call of SCAN returns no more keys once it has this many bytes of them, whatever its COUNT.
const SCAN_BYTES: usize = 1 << 20;

/// Size in bytes of the pieces into which keys are written, so that no step copies or frees all of them.
const PIECE_BYTES: usize = 256 << 10;

/// Steps that a pattern may take for the keys of one step of a walk: some milliseconds. Patterns that are not made to
/// take long need less than a hundredth.
const MATCH_STEPS_MAX: u64 = 5_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Scan,
    ClusterScan,
    /// With the largest size of its reply, in bytes.
    Keys(usize),
}

/// One request that lists keys.
#[derive(Debug)]
pub struct Listing {
    kind: Kind,
    pattern: Pattern,
    /// `Some(None)` for a type of Redis that no value has here.
    wanted_type: Option<Option<ValueType>>,
    slot: Option<Slot>,
    /// `None` at the end of all keys.
    next: Option<Token>,
    /// Slots of an index that it may still look at.
    budget: usize,
    key_count: usize,
    key_bytes: usize,
    /// The keys so far, in RESP; never empty.
    pieces: Vec<Vec<u8>>,
}

/// A step for the driver to take.
#[derive(Debug)]
pub struct NextStep {
    /// The first token.
    pub from: Token,
    /// About so many slots of an index.
    pub budget: usize,
    /// Only keys that match are wanted.
    pub pattern: Pattern,
}

impl Listing {
    /// Parses one of these requests, whose number of words has been checked:
    ///
    /// - `KEYS pattern`, which fails beyond `reply_bytes_max`
    /// - `SCAN cursor [MATCH pattern] [COUNT n] [TYPE type]`
    /// - `CLUSTERSCAN cursor [MATCH pattern] [COUNT n] [TYPE type] [SLOT slot]`, as in Valkey 9.1. A cursor reads
    ///   `0-{TAG}-POSITION`. Clients send it to the master of its hash tag, though any node takes it.
    ///
    /// # Errors
    ///
    /// Those of Redis for a wrong cursor or option.
    pub fn parse(words: &[impl AsRef<[u8]>], reply_bytes_max: usize) -> Result<Self, Failure> {
        let (name, first) = (words[0].as_ref(), words[1].as_ref());
        let mut listing = Self {
            kind: Kind::Scan,
            pattern: Pattern::new(b"*"),
            wanted_type: None,
            slot: None,
            next: Some(Token::MIN),
            budget: 10,
            key_count: 0,
            key_bytes: 0,
            pieces: vec![Vec::new()],
        };
        if is_word(name, "KEYS") {
            (listing.kind, listing.budget) = (Kind::Keys(reply_bytes_max), usize::MAX);
            listing.pattern = Pattern::new(first);
        } else if is_word(name, "SCAN") {
            let cursor = std::str::from_utf8(first).ok().and_then(|it| it.parse().ok());
            let cursor: Cursor = cursor.ok_or_else(|| Failure::text("ERR invalid cursor"))?;
            listing.next = cursor.token();
            listing.parse_options(&words[2..])?;
        } else {
            listing.kind = Kind::ClusterScan;
            listing.parse_options(&words[2..])?;
            let begin = match first {
                b"0" => listing.slot.map_or(Token::MIN, Slot::first),
                _ => position_of(first).ok_or_else(|| Failure::text("ERR Invalid cursor"))?,
            };
            if listing.slot.is_some_and(|slot| slot != begin.slot()) {
                return Err(Failure::text("ERR Cursor slot mismatch with SLOT argument"));
            }
            listing.next = Some(begin);
        }
        Ok(listing)
    }

    fn parse_options(&mut self, words: &[impl AsRef<[u8]>]) -> Result<(), Failure> {
        for pair in words.chunks(2) {
            let [word, value] = pair else { return Err(Failure::Syntax) };
            let (word, value) = (word.as_ref(), value.as_ref());
            if is_word(word, "COUNT") {
                let count = usize::try_from(integer(value)?).ok().filter(|count| *count > 0);
                self.budget = count.ok_or(Failure::Syntax)?;
            } else if is_word(word, "MATCH") {
                self.pattern = Pattern::new(value);
            } else if is_word(word, "TYPE") {
                self.wanted_type = Some(parse_type(value)?);
            } else if is_word(word, "SLOT") && self.kind == Kind::ClusterScan {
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

    /// The type to which the driver has to narrow the keys of each step.
    pub fn wanted_type(&self) -> Option<ValueType> {
        self.wanted_type.flatten()
    }

    /// True for CLUSTERSCAN: it covers all keys, whichever slots a connection sees.
    pub fn ignores_scope(&self) -> bool {
        self.kind == Kind::ClusterScan
    }

    /// The next step; `None` when the reply is complete. `enter` returns the first token from a given one on that the
    /// connection sees.
    pub fn poll_step(&mut self, enter: impl FnOnce(Token) -> Option<Token>) -> Option<NextStep> {
        let is_asked = |token: &Token| self.slot.is_none_or(|slot| slot == token.slot());
        self.next = self.next.and_then(enter).filter(is_asked);
        let from = self.next?;
        let is_full = self.key_bytes >= SCAN_BYTES && !matches!(self.kind, Kind::Keys(_));
        // A request ends only where a cursor can stand.
        if (self.budget == 0 || is_full) && Cursor::before(from).is_some() {
            return None;
        }
        self.pattern.steps_left.store(MATCH_STEPS_MAX, Ordering::Relaxed);
        Some(NextStep {
            from,
            budget: self.budget.clamp(1, STEP_SLOTS),
            pattern: self.pattern.clone(),
        })
    }

    /// Takes the matching keys of a step, which has taken `cost` of its budget.
    ///
    /// # Errors
    ///
    /// When the pattern has taken too long, or the reply to KEYS is too large.
    pub fn on_step(&mut self, (keys, next): WalkStep<Token>, cost: usize) -> Result<(), Failure> {
        if self.pattern.steps_left.load(Ordering::Relaxed) == 0 {
            return Err(Failure::text("ERR it takes too long to compare keys with this pattern"));
        }
        (self.next, self.budget) = (next, self.budget.saturating_sub(cost));
        self.key_bytes += keys.iter().map(|key| KEY_OVERHEAD_BYTES + key.len()).sum::<usize>();
        if matches!(self.kind, Kind::Keys(bytes_max) if self.key_bytes > bytes_max) {
            return Err(Failure::text("ERR more keys than output_limit allows: use SCAN"));
        }
        let piece = self.pieces.last_mut().expect("a listing has a piece");
        for key in keys {
            if self.wanted_type != Some(None) && self.slot.is_none_or(|slot| slot == Slot::of(&key))
            {
                // Bulk strings and arrays are the same in both protocols.
                Reply::new(piece, Protocol::Resp2).bulk(&key);
                self.key_count += 1;
            }
        }
        if piece.len() >= PIECE_BYTES {
            self.pieces.push(Vec::new());
        }
        Ok(())
    }

    /// The reply, piece after piece.
    pub fn into_reply(mut self) -> Vec<Vec<u8>> {
        // The number of keys comes first in the reply, and is known last.
        let mut head = Vec::new();
        let mut reply = Reply::new(&mut head, Protocol::Resp2);
        if !matches!(self.kind, Kind::Keys(_)) {
            let cursor = self.next.and_then(|token| Some((token.slot(), Cursor::before(token)?)));
            let cursor = match cursor {
                None => "0".to_owned(),
                Some((_, cursor)) if self.kind == Kind::Scan => cursor.to_string(),
                Some((slot, cursor)) => {
                    format!("0-{{{}}}-{cursor}", TAGS[usize::from(slot.number())])
                }
            };
            reply.array(2);
            reply.bulk(cursor.as_bytes());
        }
        reply.array(self.key_count);
        self.pieces[0].splice(..0, head);
        self.pieces
    }
}

/// The pattern of a request, with the work that it may still take in the present step.
#[derive(Clone, Debug)]
pub struct Pattern {
    /// `None` for all keys.
    text: Option<Arc<[u8]>>,
    steps_left: Arc<AtomicU64>,
}

impl Pattern {
    fn new(text: &[u8]) -> Self {
        Self { text: (text != b"*").then(|| text.into()), steps_left: Arc::default() }
    }

    /// Whether a key matches. None does once the pattern has taken too long.
    pub fn matches(&self, key: &[u8]) -> bool {
        let Some(text) = &self.text else { return true };
        // Only one core uses it at a time.
        let mut left = self.steps_left.load(Ordering::Relaxed);
        let found = glob::matches_within(text, key, &mut left);
        self.steps_left.store(found.map_or(0, |_| left), Ordering::Relaxed);
        found == Some(true)
    }
}

/// For each slot, a number whose digits are a hash tag of that slot.
static TAGS: LazyLock<Vec<u32>> = LazyLock::new(|| {
    let mut tags = vec![0; Slot::all().count()];
    let (mut left, mut number) = (tags.len(), 0_u32);
    while left > 0 {
        number += 1;
        let tag = &mut tags
            [usize::from(Slot::of(itoa::Buffer::new().format(number).as_bytes()).number())];
        left -= usize::from(*tag == 0);
        *tag = number;
    }
    tags
});

fn parse_type(word: &[u8]) -> Result<Option<ValueType>, Failure> {
    let known =
        [ValueType::String, ValueType::Hash].into_iter().find(|it| is_word(word, it.name()));
    if known.is_none() && !["list", "set", "zset", "stream"].iter().any(|it| is_word(word, it)) {
        return Err(Failure::text(format!("ERR unknown type name '{}'", text(word))));
    }
    Ok(known)
}

/// The first token after a cursor of CLUSTERSCAN.
fn position_of(cursor: &[u8]) -> Option<Token> {
    let (_, position) = std::str::from_utf8(cursor).ok()?.strip_prefix("0-{")?.split_once("}-")?;
    Some(position.parse::<Cursor>().ok()?.token()?.max(Slot::of(cursor).first()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scan_ends_only_where_a_cursor_stands() {
        let mut scan = Listing::parse(&["SCAN", "0", "COUNT", "1"], 0).unwrap();
        for next in [Token(1), Token(1 << 11)] {
            assert_eq!(scan.poll_step(Some).unwrap().budget, 1);
            scan.on_step((vec![b"k".to_vec()], Some(next)), 1).unwrap();
        }
        assert!(scan.poll_step(Some).is_none());
        assert_eq!(scan.into_reply().concat(), b"*2\r\n$1\r\n1\r\n*2\r\n$1\r\nk\r\n$1\r\nk\r\n");
    }
}
