//! Server startup options.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::{CpuList, cpu_list};

/// Options for the servers that the benchmark starts.
#[derive(Clone, Debug, Args)]
pub struct ServerOptions {
    /// CPUs to pin started servers to, such as `0` or `0,2-3`. Default: all CPUs available to
    /// gridkv-bench.
    #[arg(long, value_name = "LIST", value_parser = cpu_list)]
    pub server_cpus: Option<CpuList>,
    /// Parent directory for the data directories of started servers. Default: the system's
    /// temporary directory.
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Fail if a started server is not ready within this time.
    #[arg(long, default_value = "30s", value_parser = humantime::parse_duration)]
    pub server_start_timeout: Duration,
}
