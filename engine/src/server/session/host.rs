//! Gives sessions the core, the users and the administrative commands of the server.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use gridkv_cluster::{Token, WallTime};
use gridkv_core::acl::User;
use gridkv_core::commands::scripts::functions::Libraries;
use gridkv_core::commands::table::index_of;
use gridkv_core::exec::request::RequestHeader;
use gridkv_core::exec::{Command, Flag};
use gridkv_core::machine::{Core, QueueLengths};
use gridkv_core::pubsub::router::Router;
use gridkv_core::pubsub::subscriptions::Subscriptions;
use gridkv_core::reply_to::ReplyPosition;
use gridkv_core::resp::Reply;
use gridkv_core::resp::failure::Failure;
use gridkv_core::session::Observer as _;
use gridkv_core::session::{
    Confirmation, HandlerKind, Host, HostTypes, SessionContext, SessionSettings,
};
use gridkv_net::ring::ConnectionId;
use gridkv_storage::Eviction;

use super::redirect::redirect;
use super::{Client, ClientDetails, Session, Transport, wait};
use crate::api::handle::Handle;
use crate::config::ClientAddress;
use crate::peers::barrier::view_of;
use crate::runtime::executor::{Priority, sleep};
use crate::runtime::state::CoreState;
use crate::server::commands::scope::{TaskClient, slot_scope};
use crate::server::commands::{Handler, SessionCall, TaskCall};
use crate::server::connection::affinity;
use crate::server::driver::ServerCore;
use crate::server::state::ServerState;
use crate::telemetry::requests::slowlog::Summary;
use crate::telemetry::requests::{HeldRequests, RequestStart};

impl HostTypes for ServerState {
    type Time = Instant;
    type Connection = ConnectionId;
    type Transport = Transport;
    type Details = ClientDetails;
    type Start = RequestStart;
    type Held = HeldRequests;
    type Summary = Summary;
}

impl Host for ServerState {
    #[inline]
    fn core(&self) -> &Core {
        &self.base.core
    }

    #[inline]
    fn core_mut(&mut self) -> &mut Core {
        &mut self.base.core
    }

    #[inline]
    fn context(&self) -> &SessionContext<Self> {
        &self.context
    }

    #[inline]
    fn context_mut(&mut self) -> &mut SessionContext<Self> {
        &mut self.context
    }

    #[inline]
    fn router(&self) -> &Router {
        &self.routing.router
    }

    #[inline]
    fn router_mut(&mut self) -> &mut Router {
        &mut self.routing.router
    }

    #[inline]
    fn now(&self) -> Instant {
        self.base.now
    }

    #[inline]
    fn users_version(&self) -> u64 {
        self.shared.users.version()
    }

    #[inline]
    fn longest_value_bytes(&self) -> usize {
        self.node.longest_value.load(Ordering::Relaxed)
    }

    fn subscriptions(&mut self) -> &mut Subscriptions<ConnectionId> {
        &mut self.feed.fanout.subscriptions
    }

    fn instant(&self) -> gridkv_cluster::Instant {
        self.base.instant()
    }

    fn wall(&self) -> WallTime {
        self.routing.wall
    }

    fn request_bytes_max(&self) -> usize {
        self.settings.request_limits().bytes
    }

    fn value_bytes_max(&self) -> usize {
        self.settings.value_bytes_max()
    }

    fn current_user(&self, user: &User) -> Option<Arc<User>> {
        self.shared.users.refresh(user)
    }

    fn find_script(&mut self, digest: &[u8]) -> Result<Arc<[u8]>, Failure> {
        self.scripts.find(&self.shared.scripts, digest)
    }

    fn add_script(&mut self, source: &[u8]) {
        self.scripts.add(&self.shared.scripts, source);
    }

    fn libraries(&mut self) -> &Libraries {
        self.functions.libraries(&self.shared.functions)
    }

