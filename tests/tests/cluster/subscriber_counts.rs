//! `PUBSUB` and the reply to `PUBLISH`: a main port counts the subscribers of all members.

use gridkv_cluster::wire::VERSION_COUNTED;
use gridkv_tests::checks::check_replies;
use gridkv_tests::client::{Client, flatten, integer, items};
use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::wait_for;

/// Connects a client to each of the `members`, and has it subscribe with `request`.
fn subscribe(cluster: &mut Cluster, members: &[usize], request: &str) -> Vec<Client> {
    let connect = |member: &usize| {
        let mut client = cluster.members[*member].connect();
        client.cmd(request);
        client
    };
    members.iter().map(connect).collect()
}

#[test]
fn main_ports_count_subscribers_of_all_members() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    let mut clients = cluster.connect_all();
    let _subscribers = [
        subscribe(&mut cluster, &[0, 1, 1, 1], "SUBSCRIBE news"),
        subscribe(&mut cluster, &[2], "SUBSCRIBE other"),
        subscribe(&mut cluster, &[1, 2], "PSUBSCRIBE n*"),
        subscribe(&mut cluster, &[0], "PSUBSCRIBE x*"),
        subscribe(&mut cluster, &[2, 2], "SSUBSCRIBE shard"),
    ];
    for client in &mut clients {
        check_replies(
            client,
            "PUBSUB CHANNELS => news other; PUBSUB CHANNELS o* => other; PUBSUB NUMPAT => 2;
            PUBSUB NUMSUB news other shard => news 4 other 1 shard 0;
            PUBSUB SHARDCHANNELS => shard; PUBSUB SHARDNUMSUB shard news => shard 2 news 0;
            PUBLISH news m => 6; SPUBLISH shard m => 2; PUBLISH unheard m => 0",
        );
        // This publication waits for the write before it.
        let replies = client.pipeline(["SET k v", "PUBLISH news m"].map(str::to_owned));
        assert_eq!(flatten(&replies[1]), "6");
    }
    // The keys have different leaders. The last transaction is split by slot.
    for key in ["a", "b", "c", "d", "e", "f", "g", "h"] {
        let (client, publish) = (&mut clients[0], &["PUBLISH", "news", "m"][..]);
        let script = "return redis.call('PUBLISH', 'news', KEYS[1])";
        assert_eq!(flatten(&client.call(&["EVAL", script, "1", key])), "6");
        assert_eq!(flatten(&client.exec(&[publish, &["INCR", key]]).unwrap()[0]), "6");
        let split = client.exec(&[publish, &["INCR", key], &["INCR", "other"]]);
        assert_eq!(flatten(&split.unwrap()[0]), "6");
    }
    check_replies(
        &mut clients[1],
        "GRIDKV SCOPE node => OK; PUBSUB NUMSUB news other => news 3 other 0; PUBLISH news m => 4",
    );
}

#[test]
#[ignore = "slow"]
fn counts_follow_each_confirmed_change() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    let mut observer = cluster.members[0].connect();
    let mut subscribers = [(); 20].map(|()| cluster.members[1].connect());
    let mut count = 0;
    for (request, change) in [("SUBSCRIBE c", 1), ("UNSUBSCRIBE", -1), ("SUBSCRIBE c", 1)] {
        for subscriber in &mut subscribers {
            subscriber.cmd(request);
            count += change;
            assert_eq!(observer.cmd_text("PUBSUB NUMSUB c"), format!("c {count}"));
        }
    }
    drop(subscribers);
    wait_for("the subscribers to leave", || observer.cmd_text("PUBSUB CHANNELS").is_empty());
}

/// A cluster-aware client adds up the replies of all masters.
#[test]
#[ignore = "slow"]
fn core_ports_count_each_subscriber_once() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory().with("--cores 2"));
    let mut masters = cluster.wait_for_masters(6).connect_masters();
    let _subscribers = subscribe(&mut cluster, &[0, 1, 1], "SUBSCRIBE c");
    let (mut total, mut published) = (0, Vec::new());
    for master in &mut masters {
        total += integer::<u32>(&items(&master.cmd("PUBSUB NUMSUB c"))[1]);
        published.push(integer::<u32>(&master.cmd("PUBLISH c m")));
        check_replies(master, "GRIDKV SCOPE cluster => OK; PUBSUB NUMSUB c => c 3");
    }
    published.sort_unstable();
    assert_eq!((total, &published[..]), (3, &[0, 0, 1, 1, 2, 2][..]));
}

#[test]
#[ignore = "slow"]
fn subscribers_of_dead_member_are_not_counted() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    let mut client = cluster.members[0].connect();
    let _subscribers = subscribe(&mut cluster, &[1, 2, 2], "SUBSCRIBE c");
    check_replies(&mut client, "PUBLISH c m => 3");
    cluster.members[2].pause();
    cluster.wait_for_state(0, 2, "dead");
    // The confirmation shows that the announcer has run since.
    let _later = subscribe(&mut cluster, &[0], "SUBSCRIBE c");
    check_replies(&mut client, "PUBLISH c m => 2; PUBSUB NUMSUB c => c 2");
    cluster.members[2].resume();
    wait_for("the member to return", || client.cmd_text("PUBSUB NUMSUB c") == "c 4");
}

#[test]
#[ignore = "slow"]
fn counts_become_exact_after_an_upgrade() {
    let mut cluster = Cluster::new(3, &Spec::file().with_long_timeout());
    cluster.members[0].set("--protocol", &(VERSION_COUNTED - 1).to_string());
    cluster.start_all();
    cluster.wait_until_ready();
    let mut client = cluster.members[1].connect();
    let _subscribers = subscribe(&mut cluster, &[1, 1, 2, 2, 2], "SUBSCRIBE c");
    check_replies(&mut client, "PUBSUB NUMSUB c => c 3");
    assert!(cluster.members[0].terminate().success());
    cluster.members[0].unset("--protocol");
    cluster.members[0].start();
    wait_for("exact counts", || client.cmd_text("PUBSUB NUMSUB c") == "c 5");
}
