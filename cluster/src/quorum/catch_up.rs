//! Catch-up (hinted handoff): tracks the writes that peers have missed and resends them when the
//! peers return.
//!
//! Each core keeps the writes that it has coordinated in its sync log, and records for each peer
//! the first and the last entry that the peer may have missed. Once the peer is reachable, the entries in
//! that range for keys that it stores are resent, one batch at a time so that a returning node is not
//! flooded. Later entries may still be queued on a slow link, which must not carry them twice.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use crate::model::NodeId;
use crate::model::time::Instant;
use crate::probe;

/// Number of entries read from the sync log per batch.
pub(super) const BATCH_LEN_MAX: usize = 128;
/// Delay before catch-up of a peer resumes after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Where a slice of the sync log ended. The fields are those of [`LogSlice`](super::LogSlice).
#[derive(Clone, Copy, Debug)]
pub(super) struct SliceEnd {
    pub(super) next: u64,
    pub(super) lost_count: u64,
    pub(super) is_last: bool,
}

/// The writes that a peer has missed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerLag {
    /// Sequence number of the first sync log entry that the peer may have missed.
    pub first_missed: u64,
    /// Number of entries that were overwritten before they could be sent.
    pub lost_count: u64,
}

/// The catch-up progress of one peer.
#[derive(Clone, Copy, Debug, Default)]
struct PeerCatchUp {
    /// Sequence number at which the next batch starts; `None` if the peer is up to date.
    first_missed: Option<u64>,
    /// The peer has missed no entry from this one on.
    missed_end: u64,
    /// True if some of the entries have not reached the peer, which therefore does not know of them.
    has_undelivered: bool,
    batch: Option<CatchUpBatch>,
    resume_at: Instant,
    lost_count: u64,
}

impl PeerCatchUp {
    const fn needs_batch(&self) -> bool {
        self.first_missed.is_some() && self.batch.is_none()
    }
}

/// A batch of sync log entries that is being read or sent.
#[derive(Clone, Copy, Debug)]
struct CatchUpBatch {
    /// Sequence number of the first entry after the batch.
    next: u64,
    outstanding: usize,
    has_failed: bool,
    /// True if the batch reaches the last missed entry, so that the peer is up to date once it
    /// confirms the batch.
    is_last: bool,
    /// The first entry that the peer has missed since the batch was read.
    missed_since: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct CatchUp {
    peers: BTreeMap<NodeId, PeerCatchUp>,
}

impl CatchUp {
    /// Records that these entries may not have reached a peer.
    pub(super) fn record_miss(&mut self, peer: NodeId, sequences: Range<u64>) {
        self.record_rejection(peer, sequences);
        self.peers.entry(peer).or_default().has_undelivered = true;
    }

    /// Returns true from a [miss](Self::record_miss) until the peer has caught up.
    pub(super) fn has_undelivered(&self, peer: NodeId) -> bool {
        self.peers.get(&peer).is_some_and(|it| it.has_undelivered)
    }

    /// Records that a peer lacks these entries.
    pub(super) fn record_rejection(&mut self, peer: NodeId, sequences: Range<u64>) {
        let (progress, sequence) = (self.peers.entry(peer).or_default(), sequences.start);
        progress.missed_end = progress.missed_end.max(sequences.end);
        probe!(progress.batch.is_some(), "mark during an excerpt");
        let first = match &mut progress.batch {
            Some(batch) => &mut batch.missed_since,
            None => &mut progress.first_missed,
        };
        *first = Some(first.map_or(sequence, |first| first.min(sequence)));
    }

    /// Returns the entry from which on the peer has missed none.
    pub(super) fn missed_end(&self, peer: NodeId) -> u64 {
        self.peers.get(&peer).map_or(0, |it| it.missed_end)
    }

    /// Drops the state of nodes that are no longer members, unless a batch is still in flight.
    pub(super) fn retain_members(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.peers.retain(|peer, progress| progress.batch.is_some() || is_member(*peer));
    }

    /// Returns the next peer that is due for catch-up, and the entry to start from.
    pub(super) fn next_due(
        &self,
        now: Instant,
        is_reachable: impl Fn(NodeId) -> bool,
    ) -> Option<(NodeId, u64)> {
        self.peers.iter().find_map(|(peer, progress)| {
            let from = progress.first_missed?;
            let is_due = progress.needs_batch() && progress.resume_at <= now && is_reachable(*peer);
            is_due.then_some((*peer, from))
        })
    }

