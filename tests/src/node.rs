//! An in-process node.

use std::net::SocketAddr;

use gridkv::{Builder, Engine};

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
#[must_use]
pub fn any_port() -> SocketAddr {
    ([127, 0, 0, 1], 0).into()
}

/// Returns a builder for a listening in-memory node with the given shape.
///
/// If the machine has fewer CPUs than the shape has cores, the node gets fewer cores and a note is
/// printed.
#[must_use]
pub fn builder(shape: Shape) -> Builder {
    let cpu_count = std::thread::available_parallelism().map_or(1, usize::from);
    let cores = shape.cores.min(cpu_count);
    if cores < shape.cores {
        crate::process::eprint_line(&format!(
            "only {cpu_count} CPUs: {shape:?} gets {cores} cores"
        ));
    }
    Engine::builder().cores(cores).shards(shape.shards).storage("memory").listen(any_port())
}

/// A running node and its client address.
#[derive(Debug)]
pub struct Node {
    /// The engine.
    pub engine: Engine,
    /// The address for clients.
    pub address: SocketAddr,
}

impl Node {
    /// Starts a node with the given shape.
    #[must_use]
    pub fn start(shape: Shape) -> Self {
        Self::open(builder(shape))
    }

    /// Starts a node on two cores.
    #[must_use]
    pub fn on_two_cores() -> Self {
        Self::start(SHAPES[1])
    }

    /// Starts a node on one core.
    #[must_use]
    pub fn on_one_core() -> Self {
        Self::start(SHAPES[0])
    }

    /// Starts a node from a builder.
    #[must_use]
    pub fn open(builder: Builder) -> Self {
        let engine = builder.open().expect("the engine opens");
        let address = engine.listen_address().expect("the engine has a listener");
        Self { engine, address }
    }

    /// Opens a new connection.
    #[must_use]
    pub fn connect(&self) -> Client {
        Client::connect(self.address)
    }

    /// Returns one key for each shard.
    #[must_use]
    pub fn key_per_shard(&self) -> Vec<String> {
        (0..self.engine.handle().shard_count())
            .map(|shard| self.shard_keys(shard, 1).remove(0))
            .collect()
    }

    /// Returns the first `count` of the keys `key:0`, `key:1`, ... that a shard owns.
    #[must_use]
    pub fn shard_keys(&self, shard: u16, count: usize) -> Vec<String> {
        let handle = self.engine.handle();
        let keys = (0..).map(|number: usize| format!("key:{number}"));
        keys.filter(|key| handle.shard_of(key) == shard).take(count).collect()
    }

    /// Shuts the node down.
    ///
    /// # Panics
    ///
    /// Panics if a core has panicked or hangs.
    pub fn stop(self) {
        assert_eq!(self.engine.shutdown(), Ok(()));
    }
}

/// Sets an option by name.
#[must_use]
pub fn with(builder: Builder, name: &str, value: &str) -> Builder {
    builder.set(name, value).expect("the option and its value are valid")
}
