//! Requests that keep their slot's leader busy for much longer than any timeout.

use gridkv_core::resp::Value;
use gridkv_tests::client::Client;
use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::long_requests;

fn start() -> Cluster {
    Cluster::start_ready(
        3,
        &Spec::default().with("--storage file --cache 1MiB --script-timeout 1h"),
    )
}

fn in_database(cluster: &mut Cluster) -> Vec<Client> {
    let mut clients = cluster.connect_all();
    clients.iter_mut().for_each(|client| client.cmd_ok("SELECT 1"));
    clients
}

/// The slot is too large for a digest, so the new leader has to fetch what the script uses.
#[test]
#[ignore = "slow"]
fn new_leader_runs_a_wide_cold_script() {
    let mut cluster = start();
    long_requests::add_jobs(&mut in_database(&mut cluster)[0], 5_000);
    cluster.members.iter_mut().for_each(|member| member.kill());
    cluster.start_all();
    cluster.wait_until_ready();
    let client = &mut in_database(&mut cluster)[1];
    client.allow_long_requests();
    long_requests::promote_jobs(client, 5_000);
}

#[test]
#[ignore = "slow"]
fn leader_lists_keys_and_serves_large_requests() {
    let mut cluster = start();
    let mut clients = in_database(&mut cluster);
    long_requests::list_keys(&mut clients[0]);
    long_requests::send_large_requests(&mut clients[1]);
}

#[test]
#[ignore = "slow"]
fn script_is_killed_through_any_member() {
    let mut cluster = start();
    let mut clients = in_database(&mut cluster);
    for mut other in cluster.connect_all() {
        long_requests::kill_script(&mut clients[0], &mut other);
    }
}

/// A copy for each client would take 400 MB.
#[test]
#[ignore = "slow"]
fn reads_of_a_cold_value_share_their_memory() {
    for spec in [Spec::file(), Spec::lsm()] {
        let mut cluster = Cluster::start_ready(3, &spec);
        cluster.members[0].connect_at("all").call_ok(&["SET", "key", &"v".repeat(4_000_000)]);
        cluster.members.iter_mut().for_each(|member| member.kill());
        cluster.start_all();
        cluster.wait_until_healthy();
        for level in ["one", "quorum", "all"] {
            let line = format!("GRIDKV WITH {level} STRLEN key");
            let server = cluster.members[0].program();
            let growth = long_requests::burst(server, &[&line], &Value::Integer(4_000_000));
            assert!(growth < 150, "{growth} MiB at {level}");
        }
    }
}

/// The keys expire together while the script reads one after the other.
#[test]
#[ignore = "slow"]
fn slow_script_sees_one_time_for_expiry() {
    let mut cluster = start();
    let client = &mut in_database(&mut cluster)[0];
    client.allow_long_requests();
    let set = "for key = 1, 100 do redis.call('SET', key, 'v', 'PX', ARGV[1]) end";
    let count = "local count = 0 for key = 1, 100 do count = count + redis.call('EXISTS', key) \
                 if count == 0 then break end for _ = 1, 2e5 do end end return count";
    // On a busy machine, the keys may expire before the script starts.
    let mut counts = (8..20).map(|exponent| {
        client.call(&["EVAL", set, "0", &(1 << exponent).to_string()]);
        client.call(&["EVAL", count, "0"])
    });
    assert_eq!(counts.find(|it| *it != Value::Integer(0)), Some(Value::Integer(100)));
}
