//! What stands in for clients, the admin port and clusters where the feature `node` is off. A core then only has its
//! data ring for the disk and for its bell.

use std::net::SocketAddr;

use gridkv_cluster::Now;
use gridkv_core::replication::ReplicationSetup;

use crate::api::handle::Handle;
use crate::error::{OpenError, wrong};
use crate::runtime::Runtime;
use crate::runtime::node::Node;

const NEEDS_NODE: &str = "needs the feature `node` of the crate gridkv";

/// No value of it exists.
pub(crate) enum Admin {}

impl Drop for Admin {
    fn drop(&mut self) {}
}

impl Admin {
    pub(crate) fn start(_: SocketAddr, _: Handle) -> Result<Self, OpenError> {
        Err(wrong("admin", NEEDS_NODE))
    }

    pub(crate) const fn address(&self) -> Option<SocketAddr> {
        match *self {}
    }
}

impl Node {
    pub(crate) const fn announce_interest(&self) {}

    pub(crate) const fn may_have_near_caches(&self) -> bool {
        false
    }

    pub(crate) const fn is_replicated(&self) -> bool {
        false
    }

    pub(crate) const fn replication(&self) -> Option<ReplicationSetup> {
        None
    }
}

impl Runtime {
    pub(crate) const fn turn_cluster(&mut self) -> bool {
        false
    }

    pub(crate) fn drain(&mut self, _: Now) {
        assert!(self.state.core.poll_output().is_none(), "outputs are for clients and peers");
    }
}

pub(crate) mod sockets {
    use std::os::fd::OwnedFd;

    use gridkv_cluster::{TokenKey, WallTime};

    use crate::config::Config;
    use crate::error::{OpenError, wrong};
    use crate::runtime::data::Data;
    use crate::runtime::startup::Extensions;
    use crate::without_node::NEEDS_NODE;

    pub(crate) enum SocketFile {}

    #[derive(Default)]
    pub(crate) struct Sockets {
        pub(crate) listeners: Vec<OwnedFd>,
        pub(crate) files: Vec<SocketFile>,
    }

    impl Sockets {
        /// Refuses the options that would open one.
        pub(crate) fn open(
            config: &Config,
            _: &Extensions,
            _: Option<&Data>,
            _: WallTime,
        ) -> Result<Self, OpenError> {
            let given = [
                ("listen", !config.listen.is_empty()),
                ("tls_listen", config.tls.address.is_some()),
                ("cluster", config.cluster.address.is_some()),
                ("join", !config.cluster.join.is_empty()),
            ];
            let given = given.into_iter().find(|(_, is_given)| *is_given);
            given.map_or_else(|| Ok(Self::default()), |(option, _)| Err(wrong(option, NEEDS_NODE)))
        }

        pub(crate) const fn token_secret(&self) -> Option<[u8; TokenKey::BYTES]> {
            None
        }
    }
}

pub(crate) mod server {
    use gridkv_core::account::Unread;
    use gridkv_net::ring::{DataRing, Event};

    use crate::runtime::CoreState;

    pub(crate) struct Server {
        pub(crate) ring: DataRing,
    }

    impl Server {
        pub(crate) fn new(ring: DataRing, _: Unread) -> Self {
            Self { ring }
        }

        /// Returns whether a disk operation has ended.
        pub(crate) fn handle_events(&mut self, state: &mut CoreState) -> bool {
            let mut has_any = false;
            while let Some(event) = self.ring.next_event() {
                let Event::Completed(completed) = event else { continue };
                state.on_completed(completed);
                has_any = true;
            }
            has_any
        }

        pub(crate) fn has_work(&self) -> bool {
            self.ring.has_events()
        }

        pub(crate) const fn is_drained(&self) -> bool {
            true
        }

        pub(crate) const fn serve_ready(&self, _: &CoreState) -> bool {
            false
        }

        pub(crate) const fn client_count(&self) -> usize {
            0
        }

        pub(crate) const fn client_bytes(&self) -> usize {
            0
        }

        pub(crate) const fn wake_stalled(&self, _: &mut CoreState) {}
    }
}
