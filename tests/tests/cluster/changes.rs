//! Clusters that grow, shrink and replace members while they hold data and clients write.

use gridkv_core::resp::Value;
use gridkv_storage::directory::Directory;
use gridkv_tests::checks::check_replies;
use gridkv_tests::client::{bulk, ok};
use gridkv_tests::cluster::load::{ClientState, Load, Options, verify_clients};
use gridkv_tests::cluster::{Cluster, Member, Spec, alive_count, topology_len};
use gridkv_tests::process::eprint_line;
use gridkv_tests::server::{Finished, ServerProcess, run_cli};
use gridkv_tests::{seed, wait_for};

/// Number of keys written to the first node before it becomes a cluster.
const OLD_KEY_COUNT: usize = 500;

/// Clients that write and read during membership changes, and the models of their earlier writes.
struct Clients {
    accounts: Vec<ClientState>,
    seed: u64,
}

impl Clients {
    /// Runs four clients on all running nodes during `change`, then checks all keys.
    fn run_during(
        &mut self,
        cluster: &mut Cluster,
        label: &str,
        change: impl FnOnce(&mut Cluster),
    ) {
        let all = cluster.endpoints();
        let from = |client: usize| {
            let mut endpoints = all.clone();
            endpoints.rotate_left(client % all.len());
            endpoints
        };
        self.seed += 1;
        let endpoints = (0..4).map(from).collect();
        let options = Options { endpoints, key_count: 40, seed: self.seed };
        let load = if self.accounts.is_empty() {
            Load::start(&options)
        } else {
            Load::resume(std::mem::take(&mut self.accounts), &options)
        };
        load.wait_for_streak("the load runs", 30);
        change(cluster);
        load.wait_for_streak("the load continues", 50);
        self.accounts = load.stop().unwrap_or_else(|error| panic!("{label}: {error}"));
        let outage =
            self.accounts.iter().map(ClientState::longest_outage).max().unwrap_or_default();
        eprint_line(&format!("{label}: longest without a good answer up to here {outage:.2?}"));
        for level in ["quorum", "linearizable"] {
            for member in &mut cluster.members {
                verify_clients(member, level, &mut self.accounts);
            }
        }
    }
}

/// Waits until all running nodes form a cluster and rebalancing has completed.
fn wait_until_rebalanced(cluster: &mut Cluster) {
    let count = cluster.members.len();
    for member in &mut cluster.members {
        member.wait_for_status("migrated replicas", |status| {
            status["migrating_slots"] == 0
                && topology_len(status) == count
                && alive_count(status) == count
        });
    }
    cluster.wait_until_healthy();
}

fn assert_refused(output: &Finished, reason: &str) {
    output.assert_failure(reason);
    assert_eq!(output.stderr.trim_end().lines().count(), 1, "{output:?}");
}

/// Starts a new node that joins the cluster with the given extra arguments.
fn join(cluster: &mut Cluster, arguments: &[&str]) {
    let joiner = cluster.add_joiner();
    let arguments = arguments.iter().map(|it| (*it).to_owned());
    cluster.members[joiner].arguments.extend(arguments);
    cluster.members[joiner].start();
}

/// Checks on every node that each key `{prefix}:N` holds `value:N`.
fn assert_values(cluster: &mut Cluster, prefix: &str, count: usize) {
    for member in &mut cluster.members {
        let found = member.connect().pipeline((0..count).map(|it| format!("GET {prefix}:{it}")));
        for (key, found) in found.into_iter().enumerate() {
            assert_eq!(found, bulk(format!("value:{key}")));
        }
    }
}

