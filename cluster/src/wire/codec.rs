//! A packed encoding for the small messages of [slot leaders](crate::leader), which are sent in
//! bulk and read in place at any alignment.
//!
//! Integers are little-endian. Fields follow each other without padding. An enum starts with a tag
//! byte. Byte strings, lists and records start with their length in bytes, as a `u32`.

use std::fmt;
use std::marker::PhantomData;

use crate::model::mutation::{self, Mutation};
use crate::model::time::WallTime;
use crate::model::token::Slot;
use crate::model::{NodeId, Timestamp, Version};

/// A value with a packed encoding. A decoded value may borrow from its input.
pub trait Packed<'a>: Sized {
    /// Appends the value to `out`. Panics if a part of it is 4 GiB or larger.
    fn pack(&self, out: &mut Vec<u8>);

    /// Removes a value from the front of `rest`. Returns `None` if the bytes are invalid.
    fn unpack(rest: &mut &'a [u8]) -> Option<Self>;
}

/// Implements [`Packed`] for a struct, given its fields, or for an enum, given its tagged variants.
macro_rules! packed {
    (enum $type:ty { $($tag:literal => $name:ident $({ $($field:ident),* })? $(($item:ident))?,)* }) => {
        impl<'a> Packed<'a> for $type {
            #[inline]
            fn pack(&self, out: &mut Vec<u8>) {
                match self {
                    $(Self::$name $({ $($field),* })? $(($item))? => {
                        out.push($tag);
                        $($($field.pack(out);)*)?
                        $($item.pack(out);)?
                    })*
                }
            }

            #[inline]
            fn unpack(rest: &mut &'a [u8]) -> Option<Self> {
                match u8::unpack(rest)? {
                    $($tag => {
                        $($(let $field = Packed::unpack(rest)?;)*)?
                        $(let $item = Packed::unpack(rest)?;)?
                        Some(Self::$name $({ $($field),* })? $(($item))?)
                    })*
                    _ => None,
                }
            }
        }
    };
    ($type:ty { $($field:tt),* }) => {
        impl<'a> Packed<'a> for $type {
            #[inline]
            fn pack(&self, out: &mut Vec<u8>) {
                $(self.$field.pack(out);)*
            }

            #[inline]
            fn unpack(rest: &mut &'a [u8]) -> Option<Self> {
                Some(Self { $($field: Packed::unpack(rest)?),* })
            }
        }
    };
}
pub(crate) use packed;

/// Implements [`Packed`] for a type that converts to and from another one.
macro_rules! packed_as {
    ($($type:ty: $inner:ty, $into:expr, $from:expr;)*) => {$(
        impl Packed<'_> for $type {
            #[inline]
            fn pack(&self, out: &mut Vec<u8>) {
                <$inner>::pack(&$into(*self), out);
            }

            #[inline]
            fn unpack(rest: &mut &[u8]) -> Option<Self> {
                <$inner>::unpack(rest).and_then($from)
            }
        }
    )*};
}

packed_as! {
    u8: [u8; 1], Self::to_le_bytes, |it| Some(Self::from_le_bytes(it));
    u16: [u8; 2], Self::to_le_bytes, |it| Some(Self::from_le_bytes(it));
    u32: [u8; 4], Self::to_le_bytes, |it| Some(Self::from_le_bytes(it));
    u64: [u8; 8], Self::to_le_bytes, |it| Some(Self::from_le_bytes(it));
    usize: u32, |it| u32::try_from(it).expect("a length fits u32"), |it| it.try_into().ok();
    bool: u8, u8::from, |it| (it <= 1).then_some(it == 1);
    Slot: u16, Self::number, Self::new;
    WallTime: u64, Self::as_millis, |it| Some(Self::from_millis(it));
    NodeId: u16, |it: Self| it.0, |it| Some(Self(it));
    Timestamp: u64, |it: Self| it.0, |it| Some(Self(it));
}
packed!(Version { timestamp, node });

impl<const N: usize> Packed<'_> for [u8; N] {
    #[inline]
    fn pack(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self);
    }

    #[inline]
    fn unpack(rest: &mut &[u8]) -> Option<Self> {
        let (bytes, after) = rest.split_first_chunk()?;
        *rest = after;
        Some(*bytes)
    }
}

impl<'a> Packed<'a> for &'a [u8] {
    #[inline]
    fn pack(&self, out: &mut Vec<u8>) {
        self.len().pack(out);
        out.extend_from_slice(self);
    }

    #[inline]
    fn unpack(rest: &mut &'a [u8]) -> Option<Self> {
        let len = usize::unpack(rest)?;
        let (bytes, after) = rest.split_at_checked(len)?;
        *rest = after;
        Some(bytes)
    }
}

impl<'a> Packed<'a> for Mutation<'a> {
    #[inline]
    fn pack(&self, out: &mut Vec<u8>) {
        mutation::encoded_bytes(mutation::payload_bytes(self)).pack(out);
        out.extend_from_slice(self.key);
        out.extend_from_slice(self.value.unwrap_or_default());
        mutation::encode_root(self).pack(out);
    }

    #[inline]
    fn unpack(rest: &mut &'a [u8]) -> Option<Self> {
        mutation::access(Packed::unpack(rest)?).ok()
    }
}

/// A sequence of packed values, which are decoded on iteration. Unpacking a list validates them.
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
        std::iter::from_fn(move || if rest.is_empty() { None } else { T::unpack(&mut rest) })
    }
}

impl<'a, T: Packed<'a>> Packed<'a> for List<'a, T> {
    #[inline]
    fn pack(&self, out: &mut Vec<u8>) {
        self.0.pack(out);
    }

    #[inline]
    fn unpack(rest: &mut &'a [u8]) -> Option<Self> {
        let bytes: &[u8] = Packed::unpack(rest)?;
        let mut unchecked = bytes;
        while !unchecked.is_empty() {
            T::unpack(&mut unchecked)?;
        }
        Some(Self::new(bytes))
    }
}

impl<'a, T: Packed<'a> + fmt::Debug> fmt::Debug for List<'a, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

/// Replaces the contents of `buffer` with the packed `values`.
pub fn pack_all<'a, T: Packed<'a>>(buffer: &mut Vec<u8>, values: impl IntoIterator<Item = T>) {
    buffer.clear();
    values.into_iter().for_each(|value| value.pack(buffer));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_out_of_range_are_rejected() {
        assert_eq!(
            [0, 1, 2].map(|it| bool::unpack(&mut &[it][..])),
            [Some(false), Some(true), None]
        );
        assert_eq!(Slot::unpack(&mut &[0xff, 0x3f][..]), Slot::new(16_383));
        assert_eq!(Slot::unpack(&mut &[0, 0x40][..]), None);
    }

    #[test]
    fn list_is_validated_when_unpacked() {
        let unpack = |mut bytes: &[u8]| {
            Some((List::<u16>::unpack(&mut bytes)?.iter().collect(), bytes.len()))
        };
        assert_eq!(unpack(&[4, 0, 0, 0, 1, 0, 0, 1, 9]), Some((vec![1, 256], 1)));
        assert_eq!(unpack(&[3, 0, 0, 0, 1, 0, 0, 1, 9]), None, "a partial value");
        assert_eq!(unpack(&[6, 0, 0, 0, 1, 0, 0, 1, 9]), None, "a partial list");
    }
}
