//! What a session needs from the node on which it runs. The server and the simulator implement it, and
//! all calls are dispatched statically.

pub(super) mod observer;

use std::ops::Add;
use std::sync::Arc;
use std::time::Duration;

use gridkv_cluster::{Instant, Token, TokenKey, WallTime};

use self::observer::Observer;
use super::{Client, Session, SessionContext};
use crate::account::ClientAccounts;
use crate::acl::User;
use crate::commands::scripts::functions::Libraries;
use crate::exec::Command;
use crate::exec::request::RequestHeader;
use crate::machine::Core;
use crate::pubsub::router::Router;
use crate::pubsub::subscriptions::Subscriptions;
use crate::reply_to::ReplyPosition;
use crate::resp::Reply;
use crate::resp::failure::Failure;

/// The values of a host that a session stores without looking into them.
pub trait HostTypes: Sized {
    /// A reading of the monotonic clock.
    type Time: Copy + Ord + Add<Duration, Output = Self::Time>;
    /// Identifies a connection on its core.
    type Connection: Copy + Into<u64>;
    /// The driver's state of a connection.
    type Transport;
    /// The properties of a client that only administrative commands use.
    type Details;
    /// What statistics retain of a request whose reply is deferred.
    type Start: Clone;
    /// The same for requests whose replies are held until a log sync.
    type Held: Copy + PartialEq;
    /// What statistics retain of the requests in a transaction.
    type Summary;
}

/// The options of a node that sessions apply.
#[derive(Clone, Copy, Debug)]
pub struct SessionSettings {
    /// The maximum size of a request, in bytes.
    pub input_limit: usize,
    /// No request of a client is served while it has this many bytes of unread replies.
    pub output_limit: usize,
    /// The same for the waiting requests of a core, and for the unread replies of all its clients.
    pub waiting_limit: usize,
    /// The memory limit of the node in bytes, if keys are evicted to keep it.
    pub cache_bytes: Option<u64>,
    /// A write needs more reachable replicas than this, unless it is 0.
    pub min_replicas: usize,
    /// True if a transaction is rejected unless it is isolated.
    pub is_multi_strict: bool,
}

/// How a host runs an administrative command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandlerKind {
    /// With [`Host::run_handler`].
    Immediate,
    /// With [`Host::spawn_task`].
    Task,
    /// In either way. It changes users or scripts, which the members of a cluster share.
    Shared,
}

/// What to do once the other nodes know of the current subscriptions and waiters.
#[derive(Debug)]
pub enum Confirmation {
    /// Deliver an empty reply.
    Reply(ReplyPosition),
    /// Wake the clients that wait for these keys.
    Waiters(Vec<Vec<u8>>),
}

/// The node of a session, as one core sees it. The defaults are those of a standalone node with one
/// kind of port.
pub trait Host: Observer {
    /// Returns the core that serves the session.
    fn core(&self) -> &Core;

    /// Like [`Host::core`].
    fn core_mut(&mut self) -> &mut Core;

    /// Returns the state that the sessions of the core share.
    fn context(&self) -> &SessionContext<Self>;

    /// Like [`Host::context`].
    fn context_mut(&mut self) -> &mut SessionContext<Self>;

    /// Returns the core's router of messages.
    fn router(&self) -> &Router;

    /// Like [`Host::router`].
    fn router_mut(&mut self) -> &mut Router;

    /// Returns the subscriptions of the core's clients.
    fn subscriptions(&mut self) -> &mut Subscriptions<Self::Connection>;

    /// Returns the start of the current event loop iteration.
    fn now(&self) -> Self::Time;

    /// Like [`Host::now`], on the clock of the core.
    fn instant(&self) -> Instant;

    /// Like [`Host::now`], on the wall clock.
    fn wall(&self) -> WallTime;

    /// Returns the current options. It is called for each request, so it should be inlined.
    fn settings(&self) -> SessionSettings;

    /// Returns the memory that one request may use, in bytes.
    fn request_bytes_max(&self) -> usize;

    /// Returns the maximum size of a value that a client may send, in bytes.
    fn value_bytes_max(&self) -> usize;

    /// Returns the size of the longest value that the node has stored, in bytes.
    fn longest_value_bytes(&self) -> usize;

    /// Returns a number that changes whenever a user does.
    fn users_version(&self) -> u64;

    /// Returns the current definition of a user, or `None` if it has been removed.
    fn current_user(&self, user: &User) -> Option<Arc<User>>;

    /// Returns the script with this digest, or fails with `NOSCRIPT`.
    fn find_script(&mut self, digest: &[u8]) -> Result<Arc<[u8]>, Failure>;

    /// Registers a script for all cores.
    fn add_script(&mut self, source: &[u8]);

    /// Returns the function libraries.
    fn libraries(&mut self) -> &Libraries;

    /// Returns how to run a command that the core does not run itself.
    fn handler_kind(&self, command: &Command) -> HandlerKind;

