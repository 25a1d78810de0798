//! Idempotent requests (`GRIDKV ONCE`) in a cluster.

use gridkv_tests::cluster::{Cluster, Spec};

#[test]
fn stored_reply_survives_crashes_on_all_nodes() {
    let mut cluster = Cluster::start_ready(3, &Spec::file());
    let mut say = |node: usize, line: &str| cluster.members[node].connect().cmd_text(line);
    assert_eq!(say(0, "GRIDKV ONCE a INCRBY n 5"), "5");
    assert_eq!(say(1, "INCR n"), "6");
    assert_eq!(say(2, "GRIDKV ONCE a INCRBY n 5"), "5");
    assert_eq!(say(1, "GRIDKV ONCE b SET lock me NX EX 1000"), "OK");
    assert_eq!(say(1, "GRIDKV ONCE c GETDEL n"), "6");
    assert_eq!(say(2, "SET n 9"), "OK");
    (0..3).for_each(|node| cluster.members[node].kill());
    cluster.start_all();
    cluster.wait_until_ready();
    for member in &mut cluster.members {
        let mut client = member.connect();
        let lines = [
            "GRIDKV ONCE a INCRBY n 5",
            "GRIDKV ONCE b SET lock me NX EX 1000",
            "GRIDKV ONCE c GETDEL n",
            "GET n",
        ];
        assert_eq!(lines.map(|line| client.cmd_text(line)), ["5", "OK", "6", "9"]);
    }
}

#[test]
fn flush_without_keys_discards_stored_replies() {
    let mut cluster = Cluster::start_ready(1, &Spec::memory().with("--replicas 1"));
    let mut client = cluster.members[0].connect();
    let delete = "GRIDKV ONCE a DEL k";
    let lines = ["SET k v", delete, delete, "DBSIZE", "FLUSHALL", delete];
    assert_eq!(lines.map(|line| client.cmd_text(line)), ["OK", "1", "1", "0", "OK", "0"]);
}

/// The parser only knows the key's position in a top-level command, not in a nested one.
#[test]
#[ignore = "slow"]
fn oversized_key_within_a_command_is_refused() {
    let mut cluster = Cluster::start(2, &Spec::memory());
    let (mut client, key) = (cluster.members[0].connect(), "k".repeat(16 << 20));
    for front in
        ["GRIDKV ONCE a INCR", "GRIDKV WITH one GET", "EVAL return(redis.call('get',KEYS[1])) 1"]
    {
        let refusal = client.cmd_error(&format!("{front} {key}"));
        assert!(refusal.contains("longer than the 262144 allowed"), "{front}: {refusal}");
    }
}
