//! Clusters whose nodes authenticate each other with a shared secret.

use gridkv_tests::client::{bulk, items, ok};
use gridkv_tests::cluster::load::{Load, Options};
use gridkv_tests::cluster::{Cluster, Member, Spec};
use gridkv_tests::data::temp_path;
use gridkv_tests::server::run_cli;
use gridkv_tests::{assert_contains, wait_for};
use rustix::process::Signal;

fn with_secret(secret: &str) -> Cluster {
    Cluster::start(3, &Spec::memory().with("--cluster-secret").with(secret))
}

/// Starts an additional node with a different secret, and waits until it logs why it was rejected.
fn assert_join_refused(cluster: &mut Cluster, secret: &[&str], reason: &str) {
    let index = cluster.add_joiner();
    let member = &mut cluster.members[index];
    member.unset("--cluster-secret");
    member.arguments.extend(secret.iter().map(|it| (*it).to_owned()));
    member.start();
    member.wait_for_log(&[reason]);
    assert_eq!(member.status()["state"], "joining");
    member.kill();
    cluster.members.pop();
}

#[test]
fn cluster_secret_alone_authenticates_nodes() {
    let mut cluster = with_secret("correct-horse");
    cluster.members[2].connect().cmd_ok("SET key value");
    assert_eq!(cluster.members[1].connect().cmd("GET key"), bulk("value"));
    let setting = cluster.members[1].connect().cmd("CONFIG GET cluster-secret");
    assert_eq!(items(&setting), [bulk("cluster-secret"), bulk("***")]);
    let process = cluster.members[0].program().id();
    let line = std::fs::read(format!("/proc/{process}/cmdline")).unwrap();
    assert!(!String::from_utf8_lossy(&line).contains("correct-horse"), "others can read it");
    assert_join_refused(&mut cluster, &["--cluster-secret", "correct-hors"], "certificate");
    assert_join_refused(&mut cluster, &[], "compare cluster_secret");
    cluster.admin(0, &["revoke", "n3"]).assert_success();
    cluster.members[2].wait_for_log(&["revoked"]);
    assert_eq!(cluster.members[0].connect().cmd("GET key"), bulk("value"));
}

#[test]
#[ignore = "slow"]
fn cluster_secret_is_replaced_without_an_outage() {
    let (_root, file) = temp_path("secret");
    let write = |text: &str| std::fs::write(&file, text).unwrap();
    write("old\n");
    let named = format!("file:{}", file.display());
    let mut cluster = with_secret(&named);
    let options = Options { endpoints: vec![cluster.endpoints(); 2], key_count: 20, seed: 1 };
    let load = Load::start(&options);
    for secrets in ["old new", "new old", "new"] {
        write(secrets);
        for member in &mut cluster.members {
            member.program().signal(Signal::HUP);
            member.wait_for_log(&["configuration reload"]);
            load.wait_for_streak("writes while a secret is replaced", 100);
        }
    }
    let accounts = load.stop().expect("no write is lost");
    for account in &accounts {
        assert_eq!(account.key_model.refused_count, 0);
        assert_eq!(account.key_model.unknown_count, 0);
    }
    assert_join_refused(&mut cluster, &["--cluster-secret", "old"], "certificate");
    // The other nodes kept their existing connections. Restart one to check that new connections
    // also work.
    cluster.members[1].terminate();
    cluster.members[1].start();
    cluster.wait_until_healthy();
}

/// Returns the error output of a node that refuses to start.
fn startup_error(arguments: &[&str]) -> String {
    let mut args = vec!["--listen", "127.0.0.1:0", "--admin", "off", "--storage", "memory"];
    args.extend(arguments);
    let output = run_cli(&args);
    assert!(!output.status.success(), "{output:?}");
    output.stderr
}

#[test]
fn open_cluster_port_with_users_needs_secret() {
    let (_root, users) = temp_path("users.acl");
    std::fs::write(&users, "user default on >secret ~* +@all\n").unwrap();
    let users = users.to_str().unwrap();
    let open = ["--cluster", "0.0.0.0:17399", "--cluster-announce", "127.0.0.1:17399"];
    let logged = startup_error(&[&open[..], &["--acl-file", users]].concat());
    assert_contains(&logged, &["cluster_secret", "is required"]);
    let logged =
        startup_error(&[&open[..], &["--cluster-secret", "file:/nowhere/secret"]].concat());
    assert_contains(&logged, &["/nowhere/secret", "No such file"]);
    let logged = startup_error(&[&open[..], &["--cluster-security", "tls"]].concat());
    assert_contains(&logged, &["`cluster_secret`"]);
}

#[test]
#[ignore = "slow"]
fn password_serves_as_the_cluster_secret() {
    let mut cluster = Cluster::new(2, &Spec::memory().with("--password correct-horse"));
    cluster.members.iter_mut().for_each(Member::start);
    wait_for("both nodes serve one client", || {
        cluster.members.iter_mut().all(|member| {
            let mut client = member.connect();
            client.cmd("AUTH correct-horse") == ok() && client.cmd("SET key value") == ok()
        })
    });
    let untrusted = cluster.add_joiner();
    cluster.members[untrusted].unset("--password");
    cluster.members[untrusted].start();
    cluster.members[untrusted].wait_for_log(&["compare cluster_secret"]);
}
