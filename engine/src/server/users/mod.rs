//! Users and their permissions for commands, keys and channels, following the Redis ACL rules.
//!
//! A connection holds the user that it authenticated as. A user with all permissions adds no
//! overhead, because its commands are not checked. When any user changes, each connection looks up
//! its user again before it is served.

mod acl_log;
mod cluster;
#[cfg(test)]
mod fuzz;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use gridkv_core::acl::rules::{has_whitespace, join_selectors};
use gridkv_core::acl::{DEFAULT_USER, PasswordDigest, User, password_digest};
use gridkv_core::commands::table::RULE_NAMES;
use gridkv_core::exec::text;
use gridkv_storage::atomic_file::{Access, replace};

pub(crate) use self::acl_log::AclLog;
pub(crate) use self::cluster::Change;
use self::cluster::Layers;

type Table = BTreeMap<String, Arc<User>>;

/// The user table, shared by all cores. Errors are messages for the client or the operator.
#[derive(Debug)]
pub(crate) struct Users {
    users: RwLock<Table>,
    /// Incremented on every change.
    version: AtomicU64,
    /// The configured password. It applies to the default user unless the configured ACL file
    /// defines that user without `nopass`.
    password: Mutex<Option<PasswordDigest>>,
    /// Locked after `password` and before `users`.
    layers: Mutex<Layers>,
    pub(crate) acl_log: AclLog,
    files: AclFiles,
    /// The contents of the configured file when it was last read or written. It is locked meanwhile, before
    /// `password` and never by a core, so that loads and saves take turns.
    file_text: Mutex<Option<String>>,
    /// The users that only the restored file defined at startup.
    restored_names: BTreeSet<String>,
}

/// The files that define users.
#[derive(Debug)]
pub(crate) struct AclFiles {
    /// The option `acl_file`. Its users replace restored ones of the same name.
    pub(crate) configured: Option<PathBuf>,
    /// The file that `gridkv restore` writes, which need not exist.
    pub(crate) restored: Option<PathBuf>,
}

impl AclFiles {
    fn existing_restored(&self) -> Option<&Path> {
        self.restored.as_deref().filter(|it| !matches!(it.try_exists(), Ok(false)))
    }

    /// Returns the file of `ACL LOAD` and `ACL SAVE`.
    fn main(&self) -> Result<&Path, String> {
        let message = "This node is not configured to use an ACL file (option acl_file)";
        let main = self.configured.as_deref().or_else(|| self.existing_restored());
        main.ok_or_else(|| message.to_owned())
    }

    /// Returns the contents of the configured file, if it is readable.
    fn configured_text(&self) -> Option<String> {
        std::fs::read_to_string(self.configured.as_ref()?).ok()
    }

    /// Reads one of the files. A configured password replaces `nopass`, and those of a restored default user.
    fn read_one(&self, file: &Path, password: Option<PasswordDigest>) -> Result<Table, String> {
        let mut users = read_acl_file(file)?;
        if let Some(default) = users.get_mut(DEFAULT_USER)
            && password.is_some()
        {
            if self.configured.as_deref() == Some(file) && !default.is_nopass {
                tracing::warn!("the ACL file defines the default user: `password` is ignored");
            } else {
                Arc::make_mut(default).set_password(password);
            }
        }
        Ok(users)
    }

    /// Returns all users, and the names of those that come from the restored file.
    fn read(&self, password: Option<PasswordDigest>) -> Result<(Table, BTreeSet<String>), String> {
        let read = |file: Option<&Path>| {
            file.map_or_else(|| Ok(Table::new()), |it| self.read_one(it, password))
        };
        let (mut users, own) = (read(self.existing_restored())?, read(self.configured.as_deref())?);
        let restored_names = users.keys().filter(|it| !own.contains_key(*it)).cloned().collect();
        users.extend(own);
        Ok((users, restored_names))
    }
}

/// Returns the digest of the configured password, or `None` if no password is required.
fn configured_digest(password: &str) -> Option<PasswordDigest> {
    (!password.is_empty()).then(|| password_digest(password.as_bytes()))
}

/// Logs a single warning for all rules that name commands or categories that exist only in Redis or
/// Valkey.
fn warn_unsupported_rules<'u>(users: impl Iterator<Item = &'u User>) {
    let selectors = users.flat_map(|user| user.selectors.iter().chain([&user.root]));
    let names: BTreeSet<&str> =
        selectors.flat_map(|it| it.unsupported_names(&RULE_NAMES)).collect();
    if !names.is_empty() {
        tracing::warn!(?names, "ACL rules have no effect: GridKV has no such commands");
    }
}

