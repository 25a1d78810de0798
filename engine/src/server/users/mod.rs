//! Users: the right to send commands and to use keys, by the rules of Redis' ACL as far as strings need them.
//!
//! A connection keeps the user that it has authenticated as. A user with all rights costs nothing, as its commands
//! are not checked. When any user changes, connections look theirs up again before they are served further.

#[cfg(test)]
mod fuzz;
mod refusals;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, OpenOptions, Permissions as FilePermissions};
use std::io::Write as _;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use gridkv_core::acl::rules::{Selector, group, has_blanks};
use gridkv_core::acl::{DEFAULT, PasswordDigest, User, password_digest};
use gridkv_core::commands::text;

pub(crate) use self::refusals::Refusals;

#[derive(Debug)]
pub(crate) struct Users {
    users: RwLock<BTreeMap<String, Arc<User>>>,
    /// Incremented with each change.
    version: AtomicU64,
    /// The password of the configuration, for the default user unless the file names that one.
    password: Mutex<Option<PasswordDigest>>,
    pub(crate) refusals: Refusals,
    /// The file that keeps them, if there is one.
    file: Option<PathBuf>,
}

/// The digest of the configured password; `None` if none is needed.
fn configured(password: &str) -> Option<PasswordDigest> {
    (!password.is_empty()).then(|| password_digest(password.as_bytes()))
}

/// Logs one line for all rules about commands and categories that only Redis or Valkey have.
fn warn_of_foreign_rules<'u>(users: impl Iterator<Item = &'u User>) {
    let selectors = users.flat_map(|user| user.selectors.iter().chain([&user.root]));
    let names: BTreeSet<&str> = selectors.flat_map(Selector::foreign_names).collect();
    if !names.is_empty() {
        tracing::warn!(?names, "rules of users have no effect: GridKV has no such commands");
    }
}

impl Users {
    /// The users of a file, and the default user with this password.
    ///
    /// # Errors
    ///
    /// The problem with the file.
    pub(crate) fn new(password: &str, file: Option<&Path>) -> Result<Self, String> {
        let password = configured(password);
        let users = match file {
            Some(file) => read(file, password)?,
            None => BTreeMap::from([(DEFAULT.to_owned(), Arc::new(User::first(password)))]),
        };
        Ok(Self {
            users: RwLock::new(users),
            version: AtomicU64::new(1),
            password: Mutex::new(password),
            refusals: Refusals::default(),
            file: file.map(Path::to_path_buf),
        })
    }

    #[inline]
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    pub(crate) fn get(&self, name: &str) -> Option<Arc<User>> {
        self.users.read().unwrap_or_else(PoisonError::into_inner).get(name).cloned()
    }

    pub(crate) fn all(&self) -> Vec<Arc<User>> {
        self.users.read().unwrap_or_else(PoisonError::into_inner).values().cloned().collect()
    }

    /// Whether connections may send commands before they have authenticated.
    pub(crate) fn are_open(&self) -> bool {
        self.get(DEFAULT).is_some_and(|user| user.is_on && user.needs_no_password)
    }

    /// The user with that name and password.
    pub(crate) fn authenticate(&self, name: &[u8], password: &[u8]) -> Option<Arc<User>> {
        let user = self.get(&text(name));
        // An unknown name must take as long as a known one.
        let nobody = User::new("");
        let is_right = user.as_deref().unwrap_or(&nobody).accepts(password);
        user.filter(|_| is_right)
    }

    /// Creates or changes a user. Either all rules are applied or none.
    ///
    /// # Errors
    ///
    /// The rule that is invalid.
    pub(crate) fn set(&self, name: &str, rules: &[&str]) -> Result<(), String> {
        if name.is_empty() || has_blanks(name) {
            return Err("Usernames can't contain spaces or null characters".to_owned());
        }
        let mut users = self.users.write().unwrap_or_else(PoisonError::into_inner);
        let mut user = users.get(name).map_or_else(|| User::new(name), |user| User::clone(user));
        for rule in &group(rules.iter().copied())? {
            user.apply(rule)
                .map_err(|problem| format!("Error in ACL SETUSER modifier '{rule}': {problem}"))?;
        }
        warn_of_foreign_rules([&user].into_iter());
        users.insert(name.to_owned(), Arc::new(user));
        self.version.fetch_add(1, Ordering::Release);
        Ok(())
    }

    /// Sets the password of the configuration and of the default user; none is needed if it is empty.
    pub(crate) fn set_password(&self, password: &str) {
        let password = configured(password);
        let mut kept = self.password.lock().unwrap_or_else(PoisonError::into_inner);
        *kept = password;
        let mut users = self.users.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(user) = users.get_mut(DEFAULT) {
            Arc::make_mut(user).set_password(password);
            self.version.fetch_add(1, Ordering::Release);
        }
    }

    pub(crate) fn remove(&self, name: &str) -> bool {
        let mut users = self.users.write().unwrap_or_else(PoisonError::into_inner);
        self.version.fetch_add(1, Ordering::Release);
        users.remove(name).is_some()
    }

