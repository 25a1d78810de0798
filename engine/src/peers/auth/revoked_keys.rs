//! Keys that an operator has revoked through this node.
//!
//! Revoked keys are part of the topology, so committing one needs a majority of the members. The
//! node that receives the request does not wait for that. It bans the key immediately, persists the
//! ban across restarts, and keeps proposing it until it is committed.

use std::io;
use std::path::Path;
use std::time::Duration;

use gridkv_cluster::identity::PublicKey;
use gridkv_cluster::member::Input;
use gridkv_cluster::topology::Change;
use gridkv_core::error::Error;
use gridkv_storage::atomic_file::replace_with_spare;

use crate::api::handle::Handle;
use crate::peers::control::{Control, ControlContext};
use crate::peers::host::PeerHost;

/// The file in the data directory that lists the keys, one per line.
const REVOKED_KEYS_FILE: &str = "revoked_keys";

/// Interval at which uncommitted bans are proposed again.
const PROPOSE_INTERVAL: Duration = Duration::from_secs(5);

/// Loads the revoked keys of a data directory. A missing file is an empty list.
pub(crate) fn load(directory: &Path) -> io::Result<Vec<PublicKey>> {
    match std::fs::read_to_string(directory.join(REVOKED_KEYS_FILE)) {
        Ok(text) => text.lines().map(|line| line.parse().map_err(io::Error::other)).collect(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

/// Durably adds a key to the revoked keys of a data directory.
fn persist_key(directory: &Path, key: PublicKey) -> io::Result<()> {
    let mut keys = load(directory)?;
    if !keys.contains(&key) {
        keys.push(key);
    }
    let text: String = keys.iter().map(|key| format!("{key}\n")).collect();
    replace_with_spare(&directory.join(REVOKED_KEYS_FILE), text.as_bytes())
}

/// Permanently bans a key on this node. Blocks while the ban is written to disk.
pub(crate) async fn ban(handle: &Handle, key: PublicKey) -> Result<(), Error> {
    handle.caller().on_all_cores(move |host: &mut PeerHost| host.ban(key)).await?;
    if let Some(cluster) = handle.node().cluster_node()
        && let Err(error) = persist_key(cluster.directory(), key)
    {
        tracing::error!(%error, "cannot persist a revoked key; the ban will not survive a restart");
    }
    tracing::warn!(%key, "key revoked; its owner is banned from this node");
    Ok(())
}

impl PeerHost {
    fn ban(&mut self, key: PublicKey) {
        let now = self.state().instant();
        let Some(cluster) = self.peer_parts().1 else { return };
        cluster.links.ban(key);
        if let Some(control) = &mut cluster.control {
            // The operator's request makes the first proposal.
            control.propose_bans_at = Some(now + PROPOSE_INTERVAL);
        }
    }
}

impl Control {
    /// Proposes the banned keys that are not yet in the topology, if a proposal is due.
    pub(crate) fn propose_bans(&mut self, context: &mut ControlContext<'_>) {
        if self.propose_bans_at.is_none_or(|at| context.now.at < at) {
            return;
        }
        let revoked = self.member.state().map_or(&[][..], |state| &state.topology.revoked);
        let is_committed = |key: &PublicKey| revoked.binary_search(&key.0).is_ok();
        let keys = context.links.local_bans.iter().filter(|key| !is_committed(key)).copied();
        let keys: Vec<PublicKey> = keys.collect();
        self.propose_bans_at = (!keys.is_empty()).then_some(context.now.at + PROPOSE_INTERVAL);
        for key in keys {
            let tag = self.allocate_tag();
            self.notify_member(context, Input::ChangeRequest(tag, Change::Revoke(key.0)));
        }
    }
}