/// The life cycle of a cluster: one standalone node with data grows to three and then four nodes,
/// and the original nodes are eventually replaced.
#[test]
#[ignore = "slow"]
fn standalone_node_grows_into_a_changing_cluster() {
    let mut clients = Clients { accounts: Vec::new(), seed: seed(0xd1) };
    let mut cluster = Cluster::new(1, &Spec::file().with("--min-acks 1"));
    let mut alone = ServerProcess::on_disk(&cluster.members[0].data, "--cores 1");
    let writes = (0..OLD_KEY_COUNT).map(|key| format!("SET old:{key} value:{key}"));
    assert_eq!(alone.connect().pipeline(writes), vec![ok(); OLD_KEY_COUNT]);
    assert!(alone.terminate().success());

    cluster.members[0].start();
    clients.run_during(&mut cluster, "three", |cluster| {
        join(cluster, &[]);
        join(cluster, &[]);
        wait_until_rebalanced(cluster);
    });
    clients.run_during(&mut cluster, "a fourth joins", |cluster| {
        join(cluster, &[]);
        wait_until_rebalanced(cluster);
    });
    clients.run_during(&mut cluster, "the first leaves", |cluster| {
        cluster.admin(0, &["leave"]).assert_success();
        let (status, logged) = cluster.members[0].wait_with_log();
        assert!(status.success(), "{logged}");
        cluster.members.remove(0);
        wait_until_rebalanced(cluster);
    });
    assert_values(&mut cluster, "old", OLD_KEY_COUNT);
    clients.run_during(&mut cluster, "one dies and is removed", |cluster| {
        join(cluster, &[]);
        wait_until_rebalanced(cluster);
        cluster.kill_and_detect(&[1]);
        let name = cluster.members[1].name.clone();
        cluster.admin(0, &["remove", &name]).assert_success();
        cluster.members.remove(1);
        wait_until_rebalanced(cluster);
    });
    clients.run_during(&mut cluster, "one dies and is replaced", |cluster| {
        cluster.kill_and_detect(&[1]);
        let name = cluster.members.remove(1).name;
        join(cluster, &["--replace", &name]);
        wait_until_rebalanced(cluster);
    });
    assert_values(&mut cluster, "old", OLD_KEY_COUNT);
}

#[test]
#[ignore = "slow"]
fn impossible_change_is_refused_in_one_line() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    cluster.members[0].connect().cmd_ok("SET key value");
    let epoch = cluster.members[0].status()["epoch"].clone();
    assert_refused(&cluster.admin(0, &["remove", "n2"]), "n2 is alive: run `gridkv leave` on it");
    assert_refused(&cluster.admin(0, &["remove", "n9"]), "no member is named \"n9\"");
    assert_refused(&cluster.admin(0, &["leave"]), "add a member first, lower `gridkv replicas`");
    assert_refused(&cluster.admin(0, &["replicas", "17"]), "must be between 1 and 16");
    assert_refused(&cluster.admin(0, &["replicas", "many"]), "expected count=N");
    assert_eq!(cluster.members[0].status()["epoch"], epoch, "nothing has changed");

    // Join with a name that is already in use.
    let joiner = cluster.add_joiner();
    cluster.members[joiner].set("--node-id", "n2");
    cluster.members[joiner].start();
    cluster.members[joiner].wait_for_log(&["not admitted to the cluster", "has this name"]);
    assert_eq!(cluster.members[0].status()["epoch"], epoch, "nothing has changed");
}

/// Two members are down, and acknowledged writes may exist only on them.
#[test]
#[ignore = "slow"]
fn last_replica_is_not_removed_by_mistake() {
    let mut cluster = Cluster::start(5, &Spec::file());
    let mut client = cluster.members[0].connect();
    let writes = (0..200).map(|key| format!("SET key:{key} value:{key}"));
    assert_eq!(client.pipeline(writes), vec![ok(); 200]);
    cluster.kill_and_detect(&[1, 2]);
    cluster.admin(0, &["remove", "n2"]).assert_success();
    let reason = "slots would lose a majority of their replicas";
    assert_refused(&cluster.admin(0, &["remove", "n3"]), reason);
    // If a node has not learned of the first removal yet, consensus rejects the request instead,
    // with a different message.
    assert_refused(&cluster.admin(3, &["remove", "n3", "--force"]), "a majority of the");
    join(&mut cluster, &["--replace", "n3"]);
    cluster.members[5]
        .wait_for_log(&["not admitted to the cluster", "a majority of the replicas of some keys"]);
    cluster.members.remove(5).kill();

    cluster.members[2].start();
    cluster.members.remove(1);
    wait_until_rebalanced(&mut cluster);
    assert_values(&mut cluster, "key", 200);
}

/// A member that holds the only replica of some keys can be removed if the loss is accepted.
#[test]
#[ignore = "slow"]
fn accepted_loss_removes_a_sole_replica() {
    let mut cluster = Cluster::start(3, &Spec::memory().with("--replicas 1"));
    cluster.kill_and_detect(&[2]);
    assert_refused(&cluster.admin(0, &["remove", "n3"]), "--accept-loss");
    cluster.admin(0, &["remove", "n3", "--accept-loss"]).assert_success();
    cluster.members.remove(2);
    wait_until_rebalanced(&mut cluster);
}

