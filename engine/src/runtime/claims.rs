//! Claims: keys that are reserved for one block, for as long as it runs over several cores.
//!
//! A claim waits in the queue of each of its tokens, like a request that waits for the disk. Once it is the first
//! in all of them it holds, and later requests wait until it is released.
//!
//! Some work may use any key of a core, and so waits in no queue of a token: a flush, and closures of the service. It
//! waits until no key is claimed, and later claims wait behind it. A flush claims the cores as a whole, one after the
//! other like a block, so that each block is either before the flush on all cores, or behind it. Eviction and expiry
//! need no claim: a block that has read a record first writes it again as if the record had gone later.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use gridkv_cluster::Token;

use super::mailbox::Message;
use super::{Runtime, World};
use crate::core::disk_queue::Parked;
use crate::core::error::Error;
use crate::core::job::{Access, Job};
use crate::core::shards::Shards;
use crate::node::Node;

/// The claims of one block on several cores. They are released when this is dropped.
///
/// A core that has panicked drops nothing: see [`Runtime::forget_holder`].
pub(crate) struct Claims {
    node: Arc<Node>,
    /// Cores, each with the number of the claim there.
    claimed: Vec<(usize, u64)>,
}

impl Claims {
    pub(crate) fn new(node: &Arc<Node>) -> Self {
        Self { node: Arc::clone(node), claimed: Vec::new() }
    }

    pub(crate) fn add(&mut self, core: usize, number: u64) {
        self.claimed.push((core, number));
    }

    pub(crate) fn merge(&mut self, mut other: Self) {
        self.claimed.append(&mut other.claimed);
    }

    /// Takes out the claim of a core, which has to release it.
    pub(crate) fn take(&mut self, core: usize) -> Option<u64> {
        let at = self.claimed.iter().position(|(it, _)| *it == core)?;
        Some(self.claimed.swap_remove(at).1)
    }

    /// Whether the claim on the core of `world` holds, or there is none.
    pub(crate) fn hold(&self, world: &World) -> bool {
        let mut own = self.claimed.iter().filter(|(core, _)| *core == world.id);
        own.all(|(_, number)| world.claimed.held.contains_key(number))
    }

    /// Releases all claims, so that other requests are served again.
    pub(crate) async fn give_back(mut self) {
        for (core, number) in std::mem::take(&mut self.claimed) {
            let given_back = Message::Call(Box::new(move |core| core.give_back(number)));
            // On a core that has stopped nothing waits.
            let _ = self.node.ports[core].post(given_back).await;
        }
    }
}

impl Drop for Claims {
    fn drop(&mut self) {
        if self.claimed.is_empty() {
            return;
        }
        let mut rest = Self::new(&self.node);
        rest.claimed.append(&mut self.claimed);
        // Mailboxes may be full, and waiting for room could block this core.
        std::thread::spawn(move || futures_lite::future::block_on(rest.give_back()));
    }
}

/// The core whose task has a claim; `None` for a thread of the service.
type Holder = Option<usize>;

/// The claims on one core.
#[derive(Default)]
pub(crate) struct Register {
    next: u64,
    /// By the claim's number: who has it, and its tokens here.
    held: BTreeMap<u64, (Holder, Vec<Token>)>,
    /// The number of claims that wait in queues of tokens.
    queued_count: usize,
    /// The number of the claim on the whole core, if one holds.
    whole: Option<u64>,
    /// What may use any key, and later claims, in order.
    pending: VecDeque<Pending>,
}

enum Pending {
    Keys(Claimant, Vec<Token>),
    Core(Claimant),
    Job(Box<dyn Job>),
}

struct Claimant {
    holder: Holder,
    /// Receives the claim once it holds.
    waiter: oneshot::Sender<Claims>,
}

impl Register {
    fn add(&mut self, holder: Holder, tokens: Vec<Token>) -> u64 {
        self.next += 1;
        self.held.insert(self.next, (holder, tokens));
        self.next
    }

    /// Whether some key is claimed, or waited for by a claim.
    pub(crate) fn is_open(&self) -> bool {
        !self.held.is_empty() || self.queued_count > 0
    }

    /// Whether new claims have to wait.
    #[inline]
    pub(crate) fn is_closed(&self) -> bool {
        self.whole.is_some() || !self.pending.is_empty()
    }
}

pub(crate) enum Claimed {
    Held(Claims),
    /// Other requests are served first. If the receiver is dropped, nothing stays claimed.
    Waiting(oneshot::AsyncReceiver<Claims>),
}

impl Claimed {
    /// Waits until the claim holds.
    ///
    /// # Errors
    ///
    /// [`Error::Interrupted`] when the core has stopped.
    pub(crate) async fn held(self) -> Result<Claims, Error> {
        match self {
            Self::Held(claims) => Ok(claims),
            Self::Waiting(claims) => claims.await.map_err(|_| Error::Interrupted),
        }
    }
}

/// A claim that waits in queues.
pub(crate) struct Claim {
    tokens: Vec<Token>,
    /// The number of queues in which it is not the first yet.
    left: Cell<usize>,
    claimant: RefCell<Option<Claimant>>,
}

