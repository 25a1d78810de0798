//! Contacts that this node initiates besides probes: seeds, full state exchanges and dead members.
//!
//! While this node knows no other live member, or fewer than a majority of the cluster, it keeps
//! retrying the seeds, so nodes can start in any order. Afterwards it still periodically tries the
//! seeds that are not live members, which reconnects partitions that have forgotten each other. At
//! most [`SEEDS_PER_ATTEMPT`] are tried at a time, so with `s` such seeds each waits
//! `s / SEEDS_PER_ATTEMPT` times [`Config::seed_recheck_interval`] on average.
//!
//! Every packet carries a digest of the sender's live members: their count and the sum of their
//! hashes. A small difference means that updates are still being disseminated. A large or
//! persistent difference triggers a full exchange of membership lists. A thousand nodes that start
//! together therefore converge in seconds. Piggybacked updates alone would take a minute, because a
//! datagram holds about thirty claims.

use std::net::SocketAddr;
use std::time::Duration;

use super::config::Config;
use super::packet::Body;
use super::roster::LiveDigest;
use super::{Swim, jitter};
use crate::model::time::Instant;
use crate::topology::replica_set::majority;

/// Maximum number of seeds. Further seeds are ignored.
const SEEDS_MAX: usize = 1_000;
/// Maximum difference in live member count that is left to gossip to resolve.
const LIVE_COUNT_DIFFERENCE_MAX: u32 = 8;
/// Number of seeds tried per attempt.
const SEEDS_PER_ATTEMPT: usize = 8;

/// Timers for seed attempts, full state exchanges and probes of dead members.
#[derive(Debug)]
pub(super) struct ContactTimers {
    seeds: Vec<SocketAddr>,
    seed_at: Instant,
    seed_backoff: Duration,
    /// The connectivity when the timers last ran, to detect changes.
    was_alone: bool,
    needed_contact: bool,
    /// Number of members in the topology; 0 without one.
    pub(super) member_count: usize,
    exchange_at: Instant,
    exchanged_at: Instant,
    /// Time since which other members' live sets have differed from this node's.
    differs_since: Option<Instant>,
    dead_probe_at: Instant,
}

impl ContactTimers {
    pub(super) fn new(config: &Config, now: Instant, rng: &mut fastrand::Rng) -> Self {
        Self {
            seeds: Vec::new(),
            seed_at: now,
            seed_backoff: config.seed_retry_min,
            was_alone: true,
            needed_contact: true,
            member_count: 0,
            exchange_at: now + jitter(config.exchange_interval, rng),
            exchanged_at: now,
            differs_since: None,
            dead_probe_at: now + jitter(config.exchange_interval, rng),
        }
    }

    pub(super) fn timeout(&self, has_live_peer: bool, has_dead: bool) -> Option<Instant> {
        let seed_at = (!self.seeds.is_empty()).then_some(self.seed_at);
        let exchange_at = has_live_peer.then_some(self.exchange_at);
        let dead_probe_at = (has_dead || !has_live_peer).then_some(self.dead_probe_at);
        [seed_at, exchange_at, dead_probe_at].into_iter().flatten().min()
    }

    pub(super) fn exchange_soon(&mut self, now: Instant) {
        self.exchange_at = now;
    }
}

impl Swim {
    pub(super) fn join(&mut self, seeds: &[SocketAddr]) {
        let local = self.local.address;
        self.contact.seeds = seeds.iter().copied().filter(|it| *it != local).collect();
        self.contact.seeds.truncate(SEEDS_MAX);
        self.contact.seed_backoff = self.config.seed_retry_min;
        self.contact.seed_at = self.now;
        self.try_seeds();
    }

    /// Returns true while this node knows no other live member, or at most half of the cluster is
    /// live.
    pub fn needs_contact(&self) -> bool {
        self.roster.live_count() == 0 || self.cluster_size() < majority(self.contact.member_count)
    }

    /// Returns a random time between 0.5 and 1.5 times `interval` from now.
    fn jittered_deadline(&mut self, interval: Duration) -> Instant {
        self.now + interval / 2 + jitter(interval, &mut self.rng)
    }

    pub(super) fn run_contact_timers(&mut self) {
        self.update_connectivity();
        self.try_seeds();
        if self.contact.exchange_at <= self.now {
            let interval = self.config.scaled_exchange_interval(self.cluster_size());
            self.contact.exchange_at = self.jittered_deadline(interval);
            self.contact.exchanged_at = self.now;
            self.contact.differs_since = None;
            let partner = self.roster.sample(1, self.local.id, &mut self.rng);
            if let Some(member) = partner.first() {
                self.send_exchange(member.address, Body::ExchangeRequest, &[]);
            }
        }
        if self.contact.dead_probe_at <= self.now {
            let interval = self.config.dead_probe_interval(self.cluster_size());
            self.contact.dead_probe_at = self.jittered_deadline(interval);
            let mut member = self.roster.next_dead();
            // An isolated node without seeds can still try the addresses of forgotten members.
            if member.is_none() && self.roster.live_count() == 0 {
                member = self.roster.random_forgotten(&mut self.rng);
            }
            if let Some(member) = member {
                self.probe_dead(&member);
            }
        }
    }

    /// Compares the sender's live set with the local one and schedules an earlier exchange if they
    /// differ.
    pub(super) fn compare_live_digest(&mut self, remote: LiveDigest) {
        let local = self.roster.live_digest().with(self.local.id);
        if remote == local {
            self.contact.differs_since = None;
            return;
        }
        let since = *self.contact.differs_since.get_or_insert(self.now);
        let due_at = if remote.count.abs_diff(local.count) > LIVE_COUNT_DIFFERENCE_MAX {
            self.contact.exchanged_at + self.config.probe_interval * 2
        } else {
            since + self.config.exchange_interval / 2
        };
        self.contact.exchange_at = self.contact.exchange_at.min(due_at.max(self.now));
    }

    fn update_connectivity(&mut self) {
        let is_alone = self.roster.live_count() == 0;
        let needs_contact = self.needs_contact();
        if needs_contact && !self.contact.needed_contact {
            // Most other members are unreachable, so reset the seed backoff.
            self.contact.seed_backoff = self.config.seed_retry_min;
            self.contact.seed_at = self.contact.seed_at.min(self.now + self.contact.seed_backoff);
        }
        if !is_alone && self.contact.was_alone {
            // The member that disseminated this node's address has just exchanged lists with it.
            let interval = self.config.scaled_exchange_interval(self.cluster_size());
            self.contact.exchange_at = self.jittered_deadline(interval);
        }
        self.contact.was_alone = is_alone;
        self.contact.needed_contact = needs_contact;
    }

    fn try_seeds(&mut self) {
        if self.contact.seeds.is_empty() || self.contact.seed_at > self.now {
            return;
        }
        let wait = if self.needs_contact() {
            let next = (self.contact.seed_backoff * 2).min(self.config.seed_retry_max);
            std::mem::replace(&mut self.contact.seed_backoff, next)
        } else {
            self.config.seed_recheck_interval
        };
        self.contact.seed_at = self.jittered_deadline(wait);
        let mut unknown = self.contact.seeds.clone();
        unknown.retain(|seed| self.roster.live().all(|it| it.address != *seed));
        self.rng.shuffle(&mut unknown);
        for to in unknown.into_iter().take(SEEDS_PER_ATTEMPT) {
            self.send_exchange(to, Body::ExchangeRequest, &[]);
        }
    }
}
