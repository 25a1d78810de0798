//! Transactions that move money between the accounts of one hash tag, and audits that read them all.
//!
//! A transfer touches two of several accounts, so consecutive batches write different keys. An empty
//! account is deleted, which involves tombstones and their garbage collection.

use std::collections::BTreeMap;
use std::time::Duration;

use fastrand::Rng;
use gridkv_cluster::Instant;
use gridkv_cluster::quorum::Level;
use gridkv_core::error::{Error, Halt, Outcome};
use gridkv_core::shard::View;

use crate::workloads::collections;
use crate::world::World;
use crate::world::driver::{Call, CallResult};
use crate::world::effect::Completion;
use crate::world::event::Event;
use crate::world::stream::stream;

/// The tags of these calls lie above the indexes of the history.
pub(crate) const FIRST_TAG: u64 = 1 << 40;
pub(crate) const ACCOUNT_COUNT: usize = 6;
const CALL_COUNT_MAX: u64 = 400;

pub(crate) fn account(number: usize) -> Vec<u8> {
    format!("{{bank}}{number}").into_bytes()
}

/// Garbage becomes a balance that no run can reach.
pub(crate) fn parse_balance(value: Option<&[u8]>) -> i64 {
    value
        .map_or(0, |it| String::from_utf8_lossy(it).parse().unwrap_or_else(|_| i64::from(i32::MAX)))
}

/// Moves one unit between two accounts.
pub(crate) fn transfer(view: &mut View, accounts: [usize; 2]) -> Result<(), Halt> {
    view.transaction(|view| {
        for (key, amount) in accounts.map(account).iter().zip([-1, 1]) {
            if view.increment(key, amount)? == 0 {
                view.delete(key)?;
            }
        }
        Ok(())
    })
}

/// Returns all balances, separated by spaces.
pub(crate) fn audit(view: &mut View) -> Result<Vec<u8>, Halt> {
    let balance = |number| view.get(&account(number)).map(|it| parse_balance(it).to_string());
    gridkv_core::error::try_map_all(0..ACCOUNT_COUNT, balance).map(|all| all.join(" ").into_bytes())
}

/// A transfer that may have taken effect.
pub(crate) struct Transfer {
    pub(crate) accounts: [usize; 2],
    pub(crate) invoked_at: Instant,
    pub(crate) acknowledged_at: Option<Instant>,
}

/// The result of an audit.
#[derive(Debug)]
pub(crate) struct Audit {
    pub(crate) invoked_at: Instant,
    pub(crate) completed_at: Instant,
    pub(crate) balances: Vec<i64>,
}

pub(crate) struct Bank {
    rng: Rng,
    pause_millis_max: u64,
    call_count: u64,
    pending_audits: BTreeMap<u64, Instant>,
    pub(crate) transfers: BTreeMap<u64, Transfer>,
    pub(crate) audits: Vec<Audit>,
    has_collection: bool,
    /// The calls on the collection that succeeded, and those that found it damaged.
    pub(crate) intact_count: u64,
    pub(crate) damaged_count: u64,
}

impl Bank {
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = stream(seed, "transfers");
        let pause_millis_max = [30, 100, 400, 2_000][rng.usize(..4)];
        Self {
            rng,
            pause_millis_max,
            call_count: 0,
            pending_audits: BTreeMap::new(),
            transfers: BTreeMap::new(),
            audits: Vec::new(),
            has_collection: stream(seed, "collection").u8(..3) == 0,
            intact_count: 0,
            damaged_count: 0,
        }
    }

    pub(crate) fn draw_call(&mut self) -> Call {
        let from = self.rng.usize(..ACCOUNT_COUNT);
        let accounts = [from, (from + self.rng.usize(1..ACCOUNT_COUNT)) % ACCOUNT_COUNT];
        if self.rng.u8(..5) == 0 { Call::Audit } else { Call::Transfer(accounts) }
    }

    /// Records the start of a call and returns its tag.
    pub(crate) fn begin(&mut self, now: Instant, call: &Call) -> u64 {
        let tag = FIRST_TAG + self.call_count;
        self.call_count += 1;
        if let Call::Transfer(accounts) = *call {
            self.transfers
                .insert(tag, Transfer { accounts, invoked_at: now, acknowledged_at: None });
        } else {
            self.pending_audits.insert(tag, now);
        }
        tag
    }

    /// Checks the balances of an audit against the outcomes of the transfers.
    pub(crate) fn check(&self, audit: &Audit) {
        assert_eq!(audit.balances.iter().sum::<i64>(), 0, "a transfer is torn: {audit:?}");
        let mut ranges = [(0, 0); ACCOUNT_COUNT];
        for transfer in self.transfers.values().filter(|it| it.invoked_at <= audit.completed_at) {
            let certain =
                i64::from(transfer.acknowledged_at.is_some_and(|at| at < audit.invoked_at));
            let [from, to] = transfer.accounts;
            ranges[from] = (ranges[from].0 - 1, ranges[from].1 - certain);
            ranges[to] = (ranges[to].0 + certain, ranges[to].1 + 1);
        }
        let is_possible =
            audit.balances.iter().zip(ranges).all(|(it, (min, max))| (min..=max).contains(it));
        assert!(is_possible, "a transfer is lost or repeated: {audit:?} is not within {ranges:?}");
    }

    pub(crate) fn complete(&mut self, now: Instant, tag: u64, completion: Completion) {
        let Self { transfers, audits, pending_audits, .. } = self;
        match completion {
            Completion::Call(result) if tag == collections::TAG => {
                self.intact_count += u64::from(result.is_ok());
                self.damaged_count += u64::from(result == Err(Error::Corrupt));
            }
            Completion::Call(Ok(CallResult::Found(_, Some(text)))) => {
                let balances =
                    text.split(|byte| *byte == b' ').map(Some).map(parse_balance).collect();
                audits.push(Audit {
                    invoked_at: pending_audits[&tag],
                    completed_at: now,
                    balances,
                });
            }
            Completion::Call(Ok(_)) => {
                transfers.get_mut(&tag).expect("a transfer").acknowledged_at = Some(now);
            }
            Completion::Call(Err(error)) if error.outcome() == Outcome::NotApplied => {
                transfers.remove(&tag);
            }
            _ => {}
        }
    }
}

impl World {
    /// Starts a transfer or an audit on a random node.
    pub(crate) fn use_bank(&mut self) {
        if self.clients.is_enabled && self.bank.call_count < CALL_COUNT_MAX {
            let pause = Duration::from_millis(self.bank.rng.u64(..self.bank.pause_millis_max));
            let (node, call) = (self.bank.rng.usize(..self.nodes.len()), self.bank.draw_call());
            self.schedule(pause, Event::Bank);
            if self.bank.has_collection && self.nodes[node].is_available() {
                let (now, call) = (self.node_now(node), Call::Collection(self.bank.rng.u64(..)));
                let key = collections::KEY.clone();
                self.process_mut(node).call(now, collections::TAG, key, call, Level::Quorum);
            }
            self.call_bank(node, call);
        }
    }

    pub(crate) fn call_bank(&mut self, node: usize, call: Call) {
        if self.nodes[node].is_available() {
            let (now, tag) = (self.node_now(node), self.bank.begin(self.now, &call));
            self.trace.log(self.now, || format!("n{node} begins {tag}: {call:?}"));
            self.process_mut(node).call(now, tag, account(0), call, Level::Linearizable);
            self.run_iteration(node);
        }
    }
}
