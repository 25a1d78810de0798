//! Work on one core that takes longer than a turn should: it is done in steps, and others are served in between.
//!
//! ```text
//!   claim the keys -> run some requests, and keep their writes -> ... -> write all at once -> give back
//! ```
//!
//! A step ends when the turn has taken enough work ([`Effort`](crate::core::account::Effort)), and does at least one
//! request, or one key of a request over many. A record that has to be read from disk ends a step, too, and what was
//! done before it is not done again.

use gridkv_cluster::Token;
use gridkv_core::resp::Protocol;

use super::apart::{Keys, Reading};
use crate::core::block::{Block, Progress, Watch, are_as_they_were};
use crate::core::commands::failure::Failure;
use crate::core::commands::scope::Bench;
use crate::core::error::Error;
use crate::core::job::Tokens;
use crate::core::shard::Versioned;
use crate::core::shard::overlay::{Block as Kept, Found, Written};
use crate::core::shards::Shards;
use crate::handle::Handle;
use crate::runtime::Runtime;

/// Does work on the shards of a core in steps. Each is done by `step`, which returns the result with the last one.
///
/// # Errors
///
/// The errors of `step`. After [`Error::Busy`] it is called again once what it lacks is there.
pub(super) async fn in_steps<S: Send + 'static, T: Send + 'static>(
    handle: &Handle,
    core: usize,
    mut state: S,
    step: fn(&mut S, &mut Shards) -> Result<Option<T>, Error>,
) -> Result<(S, T), Error> {
    loop {
        let mut present = Some(state);
        let work = move |shards: &mut Shards| {
            let done =
                step(present.as_mut().expect("it is there until the step has ended"), shards)?;
            Ok((present.take(), done))
        };
        let (after, done) = handle.again_on(core, Tokens::new(), work).await?;
        state = after.expect("the step has ended");
        if let Some(done) = done {
            return Ok((state, done));
        }
    }
}

/// Reads the first of some keys of a core, at least one and as many as a turn can take. Returns all keys, and the
/// records that were read.
///
/// # Errors
///
/// As [`Handle::get`].
pub(crate) async fn read_some(
    handle: &Handle,
    core: usize,
    keys: Keys,
) -> Result<(Keys, Vec<Option<Versioned>>), Error> {
    let reading = Reading { keys, found: Vec::new() };
    let step = |it: &mut Reading<Keys>, shards: &mut Shards| it.go_on(shards).map(Some);
    let (read, ()) = in_steps(handle, core, reading, step).await?;
    Ok((read.keys, read.found))
}

/// A block on the keys of one core, and what it has done so far.
struct Begun {
    block: Block,
    /// The watched keys, until they were compared.
    watches: Vec<Watch>,
    protocol: Protocol,
    progress: Progress,
    kept: Vec<Kept>,
    /// Whether all has run, and there is room for the writes.
    is_admitted: bool,
}

/// The result of an attempt to run a block in one step.
pub(crate) enum Tried {
    /// The reply; `None` if a watched key has changed.
    Done(Option<Vec<u8>>),
    /// Nothing was done: it needs several steps.
    Long(Box<(Block, Vec<Watch>)>),
}

/// Runs a block on a core in one step, if that is possible.
///
/// # Errors
///
/// When nothing of it was done.
pub(crate) async fn try_once(
    handle: &Handle,
    (core, tokens): (usize, Tokens),
    (block, watches): (Block, Vec<Watch>),
    protocol: Protocol,
) -> Result<Tried, Error> {
    let mut asked = Some(Box::new((block, watches)));
    let work = move |shards: &mut Shards| {
        let (block, watches) = &**asked.as_ref().expect("it is tried once");
        let result = shards.in_block(|shards| {
            if !are_as_they_were(shards, watches)? {
                return Ok(None);
            }
            block.run(Bench::core(shards), protocol).map(Some)
        });
        if result != Err(Error::Busy) {
            return result.map(Tried::Done);
        }
        shards.forget_waits();
        shards.take_holds();
        Ok(Tried::Long(asked.take().expect("it is tried once")))
    };
    handle.again_on(core, tokens, work).await
}

/// Runs a block on a core in steps, for a task of core `home`. Returns `None` if a watched key has changed.
///
/// # Errors
///
/// When nothing of it was done.
pub(crate) async fn run(
    (handle, home): (&Handle, usize),
    (core, tokens): (usize, Tokens),
    (block, watches): (Block, Vec<Watch>),
    protocol: Protocol,
) -> Result<Option<Vec<u8>>, Failure> {
    let mut tokens: Vec<Token> = tokens.into_vec();
    tokens.sort_unstable();
    tokens.dedup();
    let claimed = handle.on_core(core, move |core: &mut Runtime| core.claim(home, tokens)).await?;
    let claims = claimed.held().await?;
    let (progress, kept, is_admitted) = (Progress::default(), Vec::new(), false);
    let begun = Begun { block, watches, protocol, progress, kept, is_admitted };
    let done = in_steps(handle, core, begun, Begun::go_on).await;
    claims.give_back().await;
    Ok(done?.1)
}

impl Begun {
    fn go_on(&mut self, shards: &mut Shards) -> Result<Option<Option<Vec<u8>>>, Error> {
        if !are_as_they_were(shards, &self.watches)? {
            return Ok(Some(None));
        }
        // They are claimed from now on.
        self.watches.clear();
        let Self { block, protocol, progress, kept, is_admitted, .. } = self;
        if *is_admitted {
            let is_over = shards.write_part(kept);
            return Ok(is_over.then(|| Some(std::mem::take(&mut progress.out))));
        }
        let ran = shards.with_block(kept, |shards| {
            block.go_on(Bench::core(shards).asking_for_all(), *protocol, progress)
        });
        if ran == Err(Error::Busy) && !shards.lack_something() {
            return Ok(None);
        }
        ran?;
        shards.admit_block(kept)?;
        *is_admitted = true;
        // With a log, room is only certain until others write.
        let is_over = shards.write_part(kept);
        Ok(is_over.then(|| Some(std::mem::take(&mut progress.out))))
    }
}

/// A block on records that were found before, on any core.
struct OnFound {
    block: Block,
    protocol: Protocol,
    progress: Progress,
    kept: Kept,
}

/// Runs a block on records that were found before. Returns its reply and its writes, which are not written yet.
///
/// # Errors
///
/// When the core has stopped.
pub(crate) async fn run_on_found(
    handle: &Handle,
    core: usize,
    block: Block,
    found: Vec<Found>,
    protocol: Protocol,
) -> Result<(Vec<u8>, Vec<Written>), Error> {
    let kept = Kept::of(found);
    let begun = OnFound { block, protocol, progress: Progress::default(), kept };
    let step = |it: &mut OnFound, shards: &mut Shards| {
        let shard = shards.iter_mut().next().expect("it owns a key");
        let OnFound { block, protocol, progress, kept } = it;
        match shard.with_block(kept, |shard| block.go_on(Bench::shard(shard), *protocol, progress))
        {
            // All records are there, so it has only taken enough time.
            Err(Error::Busy) => Ok(None),
            ran => ran.map(Some),
        }
    };
    let (begun, ()) = in_steps(handle, core, begun, step).await?;
    Ok((begun.progress.out, begun.kept.into_written()))
}
