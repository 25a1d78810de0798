//! What has happened to a node, in sentences: the log has all of them, and the status page the latest ones, so that both
//! tell the same story.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use serde::Serialize;

use crate::runtime::clock::wall_time;

/// Number of events that are kept.
const KEPT_COUNT: usize = 100;

/// An event, with its time in milliseconds since 1970.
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

/// The latest events.
#[derive(Debug, Default)]
pub(crate) struct Events(Mutex<VecDeque<Event>>);

impl Events {
    /// Tells what was ordered or expected, or has got better.
    pub(crate) fn note(&self, text: String) {
        tracing::info!("{text}");
        self.keep(false, text);
    }

    /// Tells what an operator should look at.
    pub(crate) fn warn(&self, text: String) {
        tracing::warn!("{text}");
        self.keep(true, text);
    }

    fn keep(&self, is_alarming: bool, text: String) {
        let at = wall_time().as_millis();
        let mut events = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        events.push_back(Event { at, is_alarming, text });
        if events.len() > KEPT_COUNT {
            events.pop_front();
        }
    }

    /// The latest events, the last one first.
    pub(crate) fn latest(&self) -> Vec<Event> {
        let events = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        events.iter().rev().cloned().collect()
    }
}
