//! A block whose keys belong to several cores.
//!
//! ```text
//!   claim and read, core by core -> run on the records -> write, all cores at once -> give back
//! ```
//!
//! While a key is claimed, other requests for it wait, as behind a read from disk. Cores are asked in order, and
//! each grants claims in the order in which they came, so that no two blocks wait for each other. No client sees
//! the keys before all of them are written. Without such blocks, all this costs nothing.
//!
//! If one core refuses its writes and another has accepted them (because a disk is full, say), the client is
//! told that only a part was written.

use std::borrow::Borrow;
use std::collections::BTreeMap;

use gridkv_cluster::{Token, Version};
use gridkv_core::resp::Protocol;

use super::steps::{in_steps, run_on_found};
use crate::core::block::{Block, Watch};
use crate::core::commands::failure::Failure;
use crate::core::error::Error;
use crate::core::job::{Answer, Tokens, repeatable};
use crate::core::shard::overlay::{Found, PART_COST, WRITE_COST, Written};
use crate::core::shard::{Key, Versioned};
use crate::core::shards::Shards;
use crate::handle::Handle;
use crate::node::Node;
use crate::runtime::Runtime;
use crate::runtime::claims::{Claimed, Claims};
use crate::runtime::mailbox::Message;

pub(crate) type Keys = Vec<(Token, Vec<u8>)>;

/// Largest total length of the values that a block may use, in bytes: they are copied.
const VALUE_BYTES_MAX: usize = 1 << 30;

/// The keys of a block, and the watched keys, without duplicates, by the core that owns them.
pub(super) fn keys_by_core(node: &Node, block: &Block, watches: &[Watch]) -> BTreeMap<usize, Keys> {
    let mut by_core: BTreeMap<usize, Keys> = BTreeMap::new();
    let mut keys = block.keys();
    keys.extend(watches.iter().map(|watch| watch.key.as_slice()));
    keys.sort_unstable();
    keys.dedup();
    for key in keys {
        let token = node.token_keys.current().token(key);
        by_core.entry(node.layout.core_of(token)).or_default().push((token, key.to_vec()));
    }
    by_core
}

/// The keys with their records, in the same order.
pub(super) fn with_keys(keys: Keys, found: Vec<Option<Versioned>>) -> impl Iterator<Item = Found> {
    let with_key = |((token, key), record)| Found { key, token, record };
    keys.into_iter().zip(found).map(with_key)
}

/// Whether the watched keys are unchanged, according to the records that were found.
pub(super) fn are_as_they_were(found: &[Found], watches: &[Watch]) -> bool {
    let version = |it: &Found| it.record.as_ref().map(|record| record.version);
    let versions: BTreeMap<&[u8], Option<Version>> =
        found.iter().map(|it| (&it.key[..], version(it))).collect();
    watches.iter().all(|watch| versions[&watch.key[..]] == watch.version)
}

/// Runs a block, on core `home`. `None` if a watched key has changed.
pub(crate) async fn run(
    (handle, home): (&Handle, usize),
    block: Block,
    watches: &[Watch],
    protocol: Protocol,
) -> Result<Option<Vec<u8>>, Failure> {
    let by_core = keys_by_core(handle.node(), &block, watches);
    let first = *by_core.keys().next().expect("it has keys on several cores");
    let mut claims = Claims::new(handle.node());
    let mut found = Vec::new();
    for (core, keys) in by_core {
        found.extend(claim(&mut claims, (handle, home), core, keys).await?);
        if found.iter().map(value_bytes).sum::<usize>() > VALUE_BYTES_MAX {
            let text = "the values of a transaction on several cores have at most";
            return Err(Failure::text(format!("ERR {text} {VALUE_BYTES_MAX} bytes")));
        }
    }
    if !are_as_they_were(&found, watches) {
        claims.give_back().await;
        return Ok(None);
    }
    let (reply, written) = run_on_found(handle, first, block, found, protocol).await?;
    let result = write(handle, written, false).await;
    claims.give_back().await;
    result.map(|()| Some(reply))
}

fn value_bytes(found: &Found) -> usize {
    found.record.as_ref().map_or(0, |record| record.value.len())
}

/// Writes to all cores. `is_begun` says whether a part of the block was written before.
///
/// Where no crash could divide them, many writes are made in several steps, as all keys are claimed.
pub(super) async fn write(
    handle: &Handle,
    mut written: Vec<Written>,
    mut is_begun: bool,
) -> Result<(), Failure> {
    let is_divisible = !handle.node().config.is_on_disk();
    while !written.is_empty() {
        let mut cost = 0;
        let mut fits = |it: &Written| {
            cost += WRITE_COST + it.value.as_ref().map_or(0, Vec::len);
            cost < PART_COST
        };
        let count = written.iter().position(|it| !fits(it)).filter(|_| is_divisible);
        let rest = count.map_or_else(Vec::new, |count| written.split_off(count.max(1)));
        write_at_once(handle, written, is_begun).await?;
        (written, is_begun) = (rest, true);
    }
    Ok(())
}

