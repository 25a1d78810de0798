//! The kind of server that a connection sees: a standalone server, a Redis Cluster or a Sentinel.
//!
//! A core port is a master or replica of a cluster. A main port is a standalone server that also
//! answers the discovery commands of the other two, so that every client can use one address.
//!
//! StackExchange.Redis sends `SENTINEL MASTERS`, `INFO` and `CLUSTER NODES` on each connection, and
//! decides by the last of them that succeeds. The first of these therefore fixes the role:
//!
//! | before `SENTINEL MASTERS` | its reply | `redis_mode` | `CLUSTER NODES` on a main port |
//! |---|---|---|---|
//! | `CONFIG GET`, which no Sentinel has, or the name of that library | an error | unchanged | an error |
//! | anything else | the master | `sentinel` | served |
//!
//! That library would also find that the replicas of a master are masters themselves. It then does not
//! switch to one of them after a failure, so no replicas are listed for it.

use gridkv_core::exec::Command;
use gridkv_core::resp::failure::Failure;

use crate::server::commands::Result;
use crate::server::session::ClientDetails;

/// What the requests of a connection have shown about its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expectation {
    Unknown,
    /// It has tried to read the configuration, so it expects a server with data.
    DataServer,
    /// It also probes for the kind of server.
    Probing,
    Sentinel,
    /// It has also sent `INFO` to find out whether this is a Sentinel.
    ProbedSentinel,
}

impl Expectation {
    /// Records a request, whether or not its user may send it.
    pub(crate) fn on_command(&mut self, command: &Command) {
        match (*self, command.name) {
            (Self::Unknown, "config|get") => *self = Self::DataServer,
            (Self::Sentinel, "info") => *self = Self::ProbedSentinel,
            _ => {}
        }
    }

    /// Rejects `CLUSTER NODES` on a main port if the client would take it for a cluster.
    pub(super) fn check_cluster_probe(self) -> Result {
        let text = "ERR This instance has cluster support disabled for a connection that probes \
                    for the kind of server; use a core port";
        if self == Self::Probing { Err(Failure::text(text)) } else { Ok(()) }
    }
}

impl ClientDetails {
    /// Returns the mode that `INFO` and `HELLO` report.
    pub(crate) fn mode(&self) -> &'static str {
        match self.expects {
            _ if self.core_port.is_some() => "cluster",
            Expectation::Sentinel | Expectation::ProbedSentinel if !self.has_used_data => {
                "sentinel"
            }
            _ => "standalone",
        }
    }

    /// Handles `SENTINEL MASTERS`, and rejects it if the client expects a server with data.
    pub(super) fn on_sentinel_probe(&mut self) -> Result {
        // This library can be configured not to send `CONFIG`. It does not name itself to a Sentinel.
        let is_named = self.library_name.starts_with(b"SE.Redis");
        self.expects = match self.expects {
            Expectation::Unknown if !is_named => Expectation::Sentinel,
            it @ (Expectation::Sentinel | Expectation::ProbedSentinel) => it,
            _ => Expectation::Probing,
        };
        if self.expects != Expectation::Probing {
            return Ok(());
        }
        Err(Failure::text(
            "ERR this connection is to a data server; send SENTINEL MASTERS on a new one",
        ))
    }
}
