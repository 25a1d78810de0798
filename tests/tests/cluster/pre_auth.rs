//! Unauthenticated connections and impersonation attempts must not disturb members or clients.

use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use gridkv_cluster::WallTime;
use gridkv_cluster::identity::{Credentials, DatagramAuth, Identity, Security, Trust};
use gridkv_cluster::swim::{self, Input, Swim, SwimOutput};
use gridkv_cluster::wire::preamble::{CONTROL, Preamble};
use gridkv_tests::client::{Client, bulk, ok};
use gridkv_tests::cluster::Member;
use gridkv_tests::flood::Flood;
use gridkv_tests::server::http_get;
use gridkv_tests::{DEADLINE, wait_for};
use xxhash_rust::xxh3::xxh3_64;

use crate::security::with_trusted_keys;

const PASSWORD: &str = "secret";

/// Number of unauthenticated connections to each port of a node.
const FLOOD_SIZE: usize = 2_000;

fn wall() -> WallTime {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("after 1970");
    WallTime::EPOCH + since
}

/// Returns a member's local identity, including its secret key.
fn identity_of(member: &Member) -> Credentials {
    let text = std::fs::read_to_string(member.data.join("identity.key")).expect("it has a key");
    let digit = |at: usize| u8::from_str_radix(&text[2 * at..2 * at + 2], 16).expect("digits");
    let identity = Identity::from_secret(std::array::from_fn(digit));
    let security = Security::Sign(Trust::Keys(vec![identity.public()]));
    Credentials { identity, security, cluster: "gridkv".to_owned() }
}

/// Checks that a client can authenticate, write and read.
fn assert_serves(member: &mut Member, round: usize) {
    let mut client: Client = member.connect();
    client.cmd_ok(&format!("AUTH {PASSWORD}"));
    client.cmd_ok(&format!("SET key {round}"));
    assert_eq!(client.cmd("GET key"), bulk(round.to_string()));
}

