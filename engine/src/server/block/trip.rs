//! A block over several cores that does not have to wait: it travels from its client's core over the others, runs
//! on the last, and writes on its way back.
//!
//! ```text
//!   client's core             second                  last
//!   claims, reads      ->     claims, reads      ->   reads, runs, writes
//!   writes, replies    <-     writes             <-
//! ```
//!
//! If a key is claimed already or a record is on disk, the block turns back before it has written anything, and runs
//! [`apart`]. Only there do blocks wait for each other, in an order that avoids deadlocks.
//!
//! A client that sees the writes of the last core and then asks for the other keys waits until those are
//! written, too.
//!
//! # Why
//!
//! A trip costs one message to each core and one back, in the batches of a turn, and no task. [`apart`] asks for
//! each step separately: `bench/blocks.py` compares them.

use std::sync::Arc;

use gridkv_cluster::Token;
use gridkv_core::resp::Protocol;

use super::apart::{self, Keys};
use crate::core::block::{Block, Watch, reply_of};
use crate::core::commands::failure::Failure;
use crate::core::commands::scope::Bench;
use crate::core::error::Error;
use crate::core::reply_to::Waiter;
use crate::core::shard::Versioned;
use crate::core::shard::overlay::{Found, Written};
use crate::handle::Handle;
use crate::node::Node;
use crate::runtime::claims::Claims;
use crate::runtime::mailbox::Message;
use crate::runtime::tasks::Urgency;
use crate::runtime::{Runtime, World};

/// A block that a client waits for.
pub(crate) struct Asked {
    pub(crate) block: Block,
    pub(crate) watches: Vec<Watch>,
    pub(crate) protocol: Protocol,
    pub(crate) waiter: Waiter,
    /// Counted among the queued bytes of the client's core until the reply is there.
    pub(crate) queued_bytes: usize,
}

/// The reply to a block; `None` if a watched key has changed.
type Outcome = Result<Option<Vec<u8>>, Failure>;

/// A block on its way.
pub(crate) struct Trip {
    node: Arc<Node>,
    /// `None` once a task or another core is responsible for the reply.
    asked: Option<Asked>,
    /// Cores with the keys there. The client's core comes first, though it may have none of the
    /// keys.
    stops: Vec<(usize, Keys)>,
    at: usize,
    /// The records found at each stop so far.
    found: Vec<Vec<Option<Versioned>>>,
    claims: Claims,
    /// Set once the trip has turned back.
    done: Option<Done>,
}

struct Done {
    /// `None` if it has to run [`apart`].
    outcome: Option<Outcome>,
    /// The writes for the cores on the way back.
    written: Vec<Written>,
    /// Whether some core has written its part.
    is_begun: bool,
}

/// Sends a block from its client's core to the cores of its keys.
pub(crate) fn set_out(world: &mut World, asked: Asked) {
    let node = Arc::clone(&world.node);
    let mut keys = apart::keys_by_core(&node, &asked.block, &asked.watches);
    let own = keys.remove(&world.id).unwrap_or_default();
    let stops = std::iter::once((world.id, own)).chain(keys).collect();
    let claims = Claims::new(&node);
    let (asked, found) = (Some(asked), Vec::new());
    let mut trip = Trip { node, asked, stops, at: 0, found, claims, done: None };
    // If replies wait for logs, waiting for one core after the other would take long.
    if world.shards.iter().any(crate::core::shard::Shard::holds_writes) || !trip.claim(world) {
        return trip.run_apart(world);
    }
    trip.at = 1;
    trip.pass_on(world);
}

impl Trip {
    /// Does the work for this core, and goes on.
    pub(crate) fn arrive(mut self, core: &mut Runtime) {
        let world = &mut core.world;
        assert_eq!(self.stops[self.at].0, world.id, "it is where it was sent");
        if self.done.is_none() {
            let is_last = self.at + 1 == self.stops.len();
            if !is_last && self.claim(world) {
                self.at += 1;
            } else {
                self.done = Some(if is_last { self.run(world) } else { Done::nothing(None) });
                self.at -= 1;
            }
            return self.pass_on(world);
        }
        if !self.claims.hold(world) {
            // The core of the client has stopped, and other requests were served since.
            return;
        }
        if self.write(world) == Err(Error::Busy) {
            return self.write_apart(world);
        }
        if let Some(claim) = self.claims.take(core.world.id) {
            core.give_back(claim);
        }
        if self.at > 0 {
            self.at -= 1;
            return self.pass_on(&mut core.world);
        }
        match self.done.take().and_then(|done| done.outcome) {
            Some(outcome) => self.asked.take().expect("it is under way").answer(core, outcome),
            None => self.run_apart(&core.world),
        }
    }

    /// Claims the keys of this core, and reads them. Returns `false` if that is not possible at once; then nothing is
    /// claimed.
    fn claim(&mut self, world: &mut World) -> bool {
        if !self.read(world) {
            return false;
        }
        let mut tokens: Vec<Token> =
            self.stops[self.at].1.iter().map(|(token, _)| *token).collect();
        tokens.sort_unstable();
        tokens.dedup();
        self.claims.merge(world.claim_free(self.stops[0].0, tokens));
        true
    }

    /// Reads the keys of this core, if they are not claimed and in memory.
    fn read(&mut self, world: &mut World) -> bool {
        let keys = &self.stops[self.at].1;
        // The rest of the turn is for others.
        if world.claimed.is_closed() || world.effort.is_spent() {
            return false;
        }
        if keys.iter().any(|(token, _)| world.parking.holds_up(*token)) {
            return false;
        }
        let found = world.read_at_once(|shards| apart::find(shards, keys));
        let is_found = found.is_some();
        self.found.extend(found);
        is_found
    }