impl Runtime {
    /// Claims tokens, without duplicates, for a block that core `holder` runs.
    pub(crate) fn claim(&mut self, holder: usize, tokens: Vec<Token>) -> Claimed {
        let World { parking, claimed, .. } = &self.world;
        let is_closed = claimed.is_closed();
        if !is_closed && !tokens.iter().any(|token| parking.holds_up(*token)) {
            return Claimed::Held(self.world.claim_free(holder, tokens));
        }
        let (waiter, receiver) = oneshot::async_channel();
        let claimant = Claimant { holder: Some(holder), waiter };
        if is_closed {
            self.world.claimed.pending.push_back(Pending::Keys(claimant, tokens));
        } else {
            self.queue_claim(claimant, tokens);
        }
        Claimed::Waiting(receiver)
    }

    /// Claims all keys of this core, for a flush.
    pub(crate) fn claim_all(&mut self, holder: Holder) -> Claimed {
        let (waiter, receiver) = oneshot::async_channel();
        self.world.claimed.pending.push_back(Pending::Core(Claimant { holder, waiter }));
        self.advance_pending();
        Claimed::Waiting(receiver)
    }

    /// Puts off a job that may use any key, if some are claimed.
    pub(super) fn put_off(&mut self, job: Box<dyn Job>) -> Option<Box<dyn Job>> {
        let claimed = &mut self.world.claimed;
        if job.access() != Access::Any || !(claimed.is_open() || claimed.is_closed()) {
            return Some(job);
        }
        claimed.pending.push_back(Pending::Job(job));
        None
    }

    /// Serves what has waited for claims, in order, as far as possible.
    fn advance_pending(&mut self) {
        while self.world.claimed.whole.is_none() {
            let is_open = self.world.claimed.is_open();
            let pending = &mut self.world.claimed.pending;
            match pending.pop_front() {
                None => return,
                Some(Pending::Keys(claimant, tokens)) => self.queue_claim(claimant, tokens),
                Some(waiting) if is_open => return pending.push_front(waiting),
                Some(Pending::Job(job)) => self.begin_job(job),
                Some(Pending::Core(claimant)) => {
                    let number = self.world.claimed.add(claimant.holder, Vec::new());
                    self.world.claimed.whole = Some(number);
                    self.grant(claimant, number);
                }
            }
        }
    }

    fn queue_claim(&mut self, claimant: Claimant, tokens: Vec<Token>) {
        let parking = &mut self.world.parking;
        let (waiting, free): (Vec<Token>, Vec<Token>) =
            tokens.iter().copied().partition(|token| parking.holds_up(*token));
        free.into_iter().for_each(|token| parking.hold(token));
        if waiting.is_empty() {
            let number = self.world.claimed.add(claimant.holder, tokens);
            return self.grant(claimant, number);
        }
        self.world.claimed.queued_count += 1;
        let left = Cell::new(waiting.len());
        let claim = Rc::new(Claim { tokens, left, claimant: RefCell::new(Some(claimant)) });
        for token in waiting {
            self.world.parking.queue(token, Parked::Claim(Rc::clone(&claim)));
        }
    }

    /// Called when a claim has become the first in one of its queues.
    pub(super) fn advance_claim(&mut self, claim: &Claim) {
        claim.left.set(claim.left.get() - 1);
        if claim.left.get() > 0 {
            return;
        }
        let claimant = claim.claimant.take().expect("it holds once");
        self.world.claimed.queued_count -= 1;
        let number = self.world.claimed.add(claimant.holder, claim.tokens.clone());
        self.grant(claimant, number);
    }

    /// Tells a claimant that its claim holds.
    fn grant(&mut self, Claimant { holder, waiter }: Claimant, number: u64) {
        let mut claims = Claims::new(&self.world.node);
        claims.add(self.world.id, number);
        if holder.is_some_and(|holder| self.world.node.ports[holder].is_stopped()) {
            // The receiver is gone, and may not have said so.
            claims.take(self.world.id);
            self.give_back(number);
        } else if let Err(refused) = waiter.send(claims) {
            // The claim is not wanted any more.
            refused.into_inner().take(self.world.id);
            self.give_back(number);
        }
    }

    /// Ends a claim, if it still holds, and serves what has waited for it.
    pub(crate) fn give_back(&mut self, number: u64) {
        let claimed = &mut self.world.claimed;
        let Some((_, tokens)) = claimed.held.remove(&number) else { return };
        claimed.whole.take_if(|whole| *whole == number);
        for token in tokens {
            self.release_kept(token);
            self.run_queue(token, Ok(()));
        }
        self.advance_pending();
        self.server.wake_stalled(&mut self.world);
    }

    /// Ends the claims of tasks on a core that has stopped: they are gone, and release nothing.
    pub(crate) fn forget_holder(&mut self, holder: usize) {
        let held = self.world.claimed.held.iter();
        let lost = held.filter(|(_, (core, _))| *core == Some(holder)).map(|(number, _)| *number);
        let lost: Vec<u64> = lost.collect();
        lost.into_iter().for_each(|number| self.give_back(number));
    }
}

impl World {
    /// Claims tokens that are neither claimed nor waited for.
    pub(crate) fn claim_free(&mut self, holder: usize, tokens: Vec<Token>) -> Claims {
        tokens.iter().for_each(|token| self.parking.hold(*token));
        let mut claims = Claims::new(&self.node);
        claims.add(self.id, self.claimed.add(Some(holder), tokens));
        claims
    }

    /// Reads values if they can be read and shown at once; otherwise does nothing.
    pub(crate) fn read_at_once<T>(
        &mut self,
        read: impl FnOnce(&mut Shards) -> Result<T, Error>,
    ) -> Option<T> {
        let shards = &mut self.shards;
        let found = read(shards).ok();
        shards.forget_waits();
        let holds = shards.take_holds();
        found.filter(|_| holds.is_empty())
    }
}
