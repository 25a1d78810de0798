//! Commands over all keys: SCAN, CLUSTERSCAN, KEYS, RANDOMKEY, DBSIZE, FLUSHDB, FLUSHALL.
//!
//! A [`Cursor`] of SCAN stands for a token. The walk goes on from it in token order, after any writes on
//! any core. A key that exists from the first call to the last is returned exactly once. If keys have
//! copies on several nodes, the walk covers those of the connection's [scope](super::scope).

use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Instant;

use gridkv_cluster::{ShardRange, Slot, Token};
use gridkv_core::commands::failure::Failure;
use gridkv_core::commands::strings::len_integer;
use gridkv_core::commands::{integer, is_word};
use gridkv_core::error::Error;
use gridkv_core::glob;
use gridkv_core::resp::Reply;
use gridkv_core::shards::Shards;
use gridkv_core::walk::Cursor;

use super::TaskCall;
use super::scope::{Presence, leaders_of};
use crate::cluster::redis_view::Leaders;
use crate::handle::Handle;
use crate::walk::{STEP_SLOTS, replicated, step_own};

type Task = Pin<Box<dyn Future<Output = Result<(), Failure>>>>;

/// Bytes that a key takes in a reply, besides its own.
const KEY_OVERHEAD_BYTES: usize = 16;

/// A call of SCAN returns no more keys once it has this many bytes of them, whatever its COUNT.
const SCAN_BYTES: usize = 1 << 20;

/// Size in bytes of the pieces into which keys are written, so that no step copies or frees all of
/// them.
const PIECE_BYTES: usize = 256 << 10;

/// A walk in the scope of a connection: over all keys, or over those in slots that this node leads.
struct Walk {
    leaders: Option<Leaders>,
    /// A walk ends when its client is gone.
    client: Presence,
}

/// The result of one step of a walk.
struct Step {
    keys: Vec<Vec<u8>>,
    /// The position from which to go on; `None` at the end of all shards.
    next: Option<Token>,
    /// The part of the budget that it took.
    cost: usize,
}

impl Walk {
    async fn new(call: &TaskCall) -> Result<Self, Failure> {
        Ok(Self { leaders: leaders_of(call).await?, client: call.client.presence.clone() })
    }

    /// The first token from `from` on that is in the scope.
    fn enter(&self, from: Token) -> Option<Token> {
        self.leaders.as_ref().map_or(Some(from), |leaders| leaders.next_own(from))
    }

    /// Walks one step from `from` on.
    async fn step(
        &self,
        handle: &Handle,
        from: Token,
        budget: usize,
        pattern: Option<&[u8]>,
    ) -> Result<Step, Failure> {
        if self.client.is_over(Instant::now()) {
            return Err(Failure::text("ERR the client has closed its connection"));
        }
        let wanted = Wanted::new(pattern);
        if !handle.is_replicated() {
            let within = wanted.clone();
            let is_wanted = move |key: &[u8]| within.has(key);
            let (keys, next) = step_own(handle, from, budget, is_wanted).await?;
            wanted.check()?;
            return Ok(Step { keys, next, cost: budget });
        }
        let (mut keys, next) =
            replicated::step(handle, from, budget, self.leaders.as_ref()).await?;
        // The step ends where other nodes lead the slots, which may be soon.
        let cost = keys.len().clamp(1, budget);
        keys.retain(|key| wanted.has(key));
        wanted.check()?;
        Ok(Step { keys, next: next.and_then(|token| self.enter(token)), cost })
    }
}

/// Steps that a pattern may take for the keys of one step of a walk: some milliseconds. Patterns that are not made to
/// take long need less than a hundredth.
const MATCH_STEPS_MAX: u64 = 5_000_000;

/// The keys that a client asks for in one step of a walk.
#[derive(Clone)]
struct Wanted {
    /// `None` for all keys.
    pattern: Option<Arc<[u8]>>,
    steps_left: Arc<AtomicU64>,
}

impl Wanted {
    fn new(pattern: Option<&[u8]>) -> Self {
        Self { pattern: pattern.map(Arc::from), steps_left: Arc::new(MATCH_STEPS_MAX.into()) }
    }

    fn has(&self, key: &[u8]) -> bool {
        let Some(pattern) = &self.pattern else { return true };
        // Only one core uses it at a time.
        let mut left = self.steps_left.load(Ordering::Relaxed);
        let found = glob::matches_within(pattern, key, &mut left);
        self.steps_left.store(found.map_or(0, |_| left), Ordering::Relaxed);
        found == Some(true)
    }

    /// Whether the steps have sufficed.
    fn check(&self) -> Result<(), Failure> {
        if self.steps_left.load(Ordering::Relaxed) > 0 {
            return Ok(());
        }
        Err(Failure::text("ERR it takes too long to compare keys with this pattern"))
    }
}

/// The options of SCAN and CLUSTERSCAN.
struct Scan<'a> {
    budget: usize,
    pattern: Option<&'a [u8]>,
    wants_strings: bool,
    slot: Option<Slot>,
}

