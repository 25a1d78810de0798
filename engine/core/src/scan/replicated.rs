//! One step of a scan over replicated keys.
//!
//! A step queries at least as many replicas of its tokens as a read does. A key that all of them
//! hold exists, because at least one of them would know of an acknowledged deletion. A key that
//! only some of them hold must be read. So must a key in an open batch, which may have been
//! acknowledged although no store has it. A node lists those keys before it scans its store, so
//! that it does not miss a batch that is applied in between.
//!
//! A former replica drops a slot as soon as it learns that the slot has migrated, but still replies
//! to queries. All members are therefore queried during slot migration, and a step during which the
//! placement changed is repeated.
//!
//! A [`ReplicatedStep`] is a sans-I/O state machine. Its driver repeats
//! [`ReplicatedStep::poll_call`] and [`ReplicatedStep::on_reply`], and then calls
//! [`ReplicatedStep::finish`].

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use gridkv_cluster::model::token::SLOT_COUNT;
use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::quorum::{OpError, QuorumConfig};
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::wire::call::{Call, CallReply};
use gridkv_cluster::{Mutation, NodeId, Slot, Token};
use gridkv_storage::{KeyOrder, KeyRange};

use crate::error::Error;

/// In a cluster of up to this many members, all are queried for a long range of tokens. In a larger
/// cluster, only the replicas of the current tokens are queried, and that set changes every few
/// slots.
const QUERY_ALL_MEMBERS_MAX: usize = 8;

/// A position in a scan. In byte order the token is always [`Token::MIN`], so the key decides.
pub type Position = (Token, Vec<u8>);

/// A key that at least one node returned.
#[derive(Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The key.
    pub key: Vec<u8>,
    /// True if some replica is missing the key, so only a read can determine whether it exists.
    pub needs_read: bool,
}

/// Returns the keys of a core's open batches that are in the range of a scan call.
pub fn pending_keys<'r>(
    call: &Call,
    records: impl Iterator<Item = (Token, Mutation<'r>)>,
) -> Vec<Vec<u8>> {
    let is_in_range = |token: Token, key: &[u8]| match call {
        Call::Scan { from, to, .. } | Call::Export { from, to, .. } => {
            (*from..=*to).contains(&token.0)
        }
        Call::Range { first, end, .. } | Call::ReverseRange { first, end, .. } => {
            *key >= **first && end.as_deref().is_none_or(|end| key < end)
        }
        _ => false,
    };
    let selected = records.filter(|(token, it)| is_in_range(*token, it.key) && !is_hidden(it.key));
    selected.map(|(_, record)| record.key.to_vec()).collect()
}

/// Divides the budget of a scan call into steps over the replica's own index.
///
/// A step that finds only pages and tombstones is free, because the caller would need another round
/// trip to get past them. A time limit keeps the call well within its timeout.
#[derive(Debug)]
pub struct CallBudget {
    /// In index slots.
    remaining: usize,
    free_step_count: usize,
}

impl CallBudget {
    const STEP_SLOTS_MAX: usize = 2_048;
    const FREE_STEP_COUNT_MAX: usize = 32;
    const TIME_MAX: Duration = Duration::from_millis(100);

    /// Creates a budget of `slot_count` index slots.
    pub const fn new(slot_count: usize) -> Self {
        Self { remaining: slot_count, free_step_count: 0 }
    }

    /// Returns the number of index slots for the next step, or `None` if the replica should reply.
    pub fn next_step(&self) -> Option<usize> {
        Some(self.remaining.min(Self::STEP_SLOTS_MAX)).filter(|it| *it > 0)
    }

    /// Records a step that has found `key_count` keys, and ended `elapsed` after the call began.
    pub fn on_step(&mut self, key_count: usize, elapsed: Duration) {
        if elapsed >= Self::TIME_MAX {
            self.remaining = 0;
        } else if key_count == 0 && self.free_step_count < Self::FREE_STEP_COUNT_MAX {
            self.free_step_count += 1;
        } else {
            self.remaining = self.remaining.saturating_sub(Self::STEP_SLOTS_MAX);
        }
    }
}

/// The queries of one step, and the replies so far.
#[derive(Debug)]
pub struct ReplicatedStep {
    state: ClusterState,
    quorums: QuorumConfig,
    call: Call,
    unqueried: VecDeque<NodeId>,
    /// `usize::MAX` if all nodes are queried.
    replies_needed: usize,
    responders: Vec<NodeId>,
    /// For each key, the nodes that returned it.
    holders: BTreeMap<Position, Vec<NodeId>>,
    /// The earliest position at which a node stopped. Later keys belong to the next step.
    resume_at: Option<Position>,
    is_unordered: bool,
}

