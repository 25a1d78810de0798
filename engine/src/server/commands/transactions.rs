//! `MULTI`, `DISCARD`, `WATCH` and `UNWATCH`. `EXEC` is handled by the session, which runs the
//! queued requests ([`gridkv_core::transaction`]).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use gridkv_cluster::model::token::database::Database;
use gridkv_cluster::quorum::Level;
use gridkv_core::account::{ClientAccounts, ClientCharge, ENTRY_BYTES};
use gridkv_core::error::Error;
use gridkv_core::exec::job::Access;
use gridkv_core::exec::transaction::{Transaction, Watch};
use gridkv_core::exec::{Command, Flag, Run};
use gridkv_core::resp::failure::Failure;
use gridkv_core::shard::indexes::absences::Alarm;
use gridkv_core::shard::{Key, Shards, View};

use super::{Result, SessionCall, TaskCall};
use crate::api::handle::Handle;
use crate::runtime::state::CoreState;
use crate::telemetry::requests::slowlog::Summary;

/// The requests that a client has queued since MULTI.
#[derive(Debug)]
pub(crate) struct Multi {
    pub(crate) transaction: Transaction,
    /// True if a request was rejected, so that `EXEC` aborts.
    pub(crate) is_aborted: bool,
    /// True if a queued request changes the function libraries.
    pub(crate) changes_functions: bool,
    /// Accounts for the memory of the queued requests.
    pub(crate) memory: ClientCharge,
    /// The requests that were queued while the node had a monitor.
    pub(crate) monitor_lines: Vec<Vec<u8>>,
    /// The queued requests as the slow log shows them.
    pub(crate) summary: Summary,
    /// The database after the queued requests.
    pub(crate) database: Database,
}

/// The keys that a client watches, shared by its session and its tasks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Watches(Rc<RefCell<WatchSet>>);

#[derive(Debug, Default)]
struct WatchSet {
    keys: BTreeMap<Vec<u8>, Watch>,
    /// Accounts for the memory of the watched keys.
    memory: Option<ClientCharge>,
    /// True if a `WATCH` has failed to read its keys.
    is_incomplete: bool,
}

impl Watches {
    pub(crate) fn take(&self) -> Vec<Watch> {
        self.0.take().keys.into_values().collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.borrow().keys.is_empty() && !self.is_incomplete()
    }

    /// Returns true if `EXEC` must abort, because it would miss a change of a watched key.
    pub(crate) fn is_incomplete(&self) -> bool {
        self.0.borrow().is_incomplete
    }

    fn contains(&self, key: &[u8]) -> bool {
        self.0.borrow().keys.contains_key(key)
    }

    /// Checks the limits and accounts for one more key.
    fn reserve(&self, key: &[u8], accounts: &ClientAccounts) -> Result {
        let mut watched = self.0.borrow_mut();

        let memory = watched.memory.get_or_insert_with(|| accounts.charge());
        // The key is stored twice: in the map and in its `Watch`.
        memory.add(2 * key.len() + ENTRY_BYTES).map_err(|holder| {
            Failure::text(format!("ERR too many bytes are held for {holder} (request_memory)"))
        })
    }
}

/// `MULTI`
pub(crate) fn multi(call: &mut SessionCall<'_, '_>) -> Result {
    if let Some(multi) = &mut call.client.multi {
        multi.is_aborted = true;
        return Err(Failure::text("ERR MULTI calls can not be nested"));
    }
    let memory = call.state.accounts_for(&call.client.user).charge();
    let multi = Multi {
        transaction: Transaction::multi(),
        is_aborted: false,
        changes_functions: false,
        memory,
        monitor_lines: Vec::new(),
        summary: Summary::of_transaction(),
        database: call.client.database,
    };
    call.client.multi = Some(Box::new(multi));
    call.reply.ok();
    Ok(())
}

/// `DISCARD`
pub(crate) fn discard(call: &mut SessionCall<'_, '_>) -> Result {
    if call.client.multi.take().is_none() {
        return Err(Failure::text("ERR DISCARD without MULTI"));
    }
    call.client.watches.take();
    call.reply.ok();
    Ok(())
}

/// `UNWATCH`
pub(crate) fn unwatch(call: &mut SessionCall<'_, '_>) -> Result {
    call.client.watches.take();
    call.reply.ok();
    Ok(())
}

/// `WATCH key [key ...]`
pub(crate) async fn watch(call: TaskCall) -> Result {
    let (watches, accounts) = (&call.client.watches, &call.client.accounts);
    let mut new_keys: BTreeSet<&Vec<u8>> = call.arguments[1..].iter().collect();
    new_keys.retain(|key| !watches.contains(key));
    // A pipelined EXEC is sent before the client can see an error.
    let was_incomplete = std::mem::replace(&mut watches.0.borrow_mut().is_incomplete, true);
    new_keys.iter().try_for_each(|key| watches.reserve(key, accounts))?;
    let handle = call.handle.with_consistency(Level::Linearizable);
    let mut alarm = None;
    if handle.is_replicated() {
        let keep = |state: &mut CoreState| state.core.replication.as_mut()?.keep_tombstones();
        alarm = handle.caller().on_core(call.core, keep).await?;
    }
    let captured = capture(&handle, new_keys.into_iter().cloned().collect(), alarm).await?;
    watches.0.borrow_mut().keys.extend(captured.into_iter().map(|it| (it.key.clone(), it)));
    watches.0.borrow_mut().is_incomplete = was_incomplete;
    call.reply_ok();
    Ok(())
}

/// Captures the current state of the keys. Keys in memory are read on all cores in parallel, and
/// the others one at a time, so that the request loads at most one value at once.
async fn capture(
    handle: &Handle,
    keys: Vec<Vec<u8>>,
    alarm: Option<Alarm>,
) -> Result<Vec<Watch>, Error> {
    let (mut watches, mut remaining) = (Vec::with_capacity(keys.len()), Vec::new());
    let mut by_core: BTreeMap<usize, Vec<Vec<u8>>> = BTreeMap::new();
    for key in keys {
        if handle.is_replicated() {
            remaining.push(key);
        } else {
            let core = handle.node().layout.core_of(handle.token_of(&key));
            by_core.entry(core).or_default().push(key);
        }
    }
    let mut pending_results = Vec::with_capacity(by_core.len());
    for (core, keys) in by_core {
        let find = move |shards: &mut Shards| {
            let (mut captured, mut on_disk) = (Vec::new(), Vec::new());
            for bytes in &keys {
                let key = Key::new(shards.token_key(), bytes);
                let shard = shards.by_token(key.token);
                if shard.store().shard.is_on_disk(key) {
                    on_disk.push(bytes.clone());
                } else {
                    captured.push(Watch::capture(shard, key, None)?);
                }
            }
            Ok((captured, on_disk))
        };
        pending_results.push(handle.caller().post_retryable(core, find).await?);
    }
    for pending in pending_results {
        let (captured, on_disk) = handle.caller().wait_for(pending).await??;
        watches.extend(captured);
        remaining.extend(on_disk);
    }
    for key in remaining {
        let alarm = alarm.clone();
        let read =
            move |view: &mut View, key: &[u8]| Watch::capture(view, view.key(key), alarm.as_ref());
        watches.push(handle.on_owner(Access::Read, key, read).await?);
    }
    Ok(watches)
}

/// Returns true if the command may be queued in a transaction.
pub(crate) fn may_be_queued(command: &Command) -> bool {
    !command.has(Flag::NoMulti)
        && !matches!(
            command.run,
            Run::Subscribe(_) | Run::Unsubscribe(_) | Run::WithLevel | Run::Once
        )
}
