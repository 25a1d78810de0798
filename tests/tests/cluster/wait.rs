//! `WAIT`, `WAITAOF` and `min-replicas-to-write` in a cluster.

use gridkv_cluster::wire::VERSION_MIN;
use gridkv_tests::checks::{check_scripts_without_replicas, wait_for_blocked};
use gridkv_tests::client::{Client, encode_line, flatten};
use gridkv_tests::cluster::{Cluster, Spec};

/// Writes on each route, in several slots. Each leaves keys whose names start with `key`.
const ROUTES: [&[&str]; 7] = [
    &["GRIDKV WITH one SET key# v"],
    &["MSET key#a v key#b v"],
    &["INCR key#"],
    &["MULTI", "SET key#a v", "HSET key#b f v", "EXEC"],
    &["EVAL return(redis.call('incr',KEYS[1])) 1 key#"],
    &["RPUSH {key#}from v", "BLMOVE {key#}from {key#}to LEFT LEFT 0"],
    &["GRIDKV ONCE id INCR key#"],
];
/// The number of keys that [`write_on_route`] leaves, over all routes.
const KEY_COUNT: usize = 9 * 4;

/// Returns the reply to `barrier`, which is pipelined behind the writes.
fn write_on_route(client: &mut Client, route: usize, barrier: &str) -> String {
    let requests = |number| {
        ROUTES[route].iter().map(move |line| line.replace('#', &format!(":{route}:{number}")))
    };
    let replies = client.pipeline((0..4).flat_map(requests).chain([barrier.to_owned()]));
    flatten(replies.last().expect("the barrier has a reply"))
}

/// Returns the number of keys that a member has in its own stores.
fn stored_key_count(cluster: &mut Cluster, member: usize) -> usize {
    cluster.members[member].metric("gridkv_keys").try_into().expect("the count fits")
}

#[test]
fn wait_counts_all_replicas_on_every_route() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    for route in 0..ROUTES.len() {
        let mut client = cluster.members[route % 3].connect();
        assert_eq!(write_on_route(&mut client, route, "WAIT 2 0"), "2", "route {route}");
    }
    let mut client = cluster.members[0].connect();
    assert_eq!(client.cmd_text("WAIT 2 0"), "2");
    assert_eq!(flatten(&client.try_exec(&[&["INCR", "n"], &["WAIT", "9", "0"]])), "1 1");
    client.cmd_ok("FLUSHALL");
    assert_eq!(client.cmd_text("WAIT 2 0"), "2");
    assert_eq!(client.cmd_text("WAITAOF 0 1 20"), "0 0", "no member has a disk");
}

/// A flush starts a new epoch for all slots. That must not be taken for a change of their replicas.
#[test]
#[ignore = "slow"]
fn wait_ends_beside_repeated_flushes() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory().with("--cores 1"));
    let [mut client, mut flusher] = [0, 1].map(|node| cluster.members[node].connect());
    flusher.cmd_ok("SELECT 1");
    std::thread::scope(|scope| {
        let waiter = scope.spawn(|| {
            for route in (0..ROUTES.len()).cycle().take(3 * ROUTES.len()) {
                assert_eq!(write_on_route(&mut client, route, "WAIT 2 0"), "2", "route {route}");
            }
        });
        while !waiter.is_finished() {
            flusher.cmd_ok("SET key value");
            flusher.cmd_ok("FLUSHDB");
        }
    });
}

#[test]
fn wait_does_not_count_dead_members() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    let mut earlier = cluster.members[0].connect();
    write_on_route(&mut earlier, 2, "PING");
    cluster.kill_and_detect(&[2]);
    assert_eq!(earlier.cmd_text("WAIT 1 0"), "1", "the dead member may have led a slot");
    let mut client = cluster.members[0].connect_at("all");
    assert_eq!(client.cmd_text("INCR n"), "1");
    assert_eq!(client.cmd_text("WAIT 1 0"), "1");
    assert_ne!(client.cmd_text("WAIT 2 50"), "2");
    cluster.kill_and_detect(&[1]);
    let mut client = cluster.members[0].connect();
    client.cmd_ok("GRIDKV WITH one SET k v");
    assert_eq!(client.cmd_text("WAIT 1 50"), "0");
    assert_eq!(flatten(&client.try_exec(&[&["WAIT", "1", "0"]])), "0");
}

#[test]
fn min_replicas_counts_reachable_members() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory().with("--min-replicas 2"));
    let mut client = cluster.members[0].connect();
    client.cmd_ok("SET k 1");
    cluster.kill_and_detect(&[2]);
    client.assert_error("SET k 2", "NOREPLICAS");
    check_scripts_without_replicas(&mut client);
    client.cmd_ok("CONFIG SET min-replicas-to-write 1");
    assert_eq!(client.cmd_text("INCR k"), "2");
}

/// The small sync log overflows, so that catch-up cannot deliver the writes.
#[test]
#[ignore = "slow"]
fn wait_lasts_until_a_returning_member_has_everything() {
    for options in ["", "--sync-log 64KiB"] {
        let mut cluster = Cluster::start_ready(3, &Spec::file().with(options));
        cluster.kill_and_detect(&[2]);
        let [mut client, mut observer] = [0, 0].map(|node| cluster.members[node].connect());
        for route in 0..ROUTES.len() {
            assert_eq!(write_on_route(&mut client, route, "WAIT 1 0"), "1");
        }
        client.pipeline((0..200).map(|it| format!("SET large:{it} {}", "v".repeat(2_000))));
        client.send_raw(&encode_line("WAIT 2 0"));
        wait_for_blocked(&mut observer, 1);
        cluster.members[2].start();
        assert_eq!(client.reply_text(), "2");
        cluster.members[..2].iter_mut().for_each(|member| member.kill());
        assert_eq!(stored_key_count(&mut cluster, 2), KEY_COUNT + 200, "{options}");
    }
}

#[test]
#[ignore = "slow"]
fn waitaof_makes_writes_survive_a_cluster_crash() {
    let spec = Spec::default().with("--storage file --durability interval:1h");
    let mut cluster = Cluster::start_ready(3, &spec);
    let mut client = cluster.members[0].connect();
    for route in 0..ROUTES.len() {
        assert_eq!(write_on_route(&mut client, route, "WAITAOF 1 2 0"), "1 2", "route {route}");
    }
    client.cmd_ok("SET last v");
    assert_eq!(client.cmd_text("WAITAOF 1 2 0"), "1 2");
    cluster.members.iter_mut().for_each(|member| member.kill());
    cluster.start_all();
    cluster.wait_until_ready();
    assert_eq!(cluster.members[1].connect().scan("COUNT 100").len(), KEY_COUNT + 1);
}

#[test]
#[ignore = "slow"]
fn wait_counts_acknowledgements_before_an_upgrade() {
    let mut cluster =
        Cluster::start_ready(3, &Spec::file().with(&format!("--protocol {VERSION_MIN}")));
    let mut client = cluster.members[0].connect();
    assert_eq!(write_on_route(&mut client, 2, "WAIT 1 0"), "1");
    assert_eq!(["WAIT 2 20", "WAITAOF 1 1 0"].map(|it| client.cmd_text(it)), ["1", "1 1"]);
}