impl ReplicatedStep {
    /// Creates a step over about `budget` index slots in token order. In a large cluster, the step
    /// ends at the first token for which `is_selected` returns false. Only selected slots need a quorum.
    pub fn by_token(
        state: ClusterState,
        quorums: QuorumConfig,
        from: Token,
        budget: usize,
        is_selected: impl Fn(Token) -> bool,
    ) -> Self {
        let budget = u32::try_from(budget).unwrap_or(u32::MAX);
        let call = |to: Token| Call::Scan { from: from.0, to: to.0, budget };
        let is_small = state.topology.members.len() <= QUERY_ALL_MEMBERS_MAX;
        let mut slots = (from.slot().number()..SLOT_COUNT).filter_map(Slot::new);
        let last = slots.rfind(|it| is_selected(it.first())).unwrap_or_else(|| from.slot()).last();
        if (is_small && last.slot() != from.slot()) || state.topology.migrating_count() > 0 {
            return Self::new(state, quorums, call(last));
        }
        let sorted_replicas = |token| {
            let mut nodes = state.placement.replicas(token).to_vec();
            nodes.sort_unstable();
            nodes
        };
        let (replicas, mut to) = (sorted_replicas(from), state.placement.run_end(from));
        while let Some(next) =
            to.next().filter(|it| sorted_replicas(*it) == replicas && is_selected(*it))
        {
            to = state.placement.run_end(next);
        }
        let mut step = Self::new(state, quorums, call(to.min(last)));
        step.replies_needed = quorums.read_size(replicas.len());
        step.unqueried.retain(|node| replicas.contains(node));
        // Query this node first.
        step.unqueried.make_contiguous().sort_by_key(|node| Some(*node) != step.state.local);
        step.resume_at = to.next().filter(|it| *it <= last).map(|token| (token, Vec::new()));
        step
    }

    /// Creates a step over about `budget` keys of a range in byte order. All nodes are queried,
    /// because each has keys throughout that order.
    pub fn by_key(
        state: ClusterState,
        quorums: QuorumConfig,
        KeyRange { first, end }: KeyRange,
        order: KeyOrder,
        budget: usize,
    ) -> Self {
        let budget = u32::try_from(budget).unwrap_or(u32::MAX);
        let call = match order {
            KeyOrder::Ascending => Call::Range { first, end, budget },
            KeyOrder::Descending => Call::ReverseRange { first, end, budget },
        };
        Self::new(state, quorums, call)
    }

    const fn order(&self) -> KeyOrder {
        if matches!(self.call, Call::ReverseRange { .. }) {
            KeyOrder::Descending
        } else {
            KeyOrder::Ascending
        }
    }

    fn new(state: ClusterState, quorums: QuorumConfig, call: Call) -> Self {
        Self {
            unqueried: state.alive.iter().copied().collect(),
            state,
            quorums,
            call,
            replies_needed: usize::MAX,
            responders: Vec::new(),
            holders: BTreeMap::new(),
            resume_at: None,
            is_unordered: false,
        }
    }

    /// Returns the next node to query, or `None` if the step is complete. A node that fails is
    /// skipped.
    pub fn poll_call(&mut self) -> Option<(NodeId, Call)> {
        if self.responders.len() >= self.replies_needed {
            return None;
        }
        Some((self.unqueried.pop_front()?, self.call.clone()))
    }

    /// Returns the nodes to query and their call, for a driver that queries them concurrently.
    pub fn take_calls(&mut self) -> (Vec<NodeId>, Call) {
        (self.unqueried.drain(..).collect(), self.call.clone())
    }

    /// Returns true if the step can finish without further replies. A migrating slot also needs a quorum of
    /// its next replicas, which may have taken over.
    pub fn has_quorum(&self, is_selected: impl Fn(Token) -> bool) -> bool {
        let (placement, (from, end)) = (&self.state.placement, self.token_range());
        let has_next_quorum = |token| {
            let next = || placement.replica_set(token).next();
            let count = next().filter(|it| self.responders.contains(it)).count();
            !placement.replica_set(token).is_migrating()
                || count >= self.quorums.read_size(next().count())
        };
        let runs = std::iter::successors(Some(from), |it| placement.run_end(*it).next());
        let mut runs = runs.take_while(|token| end.is_none_or(|end| *token < end));
        self.check_quorum(is_selected).is_ok()
            && (!placement.is_migrating() || runs.all(has_next_quorum))
    }

    /// Returns true if the step has failed, and further members could make it succeed.
    pub fn lacks_replies(&self, is_selected: impl Fn(Token) -> bool) -> bool {
        !self.is_unordered
            && self.responders.len() < self.state.topology.members.len()
            && self.check_quorum(is_selected).is_err()
    }

