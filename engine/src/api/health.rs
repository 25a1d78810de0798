//! Engine health, for the embedding application and for supervisors.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::Ordering;
use std::time::Duration;

use gridkv_cluster::model::token::SLOT_COUNT;
use gridkv_core::error::Error;
use gridkv_core::machine::stalls::{Stalls, StuckWork};
use gridkv_core::replication::readiness::UnreadyReason;
use gridkv_core::shard::Shard;

use crate::api::handle::Handle;
use crate::api::metrics::{Totals, prometheus};
use crate::api::plugin::ApiState;
use crate::backup::snapshot::Snapshots;
use crate::runtime::executor::sleep;
use crate::runtime::state::CoreState;

/// Polling interval of `wait_ready`.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// For this long after its start, a node may miss slots only because it is still connecting.
const CONNECT_TIME: Duration = Duration::from_secs(5);

/// The health of an engine. See [`Handle::health`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Health {
    /// The indexes of the cores that have stopped after a panic. Their keys are unavailable.
    pub stopped_cores: Vec<usize>,
    /// The reasons why some requests at `quorum` cannot be served; empty if all can. A full disk or
    /// memory is not among them, because reads and deletions are still served.
    pub unready: Vec<String>,
    /// True if [`Health::unready`] lists only failures of other members, and this node still serves
    /// some requests. Clients would gain nothing by avoiding it.
    pub is_partly_available: bool,
    /// The number of slots, of 16,384, that lack a quorum of reachable replicas with working disks.
    pub unavailable_slot_count: u16,
    /// Problems that do not prevent serving requests, such as unreachable members,
    /// under-replication or a full disk. Checked only if [`Health::unready`] is empty.
    pub degraded: Vec<String>,
    /// The reason why this node rejects writes while serving reads and deletions: its disk or
    /// memory is full, or no slot has enough replicas that can store writes.
    /// `None` if it accepts writes. In a cluster, writes still succeed if enough
    /// other replicas have space.
    pub writes_refused: Option<String>,
    /// True if clients should prefer other nodes although this one serves requests: it is draining
    /// (see [`Handle::drain`]), is catching up after a restart, is the only member whose requests keep
    /// timing out, or the other members are still learning that it is up.
    pub rejects_clients: bool,
}

/// A one-word summary of an engine's health.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HealthVerdict {
    /// The engine is healthy.
    Ok,
    /// All requests are served, but something needs attention.
    Degraded,
    /// Some or all requests at `quorum` are not served.
    Down,
}

impl HealthVerdict {
    /// Returns `ok`, `degraded` or `down`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Degraded => "degraded",
            Self::Down => "down",
        }
    }
}

impl fmt::Display for Health {
    /// Formats one line, such as `DEGRADED: c dead for 12s; every key has 2 of 3 replicas; one more
    /// loss stops writes`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.verdict().name().to_uppercase())?;
        let reasons = self.reasons();
        if reasons.is_empty() { Ok(()) } else { write!(f, ": {}", reasons.join("; ")) }
    }
}

impl Health {
    /// Returns the one-word summary.
    #[must_use]
    pub const fn verdict(&self) -> HealthVerdict {
        match (self.unready.is_empty(), self.degraded.is_empty()) {
            (false, _) => HealthVerdict::Down,
            (true, false) => HealthVerdict::Degraded,
            (true, true) => HealthVerdict::Ok,
        }
    }

    /// Returns the reasons for the verdict, which are empty for a healthy engine.
    #[must_use]
    pub fn reasons(&self) -> &[String] {
        if self.unready.is_empty() { &self.degraded } else { &self.unready }
    }

    /// Returns true if clients should use this node: it serves all requests at `quorum` or is
    /// [partly available](Health::is_partly_available), and is not turning clients away.
    #[must_use]
    pub const fn is_ready(&self) -> bool {
        (self.unready.is_empty() || self.is_partly_available) && !self.rejects_clients
    }

    /// Returns true if clients that write should use this node: it is ready and accepts writes.
    #[must_use]
    pub const fn accepts_writes(&self) -> bool {
        self.is_ready() && self.writes_refused.is_none()
    }
}

