//! The syntaxes of specific option values, such as durations and the names of enumerations.

use std::path::PathBuf;
use std::time::Duration;

use bytesize::ByteSize;
use gridkv_cluster::model::endpoint::{Endpoint, ParseError};
use gridkv_cluster::model::token::database::DatabaseZero;
use gridkv_core::pubsub::events::EventFlags;
use gridkv_storage::directory::is_valid_segment_size;
use gridkv_storage::disk::SyncMethod;
use gridkv_storage::{Durability, Eviction};

use super::cluster::ClusterSecurity;
use super::syntax::{
    Custom, Number, OneOf, ParseResult, Shared, Syntax as _, format_size, invalid, join, parsed,
};
use super::tls::{CertificateUser, ClientCertificates};
use super::{Cores, Idle, LogFormat, RuntimeKind, ShardCount};

pub(super) const TEXT: Custom<String> = parsed(|text| Ok(text.to_owned()));
pub(super) const PATH: Custom<PathBuf> =
    Custom(|text| Ok(text.into()), |it| it.display().to_string());
pub(super) const DIRECTORY: Custom<PathBuf> = Custom(directory, PATH.1);
pub(super) const PERMISSIONS: Custom<u32> = Custom(permissions, |mode| format!("{mode:03o}"));
pub(super) const ENDPOINT: Custom<Endpoint> = parsed(endpoint);
pub(super) const TIME: Custom<Duration> = Custom(duration, |time| format_duration(*time));
pub(super) const POSITIVE_TIME: Custom<Duration> = Custom(positive_duration, TIME.1);
pub(super) const QUORUM_TIMEOUT: Custom<Duration> = Custom(quorum_timeout, TIME.1);
pub(super) const SEGMENT: Custom<u32> = Custom(segment, |bytes| format_size((*bytes).into()));
pub(super) const EVENTS: Custom<EventFlags> = parsed(|text| text.parse().or_else(invalid));
pub(super) const EVICTION: Custom<Eviction> =
    Custom(eviction, |policy| policy.name().trim_start_matches("allkeys-").to_owned());

pub(super) const BOOLEAN: OneOf<'_, bool> = OneOf(&[("true", true), ("false", false)]);
pub(super) const PLACEMENTS: OneOf<'_, DatabaseZero> =
    OneOf(&[("sharded", DatabaseZero::Sharded), ("single", DatabaseZero::Single)]);
pub(super) const RUNTIMES: OneOf<'_, Option<RuntimeKind>> = OneOf(&[
    ("auto", None),
    ("io_uring", Some(RuntimeKind::IoUring)),
    ("portable", Some(RuntimeKind::Portable)),
]);
pub(super) const LOG_FORMATS: OneOf<'_, LogFormat> =
    OneOf(&[("human", LogFormat::Human), ("json", LogFormat::Json)]);
pub(super) const SYNC_METHODS: OneOf<'_, SyncMethod> =
    OneOf(&[("fdatasync", SyncMethod::Fdatasync), ("dsync", SyncMethod::Dsync)]);
pub(super) const CERTIFICATE_POLICIES: OneOf<'_, ClientCertificates> = OneOf(&[
    ("off", ClientCertificates::Off),
    ("optional", ClientCertificates::Optional),
    ("required", ClientCertificates::Required),
]);
pub(super) const USER_MAPPINGS: OneOf<'_, CertificateUser> = OneOf(&[
    ("off", CertificateUser::Off),
    ("cn", CertificateUser::Common),
    ("uri", CertificateUser::Uri),
]);
pub(super) const SECURITY_MODES: OneOf<'_, ClusterSecurity> = OneOf(&[
    ("auto", ClusterSecurity::Auto),
    ("off", ClusterSecurity::Off),
    ("sign", ClusterSecurity::Sign),
    ("tls", ClusterSecurity::Tls),
]);

pub(super) const IDLE: Custom<Idle> = Custom(idle, |idle| match *idle {
    Idle::Auto => "auto".to_owned(),
    Idle::Park => "park".to_owned(),
    Idle::Spin(time) => format!("spin:{}", format_duration(time)),
    Idle::Batch(time) => format!("batch:{}", format_duration(time)),
    Idle::Poll => "poll".to_owned(),
});

pub(super) const DURABILITY: Custom<Durability> = Custom(durability, |mode| match *mode {
    Durability::Commit => "commit".to_owned(),
    Durability::Interval(time) => format!("interval:{}", format_duration(time)),
    Durability::None => "none".to_owned(),
});

