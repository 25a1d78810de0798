//! Tells a queue from silence (F5). Links and stores serve requests roughly in order, so the answer to
//! an earlier request shows that a later one is moving towards the front. There are only finitely many
//! earlier ones, so a request that is lost or stuck still times out.

use std::collections::VecDeque;
use std::time::Duration;

use crate::quorum::OpId;
use crate::{Instant, NodeId};

/// Of the answers that arrive in order within this time, only the first is kept.
const RESOLUTION: Duration = Duration::from_millis(5);
/// Older answers have long been noticed.
const COUNT_MAX: usize = 256;

/// For each node, the IDs of answered requests with the times of their answers. Both increase.
#[derive(Default)]
pub(in crate::leader::slots) struct Answers(Vec<(NodeId, VecDeque<(OpId, Instant)>)>);

impl Answers {
    /// Records that `node` has served the request `id`. A rejection must not be recorded, because its
    /// request may be repeated indefinitely.
    #[inline]
    pub(in crate::leader::slots) fn record(&mut self, now: Instant, node: NodeId, id: OpId) {
        let index = self.0.iter().position(|it| it.0 == node).unwrap_or_else(|| {
            self.0.push((node, VecDeque::new()));
            self.0.len() - 1
        });
        let answers = &mut self.0[index].1;
        while answers.back().is_some_and(|(last, _)| *last >= id) {
            answers.pop_back();
        }
        if answers.back().is_none_or(|(_, at)| *at + RESOLUTION <= now) {
            if answers.len() == COUNT_MAX {
                answers.pop_front();
            }
            answers.push_back((id, now));
        }
    }

    /// Returns when `node` last served a request below `id`, or [`Instant::ZERO`].
    pub(in crate::leader::slots) fn latest_before(&self, node: NodeId, id: OpId) -> Instant {
        let Some((_, answers)) = self.0.iter().find(|it| it.0 == node) else {
            return Instant::ZERO;
        };
        let count = answers.partition_point(|(answered, _)| *answered < id);
        count.checked_sub(1).map_or(Instant::ZERO, |last| answers[last].1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answer_counts_only_for_later_requests() {
        let (mut answers, node) = (Answers::default(), NodeId(1));
        let at = |step: u32| Instant::ZERO + RESOLUTION * step;
        for (step, id) in [(1, 10), (2, 30), (3, 20), (4, 40)] {
            answers.record(at(step), node, OpId(id));
        }
        answers.record(at(9), NodeId(2), OpId(1));
        let latest = [10, 11, 21, 31, 41].map(|id| answers.latest_before(node, OpId(id)));
        assert_eq!(latest, [0, 1, 3, 3, 4].map(at));
    }
}
