//! When a node bootstraps a cluster, joins one, or does neither, and how it reports that.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::Instant;

use gridkv_cluster::identity::{Credentials, Handshake, Hello, Identity, Security};
use gridkv_cluster::wire::frame::{FrameWriter, Kind};
use gridkv_cluster::wire::preamble::Preamble;
use gridkv_core::resp::Value;
use gridkv_tests::client::{bulk, numbered_keys, text};
use gridkv_tests::cluster::{Cluster, Spec, free_address};
use gridkv_tests::process::eprint_line;
use gridkv_tests::server::run_cli;

/// Returns the arguments without the given options and their values.
fn without(arguments: &[String], options: &[&str]) -> Vec<String> {
    let pairs = arguments.chunks(2).filter(|pair| !options.contains(&pair[0].as_str()));
    pairs.flatten().cloned().collect()
}

/// The node used to be standalone. If admitted, its keys would exist on only one of four nodes, and
/// reads could miss them.
#[test]
#[ignore = "slow"]
fn node_with_own_keys_is_not_admitted() {
    let mut cluster = Cluster::start(3, &Spec::file());
    let epoch = cluster.members[0].status()["epoch"].clone();
    let joiner = cluster.add_joiner();
    let joining = cluster.members[joiner].arguments.clone();
    let standalone = without(&joining, &["--cluster", "--join"]);
    cluster.members[joiner].arguments.clone_from(&standalone);
    cluster.members[joiner].start();
    cluster.members[joiner].connect().cmd_ok("SET own value");
    assert!(cluster.members[joiner].terminate().success());

    cluster.members[joiner].arguments = joining;
    cluster.members[joiner].start();
    let reason = "the joining node holds keys of its own";
    cluster.members[joiner].wait_for_log(&["this node was not admitted to the cluster", reason]);
    cluster.members[joiner].wait_for_status("the refusal", |status| {
        status["refused"].as_str().is_some_and(|text| text.contains(reason))
    });
    // The node keeps asking to join, which does not disturb the cluster.
    cluster.members[1].connect().set_each(&numbered_keys(300), "value");
    cluster.members[joiner].connect().assert_error("GET own", "LOADING ");
    for (member, line) in [(joiner, "\nloading:1"), (1, "\nloading:0")] {
        let info = cluster.members[member].connect().cmd("INFO persistence");
        assert!(text(&info).contains(line), "{info:?}");
    }
    let status = cluster.members[joiner].status();
    assert_eq!((&status["state"], &status["epoch"]), (&"joining".into(), &0.into()));
    assert_eq!(cluster.members[0].status()["epoch"], epoch);
    assert!(cluster.members[joiner].terminate().success());

    cluster.members[joiner].arguments = standalone;
    cluster.members[joiner].start();
    assert_eq!(cluster.members[joiner].connect().cmd("GET own"), bulk("value"));
}

/// A node restarts with the same command line on an empty disk. From its command line alone this
/// looks like a first start, but the other nodes, which keep dialling and probing their member's
/// address, reveal that a cluster exists.
fn check_erased_first_node(spec: &Spec, is_declared_dead: bool) {
    let mut cluster = Cluster::new(3, spec);
    cluster.members[0].unset("--bootstrap");
    cluster.start_all();
    cluster.members[1].connect_at("all").cmd_ok("SET key value");
    cluster.members[0].kill();
    if is_declared_dead {
        cluster.wait_for_state(1, 0, "dead");
        cluster.wait_for_state(2, 0, "dead");
    }
    std::fs::remove_dir_all(&cluster.members[0].data).expect("the directory exists");
    cluster.members[0].start();
    cluster.members[0]
        .wait_for_log(&["not admitted to the cluster", "it will not create a second one"]);
    cluster.members[0].wait_for_status("the refusal", |status| {
        let reason = status["refused"].as_str().unwrap_or_default();
        reason.contains("another member already has this address")
    });
    let (code, reason) = cluster.members[0].program().http_get("/readyz");
    assert_eq!((code, reason.starts_with("not admitted to the cluster")), (503, true), "{reason}");
    for level in ["one", "quorum", "linearizable"] {
        let mut client = cluster.members[0].connect_at(level);
        for request in ["SET key other", "GET key", "INCR count"] {
            client.cmd_error(request);
        }
    }
    assert_eq!(cluster.members[0].status()["state"], "joining");
    for member in [1, 2] {
        let mut client = cluster.members[member].connect();
        assert_eq!(client.cmd("GET key"), bulk("value"));
        client.cmd_ok("SET key value");
        assert_eq!(client.cmd("EXISTS count"), Value::Integer(0));
    }
}

