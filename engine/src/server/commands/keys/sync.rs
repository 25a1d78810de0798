//! `SYNC`: streams all keys as an RDB file, for `gridkv export` and `redis-cli --rdb`.
//!
//! ```text
//!   $EOF:MARK CRLF  the file, in chunks  MARK          MARK: 40 random characters
//! ```
//!
//! Each key is read when the scan reaches it. A key that exists for the entire scan is therefore in
//! the file, with a value that it had at some point during the scan. No replication stream follows
//! the file, because this node cannot be the master of a Redis replica; the connection is closed. A
//! client that reads slowly applies backpressure to the scan.

use std::time::Duration;

use gridkv_cluster::model::token::database::name_of;
use gridkv_cluster::{Token, WallTime};
use gridkv_core::commands::rdb::{Value, Writer, read_value};
use gridkv_core::error::{Error, try_map_all};
use gridkv_core::exec::job::Access;
use gridkv_core::exec::{is_keyword, text};
use gridkv_core::resp::failure::Failure;
use gridkv_core::scan::Cursor;
use gridkv_core::shard::{Key, Shards, View};

use super::reads::join_all;
use crate::api::handle::Handle;
use crate::clock::wall_time;
use crate::runtime::executor::sleep;
use crate::server::commands::{Result, SessionCall, TaskCall};
use crate::server::driver::ServerCore;

/// The scan pauses while the client has this many unread bytes.
const UNREAD_BYTES_MAX: usize = 1 << 20;
/// Interval at which a paused scan checks again.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Number of keys read from other nodes concurrently.
const READ_CONCURRENCY: usize = 8;
/// Length of the end-of-file marker, fixed by the Redis replication protocol.
const MARK_LEN: usize = 40;

/// `SYNC`
pub(crate) async fn sync(call: TaskCall) -> Result {
    let result = send_file(&call).await;
    // Within the file, a client can recognize a failure only by the end of the connection.
    let client_id = call.client_id;
    let close = move |host: &mut ServerCore| host.server.close_after_replies(client_id);
    call.handle.caller().on_core(call.core, close).await?;
    result.inspect_err(|error| tracing::warn!(%error, "an export has failed"))
}

async fn send_file(call: &TaskCall) -> Result {
    let mark: String = std::iter::repeat_with(|| fastrand::digit(16)).take(MARK_LEN).collect();
    let mut out = format!("$EOF:{mark}\r\n").into_bytes();
    let mut writer = Writer::default();
    writer.begin(&mut out);
    let mut next = Some(Cursor::START);
    while let Some(from) = next {
        let page = call.handle.scan(from, "").await?;
        let mut keys = page.keys;
        while !keys.is_empty() {
            for (key, record) in read_batch(&call.handle, &mut keys).await? {
                if let Some((value, expires_at)) = record? {
                    writer.entry(&mut out, &key, &value, expires_at, wall_time());
                }
            }
            send_chunk(call, std::mem::take(&mut out)).await?;
        }
        next = page.next;
    }
    writer.finish(&mut out);
    out.extend_from_slice(mark.as_bytes());
    send_chunk(call, out).await
}

/// The value and expiry of a key, or the reason why it is too large to export.
type Exported = Result<Option<(Value, Option<WallTime>)>>;

fn export(view: &mut View, key: &[u8]) -> Result<Exported, Error> {
    match read_value(view, view.key(key)) {
        Err(Failure::Store(error)) => Err(error),
        result => Ok(result.map_err(|_| {
            Failure::Text(format!("ERR the collection '{}' exceeds 256 MiB", text(name_of(key))))
        })),
    }
}

/// Removes at least one key from the end of `keys`, which must not be empty, and reads them.
async fn read_batch(
    handle: &Handle,
    keys: &mut Vec<Vec<u8>>,
) -> Result<Vec<(Vec<u8>, Exported)>, Error> {
    if handle.is_replicated() {
        let keys = keys.split_off(keys.len().saturating_sub(READ_CONCURRENCY));
        let records = join_all(
            keys.iter().map(|key| handle.on_owner(Access::Read, key.clone(), export)).collect(),
        )
        .await;
        let records: Result<Vec<_>, Error> = records.into_iter().collect();
        return Ok(keys.into_iter().zip(records?).collect());
    }
    let core_of = |token: Token| handle.node().layout.core_of(token);
    let core = core_of(handle.token_of(keys.last().expect("the step has keys")));
    // The keys of a page are ordered by core.
    let count = keys.iter().rev().take_while(|key| core_of(handle.token_of(key)) == core).count();
    let mut local_keys = keys.split_off(keys.len() - count);
    // Read at least one key, and as many as fit in one iteration. Disk reads are issued together.
    let read = move |shards: &mut Shards| {
        let budget = shards.budget().clone();
        let numbered = local_keys.iter().enumerate();
        let within_budget = numbered.take_while(|(index, _)| *index == 0 || !budget.is_spent());
        let records = try_map_all(within_budget, |(_, key)| {
            let key = Key::new(shards.token_key(), key);
            export(shards.by_token(key.token), key.bytes)
        })?;
        Ok((std::mem::take(&mut local_keys), records))
    };
    let (mut local_keys, records) = handle.caller().run_retryable(core, read).await?;
    keys.extend(local_keys.split_off(records.len()));
    Ok(local_keys.into_iter().zip(records).collect())
}

/// Sends a chunk of the reply and waits until the client has read most of the earlier data.
async fn send_chunk(call: &TaskCall, mut chunk: Vec<u8>) -> Result {
    loop {
        let reply_position = call.reply_position;
        let stream =
            move |host: &mut ServerCore| host.server.stream(&mut host.state, reply_position, chunk);
        match call.handle.caller().on_core(call.core, stream).await? {
            None => return Err(Failure::text("ERR the client has disconnected")),
            Some(unread_bytes) if unread_bytes < UNREAD_BYTES_MAX => return Ok(()),
            Some(_) => sleep(POLL_INTERVAL).await,
        }
        // An empty chunk only polls the number of unread bytes.
        chunk = Vec::new();
    }
}

/// `REPLCONF option value`: accepts the options that `redis-cli --rdb` sends before `SYNC`.
pub(crate) fn replconf(call: &mut SessionCall<'_, '_>) -> Result {
    let arg = call.arguments[1];
    if !["capa", "rdb-only"].iter().any(|option| is_keyword(arg, option)) {
        let text = format!("ERR '{}' is for Redis replication, which is not supported", text(arg));
        return Err(Failure::text(text));
    }
    call.reply.ok();
    Ok(())
}
