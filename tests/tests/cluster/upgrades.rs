//! Rolling upgrades: nodes are restarted one at a time while clients follow `/readyz`.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use gridkv_cluster::wire::{VERSION, VERSION_MIN};
use gridkv_core::resp::Value;
use gridkv_tests::client::Client;
use gridkv_tests::cluster::member::Endpoint;
use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::process::say;
use gridkv_tests::program::{command, run};
use gridkv_tests::until;

const MEMBER_COUNT: usize = 3;
const CLIENT_COUNT: usize = 4;
/// The value of `draining` when no node is being drained. No node has this index.
const NONE: usize = usize::MAX;

/// Increments a private and a shared counter on a node that accepts clients, until `stop` is
/// set. Returns the number of increments.
fn count(
    client: usize,
    endpoints: &[Endpoint],
    closed: &AtomicUsize,
    is_over: &AtomicBool,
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
    while !is_over.load(Ordering::Acquire) {
        if closed.load(Ordering::Acquire) == at {
            at = (at + 1) % MEMBER_COUNT;
            connection = None;
        }
        let connection = connection.get_or_insert_with(|| connect(at));
        let own = integer(connection.ask(&format!("INCR own:{client}")), at);
        done += 1;
        assert_eq!(own, done, "client {client} at {at}");
        integer(connection.ask("INCR all"), at);
        total.fetch_add(1, Ordering::AcqRel);
    }
    done
}

/// Stops the clients when dropped.
struct End<'a>(&'a AtomicBool);

impl Drop for End<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Release);
    }
}

#[test]
fn rolling_upgrade_fails_no_request() {
    // Emulate nodes of the previous release.
    let old = ["--protocol".to_owned(), VERSION_MIN.to_string()];
    let mut cluster = Cluster::start(MEMBER_COUNT, &Spec::file().with(&old.join(" ")));
    // Do not stop any node until all of them are ready.
    cluster.wait_until_ready();
    let endpoints = cluster.endpoints();
    let closed = &AtomicUsize::new(NONE);
    let is_over = &AtomicBool::new(false);
    let total = &AtomicUsize::new(0);
    thread::scope(|scope| {
        let endpoints = &endpoints[..];
        // Also stop the clients if this test fails.
        let _end = End(is_over);
        let clients: Vec<_> = (0..CLIENT_COUNT)
            .map(|client| scope.spawn(move || count(client, endpoints, closed, is_over, total)))
            .collect();
        for at in 0..MEMBER_COUNT {
            let before = total.load(Ordering::Acquire);
            until("clients make progress", || total.load(Ordering::Acquire) > before + 50);
            let version = cluster.members[at].metric("gridkv_cluster_protocol_version");
            assert_eq!(version, u64::from(VERSION_MIN));
            let admin = cluster.members[at].program().admin.to_string();
            say(&format!("node {at} is drained"));
            let drain = |wait| run(command(&["drain", "--wait", wait, "--admin", &admin]));
            assert!(drain("0s").status.success());
            until("the node reports draining", || {
                let (code, why) = cluster.members[at].program().page("/readyz");
                code == 503 && why.contains("draining")
            });
            closed.store(at, Ordering::Release);
            let ended = drain("30s");
            assert!(ended.out.contains("no clients remain"), "{}{}", ended.out, ended.err);
            say(&format!("node {at} stops"));
            assert!(cluster.members[at].terminate().success());
            say(&format!("node {at} starts"));
            cluster.members[at].arguments.retain(|it| !old.contains(it));
            cluster.members[at].start();
            until("readiness", || cluster.members[at].program().page("/readyz").0 == 200);
            closed.store(NONE, Ordering::Release);
        }
        is_over.store(true, Ordering::Release);
        clients
            .into_iter()
            .for_each(|client| assert!(client.join().expect("the thread succeeds") > 0));
    });
    let counted = cluster.members[0].connect().ask("GET all");
    assert_eq!(counted, Value::Bulk(total.load(Ordering::Relaxed).to_string().into_bytes()));

    let mut speaks = |at: usize| cluster.members[at].metric("gridkv_cluster_protocol_version");
    until("the upgrade", || (0..MEMBER_COUNT).all(|at| speaks(at) == u64::from(VERSION)));
    let member = &mut cluster.members[0];
    assert!(member.terminate().success());
    member.arguments.extend(old);
    member.launch();
    let (status, said) = member.wait_for_end();
    assert!(!status.success() && said.contains("cannot downgrade"), "{said}");
}