/// Idle, slow and partial unauthenticated connections flood all ports of two members while the
/// third one restarts.
#[test]
#[ignore = "slow"]
fn unauthenticated_flood_does_not_disturb_the_cluster() {
    let mut cluster = with_trusted_keys("sign");
    for member in &mut cluster.members {
        member.kill();
        let more = ["--password", PASSWORD, "--admin-auth", "false", "--max-clients", "1000"];
        member.arguments.extend(more.map(str::to_owned));
    }
    cluster.start_all();
    // A node that has just started briefly tells clients to retry.
    cluster.wait_until_ready();
    let preamble = Preamble::new(CONTROL, false).encode();
    let mut floods = Vec::new();
    for member in &mut cluster.members[..2] {
        let (clients, admin) = (member.program().address, member.program().admin);
        floods.push(Flood::start(clients, FLOOD_SIZE, b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$9000\r\n"));
        floods.push(Flood::start(member.address, FLOOD_SIZE, &preamble));
        floods.push(Flood::start(admin, FLOOD_SIZE, b"GET /metrics HTTP/1.1\r\nHost: gridkv"));
    }
    let (mut round, mut is_restarted) = (0, false);
    while !is_restarted || floods.iter().any(|it| it.connected_count() < FLOOD_SIZE) {
        // On a busy machine, a flood at a fixed rate outpaces `accept`. Each round would then only
        // measure the wait in the kernel's backlog.
        let connected_count = || floods.iter().map(Flood::connected_count).min().unwrap();
        let goal = FLOOD_SIZE.min(connected_count() + 1);
        floods.iter().for_each(|flood| flood.allow(FLOOD_SIZE / 20));
        wait_for("the flood advances", || connected_count() >= goal);
        round += 1;
        for member in &mut cluster.members[..2] {
            assert_serves(member, round);
            let admin = member.program().admin;
            assert_eq!(http_get(admin, "/healthz"), (200, "ok\n".to_owned()));
            assert_eq!(http_get(admin, "/readyz"), (200, "ready\n".to_owned()));
        }
        if round == 20 {
            floods.iter().for_each(|flood| flood.allow(FLOOD_SIZE / 2));
            cluster.members[2].kill_and_restart();
            // If the flood comes from the same IP address, only health probes are guaranteed a
            // connection to the admin port.
            cluster.wait_for_state(2, 0, "alive");
            let mut client = cluster.members[2].connect();
            client.cmd_ok(&format!("AUTH {PASSWORD}"));
            wait_for("the member is back", || client.cmd("SET key 20") == ok());
            is_restarted = true;
        }
    }
    drop(floods);
    let rejected = "gridkv_cluster_unauthenticated_disconnects_total";
    assert!(cluster.members[0].metric(rejected) > 0);
}

/// An attacker with one member's key claims to be another member that was started earlier.
#[test]
#[ignore = "slow"]
fn impersonation_does_not_stop_another_member() {
    let mut cluster = with_trusted_keys("sign");
    let (attacker, victim) = (identity_of(&cluster.members[2]), cluster.members[0].address);
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(20))).unwrap();
    let claimed = swim::LocalNode {
        id: identity_of(&cluster.members[0]).identity.id(),
        address: socket.local_addr().unwrap(),
        started_ms: 1,
        cluster: xxh3_64(b"gridkv"),
    };
    let now = gridkv_cluster::Instant::ZERO;
    let mut swim = Swim::new(swim::Config::lan(), claimed, 1, now);
    let mut seal = DatagramAuth::new(wall().as_millis());
    let refused = "gridkv_cluster_datagrams_refused_total";
    let before = cluster.members[0].metric(refused);
    for _ in 0..10 {
        swim.handle(now, Input::DuplicateIdentity(victim));
        while let Some(output) = swim.poll_output() {
            if let SwimOutput::Datagram { to, bytes } = output {
                socket.send_to(&seal.seal(&attacker, wall(), &bytes), to).unwrap();
            }
        }
        swim = Swim::new(swim::Config::lan(), claimed, 1, now);
    }
    cluster.members[0].wait_for_metric(refused, before + 10);
    // No node sends a follow-up query, so the attacker has no chance to confirm the claim.
    assert!(socket.recv_from(&mut [0; 2_048]).is_err());
    cluster.members[0].connect().cmd_ok("SET key value");
}

/// A third party sends forged datagrams in the names of all members. Within 50 ms, it sends more
/// than a node verifies in a second.
#[test]
#[ignore = "slow"]
fn forged_datagrams_cause_no_false_deaths() {
    let mut cluster = with_trusted_keys("sign");
    let forge = |member: &Member| {
        let run = wall().as_millis();
        let mut forged = DatagramAuth::new(run).seal(&identity_of(member), wall(), b"lies");
        *forged.last_mut().unwrap() ^= 1;
        forged
    };
    let forged: Vec<Vec<u8>> = cluster.members.iter().map(forge).collect();
    let addresses: Vec<_> = cluster.members.iter().map(|member| member.address).collect();
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
            let started_at = Instant::now();
            while !stop.load(Ordering::Acquire) && started_at.elapsed() < DEADLINE {
                for forged in forged.iter().cycle().take(30) {
                    for address in &addresses {
                        // A full socket drops some datagrams, as a network would.
                        let _ = socket.send_to(forged, address);
                    }
                }
                thread::sleep(Duration::from_millis(2));
            }
        });
        let refused = "gridkv_cluster_datagrams_refused_total";
        let is_flooded = |member: &mut Member| member.metric(refused) > 30_000;
        wait_for("a flood of forged datagrams", || cluster.members.iter_mut().all(is_flooded));
        stop.store(true, Ordering::Release);
    });
    for member in &mut cluster.members {
        assert_eq!(member.count_in_log(&["is unreachable: dead"]), 0);
    }
}
