//! Omits from a message the bytes that its receiver already has (D3, D4).
//!
//! The value of a forwarded command would otherwise cross the network three times for three replicas:
//! to the leader, to the third replica, and back to its origin. The reply to a pop would be repeated in
//! every batch that keeps its receipt.

use std::collections::BTreeMap;
use std::ops::Range;

use rkyv::{Archive, Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::message::{Argument, Command, Message, Records};
use crate::model::archive::{List, Nested, Packed, Unaligned, packed};
use crate::wire::frame::BODY_BYTES_MAX;

/// Fewer bytes are not worth a gap.
const GAP_BYTES_MIN: usize = 1 << 10;
/// A shorter batch, group or reply is not worth the search.
pub(super) const ABRIDGED_BYTES_MIN: usize = 16 << 10;

/// Where the receiver of a message finds the bytes that were omitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum GapSource {
    /// An argument of its own [`Group`](super::Group).
    Argument {
        /// The index of the command in the group.
        #[rkyv(with = Unaligned)]
        command: usize,
        /// The index of the argument. The name of the command has 0.
        #[rkyv(with = Unaligned)]
        argument: usize,
    },
    /// The results of the [`Receipt`](super::Receipt) that its head has for this origin.
    Receipt(#[rkyv(with = Unaligned)] u64),
}

/// Bytes that are missing from a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Gap {
    /// The number of bytes since the previous gap.
    #[rkyv(with = Unaligned)]
    pub distance: usize,
    /// Where to find them.
    pub source: GapSource,
}

/// A packed message without some bytes that its receiver has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Abridgment<'a> {
    /// The ID of the receiver's group, if a gap refers to an argument.
    #[rkyv(with = Unaligned)]
    pub group: u64,
    /// The XXH3 hash of the whole message.
    #[rkyv(with = Unaligned)]
    pub checksum: u64,
    /// True for an `Accept`, whose sender waits for a response. A `Piece` or `Done` is a response itself.
    pub is_request: bool,
    /// The gaps, in the order of their positions.
    #[rkyv(with = Nested)]
    pub gaps: List<'a, Gap>,
    /// All other bytes.
    #[rkyv(with = Nested)]
    pub rest: &'a [u8],
}
packed!(Gap, Abridgment<'a>);

impl Abridgment<'_> {
    /// Returns the packed message, unless a source is unknown or differs, or the result would exceed a frame.
    pub(super) fn expand<'r>(
        self,
        find: impl Fn(GapSource) -> Option<&'r [u8]>,
    ) -> Option<Vec<u8>> {
        let (mut rest, mut pieces) = (self.rest, Vec::new());
        for gap in self.gaps.iter() {
            pieces.extend([rest.split_off(..gap.distance)?, find(gap.source)?]);
        }
        pieces.push(rest);
        let fits = pieces.iter().map(|it| it.len()).sum::<usize>() <= BODY_BYTES_MAX;
        fits.then(|| pieces.concat()).filter(|whole| xxh3_64(whole) == self.checksum)
    }
}

/// Builds the [`Abridgment`] of a message. Each method takes linear time in the size of its input.
pub(super) struct Abridger<'m, 'a> {
    message: &'m Message<'a>,
    /// The packed message.
    whole: Vec<u8>,
    group: u64,
    /// Disjoint ranges of `whole`.
    gaps: Vec<(Range<usize>, GapSource)>,
}

impl<'m, 'a> Abridger<'m, 'a> {
    pub(super) fn new(message: &'m Message<'a>) -> Self {
        let mut whole = Vec::new();
        message.pack(&mut whole);
        Self { message, whole, group: 0, gaps: Vec::new() }
    }

    /// Omits each argument of the first `count` packed `commands` of `group` with which a value starts or
    /// ends (D3). Returns true if there is one.
    pub(super) fn omit_arguments(&mut self, group: u64, commands: &[u8], count: usize) -> bool {
        let records = match Message::unpack(&mut &self.whole[..]) {
            Some(Message::Accept { batch, .. }) => batch.records,
            Some(Message::Piece { bytes, .. }) => Records::read(bytes).unwrap_or(List::EMPTY),
            _ => List::EMPTY,
        };
        let (arguments, earlier_count) = (long_arguments(commands, count), self.gaps.len());
        for value in records.iter().filter_map(|it| it.value) {
            let Some((&(len, _), _)) = arguments.range(..=(value.len(), u64::MAX)).next_back()
            else {
                continue;
            };
            // A page has a trailer, and a delta has a header.
            let found = [&value[..len], &value[value.len() - len..]].into_iter().find_map(|part| {
                let (argument, source) = arguments.get(&(len, xxh3_64(part)))?;
                (*argument == part).then(|| (range_in(&self.whole, part), *source))
            });
            self.gaps.extend(found);
        }
        self.group = group;
        self.gaps.len() > earlier_count
    }

