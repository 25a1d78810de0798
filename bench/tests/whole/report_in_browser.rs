//! Tests that HTML reports load in a browser, run their script and violate no security policy.
//!
//! If no browser is on the path, these tests print a notice and pass, unless `REQUIRE_BROWSER` is
//! set. `KEEP_PAGE=<file>` saves the page that contains every kind of content.

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::{self, Child, Stdio};
use std::sync::Once;
use std::time::{Duration, Instant};

use clap::Parser as _;
use gridkv_bench::cluster::{InjectedFault, effects};
use gridkv_bench::drivers::{Measurement, Preparation};
use gridkv_bench::options::{Cli, Command};
use gridkv_bench::record::{Recorder, RequestOutcome, Sample};
use gridkv_bench::report::html::{
    Axis, Mark, Page, Plot, Scale, Section, Series, SeriesStyle, Table, render,
};
use gridkv_bench::report::{ClusterReport, NoteCode, Report as _, RunMetrics, Setup};
use gridkv_bench::timeline::Timeline;
use gridkv_bench::workload::Operation;

use crate::program::{Daemon, binary};

const BROWSERS: [&str; 3] = ["chromium", "chromium-browser", "google-chrome"];

/// Timeout after which an unresponsive browser is killed and the test fails.
const BROWSER_TIMEOUT: Duration = Duration::from_secs(120);

const HOSTILE: &str = "-ERR </script><script>throw 1</script> <img src=http://192.0.2.1/x.png \
    onerror='a()'> \"&\u{1b}[31m";

/// The DOM and console output of a loaded page.
struct LoadedPage {
    dom: String,
    console: Vec<String>,
}

fn find_browser() -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path)
        .flat_map(|directory| BROWSERS.map(|name| directory.join(name)))
        .find(|it| it.is_file());
    if found.is_none() {
        let is_required = std::env::var_os("REQUIRE_BROWSER").is_some();
        assert!(!is_required, "a browser is required: {BROWSERS:?}");
        static NOTICE: Once = Once::new();
        NOTICE.call_once(|| {
            let _ = writeln!(io::stderr(), "SKIPPED: none of {BROWSERS:?} is installed");
        });
    }
    found
}

/// Loads a page and runs its script. Returns `None` if no browser is installed.
fn load(html: &str) -> Option<LoadedPage> {
    load_at_width(html, 1200)
}

