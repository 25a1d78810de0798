//! The page for `cluster`.

use super::plots::{axis, latency_over_time, rate_over_time, solid, time_plot, time_series};
use super::{loss_clause, run};
use crate::cluster::effects::FaultEffect;
use crate::report::html::{Mark, Page, Plot, Scale, Table};
use crate::report::units::{count, number, or_absent, time};
use crate::report::{ClusterReport, NoteCode, RunMetrics, facts, tables};
use crate::rounds::Row;
use crate::summary::Metric;
use crate::timeline::TimelinePoint;

/// In an open loop, a gap between replies is an outage only if this many requests were due in it.
const OUTAGE_REQUESTS_MIN: f64 = 10.0;

/// One of the systems that ran under the faults.
struct System<'a> {
    /// A row with the single run.
    row: Row,
    metrics: &'a RunMetrics,
    configuration: &'a str,
    effects: &'a [FaultEffect],
}

impl System<'_> {
    /// Returns the time during which no request succeeded, from the first fault on.
    fn outage_seconds(&self) -> f64 {
        let start = self.effects.first().map_or(f64::INFINITY, |it| it.at_seconds);
        let after = self.metrics.timeline.iter().filter(|it| it.start_seconds + it.seconds > start);
        let after: Vec<&TimelinePoint> = after.collect();
        let gaps = after.split(|it| it.rate > 0.0);
        let gaps = gaps.map(|gap| gap.iter().map(|it| it.seconds).sum::<f64>());
        let rate = self.metrics.offered_rate.unwrap_or(f64::INFINITY);
        gaps.filter(|it| it * rate >= OUTAGE_REQUESTS_MIN).fold(0.0, |sum, it| sum + it)
    }

    fn availability_clause(&self) -> String {
        let failed = facts::pluralize(self.metrics.errors.failed_requests() as usize, "request");
        match self.outage_seconds() {
            0.0 => format!("{} stayed available and failed {failed}", self.row.name),
            seconds => {
                format!("{} was unavailable for {seconds:.1} s and failed {failed}", self.row.name)
            }
        }
    }
}

fn systems(report: &ClusterReport) -> Vec<System<'_>> {
    let ClusterReport { target, preparation, metrics, configuration, effects, .. } = report;
    let row = |name: &str, run: &RunMetrics| Row {
        name: name.to_owned(),
        runs: vec![run.clone()],
        ..Row::default()
    };
    let own = row(preparation.program.as_deref().unwrap_or("GridKV"), metrics);
    let own = Row { target: target.clone(), preparation: preparation.clone(), ..own };
    let versus = report.versus.iter().map(|it| System {
        row: row(&it.name, &it.metrics),
        metrics: &it.metrics,
        configuration: &it.configuration,
        effects: &it.effects,
    });
    [System { row: own, metrics, configuration, effects }].into_iter().chain(versus).collect()
}

