//! The health of an engine, for the service around it and for supervisors.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::Ordering;
use std::time::Duration;

use gridkv_cluster::token::SLOT_COUNT;
use gridkv_core::disk_queue::Stuck;
use gridkv_core::error::Error;
use gridkv_core::replication::readiness::Unready;
use gridkv_core::shard::Shard;

use crate::api::handle::Handle;
use crate::runtime::executor::pause;
use crate::runtime::state::CoreState;
use crate::telemetry::metrics::{Totals, prometheus};

/// Interval between two checks whether the engine is ready.
const LOOK: Duration = Duration::from_millis(20);

/// The health of an engine: see [`Handle::health`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Health {
    /// Cores that have stopped after a panic, by number: their keys are not served.
    pub stopped_cores: Vec<usize>,
    /// The reasons why not all requests at `quorum` are served, one per entry; empty if all are. A full disk or memory is no
    /// reason: reads and deletions are still served.
    pub unready: Vec<String>,
    /// Problems while all requests are served: members that do not answer, missing copies, a full disk. Only looked
    /// for if [`Health::unready`] is empty.
    pub degraded: Vec<String>,
    /// Why this node's stores refuse writes while reads and deletions are served: the disk or the memory is full. `None`
    /// if they take writes. In a cluster, writes still succeed if enough other replicas have room.
    pub writes_refused: Option<String>,
    /// Whether clients should use other nodes for now, though requests are served here: the engine is about to
    /// stop (see [`Handle::drain`]), or the other members have just begun to hear of it.
    pub turns_away: bool,
}

/// The health of an engine, in one word.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HealthVerdict {
    /// All is well.
    Ok,
    /// All requests are served, but something needs attention.
    Degraded,
    /// Some or all requests at `quorum` are not served.
    Down,
}

impl HealthVerdict {
    /// `ok`, `degraded` or `down`.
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
    /// One line, such as `DEGRADED: c dead for 12s; every key has 2 of 3 copies; one more loss stops writes`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.verdict().name().to_uppercase())?;
        let reasons = self.reasons();
        if reasons.is_empty() { Ok(()) } else { write!(f, ": {}", reasons.join("; ")) }
    }
}

impl Health {
    /// The health in one word.
    #[must_use]
    pub const fn verdict(&self) -> HealthVerdict {
        match (self.unready.is_empty(), self.degraded.is_empty()) {
            (false, _) => HealthVerdict::Down,
            (true, false) => HealthVerdict::Degraded,
            (true, true) => HealthVerdict::Ok,
        }
    }

    /// The reasons for the verdict; empty if all is well.
    #[must_use]
    pub fn reasons(&self) -> &[String] {
        if self.unready.is_empty() { &self.degraded } else { &self.unready }
    }

    /// Whether clients should use this node: all requests at `quorum` are served, and will be.
    #[must_use]
    pub const fn is_ready(&self) -> bool {
        self.unready.is_empty() && !self.turns_away
    }

    /// Whether clients that write should use this node: it is ready, and refuses no writes.
    #[must_use]
    pub const fn takes_writes(&self) -> bool {
        self.is_ready() && self.writes_refused.is_none()
    }
}

/// A member of the cluster, as this node sees it.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct ClusterMember {
    /// Its name.
    pub name: String,
    /// The address at which other nodes reach it.
    pub address: String,
    /// The address at which clients reach it, if it has announced one.
    pub clients: Option<String>,
    /// Its zone; empty for none.
    pub zone: String,
    /// `alive`, `suspect`, `dead`, `left` or `joining`.
    pub state: &'static str,
    /// The part of all keys that it keeps a copy of, 0 to 1.
    pub share: f64,
    /// Whether it is this node.
    pub is_self: bool,
}

