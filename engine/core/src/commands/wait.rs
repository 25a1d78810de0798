//! The arguments and replies of `WAIT` and `WAITAOF`.
//!
//! Redis counts the replicas of a master. The replicas of a slot are equals, so the first that has the
//! writes stands for the master, and the commands count the others.

use std::time::Duration;

use gridkv_cluster::barrier::Persistence;

use crate::exec::{Command, integer};
use crate::resp::Reply;
use crate::resp::failure::{Failure, Result};

/// A request of `WAIT numreplicas timeout` or `WAITAOF numlocal numreplicas timeout`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WaitRequest {
    /// Distinguishes the two commands.
    pub persistence: Persistence,
    /// True if `numlocal` is 1.
    pub needs_local: bool,
    /// The number of replicas that end the wait, including the first.
    pub replica_count: usize,
    /// `None` if the wait is unlimited.
    pub timeout: Option<Duration>,
}

impl WaitRequest {
    /// Parses a request whose number of arguments has been checked.
    ///
    /// # Errors
    ///
    /// Returns the error reply if a number is invalid.
    pub fn parse(command: &Command, args: &[&[u8]]) -> Result<Self> {
        let (persistence, local_count, other_count) = if command.name == "wait" {
            (Persistence::Accepted, 0, integer(args[1])?.max(0))
        } else {
            (Persistence::Synced, integer(args[1])?, integer(args[2])?)
        };
        if !(0..=1).contains(&local_count) {
            return Err(Failure::text("ERR value is out of range, value must between 0 and 1"));
        }
        let other_count = usize::try_from(other_count)
            .map_err(|_| Failure::text("ERR value is out of range, must be positive"))?;
        let millis = integer(args[args.len() - 1])
            .map_err(|_| Failure::text("ERR timeout is not an integer or out of range"))?;
        let millis = u64::try_from(millis).map_err(|_| Failure::text("ERR timeout is negative"))?;
        let needs_local = local_count == 1;
        Ok(Self {
            persistence,
            needs_local,
            replica_count: if other_count > 0 { other_count + 1 } else { needs_local.into() },
            timeout: (millis > 0).then(|| Duration::from_millis(millis)),
        })
    }

    /// Writes the reply, given the number of replicas that have the writes, including the first.
    pub fn write_reply(&self, replica_count: usize, reply: &mut Reply<'_>) {
        if self.persistence == Persistence::Synced {
            reply.array(2);
            reply.integer((replica_count > 0).into());
        }
        reply.integer(super::strings::len_to_i64(replica_count.saturating_sub(1)));
    }
}
