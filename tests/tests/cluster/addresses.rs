//! Announced addresses and host names for nodes and clients.

use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::server::run_cli;

#[test]
#[ignore = "slow"]
fn members_are_found_by_host_names() {
    let mut cluster = Cluster::new(3, &Spec::memory());
    let seed = format!("nobody.invalid:7380,localhost:{}", cluster.members[0].address.port());
    for member in &mut cluster.members {
        let port = member.address.port();
        member.set("--cluster", &format!("0.0.0.0:{port}"));
        member.set("--cluster-announce", &format!("localhost:{port}"));
    }
    for joiner in [2, 1] {
        cluster.members[joiner].set("--join", &seed);
        cluster.members[joiner].start();
        let unknown = ["cannot resolve seed host name", "nobody.invalid"];
        cluster.members[joiner].wait_for_log(&unknown);
    }
    cluster.start_all();
    let expected: Vec<String> =
        cluster.members.iter().map(|it| format!("127.0.0.1:{}", it.address.port())).collect();
    for member in &mut cluster.members {
        let status = member.status();
        let members = status["members"].as_array().expect("members").iter();
        let mut addresses: Vec<&str> = members.filter_map(|it| it["address"].as_str()).collect();
        addresses.sort_by_key(|it| expected.iter().position(|other| other == it));
        assert_eq!(addresses, expected);
    }
    // The warning is logged once, regardless of the number of attempts.
    assert_eq!(cluster.members[1].count_in_log(&["cannot resolve seed host name"]), 1);
}

#[test]
fn unreachable_address_is_not_announced() {
    let such_as = "such as 10.0.0.1:7379 or node-1.example:7379";
    for (arguments, option, reason) in [
        ("--cluster 0.0.0.0:1", "cluster", "cluster_announce"),
        ("--cluster [::]:1", "cluster", "cluster_announce"),
        ("--cluster-announce node-1:7380", "cluster_announce", "needs `cluster`"),
        (
            "--cluster 127.0.0.1:1 --cluster-announce nobody.invalid:7380",
            "cluster_announce",
            "nobody.invalid:7380",
        ),
        ("--announce node-1:7379 --listen off", "announce", "needs `listen`"),
        ("--announce 0.0.0.0:7379", "announce", such_as),
        ("--cluster 127.0.0.1:1 --cluster-announce [::]:1", "cluster-announce", such_as),
        ("--cluster 127.0.0.1:1 --join node-1", "join", such_as),
    ] {
        let dir = tempfile::tempdir().expect("a directory");
        let data = dir.path().to_str().expect("a string");
        let mut args = vec!["--data", data, "--admin", "off"];
        args.extend(arguments.split(' '));
        let output = run_cli(&args);
        let logged = output.stderr.lines().last().unwrap_or_default();
        assert!(!output.status.success() && logged.contains(option), "{arguments}: {output:?}");
        assert!(logged.contains(reason), "{arguments}: {logged}");
    }
}
