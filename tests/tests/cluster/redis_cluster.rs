//! The cluster as Redis Cluster clients see it: the actual slot placement, reachable addresses, and
//! scans that return each key once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use gridkv_cluster::ClientSlot;
use gridkv_core::resp::Value;
use gridkv_tests::client::{Client, bulk, integer, items, ok, scan_with, text};
use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::slot_map::{assert_each_once, core_ports};
use gridkv_tests::{assert_contains, wait_for};

/// The parsed reply to `CLUSTER SLOTS`: the host and port of each slot's nodes, master first.
type Slots = BTreeMap<u16, Vec<(String, u16)>>;

fn slots(client: &mut Client) -> Slots {
    let mut slots = Slots::new();
    for run in items(&client.cmd("CLUSTER SLOTS")) {
        let [first, last, nodes @ ..] = items(run) else { panic!("a run, not {run:?}") };
        let node = |node| (text(&items(node)[0]), integer(&items(node)[1]));
        let nodes: Vec<_> = nodes.iter().map(node).collect();
        for slot in integer::<u16>(first)..=integer::<u16>(last) {
            assert!(slots.insert(slot, nodes.clone()).is_none(), "slot {slot} is shown twice");
        }
    }
    slots
}

/// Returns the fields of each line of `CLUSTER NODES`, keyed by the node's address.
fn nodes(client: &mut Client) -> BTreeMap<(String, u16), Vec<String>> {
    let lines = text(&client.cmd("CLUSTER NODES"));
    let node = |line: &str| {
        let fields: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let (address, _) = fields[1].split_once('@').expect("a port for nodes");
        let (host, port) = address.rsplit_once(':').expect("a port");
        ((host.to_owned(), port.parse().expect("a port")), fields)
    };
    lines.lines().map(node).collect()
}

/// Returns the slots listed in a line of `CLUSTER NODES`.
fn slots_of(fields: &[String]) -> BTreeSet<u16> {
    let range = |range: &String| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        first.parse::<u16>().expect("a slot")..=last.parse::<u16>().expect("a slot")
    };
    fields[8..].iter().flat_map(range).collect()
}

/// Returns each master in `CLUSTER SHARDS` with its slots and the number of nodes in its shard.
fn shards(client: &mut Client) -> BTreeMap<(String, u16), (BTreeSet<u16>, usize)> {
    let reply = client.cmd("CLUSTER SHARDS");
    let shard = |shard: &Value| {
        let [_, ranges, _, nodes] = items(shard) else { panic!("a shard, not {shard:?}") };
        let ranges = items(ranges).chunks(2);
        let slots = ranges.flat_map(|it| integer::<u16>(&it[0])..=integer::<u16>(&it[1])).collect();
        let nodes = items(nodes);
        let field = |node: &Value, name: &str| {
            let pairs = items(node).chunks(2);
            pairs.into_iter().find(|it| text(&it[0]) == name).expect("a field")[1].clone()
        };
        let roles: Vec<String> = nodes.iter().map(|node| text(&field(node, "role"))).collect();
        assert_eq!(roles[0], "master");
        assert!(roles[1..].iter().all(|role| role == "replica"), "{roles:?}");
        let (host, port) = (field(&nodes[0], "endpoint"), field(&nodes[0], "port"));
        ((text(&host), integer(&port)), (slots, nodes.len()))
    };
    items(&reply).iter().map(shard).collect()
}

