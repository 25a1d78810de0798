//! The options that `CONFIG SET` changes on all members. They are entries of the
//! [catalog](gridkv_cluster::catalog), and override the configuration of each node.
//!
//! Applying an option can take long, so one task at a time does it in the background. The task
//! compares the catalog with what it applied last, so the node ends up with the latest values.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use gridkv_cluster::catalog::{Entry, Kind};
use gridkv_core::exec::text;

use crate::api::handle::Handle;
use crate::api::settings::OptionChanges;
use crate::clock::wall_time;
use crate::runtime::executor::{Priority, sleep};
use crate::runtime::node::{CONTROL_CORE, Node};
use crate::runtime::state::CoreState;

/// The options on which applications depend. The others describe the resources, the security or the
/// diagnostics of one node, and an operator must be able to change them without a majority.
pub(crate) const SHARED_OPTIONS: [&str; 3] =
    ["client_timeout", "keyspace_events", "script_timeout"];

/// How long an exchange of the catalog waits for its settings to take effect. It also renews a lease.
pub(super) const APPLY_TIMEOUT: Duration = Duration::from_millis(400);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The entry of each of [`SHARED_OPTIONS`].
type Entries = [Option<Entry>; SHARED_OPTIONS.len()];

/// The shared options that are in effect on this node.
#[derive(Default)]
pub(crate) struct AppliedSettings {
    values: Mutex<Entries>,
    is_applying: AtomicBool,
}

impl AppliedSettings {
    fn of(node: &Node) -> &Self {
        node.extension().expect("a cluster node has shared settings")
    }

    fn values(&self) -> MutexGuard<'_, Entries> {
        self.values.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the options that the cluster overrides. Names that this version does not share are ignored.
pub(super) fn current(node: &Node) -> OptionChanges {
    let value = |(name, entry): (_, Option<Entry>)| Some((name, text(&entry?.value?)));
    SHARED_OPTIONS.into_iter().zip(entries(node)).filter_map(value).collect()
}

/// Adds the shared options among `changes` to this node's catalog.
pub(crate) fn record(node: &Node, changes: &OptionChanges) {
    let shared = changes.iter().filter(|(name, _)| SHARED_OPTIONS.contains(name));
    node.catalog().update(|catalog| {
        let draft = |(name, value): &(&str, String)| {
            catalog.draft(wall_time(), Kind::Setting, name, Some(value.clone().into_bytes()))
        };
        shared.map(draft).collect()
    });
}

fn entries(node: &Node) -> Entries {
    node.catalog().read(|it| SHARED_OPTIONS.map(|name| it.get(Kind::Setting, name).cloned()))
}

/// Applies the options in the catalog.
async fn apply(handle: Handle) {
    let (applied, wanted) = (AppliedSettings::of(handle.node()), entries(handle.node()));
    for change in current(handle.node()) {
        let name = change.0;
        if let Err(error) = handle.reconfigure(vec![change]).await {
            tracing::error!(name, ?error, "cannot apply a setting of the cluster");
        }
    }
    *applied.values() = wanted;
    applied.is_applying.store(false, Ordering::Release);
}

fn is_applied(node: &Node) -> bool {
    let wanted = entries(node);
    *AppliedSettings::of(node).values() == wanted
}

/// Returns true if each of the entries is in effect or has been superseded.
fn has_applied(node: &Node, wanted: &Entries) -> bool {
    AppliedSettings::of(node).values().iter().zip(wanted).all(|(applied, wanted)| applied >= wanted)
}

/// Starts to apply the options that have changed. The control core calls this periodically.
pub(crate) fn advance(core: &CoreState) {
    let is_applying = &AppliedSettings::of(&core.node).is_applying;
    if !is_applied(&core.node) && !is_applying.swap(true, Ordering::AcqRel) {
        core.tasks.spawn_detached(Priority::Background, apply(Handle::for_command(&core.node)));
    }
}

/// Applies the options in the catalog, and waits until they or later ones are in effect.
pub(crate) async fn wait_until_applied(handle: &Handle, timeout: Option<Duration>) {
    let (sender, receiver) = oneshot::async_channel();
    let start = move |core: &mut CoreState| {
        let (node, wanted) = (Arc::clone(&core.node), entries(&core.node));
        let deadline = timeout.map(|timeout| Instant::now() + timeout);
        advance(core);
        core.tasks.spawn_detached(Priority::Background, async move {
            while !has_applied(&node, &wanted) && deadline.is_none_or(|at| Instant::now() < at) {
                sleep(POLL_INTERVAL).await;
            }
            let _ = sender.send(());
        });
    };
    // Both fail only while the node stops.
    if handle.caller().on_core(CONTROL_CORE, start).await.is_ok() {
        let _ = receiver.await;
    }
}
