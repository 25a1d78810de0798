//! The [`Host`] of the sessions of one simulated core.

use std::ops::{Deref, DerefMut};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use gridkv_cluster::{Instant, Now, WallTime};
use gridkv_core::account::UnreadReplies;
use gridkv_core::acl::User;
use gridkv_core::commands::databases::parse_database;
use gridkv_core::commands::scripts::cache::{ScriptCache, ScriptRegistry};
use gridkv_core::commands::scripts::functions::Libraries;
use gridkv_core::commands::simple_batch::SimpleRequest;
use gridkv_core::exec::{Command, Run};
use gridkv_core::machine::Core;
use gridkv_core::pubsub::fanout::Fanout;
use gridkv_core::pubsub::router::{Backlog, Router};
use gridkv_core::pubsub::subscriptions::Subscriptions;
use gridkv_core::reply_to::{PartOutcome, ReplyPosition};
use gridkv_core::resp::Reply;
use gridkv_core::resp::failure::Failure;
use gridkv_core::session::{
    Client, Confirmation, HandlerKind, Host, HostTypes, Observer, Session, SessionContext,
    SessionSettings,
};

use super::tasks::Task;

/// The maximum size of a value, in bytes.
pub(super) const VALUE_BYTES_MAX: usize = 1 << 20;

/// A core, to which it dereferences, with the services that its sessions need.
pub(super) struct CoreHost {
    core: Core,
    context: SessionContext<Self>,
    router: Router,
    fanout: Fanout<u64>,
    scripts: ScriptCache,
    registry: Rc<ScriptRegistry>,
    libraries: Libraries,
    longest_value: Arc<AtomicUsize>,
    output_limit: usize,
    pub(super) now: Now,
    /// The number of requests that have taken the fast path.
    pub(super) simple_count: u64,
}

impl CoreHost {
    pub(super) fn new(
        core: Core,
        registry: Rc<ScriptRegistry>,
        longest_value: Arc<AtomicUsize>,
        output_limit: usize,
        now: Now,
    ) -> Self {
        let backlogs: Vec<Arc<Backlog>> =
            (0..core.shards.layout().core_count).map(|_| Arc::default()).collect();
        let changed_keys = Rc::clone(core.shards.changed_keys());
        Self {
            context: SessionContext::new(UnreadReplies::default()),
            fanout: Fanout::new(
                core.id(),
                Arc::clone(changed_keys.directory()),
                core.budget().clone(),
            ),
            router: Router::new(core.id(), &backlogs, changed_keys, core.budget().clone(), 0),
            core,
            scripts: ScriptCache::default(),
            registry,
            libraries: Libraries::default(),
            longest_value,
            output_limit,
            now,
            simple_count: 0,
        }
    }
}

impl Deref for CoreHost {
    type Target = Core;

    fn deref(&self) -> &Core {
        &self.core
    }
}

impl DerefMut for CoreHost {
    fn deref_mut(&mut self) -> &mut Core {
        &mut self.core
    }
}

impl HostTypes for CoreHost {
    type Time = Instant;
    type Connection = u64;
    /// The task that the session waits for, until its client runs it.
    type Transport = Option<Task>;
    type Details = ();
    type Start = ();
    type Held = ();
    type Summary = ();
}

impl Observer for CoreHost {
    fn on_held(&mut self) {}

    fn on_deferred(&mut self, _: &[&[u8]]) {}

    fn held((): &()) {}

    fn on_small(&mut self, _: SimpleRequest<'_>, _: usize) {
        self.simple_count += 1;
    }

    fn end_simple(&mut self, _: &Client<Self>, _: SimpleRequest<'_>, _: usize, _: PartOutcome) {
        self.simple_count += 1;
    }
}

impl Host for CoreHost {
    fn core(&self) -> &Core {
        &self.core
    }

    fn core_mut(&mut self) -> &mut Core {
        &mut self.core
    }

    fn context(&self) -> &SessionContext<Self> {
        &self.context
    }

    fn context_mut(&mut self) -> &mut SessionContext<Self> {
        &mut self.context
    }

    fn router(&self) -> &Router {
        &self.router
    }

    fn router_mut(&mut self) -> &mut Router {
        &mut self.router
    }

    fn subscriptions(&mut self) -> &mut Subscriptions<u64> {
        &mut self.fanout.subscriptions
    }

    fn now(&self) -> Instant {
        self.now.at
    }

    fn instant(&self) -> Instant {
        self.now.at
    }

    fn wall(&self) -> WallTime {
        self.now.wall
    }

    fn settings(&self) -> SessionSettings {
        SessionSettings {
            input_limit: 16 * VALUE_BYTES_MAX,
            output_limit: self.output_limit,
            waiting_limit: usize::MAX,
            cache_bytes: None,
            min_replicas: 0,
            is_multi_strict: false,
        }
    }

    fn request_bytes_max(&self) -> usize {
        self.core.budget().limits().get().bytes
    }

    fn value_bytes_max(&self) -> usize {
        VALUE_BYTES_MAX
    }

    fn longest_value_bytes(&self) -> usize {
        self.longest_value.load(Ordering::Relaxed)
    }

    fn users_version(&self) -> u64 {
        0
    }

    fn current_user(&self, user: &User) -> Option<Arc<User>> {
        Some(Arc::new(user.clone()))
    }

    fn find_script(&mut self, digest: &[u8]) -> Result<Arc<[u8]>, Failure> {
        self.scripts.find(&self.registry, digest)
    }

    fn add_script(&mut self, source: &[u8]) {
        self.scripts.add(&self.registry, source);
    }

    fn libraries(&mut self) -> &Libraries {
        &self.libraries
    }

    fn handler_kind(&self, command: &Command) -> HandlerKind {
        if matches!(command.run, Run::Task) { HandlerKind::Task } else { HandlerKind::Immediate }
    }

    fn feed_denial(&self, _: &Client<Self>) -> Option<&'static str> {
        None
    }

    fn run_handler(
        &mut self,
        client: &mut Client<Self>,
        _: u64,
        command: &Command,
        args: &[&[u8]],
        mut reply: Reply<'_>,
    ) -> Result<(), Failure> {
        match command.name {
            "multi" => client.begin_multi(self.accounts_for(&client.user).charge(), ())?,
            "select" => client.database = parse_database(args[1])?,
            "unwatch" => drop(client.watches.take()),
            name => unreachable!("clients do not send {name}"),
        }
        reply.ok();
        Ok(())
    }

    fn spawn_task(
        &mut self,
        session: &mut Session<Self>,
        command: &'static Command,
        args: &[&[u8]],
        reply_position: ReplyPosition,
    ) {
        let args = args.iter().map(|arg| arg.to_vec()).collect();
        let previous = session.transport.replace(Task { command, args, reply_position });
        assert!(previous.is_none(), "a session runs one task at a time");
    }

    fn reply_after(&mut self, _: Duration, _: ReplyPosition, _: Vec<u8>) {
        unreachable!("clients do not log in");
    }

    fn start_wait(&mut self, _: &mut Session<Self>, command: &Command, _: &[&[u8]]) {
        unreachable!("clients do not send {}", command.name);
    }

    fn when_confirmed(&mut self, _: Confirmation) {
        unreachable!("the node is standalone");
    }
}
