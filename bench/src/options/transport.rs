//! Options of `transport`, which benchmarks the inter-node transports.

use std::net::SocketAddr;
use std::time::Duration;

use clap::Args;
use humantime::parse_duration;

/// Options of `transport`.
#[derive(Clone, Debug, Args)]
pub struct TransportOptions {
    /// The transports to measure, each with a local address: tcp://127.0.0.1:0, tls://...,
    /// quic://... Port 0 selects a free port.
    #[arg(value_name = "NAME://ADDR")]
    #[arg(value_parser = parse_target, required_unless_present = "monitor")]
    pub targets: Vec<TransportTarget>,
    /// Instead, monitor the traffic between a node and its peers, using the metrics at its admin
    /// address. If the node requires authentication, put the default user's password in
    /// `GRIDKV_BENCH_PASSWORD`.
    #[arg(long, value_name = "ADMIN_ADDR", conflicts_with = "targets")]
    pub monitor: Option<SocketAddr>,
    /// Message sizes in bytes.
    #[arg(long, value_delimiter = ',', default_value = "64,1024,16384,262144,1048576")]
    #[arg(value_parser = super::parse_positive)]
    pub sizes: Vec<usize>,
    /// Duration of each measurement, or the refresh interval of --monitor.
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = parse_duration)]
    pub duration: Duration,
    /// Number of rounds. Each transport is measured once per round.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
}

/// A transport and its address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransportTarget {
    /// The transport's name.
    pub name: String,
    /// The local address used by both ends.
    pub address: SocketAddr,
}

fn parse_target(text: &str) -> Result<TransportTarget, String> {
    let (name, address) = text.split_once("://").ok_or("expected NAME://HOST:PORT")?;
    let address =
        address.parse().map_err(|_| format!("invalid address {address}: expected IP:PORT"))?;
    Ok(TransportTarget { name: name.to_owned(), address })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_is_a_name_and_an_address() {
        let address = SocketAddr::from(([127, 0, 0, 1], 7));
        let expected = TransportTarget { name: "quic".to_owned(), address };
        assert_eq!(parse_target("quic://127.0.0.1:7"), Ok(expected));
        assert_eq!(parse_target("tcp"), Err("expected NAME://HOST:PORT".to_owned()));
        assert!(parse_target("tcp://nowhere").is_err());
    }
}
