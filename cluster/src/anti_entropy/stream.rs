//! Fetches many missing records in the order of a peer's write-ahead log. In token order, each of them would
//! cost the peer a random read.
//!
//! ```text
//!   for each shard of the peer:   survey --> read --> read --> ... --> survey --> nothing worth reading
//! ```
//!
//! A *survey* returns random records with their places in the log. The stream starts where this node begins to
//! lack them: at the start of the log for a new replica, at the outage for one that has returned, and where an
//! interrupted stream has ended. Neither node therefore keeps any state for it. The next survey finds the
//! records that compaction has moved meanwhile.
//!
//! A stream is the first phase of a [pass](super::pass), but covers all sections that may lack records of the
//! peer. It proves nothing: the comparisons that follow fetch whatever it has left out.

use std::rc::Rc;

use super::pass::Pass;
use super::section::Section;
use super::{AntiEntropy, AntiEntropyOutput, Versions};
use crate::model::NodeId;
use crate::model::archive::{List, pack_all};
use crate::model::digest::{Stalled, TokenRange};
use crate::model::mutation::Mutation;
use crate::model::time::Now;
use crate::model::token::ShardRange;
use crate::probe;
use crate::quorum::View;
use crate::wire::VERSION_STREAMS;
use crate::wire::message::{PeerRequest, PeerRequestKind};
use crate::wire::stream::{
    LogCursor, Sample, StreamAction, StreamReply, StreamRequest, Survey, WantedRange, find_range,
};

/// A disk transfers about this many bytes in the time of one random read.
const RANDOM_READ_BYTES: u64 = 32 << 10;
/// A stream may resend this many records that this node has, for each that it lacks.
const RESENT_PER_MISSING: i64 = 3;
/// The log of a shard is read at most this many times in one pass.
const ROUND_COUNT_MAX: u8 = 4;
/// The next request waits while about this many replies have not been merged.
const UNMERGED_REPLY_COUNT: usize = 4;

/// The progress of a stream.
#[derive(Debug)]
pub(super) struct Stream {
    /// The ranges of each remaining shard of the peer. The current one is last.
    shards: Vec<Vec<WantedRange>>,
    action: StreamAction,
    count_min: u64,
    round_count: u8,
    /// The number of records in the last reply.
    last_count: usize,
}

