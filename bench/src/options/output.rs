//! Where a report goes.

use std::net::SocketAddr;

use clap::Args;

use crate::threshold::Threshold;

/// Where a report goes, beside the table on standard output.
#[derive(Clone, Debug, Args)]
pub struct OutputOptions {
    /// Write the report as JSON to this file; `-` for standard output, in place of the table.
    #[arg(long, value_name = "FILE")]
    pub json: Option<String>,
    /// Write the report to this file as a page for a browser, with plots; it needs nothing else.
    #[arg(long, value_name = "FILE")]
    pub html: Option<String>,
    /// Append the report to this file, as a section of Markdown.
    #[arg(long, value_name = "FILE")]
    pub markdown: Option<String>,
    /// Write a row for each measurement to this file, as CSV.
    #[arg(long, value_name = "FILE")]
    pub csv: Option<String>,
    /// Serve the figures to Prometheus at this address while they are measured.
    #[arg(long, value_name = "IP:PORT")]
    pub prometheus: Option<SocketAddr>,
    /// End with status 3 if this holds for the whole interval of rate, p50, p99, p99.9 or cpu, as in 'p99>5ms'. In a
    /// comparison it is about ratios, as in 'rate<0.95'; in a sweep about the best point, and otherwise about the first
    /// target. May be repeated.
    #[arg(long, value_name = "CONDITION")]
    pub fail_if: Vec<Threshold>,
    /// The title of a page or a section. Default for a page: what was done to what.
    #[arg(long, value_name = "TEXT")]
    pub title: Option<String>,
    /// Write all latencies to this file, in the form that plotters of HdrHistogram read, in
    /// microseconds. Two targets get `.a` and `.b` before the file's extension, more get numbers. The runs of a
    /// search are left out.
    #[arg(long, value_name = "FILE")]
    pub hgrm: Option<String>,
}