fn info(client: &mut Client, line: &str) -> BTreeMap<String, String> {
    let text = text(&client.cmd(line));
    let pairs = text.lines().filter_map(|line| line.split_once(':'));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Replicas migrate between all members as the cluster grows from three to five nodes, and no data
/// is lost.
#[test]
#[ignore = "slow"]
fn even_ranges_are_shown_after_joins() {
    let mut cluster = Cluster::start(3, &Spec::memory().with("--cores 1 --virtual-nodes 1"));
    cluster.members[0].connect().fill(300);
    for _ in 0..2 {
        cluster.add_joiner();
    }
    cluster.start_all();
    let reads = (0..300).map(|key| format!("GET key:{key}"));
    let mut client = cluster.members[4].connect();
    assert_eq!(client.pipeline(reads), vec![bulk("value"); 300]);
    assert_eq!(cluster.wait_for_masters(5).0.len(), 5);
    for fields in nodes(&mut client).values() {
        assert_eq!((fields[8..].len(), slots_of(fields).len() / 10), (1, 327), "{fields:?}");
    }
}

#[test]
#[ignore = "slow"]
fn every_node_reports_the_actual_slot_placement() {
    let mut cluster = Cluster::start(5, &Spec::memory().with("--cores 1 --replicas 2"));
    let mut writer = cluster.members[0].connect_at("all");
    writer.fill(300);
    cluster.wait_for_masters(5);
    let mut clients = cluster.connect_all();
    let placed = slots(&mut clients[0]);
    assert_eq!(placed.len(), 16_384);
    let masters: BTreeSet<_> = placed.values().map(|nodes| nodes[0].clone()).collect();
    assert_eq!(masters.len(), 5);
    let ports: Vec<Vec<u16>> = clients.iter_mut().map(core_ports).collect();
    // Exactly the listed nodes hold the keys.
    for number in 0..300 {
        let slot = ClientSlot::for_key(format!("key:{number}").as_bytes()).number();
        let named: BTreeSet<u16> = placed[&slot].iter().map(|(_, port)| *port).collect();
        for (ports, client) in ports.iter().zip(&mut clients) {
            let count = client.cmd(&format!("CLUSTER COUNTKEYSINSLOT {slot}"));
            let is_named = ports.iter().any(|port| named.contains(port));
            assert_eq!(count != Value::Integer(0), is_named, "slot {slot} at {ports:?}");
        }
    }
    for client in &mut clients {
        let reported = slots(client);
        assert_eq!(reported, placed);
        let (nodes, shards) = (nodes(client), shards(client));
        let id = text(&client.cmd("CLUSTER MYID"));
        let myself: Vec<_> = nodes.values().filter(|it| it[2].starts_with("myself")).collect();
        assert!(myself.len() == 1 && myself[0][0] == id, "{myself:?}");
        for (address, fields) in &nodes {
            assert_eq!(fields[2].trim_start_matches("myself,"), "master");
            let led = reported.iter().filter(|(_, nodes)| nodes[0] == *address);
            let led: BTreeSet<u16> = led.map(|(slot, _)| *slot).collect();
            assert_eq!(slots_of(fields), led);
            assert_eq!(shards[address].0, led);
        }
        assert_eq!(info(client, "INFO cluster")["cluster_enabled"], "1");
        assert_eq!(info(client, "INFO server")["redis_mode"], "standalone");
        let enabled = client.cmd("CONFIG GET cluster-enabled");
        assert_eq!(text(&items(&enabled)[1]), "yes");
        let state = info(client, "CLUSTER INFO");
        for (name, expected) in [
            ("cluster_enabled", "1"),
            ("cluster_state", "ok"),
            ("cluster_slots_assigned", "16384"),
            ("cluster_slots_ok", "16384"),
            ("cluster_known_nodes", "5"),
            ("cluster_size", "5"),
        ] {
            assert_eq!(state[name], expected, "{name}");
        }
    }
}

/// The slots of a dead node are led by the nodes that hold their other replicas.
#[test]
#[ignore = "slow"]
fn replicas_lead_a_dead_nodes_slots() {
    let mut cluster = Cluster::start(3, &Spec::memory().with("--cores 1"));
    let mut client = cluster.members[0].connect();
    cluster.wait_for_masters(3);
    let all = shards(&mut client);
    assert!(all.values().all(|(_, count)| *count == 3), "all have replicas of all slots: {all:?}");
    let before = slots(&mut client);
    let dead_port = cluster.members[2].program().address.port();
    let dead_ports = core_ports(&mut cluster.members[2].connect());
    cluster.kill_and_detect(&[2]);
    let after = slots(&mut client);
    assert_eq!(after.len(), 16_384);
    for (slot, nodes) in &after {
        assert!(
            nodes.iter().all(|(_, port)| !dead_ports.contains(port)),
            "slot {slot} at {nodes:?}"
        );
        let previous = &before[slot];
        if previous[0].1 != dead_ports[0] {
            assert_eq!(nodes[0], previous[0], "live masters keep their slots");
        }
    }
    let state = info(&mut client, "CLUSTER INFO");
    assert_eq!((&*state["cluster_state"], &*state["cluster_size"]), ("ok", "2"));
    let fields: Vec<_> = nodes(&mut client).into_iter().filter(|it| it.0.1 == dead_port).collect();
    assert_eq!((&*fields[0].1[2], fields[0].1.len()), ("master,fail", 8));
    // One of three replicas is not a quorum, either for requests or for the readiness check.
    cluster.members[1].kill();
    wait_for("the cluster fails", || info(&mut client, "CLUSTER INFO")["cluster_state"] == "fail");
    assert_eq!(info(&mut client, "CLUSTER INFO")["cluster_slots_fail"], "16384");
    assert_eq!(cluster.members[0].program().http_get("/readyz").0, 503);
}

/// Returns all addresses in `CLUSTER SLOTS`, `CLUSTER SHARDS` and `CLUSTER NODES`.
fn hosts(client: &mut Client) -> BTreeSet<(String, u16)> {
    let in_slots = slots(client).into_values().flatten();
    let hosts = in_slots.chain(shards(client).into_keys()).chain(nodes(client).into_keys());
    hosts.collect()
}

/// A node reports the address at which the client reached it, and the announced addresses of the
/// other nodes.
#[test]
#[ignore = "slow"]
fn clients_see_reached_and_announced_addresses() {
    let mut cluster = Cluster::new(3, &Spec::memory().with("--cores 1"));
    cluster.members.iter_mut().for_each(|member| member.host = [0, 0, 0, 0].into());
    cluster.members[1].set("--announce", "node-2.example:1234");
    cluster.start_all();
    let ports: Vec<u16> =
        cluster.members.iter_mut().map(|it| it.program().address.port()).collect();
    let connect_via =
        |host: [u8; 4], at: usize| Client::connect(SocketAddr::from((host, ports[at])));
    let core_ports = [0, 1, 2].map(|at| core_ports(&mut connect_via([127, 0, 0, 1], at)));
    let set = |nodes: [(&str, u16); 3]| {
        let nodes = nodes.iter().zip(&core_ports);
        let all =
            nodes.flat_map(|(node, ports)| ports.iter().map(|port| (node.0.to_owned(), *port)));
        all.collect::<BTreeSet<_>>()
    };
    for at in [0, 1] {
        wait_for("all ports are known", || shards(&mut connect_via([127, 0, 0, 1], at)).len() == 3);
    }
    // A node that listens on all interfaces is reported with the IP of its cluster address.
    let ips: Vec<String> = cluster.members.iter().map(|it| it.address.ip().to_string()).collect();
    let announced = ("node-2.example", 1_234);
    let (first, third) = ((&*ips[0], ports[0]), (&*ips[2], ports[2]));
    for host in [[127, 0, 0, 1], [127, 0, 0, 7]] {
        let name = std::net::Ipv4Addr::from(host).to_string();
        let myself = (&*name, ports[0]);
        assert_eq!(hosts(&mut connect_via(host, 0)), set([myself, announced, third]));
        // A node that announces a host name is reported with that name, however the client reached
        // it.
        assert_eq!(hosts(&mut connect_via(host, 1)), set([first, announced, third]));
    }
    let line = text(&connect_via([127, 0, 0, 1], 0).cmd("CLUSTER NODES"));
    let hostname = format!(
        "node-2.example:{}@{},node-2.example ",
        core_ports[1][0],
        cluster.members[1].address.port()
    );
    assert_contains(&line, &[&hostname]);
    let status = cluster.members[0].status();
    let members = status["members"].as_array().expect("members").iter();
    let reported: BTreeSet<&str> = members.filter_map(|it| it["clients"].as_str()).collect();
    let at = |(host, port): (&str, u16)| format!("{host}:{port}");
    assert_eq!(reported, [&*at(first), &*at(announced), &*at(third)].into());
}

fn assert_all(client: &mut Client, count: usize) {
    assert_eq!(client.scan("COUNT 50").len(), count);
    assert_eq!(items(&client.cmd("KEYS *")).len(), count);
    assert_eq!(client.cmd("DBSIZE"), Value::Integer(count as i64));
}

/// The scope depends only on the port and on `GRIDKV SCOPE`.
#[test]
#[ignore = "slow"]
fn explicit_scope_overrides_the_port() {
    const COUNT: usize = 200;
    let mut cluster = Cluster::start(4, &Spec::memory().with("--cores 1"));
    cluster.members[0].connect_at("all").fill(COUNT);
    for client in &mut cluster.wait_for_masters(4).connect_masters() {
        client.cmd_ok("GRIDKV SCOPE cluster");
        assert_all(client, COUNT);
    }
    let mut clients = cluster.connect_all();
    for client in &mut clients {
        slots(client);
        client.cmd_ok("READONLY");
        assert_eq!(client.cmd("GRIDKV SCOPE"), bulk("auto"));
        assert_all(client, COUNT);
        client.cmd_ok("GRIDKV SCOPE node");
    }
    assert_each_once(&mut clients, COUNT);
}

/// When a client sends a flush to every master, only one flush is executed.
#[test]
#[ignore = "slow"]
fn flush_sent_to_all_masters_runs_once() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    let mut clients = cluster.connect_all();
    let epoch = |client: &mut Client| -> u64 {
        info(client, "CLUSTER INFO")["cluster_current_epoch"].parse().expect("a number")
    };
    for round in 0..2 {
        (0..50).for_each(|it| clients[0].cmd_ok(&format!("SET key:{it} value")));
        let before = epoch(&mut clients[0]);
        for client in &mut clients {
            client.cmd_ok("FLUSHALL");
        }
        assert_eq!(epoch(&mut clients[0]), before + 1, "round {round}");
        for client in &mut clients {
            assert_eq!(client.cmd("DBSIZE"), Value::Integer(0));
            assert_eq!(client.cmd("GET key:7"), Value::Null);
        }
    }
    // Send the flushes concurrently, and then with another client's write in between.
    clients[0].cmd_ok("SET key value");
    clients.iter_mut().for_each(|client| client.send(&["FLUSHALL"]));
    clients.iter_mut().for_each(|client| assert_eq!(client.reply(), ok()));
    assert_eq!(clients[1].cmd("DBSIZE"), Value::Integer(0));
    clients[0].cmd_ok("SET key value");
    clients[1].cmd_ok("FLUSHALL");
    assert_eq!(clients[2].cmd("GET key"), Value::Null);
}