    #[inline(always)]
    fn settings(&self) -> SessionSettings {
        let settings = &self.base.settings;
        SessionSettings {
            input_limit: settings.input_limit,
            output_limit: settings.output_limit,
            waiting_limit: settings.waiting_limit,
            cache_bytes: settings
                .max_memory
                .filter(|_| settings.eviction != Eviction::Refuse && !settings.is_on_disk()),
            min_replicas: settings.min_replicas,
            is_multi_strict: settings.cluster.is_multi_strict,
        }
    }

    fn handler_kind(&self, command: &Command) -> HandlerKind {
        match self.shared.handlers[index_of(command)] {
            Some(Handler::Session(_)) => HandlerKind::Immediate,
            Some(Handler::Shared(..)) => HandlerKind::Shared,
            Some(Handler::Task(..)) | None => HandlerKind::Task,
        }
    }

    fn run_handler(
        &mut self,
        client: &mut Client,
        connection: ConnectionId,
        command: &Command,
        args: &[&[u8]],
        reply: Reply<'_>,
    ) -> Result<(), Failure> {
        self.audit(client, command, args);
        let Some(Handler::Session(run) | Handler::Shared(run, _)) =
            self.shared.handlers[index_of(command)]
        else {
            unreachable!("the command has an immediate handler")
        };
        let result = run(&mut SessionCall { client, state: self, arguments: args, reply });
        if client.is_monitor {
            self.feed.add_monitor(client.id, connection);
        }
        result
    }

    fn spawn_task(
        &mut self,
        session: &mut Session,
        command: &'static Command,
        args: &[&[u8]],
        reply_position: ReplyPosition,
    ) {
        self.audit(&session.client, command, args);
        let (run, priority) = match self.shared.handlers[index_of(command)] {
            Some(Handler::Task(run, priority)) => (run, priority),
            Some(Handler::Shared(_, run)) => (run, Priority::Client),
            _ => unreachable!("the command has a task"),
        };
        let level = session.client.consistency;
        // A task may write to any slot.
        session.client.record_write(self, command, None, level);
        let call = TaskCall {
            reply_position,
            core: self.id,
            arguments: args.iter().map(|argument| argument.to_vec()).collect(),
            protocol: session.client.protocol,
            client_id: session.client.id,
            client: self.task_client(session),
            handle: Handle::for_command(&self.node).with_level(level),
            out: Rc::default(),
            chunks: Rc::default(),
        };
        self.tasks.spawn(reply_position, priority, command.name, call.execute(run));
    }

    fn reply_after(&mut self, delay: Duration, reply_position: ReplyPosition, reply: Vec<u8>) {
        self.tasks.spawn(reply_position, Priority::Client, "auth", async move {
            sleep(delay).await;
            vec![reply]
        });
    }

    fn start_wait(&mut self, session: &mut Session, command: &Command, args: &[&[u8]]) {
        wait::start(session, self, command, args);
    }

    fn when_confirmed(&mut self, confirmation: Confirmation) {
        match confirmation {
            Confirmation::Reply(position) => {
                self.base.when_confirmed(Box::new(move |core: &mut ServerCore| {
                    core.server.deliver_chunks(&mut core.state, position, Vec::new());
                }));
            }
            Confirmation::Waiters(keys) => {
                self.base.when_confirmed(Box::new(move |state: &mut CoreState| {
                    keys.iter().for_each(|key| state.routing.router.wake_waiters(Some(key), None));
                }));
            }
        }
    }

    fn may_wait_at(&self, session: &Session, core: usize) -> bool {
        affinity::may_wait_at(self, session, core)
    }

    #[inline]
    fn allows_fast_path(&self) -> bool {
        self.client_pause.is_none()
            && !self.logs_every_request()
            && !self.node.pubsub.directory.wants_events()
            && !self.has_monitors()
    }

    #[inline]
    fn is_paused(&self, command: &Command) -> bool {
        self.client_pause.is_some_and(|pause| pause.delays(command))
            || (self.awaits_catalog && self.needs_catalog(command))
    }

