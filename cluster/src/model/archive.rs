//! Serializes messages with rkyv, and reads them in the buffer in which they have arrived.
//!
//! ```text
//!   archive   | byte strings and lists, in the order of the fields | root |
//!   list      | length 4 | archive | length 4 | archive | ...
//! ```
//!
//! A message derives `Archive`, `Serialize` and `Deserialize`. Its root has the numbers and the
//! lengths of the byte strings, and rkyv validates it. Deserializing copies the numbers, and borrows
//! all else from the buffer.
//!
//! Like a [mutation], a root has no pointers and no alignment. Archives can
//! therefore be concatenated, nested and stored in any buffer. rkyv's own `unaligned` feature would
//! also change the format of the values that an embedding program has stored.

use std::fmt;
use std::marker::PhantomData;

use rkyv::api::low::LowValidator;
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::{self, Failure, Fallible, Panic, ResultExt, Strategy};
use rkyv::rend::unaligned::{u16_ule, u32_ule, u64_ule};
use rkyv::ser::Positional;
use rkyv::util::AlignedVec;
use rkyv::with::{ArchiveWith, DeserializeWith, SerializeWith};
use rkyv::{Archive, Deserialize, Place, Serialize};

use super::mutation::{self, Mutation};
use super::time::WallTime;
use super::token::{Slot, Token};
use super::{MemberId, NodeId, Timestamp, Version};

const LENGTH_BYTES: usize = size_of::<u32>();

/// A value with an archive. A value that was read may borrow from it.
pub trait Packed<'a>: Sized {
    /// Appends the archive to `out`. Panics if a part of it is 4 GiB or larger.
    fn write(&self, out: &mut Vec<u8>);

    /// Validates a whole archive, in time linear in the number of its values.
    fn read(archive: &'a [u8]) -> Option<Self>;

    /// Appends the value to a list.
    #[inline(always)]
    fn pack(&self, out: &mut Vec<u8>) {
        pack_with(out, |out| self.write(out));
    }

    /// Removes a value from the front of a list. Returns `None` if the bytes are invalid.
    #[inline(always)]
    fn unpack(rest: &mut &'a [u8]) -> Option<Self> {
        let (length, after) = rest.split_first_chunk()?;
        let (archive, after) = after.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        *rest = after;
        Self::read(archive)
    }
}

/// Appends to a list the archive that `write` appends.
#[inline(always)]
pub(crate) fn pack_with(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    out.extend_from_slice(&[0; LENGTH_BYTES]);
    let start = out.len();
    write(out);
    let length = length(out.len() - start).to_le_bytes();
    out[start - LENGTH_BYTES..start].copy_from_slice(&length);
}

/// Returns the size in a list of a `T` whose only byte string has this length.
pub(crate) const fn packed_bytes<T: Archive>(rest_bytes: usize) -> usize {
    LENGTH_BYTES + rest_bytes + size_of::<T::Archived>()
}

/// Starts such a `T` in a list. Its [`Rest`] must follow, and then the archive of the `T` without it.
pub(crate) fn start_packing<T: Archive>(rest_bytes: usize, out: &mut Vec<u8>) {
    out.extend_from_slice(&length(packed_bytes::<T>(rest_bytes) - LENGTH_BYTES).to_le_bytes());
}

#[inline(always)]
fn length(bytes: usize) -> u32 {
    bytes.try_into().expect("a length fits u32")
}

/// Replaces the contents of `buffer` with a list of `values`.
pub fn pack_all<'a, T: Packed<'a>>(buffer: &mut Vec<u8>, values: impl IntoIterator<Item = T>) {
    buffer.clear();
    values.into_iter().for_each(|value| value.pack(buffer));
}

/// The serializer.
pub type Writer = Strategy<Vec<u8>, Panic>;

/// The deserializer. It has the bytes before the root that no field has taken yet.
#[derive(Debug)]
pub struct Reader<'a>(&'a [u8]);

impl Fallible for Reader<'_> {
    type Error = Failure;
}

impl<'a> Reader<'a> {
    /// Takes the next byte string.
    #[inline(always)]
    pub(crate) fn take(&mut self, bytes: usize) -> Result<&'a [u8], Failure> {
        self.0.split_off(..bytes).ok_or(Failure)
    }
}

#[inline(always)]
pub(crate) fn write<T: Serialize<Writer>>(value: &T, out: &mut Vec<u8>) {
    const { assert!(align_of::<T::Archived>() == 1, "a number lacks `with = Unaligned`") };
    rkyv::api::serialize_using::<_, Panic>(value, out).always_ok();
}

