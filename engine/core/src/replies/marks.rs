//! Marks the replies in an output buffer that must wait until a log position is durable.
//!
//! # Invariants
//!
//! - Marks are non-empty, do not overlap, and are in output order.

use std::collections::VecDeque;

use crate::wait::{DurablePoint, HoldState};

/// Consecutive replies that wait for the same hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Mark<H> {
    /// The offset of the first reply. `end` is the offset after the last.
    start: usize,
    end: usize,
    reply_count: usize,
    hold: DurablePoint,
    context: H,
}

pub(super) struct HoldMarks<H> {
    marks: VecDeque<Mark<H>>,
}

impl<H> Default for HoldMarks<H> {
    fn default() -> Self {
        Self { marks: VecDeque::new() }
    }
}

impl<H: Copy + PartialEq> HoldMarks<H> {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.marks.is_empty()
    }

    pub(super) fn first(&self) -> Option<DurablePoint> {
        self.marks.front().map(|mark| mark.hold)
    }

    /// Marks a reply that follows all marked replies.
    #[inline]
    pub(super) fn add(&mut self, start: usize, end: usize, hold: DurablePoint, context: H) {
        assert!(start < end);
        match self.marks.back_mut() {
            Some(last) if last.hold == hold && last.context == context && last.end == start => {
                last.end = end;
                last.reply_count += 1;
            }
            last => {
                assert!(last.is_none_or(|last| last.end <= start));
                self.marks.push_back(Mark { start, end, reply_count: 1, hold, context });
            }
        }
    }

    /// Appends the marks of another output that starts at `offset` in this one.
    pub(super) fn append(&mut self, later: Self, offset: usize) {
        self.marks.extend(later.marks.into_iter().map(|mark| Mark {
            start: mark.start + offset,
            end: mark.end + offset,
            ..mark
        }));
    }

    /// Removes the leading marks whose logs are durable or have failed, and replaces the lost
    /// replies with errors. Returns the number of bytes that may be sent, and rebases the remaining
    /// marks to that offset.
    pub(super) fn release(
        &mut self,
        output: &mut Vec<u8>,
        hold_state: impl Fn(DurablePoint) -> HoldState,
        lost_reply: impl Fn() -> Vec<u8>,
        mut on_released: impl FnMut(H, usize),
    ) -> usize {
        while let Some(mark) = self.marks.front().copied() {
            let hold_state = hold_state(mark.hold);
            if hold_state == HoldState::Waiting {
                break;
            }
            self.marks.pop_front();
            on_released(mark.context, mark.reply_count);
            if hold_state == HoldState::Lost {
                let errors = lost_reply().repeat(mark.reply_count);
                let (old_len, new_len) = (mark.end - mark.start, errors.len());
                output.splice(mark.start..mark.end, errors);
                for later in &mut self.marks {
                    later.start = later.start + new_len - old_len;
                    later.end = later.end + new_len - old_len;
                }
            }
        }
        let sendable_len = self.marks.front().map_or(output.len(), |mark| mark.start);
        for mark in &mut self.marks {
            mark.start -= sendable_len;
            mark.end -= sendable_len;
        }
        sendable_len
    }
}
