//! Invalid data from unauthenticated peers on the cluster port.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::time::SystemTime;

use gridkv_cluster::WallTime;
use gridkv_cluster::identity::{Credentials, DatagramAuth, Identity, Security, Trust};
use gridkv_cluster::wire::frame::{FrameWriter, Kind};
use gridkv_cluster::wire::preamble::{CONTROL, Preamble};
use gridkv_tests::DEADLINE;
use gridkv_tests::client::{bulk, numbered_keys};
use gridkv_tests::cluster::{Cluster, Member, Spec};

const REFUSED: &str = "gridkv_cluster_links_refused_total";
const DATAGRAMS_REFUSED: &str = "gridkv_cluster_datagrams_refused_total";

/// Returns deterministic pseudo-random bytes.
fn noise(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    fastrand::Rng::with_seed(7).fill(&mut bytes);
    bytes
}

/// Sends bytes on a new connection and waits until the node closes it.
fn assert_closed_after(address: SocketAddr, bytes: &[u8]) {
    let mut stream = TcpStream::connect(address).expect("the port is open");
    stream.set_read_timeout(Some(DEADLINE)).expect("the timeout is not zero");
    // The node may close the connection before everything is written.
    let _ = stream.write_all(bytes);
    if let Err(error) = stream.read_to_end(&mut Vec::new()) {
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset, "{bytes:?}");
    }
}

#[test]
#[ignore = "slow"]
fn garbage_on_cluster_port_is_harmless() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    let address = cluster.members[0].address;
    let mut client = cluster.members[0].connect();
    client.cmd_ok("SET key value");
    let refused = cluster.members[0].metric(REFUSED);
    let preamble = Preamble::new(CONTROL, false).encode();
    let with_preamble = |bytes: &[u8]| [&preamble[..], bytes].concat();
    // A well-formed frame header that announces a 4 GB body.
    let mut oversized = vec![0; 48];
    FrameWriter::default().write(Kind::Handshake, 0, &[0; 8], &mut oversized);
    let mut oversized = oversized.split_off(48);
    oversized[8..12].copy_from_slice(&u32::MAX.to_le_bytes());
    let other_shard = Preamble::new(999, false).encode();
    let inputs: [Vec<u8>; 7] = [
        noise(16),
        noise(100_000),
        b"GET / HTTP/1.1\r\nHost: gridkv\r\n\r\n".to_vec(),
        with_preamble(&noise(4_096)),
        with_preamble(
            b"GET / HTTP/1.1\r\nHost: gridkv\r\nAccept: everything that there is\r\n\r\n",
        ),
        with_preamble(&oversized),
        other_shard.to_vec(),
    ];
    for input in &inputs {
        assert_closed_after(address, input);
    }
    cluster.members[0].wait_for_metric(REFUSED, refused + inputs.len() as u64);
    // After a partial preamble, the node waits only briefly for the rest.
    assert_closed_after(address, &preamble[..7]);
    assert_eq!(client.cmd("GET key"), bulk("value"));
    cluster.wait_until_healthy();
}

#[test]
#[ignore = "slow"]
fn idle_connection_flood_uses_bounded_memory() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    let address = cluster.members[0].address;
    let mut client = cluster.members[0].connect();
    let before = cluster.members[0].program().resident_bytes();
    let idle: Vec<TcpStream> = (0..2_000).map(|_| TcpStream::connect(address).unwrap()).collect();
    client.set_each(&numbered_keys(100), "value");
    cluster.members[0].wait_for_metric(REFUSED, 1_500);
    let grown = cluster.members[0].program().resident_bytes().saturating_sub(before);
    assert!(grown < 32 << 20, "{grown} bytes for unauthenticated connections");
    drop(idle);
    cluster.wait_until_healthy();
}

#[test]
#[ignore = "slow"]
fn invalid_datagrams_are_counted_and_dropped() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    let address = cluster.members[0].address;
    let before = cluster.members[0].metric(DATAGRAMS_REFUSED);
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let inputs =
        [noise(1), noise(64), noise(1_400), noise(9_000), b"GKVD\x01\0\0\0".to_vec(), Vec::new()];
    for input in &inputs {
        socket.send_to(input, address).unwrap();
    }
    cluster.members[0].wait_for_metric(DATAGRAMS_REFUSED, before + inputs.len() as u64);
    cluster.wait_until_healthy();
    cluster.members[1].connect().cmd_ok("SET key value");
}

/// A datagram from a trusted sender is accepted once. Modified datagrams and those from untrusted
/// senders are never accepted.
#[test]
#[ignore = "slow"]
fn replayed_or_altered_datagrams_are_dropped() {
    let sender = |number: u8| Credentials {
        identity: Identity::from_secret([number; 32]),
        security: Security::Sign(Trust::Keys(Vec::new())),
        cluster: "gridkv".to_owned(),
    };
    let (trusted, untrusted) = (sender(1), sender(2));
    let mut cluster = Cluster::new(3, &Spec::memory().with("--cluster-security sign"));
    let mut keys: Vec<String> = cluster.members.iter().map(Member::keygen).collect();
    keys.push(trusted.identity.public().to_string());
    cluster.set_all("--trusted-keys", &keys.join(","));
    cluster.start_all();
    let before = cluster.members[0].metric(DATAGRAMS_REFUSED);
    let status = cluster.members[0].status();
    let (socket, target) = (UdpSocket::bind("127.0.0.1:0").unwrap(), cluster.members[0].address);
    let millis = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_millis();
    let wall = WallTime::from_millis(u64::try_from(millis).unwrap());
    let seal =
        |local: &Credentials| DatagramAuth::new(wall.as_millis()).seal(local, wall, &noise(64));
    let mut captured = seal(&trusted);
    let send = |bytes: &[u8]| socket.send_to(bytes, target).unwrap();
    for _ in 0..5 {
        send(&captured);
    }
    for at in [10, 20, 50, 60, 80, captured.len() - 1] {
        captured[at] ^= 1;
        send(&captured);
        captured[at] ^= 1;
    }
    send(&seal(&untrusted));
    // Four replays, six altered datagrams and one from an untrusted sender.
    let refused = 4 + 6 + 1;
    cluster.members[0].wait_for_metric(DATAGRAMS_REFUSED, before + refused);
    let after = cluster.members[0].status();
    let members = |status: &serde_json::Value| -> Vec<_> {
        let members = status["members"].as_array().expect("a list").iter();
        members.map(|it| (it["identity"].clone(), it["state"].clone())).collect()
    };
    assert_eq!(members(&after), members(&status));
    assert_eq!(after["epoch"], status["epoch"]);
    assert_eq!(cluster.members[0].metric(DATAGRAMS_REFUSED), before + refused);
    cluster.members[2].connect().cmd_ok("SET key value");
}