#[inline(always)]
pub(crate) fn read<'a, T: Archive>(archive: &'a [u8]) -> Option<T>
where
    T::Archived: for<'b> CheckBytes<LowValidator<'b, Failure>> + Deserialize<T, Reader<'a>>,
{
    let (strings, root) = archive.split_at(archive.len().checked_sub(size_of::<T::Archived>())?);
    let root = rkyv::api::low::access::<T::Archived, Failure>(root).ok()?;
    let mut reader = Reader(strings);
    root.deserialize(&mut reader).ok().filter(|_| reader.0.is_empty())
}

/// Implements [`Packed`] for rkyv types. A type may have a condition that its values must meet.
macro_rules! packed {
    ($($type:ty $(where $is_valid:expr)?),* $(,)?) => {$(
        impl<'a> $crate::model::archive::Packed<'a> for $type {
            #[inline]
            fn write(&self, out: &mut Vec<u8>) {
                $crate::model::archive::write(self, out);
            }

            #[inline]
            fn read(archive: &'a [u8]) -> Option<Self> {
                $crate::model::archive::read::<Self>(archive)$(.filter($is_valid))?
            }
        }
    )*};
}
pub(crate) use packed;

packed!(NodeId, Token, Version);

impl<'a> Packed<'a> for &'a [u8] {
    #[inline(always)]
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self);
    }

    #[inline(always)]
    fn read(archive: &'a [u8]) -> Option<Self> {
        Some(archive)
    }
}

impl<'a> Packed<'a> for Mutation<'a> {
    #[inline]
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.key);
        out.extend_from_slice(self.value.unwrap_or_default());
        out.extend_from_slice(&mutation::encode_root(self));
    }

    #[inline]
    fn read(archive: &'a [u8]) -> Option<Self> {
        mutation::access(archive).ok()
    }
}

/// Packed values, which are read on iteration. A list that has arrived in a message is valid.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct List<'a, T>(&'a [u8], PhantomData<T>);

impl<'a, T: Packed<'a>> List<'a, T> {
    /// The list without values.
    pub const EMPTY: Self = Self::new(&[]);

    /// Wraps the bytes to which values of `T` were packed.
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self(bytes, PhantomData)
    }

    /// Returns the packed values.
    pub const fn bytes(&self) -> &'a [u8] {
        self.0
    }

    /// Returns true if the list has no values.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the values in order.
    pub fn iter(&self) -> impl Iterator<Item = T> + use<'a, T> {
        let mut rest = self.0;
        std::iter::from_fn(move || T::unpack(&mut rest))
    }
}

impl<'a, T: Packed<'a>> Packed<'a> for List<'a, T> {
    #[inline(always)]
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.0);
    }

    #[inline]
    fn read(archive: &'a [u8]) -> Option<Self> {
        let mut unchecked = archive;
        while !unchecked.is_empty() {
            T::unpack(&mut unchecked)?;
        }
        Some(Self::new(archive))
    }
}

impl<'a, T: Packed<'a> + fmt::Debug> fmt::Debug for List<'a, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

/// Archives a [`Packed`] field before the root, which has its length: a byte string, a list, or
/// what would make every variant of an enum large.
#[derive(Debug)]
pub struct Nested;

impl<T> ArchiveWith<T> for Nested {
    type Archived = u32_ule;
    type Resolver = u32;

    #[inline(always)]
    fn resolve_with(_: &T, length: u32, out: Place<u32_ule>) {
        out.write(length.into());
    }
}

impl<'a, T: Packed<'a>> SerializeWith<T, Writer> for Nested {
    #[inline(always)]
    fn serialize_with(field: &T, out: &mut Writer) -> Result<u32, Panic> {
        let start = out.pos();
        field.write(out);
        Ok(length(out.pos() - start))
    }
}

impl<'a, T: Packed<'a>> DeserializeWith<u32_ule, T, Reader<'a>> for Nested {
    #[inline(always)]
    fn deserialize_with(length: &u32_ule, reader: &mut Reader<'a>) -> Result<T, Failure> {
        T::read(reader.take(length.to_native() as usize)?).ok_or(Failure)
    }
}

/// Like [`Nested`], for the last such field, which needs no length.
#[derive(Debug)]
pub struct Rest;

impl<T> ArchiveWith<T> for Rest {
    type Archived = ();
    type Resolver = ();

    #[inline(always)]
    fn resolve_with(_: &T, (): (), _: Place<()>) {}
}

impl<'a, T: Packed<'a>> SerializeWith<T, Writer> for Rest {
    #[inline(always)]
    fn serialize_with(field: &T, out: &mut Writer) -> Result<(), Panic> {
        field.write(out);
        Ok(())
    }
}

impl<'a, T: Packed<'a>> DeserializeWith<(), T, Reader<'a>> for Rest {
    #[inline(always)]
    fn deserialize_with((): &(), reader: &mut Reader<'a>) -> Result<T, Failure> {
        T::read(std::mem::take(&mut reader.0)).ok_or(Failure)
    }
}

