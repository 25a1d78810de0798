//! The page for `cluster`.

use super::lines::{axis, latency_over_time, over_time, rate_over_time, solid};
use super::run;
use crate::cluster::effects::Effect;
use crate::report::html::{Mark, Page, Plot, Scale, Table};
use crate::report::units::{count, digits, or_absent, time};
use crate::report::{ClusterReport, Code, tables, words};
use crate::rounds::Row;

pub(in crate::report) fn page(report: &ClusterReport) -> Page {
    let figures = &report.figures;
    let name = format!("A cluster of {}", words::counted(report.nodes.into(), "node"));
    let row = Row {
        name: name.clone(),
        target: report.target.clone(),
        preparation: report.preparation.clone(),
        runs: vec![figures.clone()],
        ..Row::default()
    };
    let mut page = Page::of(name, &report.setting, &[], figures.partial.as_ref(), &[&row]);
    page.answer = run::answer(&row, figures);
    page.notes.push(Code::OneMachine.note(
        "All nodes and the load generator shared the CPUs and the disk of this machine. A cluster \
         on separate machines gives different results.",
    ));
    let level = report.consistency.as_deref().unwrap_or("as configured");
    let options = [
        format!("replication factor {}, consistency {level}", report.replicas),
        report.node_options.join(" "),
    ];
    page.facts.splice(0..0, words::costs(figures));
    page.facts.push(words::fact("nodes", options.join("; ").trim_end_matches("; ")));
    if !report.effects.is_empty() {
        page.table(effects(&report.effects));
        let width = figures.timeline.first().map_or(0.0, |it| it.seconds);
        page.text(format!(
            "Recovery means 90 % of the throughput before the fault, measured in \
            intervals of {width} s."
        ));
    }
    page.table(tables::latencies(figures));
    page.plots("Over time", over_time_plots(report));
    page.plots("Latency by percentile", run::curves(figures));
    page
}

fn effects(effects: &[Effect]) -> Table {
    let seconds = |it: f64| format!("{it:.1} s");
    let row = |effect: &Effect| {
        vec![
            effect.what.clone(),
            seconds(effect.at_seconds),
            or_absent(effect.rate_before, digits),
            or_absent(effect.rate_lowest, digits),
            seconds(effect.seconds_without_answers),
            or_absent(effect.seconds_until_back, seconds),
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
    let marks: Vec<Mark> =
        report.events.iter().map(|it| Mark { at: it.at_seconds, label: it.what.clone() }).collect();
    let timeline = &report.figures.timeline;
    let rate = solid("throughput", over_time(timeline, |it| Some(it.rate)));
    let mut plots = vec![rate_over_time(vec![rate], &marks), latency_over_time(timeline, &marks)];
    if timeline.iter().any(|it| it.errors > 0) {
        let errors = over_time(timeline, |it| Some(it.errors as f64 / it.seconds));
        plots.push(Plot {
            title: "Failed requests over time".to_owned(),
            x: axis("time", "s", Scale::Linear),
            y: axis("errors", "1/s", Scale::Linear),
            series: vec![solid("errors", errors)],
            marks,
        });
    }
    plots
}