/// This node's view of a cluster member.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct ClusterMember {
    /// The member's name.
    pub name: String,
    /// The member's cluster address.
    pub address: String,
    /// The member's client address, if it advertises one.
    pub clients: Option<String>,
    /// The member's zone; empty for none.
    pub zone: String,
    /// `alive`, `suspect`, `dead`, `left` or `joining`.
    pub state: &'static str,
    /// The fraction of all keys that the member replicates, from 0 to 1.
    pub share: f64,
    /// True if the member is this node.
    pub is_self: bool,
}

impl Handle {
    /// Returns the health of the engine, as reported by `/healthz` and `/readyz`.
    ///
    /// # Errors
    ///
    /// [`Error::Closed`], or [`Error::CoreStopped`] if a core stops during the call.
    #[doc = cancel_safety!(read)]
    pub async fn health(&self) -> Result<Health, Error> {
        if self.node().closed.load(Ordering::Acquire) {
            return Err(Error::Closed);
        }
        let mut health = Health { stopped_cores: self.stopped_cores(), ..Health::default() };
        if !health.stopped_cores.is_empty() {
            health.unready.push(format!("stopped cores: {:?}", health.stopped_cores));
            return Ok(health);
        }
        if self.node().shutdown_requested.load(Ordering::Acquire) {
            health.unready.push("stopping".to_owned());
            return Ok(health);
        }
        let cores = self.caller().on_all_cores(core_health).await?;
        let fullness_reason = cores.iter().find_map(|it| it.fullness_reason).map(str::to_owned);
        let is_disk_full = cores.iter().any(|it| it.is_disk_full);
        health.unready = self.unready_reasons(&cores).await?;
        let is_draining = self.node().draining.load(Ordering::Acquire);
        health.rejects_clients = is_draining || cores.iter().any(|core| core.is_starting);
        if is_draining {
            health.degraded.push("draining: clients should use other nodes".to_owned());
        }
        if cores.iter().any(|core| core.is_behind) {
            // After an interruption of all links, every member may be behind.
            health.rejects_clients |= cores.iter().any(|core| core.is_catching_up);
            health.degraded.push("catching up on the writes that this node has missed".to_owned());
        }
        let cluster = match self.cluster() {
            Some(cluster) => cluster.problems(self).await?,
            None => ClusterProblems::default(),
        };
        self.add_outage(&mut health, &cores, &cluster);
        health.writes_refused = health.writes_refused.or_else(|| fullness_reason.clone());
        if cluster.lacks_space {
            health
                .writes_refused
                .get_or_insert_with(|| "too few replicas can store writes".to_owned());
        }
        if !health.unready.is_empty() {
            // Damage, or a full disk or memory, may be why the node cannot catch up.
            health.unready.extend(fullness_reason.into_iter().chain(describe_damage(&cores)));
            return Ok(health);
        }
        health.rejects_clients |= cluster.has_sound_peers && describe_timeouts(&cores).is_some();
        health.degraded.extend(cluster.members.into_iter().chain(cluster.redundancy));
        health.degraded.extend(describe_stalls(&cores));
        health.degraded.extend(describe_timeouts(&cores));
        health.degraded.extend(describe_damage(&cores));
        health.degraded.extend(Snapshots::of(self.node()).problems());
        health.degraded.extend(fullness_reason);
        if is_disk_full {
            health.degraded.extend(Snapshots::of(self.node()).space_problem());
        }
        Ok(health)
    }

    /// Adds the slots that have no quorum to `health`.
    fn add_outage(&self, health: &mut Health, cores: &[CoreHealth], cluster: &ClusterProblems) {
        let is_sound = health.unready.is_empty();
        let unreachable_count = cores.iter().map(CoreHealth::unreachable_count).sum();
        health.unavailable_slot_count = cluster.unwritable_count.max(unreachable_count);
        if let Some(outage) = describe_outage(unreachable_count, cluster.unwritable_count) {
            health.is_partly_available = is_sound
                && unreachable_count < SLOT_COUNT
                && self.node().started_at.elapsed() > CONNECT_TIME;
            let has_no_writes = cluster.unwritable_count == SLOT_COUNT;
            health.writes_refused = has_no_writes.then(|| outage.clone());
            health.unready.push(outage);
            health.unready.extend_from_slice(&cluster.members);
        } else if let count @ 1.. = cluster.incomplete_count {
            health.unavailable_slot_count = count;
            health.is_partly_available = is_sound && cluster.unrecovered_count < SLOT_COUNT;
            health.unready.push(format!(
                "too few replicas of up to {count} of {SLOT_COUNT} slots have recovered"
            ));
            health.unready.extend_from_slice(&cluster.members);
        }
    }