    /// Tests one pointer and one bit.
    #[inline]
    fn serves(client: &Client, token: Token) -> bool {
        client.core_port.as_ref().is_none_or(|port| port.serves(token))
    }

    #[inline]
    fn redirect(
        &self,
        client: &mut Client,
        command: &Command,
        token: Token,
        args: &[&[u8]],
    ) -> Option<Failure> {
        if client.core_port.is_none() || (!command.is_barrier() && Self::serves(client, token)) {
            return None;
        }
        redirect(client, &self.node, command, args)
    }

    fn sees_all_keys(&self, client: &Client) -> bool {
        slot_scope(client.scope, client.core_port.as_deref(), self.node.router()).is_none()
    }

    fn sees_all_subscribers(&self, client: &Client) -> bool {
        client.scope.covers_cluster(client.core_port.as_deref())
    }

    fn feed_denial(&self, client: &Client) -> Option<&'static str> {
        self.feed.denial(client, &client.user)
    }

    fn reachable_replica_count(&self, command: &Command, args: &[&[u8]]) -> usize {
        view_of(self).map_or(0, |view| {
            let tokens = command.key_positions(args).map(|at| self.token_key().token(args[at]));
            let lowest = tokens.map(|token| view.reachable_count(Some(token))).min();
            lowest.unwrap_or_else(|| view.reachable_count(None))
        })
    }

    fn is_reason_to_move(&self, error: &[u8]) -> bool {
        (error.starts_with(b"NOQUORUM ") || error.starts_with(b"UNKNOWN "))
            && self.is_replicated()
            && !self.settings.cluster.quorum_timeout.is_zero()
    }

    #[inline]
    fn on_submitted(&self, client: &mut Client, header: &RequestHeader) {
        client.record_write(self, header.command, Some(header.token.slot()), header.level);
    }

    #[inline]
    fn lend_path(&mut self, transport: &mut Transport, sequence: u64, token: Token) {
        if let Some(path) = &mut transport.return_path {
            let (core, path) = (self.core.shards.core_of(token), path.lend(sequence, self.now));
            self.core.attach_return_path(core, path);
        }
    }

    #[inline]
    fn reclaim_path(
        &mut self,
        transport: &mut Transport,
        sequence: u64,
    ) -> Option<(usize, Duration)> {
        let path = transport.return_path.as_mut()?;
        let (_, started_at) = path.lent_for.filter(|(lent, _)| *lent == sequence)?;
        let sent = path.reclaim(self.port());
        let waited = sent.map_or(self.now, |(_, at)| at).saturating_duration_since(started_at);
        self.counters.waits.record(QueueLengths { cores: 1, ..QueueLengths::default() }, waited);
        let (sent_bytes, sent_at) = sent?;
        self.counters.output_bytes += sent_bytes as u64;
        Some((sent_bytes, self.now.saturating_duration_since(sent_at)))
    }
}

impl ServerState {
    /// Returns true if a starting member must learn the current users and scripts before `command`.
    #[cold]
    fn needs_catalog(&self, command: &Command) -> bool {
        let is_affected = command.has(Flag::NeedsCatalog)
            || (command.has(Flag::NoAuth)
                && command.has(Flag::Secret)
                && !self.shared.users.allows_anonymous());
        is_affected && !self.is_joining()
    }

    /// Returns the client properties that tasks need.
    fn task_client(&mut self, session: &Session) -> TaskClient {
        let client = &session.client;
        TaskClient {
            user: Arc::clone(&client.user),
            local_address: client.local_address.as_ref().and_then(ClientAddress::tcp),
            core_port: client.core_port.clone(),
            is_tls: client.is_tls,
            mode: client.mode(),
            expects: client.expects,
            database: client.database,
            scope: client.scope,
            watches: client.watches.clone(),
            liveness: session.transport.liveness.clone(),
            accounts: self.accounts_for(&client.user),
        }
    }
}