impl<'a> Scan<'a> {
    fn parse(arguments: &'a [Vec<u8>]) -> Result<Self, Failure> {
        let mut scan = Self { budget: 10, pattern: None, wants_strings: true, slot: None };
        for pair in arguments[2..].chunks(2) {
            let [word, value] = pair else { return Err(Failure::Syntax) };
            if is_word(word, "COUNT") {
                let count = usize::try_from(integer(value)?).ok().filter(|count| *count > 0);
                scan.budget = count.ok_or(Failure::Syntax)?;
            } else if is_word(word, "MATCH") {
                scan.pattern = (value != b"*").then_some(value.as_slice());
            } else if is_word(word, "TYPE") {
                scan.wants_strings = is_word(value, "string");
            } else if is_word(word, "SLOT") && is_word(&arguments[0], "CLUSTERSCAN") {
                let slot = integer(value).ok().and_then(|it| Slot::new(it.try_into().ok()?));
                let slot = slot.ok_or_else(|| Failure::text("ERR Invalid or out of range slot"))?;
                if scan.slot.replace(slot).is_some() {
                    return Err(Failure::text("ERR SLOT option can only be specified once"));
                }
            } else {
                return Err(Failure::Syntax);
            }
        }
        Ok(scan)
    }

    /// Replies with the keys from `begin` on, and with the next cursor as `show` writes it.
    async fn reply(
        &self,
        call: &TaskCall,
        walk: &Walk,
        begin: Option<Token>,
        show: fn(Slot, Cursor) -> String,
    ) -> Result<(), Failure> {
        let is_asked = |slot: Slot| self.slot.is_none_or(|it| it == slot);
        let mut next = begin.and_then(|token| walk.enter(token));
        let (mut budget, mut keys, mut bytes) = (self.budget, Vec::new(), 0);
        while let Some(from) = next
            && (budget > 0 && bytes < SCAN_BYTES || Cursor::before(from).is_none())
        {
            let slots = budget.clamp(1, STEP_SLOTS);
            let step = walk.step(&call.handle, from, slots, self.pattern).await?;
            bytes += step.keys.iter().map(|key| KEY_OVERHEAD_BYTES + key.len()).sum::<usize>();
            keys.extend(step.keys);
            next = step.next.filter(|token| is_asked(token.slot()));
            budget = budget.saturating_sub(step.cost);
        }
        keys.retain(|key| self.wants_strings && self.slot.is_none_or(|it| it == Slot::of(key)));
        let cursor = next.and_then(|token| Some(show(token.slot(), Cursor::before(token)?)));
        call.reply(|reply| {
            reply.array(2);
            reply.bulk(cursor.as_deref().unwrap_or("0").as_bytes());
            write_keys(reply, &keys);
        });
        Ok(())
    }
}

