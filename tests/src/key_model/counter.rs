//! A counter that one or several clients increment.
//!
//! Unlike the writes of a [`Register`](super::Register), an increment with an unknown outcome may
//! take effect at any later time, even after other increments were acknowledged.

use std::collections::BTreeSet;

use gridkv_core::resp::Value;

use super::Consistency;
use crate::cluster::failover::CallOutcome;

/// The increments of a counter, with their outcomes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counter {
    /// Number of increments that were started and not rejected.
    started_count: i64,
    acked_count: i64,
    /// The highest values that the counter is known to have had.
    values: BTreeSet<i64>,
}

impl Counter {
    /// Records an increment before it is sent. Returns the value that its reply must exceed.
    pub(crate) fn begin(&mut self) -> i64 {
        self.started_count += 1;
        self.floor()
    }

    /// Checks the outcome of an increment. `floor` is the value returned by [`Counter::begin`].
    pub(crate) fn finish(&mut self, floor: i64, outcome: &CallOutcome) -> Result<(), String> {
        let max = self.started_count;
        match outcome {
            CallOutcome::Refused(_) => self.started_count -= 1,
            CallOutcome::Unknown(_) => {}
            &CallOutcome::Value(Value::Integer(value))
                if floor < value && value <= max && self.values.insert(value) =>
            {
                self.acked_count += 1;
            }
            CallOutcome::Value(reply) => {
                return Err(format!(
                    "INCR returned {reply:?}, not a new number in ({floor}, {max}]"
                ));
            }
        }
        if self.values.len() > 1_000 {
            self.values.pop_first();
        }
        Ok(())
    }

    /// Checks the reply to a `GET` while no client is incrementing the counter.
    pub(crate) fn check_read(
        &mut self,
        reply: &Value,
        consistency: Consistency,
    ) -> Result<(), String> {
        let value = match reply {
            Value::Null => Some(0),
            Value::Bulk(text) => String::from_utf8_lossy(text).parse().ok(),
            _ => None,
        };
        let range = self.floor()..=self.started_count;
        let Some(value) = value.filter(|value| range.contains(value)) else {
            return Err(format!("GET returned {reply:?}, not a number in {range:?}"));
        };
        if consistency != Consistency::Quorum {
            self.values.insert(value);
        }
        Ok(())
    }

    fn floor(&self) -> i64 {
        self.values.last().map_or(0, |highest| self.acked_count.max(*highest))
    }
}
