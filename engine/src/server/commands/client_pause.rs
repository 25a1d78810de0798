//! `CLIENT PAUSE`: temporarily delays all requests, or only writes.

use std::time::{Duration, Instant};

use gridkv_core::exec::{Command, Flag, Run, integer, is_keyword};
use gridkv_core::resp::failure::Failure;

use super::Result;
use crate::api::handle::Handle;
use crate::server::driver::ServerCore;
use crate::server::state::ClientPause;

impl ClientPause {
    /// Returns true if the pause delays this command. Connection commands are never delayed, so
    /// that a client can end the pause.
    pub(crate) fn delays(self, command: &Command) -> bool {
        let writes = command.has(Flag::Write) || matches!(command.run, Run::Publish(_));
        (self.includes_reads || writes) && command.group != "connection"
    }

    /// Combines two pauses, keeping the later end and the stricter mode.
    fn merged_with(self, other: Option<Self>) -> Self {
        let Some(other) = other else { return self };
        Self {
            expires_at: self.expires_at.max(other.expires_at),
            includes_reads: self.includes_reads || other.includes_reads,
        }
    }
}

/// Pauses the clients of this node. The arguments are `milliseconds [WRITE | ALL]`.
pub(super) async fn pause(handle: &Handle, args: &[Vec<u8>]) -> Result {
    let millis = integer(&args[0]).ok().and_then(|it| u64::try_from(it).ok());
    let message = "ERR timeout is not an integer or out of range";
    let duration = Duration::from_millis(millis.ok_or_else(|| Failure::text(message))?);
    let expires_at = Instant::now().checked_add(duration).ok_or_else(|| Failure::text(message))?;
    let includes_reads = match args.get(1) {
        None => true,
        Some(arg) if is_keyword(arg, "ALL") => true,
        Some(arg) if is_keyword(arg, "WRITE") && args.len() == 2 => false,
        Some(_) => return Err(Failure::Syntax),
    };
    let requested = ClientPause { expires_at, includes_reads };
    let apply = move |host: &mut ServerCore| {
        host.state.client_pause = Some(requested.merged_with(host.state.client_pause));
    };
    handle.caller().on_all_cores(apply).await?;
    Ok(())
}

/// Ends the pause of this node.
pub(super) async fn unpause(handle: &Handle) -> Result {
    handle.caller().on_all_cores(ServerCore::unpause).await?;
    Ok(())
}

impl ServerCore {
    /// Ends the pause and serves the delayed requests.
    pub(crate) fn unpause(&mut self) {
        if self.state.client_pause.take().is_some() {
            self.server.drop_abandoned_input();
        }
        self.server.resume_blocked(&mut self.state);
        self.server.wake_stalled(&mut self.state);
    }
}
