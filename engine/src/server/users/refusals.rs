//! Records denied requests and failed authentications: the most recent entries, counters, and
//! rate-limited logging.
//!
//! The first refusal for a given user and reason is logged immediately. Further ones within a
//! second are counted and then logged as one line, so that a client cannot flood the log.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use gridkv_core::acl::User;
use gridkv_core::acl::denied::{Denied, Reason};

const REFUSAL_COUNT_MAX: usize = 128;

/// Minimum interval between log lines for the same user and reason.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Placeholder for the name of a nonexistent user. The real name is not recorded because it may be
/// a mistyped password.
const UNKNOWN_USER: &str = "(unknown)";

/// An entry of `ACL LOG`. Repeated refusals are counted in the existing entry.
#[derive(Clone, Debug)]
pub(crate) struct Refusal {
    pub(crate) id: u64,
    pub(crate) denied: Denied,
    /// `toplevel`, `multi` for a queued request, or `admin` for a request on the admin port.
    pub(crate) context: &'static str,
    pub(crate) user: String,
    pub(crate) client: String,
    pub(crate) count: u64,
    pub(crate) at_millis: u64,
    pub(crate) last_millis: u64,
}

/// The refusals for one user and reason since they were last logged.
#[derive(Debug)]
struct Unlogged {
    logged_at: Instant,
    count: u64,
    latest: String,
}

#[derive(Debug, Default)]
struct RefusalLog {
    entries: VecDeque<Refusal>,
    next_id: u64,
    /// Keyed by user and reason. An entry is removed after a second without a refusal.
    unlogged: BTreeMap<(String, Reason), Unlogged>,
}

#[derive(Debug, Default)]
pub(crate) struct Refusals {
    state: Mutex<RefusalLog>,
    /// Indexed by position in [`Reason::ALL`].
    counts: [AtomicU64; Reason::ALL.len()],
}

impl Refusals {
    fn state(&self) -> MutexGuard<'_, RefusalLog> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records and counts a refusal. `user` is `None` if the user does not exist.
    pub(crate) fn note(
        &self,
        denied: Denied,
        context: &'static str,
        user: Option<&User>,
        client: String,
        now: Instant,
    ) {
        self.counts[denied.reason as usize].fetch_add(1, Ordering::Relaxed);
        let user = user.map_or(UNKNOWN_USER, |user| &user.name);
        let mut state = self.state();
        state.log(&denied, user, &client, now);
        state.add_entry(denied, context, user, client);
    }

    /// Logs the suppressed refusals whose interval has elapsed. Called on every tick.
    pub(crate) fn tick(&self, now: Instant) {
        let mut state = self.state();
        state.unlogged.retain(|(user, reason), unlogged| {
            if now.saturating_duration_since(unlogged.logged_at) < LOG_INTERVAL {
                return true;
            }
            let count = std::mem::take(&mut unlogged.count);
            if count > 0 {
                let (reason, latest) = (reason.name(), &unlogged.latest);
                tracing::warn!(user, reason, count, latest, "refused again");
                unlogged.logged_at = now;
            }
            count > 0
        });
    }

    /// Returns the number of refusals for `reason` since the node started.
    pub(crate) fn count(&self, reason: Reason) -> u64 {
        self.counts[reason as usize].load(Ordering::Relaxed)
    }

    /// Returns the most recent refusals, newest first.
    pub(crate) fn latest(&self, count: usize) -> Vec<Refusal> {
        self.state().entries.iter().take(count).cloned().collect()
    }

    pub(crate) fn clear(&self) {
        self.state().entries.clear();
    }
}

impl RefusalLog {
    /// Logs a refusal, or only counts it if one for this user and reason was logged recently.
    fn log(&mut self, denied: &Denied, user: &str, client: &str, now: Instant) {
        let (reason, object) = (denied.reason, &denied.object);
        if let Some(unlogged) = self.unlogged.get_mut(&(user.to_owned(), reason)) {
            unlogged.count += 1;
            unlogged.latest.clone_from(object);
            return;
        }
        let unlogged = Unlogged { logged_at: now, count: 0, latest: String::new() };
        self.unlogged.insert((user.to_owned(), reason), unlogged);
        tracing::warn!(user, reason = reason.name(), object, client, "refused");
    }

    /// Adds a refusal to `ACL LOG`, merging it with an identical entry.
    fn add_entry(&mut self, denied: Denied, context: &'static str, user: &str, client: String) {
        let now = crate::runtime::clock::wall_time().as_millis();
        let is_same =
            |it: &Refusal| it.denied == denied && it.context == context && it.user.as_str() == user;
        if let Some(index) = self.entries.iter().position(is_same) {
            let old = self.entries.remove(index).expect("the entry is in the log");
            let entry = Refusal { count: old.count + 1, last_millis: now, client, ..old };
            return self.entries.push_front(entry);
        }
        self.entries.truncate(REFUSAL_COUNT_MAX - 1);
        self.entries.push_front(Refusal {
            id: self.next_id,
            denied,
            context,
            user: user.to_owned(),
            client,
            count: 1,
            at_millis: now,
            last_millis: now,
        });
        self.next_id += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use gridkv_core::acl::denied::OBJECT_BYTES_MAX;

    #[test]
    fn refusals_are_counted_and_bounded() {
        let (refusals, user, now) = (Refusals::default(), User::new("app"), Instant::now());
        let unlogged = |refusals: &Refusals| {
            let state = refusals.state();
            state.unlogged.values().map(|it| it.count).collect::<Vec<_>>()
        };
        for number in 0..1_000 {
            let key = format!("{number}{}", "k".repeat(1_000));
            let denied = Denied::new(Reason::Key, key.as_bytes());
            refusals.note(denied, "toplevel", Some(&user), String::new(), now);
            refusals.note(Denied::login(), "toplevel", None, String::new(), now);
        }
        assert_eq!((refusals.count(Reason::Key), refusals.count(Reason::Login)), (1_000, 1_000));
        assert_eq!(unlogged(&refusals), [999, 999], "one line each");
        let latest = refusals.latest(usize::MAX);
        assert_eq!(latest.len(), REFUSAL_COUNT_MAX);
        assert!(latest.iter().all(|it| it.denied.object.len() <= OBJECT_BYTES_MAX + 3));
        assert_eq!(latest.iter().map(|it| it.count).max(), Some(1_000));
        refusals.tick(now + LOG_INTERVAL / 2);
        assert_eq!(unlogged(&refusals), [999, 999]);
        refusals.tick(now + LOG_INTERVAL);
        assert_eq!(unlogged(&refusals), [0, 0]);
        refusals.tick(now + 2 * LOG_INTERVAL);
        assert!(unlogged(&refusals).is_empty());
    }
}