/// `SCAN cursor [MATCH pattern] [COUNT n] [TYPE type]`
pub(super) fn scan(call: TaskCall) -> Task {
    Box::pin(async move {
        let cursor = std::str::from_utf8(&call.arguments[1]).ok().and_then(|it| it.parse().ok());
        let cursor: Cursor = cursor.ok_or_else(|| Failure::text("ERR invalid cursor"))?;
        let scan = Scan::parse(&call.arguments)?;
        let walk = Walk::new(&call).await?;
        scan.reply(&call, &walk, cursor.token(), |_, cursor| cursor.to_string()).await
    })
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

/// `CLUSTERSCAN cursor [MATCH pattern] [COUNT n] [TYPE type] [SLOT slot]`, as in Valkey 9.1: one walk over all keys,
/// whatever the connection's scope. A cursor reads `0-{TAG}-POSITION`. Clients send it to the master of its hash tag,
/// though any node takes it.
pub(super) fn cluster_scan(call: TaskCall) -> Task {
    Box::pin(async move {
        let scan = Scan::parse(&call.arguments)?;
        let begin = match &call.arguments[1][..] {
            b"0" => scan.slot.map_or(Token::MIN, Slot::first),
            cursor => position_of(cursor).ok_or_else(|| Failure::text("ERR Invalid cursor"))?,
        };
        if scan.slot.is_some_and(|slot| slot != begin.slot()) {
            return Err(Failure::text("ERR Cursor slot mismatch with SLOT argument"));
        }
        let walk = Walk { leaders: None, client: call.client.presence.clone() };
        let show =
            |slot: Slot, cursor| format!("0-{{{}}}-{cursor}", TAGS[usize::from(slot.number())]);
        scan.reply(&call, &walk, Some(begin), show).await
    })
}

/// The first token after a cursor of CLUSTERSCAN.
fn position_of(cursor: &[u8]) -> Option<Token> {
    let (_, position) = std::str::from_utf8(cursor).ok()?.strip_prefix("0-{")?.split_once("}-")?;
    Some(position.parse::<Cursor>().ok()?.token()?.max(Slot::of(cursor).first()))
}

/// `KEYS pattern`
pub(super) fn keys(call: TaskCall) -> Task {
    Box::pin(async move {
        let pattern = &call.arguments[1];
        let pattern = (pattern != b"*").then_some(pattern.as_slice());
        let limit = call.handle.node().config.output_limit;
        let walk = Walk::new(&call).await?;
        let (mut next, mut count, mut bytes) = (walk.enter(Token::MIN), 0, 0);
        let (mut pieces, mut piece) = (vec![Vec::new()], Vec::new());
        while let Some(from) = next {
            let Step { keys: found, next: after, .. } =
                walk.step(&call.handle, from, STEP_SLOTS, pattern).await?;
            bytes += found.iter().map(|key| KEY_OVERHEAD_BYTES + key.len()).sum::<usize>();
            if bytes > limit {
                return Err(Failure::text("ERR more keys than output_limit allows: use SCAN"));
            }
            count += found.len();
            let mut reply = Reply::new(&mut piece, call.protocol);
            found.iter().for_each(|key| reply.bulk(key));
            if piece.len() >= PIECE_BYTES {
                pieces.push(std::mem::take(&mut piece));
            }
            next = after;
        }
        // The number of keys comes first in the reply, and is known last.
        Reply::new(&mut pieces[0], call.protocol).array(count);
        call.pieces.replace(pieces);
        call.out.replace(piece);
        Ok(())
    })
}

fn write_keys(reply: &mut Reply<'_>, keys: &[Vec<u8>]) {
    reply.array(keys.len());
    for key in keys {
        reply.bulk(key);
    }
}

/// `RANDOMKEY`
pub(super) fn random_key(call: TaskCall) -> Task {
    Box::pin(async move {
        if call.handle.is_replicated() {
            let drawn = replicated::random_key(&call.handle).await?;
            call.reply(|reply| match drawn {
                Some(key) => reply.bulk(&key),
                None => reply.null(),
            });
            return Ok(());
        }
        let counts = call.handle.run_on_all(|shard| shard.stats().key_count).await?;
        let total: u64 = counts.iter().sum();
        // Shards are chosen in proportion to their numbers of keys.
        let mut at = if total == 0 { 0 } else { fastrand::u64(0..total) };
        let chosen = counts.iter().position(|key_count| {
            let is_here = at < *key_count;
            at = at.saturating_sub(*key_count);
            is_here
        });
        let Some(chosen) = chosen else {
            call.reply(|reply| reply.null());
            return Ok(());
        };
        // If all keys of a shard have expired, another one may have some.
        let mut shards = (chosen..counts.len()).chain(0..chosen);
        let drawn = loop {
            let Some(shard) = shards.next() else { break None };
            let drawn = draw(&call.handle, u16::try_from(shard).expect("a shard's number")).await?;
            if drawn.is_some() {
                break drawn;
            }
        };
        call.reply(|reply| match drawn {
            Some(key) => reply.bulk(&key),
            None => reply.null(),
        });
        Ok(())
    })
}

/// Draws a random key of one shard.
async fn draw(handle: &Handle, shard: u16) -> Result<Option<Vec<u8>>, Error> {
    let layout = handle.node().layout;
    let first = ShardRange::new(shard, layout.shard_count).first();
    let work = move |shards: &mut Shards| shards.of(first).random_key();
    handle.again_on(layout.core_of(first), work).await
}

/// `DBSIZE`
pub(super) fn db_size(call: TaskCall) -> Task {
    Box::pin(async move {
        let walk = Walk::new(&call).await?;
        let key_count = if walk.leaders.is_some() {
            led_key_count(&call.handle, walk).await?
        } else if call.handle.is_replicated() {
            replicated::key_count(&call.handle).await?
        } else {
            call.handle.stats().await?.key_count
        };
        let count = usize::try_from(key_count).unwrap_or(usize::MAX);
        call.reply(|reply| reply.integer(len_integer(count)));
        Ok(())
    })
}

/// The number of keys in slots that this node leads. A small number is counted; a larger one is
/// estimated as the node's part of all keys, so that the parts of all nodes add up.
async fn led_key_count(handle: &Handle, walk: Walk) -> Result<u64, Failure> {
    const COUNTED_MAX: u64 = 20_000;
    let all = replicated::key_count(handle).await?;
    if let Some(leaders) = walk.leaders.as_ref().filter(|_| all > COUNTED_MAX) {
        return Ok(leaders.part_of(all));
    }
    let (mut next, mut count) = (walk.enter(Token::MIN), 0);
    while let Some(from) = next {
        let step = walk.step(handle, from, STEP_SLOTS, None).await?;
        count += step.keys.len() as u64;
        next = step.next;
    }
    Ok(count)
}

/// `FLUSHDB [ASYNC | SYNC]`, `FLUSHALL [ASYNC | SYNC]`: the keys are removed at once; their memory
/// is freed in steps, so that no core stalls.
///
/// A client that knows of the cluster sends it to each master. The first one flushes all nodes; the
/// others find nothing to flush, unless a client has written meanwhile.
pub(super) fn flush(call: TaskCall) -> Task {
    Box::pin(async move {
        match &call.arguments[1..] {
            [] => {}
            [word] if is_word(word, "ASYNC") || is_word(word, "SYNC") => {}
            _ => return Err(Failure::Syntax),
        }
        if !call.handle.is_replicated() || !replicated::is_empty(&call.handle).await? {
            call.handle.clear().await?;
        }
        call.reply_ok();
        Ok(())
    })
}