    /// Returns the earliest time at which a peer's catch-up may resume. Catch-up backs off after a
    /// failure.
    pub(super) fn resume_at(&self, is_reachable: impl Fn(NodeId) -> bool) -> Option<Instant> {
        let lagging =
            self.peers.iter().filter(|(peer, it)| it.needs_batch() && is_reachable(**peer));
        lagging.map(|(_, progress)| progress.resume_at).min()
    }

    /// Starts a placeholder batch, so that the peer is not due while the driver reads the log.
    pub(super) fn start_read(&mut self, now: Instant, peer: NodeId, from: u64) {
        self.start_batch(now, peer, SliceEnd { next: from, lost_count: 0, is_last: false }, 1);
    }

    /// Starts a batch from the sync log, of which `outstanding` entries were sent. The batch may
    /// not include entries missed since the read was requested.
    pub(super) fn start_batch(
        &mut self,
        now: Instant,
        peer: NodeId,
        SliceEnd { next, lost_count, is_last }: SliceEnd,
        outstanding: usize,
    ) {
        assert!(outstanding <= BATCH_LEN_MAX);
        let progress = self.peers.get_mut(&peer).expect("the peer is catching up");
        let is_forward = progress.first_missed.is_some_and(|from| from <= next);
        assert!(is_forward, "catch-up only moves forward");
        progress.lost_count += lost_count;
        let missed_since = progress.batch.take().and_then(|previous| previous.missed_since);
        progress.batch =
            Some(CatchUpBatch { next, outstanding, has_failed: false, is_last, missed_since });
        if outstanding == 0 {
            self.finish_batch(now, peer);
        }
    }

    /// Records whether the peer confirmed one entry of its batch.
    pub(super) fn on_reply(&mut self, now: Instant, peer: NodeId, is_confirmed: bool) {
        let Some(PeerCatchUp { batch: Some(batch), .. }) = self.peers.get_mut(&peer) else {
            return;
        };
        assert!(batch.outstanding > 0, "an entry is confirmed once");
        batch.outstanding -= 1;
        batch.has_failed |= !is_confirmed;
        if batch.outstanding == 0 {
            self.finish_batch(now, peer);
        }
    }

    fn finish_batch(&mut self, now: Instant, peer: NodeId) {
        let progress = self.peers.get_mut(&peer).expect("the peer is catching up");
        let batch = progress.batch.take().expect("the peer has a batch");
        assert_eq!(batch.outstanding, 0, "every entry of the batch has a result");
        if batch.has_failed {
            progress.resume_at = now + RETRY_DELAY;
        } else {
            progress.first_missed = (!batch.is_last).then_some(batch.next);
        }
        progress.first_missed = progress.first_missed.into_iter().chain(batch.missed_since).min();
        if progress.first_missed.is_none() {
            (progress.missed_end, progress.has_undelivered) = (0, false);
        }
    }

    /// Returns the peers that may lack an entry before `end`.
    pub(super) fn peers_before(&self, end: u64) -> impl Iterator<Item = NodeId> {
        self.peers.iter().filter_map(move |(peer, progress)| {
            let missed_since = progress.batch.and_then(|batch| batch.missed_since);
            let first = progress.first_missed.into_iter().chain(missed_since).min()?;
            (first < end).then_some(*peer)
        })
    }

    pub(super) fn lags(&self) -> impl Iterator<Item = (NodeId, PeerLag)> {
        self.peers.iter().filter_map(|(peer, progress)| {
            let first_missed = progress.first_missed?;
            Some((*peer, PeerLag { first_missed, lost_count: progress.lost_count }))
        })
    }