    /// Returns the conditions of this node that keep it from serving all requests at `quorum`.
    async fn unready_reasons(&self, cores: &[CoreHealth]) -> Result<Vec<String>, Error> {
        let unready: Vec<&UnreadyReason> = cores.iter().flat_map(|core| &core.unready).collect();
        let lacks_membership = unready.iter().any(|it| matches!(it, UnreadyReason::NotMember));
        let mut reasons = describe_unready(&unready);
        if let Some(cluster) = self.cluster() {
            match cluster.join_problem(self).await {
                Ok(Some(reason)) => reasons.push(reason),
                // The node is a member, but its cores do not have the cluster state yet.
                Ok(None) if lacks_membership => reasons.push("the node is starting".to_owned()),
                Ok(None) | Err(_) => {}
            }
        }
        let failed_shards: Vec<&u16> = cores.iter().flat_map(|core| &core.failed_shards).collect();
        if !failed_shards.is_empty() {
            reasons.push(format!(
                "these shards reject writes because their WAL has failed: {failed_shards:?}; see \
                 the node's log, then restart it"
            ));
        }
        // An idle store has no unfinished operation.
        let probe = self.cluster().and_then(|it| it.disk_hang(self.node()));
        if let Some(waited) = cores.iter().filter_map(|core| core.disk_hang).chain(probe).max() {
            let waited = humantime::format_duration(Duration::from_secs(waited.as_secs()));
            reasons.push(format!("the disk has not responded for {waited}"));
        }
        let is_deadlocked = cores.iter().any(|core| core.stalls.oldest.is_some())
            && !cores.iter().any(|core| core.stalls.is_working);
        self.node().is_deadlocked.store(is_deadlocked, Ordering::Relaxed);
        if is_deadlocked {
            reasons.extend(describe_stalls(cores));
        }
        Ok(reasons)
    }

    /// Starts or stops draining, which prepares the engine for shutdown. While it drains,
    /// [`Handle::health`] and `/readyz` direct clients to other nodes, and other nodes take over
    /// proposing its read-modify-write commands. Requests that still arrive are served as before.
    ///
    /// # Errors
    ///
    /// [`Error::Closed`], or [`Error::CoreStopped`] if a core stops during the call.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: the node may have started to drain.
    pub async fn drain(&self, is_draining: bool) -> Result<(), Error> {
        self.node().draining.store(is_draining, Ordering::Release);
        let apply_draining = move |state: &mut CoreState| {
            if let Some(replication) = &mut state.core.replication {
                replication.set_draining(is_draining);
            }
        };
        self.caller().on_all_cores(apply_draining).await?;
        tracing::info!(is_draining, "drain state changed");
        Ok(())
    }

    /// Waits until the engine can serve all requests at `quorum`. In a cluster, this node and
    /// enough others must be members.
    ///
    /// # Errors
    ///
    /// [`Error::CoreStopped`] if a core has stopped, because the engine then never becomes ready,
    /// and the errors of [`Handle::health`].
    #[doc = cancel_safety!(read)]
    pub async fn wait_ready(&self) -> Result<(), Error> {
        loop {
            let health = self.health().await?;
            if let Some(core) = health.stopped_cores.first() {
                return Err(Error::CoreStopped { core: *core });
            }
            if health.is_ready() && health.unready.is_empty() {
                return Ok(());
            }
            // Use a core's timer, so that this works with any executor.
            self.spawn_on([], |_| sleep(POLL_INTERVAL)).await?.await?;
        }
    }

