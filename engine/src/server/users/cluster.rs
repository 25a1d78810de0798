//! The users of a cluster node: the entries of the catalog, over those of the node's configuration.
//!
//! A tombstone hides a configured user. The default user cannot be deleted, so its tombstone
//! restores the configured one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, MutexGuard, PoisonError};

use gridkv_cluster::catalog::Entry;
use gridkv_core::acl::{DEFAULT_USER, User};
use gridkv_core::exec::text;

use super::{Table, Users, edit, with_default};

/// The name of a user with its new definition, or `None` to delete it.
pub(crate) type Change = (String, Option<Arc<User>>);

#[derive(Debug, Default)]
struct SharedUser {
    user: Option<Arc<User>>,
    /// Changes whenever the logins of the user end.
    revocation: u64,
}

#[derive(Debug, Default)]
pub(super) struct Layers {
    /// The users of the ACL file and the `password` option.
    pub(super) configured: Table,
    shared: BTreeMap<String, SharedUser>,
    /// False while logins may be checked against outdated passwords.
    is_current: bool,
}

impl Layers {
    pub(super) fn new(configured: Table) -> Self {
        Self { configured, ..Self::default() }
    }
}

/// A user with a rule that this version does not know is disabled.
fn parse(name: &str, rules: &[u8]) -> Arc<User> {
    let user = edit(None, name, &text(rules).split_ascii_whitespace().collect::<Vec<_>>());
    Arc::new(user.unwrap_or_else(|problem| {
        tracing::error!(
            name,
            problem,
            "cannot use the rules from another member; disabling the user"
        );
        User::new(name)
    }))
}

impl Users {
    pub(super) fn layers(&self) -> MutexGuard<'_, Layers> {
        self.layers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the configured users.
    pub(super) fn configure(&self, users: Table) {
        let mut layers = self.layers();
        layers.configured = users;
        self.rebuild(&layers, &BTreeSet::new());
        self.warn_of_overrides(&layers);
    }

    /// Puts entries of the catalog into effect.
    pub(crate) fn install(&self, entries: &[&Entry]) {
        let layers = &mut *self.layers();
        let mut revoked = BTreeSet::new();
        for entry @ Entry { name, generation, value, .. } in entries {
            let user = value.as_ref().map(|rules| parse(name, rules));
            let shared = layers.shared.entry(name.clone()).or_default();
            let revocation =
                if name == DEFAULT_USER { entry.disabling_count() } else { *generation };
            let has_other_passwords =
                self.get(name).zip(user.as_ref()).is_some_and(|(old, new)| {
                    let kept = new.password_digests();
                    !new.is_nopass
                        && (old.is_nopass
                            || old.password_digests().iter().any(|it| !kept.contains(it)))
                });
            if shared.revocation != revocation || (!layers.is_current && has_other_passwords) {
                revoked.insert(name);
            }
            *shared = SharedUser { user, revocation };
        }
        self.rebuild(layers, &revoked);
    }

    /// Replaces the table, and ends the logins of the `revoked` users.
    fn rebuild(&self, layers: &Layers, revoked: &BTreeSet<&String>) {
        let mut users = layers.configured.clone();
        users.retain(|name, _| name == DEFAULT_USER || !layers.shared.contains_key(name));
        users.extend(
            layers.shared.iter().filter_map(|(name, it)| Some((name.clone(), it.user.clone()?))),
        );
        let mut current = self.users.write().unwrap_or_else(PoisonError::into_inner);
        for (name, user) in &mut users {
            let previous = current.get(name).filter(|_| !revoked.contains(name));
            Arc::make_mut(user).incarnation = self.next_incarnation(previous);
        }
        *current = users;
        self.publish();
    }

    fn warn_of_overrides(&self, layers: &Layers) {
        let differs = |name: &&String| {
            self.get(name).map(|it| it.describe())
                != layers.configured.get(*name).map(|it| it.describe())
        };
        let is_relevant = |name: &&String| self.files.configured.is_some() || *name == DEFAULT_USER;
        let names: Vec<_> =
            layers.shared.keys().filter(is_relevant).filter(differs).take(20).collect();
        if !names.is_empty() {
            tracing::warn!(
                ?names,
                "users of the cluster override this node's configuration; see ACL SAVE and ACL LOAD"
            );
        }
    }

    /// Records that the node has caught up. From now on, a new password disconnects no client.
    pub(crate) fn set_current(&self) {
        let mut layers = self.layers();
        if !std::mem::replace(&mut layers.is_current, true) {
            self.warn_of_overrides(&layers);
        }
    }

    /// Records that the node accepts logins although it may have missed changes.
    pub(crate) fn set_outdated(&self) {
        self.layers().is_current = false;
    }

    /// Returns true if the catalog overrides the `password` option.
    pub(crate) fn is_default_shared(&self) -> bool {
        self.layers().shared.get(DEFAULT_USER).is_some_and(|it| it.user.is_some())
    }

    /// Returns the effect of `ACL SETUSER`.
    pub(crate) fn plan_set(&self, name: &str, rules: &[&str]) -> Result<Vec<Change>, String> {
        Ok(vec![(name.to_owned(), Some(edit(self.get(name).as_ref(), name, rules)?.into()))])
    }

    /// Reads the ACL file, and returns the changes that leave only its users.
    pub(crate) fn plan_load(&self) -> Result<Vec<Change>, String> {
        let password = self.password.lock().unwrap_or_else(PoisonError::into_inner);
        let loaded = self.files.read_one(self.files.main()?, *password)?;
        let mut changes: BTreeMap<_, _> =
            self.all().iter().map(|it| (it.name.clone(), None)).collect();
        changes.extend(loaded.iter().map(|(name, user)| (name.clone(), Some(Arc::clone(user)))));
        // The file may no longer define the default user.
        let default = with_default(loaded, *password).remove_entry(DEFAULT_USER);
        self.layers().configured.extend(default);
        Ok(changes.into_iter().collect())
    }
}
