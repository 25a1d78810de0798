//! The plugin of a build without the feature `node`: the engine serves only the embedded API.

use std::net::SocketAddr;
use std::sync::Arc;

use gridkv_cluster::{Now, WallTime};
use gridkv_core::shard::Layout;
use gridkv_net::ring::{DataRing, Event};

use crate::api::handle::Handle;
use crate::api::plugin::Plugin;
use crate::config::Config;
use crate::error::{OpenError, invalid_option};
use crate::runtime::data::DataDir;
use crate::runtime::plugin::{Driver, Guard, Resources};
use crate::runtime::state::CoreState;

const NEEDS_NODE: &str = "requires the feature `node` of the crate gridkv";

/// Rejects the options that would open a socket.
#[derive(Default)]
pub(crate) struct Standalone;

impl Plugin for Standalone {
    fn open(
        &self,
        config: &Config,
        _: Layout,
        _: Option<&Arc<DataDir>>,
        _: WallTime,
    ) -> Result<Resources, OpenError> {
        let options = [
            ("listen", !config.listen.is_empty()),
            ("tls_listen", config.tls.address.is_some()),
            ("cluster", config.cluster.address.is_some()),
            ("join", !config.cluster.join.is_empty()),
        ];
        match options.into_iter().find(|(_, is_set)| *is_set) {
            Some((option, _)) => Err(invalid_option(option, NEEDS_NODE)),
            None => Ok(Resources::default()),
        }
    }

    fn start_admin(&self, _: SocketAddr, _: Handle) -> Result<Guard, OpenError> {
        Err(invalid_option("admin", NEEDS_NODE))
    }
}

/// A core whose ring carries only disk I/O and the doorbell.
pub(crate) struct StandaloneCore {
    /// Declared first, because it must be dropped first. See [`Driver`].
    ring: DataRing,
    state: CoreState,
}

impl Driver for StandaloneCore {
    fn new(state: CoreState, ring: DataRing) -> Result<Self, OpenError> {
        Ok(Self { ring, state })
    }

    fn state(&self) -> &CoreState {
        &self.state
    }

    fn parts(&mut self) -> (&mut CoreState, &mut DataRing) {
        (&mut self.state, &mut self.ring)
    }

    fn serve(&mut self) -> bool {
        // Eviction learns of the reads that other threads have sampled.
        self.state.core.shards.iter_mut().for_each(|shard| shard.take_samples(|_| {}));
        let mut has_completions = false;
        while let Some(event) = self.ring.next_event() {
            let Event::Completed(completed) = event else { continue };
            self.state.on_completed(completed);
            has_completions = true;
        }
        has_completions
    }

    fn drain(&mut self, _: Now) {
        let output = self.state.core.poll_output();
        assert!(output.is_none(), "the core has no outputs without clients or peers");
    }

    fn has_work(&self) -> bool {
        self.ring.has_events()
    }
}