    /// Handles the reply of a node.
    pub fn on_reply(&mut self, node: NodeId, reply: CallReply) {
        let (keys, next, pending) = match reply {
            CallReply::Keys(keys, next, pending) => {
                (keys, next.map(|next| (Token(next), Vec::new())), pending)
            }
            CallReply::Range(keys, next, pending) => {
                (keys, next.map(|next| (Token::MIN, next)), pending)
            }
            other => {
                self.is_unordered |= other == CallReply::Unordered;
                return;
            }
        };
        self.responders.push(node);
        let is_by_token = matches!(self.call, Call::Scan { .. });
        let position = |key: Vec<u8>| {
            (if is_by_token { self.state.placement.token(&key) } else { Token::MIN }, key)
        };
        for key in keys {
            self.holders.entry(position(key)).or_default().push(node);
        }
        for key in pending {
            self.holders.entry(position(key)).or_default().retain(|holder| *holder != node);
        }
        let stops = [self.resume_at.take(), next].into_iter().flatten();
        self.resume_at = stops.min_by(|a, b| self.order().compare(a, b));
    }

    /// Returns the state of the cluster at the start of the step.
    pub const fn state(&self) -> &ClusterState {
        &self.state
    }

    /// Returns true if a node does not keep its keys in byte order, in which case a step by key has
    /// no result.
    pub const fn is_unordered(&self) -> bool {
        self.is_unordered
    }

    /// Returns true if the replicas of the step's tokens differ between `state` and the start of
    /// the step, in which case the replies may be missing keys.
    pub fn is_outdated(&self, state: &ClusterState) -> bool {
        let (previous, current) = (&self.state.placement, &state.placement);
        let (from, end) = self.token_range();
        let next_run = |token: &Token| previous.run_end(*token).min(current.run_end(*token)).next();
        let runs = std::iter::successors(Some(from), next_run);
        state.topology.epoch != self.state.topology.epoch
            && runs.take_while(|token| end.is_none_or(|end| *token < end)).any(|token| {
                previous.replica_set(token).current() != current.replica_set(token).current()
            })
    }

    /// Returns the keys whose tokens are wanted, in order, and the position at which to resume.
    /// Fails with [`Error::NotApplied`] unless a read quorum has replied for each of those.
    pub fn finish(
        self,
        is_selected: impl Fn(Token) -> bool,
    ) -> Result<(Vec<Candidate>, Option<Position>), Error> {
        let (placement, order) = (&self.state.placement, self.order());
        let have_all_replied = self.responders.len() == self.state.topology.members.len();
        if matches!(self.call, Call::Scan { .. }) || !have_all_replied {
            self.check_quorum(&is_selected)?;
        }
        let is_before_stop = |position: &Position| {
            self.resume_at.as_ref().is_none_or(|it| order.compare(position, it).is_lt())
        };
        let in_range = order
            .arrange(self.holders.into_iter())
            .take_while(|(position, _)| is_before_stop(position));
        let candidates = in_range.filter_map(|((_, key), holders)| {
            let token = placement.token(&key);
            let mut replied =
                placement.replicas(token).iter().filter(|it| self.responders.contains(it));
            let needs_read = replied.any(|it| !holders.contains(it));
            is_selected(token).then_some(Candidate { key, needs_read })
        });
        Ok((candidates.collect(), self.resume_at))
    }

    /// Returns the first token that the step covers and its exclusive end, if it has one.
    fn token_range(&self) -> (Token, Option<Token>) {
        let Call::Scan { from, to, .. } = self.call else { return (Token::MIN, None) };
        (Token(from), self.resume_at.as_ref().map(|(token, _)| *token).or_else(|| Token(to).next()))
    }