impl Handle {
    /// The health of the engine, as `/healthz` and `/readyz` report it.
    ///
    /// # Errors
    ///
    /// [`Error::Closed`], and [`Error::CoreStopped`] when a core stops meanwhile.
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
        let cores = self.on_all_cores(look).await?;
        let failed: Vec<u16> = cores.iter().flat_map(|it| &it.failed).copied().collect();
        let knows_none = cores.iter().any(|it| it.unready.contains(&Unready::NoMember));
        let full = cores.iter().find_map(|it| it.full).map(str::to_owned);
        let is_new = cores.iter().any(|it| it.is_new);
        let stuck: Vec<String> = cores.iter().filter_map(|it| it.stuck.clone()).collect();
        let lacks_quorum = |reasons: &Vec<Unready>| {
            reasons.iter().any(|reason| matches!(reason, Unready::NoQuorum(_)))
        };
        let lacks_quorum = cores.iter().any(|it| lacks_quorum(&it.unready));
        let mut lines = unready_lines(cores.into_iter().flat_map(|it| it.unready));
        if let Some(cluster) = self.node().cluster {
            match cluster.join_problem(self).await {
                Ok(Some(why)) => lines.push(why),
                // The node is in a cluster, but its cores have yet to hear of it.
                Ok(None) if knows_none => lines.push("the node is starting".to_owned()),
                _ => {}
            }
        }
        if !failed.is_empty() {
            lines.push(format!(
                "the logs of these shards have failed, they take no writes: {failed:?}; see the node's \
                 log, then restart it"
            ));
        }
        if lacks_quorum && let Some(cluster) = self.node().cluster {
            lines.extend(cluster.problems(self, false).await?);
        }
        if !lines.is_empty() {
            // It may be the reason why the node does not catch up.
            lines.extend(full.clone());
        }
        health.unready = lines;
        let is_draining = self.node().draining.load(Ordering::Acquire);
        health.turns_away = is_draining || is_new;
        if is_draining {
            health.degraded.push("draining: clients are to ask other nodes".to_owned());
        }
        if health.unready.is_empty() {
            if let Some(cluster) = self.node().cluster {
                health.degraded.extend(cluster.problems(self, true).await?);
            }
            health.degraded.extend(stuck);
            health.degraded.extend(self.node().snapshots.upload_trouble());
            health.degraded.extend(full.clone());
            health.writes_refused = full;
        }
        Ok(health)
    }

    /// Prepares the engine for its end, or takes that back. [`Handle::health`] and `/readyz` then tell clients to use
    /// other nodes, and another node proposes the changes that this one would. Requests that still come are served as
    /// before.
    ///
    /// # Errors
    ///
    /// [`Error::Closed`], and [`Error::CoreStopped`] when a core stops meanwhile.
    pub async fn drain(&self, is_draining: bool) -> Result<(), Error> {
        self.node().draining.store(is_draining, Ordering::Release);
        let tell = move |state: &mut CoreState| {
            state
                .core
                .replication
                .iter_mut()
                .for_each(|replication| replication.set_draining(is_draining));
        };
        self.on_all_cores(tell).await?;
        tracing::info!(is_draining, "clients are told whether to ask other nodes");
        Ok(())
    }

    /// Waits until the engine serves all requests at `quorum`. In a cluster, the node and enough others must be
    /// members.
    ///
    /// # Errors
    ///
    /// [`Error::CoreStopped`] if a core has stopped, as the engine then never gets ready, and as
    /// [`Handle::health`].
    pub async fn wait_ready(&self) -> Result<(), Error> {
        loop {
            let health = self.health().await?;
            if let Some(core) = health.stopped_cores.first() {
                return Err(Error::CoreStopped { core: *core });
            }
            if health.is_ready() {
                return Ok(());
            }
            // A core has a timer, whichever executor drives this future.
            self.spawn_on([], |_| pause(LOOK)).await?.await?;
        }
    }

    /// Waits until a core has stopped, after a panic or because the engine was shut down. Returns the core's
    /// number.
    pub async fn core_stopped(&self) -> usize {
        loop {
            // Listens first, so that a core which stops in between is not missed.
            let stops = self.node().core_stops.listen();
            if let Some(core) = self.stopped_cores().first() {
                return *core;
            }
            stops.await;
        }
    }

    /// The members of the cluster, including this node; empty without a cluster.
    ///
    /// # Errors
    ///
    /// As [`Handle::health`].
    pub async fn members(&self) -> Result<Vec<ClusterMember>, Error> {
        match self.node().cluster {
            Some(cluster) => cluster.members(self).await,
            None => Ok(Vec::new()),
        }
    }

    /// All metrics in the text format of Prometheus, as `/metrics` serves them.
    ///
    /// # Errors
    ///
    /// As [`Handle::health`].
    pub async fn metrics(&self) -> Result<String, Error> {
        self.metrics_of(false).await
    }

    /// Like [`Handle::metrics`], with series for each core if `has_cores`.
    pub(crate) async fn metrics_of(&self, has_cores: bool) -> Result<String, Error> {
        let totals = Totals::collect(self).await?;
        let mut text = prometheus(self, &totals, has_cores);
        text.push_str(&self.node().plugin.metrics(self).await?);
        Ok(text)
    }

    /// [`Health::stopped_cores`], without asking a core.
    #[must_use]
    pub fn stopped_cores(&self) -> Vec<usize> {
        let ports = self.node().ports.iter().enumerate();
        ports.filter_map(|(core, port)| port.is_stopped().then_some(core)).collect()
    }
}