/// Each call goes to the core port of a different node.
#[test]
#[ignore = "slow"]
fn clusterscan_shows_each_key_once() {
    let mut cluster = Cluster::start(3, &Spec::memory().with("--cores 1 --replicas 2"));
    let mut clients = cluster.wait_for_masters(3).connect_masters();
    let mut writer = cluster.members[0].connect_at("all");
    let keys: Vec<String> = (0..300).map(|it| format!("{{{:02}}}:{it:03}", it / 20)).collect();
    keys.iter().for_each(|key| writer.call_ok(&["SET", key, "v"]));
    let mut scan = |options: &str| {
        let mut nodes = (0..3_usize).cycle();
        let mut found = scan_with(|cursor| {
            clients[nodes.next().unwrap()].cmd(&format!("CLUSTERSCAN {cursor} {options}"))
        });
        found.sort();
        found
    };
    assert_eq!(scan("COUNT 7"), keys);
    assert_eq!(scan("MATCH {01}*"), keys[20..40]);
    assert_eq!(
        scan(&format!("SLOT {} COUNT 3", ClientSlot::for_key(b"02").number())),
        keys[40..60]
    );
    assert_eq!(clients[0].cmd_error("CLUSTERSCAN 12"), "ERR Invalid cursor");
    assert_eq!(clients[0].cmd_error("SCAN 0 SLOT 1"), "ERR syntax error");
}
