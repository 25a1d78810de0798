//! Starts the cores of a node, and runs each on its thread. [`shutdown`](super::shutdown) stops
//! them.

use std::cell::RefCell;
use std::io;
use std::os::fd::OwnedFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::Poll;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::Sender;
use event_listener::Event;
use futures_lite::FutureExt;
use gridkv_cluster::{TokenKey, WallTime};
use gridkv_core::error::error_chain;
use gridkv_core::shard::{Layout, SMALL_VALUE_BYTES};
use gridkv_net::ring::Doorbell;
use gridkv_storage::{Backend, Registry};

use crate::clock::wall_time;
use crate::config::Config;
use crate::error::OpenError;
use crate::runtime::caller::Caller;
use crate::runtime::calls::undelivered::Undelivered;
use crate::runtime::change_logs::ChangeLogs;
use crate::runtime::closure::OnRemoval;
use crate::runtime::data::{DataDir, ProgressRecorder, random_secret};
use crate::runtime::event_loop::{self, WakeFds};
use crate::runtime::executor::{self, Executor, Priority};
use crate::runtime::lifecycle::build::build_core;
use crate::runtime::lifecycle::cpus;
use crate::runtime::lifecycle::fork::ForkGeneration;
use crate::runtime::lifecycle::host::{Host, HostedCore};
use crate::runtime::lifecycle::recovery::Recovery;
use crate::runtime::mailbox::{Mailbox, Message, Port, is_full};
use crate::runtime::node::Node;
use crate::runtime::plugin::{Driver, Guard, Resources};
use crate::runtime::routing::PubSub;
use crate::runtime::spin;
use crate::runtime::state::CoreState;
use crate::runtime::tasks::ShardAccess;
use crate::runtime::token_keys::TokenKeys;
use crate::telemetry::process::resident_bytes;

/// Polling interval during shutdown.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Creates the task that the embedding application runs on each core.
pub(crate) type Service =
    Arc<dyn Fn(Caller, ShardAccess) -> Pin<Box<dyn Future<Output = ()>>> + Send + Sync>;

/// The components that the embedding application adds to a node.
#[derive(Default)]
pub(crate) struct Extensions {
    pub(crate) registry: Registry,
    pub(crate) services: Vec<Service>,
    pub(crate) on_removal: Option<OnRemoval>,
}

/// The thread on which the last core of a node runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LastCore {
    OwnThread,
    CallerThread,
}

/// The threads of a node's cores. Dropping it stops them.
pub(crate) struct CoreThreads {
    pub(crate) node: Arc<Node>,
    /// Indexed by core. A hosted core is the last one and has no entry.
    pub(super) threads: Vec<JoinHandle<()>>,
    /// The core that runs on an application thread, if any.
    pub(super) hosted_core: Option<usize>,
    /// Removed once no core is listening.
    pub(super) socket_files: Option<Guard>,
    pub(super) progress_recorder: Option<ProgressRecorder>,
    /// False after a failed start, whose own error says why a core has stopped.
    pub(super) has_started: bool,
    /// Dropped last, so that the data directory stays locked while a core runs.
    pub(crate) data: Option<Arc<DataDir>>,
}

/// File descriptors used by a core's rings, doorbell and executor, with a margin.
const DESCRIPTORS_PER_CORE: u64 = 20;

/// Fails early if the cores would run out of file descriptors during startup, which some of their
/// components cannot handle.
fn check_descriptors(core_count: usize) -> Result<(), OpenError> {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    let open = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count) as u64;
    let needed = core_count as u64 * DESCRIPTORS_PER_CORE;
    let left = limit.map_or(u64::MAX, |limit| limit.saturating_sub(open));
    if left < needed { Err(OpenError::Descriptors { needed, left }) } else { Ok(()) }
}

fn create_mailboxes(core_count: usize) -> Result<(Vec<Port>, Vec<Mailbox>), OpenError> {
    let create = |_| Doorbell::new().map(|doorbell| Port::new(Arc::new(doorbell)));
    (0..core_count).map(create).collect::<Result<_, _>>().map_err(|error| core_error(0, &error))
}

/// Returns a place for the reader of each shard, if other threads may read the shards.
fn shared_readers<T>(config: &Config, shard_count: u16) -> Vec<OnceLock<T>> {
    let count = if config.has_shared_reads { shard_count } else { 0 };
    (0..count).map(|_| OnceLock::new()).collect()
}