    /// Omits the long results of the receipts that an `Accept` keeps from the previous batch (D4).
    pub(super) fn omit_kept_results(&mut self) {
        let Some(Message::Accept { batch, .. }) = Message::unpack(&mut &self.whole[..]) else {
            return;
        };
        for receipt in batch.receipts.iter().filter(|it| !it.is_new) {
            let results = receipt.results.bytes();
            if results.len() >= GAP_BYTES_MIN {
                self.gaps
                    .push((range_in(&self.whole, results), GapSource::Receipt(receipt.origin)));
            }
        }
    }

    /// Omits the results of a `Done`, which are also in the receipt for `origin` (D4).
    pub(super) fn omit_results(&mut self, origin: u64) {
        if let Some(Message::Done { results, .. }) = Message::unpack(&mut &self.whole[..]) {
            self.gaps.push((range_in(&self.whole, results.bytes()), GapSource::Receipt(origin)));
        }
    }

    /// Passes the abridged message to `send`, or the original one if nothing was omitted.
    pub(super) fn finish(mut self, send: impl FnOnce(&Message<'_>)) {
        if self.gaps.is_empty() {
            return send(self.message);
        }
        self.gaps.sort_unstable_by_key(|(range, _)| range.start);
        let (mut gaps, mut rest, mut position) = (Vec::new(), Vec::new(), 0);
        for (range, source) in self.gaps {
            Gap { distance: range.start - position, source }.pack(&mut gaps);
            rest.extend_from_slice(&self.whole[position..range.start]);
            position = range.end;
        }
        rest.extend_from_slice(&self.whole[position..]);
        send(&Message::Abridged(Abridgment {
            group: self.group,
            checksum: xxh3_64(&self.whole),
            is_request: self.message.term().is_some(),
            gaps: List::new(&gaps),
            rest: &rest,
        }));
    }
}

/// Returns the long arguments of the first `count` packed `commands`, by their length and hash.
fn long_arguments(commands: &[u8], count: usize) -> BTreeMap<(usize, u64), (&[u8], GapSource)> {
    let mut arguments = BTreeMap::new();
    for (command, it) in List::<Command<'_>>::new(commands).iter().take(count).enumerate() {
        // The origin does not keep the arguments of an API call.
        let Command::Client { is_call: false, args, .. } = it else { continue };
        for (argument, it) in args.iter().enumerate() {
            if let Argument::Bytes(bytes) = it
                && bytes.len() >= GAP_BYTES_MIN
            {
                let source = GapSource::Argument { command, argument };
                arguments.insert((bytes.len(), xxh3_64(bytes)), (bytes, source));
            }
        }
    }
    arguments
}

/// Returns the position of `part`, which must be a slice of `whole`.
fn range_in(whole: &[u8], part: &[u8]) -> Range<usize> {
    let start = part.as_ptr().addr() - whole.as_ptr().addr();
    start..start + part.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leader::CommandPacker;
    use crate::model::archive::pack_all;
    use crate::{Mutation, Version};

    #[test]
    fn d3_origin_restores_its_own_values() {
        let [a, b, other] = [1, 2, 3].map(|byte| vec![byte; 2_000]);
        let requests: [&[&[u8]]; 3] = [&[b"x", &a], &[b"y", b"key", &b], &[b"z", &a]];
        let (mut commands, mut records) = (Vec::new(), Vec::new());
        let mut packer = CommandPacker::new(&mut commands);
        requests.iter().for_each(|args| packer.push_client(false, false, args));
        let (delta, page) = ([b"header", &b[..]].concat(), [&a[..], b"trailer"].concat());
        let values: [&[u8]; 5] = [&delta, &other, &a, b"short", &page];
        pack_all(&mut records, values.map(|it| Mutation::new(b"key", Some(it), Version::ZERO)));
        let message = Message::Piece { transfer: 1, index: 0, bytes: &records, message: &[] };
        let (mut abridger, mut sent) = (Abridger::new(&message), Vec::new());
        assert!(abridger.omit_arguments(0, &commands, 3));
        abridger.finish(|it| it.pack(&mut sent));
        assert!(sent.len() < 2_500, "{}", sent.len());
        let Some(Message::Abridged(abridgment)) = Message::unpack(&mut &sent[..]) else { panic!() };
        let find = |source| match source {
            GapSource::Argument { command, argument } => Some(requests[command][argument]),
            GapSource::Receipt(_) => None,
        };
        let whole = abridgment.expand(find).unwrap();
        assert_eq!(Message::unpack(&mut &whole[..]), Some(message));
        assert_eq!(abridgment.expand(|_| None), None);
        assert_eq!(abridgment.expand(|_| Some(&other)), None);
        assert_eq!(Abridgment { rest: &[], ..abridgment }.expand(find), None);
        let large = vec![0; BODY_BYTES_MAX / 2];
        assert!(abridgment.expand(|_| Some(&large)).is_none());
    }
}
