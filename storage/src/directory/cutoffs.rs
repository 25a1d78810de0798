//! Serializes [`Cutoffs`] as pairs of a database number and a hexadecimal timestamp, for `#[serde(with)]`.

use gridkv_cluster::Timestamp;
use gridkv_cluster::model::cutoffs::Cutoffs;
use gridkv_cluster::model::token::database::Database;
use serde::de::Error as _;
use serde::{Deserialize as _, Deserializer, Serializer};

use super::manifest::Hex;

/// Writes the databases that have been flushed.
///
/// # Errors
///
/// Those of the serializer.
pub fn serialize<S: Serializer>(cutoffs: &Cutoffs, to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(cutoffs.iter().map(|(database, cutoff)| (database.number(), Hex(cutoff.0))))
}

/// Reads the output of [`serialize`].
///
/// # Errors
///
/// Fails if the input is malformed, or names a database that does not exist.
pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Cutoffs, D::Error> {
    let parse = |(number, Hex(cutoff)): (u8, Hex)| {
        let unknown = || D::Error::custom(format!("there is no database {number}"));
        Ok((Database::new(number).ok_or_else(unknown)?, Timestamp(cutoff)))
    };
    Vec::deserialize(from)?.into_iter().map(parse).collect()
}
