//! The reasons why a user is refused, with Redis' errors for them.

use super::User;
use crate::core::commands::failure::Failure;
use crate::core::commands::text;

/// Number of bytes of a command or key that are kept.
pub(crate) const OBJECT_BYTES_MAX: usize = 64;

/// What a user has no right to, or a login that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reason {
    Login,
    Command,
    Key,
}

impl Reason {
    pub(crate) const ALL: [Self; 3] = [Self::Login, Self::Command, Self::Key];

    /// Redis' name for it.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Login => "auth",
            Self::Command => "command",
            Self::Key => "key",
        }
    }
}

/// The reason why a user may not send a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Denied {
    pub(crate) reason: Reason,
    /// The command or the key, shortened.
    pub(crate) object: String,
}

impl Denied {
    pub(crate) fn new(reason: Reason, object: &[u8]) -> Self {
        let mut shown = text(&object[..object.len().min(OBJECT_BYTES_MAX)]);
        if object.len() > OBJECT_BYTES_MAX {
            shown.push_str("...");
        }
        Self { reason, object: shown }
    }

    /// A login with an unknown name or a wrong password.
    pub(crate) fn login() -> Self {
        Self::new(Reason::Login, b"auth")
    }

    /// Redis' error for it.
    pub(crate) fn failure(&self, user: &User) -> Failure {
        Failure::text(format!("NOPERM {}", self.sentence(user)))
    }

    /// The error without its code.
    pub(crate) fn sentence(&self, user: &User) -> String {
        match self.reason {
            Reason::Key => "No permissions to access a key".to_owned(),
            _ => format!(
                "User {} has no permissions to run the '{}' command",
                user.name, self.object
            ),
        }
    }

    /// Redis' error for a request that was allowed when it was queued.
    pub(crate) fn failure_at_exec(&self) -> Failure {
        let reason = match self.reason {
            Reason::Key => "no permission to touch the specified keys",
            _ => "no permission to execute the command or subcommand",
        };
        Failure::text(format!(
            "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. This \
             command is no longer allowed for the following reason: {reason}"
        ))
    }
}
