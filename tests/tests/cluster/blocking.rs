//! Blocking commands in a cluster.

use gridkv_tests::checks::{check_waiters_on_changed_types, wait_for_blocked};
use gridkv_tests::client::encode_line;
use gridkv_tests::cluster::{Cluster, Spec};

/// The queues are in different slots, so the node that dies leads some of them.
#[test]
fn waiter_gets_each_element_once_across_failover() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    let [mut waiter, mut observer, mut producer] =
        [0, 0, 1].map(|node| cluster.members[node].connect());
    let queues: Vec<_> = (0..12).map(|it| format!("queue:{it}")).collect();
    let pop = format!("BLPOP {} 0", queues.join(" "));
    for (index, queue) in queues.iter().chain(&queues).enumerate() {
        waiter.send_raw(&encode_line(&pop));
        wait_for_blocked(&mut observer, 1);
        assert_eq!(producer.cmd_text(&format!("RPUSH {queue} {index}")), "1");
        if index == queues.len() {
            cluster.members[2].kill();
        }
        assert_eq!(waiter.reply_text(), format!("{queue} {index}"));
    }
    assert_eq!(waiter.cmd_text(&format!("{pop}.001")), "-");
    waiter.assert_error("BLMOVE a b LEFT LEFT 0", "CROSSSLOT");
    waiter.assert_error("SUNION a b", "CROSSSLOT");
}

#[test]
fn waiter_ignores_a_key_of_another_type() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    let [mut waiter, mut writer] = [0, 0].map(|node| cluster.members[node].connect());
    check_waiters_on_changed_types(&mut waiter, &mut writer);
}
