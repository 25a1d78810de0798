//! The page for `cluster`.

use super::plots::{axis, latency_over_time, rate_over_time, solid, time_plot, time_series};
use super::run;
use crate::cluster::effects::FaultEffect;
use crate::report::html::{Mark, Page, Plot, Scale, Table};
use crate::report::units::{count, number, or_absent, time};
use crate::report::{ClusterReport, NoteCode, SentinelRun, facts, tables};
use crate::rounds::Row;
use crate::timeline::TimelinePoint;

pub(in crate::report) fn page(report: &ClusterReport) -> Page {
    let metrics = &report.metrics;
    let name = format!("A cluster of {}", facts::pluralize(report.nodes.into(), "node"));
    let row = Row {
        name: name.clone(),
        target: report.target.clone(),
        preparation: report.preparation.clone(),
        runs: vec![metrics.clone()],
        ..Row::default()
    };
    let mut page = Page::new(name, &report.setup, &[], metrics.abort_reason.as_deref(), &[&row]);
    page.summary = run::summary(&row, metrics);
    if let Some(SentinelRun { name, metrics, .. }) = &report.versus {
        let row = Row { name: name.clone(), runs: vec![metrics.clone()], ..Row::default() };
        page.summary.extend(run::summary(&row, metrics));
    }
    page.notes.push(NoteCode::OneMachine.note(
        "All nodes and the load generator shared the CPUs and the disk of this machine. A cluster \
         on separate machines gives different results.",
    ));
    let level = report.consistency.as_deref().unwrap_or("as configured");
    let mut nodes = format!("replication factor {}, consistency {level}", report.replicas);
    if !report.node_options.is_empty() {
        append!(nodes, "; {}", report.node_options.join(" "));
    }
    page.facts.splice(0..0, facts::cpu_usage(metrics));
    page.facts.push(facts::fact("nodes", nodes));
    if !report.effects.is_empty() {
        page.add_table(effects_table(&report.effects));
        if let Some(SentinelRun { name, effects, .. }) = &report.versus {
            let caption = format!("The same for {name}");
            page.add_table(Table { caption, ..effects_table(effects) });
        }
        let width = metrics.timeline.first().map_or(0.0, |it| it.seconds);
        page.add_text(format!(
            "Recovery means 90 % of the throughput before the fault, measured in \
            intervals of {width} s."
        ));
    }
    page.add_table(tables::latencies(metrics));
    page.add_plots("Over time", over_time_plots(report));
    page.add_plots("Latency by percentile", run::percentile_plots(metrics));
    page
}

fn effects_table(effects: &[FaultEffect]) -> Table {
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
    tables::table("Effect of each fault, up to the next one", &header, effects.iter().map(row))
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