/// States the lost jobs and the availability of each system, then the faults and the settings.
fn summary(report: &ClusterReport, systems: &[System<'_>]) -> Vec<String> {
    let sentence = |clauses: Vec<String>| (!clauses.is_empty()).then(|| clauses.join("; ") + ".");
    let with_jobs = systems.iter().filter(|it| it.metrics.jobs.is_some());
    let mut sentences = Vec::new();
    if report.events.is_empty() {
        let losers = with_jobs.filter(|it| it.metrics.lost_jobs() > 0);
        sentences.extend(sentence(losers.map(|it| loss_clause(&it.row)).collect()));
        sentences.extend(systems.iter().map(|it| run::summary(&it.row, it.metrics).join(" ")));
    } else {
        sentences.extend(sentence(with_jobs.map(|it| loss_clause(&it.row)).collect()));
        sentences.extend(sentence(systems.iter().map(System::availability_clause).collect()));
        let faults =
            report.events.iter().map(|it| format!("{} at {:.1} s", it.action, it.at_seconds));
        sentences.push(format!("Faults: {}.", faults.collect::<Vec<_>>().join(", ")));
    }
    let nodes = facts::pluralize(report.nodes.into(), "node");
    let setup =
        |it: &System<'_>| format!("{} ran on {nodes} with {}.", it.row.name, it.configuration);
    sentences.extend(systems.iter().map(setup));
    sentences
}

fn results_table(systems: &[System<'_>]) -> Table {
    let has_jobs = systems.iter().any(|it| it.metrics.jobs.is_some());
    let mut header = vec!["", tables::rate_header(systems.iter().map(|it| &it.row)), "p50", "p99"];
    header.extend(["lost", "duplicated", "reordered"].into_iter().filter(|_| has_jobs));
    header.push("errors");
    let cells = |System { row, metrics, .. }: &System<'_>| {
        let mut cells = vec![row.name.clone(), or_absent(Metric::Rate.value_in(metrics), number)];
        cells.extend([Metric::P50, Metric::P99].map(|it| or_absent(it.value_in(metrics), time)));
        if has_jobs {
            let counts = metrics.jobs.as_ref().map(|it| it.counts);
            let counts = counts.map(|it| [it.lost, it.duplicated, it.reordered]);
            cells.extend([0, 1, 2].map(|column| or_absent(counts, |it| count(it[column] as u64))));
        }
        cells.push(facts::errors([*metrics]));
        cells
    };
    let caption =
        if has_jobs { "Results, with the latency from push to delivery" } else { "Results" };
    tables::table(caption, &header, systems.iter().map(cells))
}

pub(in crate::report) fn page(report: &ClusterReport) -> Page {
    let (metrics, systems) = (&report.metrics, systems(report));
    let own = &systems[0].row;
    let names: Vec<&str> = systems.iter().map(|it| it.row.name.as_str()).collect();
    let load = if report.events.is_empty() { "load" } else { "faults" };
    let title = format!("{} under {load}", names.join(" and "));
    let abort_reason = systems.iter().find_map(|it| it.metrics.abort_reason.as_deref());
    let mut page = Page::new(title, &report.setup, &[], abort_reason, &[own]);
    page.summary = summary(report, &systems);
    page.add_hit_rates(&report.setup, &systems.iter().map(|it| &it.row).collect::<Vec<_>>());
    page.notes.push(NoteCode::OneMachine.note(
        "All nodes and the load generator shared the CPUs and the disk of this machine. A cluster \
         on separate machines gives different results.",
    ));
    page.facts.splice(0..0, facts::cpu_usage(metrics));
    if !report.node_options.is_empty() {
        page.facts.push(facts::fact("node options", report.node_options.join(" ")));
    }
    page.add_table(results_table(&systems));
    if !report.effects.is_empty() {
        systems.iter().for_each(|it| page.add_table(effects_table(it)));
        let width = metrics.timeline.first().map_or(0.0, |it| it.seconds);
        page.add_text(format!(
            "Recovery means 90 % of the throughput before the fault, measured in \
            intervals of {width} s."
        ));
    }
    page.add_table(Table {
        caption: format!("Latency of {}", own.name),
        ..tables::latencies(metrics)
    });
    page.add_plots("Over time", over_time_plots(report));
    page.add_plots("Latency by percentile", run::percentile_plots(metrics));
    page
}

fn effects_table(system: &System<'_>) -> Table {
    let seconds = |it: f64| format!("{it:.1} s");
    let row = |effect: &FaultEffect| {
        vec![
            effect.action.clone(),
            seconds(effect.at_seconds),
            or_absent(effect.rate_before, number),
            or_absent(effect.rate_lowest, number),
            seconds(effect.outage_seconds),
            or_absent(effect.recovery_seconds, seconds),
            count(effect.errors),
            or_absent(effect.latency_max_us, time),
        ]
    };
    let header = [
        "fault",
        "at",
        "req/s before",
        "lowest req/s",
        "no replies",
        "recovery",
        "errors",
        "max latency",
    ];
    let caption = format!("Effect of each fault on {}, up to the next one", system.row.name);
    tables::table(&caption, &header, system.effects.iter().map(row))
}

fn over_time_plots(report: &ClusterReport) -> Vec<Plot> {
    let marks = report.events.iter().map(|it| Mark { at: it.at_seconds, label: it.action.clone() });
    let marks: Vec<Mark> = marks.collect();
    let timeline = &report.metrics.timeline;
    let mut timelines = vec![("GridKV", timeline)];
    timelines.extend(report.versus.iter().map(|it| (it.name.as_str(), &it.metrics.timeline)));
    let series = |metric: fn(&TimelinePoint) -> Option<f64>| {
        timelines.iter().map(|(name, it)| solid(*name, time_series(it, metric))).collect()
    };
    let rates = series(|it| Some(it.rate));
    let mut plots = vec![rate_over_time(rates, &marks), latency_over_time(timeline, &marks)];
    if timelines.iter().flat_map(|(_, it)| *it).any(|it| it.errors > 0) {
        let errors = series(|it| Some(it.errors as f64 / it.seconds));
        let y = axis("errors", "1/s", Scale::Linear);
        plots.push(time_plot("Failed requests over time", y, errors, &marks));
    }
    plots
}