impl Users {
    /// Loads the users from the files, and sets up the default user with `password`.
    pub(crate) fn new(password: &str, files: AclFiles) -> Result<Self, String> {
        let (password, file_text) = (configured_digest(password), files.configured_text());
        let (users, restored_names) = files.read(password)?;
        let users = with_default(users, password);
        Ok(Self {
            layers: Mutex::new(Layers::new(users.clone())),
            users: RwLock::new(users),
            version: AtomicU64::new(1),
            password: Mutex::new(password),
            acl_log: AclLog::default(),
            files,
            file_text: Mutex::new(file_text),
            restored_names,
        })
    }

    #[inline]
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    pub(crate) fn get(&self, name: &str) -> Option<Arc<User>> {
        self.users.read().unwrap_or_else(PoisonError::into_inner).get(name).cloned()
    }

    /// Returns the current definition of a logged-in user, unless that login has been revoked.
    pub(crate) fn refresh(&self, user: &User) -> Option<Arc<User>> {
        self.get(&user.name).filter(|it| it.is_enabled && it.incarnation == user.incarnation)
    }

    /// Returns the incarnation of a definition that replaces `previous`. The table must be locked.
    fn next_incarnation(&self, previous: Option<&Arc<User>>) -> u64 {
        previous.filter(|it| it.is_enabled).map_or_else(|| self.version(), |it| it.incarnation)
    }

    /// Announces a change of the table, which is still locked.
    fn publish(&self) {
        self.version.fetch_add(1, Ordering::Release);
    }

    pub(crate) fn all(&self) -> Vec<Arc<User>> {
        self.users.read().unwrap_or_else(PoisonError::into_inner).values().cloned().collect()
    }

    /// Returns all users, except a default user that only the `password` option defines.
    pub(crate) fn defined(&self) -> Vec<Arc<User>> {
        let password = *self.password.lock().unwrap_or_else(PoisonError::into_inner);
        let (plain, mut users) = (User::default_user(password).describe(), self.all());
        users.retain(|it| it.name != DEFAULT_USER || it.describe() != plain);
        users
    }

    /// Returns true if the user came from a restored snapshot when the node started.
    pub(crate) fn is_restored(&self, name: &str) -> bool {
        self.restored_names.contains(name)
    }

    /// Returns whether connections may send commands without authenticating.
    pub(crate) fn allows_anonymous(&self) -> bool {
        self.get(DEFAULT_USER).is_some_and(|user| user.is_enabled && user.is_nopass)
    }

    /// Returns the name for which a certificate with these names stands, and its user if that is enabled. The holder of a
    /// certificate without such a user is not anonymous, because the user may have been revoked.
    pub(crate) fn of_certificate(&self, names: &[String]) -> (String, Option<Arc<User>>) {
        let user = names.iter().find_map(|name| self.get(name).filter(|it| it.is_enabled));
        let name = user.as_ref().map(|it| &it.name).or_else(|| names.first());
        (name.cloned().unwrap_or_default(), user)
    }

    /// Returns the user with this name if the password matches. A client whose certificate stands for a user needs a
    /// password to become any other.
    pub(crate) fn authenticate(
        &self,
        name: &[u8],
        password: &[u8],
        certificate_user: Option<&str>,
    ) -> Option<Arc<User>> {
        let user = self.get(&text(name));
        // An unknown name must take as long to check as a known one.
        let dummy = User::new("");
        let is_valid = user.as_deref().unwrap_or(&dummy).verify_password(password);
        let is_proven =
            |it: &User| !it.is_nopass || certificate_user.is_none_or(|own| own == it.name);
        user.filter(|it| is_valid && is_proven(it))
    }

    /// Creates or modifies a user. Either all rules are applied or none.
    pub(crate) fn set(&self, name: &str, rules: &[&str]) -> Result<(), String> {
        let mut users = self.users.write().unwrap_or_else(PoisonError::into_inner);
        let mut user = edit(users.get(name), name, rules)?;
        user.incarnation = self.next_incarnation(users.get(name));
        users.insert(name.to_owned(), Arc::new(user));
        self.publish();
        Ok(())
    }