/// Raises and lowers the replication factor, and cancels a departure.
#[test]
#[ignore = "slow"]
fn replication_factor_changes_while_clients_write() {
    let mut clients = Clients { accounts: Vec::new(), seed: seed(0xd2) };
    let mut cluster = Cluster::start(4, &Spec::memory().with("--replicas 2"));
    clients.run_during(&mut cluster, "four replicas", |cluster| {
        cluster.admin(0, &["replicas", "4"]).assert_success();
        wait_until_rebalanced(cluster);
    });
    let key_counts = |cluster: &mut Cluster| -> Vec<u64> {
        cluster.members.iter_mut().map(|it| it.metric("gridkv_keys")).collect()
    };
    wait_for("every node has every key", || {
        let key_counts = key_counts(&mut cluster);
        key_counts[0] > 0 && key_counts.iter().all(|it| *it == key_counts[0])
    });
    let all: u64 = key_counts(&mut cluster).iter().sum();
    clients.run_during(&mut cluster, "one copy", |cluster| {
        cluster.admin(0, &["replicas", "1"]).assert_success();
        wait_until_rebalanced(cluster);
    });
    wait_for("surplus replicas are dropped", || {
        key_counts(&mut cluster).iter().sum::<u64>() < all / 2
    });
    clients.run_during(&mut cluster, "a cancelled departure", |cluster| {
        cluster.admin(1, &["leave", "--force", "--no-wait"]).assert_success();
        let name = cluster.members[1].name.clone();
        // The node may already have left. No data is lost either way.
        let output = cluster.admin(0, &["cancel", &name]);
        if !output.status.success() {
            cluster.members[1].wait_with_log();
            cluster.members.remove(1);
        }
        wait_until_rebalanced(cluster);
    });
}

/// The departure cannot finish, because the member that should receive the data is frozen.
#[test]
#[ignore = "slow"]
fn leave_fails_when_it_is_cancelled() {
    let mut cluster = Cluster::start_ready(4, &Spec::memory());
    wait_until_rebalanced(&mut cluster);
    cluster.members[3].pause();
    let name = cluster.members[1].name.clone();
    let admin = cluster.members[1].program().admin.to_string();
    let leave = std::thread::spawn(move || run_cli(&["leave", "--force", "--admin", &admin]));
    cluster.members[0].wait_for_status("the departure", |status| status["leaving"][0] == name);
    cluster.admin(0, &["cancel", &name]).assert_success();
    wait_for("`gridkv leave` exits", || leave.is_finished());
    leave.join().unwrap().assert_failure("the departure was cancelled");
}

/// Tombstones and expired keys are collected once all members have completed anti-entropy. An
/// unreachable member delays collection, and does not resurrect the keys when it returns.
#[test]
#[ignore = "slow"]
fn tombstones_are_collected_once_all_know_them() {
    let mut cluster = Cluster::start(3, &Spec::file().with("--repair-interval 1s"));
    let tombstones =
        |cluster: &mut Cluster, at: usize| cluster.members[at].metric("gridkv_tombstones");
    let mut client = cluster.members[0].connect();
    // Once this tombstone is collected, collection rounds have started and one more is enough.
    client.cmd_ok("SET first value");
    assert_eq!(client.cmd("DEL first"), Value::Integer(1));
    wait_for("the first tombstone is collected", || tombstones(&mut cluster, 0) == 0);
    for key in 0..300 {
        client.send(&["SET", &format!("key:{key}"), "value"]);
        client.send(&["SET", &format!("session:{key}"), "value", "PX", "300"]);
    }
    (0..600).for_each(|_| assert_eq!(client.reply(), ok()));
    cluster.kill_and_detect(&[2]);
    let deleted = client.pipeline((0..300).map(|key| format!("DEL key:{key}")));
    assert_eq!(deleted, vec![Value::Integer(1); 300]);
    wait_for("expired keys become tombstones", || tombstones(&mut cluster, 0) == 600);
    let status = cluster.admin(0, &["status"]);
    assert!(status.stdout.contains("gridkv remove n3"), "{}", status.stdout);
    let round = cluster.members[0].metric("gridkv_cluster_anti_entropy_comparisons_total");
    // Wait for a few more anti-entropy passes.
    cluster.members[0]
        .wait_for_metric("gridkv_cluster_anti_entropy_comparisons_total", round + 10 * 64 + 1);
    assert_eq!(tombstones(&mut cluster, 0), 600, "one may have the old values");

    cluster.members[2].start();
    cluster.wait_until_healthy();
    wait_for("nothing is left", || (0..3).all(|at| tombstones(&mut cluster, at) == 0));
    cluster.members.iter_mut().for_each(Member::kill);
    cluster.start_all();
    for member in &mut cluster.members {
        let reads = (0..300).flat_map(|it| [format!("GET key:{it}"), format!("GET session:{it}")]);
        assert_eq!(member.connect_at("one").pipeline(reads), vec![Value::Null; 600]);
    }
}

