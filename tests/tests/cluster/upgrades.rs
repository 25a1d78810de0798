//! Rolling upgrades: nodes are restarted one at a time while clients follow `/readyz`.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use gridkv_cluster::wire::{VERSION, VERSION_MIN};
use gridkv_core::resp::Value;
use gridkv_tests::client::Client;
use gridkv_tests::cluster::member::Endpoint;
use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::process::eprint_line;
use gridkv_tests::wait_for;

const MEMBER_COUNT: usize = 3;
const CLIENT_COUNT: usize = 4;
/// The value of `draining` when no node is being drained. No node has this index.
const NONE: usize = usize::MAX;

/// Increments a private and a shared counter on a node that accepts clients, until `stop` is
/// set. Returns the number of increments.
fn run_client(
    client: usize,
    endpoints: &[Endpoint],
    draining: &AtomicUsize,
    stop: &AtomicBool,
    total: &AtomicUsize,
) -> i64 {
    let (mut at, mut done) = (client % MEMBER_COUNT, 0);
    let connect = |at: usize| {
        let address = endpoints[at].address().expect("the node is running or draining");
        Client::connect(address)
    };
    let mut connection = None;
    let integer = |value: Value, at: usize| match value {
        Value::Integer(number) => number,
        Value::Error(text) => panic!("client {client} at {at}: {}", String::from_utf8_lossy(&text)),
        other => panic!("client {client} at {at}: {other:?}"),
    };
    while !stop.load(Ordering::Acquire) {
        if draining.load(Ordering::Acquire) == at {
            at = (at + 1) % MEMBER_COUNT;
            connection = None;
        }
        let connection = connection.get_or_insert_with(|| connect(at));
        let private = integer(connection.cmd(&format!("INCR own:{client}")), at);
        done += 1;
        assert_eq!(private, done, "client {client} at {at}");
        integer(connection.cmd("INCR all"), at);
        total.fetch_add(1, Ordering::AcqRel);
    }
    done
}

/// Stops the clients when dropped.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Release);
    }
}

#[test]
#[ignore = "slow"]
fn rolling_upgrade_fails_no_request() {
    // Emulate nodes of the previous release.
    let old = ["--protocol".to_owned(), VERSION_MIN.to_string()];
    let mut cluster = Cluster::start(MEMBER_COUNT, &Spec::file().with(&old.join(" ")));
    // Do not stop any node until all of them are ready.
    cluster.wait_until_ready();
    let endpoints = cluster.endpoints();
    let draining = &AtomicUsize::new(NONE);
    let stop = &AtomicBool::new(false);
    let total = &AtomicUsize::new(0);
    thread::scope(|scope| {
        let endpoints = &endpoints[..];
        // Also stop the clients if this test fails.
        let _end = StopOnDrop(stop);
        let clients: Vec<_> = (0..CLIENT_COUNT)
            .map(|client| scope.spawn(move || run_client(client, endpoints, draining, stop, total)))
            .collect();
        for at in 0..MEMBER_COUNT {
            let before = total.load(Ordering::Acquire);
            wait_for("clients make progress", || total.load(Ordering::Acquire) > before + 50);
            let version = cluster.members[at].metric("gridkv_cluster_protocol_version");
            assert_eq!(version, u64::from(VERSION_MIN));
            eprint_line(&format!("node {at} is drained"));
            cluster.admin(at, &["drain", "--wait", "0s"]).assert_success();
            cluster.members[at].wait_until_unready("draining");
            draining.store(at, Ordering::Release);
            let output = cluster.admin(at, &["drain", "--wait", "30s"]);
            assert!(output.stdout.contains("no clients remain"), "{output:?}");
            eprint_line(&format!("node {at} stops"));
            assert!(cluster.members[at].terminate().success());
            eprint_line(&format!("node {at} starts"));
            cluster.members[at].arguments.retain(|it| !old.contains(it));
            cluster.members[at].start();
            wait_for("readiness", || cluster.members[at].is_ready());
            draining.store(NONE, Ordering::Release);
        }
        stop.store(true, Ordering::Release);
        clients
            .into_iter()
            .for_each(|client| assert!(client.join().expect("the thread succeeds") > 0));
    });
    let counted = cluster.members[0].connect().cmd("GET all");
    assert_eq!(counted, Value::Bulk(total.load(Ordering::Relaxed).to_string().into_bytes()));

    let mut version_of = |at: usize| cluster.members[at].metric("gridkv_cluster_protocol_version");
    wait_for("the upgrade", || (0..MEMBER_COUNT).all(|at| version_of(at) == u64::from(VERSION)));
    if VERSION_MIN == VERSION {
        // There is no version to downgrade to.
        return;
    }
    let member = &mut cluster.members[0];
    assert!(member.terminate().success());
    member.arguments.extend(old);
    member.launch();
    let (status, logged) = member.wait_with_log();
    assert!(!status.success() && logged.contains("cannot downgrade"), "{logged}");
}
