//! Connects the users, the script cache and the function libraries of a cluster node to the
//! [catalog](gridkv_cluster::catalog).

use std::sync::Arc;

use gridkv_cluster::catalog::{Catalog, Entry, Kind};
use gridkv_cluster::user_lease::Standing;
use gridkv_core::commands::scripts::functions::Library;
use gridkv_core::program::digest;

use super::driver::ServerCore;
use super::shared::ServerNode;
use crate::clock::wall_time;
use crate::peers::host::PeerHost;
use crate::runtime::node::{CONTROL_CORE, Node};

/// Longer scripts do not compile with any `request_memory`.
const SOURCE_BYTES_MAX: usize = 2 << 20;

/// Puts the entries that are new in `catalog` into effect.
pub(super) fn install(server: &ServerNode, catalog: &Catalog, entries: &[Entry]) {
    install_libraries(server, entries);
    let others = entries.iter().filter(|it| !matches!(it.kind, Kind::Setting | Kind::Library));
    let (users, mut scripts): (Vec<_>, Vec<_>) = others.partition(|it| it.kind == Kind::User);
    if !users.is_empty() {
        server.users.install(&users);
    }
    if scripts.iter().any(|it| it.kind == Kind::ScriptFlush) {
        server.scripts.clear();
        scripts =
            catalog.all(Kind::EvaluatedScript).chain(catalog.all(Kind::LoadedScript)).collect();
    }
    for source in scripts.iter().filter_map(|it| it.value.as_deref()) {
        server.scripts.insert(&Arc::from(source));
    }
}

/// A library that cannot be decoded counts as deleted.
fn install_libraries(server: &ServerNode, entries: &[Entry]) {
    let change = |entry: &Entry| {
        let library = entry.value.as_deref().and_then(Library::decode);
        (entry.name.clone(), library.map(Arc::new))
    };
    let changes: Vec<_> =
        entries.iter().filter(|it| it.kind == Kind::Library).map(change).collect();
    if !changes.is_empty() {
        server.functions.install(&changes);
    }
}

/// Returns entries for the node's libraries, and for the users that `includes` accepts. Any change
/// within a cluster supersedes them.
fn initial_entries(server: &ServerNode, includes: impl Fn(&str) -> bool) -> Vec<Entry> {
    let entry = |kind, name: &str, value| Entry {
        kind,
        name: name.to_owned(),
        generation: 0,
        version: 0,
        value: Some(value),
    };
    let (libraries, users) = (server.functions.current(), server.users.defined());
    let libraries = libraries.all().map(|it| entry(Kind::Library, &it.name, it.encode()));
    let users = users.iter().filter(|it| includes(&it.name));
    libraries.chain(users.map(|it| entry(Kind::User, &it.name, it.describe().into()))).collect()
}

/// Returns entries for the libraries and restored users that a node had before it became a member.
pub(super) fn adopted_entries(server: &ServerNode) -> Vec<Entry> {
    initial_entries(server, |name| server.users.is_restored(name))
}

/// Encodes the users and libraries for a snapshot. A member's keep their versions and tombstones, so
/// that a restore can merge them with those of members that were lagging.
pub(super) fn encode_for_snapshot(node: &Node) -> Option<Vec<u8>> {
    let mut entries = initial_entries(node.server(), |_| true);
    if node.is_replicated() {
        node.catalog().read(|it| {
            entries.extend(it.all(Kind::User).chain(it.all(Kind::Library)).cloned());
        });
    }
    let mut catalog = Catalog::default();
    (!catalog.merge(entries).is_empty()).then(|| catalog.encode_users())
}

/// Returns the entry for a script, unless the catalog has it.
pub(super) fn draft_script(catalog: &mut Catalog, kind: Kind, source: &[u8]) -> Option<Entry> {
    let name = (source.len() <= SOURCE_BYTES_MAX).then(|| digest(source))?;
    let is_new = [kind, Kind::LoadedScript].iter().all(|it| catalog.get(*it, &name).is_none());
    is_new.then(|| catalog.draft(wall_time(), kind, &name, Some(source.to_vec())))
}

impl ServerCore {
    /// Delays or resumes the clients of a cluster node, according to its lease on the users.
    #[inline]
    pub(super) fn check_user_lease(&mut self) {
        let state = &self.state;
        if state.is_replicated() && !state.user_lease.is_valid(state.instant()) {
            self.update_user_lease();
        }
    }

    #[cold]
    fn update_user_lease(&mut self) {
        let lease = PeerHost::user_lease(self);
        let Self { server, state, .. } = self;
        let now = state.instant();
        let standing = match lease {
            Some((expires_at, contact)) => state.user_lease.update(now, expires_at, contact),
            // Another core may already know that the node is a member, and would serve the request.
            None if state.node.catalog().is_resuming(state.now) => Standing::Waiting,
            None => Standing::Isolated,
        };
        match standing {
            Standing::Current => state.shared.users.set_current(),
            Standing::Isolated => state.shared.users.set_outdated(),
            Standing::Waiting => {}
        }
        let was_waiting =
            std::mem::replace(&mut state.context.awaits_users, standing == Standing::Waiting);
        if was_waiting && !state.context.awaits_users {
            server.resume_blocked(state);
            server.wake_stalled(state);
        }
    }

    /// Does the periodic work of a cluster node, and resumes the clients that wait for the catalog.
    pub(super) fn tick_catalog(&mut self) {
        let state = &self.state;
        if state.id == CONTROL_CORE {
            crate::peers::settings::advance(state);
            state.node.catalog().update(|catalog| {
                let sources = state.shared.scripts.take_recent().into_iter();
                sources.filter_map(|it| draft_script(catalog, Kind::EvaluatedScript, &it)).collect()
            });
        } else if !state.awaits_catalog {
            return;
        }
        let was_waiting = state.awaits_catalog;
        self.state.awaits_catalog &= !PeerHost::advance_catalog(self);
        if was_waiting {
            self.server.wake_stalled(&mut self.state);
        }
    }
}