    /// Runs the block on the last of its cores, and writes the keys of this core.
    fn run(&mut self, world: &mut World) -> Done {
        if !self.read(world) {
            return Done::nothing(None);
        }
        let Asked { block, watches, protocol, .. } = self.asked.as_ref().expect("it is under way");
        let keys = self.stops.iter_mut().map(|(_, keys)| std::mem::take(keys));
        let found = keys.zip(std::mem::take(&mut self.found));
        let found: Vec<Found> =
            found.flat_map(|(keys, found)| apart::with_keys(keys, found)).collect();
        if !apart::are_as_they_were(&found, watches) {
            return Done::nothing(Some(Ok(None)));
        }
        let shard = world.shards.iter_mut().next().expect("it owns a key");
        let run = |shard: &mut _| block.run(Bench::shard(shard), *protocol);
        let (reply, written) = match shard.apart(found, run) {
            Ok(done) => done,
            Err(Error::Busy) => return Done::nothing(None),
            Err(error) => return Done::nothing(Some(Err(error.into()))),
        };
        let (own, written): (Vec<_>, Vec<_>) =
            written.into_iter().partition(|it| world.shards.owns(it.token));
        match write(world, &own) {
            Ok(()) => Done { outcome: Some(Ok(Some(reply))), written, is_begun: !own.is_empty() },
            Err(Error::Busy) => Done::nothing(None),
            Err(error) => Done::nothing(Some(Err(error.into()))),
        }
    }

    /// Writes the keys of this core.
    ///
    /// # Errors
    ///
    /// [`Error::Busy`] if its log has no room now. Other errors are reported to the client.
    fn write(&mut self, world: &mut World) -> Result<(), Error> {
        let Done { outcome, written, is_begun } = self.done.as_mut().expect("it has turned back");
        let is_own = |it: &Written| world.shards.owns(it.token);
        if !written.iter().any(is_own) {
            return Ok(());
        }
        let (own, others) = std::mem::take(written).into_iter().partition(is_own);
        *written = others;
        match write(world, &own) {
            Ok(()) => *is_begun = true,
            Err(Error::Busy) => {
                written.extend(own);
                return Err(Error::Busy);
            }
            Err(error) if *is_begun => *outcome = Some(Err(apart::partly(&error))),
            Err(error) => *outcome = Some(Err(error.into())),
        }
        Ok(())
    }

    /// Starts a task that writes the remaining keys, on all cores, and answers the client.
    fn write_apart(mut self, world: &World) {
        let handle = Handle::of_command(&self.node);
        world.tasks.spawn_quietly(Urgency::Client, async move {
            let done = self.done.as_mut().expect("it has turned back");
            let written = std::mem::take(&mut done.written);
            if let Err(failure) = apart::write(&handle, written, done.is_begun).await {
                done.outcome = Some(Err(failure));
            }
            std::mem::replace(&mut self.claims, Claims::new(&self.node)).give_back().await;
            self.at = 0;
            // A core that has stopped has no clients.
            let (node, home) = (Arc::clone(&self.node), self.stops[0].0);
            let _ = node.ports[home].post(Message::Trips(vec![self])).await;
        });
    }

    /// Runs the block as a task of its client's core.
    fn run_apart(mut self, world: &World) {
        let asked = self.asked.take().expect("it is under way");
        let Asked { block, watches, protocol, waiter, queued_bytes } = asked;
        let weight = world.kept.all.weigh(queued_bytes);
        world.kept.all.subtract(queued_bytes);
        let (handle, home) = (Handle::of_command(&self.node), world.id);
        world.tasks.spawn(waiter, (Urgency::Client, block.name()), async move {
            let _weight = weight;
            let is_multi = block.is_multi();
            let outcome = apart::run((&handle, home), block, &watches, protocol).await;
            vec![reply_of(outcome, is_multi, protocol)]
        });
    }

    fn pass_on(self, world: &mut World) {
        world.links.send(self.stops[self.at].0, self);
    }
}

/// Writes the keys of this core, all at once or none.
fn write(world: &mut World, written: &[Written]) -> Result<(), Error> {
    if written.is_empty() {
        return Ok(());
    }
    let result = world.shards.in_block(|shards| apart::write_on(shards, written));
    world.shards.forget_waits();
    // There are holds only if the setting has changed since the trip began.
    world.shards.take_holds();
    result
}

impl Done {
    /// A result without writes.
    fn nothing(outcome: Option<Outcome>) -> Self {
        Self { outcome, written: Vec::new(), is_begun: false }
    }
}

impl Asked {
    /// Sends the client its reply, on its core.
    fn answer(self, Runtime { world, server }: &mut Runtime, outcome: Outcome) {
        world.kept.all.subtract(self.queued_bytes);
        let reply = reply_of(outcome, self.block.is_multi(), self.protocol);
        server.deliver_pieces(world, self.waiter, vec![reply]);
    }
}

impl Drop for Trip {
    /// Called when a core has stopped with it, or before it came there. Claims release themselves.
    fn drop(&mut self) {
        let Some(asked) = self.asked.take() else { return };
        let is_begun = self.done.as_ref().is_some_and(|done| done.is_begun);
        let failure =
            if is_begun { apart::partly(&Error::Interrupted) } else { Failure::CoreStopped };
        let (node, home) = (Arc::clone(&self.node), self.stops[0].0);
        let answer = Message::Call(Box::new(move |core| asked.answer(core, Err(failure))));
        // On a separate thread, as for claims.
        std::thread::spawn(move || {
            let _ = futures_lite::future::block_on(node.ports[home].post(answer));
        });
    }
}
