//! Members that are killed together and restart at different addresses, like deleted pods or
//! containers that get their addresses in start order.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Instant;

use gridkv_tests::client::text;
use gridkv_tests::cluster::load::{Load, Options, verify_clients};
use gridkv_tests::cluster::{Cluster, Member, Spec, free_address};
use gridkv_tests::process::eprint_line;
use gridkv_tests::seed;
use gridkv_tests::slot_map::core_ports;
use gridkv_tests::wait_for;

/// Gives a stopped node a new address, and the addresses of all nodes as seeds.
fn reconfigure(member: &mut Member, address: SocketAddr, all: &[SocketAddr]) {
    member.unset("--bootstrap");
    let all: Vec<String> = all.iter().map(ToString::to_string).collect();
    member.set("--join", &all.join(","));
    member.set_address(address);
}

/// Kills all nodes and restarts them at these addresses.
fn restart_at(cluster: &mut Cluster, addresses: &[SocketAddr]) {
    cluster.members.iter_mut().for_each(Member::send_kill);
    for (member, address) in cluster.members.iter_mut().zip(addresses) {
        member.wait();
        reconfigure(member, *address, addresses);
        member.launch();
    }
    cluster.members.iter_mut().for_each(Member::wait_until_ready);
}

/// Returns the members' cluster addresses and client addresses, as reported by one node.
fn reported_addresses(member: &mut Member) -> [BTreeSet<String>; 2] {
    let status = member.status();
    let members = status["members"].as_array().expect("members").iter();
    let addresses =
        members.map(|it| it["address"].as_str().expect("a string").to_owned()).collect();
    let nodes = text(&member.connect().cmd("CLUSTER NODES"));
    let client = |line: &str| {
        let (address, _) = line.split_once('@').expect("a port for nodes");
        address.rsplit_once(' ').expect("an identity").1.to_owned()
    };
    [addresses, nodes.lines().map(client).collect()]
}

fn check_address_changes(spec: &Spec, seed: u64) {
    let mut cluster = Cluster::start(3, &spec.clone().with("--cores 1"));
    let options = Options { endpoints: vec![cluster.endpoints(); 4], key_count: 60, seed };
    let load = Load::start(&options);
    load.wait_for_streak("the load runs", 100);
    let fresh: Vec<SocketAddr> = (0..3).map(|_| free_address()).collect();
    let rotated = [fresh[1], fresh[2], fresh[0]];
    for addresses in [&fresh[..], &rotated[..]] {
        restart_at(&mut cluster, addresses);
        let started = Instant::now();
        load.wait_for_streak("service at the new addresses", 30);
        eprint_line(&format!("{:.2?} after their start all clients are served", started.elapsed()));
        cluster.wait_until_healthy();
        let master = |it: &mut Member| format!("127.0.0.1:{}", core_ports(&mut it.connect())[0]);
        let clients = cluster.members.iter_mut().map(master);
        let clients: BTreeSet<String> = clients.collect();
        for member in &mut cluster.members {
            let expected = addresses.iter().map(ToString::to_string).collect();
            let expected = [expected, clients.clone()];
            wait_for("all addresses are known", || reported_addresses(member) == expected);
        }
    }
    let mut accounts = load.stop().expect("no write is lost");
    for member in &mut cluster.members {
        verify_clients(member, "quorum", &mut accounts);
    }
}

#[test]
#[ignore = "slow"]
fn cluster_restarts_at_new_addresses() {
    check_address_changes(&Spec::file(), seed(0xad));
}

#[test]
#[ignore = "slow"]
fn cluster_with_secret_restarts_at_new_addresses() {
    check_address_changes(&Spec::file().with("--cluster-secret correct-horse"), seed(0xae));
}