fn load_at_width(html: &str, width: u32) -> Option<LoadedPage> {
    let browser = find_browser()?;
    let directory = tempfile::tempdir().expect("a directory for the page");
    let page = directory.path().join("page.html");
    std::fs::write(&page, html).expect("the page is written");
    let file = |name: &str| std::fs::File::create(directory.path().join(name)).expect("a file");
    let mut child = process::Command::new(browser)
        .args(["--headless=new", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage"])
        .args(["--no-first-run", "--disable-background-networking", "--disable-component-update"])
        .args(["--enable-logging=stderr", "--v=0", "--dump-dom"])
        .arg(format!("--window-size={width},1600"))
        .arg(format!("--user-data-dir={}", directory.path().join("profile").display()))
        .arg(format!("file://{}", page.display()))
        .stdin(Stdio::null())
        .stdout(file("dom"))
        .stderr(file("log"))
        .spawn()
        .expect("the browser starts");
    wait(&mut child);
    let text = |name: &str| {
        let bytes = std::fs::read(directory.path().join(name)).expect("what the browser wrote");
        String::from_utf8_lossy(&bytes).into_owned()
    };
    let (dom, log) = (text("dom"), text("log"));
    assert!(dom.contains("<html"), "the browser showed nothing: {log}");
    let console = log.lines().filter(|it| it.contains("CONSOLE")).map(str::to_owned).collect();
    Some(LoadedPage { dom, console })
}

fn wait(child: &mut Child) {
    let deadline = Instant::now() + BROWSER_TIMEOUT;
    while child.try_wait().expect("a child of this process").is_none() {
        if Instant::now() >= deadline {
            let _ = child.kill();
            let _ = child.wait();
            panic!("the browser did not end within {BROWSER_TIMEOUT:?}");
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Lists the missing parts of the page and the browser's console errors.
fn problems(loaded: &LoadedPage, plot_count: usize) -> Vec<String> {
    let mut problems = loaded.console.clone();
    // Match entire tags, because the style sheet and script contain the same words.
    if !loaded.dom.contains("<html lang=\"en\" data-ready=\"\">") {
        problems.push("the script did not run to its end".to_owned());
    }
    // Each plot is drawn twice, for wide and for narrow pages.
    let drawn = loaded.dom.matches(" role=\"img\"").count() / 2;
    if drawn != plot_count {
        problems.push(format!("{drawn} plots of {plot_count}"));
    }
    problems
}

/// Adds a script to the page, with the nonce that the policy requires.
fn with_script(html: &str, script: &str) -> String {
    let nonce = html.split("nonce=\"").nth(1).and_then(|it| it.split('"').next());
    let nonce = nonce.expect("the page has a nonce");
    html.replace("</body>", &format!("<script nonce=\"{nonce}\">{script}</script></body>"))
}

fn axis(label: &str, unit: &str, scale: Scale) -> Axis {
    Axis { label: label.to_owned(), unit: unit.to_owned(), scale }
}

fn series(name: &str, points: Vec<(f64, f64)>) -> Series {
    Series { name: name.to_owned(), points, style: SeriesStyle::Solid }
}

fn mark(at: f64, label: &str) -> Mark {
    Mark { at, label: label.to_owned() }
}

/// Builds a throughput plot with a dip at the faults and a gap of missing data.
fn timeline_plot() -> Plot {
    let mut rng = fastrand::Rng::with_seed(1);
    let mut line = |base: f64| -> Vec<(f64, f64)> {
        let dip = |second: f64| if (30.0..36.0).contains(&second) { 0.2 } else { 1.0 };
        let rate = |second: f64, noise: f64| base * dip(second) * (0.95 + 0.1 * noise);
        (0..600).map(|it| f64::from(it) / 5.0).map(|it| (it, rate(it, rng.f64()))).collect()
    };
    let mut reads = line(1.1e6);
    reads[350..360].iter_mut().for_each(|it| it.1 = f64::NAN);
    Plot {
        title: "Answered requests over time, with faults".to_owned(),
        x: axis("time", "s", Scale::Linear),
        y: axis("rate", "req/s", Scale::Linear),
        series: vec![series("reads", reads), series("writes", line(3.5e5))],
        marks: vec![
            mark(30.0, "node 2 is killed"),
            mark(32.0, "node 2 is suspected"),
            mark(33.5, "node 2 is dead"),
            mark(36.0, "its ranges are served by others"),
            mark(80.0, "node 2 is started again"),
            mark(119.0, "the load ends"),
        ],
    }
}

fn percentile_plot() -> Plot {
    let quantiles: Vec<f64> = (0..60).map(|it| 1.0 - 0.5_f64.powf(f64::from(it) / 3.0)).collect();
    let line = |base: f64, tail: f64| {
        let latency = |it: &f64| (*it, base * (1.0 / (1.0 - it)).powf(tail));
        quantiles.iter().map(latency).chain([(1.0, 1e9)]).collect()
    };
    let mut late = series("sent late by", line(0.01, 0.2));
    late.style = SeriesStyle::Dashed;
    Plot {
        title: "Latency by percentile".to_owned(),
        x: axis("percentile", "", Scale::Percentile),
        y: axis("latency", "ms", Scale::Log),
        series: vec![series("get", line(0.09, 0.25)), series("set", line(0.2, 0.4)), late],
        marks: vec![],
    }
}

fn load_plot() -> Plot {
    let offered = [5e4, 1e5, 2e5, 3e5, 4e5, 5e5, 5.5e5, 6e5];
    let line = |limit: f64| {
        let latency = |it: &f64| (*it, 0.2 / (1.0 - it / limit).max(0.004));
        offered.iter().map(latency).collect()
    };
    let names =
        ["p50", "p90", "p99", "p99.9", "p99.99", "max", "p50 of the other", "p99 of the other"];
    let limits = [9e5, 8e5, 7e5, 6.6e5, 6.2e5, 5.8e5, 5.2e5, 4.5e5];
    Plot {
        title: "Latency at offered rates".to_owned(),
        x: axis("offered rate", "req/s", Scale::Linear),
        y: axis("latency", "ms", Scale::Log),
        series: names.iter().zip(limits).map(|(name, limit)| series(name, line(limit))).collect(),
        marks: vec![mark(5.5e5, "knee")],
    }
}

fn hostile_plot() -> Plot {
    let odd = [f64::NAN, f64::INFINITY, -1.0, 0.0, 1e-300, 1e300, f64::MAX, 0.5];
    let points = odd.iter().flat_map(|&x| odd.iter().map(move |&y| (x, y))).collect();
    Plot {
        title: HOSTILE.to_owned(),
        x: axis(HOSTILE, HOSTILE, Scale::Log),
        y: axis(HOSTILE, HOSTILE, Scale::Linear),
        series: vec![series(HOSTILE, points), series("nothing", Vec::new())],
        marks: (0..20).map(|it| mark(10_f64.powi(it), HOSTILE)).collect(),
    }
}

fn tables() -> [Table; 2] {
    let cells = |line: &str| line.split('|').map(str::to_owned).collect::<Vec<_>>();
    let header = cells("latency (ms)|count|mean|p50|p90|p99|p99.9|p99.99|max");
    let rows = vec![
        cells("get|12 345 678|0.104|0.091|0.152|0.287|0.801|2.113|9.420"),
        cells("set|1 234 567|0.251|0.200|0.402|1.201|3.007|8.114|21.01"),
        cells(&format!("{HOSTILE}|-")),
    ];
    let full = Table { caption: "Latencies".to_owned(), header: header.clone(), rows };
    [full, Table { caption: "Nothing".to_owned(), header, rows: Vec::new() }]
}

/// Builds a page with every kind of section and value.
fn full_page() -> Page {
    let fact = |name: &str, text: &str| (name.to_owned(), text.to_owned());
    let [full, empty] = tables();
    let nothing = Plot { series: Vec::new(), title: "A plot of nothing".to_owned(), ..load_plot() };
    let heading = |it: &str| Section::Heading(it.to_owned());
    let summary = "GridKV answered 500,000 requests per second.";
    let workload = "90 % GET, others SET; 1000000 keys of 16 B, zipfian 0.99; values of 64 to \
                    1024 B; seed 42";
    let warning = "Load threads were busy for 97 % of the time: they may be what was measured.";
    let two_lines = "Each point is a fifth of a second.\nGaps are where nothing was measured.";
    Page {
        title: "GridKV under load".to_owned(),
        command: "gridkv-bench run --target resp:127.0.0.1:6379 --keys 1000000 --reads 0.9 --rate \
            500000 --connections 64 --pipeline 8 --html report.html"
            .to_owned(),
        summary: vec![summary.to_owned(), HOSTILE.to_owned()],
        facts: vec![
            fact("machine", "a CPU of some make, 16 CPUs, Linux 6.1, load average 0.12"),
            fact("workload", workload),
            fact("first error", HOSTILE),
        ],
        notes: vec![
            NoteCode::Sampled.note("One request in 16 was timed."),
            NoteCode::GeneratorLimit.note(warning),
            NoteCode::TooManyErrors.note(HOSTILE),
        ],
        sections: vec![
            heading("Over time"),
            Section::Text(two_lines.to_owned()),
            Section::Plot(timeline_plot()),
            heading("Latencies"),
            Section::Table(full),
            Section::Table(empty),
            Section::Plot(percentile_plot()),
            Section::Plot(load_plot()),
            heading(HOSTILE),
            Section::Text(HOSTILE.to_owned()),
            Section::Plot(hostile_plot()),
            Section::Plot(nothing),
        ],
    }
}

/// Number of non-empty plots in [`full_page`].
const PLOT_COUNT: usize = 4;

#[test]
fn page_with_all_content_loads_without_errors() {
    let html = render(&full_page());
    if let Some(path) = std::env::var_os("KEEP_PAGE") {
        std::fs::write(path, &html).unwrap();
    }
    let Some(loaded) = load(&html) else { return };
    assert_eq!(problems(&loaded, PLOT_COUNT), Vec::<String>::new());
    assert!(loaded.dom.contains("no data"));
}

#[test]
fn script_that_throws_is_noticed() {
    let html = render(&full_page());
    let thrown = with_script(&html, "throw new Error('on purpose')");
    let Some(loaded) = load(&thrown) else { return };
    let problems = problems(&loaded, PLOT_COUNT);
    assert_eq!(problems.len(), 1, "{problems:?}");
    assert!(problems[0].contains("on purpose"));
}

#[test]
fn script_that_ends_early_is_noticed() {
    let html = render(&full_page());
    let broken = html.replacen("\"use strict\";", "throw new Error('on purpose');", 1);
    let Some(loaded) = load(&broken) else { return };
    let problems = problems(&loaded, PLOT_COUNT);
    assert!(problems.iter().any(|it| it.contains("did not run")), "{problems:?}");
}

#[test]
fn content_policy_violations_are_noticed() {
    let html = render(&full_page());
    for injected in [
        "<img src=\"http://192.0.2.1/x.png\" alt=\"\">",
        "<script>document.title = 'taken'</script>",
        "<p style=\"color: red\">red</p>",
    ] {
        let tampered = html.replace("<main>", &format!("<main>{injected}"));
        let Some(loaded) = load(&tampered) else { return };
        let problems = problems(&loaded, PLOT_COUNT);
        assert!(problems.iter().any(|it| it.contains("Content Security Policy")), "{problems:?}");
        assert!(!loaded.dom.contains("taken</title>"));
    }
}

#[test]
fn plot_that_is_missing_is_noticed() {
    let mut page = full_page();
    page.sections.retain(|it| !matches!(it, Section::Plot(plot) if plot.title.contains("time")));
    let Some(loaded) = load(&render(&page)) else { return };
    assert_eq!(problems(&loaded, PLOT_COUNT), ["3 plots of 4"]);
}

#[test]
fn values_show_under_the_pointer_and_by_key() {
    let script = "
        const canvas = document.querySelector('.canvas');
        const box = canvas.querySelector('svg').getBoundingClientRect();
        canvas.dispatchEvent(new PointerEvent('pointermove', { clientX: box.left + box.width / 2 }));
        const tip = document.querySelector('.tip');
        const shown = tip.innerText.replace(/\\s+/g, ' ');
        canvas.dispatchEvent(new KeyboardEvent('keydown', { key: 'Home' }));
        const first = tip.querySelector('caption').innerText;
        canvas.dispatchEvent(new KeyboardEvent('keydown', { key: 'ArrowRight' }));
        const second = tip.querySelector('caption').innerText;
        canvas.dispatchEvent(new KeyboardEvent('keydown', { key: 'Escape' }));
        document.title = [shown, first, second, tip.hidden].join('; ');";
    let Some(loaded) = load(&with_script(&render(&full_page()), script)) else { return };
    assert_eq!(problems(&loaded, PLOT_COUNT), Vec::<String>::new());
    let title = loaded.dom.split("<title>").nth(1).and_then(|it| it.split("</title>").next());
    let title = title.unwrap();
    let parts: Vec<&str> = title.split("; ").collect();
    assert!(parts[0].starts_with("time 5") || parts[0].starts_with("time 6"), "{title}");
    assert!(parts[0].contains("reads 1.1") || parts[0].contains("reads 1.0"), "{title}");
    assert!(parts[0].contains("M req/s writes 3"), "{title}");
    assert_eq!(parts[1..], ["time 0 s", "time 0.2 s", "true"], "{title}");
}

#[test]
fn plot_labels_do_not_overlap() {
    let script = "
        const covered = [];
        for (const svg of document.querySelectorAll('.canvas svg')) {
          const labels = [...svg.querySelectorAll('text')];
          labels.forEach((a, index) => labels.slice(0, index).forEach((b) => {
            const p = a.getBBox(), q = b.getBBox();
            const across = Math.min(p.x + p.width, q.x + q.width) - Math.max(p.x, q.x);
            const up = Math.min(p.y + p.height, q.y + q.height) - Math.max(p.y, q.y);
            if (across > 0 && up > 2) covered.push(a.textContent + ' on ' + b.textContent);
          }));
        }
        document.title = covered.length + ' covered: ' + covered.join('; ');";
    let Some(loaded) = load(&with_script(&render(&full_page()), script)) else { return };
    let title = loaded.dom.split("<title>").nth(1).and_then(|it| it.split("</title>").next());
    assert_eq!(title, Some("0 covered: "));
}

#[test]
fn page_fits_into_500_pixels() {
    let script = "
        const cut = [document.documentElement, ...document.querySelectorAll('.scroll')];
        document.title = innerWidth + ' ' + cut.filter((it) => it.scrollWidth > it.clientWidth).length;";
    let html = with_script(&render(&full_page()), script);
    let Some(loaded) = load_at_width(&html, 500) else { return };
    assert!(loaded.dom.contains("<title>500 0</title>"), "{:?}", loaded.dom.split("title>").nth(1));
}

fn start_responder() -> Daemon {
    Daemon::spawn(binary().arg("respond"))
}

/// Runs a short benchmark and returns its HTML report.
fn html_report(line: &str) -> String {
    let directory = tempfile::tempdir().expect("a directory for the page");
    let page = directory.path().join("page.html");
    let mut command = binary();
    command.args(line.split(' ')).args(["--keys", "1000", "--warmup", "50ms"]);
    let output = command.arg("--html").arg(&page).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    std::fs::read_to_string(&page).unwrap_or_else(|_| panic!("no page: {stderr}"))
}

/// Checks that a page loads without errors and contains the given plots and phrases.
fn assert_page(html: &str, plot_titles: &[&str], phrases: &[&str]) {
    let Some(loaded) = load(html) else { return };
    assert_eq!(problems(&loaded, plot_titles.len()), Vec::<String>::new());
    assert!(!loaded.dom.contains("class=\"empty\""), "a plot is empty");
    for title in plot_titles {
        assert!(loaded.dom.contains(&format!("<figcaption>{title}</figcaption>")), "{title}");
    }
    for phrase in phrases {
        assert!(loaded.dom.contains(phrase), "{phrase}");
    }
}

const RUN_PLOTS: [&str; 4] =
    ["All requests", "By operation", "Throughput over time", "Latency over time"];

#[test]
fn page_of_a_run_loads() {
    let html = html_report("run in-core --duration 3s");
    assert_page(&html, &RUN_PLOTS, &["The engine ran in-process", "One request in 64"]);
}

#[test]
fn page_of_an_open_loop_shows_service_time() {
    let responder = start_responder();
    let html = html_report(&format!("run {} --rate 2000 --duration 3s", responder.address));
    let words = ["service time, from the actual start", "send delay", "Client and server"];
    assert_page(&html, &RUN_PLOTS, &words);
}

#[test]
fn page_of_a_comparison_loads() {
    let responder = start_responder();
    let html =
        html_report(&format!("compare in-core {} --pairs 5 --duration 1s", responder.address));
    let plots = [
        "Latency by percentile, all runs of each target combined",
        "Throughput of each pair",
        "p99 of each pair",
        "Throughput over time, in the median run",
    ];
    assert_page(&html, &plots, &["in-core divided by resp://127.0.0.1:"]);
}

#[test]
fn page_of_a_sweep_loads() {
    let responder = start_responder();
    let sweep =
        format!("sweep {} --duration 1s --rounds 2 --knob pipeline=1,16", responder.address);
    let plots = ["Throughput by pipeline", "Latency by pipeline", "Server CPU time by pipeline"];
    let throughput = "p99 by throughput";
    let html = html_report(&sweep);
    assert_page(&html, &[&plots[..], &[throughput]].concat(), &["best"]);

    let two = html_report(&format!("{sweep} --knob connections=1,2"));
    let plots = ["Throughput by", "p50 by", "p99 by", "p99.9 by", "Server CPU time by"];
    let plots = plots.map(|it| format!("{it} pipeline"));
    let plots: Vec<&str> = plots.iter().map(String::as_str).chain([throughput]).collect();
    assert_page(&two, &plots, &["connections=1", "connections=2"]);
}

#[test]
fn page_of_a_knee_search_loads() {
    let responder = start_responder();
    // With one connection, few points are needed before the connection or the generator saturates.
    let sweep = format!("sweep {} --duration 50ms --connections 1 --rounds 2", responder.address);
    let html = html_report(&format!("{sweep} --knee 1s --knee-start 500 --knee-precision 1"));
    assert_page(&html, &["p99.9 by offered load"], &["bound", " sustains "]);
}

/// Builds the report of a cluster whose second node was down for half a second.
fn cluster_report() -> ClusterReport {
    let line = ["gridkv-bench", "cluster", "--fault", "500ms:kill:2", "--fault", "1s:restart:2"];
    let Command::Cluster(options) = Cli::parse_from(line).command else { unreachable!() };
    let timeline = Timeline::new(Instant::now());
    let mut recorder = Recorder::with_timeline(timeline.writer());
    for index in 0..2000_u64 {
        let is_down = (500..1000).contains(&index);
        let outcome = if is_down { RequestOutcome::Unanswered } else { RequestOutcome::Success };
        let response = Duration::from_micros(if is_down { 90_000 } else { 200 + index % 7 });
        let ended_at = timeline.origin() + Duration::from_millis(index);
        let sample = Sample { ended_at, response, service: None };
        recorder.record_sample(Operation::Get, sample, outcome);
    }
    recorder.flush();
    let window = Duration::from_secs(2);
    let metrics = RunMetrics::new(&Measurement {
        operation_names: vec!["get".to_owned()],
        recorder,
        timeline: timeline.points(window),
        window,
        abort_reason: None,
        server: None,
        generator: None,
        engine_cpus: Vec::new(),
        latency_stride: 1,
    });
    let fault = |at_seconds, action: &str| InjectedFault { at_seconds, action: action.to_owned() };
    let events = vec![fault(0.5, "kill node 2"), fault(1.0, "restart node 2")];
    let workload = options.measure.workload.workload().expect("the defaults are a workload");
    ClusterReport {
        setup: Setup::new(line.join(" "), &workload, &options.measure, &[]),
        nodes: options.nodes,
        replicas: options.replica_count(),
        consistency: None,
        node_options: vec!["--durability".to_owned(), "none".to_owned()],
        target: "resp://127.0.0.1:1,127.0.0.1:2".to_owned(),
        preparation: Preparation::default(),
        effects: effects::analyze(&events, &metrics.timeline),
        metrics,
        events,
        beside: None,
    }
}

#[test]
fn page_of_a_cluster_loads() {
    let html = render(&cluster_report().page());
    let plots =
        ["All requests", "Throughput over time", "Latency over time", "Failed requests over time"];
    let words = ["kill node 2</text>", "restart node 2</th>", "--durability none", "All nodes"];
    assert_page(&html, &plots, &words);
}
