//! The reasons why a user is refused, with Redis' errors for them.

use super::User;
use crate::commands::failure::Failure;
use crate::commands::text;

/// Number of bytes of a command or key that are kept.
pub const OBJECT_BYTES_MAX: usize = 64;

/// What a user has no right to, or a login that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// The name is unknown, or the password wrong.
    Login,
    /// The command is not allowed.
    Command,
    /// A key is not allowed, or not for this use.
    Key,
    /// A channel or a pattern is not allowed.
    Channel,
}

impl Reason {
    /// In the order of their counters.
    pub const ALL: [Self; 4] = [Self::Login, Self::Command, Self::Key, Self::Channel];

    /// Redis' name for it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Login => "auth",
            Self::Command => "command",
            Self::Key => "key",
            Self::Channel => "channel",
        }
    }
}

/// The reason why a user may not send a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denied {
    /// The right that is missing.
    pub reason: Reason,
    /// The command or the key, shortened.
    pub object: String,
}

impl Denied {
    /// Keeps at most [`OBJECT_BYTES_MAX`] bytes of the command or key.
    pub fn new(reason: Reason, object: &[u8]) -> Self {
        let mut shown = text(&object[..object.len().min(OBJECT_BYTES_MAX)]);
        if object.len() > OBJECT_BYTES_MAX {
            shown.push_str("...");
        }
        Self { reason, object: shown }
    }

    /// A login with an unknown name or a wrong password.
    pub fn login() -> Self {
        Self::new(Reason::Login, b"auth")
    }

    /// Redis' error for it.
    pub fn failure(&self, user: &User) -> Failure {
        Failure::text(format!("NOPERM {}", self.sentence(user)))
    }

    /// The error without its code.
    pub fn sentence(&self, user: &User) -> String {
        match self.reason {
            Reason::Key => "No permissions to access a key".to_owned(),
            Reason::Channel => "No permissions to access a channel".to_owned(),
            _ => format!(
                "User {} has no permissions to run the '{}' command",
                user.name, self.object
            ),
        }
    }

    /// Redis' error for a request that was allowed when it was queued.
    pub fn failure_at_exec(&self) -> Failure {
        let reason = match self.reason {
            Reason::Key => "no permission to touch the specified keys",
            Reason::Channel => "no permission to access one of the channels used as arguments",
            _ => "no permission to execute the command or subcommand",
        };
        Failure::text(format!(
            "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. This \
             command is no longer allowed for the following reason: {reason}"
        ))
    }
}
