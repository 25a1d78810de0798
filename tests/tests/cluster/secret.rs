//! Clusters whose nodes authenticate each other with a shared secret.

use std::path::Path;

use gridkv_tests::client::{Client, bulk, ok};
use gridkv_tests::cluster::load::{Load, Options};
use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::program::{command, run};
use gridkv_tests::wait_for;
use rustix::process::Signal;

use crate::util::{run_admin, unset};

fn with_secret(secret: &str) -> Cluster {
    Cluster::start(3, &Spec::memory().with("--cluster-secret").with(secret))
}

/// Starts an additional node with a different secret, and waits until it logs why it was rejected.
fn assert_join_refused(cluster: &mut Cluster, secret: &[&str], reason: &str) {
    let index = cluster.add_node(Some(cluster.members[0].address));
    let member = &mut cluster.members[index];
    unset(member, "--cluster-secret");
    member.arguments.extend(secret.iter().map(|it| (*it).to_owned()));
    member.start();
    member.wait_for_log(&[reason]);
    assert_eq!(member.status()["standing"], "joining");
    member.kill();
    cluster.members.pop();
}

#[test]
fn cluster_secret_alone_authenticates_nodes() {
    let mut cluster = with_secret("correct-horse");
    assert_eq!(cluster.members[2].connect().cmd("SET key value"), ok());
    assert_eq!(cluster.members[1].connect().cmd("GET key"), bulk("value"));
    assert_eq!(cluster.members[1].connect().cmd("CONFIG GET cluster-secret"), {
        gridkv_core::resp::Value::Array(vec![bulk("cluster-secret"), bulk("***")])
    });
    let process = cluster.members[0].program().id();
    let line = std::fs::read(format!("/proc/{process}/cmdline")).unwrap();
    assert!(!String::from_utf8_lossy(&line).contains("correct-horse"), "others can read it");
    assert_join_refused(&mut cluster, &["--cluster-secret", "correct-hors"], "certificate");
    assert_join_refused(&mut cluster, &[], "compare cluster_secret");
    let revoked = run_admin(&mut cluster, 0, &["revoke", "n3"]);
    assert!(revoked.status.success(), "{revoked:?}");
    cluster.members[2].wait_for_log(&["revoked"]);
    assert_eq!(cluster.members[0].connect().cmd("GET key"), bulk("value"));
}

#[test]
fn cluster_secret_is_replaced_without_an_outage() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("secret");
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
    let output = run(command(&args));
    assert!(!output.status.success(), "{output:?}");
    output.stderr
}

#[test]
fn open_cluster_port_with_users_needs_secret() {
    let dir = tempfile::tempdir().unwrap();
    let users = dir.path().join("users.acl");
    std::fs::write(&users, "user default on >secret ~* +@all\n").unwrap();
    let users = users.to_str().unwrap();
    let open = ["--cluster", "0.0.0.0:17399", "--cluster-announce", "127.0.0.1:17399"];
    let logged = startup_error(&[&open[..], &["--acl-file", users]].concat());
    assert!(logged.contains("cluster_secret") && logged.contains("is required"), "{logged}");
    let missing = Path::new("/nowhere/secret").display().to_string();
    let logged =
        startup_error(&[&open[..], &["--cluster-secret", &format!("file:{missing}")]].concat());
    assert!(logged.contains(&missing) && logged.contains("No such file"), "{logged}");
    let logged = startup_error(&[&open[..], &["--cluster-security", "tls"]].concat());
    assert!(logged.contains("`cluster_secret`"), "{logged}");
}

#[test]
fn password_serves_as_the_cluster_secret() {
    let mut cluster = Cluster::new(2, &Spec::memory().with("--password correct-horse"));
    for member in &mut cluster.members {
        member.start();
    }
    wait_for("both nodes serve one client", || {
        cluster.members.iter_mut().all(|member| {
            let mut client = Client::connect(member.endpoint().address().expect("it is up"));
            client.cmd("AUTH correct-horse") == ok() && client.cmd("SET key value") == ok()
        })
    });
    let untrusted = cluster.add_node(Some(cluster.members[0].address));
    unset(&mut cluster.members[untrusted], "--password");
    cluster.members[untrusted].start();
    cluster.members[untrusted].wait_for_log(&["compare cluster_secret"]);
}
