//! Users and their permissions for commands, keys and channels. Follows the Redis ACL rules where
//! they apply.

pub mod denied;
pub mod rules;

use gridkv_cluster::model::token::database::Database;
use sha2::{Digest as _, Sha256};

use self::denied::{Denial, Reason};
use self::rules::{CommandRules, KeyRule, RuleNames, Selector, join_selectors};
use crate::exec::scope::PermissionCheck;
use crate::exec::{Command, key_use};
use crate::pubsub::TopicKind;

/// The user of connections that have not authenticated.
pub const DEFAULT_USER: &str = "default";

/// SHA-256 of a password.
pub type PasswordDigest = [u8; 32];

/// A user: a name, passwords and permissions. The default is disabled and has no permissions.
#[derive(Clone, Debug, Default)]
pub struct User {
    /// The user name. Contains no whitespace.
    pub name: String,
    /// Distinguishes the user from earlier ones of that name on this node, whose logins have ended.
    pub incarnation: u64,
    /// False if the user is disabled and cannot log in.
    pub is_enabled: bool,
    /// True if any password is accepted.
    pub is_nopass: bool,
    passwords: Vec<PasswordDigest>,
    /// The rules outside of parentheses.
    pub root: Selector,
    /// Additional permission sets. A single selector must allow the entire request.
    pub selectors: Vec<Selector>,
    /// True if all commands and keys are allowed. Cached, because every request checks it.
    is_unrestricted: bool,
}

/// Returns the digest under which a password is stored.
pub fn password_digest(password: &[u8]) -> PasswordDigest {
    Sha256::digest(password).into()
}

/// Compares in constant time, so that timing does not reveal the position of the first difference.
fn constant_time_eq(a: &PasswordDigest, b: &PasswordDigest) -> bool {
    a.iter().zip(b).fold(0, |diff, (a, b)| diff | (a ^ b)) == 0
}

fn to_hex(digest: &PasswordDigest) -> String {
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}

impl PermissionCheck for User {
    fn may_read_all_keys(&self, command: &Command, args: &[&[u8]]) -> bool {
        let mut readers = self.all_selectors().filter(|it| it.keys.iter().any(KeyRule::reads_all));
        readers.any(|it| it.check(command, args).is_ok())
    }

    fn log_denial(&self, command: &Command, args: &[&[u8]], entries: &mut Vec<u8>) {
        if let Err(denial) = self.check(command, args) {
            denial.encode(self, entries);
        }
    }

    fn denial(&self, command: &Command, args: &[&[u8]]) -> Option<String> {
        self.check(command, args).err().map(|denied| denied.message(self))
    }
}