#[test]
#[ignore = "slow"]
fn converted_node_accepts_writes_during_the_copy() {
    let mut cluster = Cluster::new(2, &Spec::file().with_long_timeout());
    // At this rate, the copy takes over five minutes.
    cluster.members[1].set("--repair-bandwidth", "64KiB");
    let mut alone = ServerProcess::on_disk(&cluster.members[0].data, "--cores 1");
    let value = "x".repeat(10_000);
    let writes = (0..2_000).map(|key| format!("SET old:{key} {value}"));
    assert_eq!(alone.connect().pipeline(writes), vec![ok(); 2_000]);
    assert!(alone.terminate().success());

    cluster.members[0].start();
    cluster.members[0].wait_until_unready("too few replicas");
    cluster.members[1].start();
    cluster.wait_until_ready();
    let mut client = cluster.members[0].connect();
    let writes =
        (0..50).flat_map(|key| [format!("SET plain:{key} 1"), format!("INCR count:{key}")]);
    let expected: Vec<Value> = (0..50).flat_map(|_| [ok(), Value::Integer(1)]).collect();
    assert_eq!(client.pipeline(writes), expected);
    assert!(cluster.members[0].status()["migrating_slots"].as_u64() > Some(8_192));
}

#[test]
#[ignore = "slow"]
fn survivor_of_a_lost_majority_is_salvaged() {
    let mut cluster = Cluster::start_ready(3, &Spec::file());
    let writes = (0..50).map(|key| format!("SET old:{key} value:{key}"));
    assert_eq!(cluster.members[1].connect_at("all").pipeline(writes), vec![ok(); 50]);
    assert_eq!(cluster.members[1].connect().cmd_text("RPUSH jobs a b"), "2");
    let mut admin = cluster.members[1].connect();
    admin.cmd_ok("ACL SETUSER app on >secret +@all ~*");
    let library = "#!lua name=own\nredis.register_function('seven', function() return 7 end)";
    assert_eq!(admin.call(&["FUNCTION", "LOAD", library]), bulk("own"));
    // This waits until every replica has applied the batch.
    cluster.admin(1, &["snapshot", "settled", "--cluster"]).assert_success();
    cluster.members[0].kill();
    assert!(cluster.members[2].terminate().success());
    cluster.members[1].kill();

    // This one has lost its topology too.
    let data = &cluster.members[2].data;
    std::fs::remove_file(data.join("topology")).unwrap();
    let [founder, joiner] =
        [0, 2].map(|it| Directory::open(&cluster.members[it].data).unwrap().token_key());
    assert_eq!(joiner, founder);
    for _ in 0..2 {
        let survivor = ServerProcess::on_disk(data, "--salvage true");
        check_replies(&mut survivor.connect(), "AUTH app secret; GET old:7 => value:7");
        survivor.connect().assert_error("FUNCTION DELETE own", "ERR a salvaged member");
    }

    let data = &cluster.members[1].data;
    let (path, restored) = (data.display().to_string(), data.with_file_name("restored"));
    // A node that got past its directory would fail at this address instead of running.
    let alone = ["--storage", "file", "--data", &path, "--listen", "192.0.2.1:1"];
    run_cli(&alone).assert_failure("--salvage");
    let survivor = ServerProcess::on_disk(data, "--salvage true");
    let taken = run_cli(&["snapshot", "last", "--node", &survivor.address.to_string()]);
    let (from, to) = (taken.assert_success().trim(), restored.display().to_string());
    run_cli(&["restore", "--from", from, "--data", &to]).assert_success();
    let node = ServerProcess::on_disk(&restored, "");
    let mut client = node.connect();
    assert_eq!(client.cmd_text("DBSIZE"), "51");
    assert_eq!(client.cmd("GET old:7"), bulk("value:7"));
    check_replies(&mut client, "AUTH app secret; FCALL seven 0 => 7; RPUSH jobs c => 3");
}
