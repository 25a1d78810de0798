//! Reconciles the [catalog](gridkv_cluster::catalog) with the other members, and persists its users
//! and function libraries.
//!
//! A node calls each reachable member that has not confirmed its current digest. A restarted node
//! has no confirmations, so it calls all of them. While nothing changes, the calls only renew its
//! [lease](user_lease).
//!
//! # Invariants
//!
//! - A node reports an exchange as successful only when its users are durable.
//! - A damaged file prevents the start, because a deleted user could otherwise log in again.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_lite::FutureExt as _;
use gridkv_cluster::NodeId;
use gridkv_cluster::catalog::{Catalog, Delta, Entry, Kind};
use gridkv_cluster::topology::Member;
use gridkv_cluster::user_lease::{self, Contact};
use gridkv_cluster::wire::call::{Call, CallReply};
use gridkv_core::shard::HANG_THRESHOLD;
use gridkv_storage::directory::{KeptFiles, MEMBER_CATALOG, TOPOLOGY};

use super::calls::{await_retry, call, pause};
use super::host::PeerHost;
use super::start::{ClusterNode, data_error};
use crate::api::handle::Handle;
use crate::error::OpenError;
use crate::runtime::executor::{Priority, sleep};
use crate::runtime::helper_thread;
use crate::runtime::node::{CONTROL_CORE, Node};

/// Minimum interval between exchanges with one member in the background.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// How long a change waits for reachable members that it does not need.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a starting member waits for a majority before it relies on its own copy.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(2);
const CONFIRMATION_POLL_INTERVAL: Duration = Duration::from_millis(20);
const WRITE_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum number of calls in one exchange. A full catalog takes about 150.
const STEP_COUNT_MAX: usize = 256;

/// Puts new entries into effect. Runs while the catalog is locked.
type Installer = Box<dyn Fn(&Catalog, &[Entry]) + Send + Sync>;

#[derive(Default)]
struct Peer {
    /// The latest local digest whose entries the member is known to have.
    confirmed: Option<u64>,
    /// This node has the entries that the member had at this time.
    fetched_at: Option<gridkv_cluster::Instant>,
    retry_at: Option<Instant>,
}

#[derive(Default)]
struct State {
    catalog: Catalog,
    peers: BTreeMap<NodeId, Peer>,
    member_since: Option<Instant>,
    resuming_since: Option<Instant>,
    /// The number of changes of users, and how many of them are durable.
    change_count: u64,
    durable_count: u64,
    writing_since: Option<Instant>,
}

/// The catalog of a cluster node, shared by its cores.
pub(crate) struct SharedCatalog {
    state: Mutex<State>,
    /// Locked while the users are written.
    files: Mutex<KeptFiles>,
    install: Installer,
    /// True if an earlier process has stored a topology.
    was_member: bool,
}

impl SharedCatalog {
    /// Loads and installs the users that are stored in a data directory.
    pub(crate) fn open(cluster: &ClusterNode, install: Installer) -> Result<Self, OpenError> {
        let file = cluster.directory().join(MEMBER_CATALOG);
        let was_member = !matches!(cluster.directory().join(TOPOLOGY).try_exists(), Ok(false));
        // Without a topology, the node may join a cluster to which these users do not belong.
        if !was_member && file.exists() {
            std::fs::remove_file(&file).map_err(|source| data_error(&file, source))?;
        }
        let users = read_entries(&file)?;
        let mut state = State::default();
        let users = state.catalog.merge(users);
        install(&state.catalog, &users);
        cluster.files.keep(MEMBER_CATALOG);
        let files = Mutex::new(cluster.files.clone());
        Ok(Self { state: Mutex::new(state), files, install, was_member })
    }

