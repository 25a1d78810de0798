//! Implements the cluster-wide operations of the embedded API.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use gridkv_cluster::member::Input;
use gridkv_cluster::model::token::SLOT_COUNT;
use gridkv_cluster::wire::call::Report;
use gridkv_cluster::{NodeId, Token};
use gridkv_core::error::Error;
use gridkv_core::replication::ReplicationSetup;
use gridkv_core::shard::Shard;
use gridkv_storage::{KeyOrder, KeyRange};

use super::start::ClusterNode;
use super::status::reports::{is_broken, poll_reports};
use super::status::{MemberState, MemberStatus, Status, non_member_reason};
use super::{backup, calls, control, scan};
use crate::api::handle::Handle;
use crate::api::health::{ClusterMember, ClusterProblems};
use crate::api::plugin::{BoxFuture, Cluster, ScanStep};
use crate::config::Config;
use crate::runtime::lifecycle::startup::POLL_INTERVAL;
use crate::runtime::mailbox::{Message, Port, is_full};
use crate::runtime::node::{CONTROL_CORE, Node};
use crate::runtime::plugin::MemberLifecycle;
use crate::runtime::state::CoreState;

/// How long a verdict on the health waits for new reports, before it uses the cached ones. Probes commonly time out
/// after a second.
const REPORT_WAIT_MAX: Duration = Duration::from_millis(300);

/// Time allowed for the other members to learn that the node is stopping, and to receive the
/// replies to their earlier requests.
const LEAVE_GRACE: Duration = Duration::from_millis(250);

/// The implementation of [`Cluster`] and [`MemberLifecycle`] for a node that has peers.
pub(crate) struct ClusterOps;

impl Cluster for ClusterOps {
    fn shared_options(&self, node: &Node) -> Vec<(&'static str, String)> {
        super::settings::current(node)
    }

    fn members<'a>(&self, handle: &'a Handle) -> BoxFuture<'a, Result<Vec<ClusterMember>, Error>> {
        Box::pin(async {
            let members = Status::collect(handle).await?.members.into_iter();
            let members = members.map(|member| ClusterMember {
                name: member.id,
                address: member.address,
                clients: member.clients,
                zone: member.zone,
                state: member.state.name(),
                share: member.share,
                is_self: member.is_self,
            });
            Ok(members.collect())
        })
    }

    fn join_problem<'a>(&self, handle: &'a Handle) -> BoxFuture<'a, Result<Option<String>, Error>> {
        Box::pin(handle.caller().on_core(CONTROL_CORE, non_member_reason))
    }

    fn problems<'a>(&self, handle: &'a Handle) -> BoxFuture<'a, Result<ClusterProblems, Error>> {
        Box::pin(cluster_problems(handle))
    }

    fn disk_hang(&self, node: &Node) -> Option<Duration> {
        node.reports().disk_hang()
    }

    fn clear<'a>(&self, handle: &'a Handle) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(calls::clear_cluster(handle, None, || true))
    }

    fn scan_by_token<'a>(
        &self,
        handle: &'a Handle,
        from: Token,
        budget: usize,
    ) -> BoxFuture<'a, Result<ScanStep<Token>, Error>> {
        Box::pin(scan::step_by_token(handle, from, budget, None, |_| true))
    }

    fn scan_by_key<'a>(
        &self,
        handle: &'a Handle,
        range: &'a KeyRange,
        order: KeyOrder,
        budget: usize,
    ) -> BoxFuture<'a, Result<Option<ScanStep<Vec<u8>>>, Error>> {
        Box::pin(scan::step_by_key(handle, range, order, budget))
    }
}

impl MemberLifecycle for ClusterOps {
    fn replication_setup(&self, config: &Config) -> ReplicationSetup {
        ClusterNode::replication_setup(&config.cluster)
    }

    fn on_data_loss(&self, node: &Node) {
        if let Some(cluster) = node.cluster_node() {
            cluster.on_data_loss(cluster.store_id());
        }
    }

