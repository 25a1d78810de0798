//! Options of `cluster`, which runs a local cluster.

use std::path::PathBuf;

use clap::Args;

use super::{MeasureOptions, OutputOptions, ServerOptions};
use crate::cluster::faults::{Fault, FaultSchedule};
use crate::cluster::nodes;

/// Options of `cluster`.
#[derive(Clone, Debug, Args)]
pub struct ClusterOptions {
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    pub nodes: u8,
    /// Replication factor. Default: 3, or the number of nodes if that is smaller.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=9))]
    pub replicas: Option<u8>,
    /// Consistency level of all requests: one, quorum, all or linearizable. Default: the node's
    /// setting.
    #[arg(long, value_name = "LEVEL", value_parser = ["one", "quorum", "all", "linearizable"])]
    pub consistency: Option<String>,
    /// Inject a fault into a node (numbered from 1) at a time after the start of the measurement:
    /// 5s:kill:2, 9s:restart:2, 5s:stop:1, 5s:pause:3:2s, 5s:partition:1:60s, 5s:upgrade:1. May be
    /// repeated.
    #[arg(long = "fault", value_name = "TIME:WHAT:NODE")]
    pub faults: Vec<Fault>,
    /// Path of the node binary. Default: `gridkv` in the same directory as gridkv-bench.
    #[arg(long, value_name = "PATH")]
    pub gridkv: Option<PathBuf>,
    /// Path of the binary that a node runs after an upgrade. Default: the same binary.
    #[arg(long, value_name = "PATH")]
    pub upgrade_to: Option<PathBuf>,
    /// Options for all nodes, such as `--node '--durability none --cores 1'`. May be repeated.
    #[arg(long, value_name = "OPTIONS", value_parser = parse_arguments, allow_hyphen_values = true)]
    pub node: Vec<Arguments>,
    /// Repeat the run with Valkey or Redis 7 and Sentinel, such as `valkey-server` or
    /// `'valkey-server --appendonly yes'`. Node 1 starts as the primary.
    #[arg(long, value_name = "COMMAND", value_parser = parse_arguments)]
    pub versus: Option<Arguments>,
    /// A setting for the Sentinels, such as `'down-after-milliseconds 5000'`. May be repeated.
    #[arg(long, value_name = "SETTING", requires = "versus")]
    pub sentinel: Vec<String>,
    /// Server startup options.
    #[command(flatten)]
    pub server: ServerOptions,
    /// Load generation options.
    #[command(flatten)]
    pub measure: MeasureOptions,
    /// Report output options.
    #[command(flatten)]
    pub output: OutputOptions,
}

/// A list of command-line arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Arguments(pub Vec<String>);

impl ClusterOptions {
    /// Returns the replication factor.
    pub fn replica_count(&self) -> u8 {
        self.replicas.unwrap_or_else(|| self.nodes.min(3))
    }

    /// Returns the arguments of all `--node` options.
    pub(crate) fn node_arguments(&self) -> Vec<String> {
        self.node.iter().flat_map(|it| it.0.iter().cloned()).collect()
    }

    /// Builds and validates the fault schedule.
    pub(crate) fn faults(&self) -> Result<FaultSchedule, nodes::Error> {
        let duration = self.measure.duration;
        FaultSchedule::new(&self.faults, self.nodes.into(), duration).map_err(nodes::Error::Faults)
    }
}

fn parse_arguments(text: &str) -> Result<Arguments, String> {
    shlex::split(text).map(Arguments).ok_or_else(|| "unterminated quote".to_owned())
}
