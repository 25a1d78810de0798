//! Discovers a server's type and version, and a cluster's slot map.

use gridkv_cluster::token::SLOT_COUNT;
use gridkv_core::resp::Value;

use super::address::{Address, Endpoint, Protocol};
use super::probe::{Info, Probe};
use crate::drivers::TargetError;

/// The `INFO` fields that identify a server. Redis comes last because the others also report a
/// `redis_version`.
const VERSION_FIELDS: [(&str, &str); 4] = [
    ("gridkv_version", "GridKV"),
    ("valkey_version", "Valkey"),
    ("dragonfly_version", "Dragonfly"),
    ("redis_version", "Redis"),
];

/// Limit on the version text, which is untrusted and appears in reports.
const VERSION_LEN_MAX: usize = 20;

/// Resolves `url` to an address, which lists all primaries if requests are routed by slot. Also
/// returns the server's name and version if it reports them. Fails if no server is reachable.
/// Individual members of a cluster may be down.
pub(super) fn discover(url: &str) -> Result<(Address, Option<String>), TargetError> {
    let mut address = Address::parse(url)?;
    let mut probes: Vec<_> =
        (0..address.endpoints.len()).map(|it| Probe::open(&address, it)).collect();
    // If every probe failed, report the error of the first.
    let probed = probes.iter().position(Result::is_ok).unwrap_or(0);
    let mut probe = probes.swap_remove(probed)?;
    if address.protocol != Protocol::Resp {
        return Ok((address, None));
    }
    // The user may not have permission to run `INFO`.
    let info = probe.info("INFO").unwrap_or_default();
    // Any GridKV node serves any key, so GridKV needs no routing by slot.
    let needs_routing = info.get("cluster_enabled").is_some_and(|it| it == "1")
        && !info.contains_key("gridkv_version");
    if address.slot_routing.unwrap_or(needs_routing) {
        let refused = |text| TargetError::Refused { target: address.name(), text };
        let slots = probe.call("CLUSTER SLOTS").map_err(|error| refused(error.to_string()))?;
        let slot_map = parse_slot_map(&slots, &address.endpoints[probed].host);
        let (servers, owners) =
            slot_map.ok_or_else(|| refused("CLUSTER SLOTS returned no primary".to_owned()))?;
        address.endpoints = servers.iter().map(|it| Endpoint::tcp(it)).collect::<Result<_, _>>()?;
        address.slot_owners = owners;
    }
    Ok((address, server_version(&info)))
}

fn server_version(info: &Info) -> Option<String> {
    let (version, name) =
        VERSION_FIELDS.iter().find_map(|(field, name)| Some((info.get(*field)?, name)))?;
    let version: String =
        version.chars().filter(char::is_ascii_graphic).take(VERSION_LEN_MAX).collect();
    Some(format!("{name} {version}"))
}

/// Parses a `CLUSTER SLOTS` reply into the primaries, as `HOST:PORT`, and the primary index of each
/// slot. A node without a known host name is assumed to be on `probed_host`. An unassigned slot
/// maps to the first primary, which will reject its requests.
fn parse_slot_map(reply: &Value, probed_host: &str) -> Option<(Vec<String>, Vec<u16>)> {
    let Value::Array(ranges) = reply else { return None };
    let (mut servers, mut owners) = (Vec::new(), vec![0; SLOT_COUNT.into()]);
    for range in ranges {
        let Value::Array(range) = range else { return None };
        let [Value::Integer(first), Value::Integer(last), Value::Array(node), ..] = &range[..]
        else {
            return None;
        };
        let [host, Value::Integer(port), ..] = &node[..] else { return None };
        let host = match host {
            Value::Bulk(host) if !matches!(&host[..], b"" | b"?") => str::from_utf8(host).ok()?,
            _ => probed_host,
        };
        let server =
            if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let index = servers.iter().position(|it| *it == server).unwrap_or_else(|| {
            servers.push(server);
            servers.len() - 1
        });
        let slots = usize::try_from(*first).ok()?..=usize::try_from(*last).ok()?;
        owners.get_mut(slots)?.fill(u16::try_from(index).ok()?);
    }
    (!servers.is_empty()).then_some((servers, owners))
}
