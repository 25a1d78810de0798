//! Omits from a message the values that its receiver has sent itself (D3).
//!
//! The value of a forwarded command would otherwise cross the network three times for three replicas:
//! to the leader, to the third replica, and back to its origin.

use std::collections::BTreeMap;

use rkyv::{Archive, Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::message::{Argument, Command, Message, Records};
use crate::model::archive::{List, Nested, Packed, Unaligned, packed};
use crate::wire::frame::BODY_BYTES_MAX;

/// A shorter argument is not worth a gap.
const ARGUMENT_BYTES_MIN: usize = 1 << 10;
/// A shorter batch or group is not worth the search.
pub(super) const ABRIDGED_BYTES_MIN: usize = 16 << 10;

/// An argument that is missing from a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Gap {
    /// The number of bytes since the previous gap.
    #[rkyv(with = Unaligned)]
    pub distance: usize,
    /// The index of the command in its group.
    #[rkyv(with = Unaligned)]
    pub command: usize,
    /// The index of the argument. The name of the command has 0.
    #[rkyv(with = Unaligned)]
    pub argument: usize,
}

/// A packed message without some of the arguments of a [`Group`](super::Group).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Abridgment<'a> {
    /// The ID of the group.
    #[rkyv(with = Unaligned)]
    pub group: u64,
    /// The XXH3 hash of the whole message.
    #[rkyv(with = Unaligned)]
    pub checksum: u64,
    /// True for an `Accept`, whose sender waits for a response. A `Piece` is a response itself.
    pub is_request: bool,
    /// The missing arguments, in the order of their positions.
    #[rkyv(with = Nested)]
    pub gaps: List<'a, Gap>,
    /// All other bytes.
    #[rkyv(with = Nested)]
    pub rest: &'a [u8],
}
packed!(Gap, Abridgment<'a>);

impl Abridgment<'_> {
    /// Returns the packed message, unless an argument is unknown or differs, or the result would exceed a frame.
    pub(super) fn expand<'r>(self, find: impl Fn(Gap) -> Option<&'r [u8]>) -> Option<Vec<u8>> {
        let (mut rest, mut pieces) = (self.rest, Vec::new());
        for gap in self.gaps.iter() {
            pieces.extend([rest.split_off(..gap.distance)?, find(gap)?]);
        }
        pieces.push(rest);
        let fits = pieces.iter().map(|it| it.len()).sum::<usize>() <= BODY_BYTES_MAX;
        fits.then(|| pieces.concat()).filter(|whole| xxh3_64(whole) == self.checksum)
    }
}

/// Returns the packed gaps, the rest and the checksum of `message`, if any of its values starts or ends with
/// an argument of the first `count` of these packed `commands`. Takes time linear in the size of both.
pub(super) fn abridge(
    message: &Message<'_>,
    commands: &[u8],
    count: usize,
) -> Option<(Vec<u8>, Vec<u8>, u64)> {
    let mut arguments = BTreeMap::new();
    for (command, it) in List::<Command<'_>>::new(commands).iter().take(count).enumerate() {
        // The origin does not keep the arguments of an API call.
        let Command::Client { is_call: false, args, .. } = it else { continue };
        for (argument, it) in args.iter().enumerate() {
            if let Argument::Bytes(bytes) = it
                && bytes.len() >= ARGUMENT_BYTES_MIN
            {
                arguments.insert((bytes.len(), xxh3_64(bytes)), (bytes, command, argument));
            }
        }
    }
    arguments.first_key_value()?;
    let mut whole = Vec::new();
    message.pack(&mut whole);
    let records = match Message::unpack(&mut &whole[..])? {
        Message::Accept { batch, .. } => batch.records,
        Message::Piece { bytes, .. } => Records::read(bytes)?,
        _ => return None,
    };
    let (mut gaps, mut rest, mut position) = (Vec::new(), Vec::new(), 0);
    for value in records.iter().filter_map(|it| it.value) {
        let Some((&(len, _), _)) = arguments.range(..=(value.len(), u64::MAX)).next_back() else {
            continue;
        };
        // A page has a trailer, and a delta has a header.
        let found = [&value[..len], &value[value.len() - len..]].into_iter().find_map(|part| {
            arguments.get(&(len, xxh3_64(part))).filter(|it| it.0 == part).zip(Some(part))
        });
        if let Some((&(_, command, argument), part)) = found {
            let start = part.as_ptr().addr() - whole.as_ptr().addr();
            Gap { distance: start - position, command, argument }.pack(&mut gaps);
            rest.extend_from_slice(&whole[position..start]);
            position = start + len;
        }
    }
    (position > 0).then(|| {
        rest.extend_from_slice(&whole[position..]);
        (gaps, rest, xxh3_64(&whole))
    })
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
        let (gaps, rest, checksum) = abridge(&message, &commands, 3).unwrap();
        assert!(rest.len() < 2_300, "{}", rest.len());
        let abridgment = Abridgment {
            group: 0,
            checksum,
            is_request: false,
            gaps: List::new(&gaps),
            rest: &rest,
        };
        let find = |gap: Gap| Some(requests[gap.command][gap.argument]);
        let whole = abridgment.expand(find).unwrap();
        assert_eq!(Message::unpack(&mut &whole[..]), Some(message));
        assert_eq!(abridgment.expand(|_| None), None);
        assert_eq!(abridgment.expand(|_| Some(&other)), None);
        assert_eq!(Abridgment { rest: &[], ..abridgment }.expand(find), None);
        let large = vec![0; BODY_BYTES_MAX / 2];
        assert!(abridgment.expand(|_| Some(&large)).is_none());
    }
}
