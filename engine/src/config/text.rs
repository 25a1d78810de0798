//! Parsers and formatters for option values.

use std::fmt;
use std::net::{SocketAddr, ToSocketAddrs};
use std::str::FromStr;
use std::time::Duration;

use bytesize::ByteSize;
use gridkv_cluster::model::endpoint::{Endpoint, ParseError};
use gridkv_storage::directory::is_valid_segment_size;
use gridkv_storage::{Durability, Eviction};

use super::Idle;

/// The reason why an option was not set.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OptionError {
    #[error("unknown option")]
    Unknown,
    /// The value is invalid. The text describes the allowed values.
    #[error("{0}")]
    Invalid(String),
}

pub(super) type ParseResult<T> = Result<T, OptionError>;

pub(super) fn invalid<T>(text: impl Into<String>) -> ParseResult<T> {
    Err(OptionError::Invalid(text.into()))
}

/// Returns `None` if `text` is the keyword, such as `off`, and otherwise parses it.
pub(super) fn keyword_or<T>(
    text: &str,
    keyword: &str,
    parse: impl FnOnce(&str) -> ParseResult<T>,
) -> ParseResult<Option<T>> {
    if text == keyword { Ok(None) } else { parse(text).map(Some) }
}

/// The inverse of [`keyword_or`].
pub(super) fn or_keyword(value: Option<impl fmt::Display>, keyword: &str) -> String {
    value.map_or_else(|| keyword.to_owned(), |value| value.to_string())
}

pub(super) fn address(text: &str) -> ParseResult<Option<SocketAddr>> {
    keyword_or(text, "off", |text| {
        let resolved = text.to_socket_addrs().ok().and_then(|mut resolved| resolved.next());
        resolved.map_or_else(|| invalid("expected an address such as 127.0.0.1:7379, or off"), Ok)
    })
}

/// Parses octal file permissions.
pub(super) fn permissions(text: &str) -> ParseResult<u32> {
    let mode = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o777);
    mode.map_or_else(|| invalid("expected permissions such as 770"), Ok)
}

/// Parses the address of another node without resolving its host name.
pub(super) fn endpoint(text: &str) -> ParseResult<Endpoint> {
    text.parse().or_else(|error: ParseError| invalid(error.to_string()))
}

/// Parses an integer in an inclusive range.
pub(super) fn number<T: FromStr + PartialOrd + fmt::Display>(
    text: &str,
    min: T,
    max: T,
) -> ParseResult<T> {
    match text.parse::<T>() {
        Ok(number) if number >= min && number <= max => Ok(number),
        _ => invalid(format!("expected a whole number from {min} to {max}")),
    }
}

/// Parses a size in bytes, such as `64MiB`, in an inclusive range.
pub(super) fn size<T: TryFrom<u64>>(text: &str, min: u64, max: u64) -> ParseResult<T> {
    if let Ok(size) = text.parse::<ByteSize>()
        && (min..=max).contains(&size.as_u64())
        && let Ok(bytes) = T::try_from(size.as_u64())
    {
        return Ok(bytes);
    }
    let min = ByteSize::b(min).display().iec();
    invalid(format!("expected a size such as 64MiB or 4GiB, at least {min}"))
}

/// Formats a size with a unit if that is exact, and otherwise as a number of bytes.
pub(super) fn format_size(bytes: u64) -> String {
    let rounded = ByteSize::b(bytes).display().iec().to_string().replace(' ', "");
    if rounded.parse() == Ok(ByteSize::b(bytes)) { rounded } else { bytes.to_string() }
}

pub(super) fn duration(text: &str) -> ParseResult<Duration> {
    match humantime::parse_duration(text) {
        Ok(duration) => Ok(duration),
        Err(_) if text == "0" => Ok(Duration::ZERO),
        Err(_) => invalid("expected a duration such as 50us, 100ms, 5s or 2m"),
    }
}

pub(super) fn positive_duration(text: &str) -> ParseResult<Duration> {
    match duration(text)? {
        Duration::ZERO => invalid("expected a duration above zero"),
        time => Ok(time),
    }
}

pub(super) fn format_duration(duration: Duration) -> String {
    humantime::format_duration(duration).to_string()
}

