//! Runs barriers against members whose reports the tests dictate.

use std::sync::Arc;

use super::*;
use crate::topology::placement::Placement;
use crate::topology::tests::topology;

const LOCAL: NodeId = NodeId(1);
const LEADER: NodeId = NodeId(2);
const THIRD: NodeId = NodeId(3);
/// The age of an event that preceded all writes.
const LONG_AGO: u64 = u64::MAX;

struct Members {
    now: Instant,
    view: View,
    reports: BTreeMap<NodeId, BarrierReport>,
    /// The queries of the latest round.
    queries: BTreeMap<NodeId, BarrierQuery>,
}

impl Members {
    fn new(count: u16) -> Self {
        let mut topology = topology(count, 3);
        topology.version = VERSION_BARRIER;
        let placement = Arc::new(Placement::new(&topology));
        let view = View::new(Arc::new(topology), placement, Some(LOCAL));
        let healthy = BarrierReport {
            log_ends: vec![7],
            placement_age_us: LONG_AGO,
            is_serving: true,
            is_settled: true,
            ..BarrierReport::default()
        };
        let reports = view.reachable.iter().map(|node| (*node, healthy.clone())).collect();
        Self {
            now: Instant::ZERO + Duration::from_secs(9),
            view,
            reports,
            queries: BTreeMap::new(),
        }
    }

    fn report(&mut self, node: NodeId) -> &mut BarrierReport {
        self.reports.get_mut(&node).unwrap()
    }

    fn write(&self, slot: Option<Slot>, level: Level) -> ClientWrites {
        let mut writes = ClientWrites::new(self.now);
        writes.record(slot, level, QuorumConfig::default());
        writes
    }

    fn start(&mut self, level: Level, persistence: Persistence) -> Barrier {
        let writes = self.write(Slot::new(5), level);
        self.now = self.now + Duration::from_secs(1);
        Barrier::new(self.now, self.view.clone(), writes, persistence)
    }

    /// Runs one round of queries, and returns the count.
    fn poll(&mut self, barrier: &mut Barrier) -> usize {
        self.now = self.now + barrier.poll_interval(self.now);
        self.queries = barrier.poll_queries(self.now, self.view.clone()).into_iter().collect();
        for (node, query) in &self.queries {
            let report = self.reports.get(node).cloned();
            let report = report.map(|it| BarrierReport { is_synced: query.needs_sync, ..it });
            barrier.on_report(self.now, *node, report);
        }
        barrier.count()
    }

    fn sources(&self, node: NodeId) -> Vec<NodeId> {
        self.queries[&node].merges.iter().map(|merge| NodeId(merge.source)).collect()
    }
}

#[test]
fn replica_counts_once_every_author_confirms_it() {
    let mut members = Members::new(3);
    let mut barrier = members.start(Level::One, Persistence::Accepted);
    members.report(LOCAL).leaders = vec![(LEADER.0, 0)];
    members.report(LOCAL).lagging = vec![LEADER.0];
    members.report(LEADER).lagging = vec![THIRD.0];
    assert_eq!(members.poll(&mut barrier), 1);
    members.report(LOCAL).lagging.clear();
    assert_eq!(members.poll(&mut barrier), 2);
    assert_eq!(members.queries[&LEADER].log_ends, [7], "later writes are not awaited");
    members.report(LEADER).lagging.clear();
    assert_eq!(members.poll(&mut barrier), 3);
    members.report(THIRD).is_serving = false;
    assert_eq!(members.poll(&mut barrier), 2);
}

#[test]
fn acknowledgements_of_unavailable_members_do_not_count() {
    let mut members = Members::new(3);
    let levels = [Level::One, Level::Count(2), Level::Quorum, Level::All];
    let all = levels.map(|level| members.write(None, level));
    assert_eq!(all.each_ref().map(|it| it.acknowledged_count(&members.view)), [1, 2, 2, 2]);
    members.view.reachable.remove(&THIRD);
    assert_eq!(all.each_ref().map(|it| it.acknowledged_count(&members.view)), [0, 1, 1, 1]);
}

