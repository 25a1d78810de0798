//! The transports between nodes.

use std::net::SocketAddr;
use std::time::Duration;

use clap::Args;

/// Options of `transport`.
#[derive(Clone, Debug, Args)]
pub struct TransportOptions {
    /// What to measure, each with an address of this machine: tcp://127.0.0.1:0, tls://..., quic://...
    /// Port 0 is any free one.
    #[arg(value_name = "NAME://ADDR", value_parser = target, required_unless_present = "monitor")]
    pub targets: Vec<TransportTarget>,
    /// Show instead what a node and its peers say to each other, from the metrics at its admin address. A node with a
    /// password takes that of its default user from `GRIDKV_BENCH_PASSWORD`.
    #[arg(long, value_name = "ADMIN_ADDR", conflicts_with = "targets")]
    pub monitor: Option<SocketAddr>,
    /// Sizes of messages, in bytes.
    #[arg(long, value_delimiter = ',', default_value = "64,1024,16384,262144,1048576", value_parser = super::positive)]
    pub sizes: Vec<usize>,
    /// How long each figure is measured, or the interval between two views.
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = humantime::parse_duration)]
    pub duration: Duration,
    /// How often all targets are measured, in turn.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
}

/// A transport at an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransportTarget {
    /// Its name.
    pub name: String,
    /// Where both ends are.
    pub address: SocketAddr,
}

fn target(text: &str) -> Result<TransportTarget, String> {
    let (name, address) = text.split_once("://").ok_or("expected NAME://HOST:PORT")?;
    let address = address.parse().map_err(|_| format!("{address} is no address with a port"))?;
    Ok(TransportTarget { name: name.to_owned(), address })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_is_a_name_and_an_address() {
        let address = SocketAddr::from(([127, 0, 0, 1], 7));
        let expected = TransportTarget { name: "quic".to_owned(), address };
        assert_eq!(target("quic://127.0.0.1:7"), Ok(expected));
        assert_eq!(target("tcp"), Err("expected NAME://HOST:PORT".to_owned()));
        assert!(target("tcp://nowhere").is_err());
    }
}
