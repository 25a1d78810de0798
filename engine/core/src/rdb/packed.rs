//! Decodes listpacks and ziplists, in which Redis stores small collections, and encodes listpacks.
//! Integers are decoded to decimal strings.
//!
//! Based on the format descriptions in `listpack.md` and `ziplist.c` of Redis. The headers only
//! repeat lengths that follow from the elements, so they are skipped.

const END: u8 = 0xff;

/// A packed format. The discriminant is its header length in bytes.
#[derive(Clone, Copy)]
pub(super) enum PackedFormat {
    Listpack = 6,
    Ziplist = 10,
}

impl PackedFormat {
    /// Decodes up to `count_max` elements. Returns `None` if the bytes are malformed.
    pub(super) fn decode(self, bytes: &[u8], count_max: usize) -> Option<Vec<Vec<u8>>> {
        let (mut rest, mut elements) = (bytes.get(self as usize..)?, Vec::new());
        while rest != [END] && elements.len() < count_max {
            crate::coroutine::checkpoint();
            elements.push(match self {
                Self::Listpack => listpack_element(&mut rest)?,
                Self::Ziplist => ziplist_element(&mut rest)?,
            });
        }
        Some(elements)
    }
}

/// Builds a listpack.
#[derive(Default)]
pub(super) struct Listpack {
    body: Vec<u8>,
    count: u16,
}

impl Listpack {
    /// Appends integers, which a reader interprets as signed.
    pub(super) fn numbers(&mut self, numbers: &[u64]) {
        for number in numbers {
            match number {
                0..0x80 => self.push(&[*number as u8], &[]),
                _ => self.push(&[0xf4], &number.to_le_bytes()),
            }
        }
    }

    pub(super) fn string(&mut self, bytes: &[u8]) {
        let [a, b, c, d] = (bytes.len() as u32).to_le_bytes();
        match bytes.len() {
            0..0x40 => self.push(&[0x80 | a], bytes),
            0x40..0x1000 => self.push(&[0xe0 | b, a], bytes),
            _ => self.push(&[0xf0, a, b, c, d], bytes),
        }
    }

    fn push(&mut self, tag: &[u8], data: &[u8]) {
        self.body.extend(tag.iter().chain(data));
        let len = tag.len() + data.len();
        let top = len.ilog2() / 7;
        let group = |at: u32| (len >> (7 * at)) as u8 & 0x7f | if at == top { 0 } else { 0x80 };
        self.body.extend((0..=top).rev().map(group));
        // The highest count means "unknown".
        self.count = self.count.saturating_add(1);
    }

    pub(super) fn finish(self) -> Vec<u8> {
        let len = (PackedFormat::Listpack as usize + self.body.len() + 1) as u32;
        [&len.to_le_bytes()[..], &self.count.to_le_bytes(), &self.body, &[END]].concat()
    }
}

fn take<'a>(rest: &mut &'a [u8], len: usize) -> Option<&'a [u8]> {
    rest.split_off(..len)
}

fn byte(rest: &mut &[u8]) -> Option<u8> {
    rest.split_off_first().copied()
}

/// Reads a signed little-endian integer of `len` bytes.
pub(super) fn integer(rest: &mut &[u8], len: usize) -> Option<Vec<u8>> {
    let mut bytes = [0; 8];
    bytes[8 - len..].copy_from_slice(take(rest, len)?);
    Some(digits(i64::from_le_bytes(bytes) >> (8 * (8 - len))))
}

fn digits(number: impl itoa::Integer) -> Vec<u8> {
    itoa::Buffer::new().format(number).into()
}

fn string(rest: &mut &[u8], len: impl FnOnce(&mut &[u8]) -> Option<u32>) -> Option<Vec<u8>> {
    let len = len(rest)?;
    Some(take(rest, len as usize)?.to_vec())
}