    /// Returns true for a while after the restart of a member, which does not know at first whether
    /// it still is one.
    pub(crate) fn is_resuming(&self, now: Instant) -> bool {
        self.was_member && now < *self.lock().resuming_since.get_or_insert(now) + STARTUP_TIMEOUT
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Merges and installs the entries that `draft` returns, atomically.
    pub(crate) fn update(&self, draft: impl FnOnce(&mut Catalog) -> Vec<Entry>) {
        let State { catalog, change_count, .. } = &mut *self.lock();
        let entries = draft(catalog);
        let entries = catalog.merge(entries);
        *change_count += u64::from(entries.iter().any(|it| it.kind.is_durable()));
        (self.install)(catalog, &entries);
    }

    /// Runs `read` while the catalog is locked.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&Catalog) -> T) -> T {
        read(&self.lock().catalog)
    }

    fn is_durable(&self) -> bool {
        let state = self.lock();
        state.durable_count == state.change_count
    }

    fn is_confirmed_by(&self, node: NodeId) -> bool {
        let state = self.lock();
        state.peers.get(&node).is_some_and(|it| it.confirmed == Some(state.catalog.digest()))
    }

    fn write_users(&self) -> io::Result<()> {
        let files = self.files.lock().unwrap_or_else(PoisonError::into_inner);
        if !self.is_durable() {
            let state = self.lock();
            let (bytes, count) = (state.catalog.encode_users(), state.change_count);
            drop(state);
            files.replace(MEMBER_CATALOG, &bytes)?;
            self.lock().durable_count = count;
        }
        Ok(())
    }
}

/// Reads the file of a member's catalog. A missing one has no entries.
pub(crate) fn read_entries(file: &Path) -> Result<Vec<Entry>, OpenError> {
    let problem = "the file is damaged; copy it from another member, or, if none is left, remove it and define \
                   the users and functions again";
    let damaged = || io::Error::other(problem);
    let entries = match std::fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => read.and_then(|bytes| Catalog::decode_users(&bytes).ok_or_else(damaged)),
    };
    entries.map_err(|source| data_error(file, source))
}

impl Node {
    /// Panics outside a cluster.
    pub(crate) fn catalog(&self) -> &SharedCatalog {
        self.extension().expect("a cluster node has a catalog")
    }
}

/// Marks the write of the users as finished when it is dropped.
struct Writing(Arc<Node>);

impl Drop for Writing {
    fn drop(&mut self) {
        self.0.catalog().lock().writing_since = None;
    }
}

/// Makes the users durable. One thread at a time does that, because a sync takes milliseconds. Fails once the
/// disk counts as hung.
async fn persist(handle: &Handle) -> io::Result<()> {
    let shared = handle.node().catalog();
    let wanted_count = shared.lock().change_count;
    loop {
        let earlier = {
            let mut state = shared.lock();
            if state.durable_count >= wanted_count {
                return Ok(());
            }
            let earlier = state.writing_since;
            state.writing_since.get_or_insert_with(Instant::now);
            earlier
        };
        match earlier {
            Some(at) if at.elapsed() >= HANG_THRESHOLD => {
                return Err(io::ErrorKind::TimedOut.into());
            }
            Some(_) => pause(handle, WRITE_POLL_INTERVAL).await.map_err(io::Error::other)?,
            None => {
                let writing = Writing(Arc::clone(handle.node()));
                let write = helper_thread::run("gridkv-users", move || {
                    let writing = writing;
                    writing.0.catalog().write_users()
                });
                let time_out = async {
                    // A pause outlives its future, and would delay a shutdown.
                    let started_at = Instant::now();
                    while started_at.elapsed() < HANG_THRESHOLD {
                        pause(handle, WRITE_POLL_INTERVAL).await.map_err(io::Error::other)?;
                    }
                    Err(io::ErrorKind::TimedOut.into())
                };
                let result = write.or(time_out).await.flatten();
                result.inspect_err(|error| tracing::error!(%error, "cannot persist the users"))?;
            }
        }
    }
}

/// Stores a client's change on this node and on a majority. Returns false if that fails.
pub(crate) async fn commit(handle: &Handle) -> bool {
    persist(handle).await.is_ok() && reconcile(handle, Goal::Commit).await
}

/// Returns true if both nodes have the same entries after the reply to a request with these fields.
const fn ends_exchange((digest, is_complete): (u64, bool), reply: &Delta) -> bool {
    reply.digest == digest || (is_complete && reply.is_complete)
}

