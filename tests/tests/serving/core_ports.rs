//! The core ports of a standalone node: their numbers, their slots and their redirects.

use std::net::{SocketAddr, TcpListener};

use gridkv_core::resp::Value;
use gridkv_tests::assert_contains;
use gridkv_tests::client::{Client, bulk, integer, items, numbered_keys, ok, text};
use gridkv_tests::cluster::free_address;
use gridkv_tests::node::{Node, SHAPES, builder, with};
use gridkv_tests::slot_map::{SlotMap, assert_each_once, core_ports, forwarded_count};

/// Keys of the first and the second half of the slots.
const OWN: &str = "b";
const OTHER: &str = "a";

/// Returns a node, its map, and a connection to the master of [`OWN`].
fn connect_to_first_core() -> (Node, SlotMap, Client) {
    let node = Node::on_two_cores();
    let map = SlotMap::fetch(&mut node.connect());
    let client = Client::connect(map.addresses_of(OWN)[0]);
    (node, map, client)
}

#[test]
fn routed_requests_never_cross_cores() {
    for node in Node::of_each_shape() {
        let map = SlotMap::fetch(&mut node.connect());
        assert_eq!((map.0.len(), map.replicas().len()), (node.engine().core_count(), 0));
        let set = |key: &String| {
            let mut client = Client::connect(map.addresses_of(key)[0]);
            client.call_ok(&["SET", key, "value"]);
            client
        };
        let mut clients: Vec<Client> = numbered_keys(60).iter().map(set).collect();
        assert_eq!(forwarded_count(&mut clients[0]), 0);
        assert_eq!(SlotMap::fetch(&mut clients[0]), map);
    }
}

#[test]
fn core_ports_count_each_subscriber_once() {
    for node in Node::of_each_shape() {
        let map = SlotMap::fetch(&mut node.connect());
        let mut subscribers = map.connect_masters();
        subscribers.push(node.connect());
        subscribers.iter_mut().for_each(|it| drop(it.cmd("SUBSCRIBE news")));
        let count = |mut it: Client| integer::<usize>(&items(&it.cmd("PUBSUB NUMSUB news"))[1]);
        assert_eq!(map.connect_masters().into_iter().map(count).sum::<usize>(), subscribers.len());
        assert_eq!(count(node.connect()), subscribers.len());
    }
}

#[test]
fn core_ports_partition_scans_and_counts() {
    let node = Node::start(SHAPES[2]);
    let mut main = node.connect();
    main.fill(200);
    let mut masters = SlotMap::fetch(&mut main).connect_masters();
    assert_each_once(&mut masters, 200);
    for client in &mut masters {
        let keys = format!("db0:keys={},", integer::<u64>(&client.cmd("DBSIZE")));
        assert_contains(&text(&client.cmd("INFO")), &[&keys, "cluster_enabled:1"]);
        let address = client.stream().peer_addr().unwrap();
        let myself = format!("{} {address}@0 myself,master ", text(&client.cmd("CLUSTER MYID")));
        assert_contains(&text(&client.cmd("CLUSTER NODES")), &[&myself]);
    }
    assert_contains(&text(&main.cmd("INFO")), &["db0:keys=200,", "cluster_enabled:0"]);
    assert_contains(&text(&main.cmd("CLUSTER INFO")), &["slots_ok:16384", "cluster_size:2"]);
    assert_eq!(main.scan("COUNT 50").len(), 200);
    masters[0].cmd_ok("FLUSHALL");
    assert_eq!(main.cmd("DBSIZE"), Value::Integer(0));
}

#[test]
fn other_cores_keys_are_redirected() {
    let (node, map, mut client) = connect_to_first_core();
    for line in ["SET a 1", "GET a", "MSET a 1 {a}x 2", "RENAME a {a}x", "EVAL return(1) 1 a"] {
        assert_eq!(client.cmd_error(line), map.moved(OTHER), "{line}");
    }
    assert_eq!(node.connect().cmd("DBSIZE"), Value::Integer(0));
    assert_contains(&text(&client.cmd("INFO errorstats")), &["errorstat_MOVED:count=5"]);
    for line in ["EVAL return(0) 1 b", "EVAL return(0) 0 a", "SPUBLISH a message"] {
        assert_eq!(client.cmd(line), Value::Integer(0), "{line}");
    }
}