/// What one core knows of the health.
struct CoreHealth {
    /// Shards whose logs have failed.
    failed: Vec<u16>,
    unready: Vec<Unready>,
    full: Option<&'static str>,
    /// Whether the other members have just begun to hear of this node.
    is_new: bool,
    /// Requests that have waited for the disk for long.
    stuck: Option<String>,
}

fn look(state: &mut CoreState) -> CoreHealth {
    let now = state.time();
    let CoreState { id, core, .. } = state;
    let (shards, replication, stuck) = (&core.shards, &core.replication, core.stuck(now.at));
    let count = stuck.len();
    let failed = shards.iter().filter(|shard| shard.has_failed()).map(Shard::index);
    let stuck = stuck.into_iter().max_by_key(|it| it.waited).map(|Stuck { name, waited }| {
        let waited = humantime::format_duration(Duration::from_secs(waited.as_secs()));
        let others =
            if count > 1 { format!(", as {} others do", count - 1) } else { String::new() };
        format!("core {id}: {name} waits for the disk for {waited}{others}")
    });
    CoreHealth {
        failed: failed.collect(),
        unready: replication.as_ref().map_or_else(Vec::new, |it| it.unready(now, shards)),
        full: shards.fullness(),
        is_new: replication.as_ref().is_some_and(|it| it.is_unheard_of(now)),
        stuck,
    }
}

/// The reasons why requests at `quorum` would not be served, one per line.
fn unready_lines(reasons: impl Iterator<Item = Unready>) -> Vec<String> {
    let (mut lines, mut slots) = (BTreeSet::new(), 0_u32);
    let mut behind = (0, 0);
    for reason in reasons {
        let line = match reason {
            // The core that represents the node gives the reason.
            Unready::NoMember => continue,
            Unready::Frozen => "the topology is being changed: no writes are taken",
            Unready::Doubtful => {
                "the others are asked whether this node has all that it had acknowledged"
            }
            Unready::Empty => "this node has lost its data: it serves no keys",
            Unready::Behind(lacking, count) => {
                behind = (behind.0 + lacking, behind.1 + count);
                continue;
            }
            Unready::Clearing => "a FLUSHALL is still being applied on this node",
            Unready::Clocks(why) => {
                lines.insert(why.to_string());
                continue;
            }
            Unready::NoQuorum(count) => {
                slots += u32::from(count);
                continue;
            }
        };
        lines.insert(line.to_owned());
    }
    let mut lines: Vec<String> = lines.into_iter().collect();
    if behind.1 > 0 {
        let (lacking, count) = behind;
        lines.push(format!(
            "this node may lack what it has acknowledged before: {lacking} of {count} parts of its copies \
             are still to be compared with the others'"
        ));
    }
    if slots > 0 {
        lines.push(format!("too few replicas of {slots} of {SLOT_COUNT} slots can be reached"));
    }
    lines
}
