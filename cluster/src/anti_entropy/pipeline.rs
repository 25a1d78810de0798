//! Decides when the next request is sent, and for which [pass](super::pass).
//!
//! Comparing a core's sections takes hundreds of short requests. One at a time, they would take so long
//! between distant nodes that tombstones accumulate faster than they are collected. Further requests
//! therefore follow those that a peer is slow to answer, as long as replies are short. Between nearby
//! nodes, and while many records are fetched, one request is outstanding.

use std::rc::Rc;
use std::time::Duration;

use super::pass::{Pass, PassProgress};
use super::{AntiEntropy, AntiEntropyOutput, RETRY_DELAY, Versions};
use crate::model::mutation::Mutation;
use crate::model::time::Instant;
use crate::probe;
use crate::wire::message::{PeerRequest, PeerRequestKind};

/// The maximum number of outstanding requests.
const REQUEST_COUNT_MAX: usize = 32;
/// The expected replies to all outstanding requests have at most this many bytes, unless there is only one.
const REPLY_BYTES_MAX: usize = 128 << 10;
/// The delay of a request that does not wait for the reply to the previous one, and its increase for each key that
/// was scanned for that one. They bound the share of the CPU time that scans take on both nodes.
const SPACING_MIN: Duration = Duration::from_millis(2);
const SPACING_MICROS_PER_KEY: u64 = 3;

/// The limits on the requests of one core.
#[derive(Debug)]
pub(super) struct Pipeline {
    bytes_per_second: Option<u64>,
    /// No request is sent before this time.
    throttled_until: Instant,
    /// No request joins an outstanding one before this time.
    spaced_until: Instant,
    /// The expected length of a reply: that of a long one, which decays with each shorter one.
    reply_bytes: usize,
}

impl Pipeline {
    pub(super) const fn new(bytes_per_second: Option<u64>) -> Self {
        Self {
            bytes_per_second,
            throttled_until: Instant::ZERO,
            spaced_until: Instant::ZERO,
            reply_bytes: REPLY_BYTES_MAX,
        }
    }

    /// Returns to one request at a time, because many records may be missing.
    pub(super) const fn expect_long_replies(&mut self) {
        self.reply_bytes = REPLY_BYTES_MAX;
    }

    /// Accounts for a reply. The rate limit applies only if it has records.
    #[expect(clippy::cast_precision_loss, reason = "an approximate duration is sufficient")]
    pub(super) fn on_reply(
        &mut self,
        now: Instant,
        reply: Option<&Mutation<'_>>,
        has_records: bool,
    ) {
        let bytes = reply.and_then(|it| it.value).map_or(0, <[u8]>::len);
        self.reply_bytes = bytes.max(self.reply_bytes - self.reply_bytes / 4);
        if let Some(rate) = self.bytes_per_second.filter(|_| has_records) {
            let time = Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64);
            self.throttled_until = self.throttled_until.max(now) + time;
        }
    }

    /// Returns when a request may join the outstanding ones, or `None` if one of them must end first.
    fn opens_at(&self, outstanding_count: usize) -> Option<Instant> {
        if outstanding_count == 0 {
            return Some(self.throttled_until);
        }
        let count_max = (REPLY_BYTES_MAX / self.reply_bytes.max(1)).min(REQUEST_COUNT_MAX);
        (outstanding_count < count_max).then(|| self.throttled_until.max(self.spaced_until))
    }
}

impl AntiEntropy {
    /// Returns the time of the next request, or `None` if only another event can lead to one.
    pub(super) fn next_request_at(&self) -> Option<Instant> {
        let opens_at =
            self.pipeline.opens_at(self.passes.iter().map(Pass::outstanding_count).sum())?;
        if self.passes.iter().any(Pass::is_ready) {
            return Some(opens_at);
        }
        // A stream fetches the records of other sections too.
        let may_start = self.passes.iter().all(|it| it.stream.is_none());
        self.next_pass_at.filter(|_| may_start).map(|at| at.max(opens_at))
    }

    /// Finishes the passes that have ended, starts those that are due, and sends their requests.
    pub(super) fn advance_passes(&mut self, now: Instant, versions: &impl Versions) {
        loop {
            let mut states = self.passes.iter_mut().map(|it| it.progress(now)).enumerate();
            if let Some((index, outcome)) = states.find(|it| it.1 != PassProgress::Running) {
                let pass = self.passes.remove(index);
                self.finish_pass(now, &pass, outcome);
            } else if self.next_request_at().is_none_or(|at| at > now) {
                return;
            } else if let Some(index) = self.passes.iter().position(Pass::is_ready) {
                self.send_request(now, index, versions);
            } else if versions.has_backlog() {
                // Merges are never refused, so those of failed passes would pile up.
                self.pipeline.throttled_until = now + RETRY_DELAY;
            } else {
                let count = self.passes.len();
                self.start_pass(now, versions);
                if self.passes.len() == count {
                    return;
                }
            }
        }
    }

    fn send_request(&mut self, now: Instant, index: usize, versions: &impl Versions) {
        probe!(self.passes.len() > 1, "comparisons overlap");
        let pass = &mut self.passes[index];
        self.request_id += 1;
        self.stats.requests += 1;
        self.pipeline.spaced_until = now + SPACING_MIN;
        if let Some(request) = pass.next_stream_request(now, self.request_id) {
            return self.outputs.push_back(request);
        }
        let Ok(query) = pass.next_request(now, self.request_id, versions) else {
            return pass.fail();
        };
        let spacing = Duration::from_micros(pass.scanned_count * SPACING_MICROS_PER_KEY);
        self.pipeline.spaced_until = self.pipeline.spaced_until + spacing;
        let kind =
            if pass.is_fetching_heads { PeerRequestKind::Heads } else { PeerRequestKind::Compare };
        self.outputs.push_back(AntiEntropyOutput::PeerRequest {
            to: pass.peer,
            token: query.range.first,
            request: PeerRequest { id: self.request_id, epoch: pass.epoch, kind },
            query: Rc::new(query.encode()),
        });
    }
}