    /// Sets the configured password and the default user's password. An empty string means that no
    /// password is required.
    pub(crate) fn set_password(&self, password: &str) {
        let password = configured_digest(password);
        let mut stored = self.password.lock().unwrap_or_else(PoisonError::into_inner);
        *stored = password;
        let mut layers = self.layers();
        layers
            .configured
            .entry(DEFAULT_USER.to_owned())
            .and_modify(|it| Arc::make_mut(it).set_password(password));
        let mut users = self.users.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(user) = users.get_mut(DEFAULT_USER) {
            Arc::make_mut(user).set_password(password);
            self.publish();
        }
    }

    pub(crate) fn remove(&self, name: &str) -> bool {
        let mut users = self.users.write().unwrap_or_else(PoisonError::into_inner);
        self.publish();
        users.remove(name).is_some()
    }

    /// Reloads the ACL file atomically. The resulting users are the same as after a restart with
    /// this file and the currently configured password. It waits for the disk, so it must not run on a core.
    pub(crate) fn reload(&self) -> Result<(), String> {
        self.load(&mut self.file_text.lock().unwrap_or_else(PoisonError::into_inner), None)
    }

    /// Like [`Users::reload`], and changes the configured password in the same step. If neither that nor the file
    /// has changed, the users keep what commands have given them.
    pub(crate) fn reload_changes(&self, new_password: Option<&str>) -> Result<(), String> {
        let mut text = self.file_text.lock().unwrap_or_else(PoisonError::into_inner);
        if new_password.is_none() && text.is_some() && *text == self.files.configured_text() {
            return Ok(());
        }
        self.load(&mut text, new_password)
    }

    fn load(&self, text: &mut Option<String>, new_password: Option<&str>) -> Result<(), String> {
        let stored = || self.password.lock().unwrap_or_else(PoisonError::into_inner);
        self.files.main()?;
        loop {
            let (previous, new_text) = (*stored(), self.files.configured_text());
            let password = new_password.map_or(previous, configured_digest);
            let users = with_default(self.files.read(password)?.0, password);
            // The cores take this lock, so a password may have been set while the files were read.
            let mut stored = stored();
            if *stored == previous {
                self.configure(users);
                (*stored, *text) = (password, new_text);
                return Ok(());
            }
        }
    }

    /// Fails if a reload would fail.
    pub(crate) fn check_files(&self) -> Result<(), String> {
        self.files.read(None).map(drop)
    }

    /// Fails if the configured file would keep `password` from taking effect. It waits for the disk.
    pub(crate) fn check_password(&self, password: &str) -> Result<(), String> {
        let Some(file) = self.files.configured.as_ref().filter(|_| !password.is_empty()) else {
            return Ok(());
        };
        let users = read_acl_file(file)?;
        match users.get(DEFAULT_USER) {
            Some(user) if user.is_enabled && !user.verify_password(password.as_bytes()) => {
                Err(format!(
                    "{} gives the default user another password; change it there, or use ACL SAVE",
                    file.display()
                ))
            }
            _ => Ok(()),
        }
    }

    /// Writes all users to the ACL file. It waits for the disk, so it must not run on a core.
    pub(crate) fn save(&self) -> Result<(), String> {
        let mut file_text = self.file_text.lock().unwrap_or_else(PoisonError::into_inner);
        let file = self.files.main()?;
        let lines =
            self.all().into_iter().map(|user| format!("user {} {}\n", user.name, user.describe()));
        let text: String = lines.collect();
        // Keep a symbolic link, and the permissions of the old file, because it contains password digests.
        let target = file.canonicalize().unwrap_or_else(|_| file.to_owned());
        replace(&target, ".new", Access::Inherited, text.as_bytes())
            .map_err(|error| format!("cannot write {}: {}", file.display(), error.source))?;
        *file_text = Some(text);
        // Otherwise a restored user that has been deleted would return at the next start.
        let is_other = |it: &&Path| it.canonicalize().ok() != file.canonicalize().ok();
        let Some(restored) = self.files.existing_restored().filter(is_other) else { return Ok(()) };
        // The file itself stays, because its absence would count as a loss. So would an empty one.
        replace(restored, ".new", Access::Inherited, b"# ACL SAVE has moved these users.\n")
            .map_err(|error| format!("cannot write {}: {}", restored.display(), error.source))
    }
}