pub(super) const SHARD_COUNT: Custom<ShardCount> = Custom(
    |text| match text {
        "auto" => Ok(ShardCount::Auto),
        "cores" => Ok(ShardCount::PerCore),
        _ => Number(1, 4_096).parse(text).map(ShardCount::Fixed),
    },
    |count| match count {
        ShardCount::Auto => "auto".to_owned(),
        ShardCount::PerCore => "cores".to_owned(),
        ShardCount::Fixed(count) => count.to_string(),
    },
);

// `cores` and `cpus` share one field, so the default of one must not reset the other.
pub(super) const CORE_COUNT: Shared<Cores> = Shared(set_core_count, |cores| match cores {
    Cores::All | Cores::Cpus(_) => "all".to_owned(),
    Cores::Count(count) => count.to_string(),
});

pub(super) const CPUS: Shared<Cores> = Shared(set_cpus, |cores| match cores {
    Cores::Cpus(cpus) => join(cpus.iter()),
    Cores::All | Cores::Count(_) => "any".to_owned(),
});

fn set_core_count(cores: &mut Cores, text: &str) -> ParseResult<()> {
    if text != "all" {
        *cores = Cores::Count(Number(1, 1_024).parse(text)?);
    } else if !matches!(cores, Cores::Cpus(_)) {
        *cores = Cores::All;
    }
    Ok(())
}

fn set_cpus(cores: &mut Cores, text: &str) -> ParseResult<()> {
    if text != "any" {
        *cores = Cores::Cpus(cpu_list(text)?);
    } else if matches!(cores, Cores::Cpus(_)) {
        *cores = Cores::All;
    }
    Ok(())
}

fn directory(text: &str) -> ParseResult<PathBuf> {
    if text.is_empty() { invalid("expected a directory") } else { Ok(text.into()) }
}

/// Parses octal file permissions.
fn permissions(text: &str) -> ParseResult<u32> {
    let mode = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o777);
    mode.map_or_else(|| invalid("expected permissions such as 770"), Ok)
}

/// Parses the address of another node without resolving its host name.
fn endpoint(text: &str) -> ParseResult<Endpoint> {
    text.parse().or_else(|error: ParseError| invalid(error.to_string()))
}

fn duration(text: &str) -> ParseResult<Duration> {
    match humantime::parse_duration(text) {
        Ok(duration) => Ok(duration),
        Err(_) if text == "0" => Ok(Duration::ZERO),
        Err(_) => invalid("expected a duration such as 50us, 100ms, 5s or 2m"),
    }
}

fn positive_duration(text: &str) -> ParseResult<Duration> {
    match duration(text)? {
        Duration::ZERO => invalid("expected a duration above zero"),
        time => Ok(time),
    }
}

fn quorum_timeout(text: &str) -> ParseResult<Duration> {
    match duration(text)? {
        time if time <= gridkv_cluster::quorum::Config::QUORUM_TIMEOUT_MAX => Ok(time),
        _ => invalid("expected at most 5min"),
    }
}

fn format_duration(duration: Duration) -> String {
    humantime::format_duration(duration).to_string()
}

/// Parses an eviction policy, with or without Redis's `allkeys-` prefix.
fn eviction(text: &str) -> ParseResult<Eviction> {
    let short = Eviction::NAMED.map(|(name, policy)| (name.trim_start_matches("allkeys-"), policy));
    OneOf(&Eviction::NAMED).parse(text).or_else(|_| OneOf(&short).parse(text))
}

fn idle(text: &str) -> ParseResult<Idle> {
    match text.split_once(':') {
        Some(("spin", time)) => duration(time).map(Idle::Spin),
        Some(("batch", time)) => duration(time).map(Idle::Batch),
        None if text == "auto" => Ok(Idle::Auto),
        None if text == "park" => Ok(Idle::Park),
        None if text == "poll" => Ok(Idle::Poll),
        _ => invalid("expected auto, park, batch:TIME, spin:TIME (such as spin:50us) or poll"),
    }
}

fn durability(text: &str) -> ParseResult<Durability> {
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

fn segment(text: &str) -> ParseResult<u32> {
    let parsed = text.parse::<ByteSize>().ok().and_then(|size| u32::try_from(size.as_u64()).ok());
    parsed
        .filter(|bytes| *bytes >= SEGMENT_BYTES_MIN && is_valid_segment_size(*bytes as usize))
        .map_or_else(|| invalid("expected 1MiB, 2MiB, 4MiB, 8MiB, 16MiB, 32MiB or 64MiB"), Ok)
}

fn cpu_list(text: &str) -> ParseResult<Vec<usize>> {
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
