//! The keys that SCAN, KEYS and DBSIZE use if keys have copies on several nodes.
//!
//! A client that talks to one node wants all keys from it, and gets them. A client that knows of the cluster asks each
//! master and adds the results up: for it each master answers only for the slots that it leads. A connection belongs to
//! such a client if it has said so itself, by `CLUSTER SLOTS` or `SHARDS`, `READONLY`, `READWRITE` or `ASKING`.
//!
//! The client divides the slots as it was told. Once other nodes lead them, nobody knows which masters it asks, so it is
//! shown all keys until it asks for the slots again. A key may be shown twice, but none is left out.
//!
//! `GRIDKV SCOPE` overrides this.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use gridkv_core::account::Owner;
use gridkv_core::commands::failure::Failure;

use super::TaskCall;
use super::transactions::Watches;
use crate::peers::redis_view::Leaders;

/// The keys that such commands use.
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
    /// The client has said that it knows of the cluster, when these were the leaders; `None` before its first such
    /// command.
    Divides(Option<Leaders>),
    /// Set by the client.
    Fixed(Scope),
}

/// A connection's scope, for its session and its tasks.
#[derive(Clone, Debug, Default)]
pub(crate) struct ScopeCell(Rc<RefCell<Choice>>);

impl ScopeCell {
    /// The scope; `None` if the client has said nothing about it.
    pub(crate) fn known(&self) -> Option<Scope> {
        match *self.0.borrow() {
            Choice::Open => None,
            Choice::Divides(_) => Some(Scope::Led),
            Choice::Fixed(scope) => Some(scope),
        }
    }

    /// Called when the client has sent a command of those that know of the cluster.
    pub(crate) fn divide(&self, told: Option<Leaders>) {
        let mut choice = self.0.borrow_mut();
        let is_new = told.is_some() || matches!(*choice, Choice::Open);
        if is_new && !matches!(*choice, Choice::Fixed(_)) {
            *choice = Choice::Divides(told);
        }
    }

    /// Sets the scope that the client asks for; `None` resets it.
    pub(crate) fn fix(&self, scope: Option<Scope>) {
        self.0.replace(scope.map_or(Choice::Open, Choice::Fixed));
    }
}

/// For so long, a client that sends nothing more may still want the reply to a walk over all keys.
const SILENCE_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, Default)]
enum Stay {
    #[default]
    Here,
    /// It has closed its side of the connection at this time.
    Silent(Instant),
    Gone,
}

/// Whether a client is still there, for its session and its tasks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Presence(Rc<Cell<Stay>>);

impl Presence {
    /// Notes that the client sends nothing more. A client whose process has ended looks the same as one that reads on.
    pub(crate) fn fall_silent(&self, now: Instant) {
        self.0.set(Stay::Silent(now));
    }

    pub(crate) fn leave(&self) {
        self.0.set(Stay::Gone);
    }

    /// Whether a walk that goes on at `now` would be for nobody.
    pub(crate) fn is_over(&self, now: Instant) -> bool {
        match self.0.get() {
            Stay::Here => false,
            Stay::Silent(since) => now.saturating_duration_since(since) > SILENCE_MAX,
            Stay::Gone => true,
        }
    }
}

/// The properties of a client that commands running as tasks use.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    /// The address at which the client has reached this node.
    pub(crate) local_address: Option<SocketAddr>,
    pub(crate) scope: ScopeCell,
    pub(crate) watches: Watches,
    pub(crate) presence: Presence,
    /// The accounts for the keys that it watches.
    pub(crate) owner: Owner,
}

/// The leaders of slots, if the client is shown only what this node leads; `None` for all keys.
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
