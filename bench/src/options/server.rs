//! Server startup options.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use humantime::parse_duration;

use super::{CpuList, parse_cpus};

/// Options for the servers that the benchmark starts.
#[derive(Clone, Debug, Args)]
pub struct ServerOptions {
    /// CPUs to pin started servers to, such as `0` or `0,2-3`. Default: all CPUs available to
    /// gridkv-bench.
    #[arg(long, value_name = "LIST", value_parser = parse_cpus)]
    pub server_cpus: Option<CpuList>,
    /// Parent directory for the data directories of started servers. Default: the system's
    /// temporary directory.
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Fail if a started server is not ready within this time.
    #[arg(long, default_value = "30s", value_parser = parse_duration)]
    pub server_start_timeout: Duration,
}

impl ServerOptions {
    /// Returns the directory in which data directories are created.
    pub(crate) fn base_dir(&self) -> PathBuf {
        self.dir.clone().unwrap_or_else(std::env::temp_dir)
    }

    /// Returns the CPUs to pin servers to; empty for no pinning.
    pub(crate) fn cpus(&self) -> BTreeSet<usize> {
        self.server_cpus.clone().map(|it| it.0).unwrap_or_default()
    }
}
