//! Clusters behave the same on every transport, and a transport mismatch is reported.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

use gridkv_net::ring::Interest;
use gridkv_net::transport::{Identity, Options, Registry, Streams};
use gridkv_tests::assert_contains;
use gridkv_tests::client::bulk;
use gridkv_tests::cluster::{Cluster, Member, Spec, free_address};
use gridkv_tests::server::run_cli;
use rustix::event::{PollFd, PollFlags, poll};

use super::basics::check_cross_node_reads;
use super::security::with_trusted_keys;

/// Runs a scenario that passes over TCP, and checks the nodes' link counters.
fn check_replication(mut cluster: Cluster) {
    check_cross_node_reads(&mut cluster);
    let member = &mut cluster.members[0];
    let status = member.status();
    let peers = status["peers"].as_array().expect("a list");
    assert_eq!(peers.len(), 2, "{status:#}");
    for peer in peers {
        for name in ["links", "bytes_in", "bytes_out", "messages_in", "messages_out"] {
            assert!(peer[name].as_u64() > Some(0), "{name}: {peer:#}");
        }
        assert!(peer["round_trip_us"].as_u64().is_some(), "{peer:#}");
    }
    let (_, page) = member.program().http_get("/metrics");
    assert_contains(&page, &["gridkv_cluster_peer_messages_in_total{peer=\"n2\"} "]);
}

#[test]
#[ignore = "slow"]
fn cluster_replicates_over_tls() {
    check_replication(with_trusted_keys("sign --transport tls"));
}

#[test]
#[ignore = "slow"]
fn cluster_replicates_over_quic() {
    check_replication(with_trusted_keys("sign --transport quic"));
}

/// QUIC also works without trusted keys, because each node has its own key.
#[test]
#[ignore = "slow"]
fn killed_node_reconnects_over_quic() {
    let mut cluster = Cluster::start(3, &Spec::file().with("--transport quic"));
    let long = "value".repeat(100_000);
    cluster.members[2].connect_at("all").cmd_ok(&format!("SET key {long}"));
    cluster.kill_and_detect(&[2]);
    cluster.members[0].connect().cmd_ok("SET missed value");
    cluster.members[2].start();
    cluster.wait_until_healthy();
    cluster.wait_until_caught_up();
    let mut client = cluster.members[2].connect_at("one");
    assert_eq!(client.cmd("GET key"), bulk(&long));
    assert_eq!(client.cmd("GET missed"), bulk("value"));
}

#[test]
#[ignore = "slow"]
fn transport_mismatch_is_reported() {
    for [members, joiner, line] in [
        ["quic", "tcp", "a node without QUIC is refused"],
        ["tcp", "quic", "a node with QUIC is refused"],
    ] {
        let mut cluster = Cluster::start(1, &Spec::memory().with("--transport").with(members));
        let other = cluster.add_joiner();
        cluster.members[other].set("--transport", joiner);
        cluster.members[other].launch();
        let logged = cluster.members[0].wait_for_log(&[line, "`transport` must be the same"]);
        assert_contains(&logged, &["WARN"]);
    }
}

#[test]
fn invalid_transport_lists_the_valid_ones() {
    let address = free_address().to_string();
    for (options, expected) in [
        ("--transport pigeon", "expected one of quic, tcp, tls"),
        ("--transport tls", "`cluster_secret`"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let mut args = vec!["--cluster", &address, "--data", dir.path().to_str().unwrap()];
        args.extend(options.split(' '));
        let output = run_cli(&args);
        output.assert_failure("transport");
        output.assert_failure(expected);
    }
}

/// Acts as a man in the middle: relays data between two nodes over a separate connection to each.
fn man_in_the_middle(listen: SocketAddr, target: SocketAddr) {
    let options = Options {
        address: listen,
        identity: Identity::from_secret([7; 32]),
        peer_timeout: Duration::from_secs(10),
        keepalive: Duration::from_secs(1),
    };
    let quic = Registry::new().get("quic").expect("it is built in").open(&options);
    let quic = quic.expect("a free address");
    let wait = |descriptor: &OwnedFd| {
        poll(&mut [PollFd::new(descriptor, PollFlags::IN)], None).expect("poll succeeds");
    };
    let accept = |streams: &dyn Streams| loop {
        if let Some((socket, _)) = streams.accept().expect("a descriptor") {
            return socket;
        }
        wait(streams.accept_fd());
    };
    loop {
        let dialled = accept(&*quic.streams);
        let upstream = quic.streams.dial(target).expect("the dial starts");
        assert_eq!(upstream.interest, Interest::Readable);
        wait(&upstream.socket);
        quic.streams.finish_dial(&upstream.socket).expect("the node listens");
        let mut buffer = [0; 4_096];
        'relay: loop {
            let mut both = [&dialled, &*upstream.socket].map(|it| PollFd::new(it, PollFlags::IN));
            poll(&mut both, None).expect("poll succeeds");
            for [from, to] in [[&dialled, &*upstream.socket], [&*upstream.socket, &dialled]] {
                match rustix::io::read(from, &mut buffer) {
                    Ok(0) => break 'relay,
                    Ok(len) if rustix::io::write(to, &buffer[..len]) != Ok(len) => break 'relay,
                    Ok(_) | Err(rustix::io::Errno::AGAIN) => {}
                    Err(_) => break 'relay,
                }
            }
        }
    }
}

#[test]
fn quic_links_admit_no_middleman() {
    let mut cluster = Cluster::new(1, &Spec::memory().with("--transport quic"));
    let proxy = free_address();
    cluster.add_node(Some(proxy));
    let target = cluster.members[0].address;
    std::thread::spawn(move || man_in_the_middle(proxy, target));
    cluster.members.iter_mut().for_each(Member::launch);
    cluster.members[1].wait_for_log(&["possible man-in-the-middle"]);
}
