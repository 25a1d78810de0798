//! Changes of the cluster that operators request from a node.

use gridkv_cluster::identity::PublicKey;
use gridkv_cluster::swim::State;
use gridkv_cluster::token::SLOT_COUNT;
use gridkv_cluster::topology::agreement::Failure;
use gridkv_cluster::topology::{Change, Refusal};
use gridkv_core::error::Error;

use super::host::PeerHost;
use crate::api::handle::Handle;
use crate::runtime::node::CONTROL_CORE;

/// A change of the cluster that an operator can request from any node; [`Order::Leave`] is about that node
/// itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    /// Remove this node.
    Leave {
        /// Even if fewer members than copies are left.
        is_forced: bool,
    },
    /// Remove a member that is gone for good.
    Remove {
        /// Its name, or its identity.
        member: String,
        /// Even if it is alive.
        is_forced: bool,
        /// Even if acknowledged writes are lost with it.
        accepts_loss: bool,
    },
    /// Exclude the owner of a key for good.
    Revoke {
        /// The key, or the name or the identity of the member that owns it.
        member: String,
        /// As for [`Order::Remove`].
        accepts_loss: bool,
    },
    /// Keep a member that was to leave.
    Stay {
        /// Its name, or its identity.
        member: String,
    },
    /// Keep this many copies, of which a write needs at least the second number; 0 leaves a number
    /// as it is.
    Replicas(u8, u8),
    /// Accept that this node may have lost data: it counts again with the data that it has.
    AcceptLoss,
}

impl Order {
    /// Whether the operator gives up acknowledged writes that are lost by it.
    const fn accepts_loss(&self) -> bool {
        matches!(
            self,
            Self::Remove { accepts_loss: true, .. } | Self::Revoke { accepts_loss: true, .. }
        )
    }
}

/// Carries out an order. Returns one line with the result, or with the reason why it was refused.
///
/// # Errors
///
/// When the node does not answer.
pub(crate) async fn order(handle: &Handle, order: Order) -> Result<Result<String, String>, Error> {
    if !handle.is_replicated() {
        return Ok(Err("this node is in no cluster".to_owned()));
    }
    let logged = order.clone();
    let change = handle.on_core(CONTROL_CORE, move |host| change_of(host, &logged)).await?;
    let change = match change {
        Ok(change) => change,
        Err(why) => return Ok(Err(why)),
    };
    if let Change::Revoke(key) = change {
        super::shut_out::shut_out(handle, PublicKey(key)).await?;
    }
    let (sender, receiver) = oneshot::async_channel();
    let accepts_loss = order.accepts_loss();
    let start = move |host: &mut PeerHost| {
        let change_request =
            if accepts_loss { PeerHost::request_with_loss } else { PeerHost::change_request };
        // The receiver may have been dropped.
        change_request(host, change, Box::new(move |result| drop(sender.send(result))));
    };
    handle.on_core(CONTROL_CORE, start).await?;
    let result = receiver.await.map_err(|_| Error::Interrupted)?;
    if let (Order::Revoke { member, .. }, Err(failure)) = (&order, &result) {
        return Ok(Ok(format!(
            "the key of {member} is shut out from this node at once. The other members have not agreed yet \
                 ({failure}): this node goes on proposing it, and they follow as soon as most of them answer"
        )));
    }
    let member_count = match &order {
        Order::Replicas(..) => handle.cluster_state().await?.topology.members.len(),
        _ => usize::MAX,
    };
    Ok(result.map(|_| done(&order, member_count)).map_err(|failure| match failure {
        Failure::Refused(Refusal::TooFewLeft) => {
            let remedy = "add a member first, lower `gridkv replicas`, or say --force";
            format!("{}: {remedy}", Refusal::TooFewLeft)
        }
        Failure::Refused(refusal) => refusal.to_string(),
        Failure::Unknown(refusal) => {
            format!("{refusal}: it may be done all the same, see `gridkv status`")
        }
    }))
}

/// The result that is reported once the members have agreed on an order.
fn done(order: &Order, member_count: usize) -> String {
    match order {
        Order::Leave { .. } => "this node hands over what it keeps, and ends after that".to_owned(),
        Order::Remove { member, .. } => {
            format!("{member} is a member no more once others have copies of what it kept")
        }
        Order::Revoke { member, .. } => {
            format!("the key of {member} is shut out from all members, and from this node at once")
        }
        Order::Stay { member } => format!("{member} stays"),
        Order::Replicas(count, _) if usize::from(*count) > member_count => format!(
            "{member_count} copies of each key are being made, as there are {member_count} members: \
             the others follow when more join"
        ),
        Order::Replicas(count, _) => format!("{count} copies of each key are being made"),
        Order::AcceptLoss => "this node counts with what it has".to_owned(),
    }
}

/// The change of the topology for an order, or the reason why it is not possible.
fn change_of(host: &PeerHost, order: &Order) -> Result<Change, String> {
    let change = find_change(host, order)?;
    let state = host.state().core.replication.as_ref().and_then(|replication| replication.state());
    let lost_count = state.map_or(0, |state| state.topology.lost_by(&change));
    if lost_count > 0 && !order.accepts_loss() {
        return Err(format!(
            "{lost_count} of {SLOT_COUNT} slots would lose most of their copies, and with them what clients were told \
             is written. Bring a lost member back, or wait until others have its copies: `gridkv status` shows what \
             moves. Or give up what only they have, with --accept-loss"
        ));
    }
    Ok(change)
}

fn find_change(host: &PeerHost, order: &Order) -> Result<Change, String> {
    let control = host.cluster().and_then(|cluster| cluster.control.as_ref());
    let member = &control.ok_or("this core does not speak for the node")?.member;
    let state = member.state().ok_or("this node is not a member of the cluster yet")?;
    let called = |name: &str| {
        let found = state.topology.called(name);
        found.ok_or_else(|| format!("there is no member called {name:?}: see `gridkv status`"))
    };
    match order {
        Order::Leave { is_forced } => {
            let own = state.own.and_then(|own| state.topology.by_node(own));
            let own = own.ok_or("this node is not a member of the cluster")?;
            Ok(Change::Leave(own.id, *is_forced))
        }
        Order::Remove { member: name, is_forced, .. } => {
            let found = called(name)?;
            let is_live = |state: State| matches!(state, State::Alive | State::Suspect);
            let seen = member.swim().member(found.id());
            if !is_forced && seen.is_some_and(|it| is_live(it.state)) {
                return Err(format!(
                    "{name} is alive: `gridkv leave` there hands over what it keeps; --force removes it \
                     all the same"
                ));
            }
            Ok(Change::Remove(found.id))
        }
        Order::Revoke { member: name, .. } => {
            if !control.is_some_and(|it| it.local.security.is_signing()) {
                return Err("nodes do not prove who they are here (cluster_security)".to_owned());
            }
            let key = name.parse::<PublicKey>().map(|key| key.0);
            Ok(Change::Revoke(key.or_else(|_| called(name).map(|it| it.key))?))
        }
        Order::Stay { member: name } => Ok(Change::Stay(called(name)?.id)),
        Order::Replicas(count, least) => Ok(Change::Replicas(*count, *least)),
        Order::AcceptLoss => {
            let own = state.own.and_then(|own| state.topology.by_node(own));
            let own = own.ok_or("this node is not a member of the cluster")?;
            if !state.topology.behind.contains(&own.node) {
                return Err("this node lacks nothing that it has acknowledged".to_owned());
            }
            Ok(Change::Heal(own.id, own.store))
        }
    }
}