/// Reads one element. Its tag selects, in this order: a 7-bit integer, a string with a 6-bit
/// length, a 13-bit integer, a string with a 12-bit or 32-bit length, or a wider integer.
fn listpack_element(rest: &mut &[u8]) -> Option<Vec<u8>> {
    let initial_len = rest.len();
    let element = match byte(rest)? {
        tag @ 0..0x80 => digits(tag),
        tag @ 0x80..0xc0 => string(rest, |_| Some((tag & 0x3f).into()))?,
        tag @ 0xc0..0xe0 => digits(i16::from_be_bytes([tag, byte(rest)?]) << 3 >> 3),
        tag @ 0xe0..0xf0 => {
            string(rest, |rest| Some(u16::from_be_bytes([tag & 0xf, byte(rest)?]).into()))?
        }
        0xf0 => string(rest, |rest| Some(u32::from_le_bytes(take(rest, 4)?.try_into().ok()?)))?,
        tag @ 0xf1..=0xf4 => integer(rest, [2, 3, 4, 8][usize::from(tag - 0xf1)])?,
        _ => return None,
    };
    // The element's length follows in 7-bit groups. If all its bits are ones, some writers prepend
    // a group of zeros.
    let group_count = (initial_len - rest.len()).ilog2() as usize / 7 + 1;
    let has_zero_group = *rest.first()? == 0;
    take(rest, group_count + usize::from(has_zero_group))?;
    Some(element)
}

/// Reads one element. Its tag selects, in this order: a string with a 6-bit, 14-bit or 32-bit
/// length, an integer of a fixed width, or an immediate integer from 0 to 12.
fn ziplist_element(rest: &mut &[u8]) -> Option<Vec<u8>> {
    // Skip the length of the previous element.
    if byte(rest)? == 0xfe {
        take(rest, 4)?;
    }
    match byte(rest)? {
        tag @ 0..0x40 => string(rest, |_| Some(tag.into())),
        tag @ 0x40..0x80 => {
            string(rest, |rest| Some(u16::from_be_bytes([tag & 0x3f, byte(rest)?]).into()))
        }
        0x80 => string(rest, |rest| Some(u32::from_be_bytes(take(rest, 4)?.try_into().ok()?))),
        0xc0 => integer(rest, 2),
        0xd0 => integer(rest, 4),
        0xe0 => integer(rest, 8),
        0xf0 => integer(rest, 3),
        0xfe => integer(rest, 1),
        tag @ 0xf1..=0xfd => Some(digits(tag - 0xf1)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn decoded(format: PackedFormat, elements: &[u8]) -> String {
        let bytes = [&vec![0; format as usize], elements, &[END]].concat();
        String::from_utf8(format.decode(&bytes, 99).unwrap().join(&b' ')).unwrap()
    }

    #[test]
    fn integers_of_each_width_become_digits() {
        let listpack = b"\x81a\x02\x7f\x01\xde\xd4\x02\xf1\x00\x80\x03\xf2\xff\xff\x7f\x04\xf3\xff\xff\xff\xff\x05\xe0\x01b\x03";
        assert_eq!(decoded(PackedFormat::Listpack, listpack), "a 127 -300 -32768 8388607 -1 b");
        let ziplist =
            b"\x00\x01a\x03\xfd\x02\xfe\x80\xfe\0\0\0\0\xc0\xd4\xfe\x08\xf0\0\0\x80\x05\x40\x01b";
        assert_eq!(decoded(PackedFormat::Ziplist, ziplist), "a 12 -128 -300 -8388608 b");
    }

    #[test]
    fn length_of_all_ones_has_two_forms() {
        for back_len in [&[0x7f, 0xff][..], &[0, 0xff, 0xff]] {
            let len = 16_378_u32.to_le_bytes();
            let listpack = [&[0xf0][..], &len, &[b'x'; 16_378], back_len, b"\x05\x01"].concat();
            assert!(decoded(PackedFormat::Listpack, &listpack).ends_with("x 5"));
        }
    }

    proptest! {
        #[test]
        fn reader_ends_on_any_bytes(bytes: Vec<u8>) {
            for packing in [PackedFormat::Listpack, PackedFormat::Ziplist] {
                prop_assert!(packing.decode(&bytes, 99).is_none_or(|it| it.len() <= bytes.len()));
            }
        }
    }
}