impl User {
    /// Creates a disabled user without permissions or passwords.
    pub fn new(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    /// Creates the default user, which has all permissions. With a password, connections must
    /// authenticate to use it.
    pub fn default_user(password: Option<PasswordDigest>) -> Self {
        let mut user = Self::new(DEFAULT_USER);
        user.is_enabled = true;
        user.set_password(password);
        user.root = Selector {
            commands: CommandRules::all(),
            keys: vec![KeyRule::all()],
            channels: vec!["*".to_owned()],
        };
        user.is_unrestricted = true;
        user
    }

    /// Replaces all passwords with `password`. With `None`, no password is required.
    pub fn set_password(&mut self, password: Option<PasswordDigest>) {
        self.is_nopass = password.is_none();
        self.passwords = password.into_iter().collect();
    }

    /// Returns true if a login with `password` succeeds. The comparison takes constant time.
    pub fn verify_password(&self, password: &[u8]) -> bool {
        let digest = password_digest(password);
        // Unlike `any`, the fold does not stop at the first match.
        let matches = self.passwords.iter().map(|stored| constant_time_eq(stored, &digest));
        let is_known = matches.fold(false, |is_known, is_match| is_known | is_match);
        self.is_enabled && (self.is_nopass || is_known)
    }

    /// Returns true if all commands and keys are allowed. Channels are checked separately, because
    /// few such users need them.
    #[inline]
    pub const fn is_unrestricted(&self) -> bool {
        self.is_unrestricted
    }

    /// Returns true if all commands, keys and channels are allowed.
    pub fn has_all_permissions(&self) -> bool {
        self.is_unrestricted && self.root.has_all_channels()
    }

    /// Returns true if the user may hold a subscription to this channel or pattern.
    pub fn may_subscribe(&self, kind: TopicKind, name: &[u8]) -> bool {
        self.all_selectors().any(|it| it.allows_channel(kind, name))
    }

    fn all_selectors(&self) -> impl Iterator<Item = &Selector> {
        std::iter::once(&self.root).chain(&self.selectors)
    }

    /// Checks that the user may send a request.
    pub fn check(&self, command: &Command, args: &[&[u8]]) -> Result<(), Denial> {
        let Err(mut closest) = self.root.check(command, args) else { return Ok(()) };
        for selector in &self.selectors {
            match selector.check(command, args) {
                Ok(()) => return Ok(()),
                // Report the closest match: a selector that allows the command itself.
                Err(denial) if denial.reason != Reason::Command => closest = denial,
                Err(_) => {}
            }
        }
        Err(closest)
    }

    /// Returns true if a client in the `selected` database may be notified about the stored `key`.
    /// The key patterns of selectors are ignored, because they apply only to their own commands.
    pub fn may_read(&self, key: &[u8], selected: Database) -> bool {
        if self.is_unrestricted {
            return true;
        }
        let database = Database::of(key).index();
        (database == 0 || database == selected.index() || self.may_select(database))
            && self.root.keys.iter().any(|rule| rule.allows(key, key_use::READ))
    }

    fn may_select(&self, database: usize) -> bool {
        let mut number = itoa::Buffer::new();
        let number = number.format(database).as_bytes();
        self.all_selectors().any(|it| it.commands.allows_database(number))
    }

    /// Serializes the permissions as rules that [`User::with_permissions`] parses on another node.
    pub(crate) fn permissions(&self) -> String {
        let selectors = self.selectors.iter().map(|selector| format!(" ({selector})"));
        std::iter::once(self.root.to_string()).chain(selectors).collect()
    }

    /// Reconstructs a user of another node. Fails if a rule is unknown to this version.
    pub(crate) fn with_permissions(
        name: &str,
        permissions: &str,
        names: &RuleNames,
    ) -> Result<Self, String> {
        let mut user = Self::new(name);
        join_selectors(permissions.split(' '))?
            .iter()
            .try_for_each(|rule| user.apply(rule, names))?;
        Ok(user)
    }

    /// Returns the user's rules in `ACL SETUSER` syntax.
    pub fn describe(&self) -> String {
        let mut rules = vec![if self.is_enabled { "on" } else { "off" }.to_owned()];
        if self.is_nopass {
            rules.push("nopass".to_owned());
        }
        rules.extend(self.passwords.iter().map(|it| format!("#{}", to_hex(it))));
        rules.push(self.permissions());
        rules.join(" ")
    }

    /// Returns the password digests in hexadecimal.
    pub fn password_digests(&self) -> Vec<String> {
        self.passwords.iter().map(to_hex).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::table::{RULE_NAMES, all, lookup};

    fn user(rules: &str) -> User {
        User::with_permissions("it", rules, &RULE_NAMES).unwrap()
    }

    fn is_allowed(user: &User, request: &str) -> bool {
        let args: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
        user.check(lookup(&args).unwrap(), &args).is_ok()
    }

    #[test]
    fn rules_restrict_commands_and_keys() {
        let reader = user("on nopass ~cached:* %R~shared:* +@read +ping -strlen");
        for (request, expected) in [
            ("GET cached:1", true),
            ("GET shared:1", true),
            ("GET other", false),
            ("MGET cached:1 other", false),
            ("STRLEN cached:1", false),
            ("SET cached:1 v", false),
            ("PING", true),
            ("CONFIG GET x", false),
        ] {
            assert_eq!(is_allowed(&reader, request), expected, "{request}");
        }
        let writer = user("on ~cached:* %R~shared:* %W~log +@all -@admin -config|get +debug");
        assert!(is_allowed(&writer, "SET cached:1 v") && !is_allowed(&writer, "SET shared:1 v"));
        assert!(is_allowed(&writer, "APPEND log v") && !is_allowed(&writer, "GET log"));
        assert!(!is_allowed(&writer, "CONFIG GET x") && !is_allowed(&writer, "SHUTDOWN"));
        assert!(is_allowed(&writer, "EVAL x 1 cached:1") && !is_allowed(&writer, "EVAL x 1 other"));
        assert!(!is_allowed(&reader, "EVAL x 1 cached:1"));
    }

    #[test]
    fn selector_must_allow_the_entire_request() {
        let user = user("+get +mget ~a* (+set +mget ~b*)");
        for (request, expected) in [
            ("GET a", true),
            ("SET b v", true),
            ("MGET b1 b2", true),
            ("GET b", false),
            ("SET a v", false),
            ("MGET a b", false),
        ] {
            assert_eq!(is_allowed(&user, request), expected, "{request}");
        }
    }

    #[test]
    fn unsupported_rules_change_no_permissions() {
        let rules = "+get +arset +@array -swapdb +hotkeys|get +script|debug +json.get";
        let user = user(rules);
        let allowed = all().iter().filter(|it| user.root.commands.allows(it));
        assert_eq!(allowed.map(|it| it.name).collect::<Vec<_>>(), ["get"]);
        assert!(user.describe().ends_with(rules));
    }

    /// Parsing a user's description yields an equivalent user.
    #[test]
    fn user_description_round_trips() {
        for rules in [
            "on >secret ~a* %R~b* +@all -@admin +config|get",
            "on +get ~x (+set ~b*) ( ) (+append +hget %W~a* &news.* &b)",
            "off nopass allkeys allcommands",
            "on +get +set -@all +@string -append resetkeys ~x",
        ] {
            let first = user(rules);
            let second = user(&first.describe());
            assert_eq!(first.describe(), second.describe(), "{rules}");
            assert!(second.verify_password(b"secret") == first.verify_password(b"secret"));
            for request in
                ["GET a1", "APPEND a1 x", "CONFIG GET x", "FLUSHALL", "SET b1 x", "GET x"]
            {
                let expected = is_allowed(&first, request);
                assert_eq!(is_allowed(&second, request), expected, "{rules}: {request}");
            }
        }
        assert!(user("on nopass ~* +@all").is_unrestricted());
        assert!(!user("on nopass ~* +@all -get").is_unrestricted());
        for invalid in ["+nosuch", "+@nosuch", "~", "#abc", "%X~a", "<none", "!00", "what"] {
            assert!(User::new("it").apply(invalid, &RULE_NAMES).is_err(), "{invalid}");
        }
    }
}