    /// Runs a command whose handler is not [`HandlerKind::Task`]. `args` include its name. After an
    /// error, the session discards what has been written to `reply`.
    fn run_handler(
        &mut self,
        client: &mut Client<Self>,
        connection: Self::Connection,
        command: &Command,
        args: &[&[u8]],
        reply: Reply<'_>,
    ) -> Result<(), Failure>;

    /// Starts a command whose handler is not [`HandlerKind::Immediate`]. Its reply must later be passed
    /// to [`Session::deliver_chunks`].
    fn spawn_task(
        &mut self,
        session: &mut Session<Self>,
        command: &'static Command,
        args: &[&[u8]],
        reply_position: ReplyPosition,
    );

    /// Passes `reply` to [`Session::deliver_chunks`] after `delay`.
    fn reply_after(&mut self, delay: Duration, reply_position: ReplyPosition, reply: Vec<u8>);

    /// Runs `WAIT` or `WAITAOF`. It either replies, or calls [`Session::begin_wait`].
    fn start_wait(&mut self, session: &mut Session<Self>, command: &Command, args: &[&[u8]]);

    /// Acts on `confirmation` in a later iteration. Only the members of a cluster need this.
    fn when_confirmed(&mut self, confirmation: Confirmation);

    /// Returns true if the connection can move to `core` before it starts a blocking command. The host
    /// must then act on [`Affinity::take_winner`](crate::machine::affinity::Affinity::take_winner).
    fn may_wait_at(&self, _session: &Session<Self>, _core: usize) -> bool {
        false
    }

    /// Returns false if every request must be observed or checked individually.
    fn allows_fast_path(&self) -> bool {
        true
    }

    /// Returns true if an operator has paused this command, or the node is not ready for it.
    fn is_paused(&self, _command: &Command) -> bool {
        false
    }

    /// Returns true if a request whose first key has this token is certainly not redirected.
    fn serves(_client: &Client<Self>, _token: Token) -> bool {
        true
    }

    /// Returns the `MOVED` error for a request with a valid arity, or `None` if it is served. The token
    /// is that of its first key, unless the command is a barrier.
    fn redirect(
        &self,
        _client: &mut Client<Self>,
        _command: &Command,
        _token: Token,
        _args: &[&[u8]],
    ) -> Option<Failure> {
        None
    }

    /// Returns false if the client lists only the keys of some slots.
    fn sees_all_keys(&self, _client: &Client<Self>) -> bool {
        true
    }

    /// Returns false if the client counts only the subscribers of this node.
    fn sees_all_subscribers(&self, _client: &Client<Self>) -> bool {
        true
    }

    /// Returns an error message if the client's user may no longer receive all its pushes.
    fn feed_denial(&self, client: &Client<Self>) -> Option<&'static str>;

    /// Returns the lowest number of reachable replicas among the keys of a request.
    fn reachable_replica_count(&self, _command: &Command, _args: &[&[u8]]) -> usize {
        0
    }

    /// Returns true if another node might not have this error, and clients do not want it at once.
    fn is_reason_to_move(&self, _error: &[u8]) -> bool {
        false
    }

    /// Records a request on one slot that may be replicated, for a later `WAIT`.
    fn on_submitted(&self, _client: &mut Client<Self>, _header: &RequestHeader) {}

    /// May let the core that owns `token` send the reply `sequence` to the socket itself. Its request
    /// has just been forwarded, and the connection has no other output.
    fn lend_path(&mut self, _transport: &mut Self::Transport, _sequence: u64, _token: Token) {}

    /// Ends [`Host::lend_path`] if that was for this reply. Returns how many bytes the other core has
    /// sent and how long ago, unless there were none.
    fn reclaim_path(
        &mut self,
        _transport: &mut Self::Transport,
        _sequence: u64,
    ) -> Option<(usize, Duration)> {
        None
    }

    /// Returns the key that places keys in slots.
    #[inline]
    fn token_key(&self) -> &TokenKey {
        self.core().shards.token_key()
    }

    /// Returns the accounts that are charged for memory that a client holds between requests.
    fn accounts_for(&mut self, user: &User) -> ClientAccounts {
        let name = (!user.is_unrestricted()).then_some(&user.name[..]);
        let limit = self.request_bytes_max().saturating_mul(2);
        self.context_mut().client_memory.accounts(name, limit)
    }

    /// Returns the size from which a single reply closes its connection, in bytes.
    fn reply_bytes_max(&self) -> usize {
        let request_bytes = self.request_bytes_max().saturating_add(self.value_bytes_max());
        self.settings().output_limit.max(request_bytes)
    }

    /// Returns an upper bound on the size of `count` outstanding values, assuming that each is as
    /// long as the longest value so far.
    #[inline]
    fn expected_bytes(&self, count: usize) -> usize {
        if count == 0 { 0 } else { count.saturating_mul(self.longest_value_bytes()) }
    }

    /// Returns true if so many requests are waiting that no new one may start.
    #[inline]
    fn is_full(&self) -> bool {
        self.core().is_full() || self.core().waiting_bytes() >= self.settings().waiting_limit
    }
}