    /// Waits until a core stops, because of a panic or shutdown. Returns the index of the core.
    #[doc = cancel_safety!(read)]
    pub async fn core_stopped(&self) -> usize {
        loop {
            // Register before checking, so that a core that stops in between is not missed.
            let listener = self.node().core_stopped.listen();
            if let Some(core) = self.stopped_cores().first() {
                return *core;
            }
            listener.await;
        }
    }

    /// Returns the members of the cluster, including this node. Empty for a standalone node.
    ///
    /// # Errors
    ///
    /// As [`Handle::health`].
    #[doc = cancel_safety!(read)]
    pub async fn members(&self) -> Result<Vec<ClusterMember>, Error> {
        match self.cluster() {
            Some(cluster) => cluster.members(self).await,
            None => Ok(Vec::new()),
        }
    }

    /// Returns the [names](ClusterMember::name) of the members that replicate `key`. The first one leads
    /// the key's slot while it is available, so linearizable calls are cheapest there. Empty for a
    /// standalone node. Costs one message to a core.
    ///
    /// # Errors
    ///
    /// As [`Handle::health`], and [`Error::NotApplied`] before the node has joined its cluster.
    #[doc = cancel_safety!(read)]
    pub async fn replicas_of(&self, key: impl AsRef<[u8]>) -> Result<Vec<String>, Error> {
        if !self.is_replicated() {
            return Ok(Vec::new());
        }
        let state = self.caller().cluster_state().await?;
        let nodes = state.placement.replica_set(state.placement.token(key.as_ref())).current();
        Ok(nodes
            .iter()
            .filter_map(|node| Some(state.topology.by_node(*node)?.name.clone()))
            .collect())
    }

    /// Returns all metrics in the Prometheus text format, as served at `/metrics`.
    ///
    /// # Errors
    ///
    /// As [`Handle::health`].
    #[doc = cancel_safety!(read)]
    pub async fn metrics(&self) -> Result<String, Error> {
        self.render_metrics(false).await
    }

    /// Like [`Handle::metrics`], with per-core series if `per_core` is true.
    pub(crate) async fn render_metrics(&self, per_core: bool) -> Result<String, Error> {
        let totals = Totals::collect(self).await?;
        let mut text = prometheus(self, &totals, per_core);
        text.push_str(&ApiState::of(self.node()).plugin.metrics(self).await?);
        Ok(text)
    }

    /// Returns [`Health::stopped_cores`] without contacting any core.
    #[must_use]
    pub fn stopped_cores(&self) -> Vec<usize> {
        self.node().stopped_cores()
    }
}

/// The problems of the other members of a cluster, and their consequences.
#[derive(Default)]
pub(crate) struct ClusterProblems {
    pub(crate) members: Vec<String>,
    /// True if there are other members, and none is down or reports a problem.
    pub(crate) has_sound_peers: bool,
    /// Describes under-replication.
    pub(crate) redundancy: Vec<String>,
    /// The slots that have no quorum of reachable replicas with working disks.
    pub(crate) unwritable_count: u16,
    /// True if no slot has such a quorum among the members that are not full.
    pub(crate) lacks_space: bool,
    /// The unwritable slots, and those whose quorum needs a member that is recovering.
    pub(crate) incomplete_count: u16,
    /// Like that, for the members that have recovered nothing yet.
    pub(crate) unrecovered_count: u16,
}

struct CoreHealth {
    /// How long the disk has not responded, if it counts as hung.
    disk_hang: Option<Duration>,
    /// Shards whose WAL has failed.
    failed_shards: Vec<u16>,
    damaged_shards: Vec<u16>,
    unready: Vec<UnreadyReason>,
    fullness_reason: Option<&'static str>,
    is_disk_full: bool,
    /// True if the other members are still learning that this node is up.
    is_starting: bool,
    is_catching_up: bool,
    is_behind: bool,
    stalls: Stalls,
}

impl CoreHealth {
    fn unreachable_count(&self) -> u16 {
        let count = |it: &_| if let UnreadyReason::NoQuorum(count) = *it { count } else { 0 };
        self.unready.iter().map(count).sum()
    }
}

