//! The encodings of the keys and values of tables.

use gridkv_core::commands::embedded::tables::{read_terminated, write_terminated};
use gridkv_core::error::Error;

use crate::api::value::ValueGuard;

/// The alignment of the bytes that [`Codec::decode`] receives.
const ALIGNMENT: usize = 8;

/// The error returned when a key or value cannot be encoded or decoded.
pub type CodecError = Box<dyn std::error::Error + Send + Sync>;

/// A type that a [`Table`](crate::Table) can store. Its methods run on the caller's thread.
///
/// The encodings of integers, `bool`, `String`, byte strings and tuples of those are ordered like their
/// values. With the feature `serde`, `Serde<T>` stores any type that implements serde's traits.
pub trait Codec: Sized {
    /// The length of every encoding in bytes, if all have the same. That makes a tuple shorter.
    const FIXED_BYTES: Option<usize> = None;

    /// Appends the encoding of `self` to `out`. Equal keys must have equal encodings, and an ordered table
    /// sorts its keys by them.
    ///
    /// # Errors
    ///
    /// Returns an error if the value cannot be encoded. Nothing is stored in that case.
    fn encode(&self, out: &mut Vec<u8>) -> Result<(), CodecError>;

    /// Decodes bytes produced by [`Codec::encode`]. The slice is aligned to 8 bytes.
    ///
    /// # Errors
    ///
    /// Returns an error if the bytes are not a valid encoding of this type.
    fn decode(bytes: &[u8]) -> Result<Self, CodecError>;
}

/// An argument that stands for a key or value of the type `T`: a reference to it, or a borrowed form such as
/// `&str` for `String` and `(&str, u64)` for `(String, u64)`. Built-in types can also be passed by value.
#[diagnostic::on_unimplemented(note = "pass a reference to a type that implements `Codec`")]
pub trait Encode<T> {
    /// Appends the encoding of the equal `T` to `out`.
    ///
    /// # Errors
    ///
    /// As [`Codec::encode`].
    fn encode_as(&self, out: &mut Vec<u8>) -> Result<(), CodecError>;
}

impl<T: Codec> Encode<T> for &T {
    #[inline]
    fn encode_as(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
        T::encode(self, out)
    }
}

/// Implements [`Encode`] for types whose bytes are their encoding.
macro_rules! encode_bytes {
    ($([$($generic:tt)*] $form:ty => $type:ty;)+) => {$(
        impl<$($generic)*> Encode<$type> for $form {
            #[inline]
            fn encode_as(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
                out.extend_from_slice(self.as_ref());
                Ok(())
            }
        }
    )+};
}

encode_bytes! {
    [] String => String;
    [] &str => String;
    [] Vec<u8> => Vec<u8>;
    [] &[u8] => Vec<u8>;
    [] &str => Vec<u8>;
    [const N: usize] &[u8; N] => Vec<u8>;
    [const N: usize] [u8; N] => [u8; N];
}

impl Codec for String {
    fn encode(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
        Encode::<Self>::encode_as(self, out)
    }

    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        Ok(std::str::from_utf8(bytes)?.to_owned())
    }
}

impl Codec for Vec<u8> {
    fn encode(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
        Encode::<Self>::encode_as(self, out)
    }

    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        Ok(bytes.to_vec())
    }
}

impl<const N: usize> Codec for [u8; N] {
    const FIXED_BYTES: Option<usize> = Some(N);

    fn encode(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
        Encode::<Self>::encode_as(self, out)
    }

    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        Ok(bytes.try_into()?)
    }
}

/// Empty. A table with this value is a set of keys, such as a secondary index.
impl Codec for () {
    const FIXED_BYTES: Option<usize> = Some(0);

    fn encode(&self, _: &mut Vec<u8>) -> Result<(), CodecError> {
        Ok(())
    }

    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        <[u8; 0]>::decode(bytes).map(drop)
    }
}

impl Codec for bool {
    const FIXED_BYTES: Option<usize> = Some(1);

    fn encode(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
        u8::from(*self).encode(out)
    }

    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        match bytes {
            [0] => Ok(false),
            [1] => Ok(true),
            _ => Err("a boolean is one byte, 0 or 1".into()),
        }
    }
}

macro_rules! integers {
    ($($integer:ty)*) => {$(
        /// Encoded big-endian as the offset from the minimum value, so that byte order matches
        /// numeric order.
        impl Codec for $integer {
            const FIXED_BYTES: Option<usize> = Some(size_of::<Self>());

            #[inline]
            fn encode(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
                out.extend((self ^ Self::MIN).to_be_bytes());
                Ok(())
            }

            #[inline]
            fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
                Ok(Self::from_be_bytes(bytes.try_into()?) ^ Self::MIN)
            }
        }
    )*};
}

