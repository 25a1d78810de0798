//! The scope of `SCAN`, `KEYS` and `DBSIZE` in a cluster.
//!
//! A client that talks to a single node expects all keys from it, and gets them. A cluster-aware
//! client queries every master and combines the results, so each master must report only the slots
//! that it leads. A connection counts as cluster-aware once it has sent `CLUSTER SLOTS`,
//! `CLUSTER SHARDS`, `READONLY`, `READWRITE` or `ASKING`.
//!
//! Such a client partitions the slots according to the map it last received. Once the leaders have
//! changed, the node cannot know which masters the client queries, so it reports all keys until the
//! client fetches the map again. A key may then be reported twice, but none is omitted.
//!
//! `GRIDKV SCOPE` overrides this behaviour.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use gridkv_core::account::Owner;
use gridkv_core::commands::failure::Failure;

use super::TaskCall;
use super::transactions::Watches;
use crate::peers::redis_view::Leaders;

/// The keys that these commands cover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    All,
    /// The keys in slots that this node leads.
    Led,
}

#[derive(Clone, Debug, Default)]
enum Choice {
    #[default]
    Open,
    /// The client is cluster-aware. Holds the leaders that it last saw, or `None` if it has not
    /// seen any yet.
    Divides(Option<Leaders>),
    /// Set explicitly with `GRIDKV SCOPE`.
    Fixed(Scope),
}

/// A connection's scope, shared by its session and its tasks.
#[derive(Clone, Debug, Default)]
pub(crate) struct ScopeCell(Rc<RefCell<Choice>>);

impl ScopeCell {
    /// Returns the scope, or `None` if it has not been determined.
    pub(crate) fn known(&self) -> Option<Scope> {
        match *self.0.borrow() {
            Choice::Open => None,
            Choice::Divides(_) => Some(Scope::Led),
            Choice::Fixed(scope) => Some(scope),
        }
    }

    /// Called when the client sends a command that marks it as cluster-aware.
    pub(crate) fn divide(&self, told: Option<Leaders>) {
        let mut choice = self.0.borrow_mut();
        let is_new = told.is_some() || matches!(*choice, Choice::Open);
        if is_new && !matches!(*choice, Choice::Fixed(_)) {
            *choice = Choice::Divides(told);
        }
    }

    /// Sets the scope explicitly, or resets it with `None`.
    pub(crate) fn fix(&self, scope: Option<Scope>) {
        self.0.replace(scope.map_or(Choice::Open, Choice::Fixed));
    }
}

/// How long a scan continues for a client that has closed its sending side but may still be
/// reading.
const SILENCE_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, Default)]
enum Stay {
    #[default]
    Here,
    /// The client closed its sending side at this time.
    Silent(Instant),
    Gone,
}

/// A client's connection state, shared by its session and its tasks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Presence(Rc<Cell<Stay>>);

impl Presence {
    /// Records that the client has closed its sending side. A client that has exited is
    /// indistinguishable from one that is still reading.
    pub(crate) fn fall_silent(&self, now: Instant) {
        self.0.set(Stay::Silent(now));
    }

    pub(crate) fn leave(&self) {
        self.0.set(Stay::Gone);
    }

    /// Returns true if a scan should be aborted at `now` because its client is presumed gone.
    pub(crate) fn is_over(&self, now: Instant) -> bool {
        match self.0.get() {
            Stay::Here => false,
            Stay::Silent(since) => now.saturating_duration_since(since) > SILENCE_MAX,
            Stay::Gone => true,
        }
    }
}

/// The client properties available to commands that run as tasks.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    /// The address that the client connected to.
    pub(crate) local_address: Option<SocketAddr>,
    pub(crate) scope: ScopeCell,
    pub(crate) watches: Watches,
    pub(crate) presence: Presence,
    /// The accounts charged for the keys that it watches.
    pub(crate) owner: Owner,
}

/// Returns the slot leaders if the client sees only the slots that this node leads, or `None` if it
/// sees all keys.
pub(crate) async fn leaders_of(call: &TaskCall) -> Result<Option<Leaders>, Failure> {
    if !call.handle.is_replicated() {
        return Ok(None);
    }
    let choice = call.client.scope.0.borrow().clone();
    let told = match choice {
        Choice::Open | Choice::Fixed(Scope::All) => return Ok(None),
        Choice::Fixed(Scope::Led) => None,
        Choice::Divides(told) => told,
    };
    let present = crate::peers::redis_view::leaders(&call.handle).await?;
    if told.as_ref().is_some_and(|told| !told.are_same(&present)) {
        return Ok(None);
    }
    call.client.scope.divide(Some(present.clone()));
    Ok(Some(present))
}
