//! Geospatial commands on individual members. A geospatial index is a sorted set whose scores are
//! [positions](crate::types::geohash).

use super::sets::look_up;
use super::sorted_sets::{AddOptions, add_pairs};
use super::*;
use crate::exec::KeyCall;
use crate::resp::Protocol;
use crate::root::Kind;
use crate::types::Members;
use crate::types::geohash::Position;

pub(super) fn parse_position(longitude: &[u8], latitude: &[u8]) -> Result<Position> {
    let degrees = |arg| parse_score(arg).ok_or(Failure::NotAFloat);
    let (longitude, latitude) = (degrees(longitude)?, degrees(latitude)?);
    let invalid = || error(format!("invalid longitude,latitude pair {longitude:.6},{latitude:.6}"));
    Some(Position { longitude, latitude }).filter(|it| it.is_valid()).ok_or_else(invalid)
}

/// Returns the length of a unit in metres.
pub(super) fn parse_unit(arg: &[u8]) -> Result<f64> {
    match &*keyword(arg) {
        "M" => Ok(1.0),
        "KM" => Ok(1_000.0),
        "FT" => Ok(0.3048),
        "MI" => Ok(1_609.34),
        _ => Err(error("unsupported unit provided. please use M, KM, FT, MI")),
    }
}

/// Writes a string with four decimals, in both protocols.
pub(super) fn write_distance(reply: &mut Reply<'_>, distance: f64) {
    let scaled = (distance * 10_000.0).round_ties_even() as u64;
    reply.bulk(format!("{}.{:04}", scaled / 10_000, scaled % 10_000).as_bytes());
}

/// Writes the position of a score as two doubles with up to 17 decimals.
pub(super) fn write_position(reply: &mut Reply<'_>, score: f64) {
    let Position { longitude, latitude } = Position::from_score(score);
    reply.array(2);
    for degrees in [longitude, latitude] {
        let digits = format!("{degrees:.17}");
        let digits = digits.trim_end_matches('0').trim_end_matches('.').as_bytes();
        match reply.protocol() {
            Protocol::Resp2 => reply.bulk(digits),
            Protocol::Resp3 => reply.buffer().extend([b",", digits, b"\r\n"].concat()),
        }
    }
}

/// `GEOADD key [NX | XX] [CH] longitude latitude member [longitude latitude member ...]`
pub(crate) fn add(call: &mut KeyCall<'_, '_>) -> Result {
    let (mut options, mut args) = (AddOptions::default(), &call.args[2..]);
    while let [option, rest @ ..] = args {
        match &*keyword(option) {
            "NX" => options.only_new = true,
            "XX" => options.only_existing = true,
            "CH" => options.counts_changes = true,
            _ => break,
        }
        args = rest;
    }
    let (triples @ [_, ..], []) = args.as_chunks() else { return Err(Failure::Syntax) };
    ensure(!(options.only_new && options.only_existing), "syntax error")?;
    let pairs = paced(triples).map(|[longitude, latitude, member]| {
        Ok((*member, parse_position(longitude, latitude)?.score()))
    });
    add_pairs(call, &options, &pairs.collect::<Result<Vec<_>>>()?)
}

/// `GEOPOS key [member ...]`
pub(crate) fn positions(call: &mut KeyCall<'_, '_>) -> Result {
    call.reply.array(call.args.len() - 2);
    look_up(call, Kind::SortedSet, |reply, score| match score {
        Some(score) => write_position(reply, score),
        None => reply.null_array(),
    })
}

/// `GEOHASH key [member ...]`
pub(crate) fn geohashes(call: &mut KeyCall<'_, '_>) -> Result {
    call.reply.array(call.args.len() - 2);
    look_up(call, Kind::SortedSet, |reply, score| match score {
        Some(score) => reply.bulk(&Position::from_score(score).geohash()),
        None => reply.null(),
    })
}

/// `GEODIST key member member [M | KM | FT | MI]`
pub(crate) fn distance(call: &mut KeyCall<'_, '_>) -> Result {
    let unit = match call.args[4..] {
        [] => 1.0,
        [unit] => parse_unit(unit)?,
        _ => return Err(Failure::Syntax),
    };
    let scores = Members::read(call.view, call.key, Kind::SortedSet, |members| -> Result<_> {
        Ok(members.score(call.args[2])?.zip(members.score(call.args[3])?))
    })?;
    match scores.map(|(from, to)| Position::from_score(from).distance(Position::from_score(to))) {
        Some(metres) => write_distance(&mut call.reply, metres / unit),
        None => call.reply.null(),
    }
    Ok(())
}
