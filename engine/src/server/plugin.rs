//! The node-wide part of the plugin that adds RESP clients, the admin port and clustering to an
//! engine.

use std::any::Any;
use std::net::SocketAddr;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, OnceLock};

use gridkv_cluster::WallTime;
use gridkv_cluster::catalog::Catalog;
use gridkv_core::commands::scripts::cache::ScriptRegistry;
use gridkv_core::error::Error;
use gridkv_core::exec::job::Access;
use gridkv_core::pubsub::events::EventFlags;
use gridkv_core::pubsub::gaps::GapDetector;
use gridkv_core::shard::{Layout, Shards, View};
use gridkv_net::transport::Registry;
use gridkv_storage::Durability;
use gridkv_storage::directory::{Directory, MEMBER_CATALOG};

use super::admin::AdminServer;
use super::commands::{clients, handlers};
use super::connection::tls::TlsListener;
use super::core_ports::CorePorts;
use super::driver::ServerCore;
use super::functions::Functions;
use super::rewrite::ConfigOverrides;
use super::shared::{CoreLoad, ServerNode};
use super::slot_view::SlotsCache;
use crate::api::handle::Handle;
use crate::api::plugin::{BoxFuture, Cluster, Plugin};
use crate::backup::snapshot::CatalogSource;
use crate::config::Config;
use crate::error::OpenError;
use crate::peers::auth::trust::reload_trust;
use crate::peers::calls::ClientService;
use crate::peers::catalog::{SharedCatalog, read_entries};
use crate::peers::host::PeerHost;
use crate::peers::operations::ClusterOps;
use crate::peers::settings::AppliedSettings;
use crate::peers::start::{ClusterNode, check_standalone, salvaged_topology, token_secret_in};
use crate::peers::status::events::EventLog;
use crate::peers::status::reports::Reports;
use crate::runtime::data::DataDir;
use crate::runtime::node::Node;
use crate::runtime::plugin::{Guard, Resources};
use crate::runtime::sockets::listen::Listeners;

#[derive(Default)]
pub(crate) struct ServerPlugin {
    /// The transports from which the option `transport` selects.
    pub(crate) transports: Registry,
}

/// Adds the resources of a node that is configured for a cluster.
fn add_cluster(
    resources: &mut Resources,
    config: &Config,
    server: Arc<ServerNode>,
    cluster: ClusterNode,
) -> Result<(), OpenError> {
    resources.token_secret = cluster.persisted_token_secret();
    resources.cluster = Some(&ClusterOps);
    let adopted = super::catalog::adopted_entries(&server);
    let install = Box::new(move |all: &_, new: &_| super::catalog::install(&server, all, new));
    let catalog = SharedCatalog::open(&cluster, install)?;
    catalog.update(|_| adopted);
    resources.state.push(Arc::new(catalog));
    resources.state.push(Arc::<AppliedSettings>::default());
    if !config.cluster.otlp.is_empty() {
        let collector =
            crate::telemetry::otlp::Collector::start(&config.cluster.otlp, cluster.name());
        let failed = |problem| OpenError::Option { option: "otlp", problem };
        resources.state.push(Arc::new(collector.map_err(failed)?));
    }
    resources.state.push(Arc::new(cluster));
    Ok(())
}

/// Adds what a member that runs without its cluster has stored of it.
fn add_salvaged(
    resources: &mut Resources,
    server: &ServerNode,
    directory: &Directory,
) -> Result<(), OpenError> {
    let mut catalog = Catalog::default();
    let entries = catalog.merge(read_entries(&directory.path().join(MEMBER_CATALOG))?);
    super::catalog::install(server, &catalog, &entries);
    if let Some(topology) = salvaged_topology(directory) {
        resources.token_secret = Some(topology.token_secret);
        // The recovery applies them.
        resources.state.push(Arc::new(topology.flushes));
    }
    Ok(())
}

impl Plugin for ServerPlugin {
    fn open(
        &self,
        config: &Config,
        layout: Layout,
        data: Option<&Arc<DataDir>>,
        now: WallTime,
    ) -> Result<Resources, OpenError> {
        let (tls_listener, tls_socket) = TlsListener::open(&config.tls)?.unzip();
        let tls_socket = tls_listener.as_ref().map(|it| it.address).zip(tls_socket);
        let (client_listeners, Listeners { sockets, files }) = Listeners::open(config, tls_socket)?;
        // The client address advertised by other nodes. Prefer one without TLS.
        let advertised = client_listeners.iter().find_map(|it| it.address.tcp());
        let cluster = match data {
            None => check_standalone(config).map(|()| None)?,
            Some(data) => {
                data.secret_decoder.get_or_init(|| token_secret_in);
                ClusterNode::open(config, &self.transports, data.directory(), advertised, now)?
            }
        };
        let cluster_ip = cluster.as_ref().map(|cluster| cluster.address().ip());
        let core_ports = CorePorts::open(config, layout, &client_listeners, cluster_ip)?;
        let server = Arc::new(ServerNode {
            loads: std::iter::repeat_with(CoreLoad::default).take(layout.core_count).collect(),
            audit: Default::default(),
            config_overrides: ConfigOverrides::default(),
            client_listeners,
            core_listeners: core_ports.listeners,
            data_id: data.filter(|_| !config.accepts_loss).map(|it| it.directory().id().to_owned()),
            slots_cache: SlotsCache::default(),
            census: Default::default(),
            tls_listener,
            admin_address: OnceLock::new(),
            client_visit_count: 0.into(),
            next_client_id: AtomicU64::new(clients::first_id(config)),
            handlers: handlers::by_table_index(),
            scripts: ScriptRegistry::default(),
            functions: Functions::open(config, data)?,
            monitor_inboxes: Arc::default(),
            users: config.load_users(data.map(Arc::as_ref))?,
        });
        let state: Vec<Arc<dyn Any + Send + Sync>> = vec![
            Arc::<ServerNode>::clone(&server),
            Arc::new(core_ports.router),
            Arc::new(CatalogSource(super::catalog::encode_for_snapshot)),
            Arc::new(ClientService(|handle, command| Box::pin(clients::serve(handle, command)))),
            Arc::<EventLog>::default(),
            Arc::<Reports>::default(),
            Arc::<Mutex<GapDetector>>::default(),
        ];
        let guard: Option<Guard> = Some(Box::new(files));
        let mut resources = Resources { state, listeners: sockets, guard, ..Resources::default() };
        resources.core_listeners = core_ports.sockets;
        if let Some(cluster) = cluster {
            add_cluster(&mut resources, config, server, cluster)?;
        } else if let Some(data) = data.filter(|it| it.directory().is_member()) {
            add_salvaged(&mut resources, &server, data.directory())?;
        }
        Ok(resources)
    }