    /// Reads the file again, and applies all of it or nothing: the users are those of a start with this file and the
    /// present password of the configuration.
    ///
    /// # Errors
    ///
    /// The problem with the file, or that there is none.
    pub(crate) fn load(&self) -> Result<(), String> {
        // Held until the users are there, so that no new password is lost.
        let password = self.password.lock().unwrap_or_else(PoisonError::into_inner);
        let found = read(self.file()?, *password)?;
        *self.users.write().unwrap_or_else(PoisonError::into_inner) = found;
        self.version.fetch_add(1, Ordering::Release);
        Ok(())
    }

    /// Writes all users into the file.
    ///
    /// # Errors
    ///
    /// The reason for the failure.
    pub(crate) fn save(&self) -> Result<(), String> {
        let file = self.file()?;
        let lines =
            self.all().into_iter().map(|user| format!("user {} {}\n", user.name, user.describe()));
        let (lines, new) = (lines.collect::<String>(), file.with_extension("new"));
        // A process that reads the file meanwhile sees either all of the old one or all of the new
        // one.
        let write = || {
            // As readable as the old file is: it has digests of passwords.
            let mode = std::fs::metadata(file).map_or(0o600, |known| known.permissions().mode());
            let options =
                OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&new);
            let mut written: File = options?;
            written.set_permissions(FilePermissions::from_mode(mode))?;
            written.write_all(lines.as_bytes())?;
            written.sync_all()?;
            std::fs::rename(&new, file)
        };
        write().map_err(|error| format!("cannot write {}: {error}", file.display()))
    }

    fn file(&self) -> Result<&Path, String> {
        let none = "This node is not told to use an ACL file (option acl_file)";
        self.file.as_deref().ok_or_else(|| none.to_owned())
    }
}

/// Reads a file of lines `user NAME RULE ...`.
fn read(
    file: &Path,
    password: Option<PasswordDigest>,
) -> Result<BTreeMap<String, Arc<User>>, String> {
    let lines = std::fs::read_to_string(file)
        .map_err(|error| format!("cannot read {}: {error}", file.display()))?;
    let mut users = BTreeMap::new();
    for (number, line) in (1..).zip(lines.lines()) {
        let wrong = |problem: &str| format!("{}, line {number}: {problem}", file.display());
        // Other blanks may be parts of patterns.
        let mut words = line.split_ascii_whitespace();
        match words.next() {
            None => continue,
            Some(word) if word.starts_with('#') => continue,
            Some("user") => {}
            Some(_) => return Err(wrong("`user NAME RULE ...` is needed")),
        }
        let name = words.next().ok_or_else(|| wrong("a name is needed"))?;
        let mut user = User::new(name);
        for rule in &group(words).map_err(|problem| wrong(&problem))? {
            user.apply(rule).map_err(|problem| wrong(&format!("{rule}: {problem}")))?;
        }
        if users.insert(name.to_owned(), user).is_some() {
            return Err(wrong(&format!("user {name} is there twice")));
        }
    }
    warn_of_foreign_rules(users.values());
    if users.contains_key(DEFAULT) {
        if password.is_some() {
            let file = file.display();
            tracing::warn!(%file, "the file names the default user: `password` is not used");
        }
    } else {
        users.insert(DEFAULT.to_owned(), User::first(password));
    }
    Ok(users.into_iter().map(|(name, user)| (name, Arc::new(user))).collect())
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

    /// Rules of all kinds, with any text in them.
    fn any_rule() -> impl Strategy<Value = String> {
        let signs = ["~", "%R~", "%W~", "%RW~", "&", "+", "-", ">", "<", "#", "!", "+@", "-@", ""];
        let words =
            ["get", "set", "config|get", "config", "read", "all", "on", "nopass", "resetkeys"];
        let known = (select(signs.to_vec()), select(words.to_vec()));
        prop_oneof![
            "\\(((~|\\+get|-json\\.|&)[a() ]{0,2} ){0,3}\\)",
            known.prop_map(|(sign, word)| format!("{sign}{word}")),
            (select(signs.to_vec()), any::<String>())
                .prop_map(|(sign, text)| sign.to_owned() + &text),
            (select(signs.to_vec()), "[#~* \n\r\t\u{b}\u{c}\u{85}\u{a0}a%]{0,6}")
                .prop_map(|(sign, text)| sign.to_owned() + &text),
        ]
    }

    proptest! {
        /// Whatever rules are accepted, the file that has them gives the same users.
        #[test]
        fn saved_users_are_loaded_as_same(
            all in vec((any_name(), vec(any_rule(), 0..8)), 1..5)
        ) {
            let place = tempfile::tempdir().unwrap();
            let file = place.path().join("users.acl");
            std::fs::write(&file, "").unwrap();
            let users = Users::new("", Some(&file)).unwrap();
            for (name, rules) in &all {
                for rule in rules {
                    let _ = users.set(name, &[rule]);
                }
            }
            let shown = || users.all().iter().map(|it| (it.name.clone(), it.describe())).collect::<Vec<_>>();
            let allowed = || {
                let rights = |user: &Arc<User>| {
                    gridkv_core::commands::table::all().iter().map(|it| user.check(it, &[]).is_ok()).collect()
                };
                users.all().iter().map(rights).collect::<Vec<Vec<bool>>>()
            };
            let before = (shown(), allowed());
            users.save().unwrap();
            users.load().unwrap();
            assert_eq!((shown(), allowed()), before);
        }
    }
}
