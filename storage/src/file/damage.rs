//! Reports of corruption in a WAL.

use std::fmt;

use super::format::SegmentId;
use crate::lineage::Lineage;

/// A corrupt region of a WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// Name of the file.
    pub file: String,
    /// Number of the segment, if it is known.
    pub segment: Option<u32>,
    /// Offset in the file, in bytes.
    pub offset: u64,
    /// Length in bytes; 0 if unknown.
    pub bytes: u64,
    /// The damaged part.
    pub part: DamagedPart,
}

impl Damage {
    pub(super) fn new(
        file: String,
        segment: Option<SegmentId>,
        offset: usize,
        bytes: usize,
        part: DamagedPart,
    ) -> Self {
        let segment = segment.map(|id| id.0);
        Self { file, segment, offset: offset as u64, bytes: bytes as u64, part }
    }

    /// Returns true if records may have been lost without any other trace.
    pub(super) fn loses_records(&self) -> bool {
        !matches!(
            self.part,
            DamagedPart::Toc
                | DamagedPart::OneHeader
                | DamagedPart::ListedHeaders
                | DamagedPart::KnownRecords
        )
    }
}

/// The part of a segment that is corrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DamagedPart {
    /// Records, which are lost.
    Records,
    /// The table of contents, which can be rebuilt from the records.
    Toc,
    /// A table of contents that has a valid checksum but does not match the records.
    MismatchedToc,
    /// One copy of the header. The other copy is used.
    OneHeader,
    /// Both copies of the header, so the file is ignored.
    BothHeaders,
    /// The segment number, which another file also has. This file is ignored.
    DuplicateSegment,
    /// Both copies of the header of a sealed segment. The ledger identifies the segment.
    ListedHeaders,
    /// The whole segment: its file is missing, or holds something else.
    Segment,
    /// The end of the file, which was truncated or overwritten.
    Tail,
    /// The ledger, without which the loss of other files cannot be ruled out.
    Ledger,
    /// Records whose loss an earlier recovery has reported.
    KnownRecords,
    /// Records whose loss an earlier recovery has reported, and that nobody has accepted.
    UnacceptedLoss,
    /// The whole file, which belongs to another shard. It is ignored.
    ForeignFile,
    /// Unknown records, with a description of the evidence.
    UnknownRecords(&'static str),
}

impl fmt::Display for DamagedPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Records => "records",
            Self::Toc => "the table of contents of the segment",
            Self::MismatchedToc => {
                "the table of contents, which does not match the segment's records"
            }
            Self::OneHeader => "one of the two headers of the segment",
            Self::BothHeaders | Self::ListedHeaders => "the header of the segment",
            Self::DuplicateSegment => "the segment number, which another file also has",
            Self::Segment => "the whole segment, which is missing",
            Self::Tail => "the end of the segment, which is missing",
            Self::Ledger => "the list of segments, which is missing or unreadable",
            Self::KnownRecords => "records whose loss has been reported before",
            Self::UnacceptedLoss => "records that an earlier start found missing",
            Self::ForeignFile => Lineage::FOREIGN,
            Self::UnknownRecords(evidence) => evidence,
        })
    }
}
