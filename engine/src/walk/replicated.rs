//! Walks over keys that have copies on several nodes.
//!
//! A step asks at least as many replicas of its tokens as a read does. A key that all of them hold exists: at
//! least one of them would know of an acknowledged deletion. A key that only some of them hold is read.

use std::collections::BTreeMap;

use gridkv_cluster::Token;
use gridkv_cluster::member::ClusterState;
use gridkv_cluster::model::NodeId;
use gridkv_cluster::replication::Why;
use gridkv_cluster::topology::placement::Placement;
use gridkv_cluster::wire::call::{Call, CallAnswer};
use gridkv_core::error::Error;
use gridkv_storage::KeyRange;

use crate::cluster::redis_view::Leaders;
use crate::handle::Handle;

type Keys = Vec<Vec<u8>>;

/// In a cluster of up to this many members, all are asked about a whole stretch of tokens. In a larger one only the
/// replicas of the tokens at hand are asked, and they change every few slots.
const ASKED_COUNT_MAX: usize = 8;

/// Walks one step from `from` on; with `leaders`, only over slots that this node leads.
pub(crate) async fn step(
    handle: &Handle,
    from: Token,
    budget: usize,
    leaders: Option<&Leaders>,
) -> Result<(Keys, Option<Token>), Error> {
    let cluster_state = handle.cluster_state().await?;
    let (asked, to, enough) = if cluster_state.topology.members.len() <= ASKED_COUNT_MAX {
        (cluster_state.alive.iter().copied().collect(), Token::MAX, usize::MAX)
    } else {
        let (replicas, needed) = read_replicas(handle, &cluster_state, from)?;
        (replicas, run_end(&cluster_state.placement, from, leaders), needed)
    };
    let budget = u32::try_from(budget).unwrap_or(u32::MAX);
    let call = Call::Walk { from: from.0, to: to.0, budget };
    let copies = Copies::gather(handle, asked, enough, &call, |answer| match answer {
        CallAnswer::Keys(keys, next) => {
            let keys =
                keys.into_iter().map(|key| (cluster_state.placement.token(&key), key)).collect();
            Some((keys, next.map(|next| (Token(next), Vec::new()))))
        }
        _ => None,
    });
    let copies = copies.await?;
    let next = copies.stopped.as_ref().map(|(token, _)| *token).or_else(|| to.next());
    check_walked(handle, &cluster_state.placement, from, next, &copies.walked)?;
    Ok((copies.live(handle, &cluster_state.placement, leaders).await?, next))
}

/// A step in the order of keys; `None` when a node does not keep it.
///
/// All nodes are asked: each has keys everywhere in the order.
pub(super) async fn step_range(
    handle: &Handle,
    range: &KeyRange,
    budget: usize,
) -> Result<Option<(Keys, Option<Vec<u8>>)>, Error> {
    let cluster_state = handle.cluster_state().await?;
    let KeyRange { first, end } = range.clone();
    let call = Call::Range { first, end, budget: u32::try_from(budget).unwrap_or(u32::MAX) };
    let (asked, mut is_ordered) = (cluster_state.alive.iter().copied().collect(), true);
    let copies = Copies::gather(handle, asked, usize::MAX, &call, |answer| match answer {
        CallAnswer::Range(keys, next) => {
            let keys = keys.into_iter().map(|key| (Token::MIN, key)).collect();
            Some((keys, next.map(|next| (Token::MIN, next))))
        }
        CallAnswer::Unordered => {
            is_ordered = false;
            None
        }
        _ => None,
    });
    let copies = copies.await?;
    if !is_ordered {
        return Ok(None);
    }
    if copies.walked.len() < cluster_state.topology.members.len() {
        check_walked(handle, &cluster_state.placement, Token::MIN, None, &copies.walked)?;
    }
    let next = copies.stopped.as_ref().map(|(_, key)| key.clone());
    Ok(Some((copies.live(handle, &cluster_state.placement, None).await?, next)))
}

/// A key's place in the order of a walk, and the key.
type Placed = (Token, Vec<u8>);

/// What nodes have answered to one step of a walk.
#[derive(Default)]
struct Copies {
    walked: Vec<NodeId>,
    holders: BTreeMap<Placed, Vec<NodeId>>,
    /// Keys from here on are seen in the next step: the first node has stopped here.
    stopped: Option<Placed>,
}

impl Copies {
    /// Asks nodes until there are `enough` answers in which `read` finds keys, and where the node has stopped.
    async fn gather(
        handle: &Handle,
        asked: Vec<NodeId>,
        enough: usize,
        call: &Call,
        mut read: impl FnMut(CallAnswer) -> Option<(Vec<Placed>, Option<Placed>)>,
    ) -> Result<Self, Error> {
        let mut copies = Self::default();
        for node in asked {
            if copies.walked.len() == enough {
                break;
            }
            let answer = match handle.call(node, call.clone()).await {
                Ok(answer) => read(answer),
                // A node that fails is not counted. Whether the others are enough is checked later.
                Err(Error::Interrupted) => None,
                Err(error) => return Err(error),
            };
            let Some((keys, next)) = answer else { continue };
            copies.walked.push(node);
            for key in keys {
                copies.holders.entry(key).or_default().push(node);
            }
            copies.stopped = [copies.stopped, next].into_iter().flatten().min();
        }
        Ok(copies)
    }

