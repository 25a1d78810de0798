//! A smoke test of the HTML reports in a browser. Unit tests in `report::html` check the markup.

use std::path::{Path, PathBuf};
use std::process::{self, Child, Stdio};
use std::time::{Duration, Instant};

use crate::program::{Daemon, binary};

const BROWSERS: [&str; 3] = ["chromium", "chromium-browser", "google-chrome"];

/// Timeout after which an unresponsive browser is killed and the test fails.
const BROWSER_TIMEOUT: Duration = Duration::from_secs(120);

/// The DOM and console output of a loaded page.
struct LoadedPage {
    dom: String,
    console: Vec<String>,
}

fn find_browser() -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .flat_map(|directory| BROWSERS.map(|name| directory.join(name)))
        .find(|it| it.is_file())
        .unwrap_or_else(|| panic!("this test needs one of {BROWSERS:?} on the PATH"))
}

/// Loads a page and runs its script.
fn load(browser: &Path, html: &str) -> LoadedPage {
    let directory = tempfile::tempdir().expect("a directory for the page");
    let page = directory.path().join("page.html");
    std::fs::write(&page, html).expect("the page is written");
    let file = |name: &str| std::fs::File::create(directory.path().join(name)).expect("a file");
    let mut child = process::Command::new(browser)
        .args(["--headless=new", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage"])
        .args(["--no-first-run", "--disable-background-networking", "--disable-component-update"])
        .args(["--enable-logging=stderr", "--v=0", "--dump-dom"])
        .arg("--window-size=1200,1600")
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
    LoadedPage { dom, console }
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

/// A report runs its script to the end, violates no security policy, and has its plots.
#[test]
#[ignore = "needs Chromium"]
fn reports_load_without_errors() {
    let browser = find_browser();
    let responder = Daemon::spawn(binary().arg("respond"));
    let address = &responder.address;
    let sweep = format!("sweep {address} --duration 1s --rounds 2 --param pipeline=1,16");
    for line in [
        format!("run {address} --rate 2000 --duration 3s"),
        format!("compare in-core {address} --pairs 5 --duration 1s"),
        sweep,
    ] {
        let html = html_report(&line);
        let LoadedPage { dom, console } = load(&browser, &html);
        assert!(console.is_empty(), "{line}: {console:?}");
        // Match entire tags, because the style sheet and script contain the same words.
        assert!(dom.contains("<html lang=\"en\" data-ready=\"\">"), "{line}: the script failed");
        // Each of the four plots is drawn twice, for wide and for narrow pages.
        assert_eq!(dom.matches(" role=\"img\"").count(), 2 * 4, "{line}");
        assert!(!dom.contains("class=\"empty\""), "{line}: a plot is empty");

        // A policy violation must reach the console, or the check above could not fail.
        let tampered = html.replace("<main>", "<main><script>document.title = 'x'</script>");
        let console = load(&browser, &tampered).console;
        assert!(console.iter().any(|it| it.contains("Content Security Policy")), "{console:?}");
    }
}
