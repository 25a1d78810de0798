//! Report output options.

use std::net::SocketAddr;

use clap::Args;

use crate::threshold::Threshold;

/// Report outputs in addition to the table on standard output.
#[derive(Clone, Debug, Args)]
pub struct OutputOptions {
    /// Write the report as JSON to this file. `-` writes it to standard output instead of the
    /// table.
    #[arg(long, value_name = "FILE")]
    pub json: Option<String>,
    /// Write the report to this file as a self-contained HTML page with plots.
    #[arg(long, value_name = "FILE")]
    pub html: Option<String>,
    /// Append the report to this file as a Markdown section.
    #[arg(long, value_name = "FILE")]
    pub markdown: Option<String>,
    /// Write one CSV row per measurement to this file.
    #[arg(long, value_name = "FILE")]
    pub csv: Option<String>,
    /// Serve live Prometheus metrics at this address during the benchmark.
    #[arg(long, value_name = "IP:PORT")]
    pub prometheus: Option<SocketAddr>,
    /// Exit with status 3 if the condition holds over the whole confidence interval of rate, p50,
    /// p99, p99.9 or cpu, such as 'p99>5ms'. It applies to the ratios in a comparison
    /// ('rate<0.95'), to the best point in a sweep, and otherwise to the first target. `lost>0`
    /// applies to the jobs of all runs. May be repeated.
    #[arg(long, value_name = "CONDITION")]
    pub fail_if: Vec<Threshold>,
    /// Title of the HTML page or Markdown section. Default for a page: derived from the command and
    /// its targets.
    #[arg(long, value_name = "TEXT")]
    pub title: Option<String>,
    /// Write the latency distribution to this file in HdrHistogram's plotting format, in
    /// microseconds. With two targets, `.a` and `.b` are inserted before the extension; with more,
    /// a number. The runs of a search are excluded.
    #[arg(long, value_name = "FILE")]
    pub hgrm: Option<String>,
}
