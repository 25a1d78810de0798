//! Snapshots: BGSAVE, SAVE, LASTSAVE, and GRIDKV SNAPSHOT, SNAPSHOTS and DELSNAPSHOT.

use gridkv_core::exec::{is_keyword, text};
use gridkv_core::resp::failure::Failure;

use super::reply::ReplyExt as _;
use super::{Result, TaskCall};
use crate::backup::snapshot::{SnapshotError, Snapshots, start};

impl From<SnapshotError> for Failure {
    fn from(error: SnapshotError) -> Self {
        match error {
            // Use the Redis message, so that Redis tools recognize it.
            SnapshotError::InProgress => Self::text("ERR Background save already in progress"),
            SnapshotError::Shard(error) => Self::Store(error),
            error => Self::text(format!("ERR {error}")),
        }
    }
}

/// `BGSAVE [SCHEDULE]`: starts a snapshot named after the current time.
pub(super) async fn background_save(call: TaskCall) -> Result {
    match &call.arguments[1..] {
        [] => {}
        // `SCHEDULE` has no effect, because a snapshot never waits for another kind of job.
        [arg] if is_keyword(arg, "SCHEDULE") => {}
        _ => return Err(Failure::Syntax),
    }
    // The result is available through LASTSAVE and INFO.
    drop(start(call.handle.caller(), None, None)?);
    call.reply(|reply| reply.simple("Background saving started"));
    Ok(())
}

/// `SAVE`: takes a snapshot named after the current time. Blocks only this client.
pub(super) async fn save(call: TaskCall) -> Result {
    call.handle.snapshot(None).await?;
    call.reply_ok();
    Ok(())
}

/// `LASTSAVE`: returns the time at which the last successful snapshot was requested, or the node's
/// start time if there is none.
pub(super) async fn last_save(call: TaskCall) -> Result {
    let saved_at = Snapshots::of(call.handle.node()).metrics().saved_at;
    call.reply(|reply| reply.number(saved_at.as_millis() / 1_000));
    Ok(())
}

/// `GRIDKV SNAPSHOT [name]`: takes a snapshot and replies with its directory.
pub(super) async fn snapshot(call: TaskCall) -> Result {
    let name = match &call.arguments[2..] {
        [] => None,
        [name] => Some(text(name)),
        _ => return Err(Failure::Arity("gridkv|snapshot".to_owned())),
    };
    let info = call.handle.snapshot(name.as_deref()).await?;
    call.reply(|reply| reply.bulk(info.path.display().to_string().as_bytes()));
    Ok(())
}

/// `GRIDKV SNAPSHOTS`: replies with the name, kind, bytes and exclusive bytes of each snapshot.
pub(super) async fn list_snapshots(call: TaskCall) -> Result {
    let snapshots = call.handle.snapshots().await?;
    call.reply(|reply| {
        reply.array(snapshots.len());
        for snapshot in &snapshots {
            reply.array(4);
            reply.bulk(snapshot.name.as_bytes());
            reply.simple(if snapshot.is_scheduled { "scheduled" } else { "manual" });
            reply.number(snapshot.bytes);
            reply.number(snapshot.exclusive_bytes);
        }
    });
    Ok(())
}

/// `GRIDKV DELSNAPSHOT name`: removes a snapshot from this node's disk.
pub(super) async fn remove_snapshot(call: TaskCall) -> Result {
    call.handle.remove_snapshot(&text(&call.arguments[2])).await?;
    call.reply_ok();
    Ok(())
}