/// Archives an integer without alignment. A `usize` must fit 32 bits.
#[derive(Debug)]
pub struct Unaligned;

macro_rules! unaligned {
    ($($type:ty: $archived:ty, $into:expr;)*) => {$(
        impl ArchiveWith<$type> for Unaligned {
            type Archived = $archived;
            type Resolver = ();

            #[inline(always)]
            fn resolve_with(field: &$type, (): (), out: Place<$archived>) {
                out.write(<$archived>::from_native($into(*field)));
            }
        }

        impl SerializeWith<$type, Writer> for Unaligned {
            #[inline(always)]
            fn serialize_with(_: &$type, _: &mut Writer) -> Result<(), Panic> {
                Ok(())
            }
        }

        impl DeserializeWith<$archived, $type, Reader<'_>> for Unaligned {
            #[inline(always)]
            fn deserialize_with(field: &$archived, _: &mut Reader<'_>) -> Result<$type, Failure> {
                <$type>::try_from(field.to_native()).ok().ok_or(Failure)
            }
        }
    )*};
}

unaligned! {
    u16: u16_ule, u16::from;
    u32: u32_ule, u32::from;
    u64: u64_ule, u64::from;
    usize: u32_ule, length;
}

/// Archives a type as an unaligned integer.
macro_rules! archive_as {
    ($($type:ty: $archived:ty, $into:expr, $from:expr;)*) => {$(
        impl Archive for $type {
            type Archived = $archived;
            type Resolver = ();

            #[inline(always)]
            fn resolve(&self, (): (), out: Place<$archived>) {
                out.write(<$archived>::from_native($into(*self)));
            }
        }

        impl Serialize<Writer> for $type {
            #[inline(always)]
            fn serialize(&self, _: &mut Writer) -> Result<(), Panic> {
                Ok(())
            }
        }

        impl Deserialize<$type, Reader<'_>> for $archived {
            #[inline(always)]
            fn deserialize(&self, _: &mut Reader<'_>) -> Result<$type, Failure> {
                Some(self.to_native()).and_then($from).ok_or(Failure)
            }
        }
    )*};
}

archive_as! {
    NodeId: u16_ule, |it: Self| it.0, |it| Some(NodeId(it));
    MemberId: u64_ule, |it: Self| it.0, |it| Some(MemberId(it));
    Slot: u16_ule, Self::number, Slot::new;
    Token: u64_ule, |it: Self| it.0, |it| Some(Token(it));
    Timestamp: u64_ule, |it: Self| it.0, |it| Some(Timestamp(it));
    WallTime: u64_ule, Self::as_millis, |it| Some(WallTime::from_millis(it));
}

/// Validates and deserializes an archive in rkyv's default format, for a message that its receiver
/// keeps. The body of a frame is read in place. Other bytes are first copied if they are misaligned.
pub fn read_owned<T: Archive>(bytes: &[u8]) -> Option<T>
where
    T::Archived: for<'a> CheckBytes<rkyv::api::high::HighValidator<'a, rancor::Error>>
        + Deserialize<T, rkyv::api::high::HighDeserializer<rancor::Error>>,
{
    if bytes.as_ptr().addr().is_multiple_of(align_of::<u64>()) {
        return rkyv::from_bytes::<T, rancor::Error>(bytes).ok();
    }
    rkyv::from_bytes::<T, rancor::Error>(&aligned(bytes)).ok()
}

/// Copies `bytes` into an aligned buffer.
#[must_use]
pub fn aligned(bytes: &[u8]) -> AlignedVec {
    let mut buffer = AlignedVec::with_capacity(bytes.len());
    buffer.extend_from_slice(bytes);
    buffer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Archive, Serialize, Deserialize)]
    struct Sample<'a> {
        flag: bool,
        slot: Slot,
        #[rkyv(with = Nested)]
        nodes: List<'a, NodeId>,
    }
    packed!(Sample<'a>);

    #[test]
    fn archive_is_read_in_place_if_valid() {
        let archive = [2, 0, 0, 0, 7, 0, 1, 0xff, 0x3f, 6, 0, 0, 0];
        let Sample { flag, slot, nodes } = Sample::read(&archive).unwrap();
        assert_eq!((flag, slot.number(), nodes.iter().next()), (true, 16_383, Some(NodeId(7))));
        assert_eq!(nodes.bytes().as_ptr(), archive.as_ptr());
        for (at, byte, why) in [
            (6, 2, "not a bool"),
            (8, 0x40, "not a slot"),
            (0, 1, "a partial value"),
            (9, 7, "a partial list"),
            (9, 0, "unused bytes"),
        ] {
            let mut damaged = archive;
            damaged[at] = byte;
            assert_eq!(Sample::read(&damaged), None, "{why}");
        }
    }
}