fn describe_damage(cores: &[CoreHealth]) -> Option<String> {
    let shards: Vec<&u16> = cores.iter().flat_map(|core| &core.damaged_shards).collect();
    (!shards.is_empty())
        .then(|| format!("these shards have damaged data: {shards:?}; see the node's log"))
}

fn describe_outage(unreachable_count: u16, unwritable_count: u16) -> Option<String> {
    let count = unreachable_count.max(unwritable_count);
    let action = if count > unreachable_count { "store writes" } else { "be reached" };
    (count > 0).then(|| format!("too few replicas of {count} of {SLOT_COUNT} slots can {action}"))
}

/// Returns one line for each core on which requests make no progress.
fn describe_stalls(cores: &[CoreHealth]) -> impl Iterator<Item = String> {
    cores.iter().enumerate().filter_map(|(id, core)| {
        let Stalls { oldest, count, .. } = core.stalls;
        let StuckWork { name, awaited, waited } = oldest?;
        let waited = humantime::format_duration(Duration::from_secs(waited.as_secs()));
        let others = if count > 1 { format!(" (and {} more)", count - 1) } else { String::new() };
        Some(format!(
            "core {id}: {name} has been waiting on {} for {waited}{others}",
            awaited.name()
        ))
    })
}

fn describe_timeouts(cores: &[CoreHealth]) -> Option<String> {
    let longest = cores.iter().filter_map(|core| core.stalls.timing_out_for).max()?;
    let longest = humantime::format_duration(Duration::from_secs(longest.as_secs()));
    Some(format!("requests have been timing out for {longest}; check the members' disks and links"))
}

fn core_health(state: &mut CoreState) -> CoreHealth {
    let now = state.time();
    let core = &state.core;
    let (shards, replication) = (&core.shards, &core.replication);
    let failed_shards = shards.iter().filter(|shard| shard.has_failed()).map(Shard::index);
    CoreHealth {
        disk_hang: shards.iter().filter(|it| it.is_disk_hung()).map(Shard::disk_wait).max(),
        failed_shards: failed_shards.collect(),
        damaged_shards: shards.iter().filter(|it| it.is_damaged()).map(Shard::index).collect(),
        unready: replication.as_ref().map_or_else(Vec::new, |it| it.unready_reasons(now, shards)),
        fullness_reason: shards.capacity_warning(),
        is_disk_full: shards.iter().any(Shard::is_disk_full),
        is_starting: replication.as_ref().is_some_and(|it| it.is_recently_started(now)),
        is_behind: replication.as_ref().is_some_and(|it| it.is_behind()),
        is_catching_up: replication.as_ref().is_some_and(|it| it.is_catching_up()),
        stalls: core.stalls(),
    }
}

/// Returns one line for each reason why requests at `quorum` cannot be served.
fn describe_unready(reasons: &[&UnreadyReason]) -> Vec<String> {
    let mut lines = BTreeSet::new();
    let (mut incomplete_count, mut range_count) = (0, 0);
    for reason in reasons {
        let line = match reason {
            // The caller reports these in more detail.
            UnreadyReason::NotMember | UnreadyReason::NoQuorum(_) => continue,
            UnreadyReason::Frozen => "a topology change is in progress; writes are paused",
            UnreadyReason::Verifying => {
                "verifying with the other replicas that no acknowledged writes were lost"
            }
            UnreadyReason::Empty => "this node has lost its data and serves no keys",
            UnreadyReason::Recovering(incomplete, total) => {
                incomplete_count += *incomplete;
                range_count += *total;
                continue;
            }
            UnreadyReason::Flushing => "a flush is still being applied on this node",
            UnreadyReason::ClockSkew(reason) => {
                lines.insert(reason.to_string());
                continue;
            }
        };
        lines.insert(line.to_owned());
    }
    let mut lines: Vec<String> = lines.into_iter().collect();
    if range_count > 0 {
        lines.push(format!(
            "this node may have lost acknowledged writes: {incomplete_count} of {range_count} key \
             ranges have yet to be recovered from the other replicas"
        ));
    }
    lines
}