impl Stream {
    /// Returns a stream for ascending sections, of a peer with `shard_count` shards.
    fn new<'s>(
        sections: impl Iterator<Item = &'s Section>,
        shard_count: u16,
        count_min: u64,
    ) -> Self {
        let shard_of =
            |token| ShardRange::new(ShardRange::owner(token, shard_count).0, shard_count);
        let mut ranges = Vec::<WantedRange>::new();
        for &Section { range, epoch, .. } in sections {
            let mut next = Some(range.first);
            while let Some(first) = next.filter(|it| *it <= range.last) {
                let (shard, previous) = (shard_of(first), ranges.last_mut());
                let last = range.last.min(shard.last());
                match previous.filter(|it| it.epoch == epoch && it.last.next() == Some(first)) {
                    Some(previous) if first > shard.first() => previous.last = last,
                    _ => ranges.push(WantedRange { first, last, epoch }),
                }
                next = last.next();
            }
        }
        let by_shard = ranges.chunk_by(|a, b| b.first <= shard_of(a.first).last());
        let (shards, action) =
            (by_shard.map(<[_]>::to_vec).collect(), StreamAction::Survey(count_min));
        Self { shards, action, count_min, round_count: 0, last_count: 0 }
    }

    fn ranges(&self) -> &[WantedRange] {
        self.shards.last().map_or(&[], Vec::as_slice)
    }

    pub(super) const fn is_done(&self) -> bool {
        self.shards.is_empty()
    }

    /// Returns true if a request may be sent although `merge_count` records have yet to be merged.
    pub(super) const fn allows(&self, merge_count: usize) -> bool {
        match self.action {
            StreamAction::Survey(_) => merge_count == 0,
            StreamAction::Read(..) => merge_count <= UNMERGED_REPLY_COUNT * self.last_count,
        }
    }

    /// Returns the next request for `to`. Panics if the stream [is done](Self::is_done).
    pub(super) fn request(&self, to: NodeId, id: u64) -> AntiEntropyOutput {
        let (WantedRange { first: token, epoch, .. }, mut ranges) = (self.ranges()[0], Vec::new());
        pack_all(&mut ranges, self.ranges().iter().copied());
        let query = StreamRequest { action: self.action, ranges: List::new(&ranges) }.encode(token);
        let request = PeerRequest { id, epoch, kind: PeerRequestKind::Stream };
        AntiEntropyOutput::PeerRequest { to, token, request, query: Rc::new(query) }
    }

    fn end_shard(&mut self) {
        self.shards.pop();
        (self.action, self.round_count) = (StreamAction::Survey(self.count_min), 0);
    }

    fn on_survey(
        &mut self,
        survey: Survey,
        samples: &[Sample],
        versions: &impl Versions,
    ) -> Result<(), Stalled> {
        let is_missing = |sample: &Sample| {
            let (token, mut is_missing) = (sample.token, true);
            if find_range(self.ranges(), token).is_none() {
                return Ok(false);
            }
            let mut visit = |_, version| is_missing &= version < sample.version;
            versions.scan_versions(TokenRange { first: token, last: token }, 1, &mut visit)?;
            Ok(is_missing)
        };
        let are_missing = samples.iter().map(is_missing).collect::<Result<Vec<_>, _>>()?;
        match choose_start(survey, samples, &are_missing, self.count_min) {
            Some(start) if start < survey.end => {
                probe!(true, "a replica streams the log of a peer");
                (self.action, self.last_count) = (StreamAction::Read(start, survey.end), 0);
            }
            _ => self.end_shard(),
        }
        Ok(())
    }

    /// Moves on to `next`. Returns false if that is no answer to the last request.
    fn on_records(&mut self, next: LogCursor, count: usize) -> bool {
        let StreamAction::Read(from, end) = self.action else { return false };
        (self.action, self.last_count) = (StreamAction::Read(next, end), count);
        if next >= end {
            (self.action, self.round_count) =
                (StreamAction::Survey(self.count_min), self.round_count + 1);
        }
        if self.round_count == ROUND_COUNT_MAX {
            self.end_shard();
        }
        next > from
    }
}

/// Returns the place from which the rest of a log is worth reading, given which of its samples this node lacks.
fn choose_start(
    survey: Survey,
    samples: &[Sample],
    are_missing: &[bool],
    count_min: u64,
) -> Option<LogCursor> {
    let (mut gain, mut missing_count, mut best) = (0, 0_u64, None);
    for (at, is_missing) in are_missing.iter().enumerate().rev() {
        gain += if *is_missing { RESENT_PER_MISSING } else { -1 };
        missing_count += u64::from(*is_missing);
        best = best.max((gain > 0).then_some((gain, at, missing_count)));
    }
    let (_, first, missing_count) = best?;
    // The missing records may begin right after the previous sample.
    let previous = first.checked_sub(1).map(|at| samples[at]);
    let bytes = survey.bytes.saturating_sub(previous.map_or(0, |it| it.preceding_bytes));
    let count = survey.record_count.saturating_mul(missing_count) / samples.len() as u64;
    (count >= count_min && count.saturating_mul(RANDOM_READ_BYTES) >= bytes)
        .then(|| previous.map(|it| it.cursor).unwrap_or_default())
}

impl Section {
    /// Returns true if it may lack many records of `node`, and no survey has looked for them.
    fn wants_stream(&self, node: NodeId, view: &View, is_recovering: bool) -> bool {
        let has_missed =
            self.peers.iter().find(|it| it.node == node).map(|it| it.has_missed_writes());
        !self.is_surveyed
            && has_missed.is_some_and(|it| it || !self.is_caught_up(view, is_recovering))
    }
}

impl AntiEntropy {
    /// Returns the stream with which a new pass begins, if its section wants one.
    pub(super) fn plan_stream(&self, pass: &Pass, versions: &impl Versions) -> Option<Stream> {
        let (view, count_min) = (self.view.as_ref()?, self.config.stream_count_min?);
        let is_recovering = self.is_recovering();
        let wants_stream = |it: &&Section| it.wants_stream(pass.peer, view, is_recovering);
        let is_wanted = wants_stream(&&self.sections[pass.section_index])
            && view.topology.version >= VERSION_STREAMS
            && !view.is_recovering(pass.peer)
            && !versions.lacks_space();
        let sections = self.sections.iter().filter(wants_stream);
        is_wanted.then(|| Stream::new(sections, pass.shard_count, count_min))
    }