    fn start_scheduled_snapshot(
        &self,
        node: &Arc<Node>,
        name: &dyn Fn() -> String,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<(), String> {
        backup::start_staggered_snapshots(&Handle::for_command(node), name, is_cancelled)
            .map_err(|error| error.to_string())
    }

    /// Transfers this node's role as proposer to other nodes and notifies the members that it is
    /// stopping. Until they all know, they keep sending requests whose outcome would be unknown if
    /// the node had already exited.
    fn leave(&self, node: &Node, deadline: Instant) {
        let Some(cluster) = node.cluster_node() else { return };
        let has_live_peers = cluster.has_live_peers();
        if has_live_peers {
            start_draining(node, deadline);
        }
        while !control::try_notify(node, Input::Leave) && Instant::now() < deadline {
            sleep(POLL_INTERVAL);
        }
        if has_live_peers {
            sleep(LEAVE_GRACE);
        }
    }

    fn close(&self, node: &Node, is_clean: bool) {
        let Some(cluster) = node.cluster_node() else { return };
        cluster.stop_listening();
        if is_clean {
            cluster.record_clean_shutdown();
        }
    }
}

/// Puts every core into draining mode. Retries full mailboxes until `deadline`.
fn start_draining(node: &Node, deadline: Instant) {
    let drain = |state: &mut CoreState| {
        if let Some(replication) = &mut state.core.replication {
            replication.set_draining(true);
        }
    };
    let mut remaining: Vec<&Port> = node.ports.iter().collect();
    while !remaining.is_empty() && Instant::now() < deadline {
        remaining.retain(|port| is_full(&port.try_post(Message::Call(Box::new(drain)))));
        sleep(POLL_INTERVAL);
    }
}

async fn cluster_problems(handle: &Handle) -> Result<ClusterProblems, Error> {
    let problems = known_problems(handle).await?;
    if problems.incomplete_count == problems.unwritable_count {
        return Ok(problems);
    }
    // The recovery may have ended since the last reports.
    let poll = async { poll_reports(handle).await.map(drop) };
    futures_lite::future::or(poll, calls::pause(handle, REPORT_WAIT_MAX)).await?;
    known_problems(handle).await
}

async fn known_problems(handle: &Handle) -> Result<ClusterProblems, Error> {
    let status = Status::collect(handle).await?;
    let mut problems =
        ClusterProblems { members: unreachable_members(&status), ..Default::default() };
    let Some(mut leaders) = status.leaders.clone() else { return Ok(problems) };
    let reports: BTreeMap<_, _> = handle.node().reports().unexpired().into_iter().collect();
    // A member that has its own line, or is this node, explains why others cannot work with it.
    let explained: Vec<_> = (status.members.iter())
        .filter(|it| {
            let is_unreliable = reports.get(&it.id).is_some_and(|it| it.has(Report::UNRELIABLE));
            it.is_self || it.state != MemberState::Alive || is_unreliable
        })
        .map(|it| Report::cut_off_from(&it.id))
        .collect();
    problems.has_sound_peers = problems.members.is_empty()
        && !reports.is_empty()
        && reports.values().all(|it| it.problems.iter().all(|it| explained.contains(it)));
    problems.members.extend(broken_links(handle, &status).await?);
    let mut absent = Vec::new();
    for member in status.members.iter().filter(|it| it.is_in_topology()) {
        let report = reports.get(&member.id);
        let lasting = report.into_iter().flat_map(Report::lasting_problems);
        let lasting = lasting.filter(|problem| !explained.contains(problem));
        problems.members.extend(lasting.map(|problem| format!("{}: {problem}", member.id)));
        if report.is_some_and(is_broken)
            || matches!(member.state, MemberState::Dead | MemberState::Left)
        {
            leaders.exclude(NodeId(member.node));
            absent.push(member.id.as_str());
        }
    }
    let quorums = handle.node().config.cluster.quorums();
    problems.unwritable_count = leaders.slot_counts(quorums, &BTreeSet::new()).failed;
    let is_full = |it: &Report| it.has(Report::DISK_FULL) || it.has(Report::MEMORY_FULL);
    let mut with_space = leaders.clone();
    let full = status.members.iter().filter(|it| reports.get(&it.id).is_some_and(is_full));
    full.for_each(|it| with_space.exclude(NodeId(it.node)));
    problems.lacks_space = with_space.slot_counts(quorums, &BTreeSet::new()).failed == SLOT_COUNT;
    let mut failed_without = |is_excluded: fn(&Report) -> bool| {
        let excluded =
            status.members.iter().filter(|it| reports.get(&it.id).is_some_and(is_excluded));
        excluded.for_each(|it| leaders.exclude(NodeId(it.node)));
        leaders.slot_counts(quorums, &BTreeSet::new()).failed
    };
    problems.unrecovered_count =
        failed_without(|it| it.has(Report::RECOVERING) && !it.has(Report::PARTLY_RECOVERED));
    problems.incomplete_count = failed_without(|it| it.has(Report::RECOVERING));
    let counts = leaders.replica_counts(quorums);
    if counts.min < counts.target {
        let keys = if counts.is_uniform { "every key has" } else { "some keys have" };
        problems.redundancy.push(format!("{keys} {} of {} replicas", counts.min, counts.target));
        if counts.is_critical {
            problems.redundancy.push("one more loss stops writes".to_owned());
        }
    }
    if !absent.is_empty() {
        problems.members.extend(tombstone_backlog(handle, &absent.join(", ")).await?);
    }
    Ok(problems)
}

/// Returns one line for each member that is alive, but that a core of this node cannot reach.
async fn broken_links(handle: &Handle, status: &Status) -> Result<Vec<String>, Error> {
    let failing = |it: &mut CoreState| Some(it.core.replication.as_ref()?.failing_links().clone());
    let failing = handle.caller().on_all_cores(failing).await?;
    let members = status.members.iter().filter(|member| {
        member.state == MemberState::Alive
            && failing.iter().flatten().any(|it| it.contains(&NodeId(member.node)))
    });
    Ok(members.map(|it| format!("the link from this node to {} is down", it.id)).collect())
}

/// Describes the tombstones that cannot be collected without the `absent` members, if they are many.
async fn tombstone_backlog(handle: &Handle, absent: &str) -> Result<Option<String>, Error> {
    let has_many = |it: &mut CoreState| it.core.shards.iter().any(Shard::has_many_tombstones);
    if !handle.caller().on_all_cores(has_many).await?.contains(&true) {
        return Ok(None);
    }
    let stats = handle.stats().await?;
    Ok(Some(format!(
        "{} tombstones ({} KiB of memory) cannot be collected without {absent} and will fill this \
         node: start or replace the member, or run `gridkv remove`",
        stats.tombstone_count,
        stats.tombstone_bytes >> 10,
    )))
}

/// Returns one line for each dead or suspected member.
fn unreachable_members(status: &Status) -> Vec<String> {
    let describe_member = |member: &MemberStatus| {
        let since = member.unreachable_seconds.map_or_else(String::new, |seconds| {
            format!(" for {}", humantime::format_duration(Duration::from_secs(seconds)))
        });
        let remedy = if member.is_overdue { ": start, replace or remove it" } else { "" };
        match member.state {
            MemberState::Dead => Some(format!("{} dead{since}{remedy}", member.id)),
            MemberState::Suspect => Some(format!("{} suspected to be dead", member.id)),
            _ => None,
        }
    };
    status.members.iter().filter(|it| it.is_in_topology()).filter_map(describe_member).collect()
}
