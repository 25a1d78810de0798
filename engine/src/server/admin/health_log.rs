//! Logs an event when a node's health verdict changes or gains a new kind of reason.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::api::health::{Health, HealthVerdict};
use crate::peers::status::events::EventLog;

/// The most recently logged state.
pub(super) struct HealthLog {
    verdict: HealthVerdict,
    /// The kinds of reasons logged since the verdict was last `ok`.
    logged_kinds: BTreeSet<String>,
    unhealthy_since: Instant,
}

impl HealthLog {
    pub(super) fn new(now: Instant) -> Self {
        Self { verdict: HealthVerdict::Ok, logged_kinds: BTreeSet::new(), unhealthy_since: now }
    }

    pub(super) fn observe(&mut self, events: &EventLog, now: Instant, health: &Health) {
        let verdict = health.verdict();
        let previous = std::mem::replace(&mut self.verdict, verdict);
        if verdict == HealthVerdict::Ok {
            if previous != HealthVerdict::Ok {
                let elapsed = now.saturating_duration_since(self.unhealthy_since);
                let elapsed = Duration::from_secs(elapsed.as_secs());
                events.info(format!("OK again after {}", humantime::format_duration(elapsed)));
            }
            self.logged_kinds.clear();
            return;
        }
        if previous == HealthVerdict::Ok {
            self.unhealthy_since = now;
        }
        let logged_count = self.logged_kinds.len();
        self.logged_kinds.extend(health.reasons().iter().map(|reason| reason_kind(reason)));
        if verdict != previous || self.logged_kinds.len() > logged_count {
            events.warn(health.to_string());
        }
    }
}

/// Strips the numbers and the duration from a reason, because they change constantly.
fn reason_kind(reason: &str) -> String {
    let (reason, _) = reason.split_once(" for ").unwrap_or((reason, ""));
    reason.chars().filter(|it| !it.is_ascii_digit()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdicts_and_reasons_are_logged_once() {
        let (events, start) = (EventLog::default(), Instant::now());
        let mut log = HealthLog::new(start);
        let down = |reasons: &[&str]| Health {
            unready: reasons.iter().map(|it| (*it).to_owned()).collect(),
            ..Health::default()
        };
        let seconds = |count| start + Duration::from_secs(count);
        log.observe(&events, start, &Health::default());
        log.observe(&events, seconds(2), &down(&["too few replicas of 9 slots"]));
        log.observe(&events, seconds(4), &down(&["too few replicas of 8 slots"]));
        let both = down(&["too few replicas of 7 slots", "c dead for 1s"]);
        log.observe(&events, seconds(6), &both);
        let later = down(&["too few replicas of 7 slots", "c dead for 1m 2s"]);
        log.observe(&events, seconds(8), &later);
        log.observe(&events, seconds(9), &Health::default());
        log.observe(&events, seconds(11), &Health::default());
        let logged = events.recent();
        let logged: Vec<&str> = logged.iter().rev().map(|event| event.text()).collect();
        let expected = [
            "DOWN: too few replicas of 9 slots",
            "DOWN: too few replicas of 7 slots; c dead for 1s",
            "OK again after 7s",
        ];
        assert_eq!(logged, expected);
    }
}
