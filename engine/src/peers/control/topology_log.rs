//! Human-readable descriptions of the changes between two topologies. Intermediate migration steps
//! and housekeeping are omitted.

use gridkv_cluster::topology::{Member, Topology};

/// Returns one sentence for each change from `before` to `after`.
pub(super) fn describe_changes(before: Option<&Topology>, after: &Topology) -> Vec<String> {
    let Some(before) = before else {
        let names: Vec<&str> = after.members.iter().map(|member| member.name.as_str()).collect();
        let (names, factor) = (names.join(", "), after.replica_count);
        return vec![format!("cluster members: {names}; replication factor: {factor}")];
    };
    let mut changes: Vec<String> = Vec::new();
    for member in &after.members {
        let name = &member.name;
        match before.member(member.id()) {
            None if member.zone.is_empty() => changes.push(format!("{name} joins the cluster")),
            None => changes.push(format!("{name} joins the cluster in zone {}", member.zone)),
            Some(previous) if previous.store != member.store => {
                changes.push(format!("{name} has a new store and is recovering its data"));
            }
            Some(_) => {}
        }
    }
    let is_removed = |member: &&Member| after.member(member.id()).is_none();
    let removed = before.members.iter().filter(is_removed);
    changes.extend(removed.map(|member| format!("{} is no longer a member", member.name)));
    let was_added_to = |list: fn(&Topology) -> &[u16], member: &Member| {
        list(after).contains(&member.node) && !list(before).contains(&member.node)
    };
    for member in &after.members {
        if was_added_to(|it| &it.leaving, member) {
            changes.push(format!("{} will leave once its data has migrated", member.name));
        }
        if was_added_to(|it| &it.gone, member) {
            changes.push(format!("{} is being removed; re-replicating its data", member.name));
        }
        if before.leaving.contains(&member.node) && !after.leaving.contains(&member.node) {
            changes.push(format!("{} remains a member", member.name));
        }
    }
    if before.replica_count != after.replica_count {
        let (new_factor, old_factor) = (after.replica_count, before.replica_count);
        changes.push(format!("replication factor changed from {old_factor} to {new_factor}"));
    }
    if before.flushes.all() < after.flushes.all() {
        changes.push("all keys were removed".to_owned());
    }
    for (database, cutoff) in after.flushes.databases().iter() {
        if cutoff > before.flushes.databases().of(database).timestamp {
            changes.push(format!("all keys of database {} were removed", database.number()));
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use gridkv_cluster::topology::Change;

    use super::*;

    fn member(number: u16) -> Member {
        let address = std::net::SocketAddr::from(([10, 0, 0, 1], 7_000 + number));
        Member {
            id: u64::from(number),
            node: 0,
            key: [0; 32],
            client_endpoint: None,
            name: format!("n{number}"),
            address,
            zone: String::new(),
            weight: 16,
            ring_seed: u64::from(number),
            shard_count: 1,
            store: 1,
            version: gridkv_cluster::wire::VERSION,
        }
    }

    #[test]
    fn only_significant_changes_are_described() {
        let mut topology = Topology::bootstrap(1, [0; 16], 3, member(1));
        let first = describe_changes(None, &topology);
        assert_eq!(first, ["cluster members: n1; replication factor: 3"]);
        let mut apply = |change: &Change| {
            let after = topology.apply(change).unwrap().unwrap();
            let lines = describe_changes(Some(&topology), &after);
            topology = after;
            lines
        };
        let zoned = Member { zone: "b".to_owned(), ..member(2) };
        assert_eq!(apply(&Change::Join(zoned)), ["n2 joins the cluster in zone b"]);
        assert_eq!(apply(&Change::Join(member(3))), ["n3 joins the cluster"]);
        let rejoined = Member { store: 9, node: 3, ..member(3) };
        let lines = apply(&Change::Join(rejoined));
        assert_eq!(lines, ["n3 has a new store and is recovering its data"]);
        assert_eq!(apply(&Change::Recovered { id: 3, store: 9 }), [""; 0]);
        assert_eq!(
            apply(&Change::SetReplicas { count: 2, acks_min: None }),
            ["replication factor changed from 3 to 2"]
        );
        assert_eq!(apply(&Change::Flush { timestamp: 77, node: 1 }), ["all keys were removed"]);
        let flush = Change::FlushDatabase { timestamp: 80, database: 2 };
        assert_eq!(apply(&flush), ["all keys of database 2 were removed"]);
    }
}