    fn start_admin(&self, address: SocketAddr, handle: Handle) -> Result<Guard, OpenError> {
        let node = Arc::clone(handle.node());
        let admin = AdminServer::start(address, handle)?;
        if let Some(address) = admin.address() {
            node.server().admin_address.get_or_init(|| address);
        }
        Ok(Box::new(admin))
    }

    fn reconfigure<'a>(
        &self,
        handle: &'a Handle,
        names: &'a [&'static str],
        settings: &'a Config,
    ) -> BoxFuture<'a, Result<(), (usize, String)>> {
        Box::pin(reconfigure(handle, names, settings))
    }

    fn cluster(&self, node: &Node) -> Option<&'static dyn Cluster> {
        node.is_replicated().then_some(&ClusterOps)
    }

    fn on_reloaded(&self, node: &Node, names: &[&'static str]) {
        node.server().config_overrides.forget(names);
    }

    fn metrics<'a>(&self, handle: &'a Handle) -> BoxFuture<'a, Result<String, Error>> {
        Box::pin(super::metrics::collect(handle))
    }
}

/// Selects the keyspace events of this node's subscribers, and waits until other nodes send them.
async fn set_event_flags(handle: &Handle, flags: EventFlags) -> Result<(), Error> {
    let start = move |view: &mut View| {
        (flags.has(b'x') && view.store().shard.keep_expiring_keys()).then(|| view.range().first())
    };
    for mut next in handle.on_all_shards(Access::Local, start).await? {
        while let Some(from) = next {
            let load = move |shards: &mut Shards| shards.store(from).load_some_keys(from);
            next = handle.caller().run_retryable(handle.node().layout.core_of(from), load).await?;
        }
    }
    let set =
        move |host: &mut ServerCore| host.state.feed.fanout.subscriptions.set_event_flags(flags);
    handle.caller().on_all_cores(set).await?;
    handle.confirm_subscriptions().await
}

/// Applies changed authentication, event and durability options. An error holds the index of the
/// rejected option in `names`.
async fn reconfigure(
    handle: &Handle,
    names: &[&'static str],
    settings: &Config,
) -> Result<(), (usize, String)> {
    let node = handle.node();
    let position_of = |option_name: &str| names.iter().position(|name| *name == option_name);
    if let Some(at) = position_of("password").filter(|_| node.server().users.is_default_shared()) {
        return Err((
            at,
            "the cluster defines the default user; change it with ACL SETUSER".to_owned(),
        ));
    }
    if let Some(at) = position_of("acl_file") {
        node.server().users.check_files().map_err(|reason| (at, reason))?;
        if let Some(at) = position_of("password") {
            node.server().users.check_password(&settings.password).map_err(|it| (at, it))?;
        }
    }
    if let Some(at) = position_of("trusted_keys").or_else(|| position_of("cluster_secret")) {
        let credentials =
            reload_trust(node, &settings.cluster).await.map_err(|reason| (at, reason))?;
        let set_trust = move |host: &mut PeerHost| host.set_trust(&credentials);
        handle.caller().on_all_cores(set_trust).await.map_err(|error| (at, error.to_string()))?;
    }
    if let Some(at) = position_of("keyspace_events") {
        set_event_flags(handle, settings.keyspace_events)
            .await
            .map_err(|it| (at, it.to_string()))?;
    }
    let password = position_of("password").map(|_| settings.password.as_str());
    if password.is_some()
        && node.cluster_node().is_some_and(|it| it.uses_client_password(&settings.cluster))
    {
        tracing::warn!(
            "cluster nodes authenticate each other with the old password until all have \
             restarted: set cluster-secret to the new and the old one on all nodes before you \
             restart any"
        );
    }
    if let Some(at) = position_of("acl_file") {
        node.server().users.reload_changes(password).map_err(|reason| (at, reason))?;
    } else if let Some(password) = password {
        node.server().users.set_password(password);
    }
    if settings.durability != Durability::Commit
        && settings.is_on_disk()
        && let Some(cluster) = node.cluster_node()
        && let Err(error) = cluster.record_unsynced_writes()
    {
        tracing::error!(%error, "a crash of this node would not be detected");
    }
    Ok(())
}
