//! The automatic removal of unreachable members.

use super::*;

/// Members that stay unreachable are evicted automatically, but never below the replication factor.
#[test]
#[ignore = "slow"]
fn eviction_removes_unreachable_members_but_keeps_enough() {
    let auto_remove_after = Some(Duration::from_secs(60));
    let mut net = Net { auto_remove_after, ..Net::default() }.with_nodes(5);
    let members = |net: &Net| member_addresses(&net.state(1).topology);
    for number in [5, 4] {
        net.kill(number);
    }
    net.run(Duration::from_secs(50));
    assert_eq!(members(&net).len(), 5, "the eviction timeout has not passed");
    // The nodes hold no keys, so each leaves immediately.
    net.run(Duration::from_secs(30));
    assert_eq!(members(&net), [address(1), address(2), address(3)]);
    net.kill(3);
    net.run(Duration::from_secs(200));
    assert_eq!(members(&net).len(), 3, "the member count stays at the replication factor");
    // With data, the second eviction waits until the first member's data is re-replicated.
    let five = topology::tests::topology(5, 3);
    let one = five.apply(&Change::Evict { id: five.members[4].id }).unwrap().unwrap();
    assert_eq!(one.gone, [5]);
    assert_eq!(one.apply(&Change::Evict { id: five.members[3].id }), Err(Refusal::Busy));
}

#[test]
fn eviction_ignores_the_time_without_a_majority() {
    let auto_remove_after = Some(Duration::from_secs(30));
    let mut net = Net { auto_remove_after, ..Net::default() }.with_nodes(4);
    let [second, third, _] = [2, 3, 4].map(|number| net.kill(number));
    net.run(Duration::from_secs(40));
    net.start(2, 1, second);
    net.start(3, 1, third);
    for member_count in [4, 3] {
        net.run(Duration::from_secs(20));
        assert_eq!(net.state(1).topology.members.len(), member_count);
    }
}

#[test]
fn eviction_spares_members_that_most_voters_reach() {
    let auto_remove_after = Some(Duration::from_secs(60));
    let mut net = Net { auto_remove_after, ..Net::default() }.with_nodes(4);
    let base = net.state(2).topology.clone();
    let fourth = net.nodes[&address(4)].member.consensus.local().member.id;
    // The first node believes that the member is dead and proposes to evict it.
    net.propose(1, Change::Evict { id: fourth });
    net.run(Duration::from_secs(10));
    assert_eq!(net.state(2).topology.gone, base.gone);
}

/// The member returns after each step of the vote. The others hear of that before they take the next one.
#[test]
fn return_during_an_eviction_blocks_no_change() {
    for step_count in 0..6 {
        let mut net = Net::default().with_nodes(5);
        let id = net.nodes[&address(5)].member.consensus.local().member.id;
        let persisted = net.kill(5);
        net.run(Duration::from_secs(20));
        net.propose(1, Change::Evict { id });
        net.is_disk_slow = true;
        for _ in 0..step_count {
            net.run(STEP);
            (1..=4).for_each(|number| net.complete_write(number));
        }
        let proposer = net.kill(1);
        net.packets.clear();
        net.is_disk_slow = false;
        (2..=4).for_each(|number| net.complete_write(number));
        net.start(5, 1, persisted);
        net.start(1, 1, proposer);
        net.run(Duration::from_secs(20));
        net.propose(2, Change::SetReplicas { count: 2, acks_min: None });
        net.run(Duration::from_secs(20));
        assert_eq!(net.state(3).topology.replica_count, 2, "after {step_count} steps");
    }
}
