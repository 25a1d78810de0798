//! Keys that an operator has revoked at this node.
//!
//! All members agree on revoked keys, which takes a majority of them. The node that is asked does not wait
//! for that: it shuts the key out at once, also after a restart, and proposes it to the members until they
//! have agreed.

use std::path::{Path, PathBuf};
use std::time::Duration;

use gridkv_cluster::identity::PublicKey;
use gridkv_cluster::member::Input;
use gridkv_cluster::topology::Change;
use gridkv_cluster::topology::agreement::Tag;
use gridkv_core::error::Error;

use super::control::{Control, ControlContext};
use super::host::PeerHost;
use super::state_writer;
use crate::api::handle::Handle;

/// The file in the data directory with the keys, one in each line.
const FILE: &str = "revoked_keys";

/// Pause between two proposals.
const PROPOSE_AGAIN: Duration = Duration::from_secs(5);

/// The keys in a data directory.
///
/// # Errors
///
/// When the file cannot be read, or has a line that is no key.
pub(super) fn load(directory: &Path) -> std::io::Result<Vec<PublicKey>> {
    let text = match std::fs::read_to_string(directory.join(FILE)) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    text.lines().map(|line| line.parse().map_err(std::io::Error::other)).collect()
}

/// Adds a key to those in a data directory.
fn note(directory: PathBuf, key: PublicKey) -> std::io::Result<()> {
    let mut keys = load(&directory)?;
    if !keys.contains(&key) {
        keys.push(key);
    }
    let text: String = keys.iter().map(|key| format!("{key}\n")).collect();
    state_writer::write_durably(&directory.join(FILE), text.as_bytes())
}

/// Shuts out the owner of a key from this node, for good. Blocks while that is written to disk.
///
/// # Errors
///
/// When a core has stopped.
pub(super) async fn shut_out(handle: &Handle, key: PublicKey) -> Result<(), Error> {
    handle.on_all_cores(move |host: &mut PeerHost| host.shut_out(key)).await?;
    let directory = handle.node().cluster_node().map(|cluster| cluster.directory().to_owned());
    if let Some(Err(error)) = directory.map(|directory| note(directory, key)) {
        tracing::error!(%error, "a revoked key is not on disk: it is let in again after a restart");
    }
    tracing::warn!(%key, "a key is revoked: its owner is shut out from this node");
    Ok(())
}

impl PeerHost {
    fn shut_out(&mut self, key: PublicKey) {
        let now = self.state().instant();
        let Some(cluster) = self.peer_parts().1 else { return };
        cluster.links.shut_out(key);
        if let Some(control) = &mut cluster.control {
            // The order itself proposes it first.
            control.propose_at = Some(now + PROPOSE_AGAIN);
        }
    }
}

impl Control {
    /// Proposes the keys to the members that have not agreed on them yet, when it is time.
    pub(super) fn propose_shut_out(&mut self, context: &mut ControlContext<'_>) {
        if self.propose_at.is_none_or(|at| context.now.at < at) {
            return;
        }
        let revoked = self.member.state().map_or(&[][..], |state| &state.topology.revoked);
        let is_agreed = |key: &PublicKey| revoked.binary_search(&key.0).is_ok();
        let keys = context.links.shut_out.iter().filter(|key| !is_agreed(key)).copied();
        let keys: Vec<PublicKey> = keys.collect();
        self.propose_at = (!keys.is_empty()).then_some(context.now.at + PROPOSE_AGAIN);
        for key in keys {
            let tag = Tag(self.next_tag);
            self.next_tag += 1;
            self.tell_member(context, Input::ChangeRequest(tag, Change::Revoke(key.0)));
        }
    }
}