/// Returns a copy of a user, or a new one, with the rules applied.
fn edit(current: Option<&Arc<User>>, name: &str, rules: &[&str]) -> Result<User, String> {
    if name.is_empty() || has_whitespace(name) {
        return Err("Usernames can't contain spaces or null characters".to_owned());
    }
    let mut user = current.map_or_else(|| User::new(name), |user| User::clone(user));
    for rule in &join_selectors(rules.iter().copied())? {
        user.apply(rule, &RULE_NAMES)
            .map_err(|problem| format!("Error in ACL SETUSER modifier '{rule}': {problem}"))?;
    }
    warn_unsupported_rules([&user].into_iter());
    Ok(user)
}

/// Parses an ACL file, which consists of `user NAME RULE ...` lines.
fn read_acl_file(file: &Path) -> Result<Table, String> {
    let lines = std::fs::read_to_string(file)
        .map_err(|error| format!("cannot read {}: {error}", file.display()))?;
    let mut users = BTreeMap::new();
    for (number, line) in (1..).zip(lines.lines()) {
        let line_error = |problem: &str| format!("{}, line {number}: {problem}", file.display());
        // Non-ASCII whitespace may be part of a pattern.
        let mut tokens = line.split_ascii_whitespace();
        match tokens.next() {
            None => continue,
            Some(token) if token.starts_with('#') => continue,
            Some("user") => {}
            Some(_) => return Err(line_error("expected `user NAME RULE ...`")),
        }
        let name = tokens.next().ok_or_else(|| line_error("expected a user name"))?;
        let mut user = User::new(name);
        for rule in &join_selectors(tokens).map_err(|problem| line_error(&problem))? {
            user.apply(rule, &RULE_NAMES)
                .map_err(|problem| line_error(&format!("{rule}: {problem}")))?;
        }
        if users.insert(name.to_owned(), user).is_some() {
            return Err(line_error(&format!("duplicate user {name}")));
        }
    }
    warn_unsupported_rules(users.values());
    Ok(users.into_iter().map(|(name, user)| (name, Arc::new(user))).collect())
}

/// Adds the default user, unless the ACL file has defined it.
fn with_default(mut users: Table, password: Option<PasswordDigest>) -> Table {
    if !users.contains_key(DEFAULT_USER) {
        users.insert(DEFAULT_USER.to_owned(), Arc::new(User::default_user(password)));
    }
    users
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;

    fn any_name() -> impl Strategy<Value = String> {
        prop_oneof![any::<String>(), "[a#\u{a0}]{1,3}"]
    }

    /// Generates rules of every kind, containing arbitrary text.
    fn any_rule() -> impl Strategy<Value = String> {
        let prefixes =
            ["~", "%R~", "%W~", "%RW~", "&", "+", "-", ">", "<", "#", "!", "+@", "-@", ""];
        let tokens =
            ["get", "set", "config|get", "config", "read", "all", "on", "nopass", "resetkeys"];
        let known = (select(prefixes.to_vec()), select(tokens.to_vec()));
        prop_oneof![
            "\\(((~|\\+get|-json\\.|&)[a() ]{0,2} ){0,3}\\)",
            known.prop_map(|(sign, token)| format!("{sign}{token}")),
            (select(prefixes.to_vec()), any::<String>())
                .prop_map(|(sign, text)| sign.to_owned() + &text),
            (select(prefixes.to_vec()), "[#~* \n\r\t\u{b}\u{c}\u{85}\u{a0}a%]{0,6}")
                .prop_map(|(sign, text)| sign.to_owned() + &text),
        ]
    }

    proptest! {
        /// Any accepted set of rules yields the same users after a save and reload.
        #[test]
        #[ignore = "slow"]
        fn saved_users_reload_unchanged(
            all in vec((any_name(), vec(any_rule(), 0..8)), 1..5)
        ) {
            let temp_dir = tempfile::tempdir().unwrap();
            let file = temp_dir.path().join("users.acl");
            std::fs::write(&file, "").unwrap();
            let users = Users::new("", AclFiles { configured: Some(file), restored: None }).unwrap();
            for (name, rules) in &all {
                for rule in rules {
                    let _ = users.set(name, &[rule]);
                }
            }
            let describe = |user: &Arc<User>| {
                let commands = gridkv_core::commands::table::all().iter();
                let allowed: Vec<bool> = commands.map(|it| user.check(it, &[]).is_ok()).collect();
                (user.name.clone(), user.describe(), allowed)
            };
            let snapshot = || users.all().iter().map(describe).collect::<Vec<_>>();
            let before = snapshot();
            users.save().unwrap();
            users.reload().unwrap();
            assert_eq!(snapshot(), before);
        }
    }
}