    /// Returns the number of entries that were overwritten before every peer had received them.
    pub(super) fn lost_count(&self) -> u64 {
        self.peers.values().map(|progress| progress.lost_count).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(2);
    const OTHER: NodeId = NodeId(3);

    #[test]
    fn write_missed_during_log_read_is_remembered() {
        let (mut catch_up, now) = (CatchUp::default(), Instant::ZERO);
        catch_up.record_miss(PEER, 5..6);
        assert_eq!(catch_up.next_due(now, |_| true), Some((PEER, 5)));
        catch_up.start_read(now, PEER, 5);
        catch_up.record_miss(PEER, 9..10);
        catch_up.start_batch(now, PEER, SliceEnd { next: 8, lost_count: 0, is_last: true }, 3);
        for _ in 0..3 {
            catch_up.on_reply(now, PEER, true);
        }
        assert_eq!(catch_up.next_due(now, |_| true), Some((PEER, 9)));
        let lag = PeerLag { first_missed: 9, lost_count: 0 };
        assert_eq!(catch_up.lags().next(), Some((PEER, lag)));
    }

    fn first_missed(catch_up: &CatchUp, peer: NodeId) -> Option<u64> {
        catch_up.lags().find(|it| it.0 == peer).map(|(_, missed)| missed.first_missed)
    }

    /// Reads a batch for the peer, up to entry 8, and sends `sent` entries of it.
    fn send_batch(catch_up: &mut CatchUp, is_last: bool, sent: usize) {
        let now = Instant::ZERO;
        let (_, from) = catch_up.next_due(now, |_| true).expect("the peer is lagging");
        catch_up.start_read(now, PEER, from);
        catch_up.start_batch(now, PEER, SliceEnd { next: 8, lost_count: 0, is_last }, sent);
    }

    #[test]
    fn catch_up_starts_at_earliest_missed_entry() {
        let mut catch_up = CatchUp::default();
        for sequence in [7, 5, 9] {
            catch_up.record_miss(PEER, sequence..sequence + 1);
        }
        assert_eq!(first_missed(&catch_up, PEER), Some(5));
        send_batch(&mut catch_up, true, 1);
        assert_eq!(catch_up.next_due(Instant::ZERO, |_| true), None, "one batch at a time");
        assert_eq!(catch_up.resume_at(|_| true), None);
        for sequence in [14, 12, 13] {
            catch_up.record_miss(PEER, sequence..sequence + 1);
        }
        catch_up.on_reply(Instant::ZERO, PEER, true);
        assert_eq!(first_missed(&catch_up, PEER), Some(12));
    }

    #[test]
    fn catch_up_sends_batches_until_log_end() {
        let mut catch_up = CatchUp::default();
        catch_up.record_miss(PEER, 5..6);
        send_batch(&mut catch_up, false, 2);
        catch_up.on_reply(Instant::ZERO, PEER, true);
        assert_eq!(first_missed(&catch_up, PEER), Some(5), "one entry is unconfirmed");
        catch_up.on_reply(Instant::ZERO, PEER, true);
        assert_eq!(first_missed(&catch_up, PEER), Some(8));
        // No entry of the next batch is for this peer.
        send_batch(&mut catch_up, true, 0);
        assert_eq!(first_missed(&catch_up, PEER), None);
        assert_eq!(catch_up.next_due(Instant::ZERO, |_| true), None);
        assert_eq!(catch_up.resume_at(|_| true), None);
        catch_up.on_reply(Instant::ZERO, PEER, true);
        catch_up.on_reply(Instant::ZERO, OTHER, true);
        assert_eq!(catch_up.lags().count(), 0, "unexpected replies are ignored");
    }

    #[test]
    fn unconfirmed_batch_is_sent_again() {
        for confirmed in [[true, false], [false, true], [false, false]] {
            let mut catch_up = CatchUp::default();
            catch_up.record_miss(PEER, 5..6);
            send_batch(&mut catch_up, true, 2);
            for is_confirmed in confirmed {
                catch_up.on_reply(Instant::ZERO, PEER, is_confirmed);
            }
            assert_eq!(first_missed(&catch_up, PEER), Some(5));
            let resume_at = Instant::ZERO + RETRY_DELAY;
            assert_eq!(catch_up.resume_at(|_| true), Some(resume_at));
            assert_eq!(catch_up.next_due(Instant::ZERO, |_| true), None);
            assert_eq!(catch_up.next_due(resume_at, |_| true), Some((PEER, 5)));
        }
    }

    /// An unreachable peer catches up when it returns and does not delay other peers.
    #[test]
    fn absent_peer_delays_no_other_catch_up() {
        let mut catch_up = CatchUp::default();
        catch_up.record_miss(PEER, 5..6);
        catch_up.record_miss(OTHER, 6..7);
        assert_eq!(catch_up.next_due(Instant::ZERO, |peer| peer == OTHER), Some((OTHER, 6)));
        assert_eq!(catch_up.next_due(Instant::ZERO, |_| false), None);
        assert_eq!(catch_up.resume_at(|_| false), None, "an unreachable peer needs no timer");
        assert_eq!(catch_up.resume_at(|peer| peer == OTHER), Some(Instant::ZERO));
    }

    #[test]
    fn overwritten_entries_count_for_all_peers() {
        let mut catch_up = CatchUp::default();
        for (peer, lost_count) in [(PEER, 3), (OTHER, 4), (PEER, 10)] {
            catch_up.record_miss(peer, 5..6);
            let end = SliceEnd { next: 9, lost_count, is_last: false };
            catch_up.start_batch(Instant::ZERO, peer, end, 0);
        }
        assert_eq!(catch_up.lost_count(), 17);
        let lags: Vec<_> = catch_up.lags().collect();
        let missed = |lost_count| PeerLag { first_missed: 9, lost_count };
        assert_eq!(lags, [(PEER, missed(13)), (OTHER, missed(4))]);
    }
}
