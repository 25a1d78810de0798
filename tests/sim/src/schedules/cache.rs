//! A workload that exceeds the memory of the replicas, with tagged and untagged keys.

use std::ops::Range;
use std::time::Duration;

use fastrand::Rng;
use gridkv_cluster::quorum::Level;
use gridkv_cluster::{Instant, Now};
use gridkv_core::error::Outcome;
use gridkv_storage::Eviction;

use crate::properties::evicted_values_stay_evicted::{Action, Request};
use crate::world::driver::{Call, CallResult, Core};
use crate::world::effect::Completion;
use crate::world::stream::stream;

/// The seeds that run this workload.
pub(crate) const SEEDS: Range<u64> = 1 << 32..2 << 32;
pub(super) const TAGS: Range<u64> = 1 << 16..2 << 16;
const KEY_COUNT: usize = 8;

pub(super) struct Cache {
    rng: Rng,
    pub(super) policy: Eviction,
    pub(super) history: Vec<Request>,
}

/// Returns the memory limit of a node, in bytes.
pub(super) const fn limit(node: usize) -> u64 {
    14_000 + 1_000 * node as u64
}

impl Cache {
    pub(super) fn new(seed: u64) -> Option<Self> {
        let mut rng = stream(seed, "cache");
        let policy = Eviction::NAMED[rng.usize(1..Eviction::NAMED.len())].1;
        SEEDS.contains(&seed).then_some(Self { rng, policy, history: Vec::new() })
    }

    pub(super) fn start(&mut self, now: Now, core: &mut Core) {
        let (key, index) = (self.rng.usize(..KEY_COUNT), self.history.len());
        let (call, action) = if self.rng.bool() {
            (Call::Get, Action::Read(None))
        } else {
            let expires_at = (self.rng.u8(..3) > 0).then(|| now.wall + Duration::from_secs(86_400));
            let is_evictable = expires_at.is_some() || self.policy.name().starts_with("allkeys");
            let value = index.to_le_bytes().repeat(if is_evictable { 600 } else { 1 });
            (Call::Set { value, expires_at }, Action::Write { is_evictable })
        };
        let name =
            if key % 2 == 0 { format!("{{bank}}cached{key}") } else { format!("cached{key}") };
        let level = if self.rng.u8(..4) == 0 { Level::Linearizable } else { Level::Quorum };
        self.history.push(Request { key, action, invoked_at: now.at, completed_at: None });
        core.call(TAGS.start + index as u64, name.as_bytes(), call, level);
    }

    pub(super) fn complete(&mut self, now: Instant, tag: u64, completion: Completion) {
        let request = &mut self.history[(tag - TAGS.start) as usize];
        let Completion::Call(result) = completion else { unreachable!("the workload uses calls") };
        request.completed_at = result.is_ok().then_some(now);
        match result {
            Ok(CallResult::Found(_, Some(value))) => {
                request.action =
                    Action::Read(value.first_chunk().copied().map(usize::from_le_bytes));
            }
            Err(error) if error.outcome() == Outcome::NotApplied => {
                request.action = Action::Rejected;
            }
            _ => {}
        }
    }
}