    /// Handles the reply to a request of a stream. A peer sends only the records of slots for which it
    /// is complete, so the [rules](super::horizon) for other peers do not apply.
    pub(super) fn on_stream_reply(
        &mut self,
        now: Now,
        versions: &impl Versions,
        pass: &mut Pass,
        mutation: Option<&Mutation<'_>>,
    ) {
        let Some(mut stream) = pass.stream.take() else { return };
        let (ranges, reply) =
            (stream.ranges().to_vec(), mutation.and_then(|it| StreamReply::decode(it).ok()));
        let is_answered = match reply {
            Some(StreamReply::Survey(survey, samples)) => {
                stream.on_survey(survey, &samples.iter().collect::<Vec<_>>(), versions).is_ok()
            }
            Some(StreamReply::Records(next, records)) => {
                self.pipeline.on_reply(now.at, mutation, true);
                stream.on_records(next, self.merge_streamed(now, pass, &ranges, records))
            }
            None => false,
        };
        if !is_answered {
            // This section does without a stream, and the next one asks again.
            stream.shards.clear();
            stream.end_shard();
        } else if stream.ranges() != ranges {
            self.mark_surveyed(&ranges);
        }
        pass.stream = Some(stream);
    }

    /// Records that the sections which start in these ranges need no further stream. The shards of a peer are
    /// streamed from the last to the first.
    fn mark_surveyed(&mut self, ranges: &[WantedRange]) {
        for section in &mut self.sections {
            section.is_surveyed |= find_range(ranges, section.range.first).is_some();
        }
    }

    /// Merges the wanted ones among `records`, and returns their number.
    fn merge_streamed(
        &mut self,
        now: Now,
        pass: &mut Pass,
        ranges: &[WantedRange],
        records: List<'_, Mutation<'_>>,
    ) -> usize {
        let Some(view) = self.view.clone() else { return 0 };
        let (purged_through, mut count) = (self.purged_through(), 0);
        for (archive, record) in List::<&[u8]>::new(records.bytes()).iter().zip(records.iter()) {
            let token = view.placement.token(record.key);
            let is_dead =
                record.value.is_none() || record.expires_at.is_some_and(|at| at <= now.wall);
            let index = self.sections.partition_point(|it| it.range.last < token);
            // The topology may have changed since the stream began.
            let is_current = |it: &&mut Section| {
                it.range.contains(token)
                    && find_range(ranges, token).is_some_and(|range| range.epoch == it.epoch)
            };
            if let Some(section) = self.sections.get_mut(index).filter(is_current)
                && !(is_dead && record.version <= purged_through)
            {
                section.record_old_value(pass.peer, &record, &view);
                let request = PeerRequest {
                    id: pass.merge_id,
                    epoch: section.epoch,
                    kind: PeerRequestKind::Merge,
                };
                self.merge(request, archive);
                count += 1;
            }
        }
        pass.add_merges(count);
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Version;
    use crate::model::token::Token;

    /// Each character is a sample of 1,000 records, and `x` is a missing one. Returns the start.
    fn start(pattern: &str, record_bytes: u64) -> Option<u64> {
        let sample = |at| Sample {
            token: Token(at),
            version: Version::ZERO,
            cursor: LogCursor(at),
            preceding_bytes: at * 1_000 * record_bytes,
        };
        let count = pattern.len() as u64;
        let survey = Survey {
            record_count: count * 1_000,
            bytes: sample(count).preceding_bytes,
            end: LogCursor(count + 1),
        };
        let are_missing: Vec<_> = pattern.bytes().map(|it| it == b'x').collect();
        choose_start(survey, &(1..=count).map(sample).collect::<Vec<_>>(), &are_missing, 2_000)
            .map(|it| it.0)
    }

    #[test]
    fn stream_starts_where_records_are_missing() {
        assert_eq!(start("xxxxxx..", 300), Some(0), "a new replica");
        assert_eq!(start("x.......xx.x", 300), Some(8), "an interrupted stream, or an outage");
        assert_eq!(start("x....x....x....", 300), None, "most records would be sent again");
        assert_eq!(start("........x", 300), None, "too few");
        assert_eq!(start("xxxxxxxx", 100_000), None, "random reads are as fast");
        assert_eq!(start("", 300), None);
    }
}
