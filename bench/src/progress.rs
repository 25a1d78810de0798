//! Shows the progress of a measurement as one line on standard error, if that is a terminal.

use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

use crate::timeline::{RequestCounts, Timeline, TimelinePoint};

const REFRESH_INTERVAL: Duration = Duration::from_millis(250);

/// The ANSI sequence that erases from the cursor to the end of the line.
const ERASE_LINE: &str = "\x1b[K";

/// The condition under which a measurement is complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Goal {
    /// This many keys have been written.
    Loading(u64),
    /// This many requests have been measured.
    Requests(u64),
    /// This much time has elapsed.
    Duration(Duration),
}

/// The progress line. It is erased on drop.
#[derive(Debug)]
pub(crate) struct Progress {
    goal: Goal,
    drawn_at: Option<Instant>,
    is_terminal: bool,
}

impl Progress {
    pub(crate) fn new(goal: Goal) -> Self {
        Self { goal, drawn_at: None, is_terminal: io::stderr().is_terminal() }
    }

    /// Redraws the line if the refresh interval has elapsed.
    pub(crate) fn tick(&mut self, timeline: &Timeline) {
        let now = Instant::now();
        let is_due = self.drawn_at.is_none_or(|at| now - at >= REFRESH_INTERVAL);
        if !self.is_terminal || !is_due {
            return;
        }
        self.drawn_at = Some(now);
        let text = self.line(timeline, now);
        // The error cannot be reported if standard error is closed.
        let _ = write!(io::stderr(), "\r{}: {text}{ERASE_LINE}", crate::prometheus::target());
    }

    fn line(&self, timeline: &Timeline, now: Instant) -> String {
        if now < timeline.origin() {
            let remaining = timeline.origin() - now;
            return format!("warming up, {:.0} s left", remaining.as_secs_f64());
        }
        let RequestCounts { completed, errors } = timeline.counts();
        let elapsed = now - timeline.origin();
        let metrics = timeline.latest(now).map(format_metrics).unwrap_or_default();
        let remaining = match self.goal {
            Goal::Duration(duration) => {
                format!("{:.0} s left", duration.saturating_sub(elapsed).as_secs_f64())
            }
            Goal::Requests(_) | Goal::Loading(_) if completed == 0 => "0 %".to_owned(),
            Goal::Requests(count) | Goal::Loading(count) => {
                let share = completed as f64 / count as f64;
                let remaining = elapsed.as_secs_f64() * (1.0 - share) / share;
                format!("{:.0} %, {remaining:.0} s left", share * 100.0)
            }
        };
        let prefix = if matches!(self.goal, Goal::Loading(_)) { "loading: " } else { "" };
        format!("{prefix}{metrics}{errors} errors, {remaining}")
    }
}

fn format_metrics(point: TimelinePoint) -> String {
    let micros = |latency: Option<f64>| match latency {
        None => "-".to_owned(),
        Some(us) if us < 10.0 => format!("{us:.2} us"),
        Some(us) => format!("{us:.0} us"),
    };
    format!("{:.0} req/s, p50 {}, p99 {}, ", point.rate, micros(point.p50_us), micros(point.p99_us))
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.drawn_at.is_some() {
            let _ = write!(io::stderr(), "\r{ERASE_LINE}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::RequestOutcome;

    /// Returns the line after two seconds of one request per millisecond, of which one failed.
    fn line_after_load(goal: Goal, latency: Duration) -> String {
        let timeline = Timeline::new(Instant::now());
        let mut writer = timeline.writer();
        for at in 0..2000 {
            let outcome = if at == 7 { RequestOutcome::Error } else { RequestOutcome::Success };
            writer.record(timeline.origin() + Duration::from_millis(at), latency, outcome);
        }
        writer.flush();
        Progress::new(goal).line(&timeline, timeline.origin() + Duration::from_secs(2))
    }

    #[test]
    fn progress_line_shows_rate_latency_and_errors() {
        let line = |goal| line_after_load(goal, Duration::from_millis(1));
        assert_eq!(
            line(Goal::Duration(Duration::from_secs(5))),
            "1000 req/s, p50 1004 us, p99 1004 us, 1 errors, 3 s left"
        );
        assert!(line(Goal::Requests(3998)).ends_with("1 errors, 50 %, 2 s left"));
        assert!(line(Goal::Loading(3998)).starts_with("loading: 1000 req/s"));
    }

    #[test]
    fn submicrosecond_latencies_are_not_rounded_to_zero() {
        let line = line_after_load(Goal::Requests(4000), Duration::from_nanos(300));
        assert!(line.contains("p50 0.30 us"), "{line}");
    }

    #[test]
    fn warm_up_prints_no_progress() {
        let timeline = Timeline::new(Instant::now() + Duration::from_secs(60));
        let progress = Progress::new(Goal::Requests(5));
        assert_eq!(progress.line(&timeline, Instant::now()), "warming up, 60 s left");
    }
}