integers!(u8 u16 u32 u64 u128 i8 i16 i32 i64 i128);

macro_rules! by_value {
    ($($type:ty)*) => {$(
        impl Encode<Self> for $type {
            #[inline]
            fn encode_as(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
                self.encode(out)
            }
        }
    )*};
}

by_value!(() bool u8 u16 u32 u64 u128 i8 i16 i32 i64 i128);

/// Appends an element of a tuple other than the last, so that its end can be found.
pub(super) fn encode_element<T: Codec>(
    element: &impl Encode<T>,
    out: &mut Vec<u8>,
) -> Result<(), CodecError> {
    let start = out.len();
    element.encode_as(out)?;
    match T::FIXED_BYTES {
        Some(len) if out.len() - start == len => {}
        Some(_) => return Err("an encoding does not have the length `FIXED_BYTES`".into()),
        None => write_terminated(&out.split_off(start), out),
    }
    Ok(())
}

/// The inverse of [`encode_element`]. Removes the element from `bytes`.
fn decode_element<T: Codec>(bytes: &mut &[u8]) -> Result<T, CodecError> {
    const MALFORMED: &str = "a tuple is malformed";
    if let Some(len) = T::FIXED_BYTES {
        return decode_aligned(bytes.split_off(..len).ok_or(MALFORMED)?);
    }
    let element;
    (element, *bytes) = read_terminated(bytes).ok_or(MALFORMED)?;
    decode_aligned(&element)
}

/// Each element is given as its type, the type of its argument, and its index.
macro_rules! tuple {
    ($($type:ident $form:ident $index:tt),+; $last:ident $last_form:ident $last_index:tt) => {
        impl<$($type: Codec,)+ $last: Codec> Codec for ($($type,)+ $last) {
            fn encode(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
                Encode::<Self>::encode_as(&($(&self.$index,)+ &self.$last_index), out)
            }

            fn decode(mut bytes: &[u8]) -> Result<Self, CodecError> {
                Ok(($(decode_element::<$type>(&mut bytes)?,)+ decode_aligned(bytes)?))
            }
        }

        impl<$($type: Codec, $form: Encode<$type>,)+ $last, $last_form: Encode<$last>>
            Encode<($($type,)+ $last)> for ($($form,)+ $last_form)
        {
            fn encode_as(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
                $(encode_element::<$type>(&self.$index, out)?;)+
                self.$last_index.encode_as(out)
            }
        }
    };
}

tuple!(A P 0; B Q 1);
tuple!(A P 0, B Q 1; C R 2);
tuple!(A P 0, B Q 1, C R 2; D S 3);

#[inline]
fn decode_aligned<T: Codec>(bytes: &[u8]) -> Result<T, CodecError> {
    if bytes.as_ptr().addr().is_multiple_of(ALIGNMENT) {
        T::decode(bytes)
    } else {
        T::decode(&ValueGuard::from(bytes))
    }
}

pub(super) fn codec_error(error: CodecError) -> Error {
    Error::Codec(error.to_string().into())
}

/// Returns `prefix`, followed by the encoding of `item`.
#[inline]
pub(crate) fn encode<T>(prefix: &[u8], item: &impl Encode<T>) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::with_capacity(prefix.len() + 32);
    bytes.extend_from_slice(prefix);
    item.encode_as(&mut bytes).map_err(codec_error)?;
    Ok(bytes)
}

#[inline]
pub(crate) fn decode<T: Codec>(bytes: &[u8]) -> Result<T, Error> {
    decode_aligned(bytes).map_err(codec_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tuples_are_ordered_like_their_values() {
        type Key = (String, i16, Vec<u8>, bool);
        let mut rng = fastrand::Rng::with_seed(1);
        let mut key = || -> Key {
            let [text, bytes] =
                [(); 2].map(|()| (0..rng.u8(..3)).map(|_| rng.u8(..3)).collect::<Vec<_>>());
            (String::from_utf8(text).unwrap(), rng.i16(-2..2), bytes, rng.bool())
        };
        for _ in 0..10_000 {
            let (a, b) = (key(), key());
            let borrowed = encode::<Key>(&[], &(a.0.as_str(), a.1, &a.2[..], a.3)).unwrap();
            assert_eq!(borrowed.cmp(&encode::<Key>(&[], &&b).unwrap()), a.cmp(&b));
            assert_eq!(decode(&borrowed), Ok(a));
        }
        assert!(decode::<Key>(b"unterminated").is_err() && decode::<(u64, u8)>(&[0; 7]).is_err());
    }
}