/// Merges a peer's request, and returns the reply. Only the last reply waits for the disk, so that a node
/// whose disk fails still learns of deleted users.
pub(super) async fn on_delta(handle: &Handle, mut request: Delta) -> io::Result<Box<Delta>> {
    let reply = merge(handle, &mut request).await;
    if ends_exchange((request.digest, request.is_complete), &reply) {
        persist(handle).await?;
    }
    Ok(reply)
}

/// Puts the entries of a peer's message into effect, and returns the next message for it.
async fn merge(handle: &Handle, received: &mut Delta) -> Box<Delta> {
    let shared = handle.node().catalog();
    let has_settings = received.entries.iter().any(|it| it.kind == Kind::Setting);
    shared.update(|_| std::mem::take(&mut received.entries));
    if has_settings {
        super::settings::wait_until_applied(handle, Some(super::settings::APPLY_TIMEOUT)).await;
    }
    Box::new(shared.lock().catalog.delta(Some(received)))
}

/// Returns true once both nodes have the entries that either had at the start.
async fn exchange(handle: &Handle, node: NodeId) -> bool {
    let shared = handle.node().catalog();
    let started_at = gridkv_cluster::Instant::ZERO + handle.node().started_at.elapsed();
    let mut request = Box::new(shared.lock().catalog.delta(None));
    for _ in 0..STEP_COUNT_MAX {
        let sent = (request.digest, request.is_complete);
        let Ok(CallReply::Catalog(mut reply)) = call(handle, node, Call::Catalog(request)).await
        else {
            break;
        };
        let next = merge(handle, &mut reply).await;
        // The entries are in effect even if they cannot be stored.
        if reply.is_complete {
            let mut state = shared.lock();
            let fetched_at = &mut state.peers.entry(node).or_default().fetched_at;
            *fetched_at = Some(started_at).max(*fetched_at);
        }
        if ends_exchange(sent, &reply) {
            if persist(handle).await.is_err() {
                break;
            }
            shared.lock().peers.entry(node).or_default().confirmed = Some(sent.0);
            return true;
        }
        request = next;
    }
    false
}

/// What [`reconcile`] waits for. It also returns if the goal cannot be reached, and undoes nothing:
/// entries that a majority lacks stay in effect on this node, and spread in the background.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Goal {
    /// This node has the entries of a majority.
    Read,
    /// The reachable members have this node's entries, unless they are slow.
    Publish,
    /// The same, and so has a majority.
    Commit,
}

/// Exchanges entries with the other members. Returns true if a majority took part. A goal that needs
/// one waits for up to the quorum timeout.
pub(crate) async fn reconcile(handle: &Handle, goal: Goal) -> bool {
    reconcile_while(handle, goal, || goal != Goal::Publish).await
}

/// Like [`reconcile`], but waits only as long as the result `is_wanted`.
pub(crate) async fn reconcile_while(
    handle: &Handle,
    goal: Goal,
    is_wanted: impl Fn() -> bool,
) -> bool {
    let (started_at, mut has_waited) = (Instant::now(), false);
    while !exchange_with_all(handle, goal).await {
        has_waited = is_wanted() && await_retry(handle, started_at).await;
        if !has_waited {
            return false;
        }
    }
    !has_waited || is_wanted()
}

