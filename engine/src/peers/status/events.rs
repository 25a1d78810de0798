//! Notable events of a node. All are logged, and the most recent are kept for the status page, so
//! the two always agree.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use serde::Serialize;

use crate::clock::wall_time;

/// Number of events retained.
const EVENT_COUNT_MAX: usize = 100;

/// An event, with its Unix time in milliseconds.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Event {
    at: u64,
    is_alarming: bool,
    text: String,
}

impl Event {
    #[cfg(test)]
    pub(crate) fn text(&self) -> &str {
        &self.text
    }
}

#[derive(Debug, Default)]
pub(crate) struct EventLog(Mutex<VecDeque<Event>>);

impl EventLog {
    /// Records an informational event: an operator action, an expected change or a recovery.
    pub(crate) fn info(&self, text: String) {
        tracing::info!("{text}");
        self.append(false, text);
    }

    /// Records an event that needs an operator's attention.
    pub(crate) fn warn(&self, text: String) {
        tracing::warn!("{text}");
        self.append(true, text);
    }

    fn append(&self, is_alarming: bool, text: String) {
        let at = wall_time().as_millis();
        let mut events = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        events.push_back(Event { at, is_alarming, text });
        if events.len() > EVENT_COUNT_MAX {
            events.pop_front();
        }
    }

    /// Returns the most recent events, newest first.
    pub(crate) fn recent(&self) -> Vec<Event> {
        let events = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        events.iter().rev().cloned().collect()
    }
}
