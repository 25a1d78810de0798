//! Topology changes that operators request through a node.

use std::num::NonZeroU8;

use gridkv_cluster::identity::PublicKey;
use gridkv_cluster::member::Input;
use gridkv_cluster::model::token::SLOT_COUNT;
use gridkv_cluster::swim::State;
use gridkv_cluster::topology::consensus::Failure;
use gridkv_cluster::topology::{Change, Refusal, ZoneId};
use gridkv_core::error::Error;

use crate::api::handle::Handle;
use crate::peers::host::PeerHost;
use crate::runtime::node::CONTROL_CORE;

/// An operator request to change the cluster. It can be sent to any node; [`AdminRequest::Leave`]
/// applies to the node that receives it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AdminRequest {
    /// Remove this node.
    Leave {
        /// Proceed even if fewer members remain than the replication factor.
        is_forced: bool,
    },
    /// Remove a permanently lost member.
    Remove {
        /// The member's name or ID.
        member: String,
        /// Proceed even if the member is alive.
        is_forced: bool,
        /// Proceed even if acknowledged writes are lost.
        accepts_loss: bool,
    },
    /// Permanently ban a node key.
    Revoke {
        /// The public key, or the name or ID of the member that holds it.
        member: String,
        /// As for [`AdminRequest::Remove`].
        accepts_loss: bool,
    },
    /// Cancel a member's leave or removal.
    CancelLeave {
        /// The member's name or ID.
        member: String,
    },
    /// Set the replication factor and the minimum number of replicas for a write. 0 leaves a value
    /// unchanged.
    SetReplicas(u8, u8),
    /// Prefer leaders in this zone, or in none if the name is empty.
    SetLeaderZone(String),
    /// Accept that this node may have lost data, so that it counts towards quorums again with the
    /// data it has.
    AcceptLoss,
}

impl AdminRequest {
    /// Returns true if the operator accepts the loss of acknowledged writes.
    const fn accepts_loss(&self) -> bool {
        matches!(
            self,
            Self::Remove { accepts_loss: true, .. } | Self::Revoke { accepts_loss: true, .. }
        )
    }
}

/// Executes an operator request. Returns one line with the result, or with the reason for
/// rejecting it. The outer error means that the control core did not respond.
pub(crate) async fn execute(
    handle: &Handle,
    request: AdminRequest,
) -> Result<Result<String, String>, Error> {
    if !handle.is_replicated() {
        return Ok(Err("this node is not part of a cluster".to_owned()));
    }
    let request_copy = request.clone();
    let change = handle
        .caller()
        .on_core(CONTROL_CORE, move |host| validated_change(host, &request_copy))
        .await?;
    let change = match change {
        Ok(change) => change,
        Err(reason) => return Ok(Err(reason)),
    };
    if let Change::Revoke(key) = change {
        crate::peers::auth::revoked_keys::ban(handle, PublicKey(key)).await?;
    }
    let (sender, receiver) = oneshot::async_channel();
    let input = if request.accepts_loss() { Input::ForcedChange } else { Input::ChangeRequest };
    let start = move |host: &mut PeerHost| host.propose(|tag| input(tag, change), sender);
    handle.caller().on_core(CONTROL_CORE, start).await?;
    let result = receiver.await.map_err(|_| Error::Interrupted)?;
    if let (AdminRequest::Revoke { member, .. }, Err(failure)) = (&request, &result) {
        return Ok(Ok(format!(
            "the key of {member} is now banned on this node. The other members have not agreed yet \
             ({failure}): this node keeps proposing the ban, and it takes effect on them once a \
             majority is reachable"
        )));
    }
    let member_count = match &request {
        AdminRequest::SetReplicas(..) => {
            Some(handle.caller().cluster_state().await?.topology.members.len())
        }
        _ => None,
    };
    Ok(result.map(|_| success_message(&request, member_count)).map_err(failure_message))
}

fn failure_message(failure: Failure) -> String {
    match failure {
        Failure::Refused(Refusal::TooFewLeft) => {
            let remedy = "add a member first, lower `gridkv replicas`, or use --force";
            format!("{}: {remedy}", Refusal::TooFewLeft)
        }
        Failure::Refused(refusal) => refusal.to_string(),
        Failure::Unknown(refusal) => {
            format!("{refusal}; the change may still have been applied, see `gridkv status`")
        }
    }
}