/// Exchanges entries with all live members concurrently. Returns true if a majority took part.
async fn exchange_with_all(handle: &Handle, goal: Goal) -> bool {
    let survey = |host: &mut PeerHost| {
        let replication = host.replication()?;
        let state = replication.state().filter(|it| it.local.is_some())?;
        Some((state.clone(), replication.readable_nodes()))
    };
    let Ok(Some((state, reachable))) = handle.caller().on_core(CONTROL_CORE, survey).await else {
        return false;
    };
    let run = async |node| {
        (goal != Goal::Read && handle.node().catalog().is_confirmed_by(node))
            || exchange(handle, node).await
    };
    let peers = state.alive.iter().filter(|node| Some(**node) != state.local);
    let mut pending: Vec<_> = peers.map(|node| (node, Box::pin(run(*node)))).collect();
    let (mut timeout, mut is_late, mut count) =
        (Box::pin(sleep(STRAGGLER_TIMEOUT)), goal == Goal::Read, 1);
    std::future::poll_fn(|context| {
        pending.retain_mut(|(_, it)| {
            it.poll(context).map(|is_ok| count += usize::from(is_ok)).is_pending()
        });
        is_late = is_late || timeout.poll(context).is_ready();
        let has_majority = count * 2 > state.topology.members.len();
        let is_awaited = |node| {
            (!has_majority && goal != Goal::Publish) || (!is_late && reachable.contains(node))
        };
        if pending.iter().any(|(node, _)| is_awaited(*node)) {
            Poll::Pending
        } else {
            Poll::Ready(has_majority)
        }
    })
    .await
}

/// Waits until each member has the entries that a majority has just stored, or has lost its lease.
pub(crate) async fn outlast_leases(handle: &Handle) {
    let deadline = Instant::now() + user_lease::DURATION;
    let Ok(state) = handle.caller().cluster_state().await else { return };
    let mut pending: Vec<_> = state.topology.members.iter().map(Member::node).collect();
    loop {
        pending
            .retain(|it| Some(*it) != state.local && !handle.node().catalog().is_confirmed_by(*it));
        if pending.is_empty() || Instant::now() >= deadline {
            return;
        }
        sleep(CONFIRMATION_POLL_INTERVAL).await;
    }
}

impl PeerHost {
    /// Returns the end of this node's lease and its contact, or `None` if it is not a member.
    pub(crate) fn user_lease(&self) -> Option<(Option<gridkv_cluster::Instant>, Contact)> {
        let (core, replication) = (self.state(), self.replication()?);
        let cluster = replication.state()?;
        let (local, members) = (cluster.local?, &cluster.topology.members);
        let mut reachable = replication.readable_nodes();
        reachable.insert(local);
        let contact =
            if reachable.len() * 2 > members.len() { Contact::Majority } else { Contact::Minority };
        let state = core.node.catalog().lock();
        let fetched_at = |node| {
            if node == local { Some(core.instant()) } else { state.peers.get(&node)?.fetched_at }
        };
        Some((user_lease::expiry(members.iter().map(Member::node).map(fetched_at)), contact))
    }

    /// Starts the exchanges that are due, if this is the control core. Returns true if the node has
    /// caught up with a majority since it started, or has stopped waiting for one.
    pub(crate) fn advance_catalog(&self) -> bool {
        let (core, Some(replication)) = (self.state(), self.replication()) else { return true };
        let Some(cluster) = replication.state().filter(|it| it.local.is_some()) else {
            return false;
        };
        let State { catalog, peers, member_since, .. } = &mut *core.node.catalog().lock();
        if core.id == CONTROL_CORE {
            peers.retain(|node, _| cluster.topology.by_node(*node).is_some());
            for node in
                replication.readable_nodes().into_iter().filter(|it| Some(*it) != cluster.local)
            {
                let peer = peers.entry(node).or_default();
                let renew_at = peer.fetched_at.map(|at| at + user_lease::RENEWAL_AGE);
                let is_due =
                    peer.confirmed != Some(catalog.digest()) || renew_at <= Some(core.instant());
                if is_due && peer.retry_at <= Some(core.now) {
                    peer.retry_at = Some(core.now + RETRY_INTERVAL);
                    let handle = Handle::for_command(&core.node);
                    core.tasks.spawn_detached(Priority::Background, async move {
                        // An executor may poll a new task at once, while the catalog is locked.
                        futures_lite::future::yield_now().await;
                        exchange(&handle, node).await;
                    });
                }
            }
        }
        let count = 1 + peers.values().filter(|it| it.confirmed.is_some()).count();
        count * 2 > cluster.topology.members.len()
            || core.now >= *member_since.get_or_insert(core.now) + STARTUP_TIMEOUT
    }
}
