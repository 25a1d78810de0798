//! An in-process node.

use std::net::SocketAddr;

use gridkv::error::ShutdownError;
use gridkv::{Blocking, Builder, Engine, Handle};

use crate::client::Client;

/// The core and shard counts of a test node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape {
    /// Number of cores, each of which is a thread.
    pub cores: usize,
    /// Number of shards.
    pub shards: u16,
}

/// The standard shapes: a single core, two cores with one shard each, and more shards than cores.
pub const SHAPES: [Shape; 3] =
    [Shape { cores: 1, shards: 1 }, Shape { cores: 2, shards: 2 }, Shape { cores: 2, shards: 5 }];

/// Returns a loopback address with a kernel-assigned port.
pub fn any_port() -> SocketAddr {
    ([127, 0, 0, 1], 0).into()
}

/// Returns a builder for a listening in-memory node with the given shape. Its cores are not pinned,
/// so they may outnumber the CPUs.
pub fn builder(shape: Shape) -> Builder {
    Engine::builder().cores(shape.cores).shards(shape.shards).storage("memory").listen(any_port())
}

/// A running node. Dropping it shuts it down, and fails the test if a core has panicked or hangs.
#[derive(Debug)]
pub struct Node {
    /// `None` once the node has been shut down.
    engine: Option<Engine>,
    /// The address for clients.
    pub address: SocketAddr,
    directory: Option<tempfile::TempDir>,
}

impl Node {
    /// Starts a node with the given shape.
    #[must_use]
    pub fn start(shape: Shape) -> Self {
        Self::open(builder(shape))
    }

    /// Starts a node with the given option names and values.
    pub fn start_with(shape: Shape, options: &[(&str, &str)]) -> Self {
        Self::open(options.iter().fold(builder(shape), |it, (name, value)| with(it, name, value)))
    }

    /// Starts a node of each of the [`SHAPES`], one at a time.
    pub fn of_each_shape() -> impl Iterator<Item = Self> {
        SHAPES.into_iter().map(Self::start)
    }

    /// Starts a node on two cores that keeps no record in memory once it is on disk.
    pub fn cold() -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory can be created");
        let mut node =
            Self::open(builder(SHAPES[1]).storage("file").data(directory.path()).cache(0));
        node.directory = Some(directory);
        node
    }

    /// Starts a node on two cores.
    pub fn on_two_cores() -> Self {
        Self::start(SHAPES[1])
    }

    /// Starts a node on one core.
    pub fn on_one_core() -> Self {
        Self::start(SHAPES[0])
    }

    /// Starts a node from a builder.
    pub fn open(builder: Builder) -> Self {
        let engine = builder.open().expect("the engine opens");
        let address = engine.listen_address().expect("the engine has a listener");
        Self { engine: Some(engine), address, directory: None }
    }

    /// Returns the engine.
    pub fn engine(&self) -> &Engine {
        self.engine.as_ref().expect("only a consumed node has no engine")
    }

    /// Returns the asynchronous embedded API.
    pub fn handle(&self) -> Handle {
        self.engine().handle()
    }

    /// Returns the blocking embedded API.
    pub fn blocking(&self) -> Blocking {
        self.handle().blocking()
    }

    /// Returns the address of the admin port, which must be enabled.
    pub fn admin(&self) -> SocketAddr {
        self.engine().admin_address().expect("the node has an admin port")
    }

    /// Opens a new connection.
    pub fn connect(&self) -> Client {
        Client::connect(self.address)
    }

    /// Returns one key for each shard.
    pub fn key_per_shard(&self) -> Vec<String> {
        self.keys_per_shard(1)
    }

    /// Returns `count` keys for each shard, in shard order.
    pub fn keys_per_shard(&self, count: usize) -> Vec<String> {
        (0..self.handle().shard_count()).flat_map(|shard| self.shard_keys(shard, count)).collect()
    }

    /// Returns the first `count` of the keys `key:0`, `key:1`, ... that a shard owns.
    pub fn shard_keys(&self, shard: u16, count: usize) -> Vec<String> {
        let handle = self.handle();
        let keys = (0..).map(|number: usize| format!("key:{number}"));
        keys.filter(|key| handle.shard_of(key) == shard).take(count).collect()
    }

    /// Shuts the node down now, while its clients are still connected, and asserts success.
    pub fn stop(self) {
        assert_eq!(self.shutdown(), Ok(()));
    }

    /// Shuts the node down and returns the result of [`Engine::shutdown`].
    pub fn shutdown(mut self) -> Result<(), ShutdownError> {
        self.engine.take().map_or(Ok(()), Engine::shutdown)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let Some(engine) = self.engine.take() else { return };
        if std::thread::panicking() {
            // Dropping it waits for the cores. If one is stuck, the test would hang instead of failing.
            std::mem::forget(engine);
        } else {
            assert_eq!(engine.shutdown(), Ok(()));
        }
    }
}

/// Sets an option by name.
#[must_use]
pub fn with(builder: Builder, name: &str, value: &str) -> Builder {
    builder.set(name, value).expect("the option and its value are valid")
}

/// Returns the keys that start with `prefix`, sorted.
#[must_use]
pub fn keys_with_prefix(store: &Blocking, prefix: &str) -> Vec<Vec<u8>> {
    let keys = store.iter(store.handle().keys().prefix(prefix)).expect("this is not a core");
    let mut keys: Vec<_> = keys.collect::<Result<_, _>>().expect("the scan succeeds");
    keys.sort_unstable();
    keys
}