pub(super) fn boolean(text: &str) -> ParseResult<bool> {
    one_of(text, &[("true", true), ("false", false)])
}

/// Returns the value whose name is `text`.
pub(super) fn one_of<T: Copy>(text: &str, choices: &[(&str, T)]) -> ParseResult<T> {
    match choices.iter().find(|(word, _)| *word == text) {
        Some((_, value)) => Ok(*value),
        None => {
            let choices = choices.iter().map(|(word, _)| *word).collect::<Vec<_>>().join(" or ");
            invalid(format!("expected {choices}"))
        }
    }
}

/// The inverse of [`one_of`].
pub(super) fn name_of<T: PartialEq>(value: T, choices: &[(&str, T)]) -> Option<String> {
    choices.iter().find(|(_, choice)| *choice == value).map(|(name, _)| (*name).to_owned())
}

/// Parses an eviction policy, with or without Redis's `allkeys-` prefix.
pub(super) fn eviction(text: &str) -> ParseResult<Eviction> {
    let short = Eviction::NAMED.map(|(name, policy)| (name.trim_start_matches("allkeys-"), policy));
    one_of(text, &Eviction::NAMED).or_else(|_| one_of(text, &short))
}

pub(super) fn idle(text: &str) -> ParseResult<Idle> {
    match text.split_once(':') {
        Some(("spin", time)) => duration(time).map(Idle::Spin),
        Some(("batch", time)) => duration(time).map(Idle::Batch),
        None if text == "auto" => Ok(Idle::Auto),
        None if text == "park" => Ok(Idle::Park),
        None if text == "poll" => Ok(Idle::Poll),
        _ => invalid("expected auto, park, batch:TIME, spin:TIME (such as spin:50us) or poll"),
    }
}

pub(super) fn durability(text: &str) -> ParseResult<Durability> {
    let usage = "expected commit, interval:TIME (such as interval:100ms) or none";
    match text.split_once(':') {
        Some(("interval", time)) => match duration(time)? {
            Duration::ZERO => invalid(usage),
            time => Ok(Durability::Interval(time)),
        },
        None if text == "commit" => Ok(Durability::Commit),
        None if text == "none" => Ok(Durability::None),
        _ => invalid(usage),
    }
}

const SEGMENT_BYTES_MIN: u32 = 1 << 20;

pub(super) fn segment(text: &str) -> ParseResult<u32> {
    let parsed = text.parse::<ByteSize>().ok().and_then(|size| u32::try_from(size.as_u64()).ok());
    parsed
        .filter(|bytes| *bytes >= SEGMENT_BYTES_MIN && is_valid_segment_size(*bytes as usize))
        .map_or_else(|| invalid("expected 1MiB, 2MiB, 4MiB, 8MiB, 16MiB, 32MiB or 64MiB"), Ok)
}

pub(super) fn cpu_list(text: &str) -> ParseResult<Vec<usize>> {
    let mut cpus = Vec::new();
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let (Ok(first), Ok(last)) = (first.trim().parse::<usize>(), last.trim().parse::<usize>())
        else {
            return invalid("expected a list of CPU numbers such as 0,2-3");
        };
        if first > last || last >= 65_536 {
            return invalid("CPU ranges must be ascending and below 65536");
        }
        cpus.extend(first..=last);
    }
    let mut distinct = cpus.clone();
    distinct.sort_unstable();
    distinct.dedup();
    if distinct.len() == cpus.len() { Ok(cpus) } else { invalid("a CPU is listed twice") }
}

pub(super) fn join(items: impl Iterator<Item = impl fmt::Display>) -> String {
    items.map(|item| item.to_string()).collect::<Vec<_>>().join(",")
}

/// Returns true for an environment variable with which Kubernetes announces a Service.
pub(super) fn is_service_link(name: &str, value: &str) -> bool {
    let words: Vec<&str> = name.split('_').collect();
    (0..words.len()).any(|start| match words[start..] {
        ["SERVICE", "HOST"] | ["SERVICE", "PORT", ..] | ["PORT", _, "TCP" | "UDP" | "SCTP", ..] => {
            true
        }
        // A plain number is a mistaken attempt to set the node's port.
        ["PORT"] => value.contains("://"),
        _ => false,
    })
}
