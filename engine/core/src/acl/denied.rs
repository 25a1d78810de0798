//! Reasons for ACL denials, and the corresponding Redis errors.

use super::User;
use crate::exec::text;
use crate::pubsub::{Entry, TopicKind};
use crate::resp::failure::Failure;

/// The topic of the denials within a script, which are [attached](crate::pubsub::published) to its
/// reply. No client can subscribe to it. A payload is `| reason, 1 | user | space | object |`.
const TOPIC: &[u8] = b"denials";

/// Maximum number of bytes of a command name or key that a denial records.
pub const OBJECT_BYTES_MAX: usize = 64;

/// The kind of permission that is missing, or a failed login.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// The user name is unknown or the password is wrong.
    Login,
    /// The command is not allowed.
    Command,
    /// A key is not allowed, or not for this kind of access.
    Key,
    /// A channel or a pattern is not allowed.
    Channel,
}

impl Reason {
    /// All reasons, in the order of their counters.
    pub const ALL: [Self; 4] = [Self::Login, Self::Command, Self::Key, Self::Channel];

    /// Returns the name that Redis uses for this reason.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Login => "auth",
            Self::Command => "command",
            Self::Key => "key",
            Self::Channel => "channel",
        }
    }
}

/// An ACL denial of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial {
    /// The missing permission.
    pub reason: Reason,
    /// The command name or key, truncated.
    pub object: String,
}

impl Denial {
    /// Creates a denial that records at most [`OBJECT_BYTES_MAX`] bytes of the command name or key.
    pub fn new(reason: Reason, object: &[u8]) -> Self {
        let mut truncated = text(&object[..object.len().min(OBJECT_BYTES_MAX)]);
        if object.len() > OBJECT_BYTES_MAX {
            truncated.push_str("...");
        }
        Self { reason, object: truncated }
    }

    /// Creates the denial for an unknown user name or a wrong password.
    pub fn login() -> Self {
        Self::new(Reason::Login, b"auth")
    }

    /// Appends the denial to a batch of entries.
    pub(super) fn encode(&self, user: &User, entries: &mut Vec<u8>) {
        let payload =
            &[&[self.reason as u8], user.name.as_bytes(), b" ", self.object.as_bytes()].concat();
        Entry::Message { kind: TopicKind::Events, channel: TOPIC, payload }.encode(entries);
    }

    /// Returns the denials in a batch of entries, each with the name of its user.
    pub fn decode_all(entries: &[u8]) -> impl Iterator<Item = (String, Self)> {
        Entry::decode_all(entries).filter_map(|entry| {
            let Entry::Message { kind: TopicKind::Events, channel: TOPIC, payload } = entry else {
                return None;
            };
            let (reason, names) = payload.split_first()?;
            let (user, object) = std::str::from_utf8(names).ok()?.split_once(' ')?;
            let reason = *Reason::ALL.get(usize::from(*reason))?;
            Some((user.to_owned(), Self { reason, object: object.to_owned() }))
        })
    }

    /// Returns the Redis error for this denial.
    pub fn failure(&self, user: &User) -> Failure {
        Failure::text(format!("NOPERM {}", self.message(user)))
    }

    /// Returns the error message without its code.
    pub fn message(&self, user: &User) -> String {
        let (name, command) = (&user.name, &self.object);
        match self.reason {
            Reason::Key => "No permissions to access a key".to_owned(),
            Reason::Channel => "No permissions to access a channel".to_owned(),
            _ => format!("User {name} has no permissions to run the '{command}' command"),
        }
    }

    /// Returns the Redis error for a request that was allowed when queued but is denied at `EXEC`.
    pub fn failure_at_exec(&self) -> Failure {
        let reason = match self.reason {
            Reason::Key => "no permission to touch the specified keys",
            Reason::Channel => "no permission to access one of the channels used as arguments",
            _ => "no permission to execute the command or subcommand",
        };
        Failure::text(format!(
            "NOPERM ACLs rules changed between the moment the transaction was accumulated and the \
             EXEC call. This command is no longer allowed for the following reason: {reason}"
        ))
    }
}
