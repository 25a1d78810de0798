//! Opens the sockets on which a node listens for clients and for other nodes.

use std::os::fd::OwnedFd;

use gridkv_cluster::{TokenKey, WallTime};

use crate::config::Config;
use crate::error::OpenError;
use crate::peers::start::{ClusterNode, check_alone};
use crate::runtime::data::Data;
pub(crate) use crate::runtime::sockets::listen::SocketFile;
use crate::runtime::sockets::listen::{ClientListener, Listeners};
use crate::runtime::startup::Extensions;
use crate::server::secure::TlsListener;

pub(crate) struct Sockets {
    /// In the order of `client_listeners`.
    pub(crate) listeners: Vec<OwnedFd>,
    pub(crate) files: Vec<SocketFile>,
    pub(crate) client_listeners: Vec<ClientListener>,
    pub(crate) tls_listener: Option<TlsListener>,
    pub(crate) cluster: Option<ClusterNode>,
}

impl Sockets {
    pub(crate) fn open(
        config: &Config,
        extensions: &Extensions,
        data: Option<&Data>,
        now: WallTime,
    ) -> Result<Self, OpenError> {
        let (tls_listener, secure) = TlsListener::open(&config.tls)?.unzip();
        let secure = tls_listener.as_ref().map(|it| it.address).zip(secure);
        let (client_listeners, Listeners { sockets, files }) = Listeners::open(config, secure)?;
        // The address that other nodes send clients to: rather one without TLS.
        let served = client_listeners.iter().find_map(|it| it.address.tcp());
        let cluster = match data {
            None => check_alone(config).map(|()| None)?,
            Some(data) => {
                ClusterNode::open(config, &extensions.transports, data.directory(), served, now)?
            }
        };
        Ok(Self { listeners: sockets, files, client_listeners, tls_listener, cluster })
    }

    /// The secret from which the node's cluster computes tokens, if it has been in one.
    pub(crate) fn token_secret(&self) -> Option<[u8; TokenKey::BYTES]> {
        self.cluster.as_ref()?.kept_token_secret()
    }
}