/// Returns the message reported once the change has been committed.
fn success_message(request: &AdminRequest, member_count: Option<usize>) -> String {
    match request {
        AdminRequest::Leave { .. } => {
            "this node is migrating its data to other members and will then exit".to_owned()
        }
        AdminRequest::Remove { member, .. } => {
            format!("{member} will be removed once its data has been re-replicated")
        }
        AdminRequest::Revoke { member, .. } => format!(
            "the key of {member} is banned on all members, with immediate effect on this node"
        ),
        AdminRequest::CancelLeave { member } => format!("{member} remains a member"),
        AdminRequest::SetReplicas(count, _) => match member_count {
            Some(member_count) if member_count < usize::from(*count) => format!(
                "creating {member_count} replicas of each key, because the cluster has only \
                 {member_count} members; the rest are created when more members join"
            ),
            _ => format!("creating {count} replicas of each key"),
        },
        AdminRequest::SetLeaderZone(zone) if zone.is_empty() => {
            "leaders are spread over all members".to_owned()
        }
        AdminRequest::SetLeaderZone(zone) => {
            format!("members in zone {zone} lead their slots while they are available")
        }
        AdminRequest::AcceptLoss => {
            "this node now counts towards quorums with the data it has".to_owned()
        }
    }
}

/// Translates a request into a topology change, or returns the reason why it is not possible.
fn validated_change(host: &PeerHost, request: &AdminRequest) -> Result<Change, String> {
    let change = resolve_change(host, request)?;
    let state = host.replication().and_then(|replication| replication.state());
    let lost_count = state.map_or(0, |state| state.topology.slots_lost_by(&change));
    if lost_count > 0 && !request.accepts_loss() {
        return Err(format!(
            "{lost_count} of {SLOT_COUNT} slots would lose a majority of their replicas, and \
             possibly acknowledged writes. Restart a lost member, or wait until its data is \
             re-replicated (`gridkv status` shows the progress). To discard the writes that only \
             those replicas have, use --accept-loss"
        ));
    }
    Ok(change)
}

/// Resolves the member that a request names and builds the corresponding topology change.
fn resolve_change(host: &PeerHost, request: &AdminRequest) -> Result<Change, String> {
    let control = host.control().ok_or("this core is not the control core")?;
    let state = control.member.state().ok_or("this node is not a member of the cluster yet")?;
    let find_member = |name: &str| {
        let target = state.topology.find_member(name);
        target.ok_or_else(|| format!("no member is named {name:?}; see `gridkv status`"))
    };
    let local = state.local.and_then(|node| state.topology.by_node(node));
    let local = local.ok_or("this node is not a member of the cluster");
    match request {
        AdminRequest::Leave { is_forced } => {
            Ok(Change::Leave { id: local?.id, is_forced: *is_forced })
        }
        AdminRequest::Remove { member, is_forced, .. } => {
            let target = find_member(member)?;
            let is_live = |state: State| matches!(state, State::Alive | State::Suspect);
            let swim_member = control.member.swim().member(target.id());
            if !is_forced && swim_member.is_some_and(|it| is_live(it.state)) {
                return Err(format!(
                    "{member} is alive: run `gridkv leave` on it to migrate its data, or use \
                     --force to remove it anyway"
                ));
            }
            Ok(Change::Remove { id: target.id })
        }
        AdminRequest::Revoke { member, .. } => {
            if !control.credentials.security.is_signing() {
                let cause = "node authentication is disabled (cluster_security)";
                return Err(format!("cannot revoke a key: {cause}"));
            }
            let key = member.parse::<PublicKey>().map(|key| key.0);
            Ok(Change::Revoke(key.or_else(|_| find_member(member).map(|it| it.key))?))
        }
        AdminRequest::CancelLeave { member } => {
            Ok(Change::CancelLeave { id: find_member(member)?.id })
        }
        AdminRequest::SetReplicas(count, write_replicas_min) => {
            Ok(Change::SetReplicas { count: *count, acks_min: NonZeroU8::new(*write_replicas_min) })
        }
        AdminRequest::SetLeaderZone(zone) => {
            if !zone.is_empty() && state.topology.members.iter().all(|it| it.zone != *zone) {
                return Err(format!("no member was started with --zone {zone:?}"));
            }
            Ok(Change::SetLeaderZone(ZoneId::of(zone)))
        }
        AdminRequest::AcceptLoss => {
            let local = local?;
            if !state.topology.recovering.contains(&local.node) {
                return Err("this node is not missing any acknowledged writes".to_owned());
            }
            Ok(Change::Recovered { id: local.id, store: local.store })
        }
    }
}