#[test]
fn requests_that_cannot_follow_redirects_are_served() {
    let (_node, _, mut client) = connect_to_first_core();
    client.cmd_ok("MSET a 1 b 2");
    client.send(&["CLIENT", "REPLY", "SKIP"]);
    client.send(&["INCR", OTHER]);
    assert_eq!(client.cmd("GRIDKV WITH one GET a"), bulk("2"));
    assert_eq!(client.exec(&[&["SET", OTHER, "3"]]), Some(vec![ok()]));
    client.cmd_ok("WATCH a");
    assert_eq!(client.cmd("GET a"), bulk("3"));
    assert_eq!(client.exec(&[&["SET", OTHER, "4"]]), Some(vec![ok()]));
}

#[test]
fn transaction_does_not_overtake_a_redirected_write() {
    let (node, map, mut client) = connect_to_first_core();
    assert_eq!(client.cmd_error("SET a 1"), map.moved(OTHER));
    client.cmd_ok("MULTI");
    assert_eq!(client.cmd_error("SET a 2"), map.moved(OTHER));
    client.assert_error("EXEC", "EXECABORT");
    assert_eq!(node.connect().cmd("GET a"), Value::Null);
}

#[test]
fn capped_cores_share_one_master() {
    let node = Node::start_with(SHAPES[1], &[("core_ports_max", "1")]);
    let map = SlotMap::fetch(&mut node.connect());
    assert_eq!(map.0.len(), 1);
    let mut clients: Vec<Client> = (0..6).flat_map(|_| map.connect_masters()).collect();
    clients.iter_mut().for_each(|client| client.cmd_ok("SET a 1"));
    assert!((1..6).contains(&forwarded_count(&mut clients[0])), "both cores have clients");
    clients[0].cmd_ok("SET b 1");
    assert_eq!(clients[0].cmd("DBSIZE"), Value::Integer(2));
}

#[test]
fn disabled_core_ports_disable_cluster_commands() {
    let node = Node::start_with(SHAPES[1], &[("core_ports", "off")]);
    for line in ["CLUSTER INFO", "CLUSTER SLOTS", "READONLY"] {
        node.connect().assert_error(line, "ERR This instance has cluster support disabled");
    }
}

#[test]
fn default_ports_follow_the_main_port() {
    let ip = free_address().ip();
    let at = |port| builder(SHAPES[1]).listen(SocketAddr::new(ip, port));
    let nodes = [at(7_401), at(7_402), with(at(7_404), "announce", "node.example:7403")];
    let nodes = nodes.map(Node::open);
    let ports = nodes.each_ref().map(|node| core_ports(&mut node.connect()));
    assert_eq!(ports, [[16_700, 16_702], [16_800, 16_802], [16_900, 16_902]]);
    let mut announced = Client::connect(SocketAddr::new(ip, 16_900));
    assert_eq!(announced.cmd_error("GET a"), "MOVED 15495 node.example:16902");
}

#[test]
fn only_configured_ports_must_be_free() {
    let ip = free_address().ip();
    let _occupied = TcpListener::bind((ip, 16_702)).unwrap();
    let options = |first| with(builder(SHAPES[1]).listen((ip, 7_401).into()), "core_ports", first);
    for (first, reason) in [("16700", "16702"), ("65535", "exceeds port 65535")] {
        assert_contains(&options(first).open().unwrap_err().to_string(), &[reason]);
    }
    assert_eq!(core_ports(&mut Node::open(options("16704")).connect()), [16_704, 16_706]);
    let node = Node::open(options("auto"));
    for mut client in SlotMap::fetch(&mut node.connect()).connect_masters() {
        assert_eq!(items(&client.cmd("CLUSTER SHARDS")).len(), 2);
    }
}
