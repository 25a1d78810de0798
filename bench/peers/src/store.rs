//! Three-node in-process clusters of each store, and their durability guarantees.

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use d_engine::{EmbeddedClient, EmbeddedEngine, FileStateMachine, FileStorageEngine};
use gridkv::{Consistency, Engine, Handle};
use hiqlite::{LogSync, Node, NodeConfig, Params};
use tokio::task::JoinSet;

pub const NAMES: [&str; 5] =
    ["GridKV", "GridKV, leases", "GridKV, leases, at the leader", "d-engine", "hiqlite"];
const KEY_COUNT: u32 = 100_000;
const NODE_COUNT: usize = 3;
const VALUE: [u8; 64] = [b'v'; 64];
const TIMEOUT: Duration = Duration::from_secs(10);
const CREATE: &str = "CREATE TABLE kv (key BLOB PRIMARY KEY, value BLOB) WITHOUT ROWID";
const INSERT: &str = "INSERT OR REPLACE INTO kv VALUES ($1, $2)";
const SELECT: &str = "SELECT value FROM kv WHERE key = $1";

/// A client of one node of a cluster. The nodes run until the process exits.
#[derive(Clone)]
pub enum Store {
    /// An acknowledged write is on disk on a majority of nodes.
    /// The calls for each key go to the handle with the index in `routes`.
    GridKv { handles: Arc<[Handle]>, routes: Arc<[usize]> },
    /// An acknowledged write is in memory on a majority of nodes. No setting makes it wait for the
    /// disk.
    DEngine(Arc<EmbeddedClient>),
    /// An acknowledged write is on disk on a majority of nodes, given `LogSync::Immediate` (not the
    /// default).
    Hiqlite(hiqlite::Client),
}

impl Store {
    /// Starts the nodes of one of [`NAMES`], and waits until all three are members.
    pub async fn open(name: &str, dir: &Path) -> Result<Self> {
        match name {
            _ if NAMES[..3].contains(&name) => open_gridkv(name, dir).await,
            "d-engine" => open_d_engine(dir).await,
            "hiqlite" => open_hiqlite(dir).await,
            _ => bail!("unknown store {name}: expected one of {NAMES:?}"),
        }
    }

    /// Returns the size of the data set. It is smaller for d-engine, whose file store rewrites all
    /// keys after every 1,000 writes.
    pub fn key_count(&self) -> u32 {
        if matches!(self, Self::DEngine(_)) { KEY_COUNT / 10 } else { KEY_COUNT }
    }

    /// Makes the client linearizable. Only GridKV's is not by default.
    pub fn into_linearizable(self) -> Self {
        let Self::GridKv { handles, routes } = self else { return self };
        let handles =
            handles.iter().map(|it| it.with_consistency(Consistency::Linearizable)).collect();
        Self::GridKv { handles, routes }
    }

    pub async fn write(&self, number: u32) -> Result<()> {
        match self {
            Self::GridKv { handles, routes } => {
                handles[routes[number as usize]].set(key(number), VALUE).await?
            }
            Self::DEngine(client) => client.put(key(number), VALUE).await?,
            Self::Hiqlite(client) => _ = client.execute(INSERT, row(number)).await?,
        }
        Ok(())
    }

    /// Reads a key. Fails if its value is not [`VALUE`].
    pub async fn read(&self, number: u32) -> Result<()> {
        let key = key(number);
        let value = match self {
            Self::GridKv { handles, routes } => handles[routes[number as usize]].get(key).await?,
            Self::DEngine(client) => client.get_linearizable(key).await?.map(Vec::from),
            Self::Hiqlite(client) => {
                let mut rows = client.query_consistent(SELECT, vec![key.into()]).await?;
                rows.first_mut().map(|it| it.try_get::<Vec<u8>>("value")).transpose()?
            }
        };
        match value {
            Some(value) if value == VALUE => Ok(()),
            other => bail!("a read returned the unexpected value {other:?}"),
        }
    }

    /// Loads keys before the measurement. For hiqlite, uses a single transaction to save time.
    pub async fn load(self, numbers: Range<u32>) -> Result<()> {
        if let Self::Hiqlite(client) = &self {
            let rows: Vec<_> = numbers.map(|number| (INSERT, row(number))).collect();
            client.txn(rows).await?.into_iter().try_for_each(|it| it.map(drop))?;
        } else {
            for number in numbers {
                self.write(number).await?;
            }
        }
        Ok(())
    }
}

