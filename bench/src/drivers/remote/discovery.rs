//! Discovers a server's type and version, and a cluster's slot map.

use gridkv_cluster::model::token::SLOT_COUNT;
use gridkv_core::resp::Value;

use super::address::{Address, Endpoint, Protocol};
use super::probe::{Info, Probe};
use crate::drivers::TargetError;
use crate::options::Routing;
use crate::workload::{Operation, Workload};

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
/// Individual members of a cluster may be down. [`Routing::Auto`] routes by core only for a
/// `workload`, because all cores of a node report the same statistics.
pub(super) fn discover(
    url: &str,
    routing: Routing,
    workload: Option<&Workload>,
) -> Result<(Address, Option<String>), TargetError> {
    let address = Address::parse(url)?;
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
    let is_cluster = info.get("cluster_enabled").is_some_and(|it| it == "1");
    let mut routed = || with_slot_map(&address, &mut probe, probed);
    let routed = match address.routing.unwrap_or(routing) {
        // The main port of GridKV serves any key, so routing is optional.
        Routing::Auto if info.contains_key("gridkv_version") => {
            // A numbered database may have a single slot, whatever its keys are.
            let is_possible = address.endpoints.len() == 1
                && address.database == 0
                && workload.is_some_and(is_single_key);
            let routed = if is_possible { routed().ok() } else { None };
            routed.filter(|it| are_cores_of(it, &address.endpoints[0]))
        }
        Routing::Auto if is_cluster => Some(routed()?),
        Routing::Slots => Some(routed()?),
        Routing::Auto | Routing::Plain => None,
    };
    Ok((routed.unwrap_or(address), server_version(&info)))
}

/// Returns true if every request is known to have exactly one key.
fn is_single_key(workload: &Workload) -> bool {
    !workload.mix.contains(Operation::Scan)
        && workload.commands.is_empty()
        && workload.trace.is_none()
}

/// Returns true if `routed` has several primaries, all reachable at the IP address of `node`. A
/// firewall or a container may expose only the main port.
fn are_cores_of(routed: &Address, node: &Endpoint) -> bool {
    let ip = |endpoint: &Endpoint| endpoint.address.as_socket().map(|it| it.ip());
    routed.endpoints.len() > 1
        && routed.endpoints.iter().all(|it| ip(it) == ip(node))
        && (0..routed.endpoints.len()).all(|it| Probe::open(routed, it).is_ok())
}

/// Returns `address` with the primaries and the slot map that its endpoint `probed` reports.
fn with_slot_map(
    address: &Address,
    probe: &mut Probe,
    probed: usize,
) -> Result<Address, TargetError> {
    let refused = |text| TargetError::Refused { target: address.name(), text };
    let slots = probe.call("CLUSTER SLOTS").map_err(|error| refused(error.to_string()))?;
    let (servers, slot_owners) = parse_slot_map(&slots, &address.endpoints[probed].host)
        .ok_or_else(|| refused("CLUSTER SLOTS returned no primary".to_owned()))?;
    let endpoints = servers.into_iter().map(|(host, port)| Endpoint::reported(host, port));
    Ok(Address { endpoints: endpoints.collect::<Result<_, _>>()?, slot_owners, ..address.clone() })
}

fn server_version(info: &Info) -> Option<String> {
    let (version, name) =
        VERSION_FIELDS.iter().find_map(|(field, name)| Some((info.get(*field)?, name)))?;
    let version: String =
        version.chars().filter(char::is_ascii_graphic).take(VERSION_LEN_MAX).collect();
    Some(format!("{name} {version}"))
}

type HostAndPort<'a> = (&'a str, u16);

/// Parses a `CLUSTER SLOTS` reply into the addresses of the primaries and the primary index of each
/// slot. A node without a known host name is assumed to be on `probed_host`. An unassigned slot
/// maps to the first primary, which will reject its requests.
fn parse_slot_map<'a>(
    reply: &'a Value,
    probed_host: &'a str,
) -> Option<(Vec<HostAndPort<'a>>, Vec<u16>)> {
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
        let server = (host, u16::try_from(*port).ok()?);
        let index = servers.iter().position(|it| *it == server).unwrap_or_else(|| {
            servers.push(server);
            servers.len() - 1
        });
        let slots = usize::try_from(*first).ok()?..=usize::try_from(*last).ok()?;
        owners.get_mut(slots)?.fill(u16::try_from(index).ok()?);
    }
    (!servers.is_empty()).then_some((servers, owners))
}