/// Opens the data directory if the node needs one. Also returns the number of shards.
fn open_data(config: &Config, core_count: usize) -> Result<(Option<Arc<DataDir>>, u16), OpenError> {
    let shard_count = config
        .shards
        .fixed()
        .unwrap_or_else(|| u16::try_from(core_count).expect("the CPU count fits in 16 bits"));
    let needs_data = config.is_on_disk() || config.cluster.address.is_some();
    let data = needs_data.then(|| DataDir::open(config, shard_count)).transpose()?;
    let shard_count = data.as_ref().map_or(shard_count, DataDir::shard_count);
    Ok((data.map(Arc::new), shard_count))
}

/// Returns the token hash key: the cluster's, else the data directory's, else a random one.
fn token_key(
    config: &Config,
    cluster_secret: Option<[u8; TokenKey::BYTES]>,
    data: Option<&DataDir>,
) -> TokenKey {
    let cluster_key = cluster_secret.map(TokenKey::new);
    let directory_key = || data.map(|data| data.directory().token_key());
    cluster_key
        .or_else(directory_key)
        .unwrap_or_else(|| TokenKey::new(config.database_zero.secret(random_secret())))
}

/// The arguments for starting a core.
pub(crate) struct CoreLaunch {
    pub(crate) id: usize,
    cpu: usize,
    pub(crate) node: Arc<Node>,
    mailbox: Mailbox,
    listeners: Vec<OwnedFd>,
    registry: Arc<Registry>,
    data: Option<Arc<DataDir>>,
    services: Arc<[Service]>,
    recovery: Recovery,
    /// Reports the result of startup. Sending fails only if startup has already failed.
    result_sender: Sender<Result<(), OpenError>>,
}

impl CoreThreads {
    /// Starts a node with the resources that `open` returns. All its cores are running when this returns, and none after an error.
    pub(crate) fn start<D: Driver>(
        mut config: Config,
        open: impl FnOnce(
            &Config,
            Layout,
            Option<&Arc<DataDir>>,
            WallTime,
        ) -> Result<Resources, OpenError>,
        extensions: Extensions,
        last_core: LastCore,
    ) -> Result<(Self, Option<HostedCore>), OpenError> {
        apply_backend_retention(&mut config, &extensions.registry)?;
        let select = if config.is_pinned { cpus::select } else { cpus::select_unpinned };
        let cpu_claims = select(&config.cores)?;
        let core_count = cpu_claims.cpus.len();
        let (data, shard_count) = open_data(&config, core_count)?;
        check_descriptors(core_count)?;
        let (ports, mailboxes) = create_mailboxes(core_count)?;
        let start_time = wall_time();
        let layout = Layout { shard_count, core_count };
        let resources = open(&config, layout, data.as_ref(), start_time)?;
        let Resources { listeners, guard: socket_files, token_secret, cluster, .. } = resources;
        let Extensions { registry, services, on_removal } = extensions;
        let node = Arc::new(Node {
            process: ForkGeneration::current(),
            extensions: resources.state,
            background: resources.background,
            cluster,
            change_logs: config.change_log.map(|_| ChangeLogs::new(shard_count)),
            pubsub: PubSub::new(core_count, &config),
            token_keys: TokenKeys::new(token_key(&config, token_secret, data.as_deref())),
            ports,
            layout,
            cpu_claims,
            started_at: Instant::now(),
            startup_bytes: AtomicU64::new(0),
            recovered_bytes: AtomicU64::new(0),
            start_time,
            run_id: run_id(),
            interactive_job_count: Default::default(),
            overrun_transaction_count: Default::default(),
            wasted_locks: Arc::default(),
            failed_writes: Arc::default(),
            has_unsynced_writes: false.into(),
            long_scripts: Arc::default(),
            working_memory: Arc::default(),
            memory_budget: Arc::default(),
            is_deadlocked: AtomicBool::default(),
            sequencer: Arc::default(),
            longest_value: Arc::new(AtomicUsize::new(SMALL_VALUE_BYTES)),
            shared_readers: shared_readers(&config, shard_count),
            removal_listener: on_removal,
            undelivered: Undelivered::default(),
            core_stopped: Event::new(),
            closed: AtomicBool::new(false),
            quit: AtomicBool::new(false),
            is_portable: AtomicBool::new(false),
            draining: AtomicBool::new(false),
            shutdown_requested: AtomicBool::new(false),
            log_filter: Mutex::new(config.log.clone()),
            config,
        });
        let hosted_core = (last_core == LastCore::CallerThread).then_some(core_count - 1);
        let mut threads = Self::new(node, hosted_core, data, socket_files);
        let per_core = resources.core_listeners;
        let hosted =
            threads.start_cores::<D>(mailboxes, &listeners, per_core, registry, services)?;
        threads.node.record_startup_memory();
        Ok((threads, hosted))
    }