/// Builds a 16-byte key.
fn key(number: u32) -> Vec<u8> {
    format!("key:{number:012}").into_bytes()
}

fn row(number: u32) -> Params {
    vec![key(number).into(), VALUE.to_vec().into()]
}

fn free_addresses() -> Result<Vec<SocketAddr>> {
    (0..NODE_COUNT).map(|_| Ok(gridkv_net::free_address(Ipv4Addr::LOCALHOST.into())?)).collect()
}

async fn open_gridkv(name: &str, dir: &Path) -> Result<Store> {
    let addresses = free_addresses()?;
    let mut handles = Vec::new();
    for (at, address) in addresses.iter().enumerate() {
        let builder = Engine::builder().cores(1).data(dir.join(at.to_string()));
        let builder = builder
            .set("node_id", &at.to_string())?
            .set("read_leases", &name.contains("leases").to_string())?;
        let engine = builder.cluster(*address).join(addresses[..at].to_vec()).open()?;
        handles.push(engine.handle());
        std::mem::forget(engine);
    }
    for handle in &handles {
        handle.wait_ready().await?;
        while handle
            .members()
            .await?
            .iter()
            .filter(|it| it.state == "alive" && it.share >= 1.0)
            .count()
            < NODE_COUNT
        {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    let mut routes = vec![0; KEY_COUNT as usize];
    if name.ends_with("leader") {
        for (number, route) in (0..).zip(&mut routes) {
            *route = handles[0].replicas_of(key(number)).await?[0].parse()?;
        }
    }
    Ok(Store::GridKv { handles: handles.into(), routes: routes.into() })
}

/// Starts d-engine with its file store instead of RocksDB, snapshots disabled, and a request
/// timeout above the default of 50 ms.
async fn open_d_engine(dir: &Path) -> Result<Store> {
    let addresses = free_addresses()?;
    // Role 1 is a follower, status 3 a voter.
    let member =
        |(id, address)| format!("{{id = {id}, address = '{address}', role = 1, status = 3}}");
    let members = (1..).zip(&addresses).map(member).collect::<Vec<_>>().join(", ");
    let mut engines = Vec::new();
    for (id, address) in (1..).zip(&addresses) {
        let dir = dir.join(id.to_string());
        let log = Arc::new(FileStorageEngine::new(dir.join("log"))?);
        let state = Arc::new(FileStateMachine::new(dir.join("state")).await?);
        let text = format!(
            "cluster.node_id = {id}
            cluster.listen_address = '{address}'
            cluster.initial_cluster = [{members}]
            cluster.db_root_dir = {dir:?}
            cluster.log_dir = {dir:?}
            raft.snapshot.snapshots_dir = {dir:?}
            raft.snapshot.enable = false
            raft.general_raft_timeout_duration_in_ms = {}",
            TIMEOUT.as_millis()
        );
        let config = dir.join("node.toml");
        std::fs::write(&config, text)?;
        engines.push(EmbeddedEngine::start_custom(log, state, config.to_str()).await?);
    }
    let mut leader_id = 0;
    for engine in &engines {
        leader_id = engine.wait_ready(TIMEOUT).await?.leader_id;
    }
    Ok(Store::DEngine(engines.leak()[leader_id as usize - 1].client()))
}

async fn open_hiqlite(dir: &Path) -> Result<Store> {
    let addresses = free_addresses()?.into_iter().zip(free_addresses()?);
    let node =
        |(id, (raft, api))| Node { id, addr_raft: format!("{raft}"), addr_api: format!("{api}") };
    let nodes: Vec<Node> = (1..).zip(addresses).map(node).collect();
    let mut starts = JoinSet::new();
    for node in &nodes {
        starts.spawn(hiqlite::start_node(NodeConfig {
            node_id: node.id,
            nodes: nodes.clone(),
            listen_addr_api: "127.0.0.1".into(),
            listen_addr_raft: "127.0.0.1".into(),
            data_dir: dir.join(node.id.to_string()).display().to_string().into(),
            wal_sync: LogSync::Immediate,
            secret_raft: "a secret of the benchmark".into(),
            secret_api: "a secret of the benchmark".into(),
            ..NodeConfig::default()
        }));
    }
    let clients = starts.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?.leak();
    loop {
        for client in &*clients {
            let metrics = client.metrics_db().await?;
            let voter_count = metrics.membership_config.voter_ids().count();
            if metrics.current_leader == Some(metrics.id) && voter_count == NODE_COUNT {
                client.execute(CREATE, Vec::new()).await?;
                return Ok(Store::Hiqlite(client.clone()));
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
