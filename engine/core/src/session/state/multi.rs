//! The state of a client between `WATCH` or `MULTI`, and `EXEC`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use gridkv_cluster::model::token::database::Database;

use crate::account::{ClientAccounts, ClientCharge, ENTRY_BYTES};
use crate::exec::transaction::{Transaction, Watch};
use crate::resp::failure::{Failure, Result};
use crate::session::HostTypes;

/// The requests that a client has queued since MULTI.
pub struct Multi<H: HostTypes> {
    /// The requests.
    pub transaction: Transaction,
    /// True if a request was rejected, so that `EXEC` aborts.
    pub is_aborted: bool,
    /// True if a queued request changes the function libraries.
    pub changes_functions: bool,
    /// Accounts for the memory of the queued requests.
    pub memory: ClientCharge,
    /// The requests that were queued while the node had a monitor.
    pub monitor_lines: Vec<Vec<u8>>,
    /// The queued requests as the slow log shows them.
    pub summary: H::Summary,
    /// The database after the queued requests.
    pub database: Database,
}

/// The keys that a client watches, shared by its session and its tasks.
#[derive(Clone, Debug, Default)]
pub struct Watches(Rc<RefCell<WatchSet>>);

#[derive(Debug, Default)]
struct WatchSet {
    keys: BTreeMap<Vec<u8>, Watch>,
    /// Accounts for the memory of the watched keys.
    memory: Option<ClientCharge>,
    /// True if a `WATCH` has failed to read its keys.
    is_incomplete: bool,
}

impl Watches {
    /// Forgets all keys, and returns their watches.
    pub fn take(&self) -> Vec<Watch> {
        self.0.take().keys.into_values().collect()
    }

    /// Returns true if `EXEC` depends on no watch.
    pub fn is_empty(&self) -> bool {
        self.0.borrow().keys.is_empty() && !self.is_incomplete()
    }

    /// Returns true if `EXEC` must abort, because it would miss a change of a watched key.
    pub fn is_incomplete(&self) -> bool {
        self.0.borrow().is_incomplete
    }

    /// Sets the result of [`Watches::is_incomplete`], and returns the previous one.
    pub fn set_incomplete(&self, is_incomplete: bool) -> bool {
        std::mem::replace(&mut self.0.borrow_mut().is_incomplete, is_incomplete)
    }

    /// Adds the watches of keys that have been [reserved](Watches::reserve).
    pub fn extend(&self, watches: Vec<Watch>) {
        self.0.borrow_mut().keys.extend(watches.into_iter().map(|it| (it.key.clone(), it)));
    }

    /// Returns true if the key is watched.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.0.borrow().keys.contains_key(key)
    }

    /// Accounts for one more key. Fails if that exceeds the limit of `accounts`.
    pub fn reserve(&self, key: &[u8], accounts: &ClientAccounts) -> Result {
        let mut watched = self.0.borrow_mut();

        let memory = watched.memory.get_or_insert_with(|| accounts.charge());
        // The key is stored twice: in the map and in its `Watch`.
        memory.add(2 * key.len() + ENTRY_BYTES).map_err(|holder| {
            Failure::text(format!("ERR too many bytes are held for {holder} (request_memory)"))
        })
    }
}
