//! Options of `respond` and `agent`, which serve until they are terminated.

use std::net::SocketAddr;
use std::time::Duration;

use clap::Args;
use humantime::parse_duration;

use crate::responder::Stall;

/// Options of `respond`.
#[derive(Clone, Debug, Args)]
pub struct RespondOptions {
    /// Address to listen on.
    #[arg(long, default_value = "127.0.0.1:7390")]
    pub listen: SocketAddr,
    /// Stall all connections once, for this long.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub stall: Option<Duration>,
    /// Delay from the first request to the start of the stall.
    #[arg(long, value_name = "TIME", default_value = "2s")]
    #[arg(value_parser = parse_duration, requires = "stall")]
    pub stall_after: Duration,
}

impl RespondOptions {
    /// Returns the configured stall, if any.
    pub fn stall(&self) -> Option<Stall> {
        self.stall.map(|duration| Stall { delay: self.stall_after, duration })
    }
}

/// Options of `agent`.
#[derive(Clone, Debug, Args)]
pub struct AgentOptions {
    /// Address on which to accept jobs. Controllers must have the same GRIDKV_BENCH_TOKEN. Traffic
    /// is not encrypted.
    #[arg(long, default_value = "127.0.0.1:7391")]
    pub listen: SocketAddr,
    /// Serve this agent's Prometheus metrics at this address.
    #[arg(long, value_name = "IP:PORT")]
    pub prometheus: Option<SocketAddr>,
}
