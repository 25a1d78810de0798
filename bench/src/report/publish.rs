//! Writes a report to the requested outputs.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use serde::Serialize;

use super::html::{self, Page};
use super::notes::Note;
use super::{RunMetrics, csv, hgrm, markdown, merge_latencies, text};
use crate::options::OutputOptions;
use crate::statistics::Estimate;
use crate::summary::Summary;
use crate::threshold::Basis;

/// The result of a command.
pub trait Report: Serialize {
    /// Builds the human-readable report, from which the terminal, HTML and Markdown outputs are
    /// rendered.
    fn page(&self) -> Page;

    /// Returns all measurements, grouped by target name.
    fn runs(&self) -> Vec<(&str, &[RunMetrics])>;

    /// Returns the reason why the measurements are incomplete or unreliable, if they are.
    fn failure(&self) -> Option<String>;

    /// Returns the number of lost jobs, any of which fails the benchmark.
    fn lost_jobs(&self) -> usize {
        self.runs().into_iter().flat_map(|(_, runs)| runs).map(RunMetrics::lost_jobs).sum()
    }

    /// Returns the metrics against which `--fail-if` is evaluated. For a comparison, these are
    /// ratios.
    fn threshold_metrics(&self, basis: Basis) -> Summary<Estimate>;
}

/// The JSON form of a report, including its summary sentences and notes.
#[derive(Serialize)]
pub(super) struct JsonReport<'a, R> {
    answer: &'a [String],
    notes: &'a [Note],
    #[serde(flatten)]
    report: &'a R,
}

impl<'a, R: Report> JsonReport<'a, R> {
    pub(super) fn new(report: &'a R, page: &'a Page) -> Self {
        Self { answer: &page.summary, notes: &page.notes, report }
    }
}

/// Writes a report to the files named in `output`, and prints it on standard output unless JSON is
/// written there instead.
pub fn publish(output: &OutputOptions, report: &impl Report) -> io::Result<()> {
    let mut page = report.page();
    page.title = output.title.clone().unwrap_or(page.title);
    if output.json.as_deref() != Some("-") {
        print(&text::render(&page))?;
    }
    if let Some(path) = &output.json {
        write_json(path, &JsonReport::new(report, &page))?;
    }
    if let Some(path) = &output.html {
        write(Path::new(path), &html::render(&page))?;
    }
    if let Some(path) = &output.markdown {
        append(Path::new(path), &markdown::render(output.title.as_deref(), &page))?;
    }
    let runs = report.runs();
    if let Some(path) = &output.csv {
        csv::write(Path::new(path), &runs).map_err(with_path(Path::new(path)))?;
    }
    if let Some(path) = &output.hgrm {
        for (index, (_, target_runs)) in runs.iter().enumerate() {
            let suffix = match runs.len() {
                1 => String::new(),
                2 => ["a", "b"][index].to_owned(),
                _ => (index + 1).to_string(),
            };
            let contents =
                hgrm::render(merge_latencies(target_runs).histogram(), hgrm::MICROSECONDS);
            write(&with_suffix(Path::new(path), &suffix), &contents)?;
        }
    }
    Ok(())
}

/// Writes `report` as JSON to a file, or to standard output if `path` is `-`.
pub fn write_json(path: &str, report: &impl Serialize) -> io::Result<()> {
    let text = serde_json::to_string_pretty(report)? + "\n";
    if path == "-" { print(&text) } else { write(Path::new(path), &text) }
}

/// Writes to standard output. Unlike `print!`, returns an error if it is closed.
pub fn print(text: &str) -> io::Result<()> {
    io::stdout().lock().write_all(text.as_bytes())
}

/// Prints an error message on standard error.
pub fn print_failure(failure: &str) {
    // The error cannot be reported if standard error is closed.
    let _ = writeln!(io::stderr(), "gridkv-bench: {failure}");
}

fn write(path: &Path, text: &str) -> io::Result<()> {
    fs::write(path, text).map_err(with_path(path))
}

fn append(path: &Path, text: &str) -> io::Result<()> {
    let file = fs::OpenOptions::new().create(true).append(true).open(path);
    file.and_then(|mut file| file.write_all(text.as_bytes())).map_err(with_path(path))
}

fn with_path(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::other(format!("{}: {error}", path.display()))
}

/// Inserts `suffix` before the extension: with `a`, `x.hgrm` becomes `x.a.hgrm`.
fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    if suffix.is_empty() {
        return path.to_owned();
    }
    match path.extension() {
        Some(extension) => path.with_extension(format!("{suffix}.{}", extension.to_string_lossy())),
        None => path.with_extension(suffix),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_side_gets_a_separate_file() {
        let path = |suffix| with_suffix(Path::new("d.x/out.hgrm"), suffix).display().to_string();
        assert_eq!(path(""), "d.x/out.hgrm");
        assert_eq!(path("a"), "d.x/out.a.hgrm");
        assert_eq!(with_suffix(Path::new("out"), "b"), Path::new("out.b"));
    }
}