    const fn new(
        node: Arc<Node>,
        hosted_core: Option<usize>,
        data: Option<Arc<DataDir>>,
        socket_files: Option<Guard>,
    ) -> Self {
        Self {
            node,
            threads: Vec::new(),
            hosted_core,
            data,
            socket_files,
            progress_recorder: None,
            has_started: false,
        }
    }

    /// Starts all cores and waits until each has reported the result of its startup.
    fn start_cores<D: Driver>(
        &mut self,
        mailboxes: Vec<Mailbox>,
        listeners: &[OwnedFd],
        core_listeners: Vec<Vec<OwnedFd>>,
        registry: Registry,
        services: Vec<Service>,
    ) -> Result<Option<HostedCore>, OpenError> {
        let recorder = self.data.clone().map(ProgressRecorder::start).transpose();
        self.progress_recorder = recorder.map_err(|error| core_error(0, &error))?;
        let registry = Arc::new(registry);
        let services: Arc<[Service]> = services.into();
        let (result_sender, result_receiver) = crossbeam_channel::unbounded();
        let mut hosted_launch = None;
        let mut core_listeners = core_listeners.into_iter();
        let recoveries = Recovery::for_cores(mailboxes.len());
        for (id, (mailbox, recovery)) in mailboxes.into_iter().zip(recoveries).enumerate() {
            let own = core_listeners.next().into_iter().flatten().map(Ok);
            let listeners: io::Result<Vec<OwnedFd>> =
                listeners.iter().map(OwnedFd::try_clone).chain(own).collect();
            let launch = CoreLaunch {
                id,
                cpu: self.node.cpu_claims.cpus[id],
                node: Arc::clone(&self.node),
                mailbox,
                listeners: listeners.map_err(|error| core_error(id, &error))?,
                registry: Arc::clone(&registry),
                data: self.data.clone(),
                services: Arc::clone(&services),
                recovery,
                result_sender: result_sender.clone(),
            };
            if self.hosted_core == Some(id) {
                hosted_launch = Some(launch);
                continue;
            }
            let thread = std::thread::Builder::new()
                .name(format!("gridkv-core-{id}"))
                .spawn(move || run_core::<D>(launch))
                .map_err(|error| core_error(id, &error))?;
            self.threads.push(thread);
        }
        drop(result_sender);
        let hosted = hosted_launch.and_then(HostedCore::start::<D>);
        // This ends once every core has dropped its sender, after reporting or in a panic.
        let mut results: Vec<_> = result_receiver.iter().collect();
        if results.len() < self.node.ports.len() && results.iter().all(Result::is_ok) {
            let reason = "a core panicked".to_owned();
            results.push(Err(OpenError::Core { core: 0, reason }));
        }
        let started: Result<(), OpenError> = results.into_iter().collect();
        self.has_started = started.is_ok();
        if started.is_err()
            && let Some(hosted) = &hosted
        {
            self.quit();
            hosted.finish();
        }
        started.map(|()| hosted)
    }
}

/// The main function of a core's thread.
fn run_core<D: Driver>(launch: CoreLaunch) {
    let (id, node) = (launch.id, Arc::clone(&launch.node));
    let cpu = node.config.is_pinned.then_some(launch.cpu);
    spin::set_core(true);
    let run = || {
        let Some((executor, core)) = launch.build::<D>(cpu, None) else { return Ok(()) };
        // An executor that panics may leak its tasks, so it only borrows the core.
        let mut core = Box::pin(core);
        catch_unwind(AssertUnwindSafe(|| executor.run(&mut core))).flatten()
    };
    log_if_panicked(id, &catch_unwind(AssertUnwindSafe(run)).flatten());
    broadcast_stopped(id, &node);
}

pub(crate) fn log_if_panicked(core: usize, outcome: &std::thread::Result<()>) {
    if outcome.is_err() {
        tracing::error!(core, "a core panicked and has stopped; the other cores keep running");
    }
}

