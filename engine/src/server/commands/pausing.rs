//! `CLIENT PAUSE`: temporarily delays all requests, or only writes.

use std::time::{Duration, Instant};

use gridkv_core::commands::failure::Failure;
use gridkv_core::commands::{Command, Flag, Run, integer, is_word};

use super::{Result, TaskCall};
use crate::server::driver::ServerCore;
use crate::server::state::Paused;

impl Paused {
    /// Returns true if the pause delays this command. Connection commands are never delayed, so
    /// that a client can end the pause.
    pub(crate) fn delays(self, command: &Command) -> bool {
        let writes = command.has(Flag::Write) || matches!(command.run, Run::Exec);
        (self.all || writes) && command.group != "connection"
    }

    /// Combines two pauses, keeping the later end and the stricter mode.
    fn merged_with(self, other: Option<Self>) -> Self {
        let Some(other) = other else { return self };
        Self { until: self.until.max(other.until), all: self.all || other.all }
    }
}

/// `CLIENT PAUSE milliseconds [WRITE | ALL]`
pub(crate) async fn pause(call: TaskCall) -> Result {
    let millis = integer(&call.arguments[2]).ok().and_then(|it| u64::try_from(it).ok());
    let text = "ERR timeout is not an integer or out of range";
    let time = Duration::from_millis(millis.ok_or_else(|| Failure::text(text))?);
    let until = Instant::now().checked_add(time).ok_or_else(|| Failure::text(text))?;
    let all = match call.arguments.get(3) {
        None => true,
        Some(arg) if is_word(arg, "ALL") => true,
        Some(arg) if is_word(arg, "WRITE") && call.arguments.len() == 4 => false,
        Some(_) => return Err(Failure::Syntax),
    };
    let requested = Paused { until, all };
    let apply = move |host: &mut ServerCore| {
        host.state.paused = Some(requested.merged_with(host.state.paused));
    };
    call.handle.on_all_cores(apply).await?;
    call.reply_ok();
    Ok(())
}

/// `CLIENT UNPAUSE`
pub(crate) async fn unpause(call: TaskCall) -> Result {
    call.handle.on_all_cores(ServerCore::end_pause).await?;
    call.reply_ok();
    Ok(())
}

impl ServerCore {
    /// Ends the pause and serves the delayed requests.
    pub(crate) fn end_pause(&mut self) {
        self.state.paused = None;
        self.server.wake_stalled(&mut self.state);
    }
}