    /// Checks that a read quorum has replied for every selected token of the step.
    fn check_quorum(&self, is_selected: impl Fn(Token) -> bool) -> Result<(), Error> {
        let placement = &self.state.placement;
        let (from, end) = self.token_range();
        let mut next = Some(from);
        while let Some(token) = next.filter(|token| end.is_none_or(|end| *token < end)) {
            let replicas = placement.replicas(token);
            let reachable = replicas.iter().filter(|it| self.responders.contains(it)).count();
            let needed = self.quorums.read_size(replicas.len());
            if reachable < needed && is_selected(token) {
                return Err(Error::NotApplied { why: OpError::TooFew { reachable, needed } });
            }
            next = if reachable < needed { token.slot().last() } else { placement.run_end(token) }
                .next();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use gridkv_cluster::quorum::ReplicaState;
    use gridkv_cluster::topology::placement::Placement;
    use gridkv_cluster::topology::{Member, Topology};

    use super::*;

    /// Returns a two-member cluster in which `owner` is the only replica of all keys.
    fn state(epoch: u64, owner: u16) -> ClusterState {
        let member = |node: u16| Member {
            id: node.into(),
            node,
            key: [0; 32],
            name: format!("n{node}"),
            address: ([127, 0, 0, 1], node).into(),
            client_endpoint: None,
            zone: String::new(),
            weight: 1,
            ring_seed: node.into(),
            shard_count: 1,
            store: 1,
            version: 1,
        };
        let mut topology = Topology::bootstrap(1, [0; 16], 1, member(1));
        topology.members.push(member(2));
        topology.epoch = epoch;
        topology.slots[0].current = [owner].into_iter().collect();
        ClusterState {
            is_collecting: false,
            placement: Arc::new(Placement::new(&topology)),
            topology: Arc::new(topology),
            local: Some(NodeId(1)),
            alive: [NodeId(1), NodeId(2)].into(),
            suspected: BTreeSet::new(),
            stopping: BTreeSet::new(),
            replica_state: ReplicaState::Serving,
            frozen: gridkv_cluster::topology::FlushScope::NONE,
            has_restarted: false,
        }
    }

    /// Returns the sizes of a call's steps. `step` returns the keys and milliseconds of each.
    fn steps(slot_count: usize, step: impl Fn(usize) -> (usize, u64)) -> Vec<usize> {
        let (mut budget, mut sizes, mut elapsed) =
            (CallBudget::new(slot_count), Vec::new(), Duration::ZERO);
        while let Some(size) = budget.next_step() {
            let (key_count, millis) = step(sizes.len());
            elapsed += Duration::from_millis(millis);
            budget.on_step(key_count, elapsed);
            sizes.push(size);
        }
        sizes
    }

    #[test]
    fn call_continues_to_the_first_key() {
        assert_eq!(steps(256, |_| (1, 0)), [256]);
        assert_eq!(steps(5_000, |_| (1, 0)), [2_048, 2_048, 904]);
        assert_eq!(steps(256, |number| (usize::from(number == 9), 0)), [256; 10]);
    }

    #[test]
    fn steps_are_bounded_by_count_and_time() {
        assert_eq!(steps(0, |_| (0, 0)), [0; 0]);
        assert_eq!(steps(256, |_| (0, 0)), [256; 33]);
        assert_eq!(steps(256, |_| (0, 60)), [256; 2]);
        assert_eq!(steps(50_000, |_| (1, 60)), [2_048; 2]);
    }

    #[test]
    fn keys_of_open_batches_need_a_read() {
        let range = KeyRange::from_prefix(b"k".to_vec());
        let mut step = ReplicatedStep::by_key(
            state(1, 1),
            QuorumConfig::default(),
            range,
            KeyOrder::Ascending,
            10,
        );
        let (node, call) = step.poll_call().unwrap();
        let record = |key: &'static str| {
            (Token::MIN, Mutation::new(key.as_bytes(), None, gridkv_cluster::Version::ZERO))
        };
        let pending = pending_keys(&call, ["j", "k2", "k3", "l"].into_iter().map(record));
        step.on_reply(node, CallReply::Range(vec!["k1".into(), "k2".into()], None, pending));
        let expected = [("k1", false), ("k2", true), ("k3", true)]
            .map(|(key, needs_read)| Candidate { key: key.into(), needs_read });
        assert_eq!(step.finish(|_| true).unwrap().0, expected);
    }

    #[test]
    fn migrating_slot_needs_both_quorums() {
        for (responders, has_quorum) in [(&[1][..], false), (&[2], false), (&[1, 2], true)] {
            let mut state = state(1, 1);
            let mut topology = Topology::clone(&state.topology);
            topology.slots[0].next = [2].into_iter().collect();
            (state.placement, state.topology) =
                (Arc::new(Placement::new(&topology)), Arc::new(topology));
            let mut step =
                ReplicatedStep::by_token(state, QuorumConfig::default(), Token::MIN, 10, |_| true);
            for node in responders {
                step.on_reply(NodeId(*node), CallReply::Keys(Vec::new(), None, Vec::new()));
            }
            assert_eq!(step.has_quorum(|_| true), has_quorum, "{responders:?}");
        }
    }

    /// The new owner may reply before it has the keys, and the old owner after it has dropped them.
    #[test]
    fn step_is_outdated_only_by_migrated_replicas() {
        let quorums = QuorumConfig::default();
        let steps = [
            ReplicatedStep::by_token(state(1, 1), quorums, Token::MIN, 10, |_| true),
            ReplicatedStep::by_key(
                state(1, 1),
                quorums,
                KeyRange::default(),
                KeyOrder::Ascending,
                10,
            ),
        ];
        for step in steps {
            assert!(step.is_outdated(&state(2, 2)));
            assert!(!step.is_outdated(&state(2, 1)));
        }
    }
}
