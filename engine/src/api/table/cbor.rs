//! The codec for types that implement serde's traits.

use super::codec::{Codec, CodecError, Encode};

/// Stores any type that implements serde's traits, as CBOR (RFC 8949). Fields are stored with their names,
/// so old values stay readable if a new field has `#[serde(default)]`.
///
/// A table of `Serde<T>` also accepts a `&T`. Use it for values: its encodings are not ordered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Serde<T>(pub T);

impl<T: serde::Serialize + serde::de::DeserializeOwned> Codec for Serde<T> {
    fn encode(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
        Encode::<Self>::encode_as(&&self.0, out)
    }

    fn decode(mut bytes: &[u8]) -> Result<Self, CodecError> {
        let value = ciborium::from_reader(&mut bytes)?;
        if bytes.is_empty() { Ok(Self(value)) } else { Err("bytes follow the CBOR value".into()) }
    }
}

impl<T: serde::Serialize> Encode<Serde<T>> for &T {
    fn encode_as(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
        Ok(ciborium::into_writer(self, out)?)
    }
}

impl<T: serde::Serialize> Encode<Self> for Serde<T> {
    fn encode_as(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
        Encode::<Self>::encode_as(&&self.0, out)
    }
}

impl<T> std::ops::Deref for Serde<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::table::codec::{decode, encode};

    #[test]
    fn serde_keeps_what_json_would_lose() {
        type Value = std::collections::BTreeMap<(u8, u128), f64>;
        let value = Value::from([((1, u128::MAX), f64::INFINITY)]);
        let mut bytes = encode::<Serde<Value>>(&[], &&value).unwrap();
        assert_eq!(decode(&bytes), Ok(Serde(value)));
        bytes.push(0);
        assert!(decode::<Serde<Value>>(&bytes).is_err());
    }
}