#[test]
fn only_replicas_of_written_slots_matter() {
    let mut members = Members::new(5);
    let replicas = members.view.placement.replicas(Slot::new(5).unwrap().first()).to_vec();
    members.view.reachable.retain(|node| *node == LOCAL || replicas.contains(node));
    let mut barrier = members.start(Level::One, Persistence::Accepted);
    assert_eq!(members.poll(&mut barrier), 3);
    let writes = members.write(None, Level::One);
    let mut barrier =
        Barrier::new(members.now, members.view.clone(), writes, Persistence::Accepted);
    assert!(members.poll(&mut barrier) < 3);
}

#[test]
fn replica_syncs_only_after_it_has_the_writes() {
    let mut members = Members::new(3);
    let mut barrier = members.start(Level::Quorum, Persistence::Synced);
    members.report(LOCAL).lagging = vec![THIRD.0];
    assert_eq!([(); 3].map(|()| members.poll(&mut barrier)), [0, 2, 2]);
    members.report(LOCAL).lagging.clear();
    assert_eq!([(); 2].map(|()| members.poll(&mut barrier)), [2, 3]);
}

#[test]
fn dead_leader_requires_merges_from_settled_replicas() {
    let mut members = Members::new(3);
    let mut barrier = members.start(Level::One, Persistence::Accepted);
    members.view.reachable.remove(&LEADER);
    members.report(LOCAL).leaders = vec![(LEADER.0, 500_000)];
    members.report(LOCAL).is_settled = false;
    members.report(THIRD).unmerged = vec![LOCAL.0];
    assert_eq!([(); 2].map(|()| members.poll(&mut barrier)), [0, 1]);
    assert_eq!((members.sources(LOCAL), members.sources(THIRD)), (vec![THIRD], vec![]));
    members.report(LOCAL).is_settled = true;
    assert_eq!([(); 2].map(|()| members.poll(&mut barrier)), [1, 1]);
    assert_eq!(members.sources(THIRD), [LOCAL]);
    members.report(THIRD).unmerged.clear();
    assert_eq!(members.poll(&mut barrier), 2);

    let writes = barrier.finish();
    let mut next = Barrier::new(members.now, members.view.clone(), writes, Persistence::Accepted);
    assert_eq!(members.poll(&mut next), 2, "the gap matters only once");
}

#[test]
fn every_gap_requires_merges() {
    type AddGap = fn(&mut BarrierReport);
    let gaps: [(NodeId, AddGap); 5] = [
        (LOCAL, |it| it.abandoned = vec![(THIRD.0, 0)]),
        (LOCAL, |it| it.doubt_age_us = Some(0)),
        (LEADER, |it| it.abandoned = vec![(THIRD.0, 0)]),
        (LEADER, |it| it.placement_age_us = 0),
        (THIRD, |it| it.placement_age_us = 0),
    ];
    for (index, (node, add_gap)) in gaps.into_iter().enumerate() {
        let mut members = Members::new(3);
        let mut barrier = members.start(Level::Quorum, Persistence::Accepted);
        members.report(LOCAL).leaders = vec![(LEADER.0, 0)];
        members.report(THIRD).unmerged = vec![LOCAL.0, LEADER.0];
        add_gap(members.report(node));
        assert_eq!([(); 2].map(|()| members.poll(&mut barrier)), [2, 2], "gap {index}");
        members.report(THIRD).unmerged.pop();
        assert_eq!(members.poll(&mut barrier), 3, "gap {index}");
    }
}

#[test]
fn weak_write_needs_merges_from_all_replicas() {
    let mut members = Members::new(3);
    let mut barrier = members.start(Level::One, Persistence::Accepted);
    members.report(LOCAL).abandoned = vec![(THIRD.0, 0)];
    members.report(THIRD).unmerged = vec![LEADER.0];
    assert_eq!([(); 2].map(|()| members.poll(&mut barrier)), [2, 2]);
    members.report(THIRD).unmerged.clear();
    assert_eq!(members.poll(&mut barrier), 3);
}

#[test]
fn members_of_the_previous_release_get_no_query() {
    let mut members = Members::new(3);
    Arc::get_mut(&mut members.view.topology).unwrap().version = VERSION_BARRIER - 1;
    members.view.reachable.remove(&THIRD);
    let mut barrier = members.start(Level::Quorum, Persistence::Accepted);
    assert_eq!(members.poll(&mut barrier), 2);
    assert!(members.queries.is_empty());
}