    /// The keys that exist, in order.
    async fn live(
        self,
        handle: &Handle,
        placement: &Placement,
        leaders: Option<&Leaders>,
    ) -> Result<Keys, Error> {
        let mut keys = Keys::new();
        for (placed, holders) in self.holders {
            if self.stopped.as_ref().is_some_and(|stopped| placed >= *stopped) {
                break;
            }
            let (_, key) = placed;
            let token = placement.token(&key);
            if leaders.is_some_and(|leaders| !leaders.is_own(token)) {
                continue;
            }
            let mut replicas =
                placement.replicas(token).iter().filter(|it| self.walked.contains(it));
            if replicas.all(|it| holders.contains(it)) || handle.exists(&key).await? {
                keys.push(key);
            }
        }
        Ok(keys)
    }
}

/// Checks that for all tokens from the first on, and before the second, as many replicas were asked as a read
/// asks.
fn check_walked(
    handle: &Handle,
    placement: &Placement,
    from: Token,
    end: Option<Token>,
    walked: &[NodeId],
) -> Result<(), Error> {
    let quorums = handle.node().config.cluster.quorums();
    let mut next = Some(from);
    while let Some(token) = next.filter(|token| end.is_none_or(|end| *token < end)) {
        let replicas = placement.replicas(token);
        let reachable = replicas.iter().filter(|it| walked.contains(it)).count();
        let needed = quorums.to_read(replicas.len());
        if reachable < needed {
            return Err(Error::NotApplied { why: Why::TooFew { reachable, needed } });
        }
        next = placement.run_end(token).next();
    }
    Ok(())
}

/// The last token from `from` on whose copies are kept by the same nodes, in any order.
fn run_end(placement: &Placement, from: Token, leaders: Option<&Leaders>) -> Token {
    let sorted = |token| {
        let mut nodes = placement.replicas(token).to_vec();
        nodes.sort_unstable();
        nodes
    };
    let (nodes, mut end) = (sorted(from), placement.run_end(from));
    while let Some(next) = end.next()
        && sorted(next) == nodes
        && leaders.is_none_or(|leaders| leaders.is_own(next))
    {
        end = placement.run_end(next);
    }
    end
}

/// The replicas that answer, this node first, and the number of them that a read asks.
fn read_replicas(
    handle: &Handle,
    cluster_state: &ClusterState,
    token: Token,
) -> Result<(Vec<NodeId>, usize), Error> {
    let quorums = handle.node().config.cluster.quorums();
    let needed = quorums.to_read(cluster_state.placement.replicas(token).len());
    let replicas = cluster_state.placement.replicas(token).iter().copied();
    let mut replicas: Vec<NodeId> =
        replicas.filter(|node| cluster_state.alive.contains(node)).collect();
    if replicas.len() < needed {
        let why = Why::TooFew { reachable: replicas.len(), needed };
        return Err(Error::NotApplied { why });
    }
    replicas.sort_by_key(|node| Some(*node) != cluster_state.own);
    Ok((replicas, needed))
}

/// The number of keys: the sum over the members that answer, divided by the number of copies of all
/// keys that they hold. Exact if all members have the same share, and agree.
#[expect(clippy::cast_precision_loss, reason = "an estimate where shares differ")]
#[expect(clippy::cast_possible_truncation, reason = "a count")]
#[expect(clippy::cast_sign_loss, reason = "a count")]
pub(crate) async fn key_count(handle: &Handle) -> Result<u64, Error> {
    let cluster_state = handle.cluster_state().await?;
    let (mut copies, mut shares) = (0, 0.0);
    for node in &cluster_state.alive {
        if let Ok(CallAnswer::Count(count)) = handle.call(*node, Call::Count).await {
            copies += count;
            shares += cluster_state.placement.share(*node);
        }
    }
    if shares == 0.0 {
        return Err(Error::NotApplied { why: Why::TooFew { reachable: 0, needed: 1 } });
    }
    Ok((copies as f64 / shares).round() as u64)
}

/// Whether all members answer that they hold no keys, so that no earlier acknowledged write is left.
pub(crate) async fn is_empty(handle: &Handle) -> Result<bool, Error> {
    let cluster_state = handle.cluster_state().await?;
    // Members are asked one after the other, so a key that moves could be missed.
    let topology = &cluster_state.topology;
    if cluster_state.alive.len() < topology.members.len() || topology.moving_count() > 0 {
        return Ok(false);
    }
    for node in &cluster_state.alive {
        if handle.call(*node, Call::Count).await != Ok(CallAnswer::Count(0)) {
            return Ok(false);
        }
    }
    Ok(handle.cluster_state().await?.topology.epoch == topology.epoch)
}

/// A key at or behind a token drawn at random.
pub(crate) async fn random_key(handle: &Handle) -> Result<Option<Vec<u8>>, Error> {
    const STEP_SLOTS: usize = 512;
    let start = Token(fastrand::u64(..));
    let mut next = Some(start);
    let mut has_wrapped = false;
    while let Some(from) = next {
        let (keys, after) = step(handle, from, STEP_SLOTS, None).await?;
        if !keys.is_empty() {
            return Ok(Some(keys[fastrand::usize(..keys.len())].clone()));
        }
        next = after;
        if next.is_none() && !has_wrapped {
            (next, has_wrapped) = (Some(Token::MIN), true);
        }
        if has_wrapped && next.is_some_and(|next| next > start) {
            break;
        }
    }
    Ok(None)
}