#[test]
#[ignore = "slow"]
fn erased_first_node_acknowledges_nothing() {
    check_erased_first_node(&Spec::file(), false);
}

#[test]
#[ignore = "slow"]
fn erased_first_node_declared_dead_acknowledges_nothing() {
    check_erased_first_node(&Spec::memory(), true);
}

/// If all nodes list each other as seeds, the one configured to bootstrap joins an existing cluster
/// instead.
#[test]
#[ignore = "slow"]
fn bootstrap_node_joins_an_existing_cluster() {
    let mut cluster = Cluster::start(2, &Spec::memory().with("--replicas 2"));
    let third = cluster.add_joiner();
    let arguments = &mut cluster.members[third].arguments;
    // The flag without a value means `true`.
    arguments.push("--bootstrap".to_owned());
    cluster.members[third].start();
    cluster.wait_until_healthy();
    let members = cluster.members[0].status()["members"].as_array().map(Vec::len);
    assert_eq!(members, Some(3));
}

#[test]
fn bootstrap_requires_a_cluster_address() {
    let output = run_cli(&["--bootstrap", "--listen", "off", "--admin", "off"]);
    output.assert_failure("bootstrap: needs `cluster`");
}

/// Runs the three commands that a new user would copy, with different addresses and directories.
#[test]
fn three_commands_of_the_readme_form_a_cluster() {
    let readme = concat!(env!("CARGO_MANIFEST_DIR"), "/../README.md");
    let readme = std::fs::read_to_string(readme).unwrap();
    let lines = readme.lines().filter(|line| line.contains("--release -- --node-id"));
    let lines: Vec<&str> = lines.collect();
    let mut cluster = Cluster::new(lines.len(), &Spec::memory());
    let seed = cluster.members[0].address.to_string();
    assert_eq!(lines.len(), 3);
    for (line, member) in lines.iter().zip(&mut cluster.members) {
        let (_, options) = line.split_once(" -- ").unwrap();
        let args: Vec<String> = options.split(' ').map(str::to_owned).collect();
        // The harness chooses the client addresses.
        let mut args = without(&args, &["--listen", "--admin"]);
        for at in (0..args.len()).step_by(2) {
            args[at + 1] = match args[at].as_str() {
                "--node-id" => member.name.clone(),
                "--data" => member.data.display().to_string(),
                "--cluster" => member.address.to_string(),
                "--join" => seed.clone(),
                other => panic!("{other} in {line}"),
            };
        }
        member.arguments = args;
    }
    let started = Instant::now();
    cluster.start_all();
    eprint_line(&format!("a whole cluster after {:?}", started.elapsed()));
    cluster.members[0].connect().cmd_ok("SET greeting hello");
    assert_eq!(cluster.members[2].connect().cmd("GET greeting"), bulk("hello"));
}

/// A member that finds an unexpected node at a peer's address sends only one message, because it
/// closes the connection as soon as it learns that node's identity.
#[test]
fn member_handshake_prevents_a_second_cluster() {
    let mut cluster = Cluster::new(1, &Spec::memory());
    let node = &mut cluster.members[0];
    node.unset("--bootstrap");
    node.start();
    let local = Credentials {
        identity: Identity::from_secret([7; 32]),
        security: Security::Off,
        cluster: "gridkv".to_owned(),
    };
    let hello = Hello { address: free_address(), store: 1, epoch: 3, started_ms: 1, cluster_id: 5 };
    let (_, introduction) = Handshake::initiate(&local, hello, [7; 32], 0);
    let mut bytes = Preamble::new(0, false).encode().to_vec();
    FrameWriter::default().write(Kind::Handshake, 0, &introduction, &mut bytes);
    let mut stream = TcpStream::connect(node.address).unwrap();
    stream.write_all(&bytes).unwrap();
    node.wait_for_log(&["not admitted to the cluster", "it will not create a second one"]);
    let status = node.status();
    assert_eq!((&status["state"], &status["epoch"]), (&"joining".into(), &0.into()));
    node.connect().assert_error("SET key value", "LOADING ");
}
