//! Counts the commands of scripts, and the failures within scripts and transactions.
//!
//! A session counts the requests that it receives, and the errors that it replies. It cannot see what
//! happens inside a transaction, which may also run several times. These counts are therefore
//! [attached](crate::pubsub::published) to the reply, in entries with these payloads:
//!
//! ```text
//!   commands  | calls, 4 | failures, 4 | length, 1 | name | ...
//!   error     | count, 4 | code |
//! ```

use smallvec::SmallVec;

use super::Command;
use crate::pubsub::{Entry, TopicKind};
use crate::root::take;

/// The topics of the entries. No client can subscribe to them.
const COMMANDS: &[u8] = b"calls";
const ERROR: &[u8] = b"error";
/// A script can invent error codes. Longer or further ones are not distinguished.
const CODE_BYTES_MAX: usize = 16;
const CODE_COUNT_MAX: usize = 16;

/// What a transaction adds to the statistics of its client's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Count<'a> {
    /// A command that ran within the transaction.
    Command {
        /// The name in the command table.
        name: &'a [u8],
        /// The calls that the session has not counted.
        call_count: u32,
        /// The calls that failed.
        failure_count: u32,
    },
    /// This many errors with this code.
    Errors(&'a [u8], u32),
}

/// The counts that have not been attached yet.
#[derive(Default)]
pub(crate) struct Statistics {
    /// Each command with its calls and its failures.
    commands: SmallVec<[(&'static Command, u32, u32); 4]>,
    errors: Vec<(Vec<u8>, u32)>,
}

/// Returns the code of an encoded reply if it is an error.
#[inline]
fn error_code(reply: &[u8]) -> Option<&[u8]> {
    let code = reply.strip_prefix(b"-")?.split(u8::is_ascii_whitespace).next()?;
    Some(&code[..code.len().min(CODE_BYTES_MAX)])
}

impl Statistics {
    /// Counts a command of a script, which is `None` if it is unknown.
    #[inline]
    #[cfg(feature = "scripts")]
    pub(crate) fn on_script_call(&mut self, command: Option<&'static Command>, reply: &[u8]) {
        let has_failed = self.count_error(reply);
        if let Some(command) = command {
            self.count_command(command, 1, has_failed);
        }
    }

    /// Called when a script has ended with `reply`. If it passes on the error of a command, that error is
    /// counted only once, as the script's.
    pub(crate) fn on_script_end(&mut self, reply: &[u8]) {
        let code = error_code(reply);
        if let Some((_, count)) = self.errors.iter_mut().find(|it| Some(&it.0[..]) == code) {
            *count -= 1;
        }
    }

    /// Counts a request of `MULTI` if it has failed. Its session has counted the call.
    #[inline]
    pub(crate) fn on_queued_reply(&mut self, command: &'static Command, reply: &[u8]) {
        if self.count_error(reply) {
            self.count_command(command, 0, true);
        }
    }

    #[inline]
    fn count_error(&mut self, reply: &[u8]) -> bool {
        let Some(code) = error_code(reply) else { return false };
        let index = self.errors.iter().position(|it| it.0 == code).unwrap_or_else(|| {
            if self.errors.len() < CODE_COUNT_MAX {
                self.errors.push((code.to_vec(), 0));
            }
            self.errors.len() - 1
        });
        self.errors[index].1 = self.errors[index].1.saturating_add(1);
        true
    }

    #[inline]
    fn count_command(&mut self, command: &'static Command, call_count: u32, has_failed: bool) {
        match self.commands.iter_mut().find(|it| std::ptr::eq(it.0, command)) {
            Some((_, calls, failures)) => {
                *calls = calls.saturating_add(call_count);
                *failures = failures.saturating_add(has_failed.into());
            }
            None => self.commands.push((command, call_count, has_failed.into())),
        }
    }

    /// Moves the counts into a batch of entries.
    #[inline]
    pub(crate) fn flush(&mut self, entries: &mut Vec<u8>) {
        if !self.commands.is_empty() || !self.errors.is_empty() {
            self.encode(entries);
        }
    }

    fn encode(&mut self, entries: &mut Vec<u8>) {
        let mut payload = SmallVec::<[u8; 128]>::new();
        for (command, call_count, failure_count) in self.commands.drain(..) {
            payload.extend_from_slice(&call_count.to_le_bytes());
            payload.extend_from_slice(&failure_count.to_le_bytes());
            payload.push(u8::try_from(command.name.len()).expect("the names are short"));
            payload.extend_from_slice(command.name.as_bytes());
        }
        Entry::Message { kind: TopicKind::Events, channel: COMMANDS, payload: &payload }
            .encode(entries);
        for (code, count) in self.errors.drain(..) {
            let payload = &[&count.to_le_bytes(), &code[..]].concat();
            Entry::Message { kind: TopicKind::Events, channel: ERROR, payload }.encode(entries);
        }
    }
}

/// Passes the counts in an attached entry to `add`. Returns false if it is an entry of another kind.
pub fn read(entry: Entry<'_>, mut add: impl FnMut(Count<'_>)) -> bool {
    let Entry::Message { kind: TopicKind::Events, channel, mut payload } = entry else {
        return false;
    };
    match channel {
        COMMANDS => {
            while let Some(count) = take_command(&mut payload) {
                add(count);
            }
        }
        ERROR => {
            if let Some(count) = take(&mut payload) {
                add(Count::Errors(payload, u32::from_le_bytes(count)));
            }
        }
        _ => return false,
    }
    true
}

fn take_command<'a>(payload: &mut &'a [u8]) -> Option<Count<'a>> {
    let call_count = u32::from_le_bytes(take(payload)?);
    let failure_count = u32::from_le_bytes(take(payload)?);
    let [len] = take(payload)?;
    Some(Count::Command { name: payload.split_off(..usize::from(len))?, call_count, failure_count })
}
