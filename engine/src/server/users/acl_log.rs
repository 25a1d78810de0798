//! Records denied requests and failed authentications: the most recent entries, counters, and
//! rate-limited logging.
//!
//! The first denial for a given user and reason is logged immediately. Further ones within a
//! second are counted and then logged as one line, so that a client cannot flood the log.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use gridkv_core::acl::User;
use gridkv_core::acl::denied::{Denial, Reason};

const ENTRY_COUNT_MAX: usize = 128;

/// Minimum interval between log lines for the same user and reason.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Placeholder for the name of a nonexistent user. The real name is not recorded because it may be
/// a mistyped password.
const UNKNOWN_USER: &str = "(unknown)";

/// An entry of `ACL LOG`. Repeated denials are counted in the existing entry.
#[derive(Clone, Debug)]
pub(crate) struct AclLogEntry {
    pub(crate) id: u64,
    pub(crate) denial: Denial,
    /// `toplevel`, `multi` for a queued request, `lua` within a script, or `admin` on the admin port.
    pub(crate) context: &'static str,
    pub(crate) user: String,
    pub(crate) client: String,
    pub(crate) count: u64,
    pub(crate) created_at_ms: u64,
    pub(crate) updated_at_ms: u64,
}

/// The denials for one user and reason since they were last logged.
#[derive(Debug)]
struct Throttle {
    logged_at: Instant,
    suppressed_count: u64,
    last_object: String,
}

#[derive(Debug, Default)]
struct State {
    entries: VecDeque<AclLogEntry>,
    next_id: u64,
    /// Keyed by user and reason. An entry is removed after a second without a denial.
    throttles: BTreeMap<(String, Reason), Throttle>,
}

#[derive(Debug, Default)]
pub(crate) struct AclLog {
    state: Mutex<State>,
    /// Indexed by position in [`Reason::ALL`].
    counts: [AtomicU64; Reason::ALL.len()],
}

impl AclLog {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records and counts a denial. `user` is `None` if the user does not exist.
    pub(crate) fn record(
        &self,
        denial: Denial,
        context: &'static str,
        user: Option<&User>,
        client: String,
        now: Instant,
    ) {
        self.counts[denial.reason as usize].fetch_add(1, Ordering::Relaxed);
        let user = user.map_or(UNKNOWN_USER, |user| &user.name);
        let mut state = self.state();
        state.log(&denial, user, &client, now);
        state.add_entry(denial, context, user, client);
    }

    /// Logs the suppressed denials whose interval has elapsed. Called on every tick.
    pub(crate) fn tick(&self, now: Instant) {
        let mut state = self.state();
        state.throttles.retain(|(user, reason), throttle| {
            if now.saturating_duration_since(throttle.logged_at) < LOG_INTERVAL {
                return true;
            }
            let count = std::mem::take(&mut throttle.suppressed_count);
            if count > 0 {
                let (reason, latest) = (reason.name(), &throttle.last_object);
                tracing::warn!(user, reason, count, latest, "refused again");
                throttle.logged_at = now;
            }
            count > 0
        });
    }

    /// Returns the number of denials for `reason` since the node started.
    pub(crate) fn count(&self, reason: Reason) -> u64 {
        self.counts[reason as usize].load(Ordering::Relaxed)
    }

    /// Returns the most recent denials, newest first.
    pub(crate) fn recent(&self, count: usize) -> Vec<AclLogEntry> {
        self.state().entries.iter().take(count).cloned().collect()
    }

    pub(crate) fn clear(&self) {
        self.state().entries.clear();
    }
}

impl State {
    /// Logs a denial, or only counts it if one for this user and reason was logged recently.
    fn log(&mut self, denial: &Denial, user: &str, client: &str, now: Instant) {
        let (reason, object) = (denial.reason, &denial.object);
        if let Some(throttle) = self.throttles.get_mut(&(user.to_owned(), reason)) {
            throttle.suppressed_count += 1;
            throttle.last_object.clone_from(object);
            return;
        }
        let throttle = Throttle { logged_at: now, suppressed_count: 0, last_object: String::new() };
        self.throttles.insert((user.to_owned(), reason), throttle);
        tracing::warn!(user, reason = reason.name(), object, client, "refused");
    }

    /// Adds a denial to `ACL LOG`, merging it with an identical entry.
    fn add_entry(&mut self, denial: Denial, context: &'static str, user: &str, client: String) {
        let now = crate::clock::wall_time().as_millis();
        let is_same =
            |it: &AclLogEntry| it.denial == denial && it.context == context && it.user == user;
        if let Some(index) = self.entries.iter().position(is_same) {
            let old = self.entries.remove(index).expect("the entry is in the log");
            let entry = AclLogEntry { count: old.count + 1, updated_at_ms: now, client, ..old };
            return self.entries.push_front(entry);
        }
        self.entries.truncate(ENTRY_COUNT_MAX - 1);
        self.entries.push_front(AclLogEntry {
            id: self.next_id,
            denial,
            context,
            user: user.to_owned(),
            client,
            count: 1,
            created_at_ms: now,
            updated_at_ms: now,
        });
        self.next_id += 1;
    }
}

#[cfg(test)]
mod tests {
    use gridkv_core::acl::denied::OBJECT_BYTES_MAX;

    use super::*;

    #[test]
    fn refusals_are_counted_and_bounded() {
        let (log, user, now) = (AclLog::default(), User::new("app"), Instant::now());
        let suppressed = |log: &AclLog| {
            let state = log.state();
            state.throttles.values().map(|it| it.suppressed_count).collect::<Vec<_>>()
        };
        for number in 0..1_000 {
            let key = format!("{number}{}", "k".repeat(1_000));
            let denial = Denial::new(Reason::Key, key.as_bytes());
            log.record(denial, "toplevel", Some(&user), String::new(), now);
            log.record(Denial::login(), "toplevel", None, String::new(), now);
        }
        assert_eq!((log.count(Reason::Key), log.count(Reason::Login)), (1_000, 1_000));
        assert_eq!(suppressed(&log), [999, 999], "one line each");
        let latest = log.recent(usize::MAX);
        assert_eq!(latest.len(), ENTRY_COUNT_MAX);
        assert!(latest.iter().all(|it| it.denial.object.len() <= OBJECT_BYTES_MAX + 3));
        assert_eq!(latest.iter().map(|it| it.count).max(), Some(1_000));
        log.tick(now + LOG_INTERVAL / 2);
        assert_eq!(suppressed(&log), [999, 999]);
        log.tick(now + LOG_INTERVAL);
        assert_eq!(suppressed(&log), [0, 0]);
        log.tick(now + 2 * LOG_INTERVAL);
        assert!(suppressed(&log).is_empty());
    }
}