async fn write_at_once(
    handle: &Handle,
    written: Vec<Written>,
    is_begun: bool,
) -> Result<(), Failure> {
    let mut by_core: BTreeMap<usize, Vec<Written>> = BTreeMap::new();
    for written in written {
        let core = handle.node().layout.core_of(written.token);
        by_core.entry(core).or_default().push(written);
    }
    let mut answers: Vec<Answer<()>> = Vec::with_capacity(by_core.len());
    let (mut is_begun, mut refused) = (is_begun, None);
    for (core, written) in by_core {
        let work = move |shards: &mut Shards| shards.in_block(|shards| write_on(shards, &written));
        // No tokens: they are claimed by this block.
        let (job, answer) = repeatable(Tokens::new(), work);
        match handle.post(core, Message::Job(job)).await {
            Ok(()) => answers.push(answer),
            Err(error) => refused = Some(error),
        }
    }
    for answer in answers {
        match answer.await.map_err(|_| Error::Interrupted).and_then(|result| result) {
            Ok(()) => is_begun = true,
            Err(error) => refused = Some(error),
        }
    }
    match refused {
        None => Ok(()),
        Some(error) if is_begun => Err(partly(&error)),
        Some(error) => Err(error.into()),
    }
}

/// The error for a block that one core has written, and another has not.
pub(super) fn partly(error: &Error) -> Failure {
    Failure::text(format!("UNKNOWN only a part was written: {error}"))
}

/// Writes the keys of one core.
pub(super) fn write_on(shards: &mut Shards, written: &[Written]) -> Result<(), Error> {
    for Written { key, token, value, expires_at } in written {
        let key = Key { bytes: key, token: *token };
        let shard = shards.of(*token);
        match value {
            Some(value) => shard.write(key, value, *expires_at)?,
            None => shard.remove(key)?,
        };
    }
    Ok(())
}

/// The records of keys, if the turn can take the work.
///
/// # Errors
///
/// [`Error::Busy`] if it cannot, or if a record is on disk.
pub(super) fn find(shards: &mut Shards, keys: &Keys) -> Result<Vec<Option<Versioned>>, Error> {
    let mut reading = Reading { keys, found: Vec::new() };
    reading.go_on(shards)?;
    if reading.found.len() < keys.len() { Err(Error::Busy) } else { Ok(reading.found) }
}

/// The keys of a core, and the records of the first of them.
pub(super) struct Reading<K> {
    pub(super) keys: K,
    pub(super) found: Vec<Option<Versioned>>,
}

impl<K: Borrow<Keys>> Reading<K> {
    /// Reads at least one further record, and as many as the turn can take.
    pub(super) fn go_on(&mut self, shards: &mut Shards) -> Result<(), Error> {
        let mut must_wait = false;
        for (token, key) in &self.keys.borrow()[self.found.len()..] {
            match shards.of(*token).get_versioned(key) {
                Ok(record) if !must_wait => self.found.push(record),
                // All that is missing is read at the same time.
                Ok(_) => {}
                Err(Error::Busy) => must_wait = true,
                Err(error) => return Err(error),
            }
            if shards.are_spent() {
                break;
            }
        }
        if must_wait { Err(Error::Busy) } else { Ok(()) }
    }
}

/// Claims keys of a core, and reads them.
async fn claim(
    claims: &mut Claims,
    (handle, home): (&Handle, usize),
    core: usize,
    keys: Keys,
) -> Result<Vec<Found>, Error> {
    let mut tokens: Vec<Token> = keys.iter().map(|(token, _)| *token).collect();
    tokens.sort_unstable();
    tokens.dedup();
    let wanted = keys.clone();
    let work = move |core: &mut Runtime| {
        let claimed = core.claim(home, tokens);
        let is_held = matches!(claimed, Claimed::Held(_));
        let found = is_held.then(|| core.world.read_at_once(|it| find(it, &keys))).flatten();
        (claimed, found, keys)
    };
    let (claimed, found, keys) = handle.on_core(core, work).await?;
    claims.merge(claimed.held().await?);
    let found = match found {
        Some(found) => found,
        // They are many, or one is on disk, or not durable yet.
        None => {
            let reading = Reading { keys, found: Vec::new() };
            let step = |it: &mut Reading<Keys>, shards: &mut Shards| {
                it.go_on(shards)?;
                let bytes_of = |it: &Option<Versioned>| it.as_ref().map_or(0, |it| it.value.len());
                let bytes: usize = it.found.iter().map(bytes_of).sum();
                let is_over = it.found.len() == it.keys.len() || bytes > VALUE_BYTES_MAX;
                Ok(is_over.then_some(()))
            };
            in_steps(handle, core, reading, step).await?.0.found
        }
    };
    Ok(with_keys(wanted, found).collect())
}