impl CoreLaunch {
    /// Builds a core on the current thread. Returns an executor and a future that runs the core to
    /// completion on it, or `None` after reporting a startup error.
    pub(crate) fn build<D: Driver>(
        self,
        cpu: Option<usize>,
        host: Option<Rc<Host>>,
    ) -> Option<(Executor, impl Future<Output = std::thread::Result<()>> + 'static)> {
        let Self { id, node, mailbox, listeners, registry, data, services, result_sender, .. } =
            self;
        // This outlives the report of an error, which so precedes those that it causes on other cores.
        let mut recovery = self.recovery;
        let core = build_core::<D>(id, &node, listeners, &registry, data.as_deref(), &mut recovery);
        let built = core.and_then(|mut core| {
            let executor = Executor::new(cpu, !core.parts().1.is_portable());
            Ok((executor.map_err(|error| core_error(id, &error))?, core))
        });
        let (executor, core) = match built {
            Ok(built) => built,
            Err(error) => {
                let _ = result_sender.send(Err(error));
                return None;
            }
        };
        let run = async move {
            let (sender, outcome) = oneshot::async_channel();
            let core = Box::pin(drive_core(core, mailbox, host, services, result_sender));
            // This future owns the core, so that dropping it disconnects the core's clients.
            let core = Rc::new(RefCell::new(core));
            let borrowed = Rc::downgrade(&core);
            let task = std::future::poll_fn(move |context| {
                borrowed.upgrade().map_or(Poll::Pending, |it| it.borrow_mut().poll(context))
            });
            executor::spawn(Priority::Client, async { drop(sender.send(task.await)) });
            outcome.await.unwrap_or_else(|error| Err(Box::new(error)))
        };
        Some((executor, run))
    }
}

/// Spawns the application's tasks on a core.
fn start_services(state: &CoreState, services: &[Service]) {
    for service in services {
        let task = service(Caller::surviving_shutdown(&state.node), state.shard_access());
        let id = state.id;
        state.tasks.spawn_service(async move {
            if AssertUnwindSafe(task).catch_unwind().await.is_err() {
                tracing::error!(core = id, "an application task panicked");
            }
        });
    }
}

/// Opens the descriptors that wake a core, and registers them with its host thread, if it has one.
fn open_wake_fds(core: &mut impl Driver, host: Option<&Host>) -> io::Result<WakeFds> {
    let (state, ring) = core.parts();
    let doorbell = state.port().doorbell().try_clone_fd()?;
    let wake_fds = WakeFds { ring: ring.activity_fd()?, doorbell };
    if let Some(host) = host {
        host.start(state.shard_access(), &wake_fds)?;
    }
    Ok(wake_fds)
}

/// Runs a core to completion and returns its panic, if any.
async fn drive_core(
    mut core: impl Driver,
    mailbox: Mailbox,
    host: Option<Rc<Host>>,
    services: Arc<[Service]>,
    result_sender: Sender<Result<(), OpenError>>,
) -> std::thread::Result<()> {
    let wake_fds = match open_wake_fds(&mut core, host.as_deref()) {
        Ok(wake_fds) => wake_fds,
        Err(error) => {
            let _ = result_sender.send(Err(core_error(core.state().id, &error)));
            return Ok(());
        }
    };
    // The tasks first run when the event loop yields to them.
    start_services(core.state(), &services);
    let _ = result_sender.send(Ok(()));
    drop(result_sender);
    let run = event_loop::run(&mut core, &mailbox, wake_fds, host);
    let result = AssertUnwindSafe(run).catch_unwind().await;
    // Disconnect the core's clients before other threads learn that it has stopped.
    drop(core);
    result
}

/// Announces that a core has stopped. Retries for cores with full mailboxes until the node quits.
pub(crate) fn broadcast_stopped(id: usize, node: &Node) {
    node.ports[id].set_stopped();
    node.core_stopped.notify(usize::MAX);
    let others = node.ports.iter().enumerate().filter(|(other, _)| *other != id);
    let mut unnotified_ports: Vec<&Port> = others.map(|(_, port)| port).collect();
    while !unnotified_ports.is_empty() && !node.quit.load(Ordering::Acquire) {
        unnotified_ports.retain(|port| is_full(&port.try_post(Message::CoreStopped(id))));
        if !unnotified_ports.is_empty() {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Looks up the configured backend and applies its retention to `config`.
fn apply_backend_retention(config: &mut Config, registry: &Registry) -> Result<(), OpenError> {
    config.check_backend()?;
    config.warn_of_unused_options();
    let retention = registry.get(&config.storage).map(Backend::retention);
    config.set_retention(retention.map_err(|error| OpenError::Storage(error_chain(&error)))?)
}

fn core_error(core: usize, error: &dyn std::error::Error) -> OpenError {
    OpenError::Core { core, reason: error_chain(error) }
}

impl Node {
    /// Records the memory in use once all cores have started.
    fn record_startup_memory(&self) {
        let recovered_bytes = self.recovered_bytes.load(Ordering::Relaxed);
        let startup_bytes = resident_bytes().saturating_sub(recovered_bytes);
        self.startup_bytes.store(startup_bytes, Ordering::Relaxed);
    }
}

/// Returns 40 hexadecimal digits that identify this run, like the Redis run ID.
fn run_id() -> String {
    let mut bytes = [0_u8; 20];
    // If `getrandom` fails, the ID is only more likely to repeat.
    let _ = rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::NONBLOCK);
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
