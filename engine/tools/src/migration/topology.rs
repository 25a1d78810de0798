//! Finds the primaries of a Redis Cluster, and notices when their slots change.

use std::time::Duration;

use gridkv_core::resp::Value;

use crate::cli::connection::{
    Address, Connection, Failure, PATIENCE, host_of, info_field, text_of,
};

/// Inclusive ranges of slots, ascending and not adjacent. Empty for a server that is not in a cluster.
pub(super) type Slots = Vec<(u16, u16)>;

/// The error after slots have moved.
pub(super) const RESHARDED: &str = "the source is moving slots between its primaries; run the \
                                    same command again when it has finished";

/// How long a server may take to answer if there are others. A frozen one still accepts connections.
const SEED_PATIENCE: Duration = Duration::from_secs(5);

/// A server with a share of the keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Primary {
    pub(super) endpoint: String,
    pub(super) slots: Slots,
}

pub(super) fn contains(slots: &Slots, slot: u16) -> bool {
    slots.is_empty() || slots.iter().any(|(first, last)| (*first..=*last).contains(&slot))
}

/// Returns the primaries of the Redis Cluster that `address` belongs to, ordered by slot, or else
/// only that server.
pub(super) fn discover(address: &Address) -> Result<Vec<Primary>, Failure> {
    let mut connection = Connection::open(address)?;
    if info_field(&connection.info("cluster")?, "cluster_enabled") == Some("1") {
        return primaries(&mut connection);
    }
    Ok(vec![Primary { endpoint: address.endpoint.clone(), slots: Slots::new() }])
}

/// Returns the endpoint of the primary that has exactly `slots`, as the server of `connection` sees
/// it. Fails if there is none, or if that server is migrating a slot.
pub(super) fn owner(connection: &mut Connection, slots: &Slots) -> Result<String, Failure> {
    if slots.is_empty() {
        return Ok(connection.endpoint.clone());
    }
    let owner = primaries(connection)?.into_iter().find(|it| it.slots == *slots);
    owner.map(|it| it.endpoint).ok_or_else(|| Failure::Fatal(RESHARDED.to_owned()))
}

/// Connects to the current primary of `slots`, asking each of `seeds` in turn.
pub(super) fn connect(seeds: &[Address], slots: &Slots) -> Result<Connection, Failure> {
    let through = |seed: &Address| {
        let patience = if seeds.len() > 1 { SEED_PATIENCE } else { PATIENCE };
        let mut connection = Connection::open_responsive(seed, patience)?;
        let endpoint = owner(&mut connection, slots)?;
        if endpoint != seed.endpoint {
            connection = Connection::open(&seed.at(&endpoint))?;
            owner(&mut connection, slots)?;
        }
        Ok(connection)
    };
    seeds[1..].iter().fold(through(&seeds[0]), |result, seed| match result {
        Err(Failure::Broken(_)) => through(seed),
        result => result,
    })
}

fn primaries(connection: &mut Connection) -> Result<Vec<Primary>, Failure> {
    let nodes: Value = connection.require(&[b"CLUSTER", b"NODES"])?;
    parse(&text_of(&nodes), host_of(&connection.endpoint)).map_err(Failure::Fatal)
}

/// Parses lines of the form `id ip:port@bus[,hostname] flags primary 4*(field) slots...`.
fn parse(nodes: &str, own_host: &str) -> Result<Vec<Primary>, String> {
    let malformed = || "the reply to CLUSTER NODES is malformed".to_owned();
    let mut primaries = Vec::new();
    for line in nodes.lines() {
        let fields: Vec<&str> = line.split(' ').collect();
        let [_, address, _, _, _, _, _, _, ranges @ ..] = &fields[..] else {
            return Err(malformed());
        };
        if ranges.iter().any(|it| it.starts_with('[')) {
            return Err(RESHARDED.to_owned());
        }
        let mut slots = Slots::new();
        for range in ranges {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            slots.push(first.parse().ok().zip(last.parse().ok()).ok_or_else(malformed)?);
        }
        let (socket, rest) = address.split_once('@').unwrap_or((address, ""));
        let (ip, port) = socket.rsplit_once(':').ok_or_else(malformed)?;
        let endpoint = match rest.split(',').nth(1).filter(|it| !it.is_empty()).unwrap_or(ip) {
            "" => format!("{own_host}:{port}"),
            host if host.contains(':') => format!("[{host}]:{port}"),
            host => format!("{host}:{port}"),
        };
        primaries.extend((!slots.is_empty()).then_some(Primary { endpoint, slots }));
    }
    primaries.sort_by_key(|it| it.slots[0]);
    let ranges = primaries.iter().flat_map(|it| &it.slots);
    if ranges.map(|(first, last)| u32::from(last.saturating_sub(*first)) + 1).sum::<u32>() > 1 << 14
    {
        return Err(malformed());
    }
    if primaries.is_empty() {
        Err("the source cluster has no slots".to_owned())
    } else {
        Ok(primaries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn primaries_are_parsed() {
        let nodes = "a :1@2 myself,master - 0 0 1 connected 9-20 30\n\
                     b ::1:3@4, master - 0 0 2 connected 0-8\n\
                     c 192.0.2.1:5@6,name master - 0 0 3 connected 21-29\n\
                     d 192.0.2.2:7@8 slave a 0 0 1 connected\n";
        let primaries = parse(nodes, "own").unwrap();
        assert!(primaries.iter().map(|it| &it.endpoint).eq(["[::1]:3", "own:1", "name:5"]));
        assert_eq!(primaries[1].slots, [(9, 20), (30, 30)]);
        assert_eq!(parse(&nodes.replace("30", "30 [30->-b]"), ""), Err(RESHARDED.to_owned()));
        assert!(parse("a b", "").is_err() && parse("", "").is_err());
    }
}
