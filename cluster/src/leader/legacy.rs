//! Reads the heads that release 0.3.0 has stored.
//!
//! ```text
//!   | fixed fields 67 | length 4 | ballots | length 4 | receipts | length 4 | records |
//! ```

use rkyv::{Archive, Deserialize};

use super::changes::StoredHead;
use super::message::{Ballot, HeadState, LeaderBatch, Records, Term};
use crate::model::Timestamp;
use crate::model::archive::{self, List, Packed, Unaligned};

#[derive(Archive, Deserialize)]
struct OldBallot(Term, #[rkyv(with = Unaligned)] u64);

impl From<OldBallot> for Ballot {
    fn from(OldBallot(term, sequence): OldBallot) -> Self {
        Self { term, sequence, shared: 0 }
    }
}

#[derive(Archive, Deserialize)]
struct FixedFields {
    promised: Term,
    accepted: OldBallot,
    is_open: bool,
    id: OldBallot,
    time: Timestamp,
}

/// Converts a head to a [`StoredHead`]. It needs no receipts, because an upgrade stops all nodes.
pub(super) fn upgrade(head: &[u8]) -> Option<Vec<u8>> {
    let (fixed, mut rest) = head.split_at_checked(size_of::<ArchivedFixedFields>())?;
    let FixedFields { promised, accepted, is_open, id, time } = archive::read(fixed)?;
    let (ballots, _receipts) = (<&[u8]>::unpack(&mut rest)?, <&[u8]>::unpack(&mut rest)?);
    let (mut history, mut stored) = (Vec::new(), Vec::new());
    for ballot in ballots.chunks(size_of::<ArchivedOldBallot>()) {
        Ballot::from(archive::read::<OldBallot>(ballot)?).pack(&mut history);
    }
    let (history, records) = (List::new(&history), Records::unpack(&mut rest)?);
    let (id, accepted) = (id.into(), accepted.into());
    let batch = LeaderBatch { id, time, history, receipts: List::EMPTY, parts: None, records };
    let state = HeadState { promised, accepted, is_open, batch };
    StoredHead { state, are_deltas: rest, attached: None }.write(&mut stored);
    Some(stored)
}
