//! Tests of Unix domain sockets, which serve clients on the node's own machine.

use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::Path;

use gridkv_core::resp::Value;
use gridkv_tests::client::{Client, bulk, ok, text};
use gridkv_tests::node::{Node, SHAPES, builder, with};

use crate::support::start_node;

/// Returns the `listen` option for a node that also listens on these paths.
fn listen_at(paths: &[&Path]) -> String {
    let paths = paths.iter().map(|path| format!(",unix:{}", path.display()));
    format!("127.0.0.1:0{}", paths.collect::<String>())
}

/// Clients of a Unix socket are served like any others, and the socket file is removed when the
/// node stops.
#[test]
fn unix_socket_serves_and_is_removed_afterwards() {
    let directory = tempfile::tempdir().unwrap();
    let [first, second] = ["a.sock", "b.sock"].map(|name| directory.path().join(name));
    for shape in SHAPES {
        let listen = listen_at(&[&first, &second]);
        let node = start_node(shape, &[("listen", &listen), ("socket_mode", "640")]);
        for path in [&first, &second] {
            let mode = path.metadata().unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o640, "{}", path.display());
        }
        let mut near = Client::at_path(&first);
        assert_eq!(near.ask("SET key value"), ok());
        assert_eq!(Client::at_path(&second).ask("GET key"), bulk("value"));
        assert_eq!(node.connect().ask("GET key"), bulk("value"));
        let own = format!("addr={0}:0 laddr={0}:0 ", first.display());
        assert!(text(&near.ask("CLIENT INFO")).contains(&own));
        let kill = format!("CLIENT KILL ADDR {}:0 SKIPME no", first.display());
        assert_eq!(node.connect().ask(&kill), Value::Integer(1));
        node.stop();
        assert!(!first.exists() && !second.exists());
    }
}

/// A stale socket file is replaced. A socket in use and a regular file are left alone.
#[test]
fn only_a_stale_socket_is_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("socket");
    let open = || with(builder(SHAPES[0]), "listen", &listen_at(&[&path]));
    let refusal = || open().open().expect_err("the path is taken").to_string();

    let other = UnixListener::bind(&path).unwrap();
    // This listener never accepts and has a backlog of one connection. Probing it must not block.
    rustix::net::listen(&other, 0).unwrap();
    let in_use = refusal();
    assert!(in_use.contains("in use") && in_use.contains("unix:/"), "{in_use}");
    drop(other);
    assert!(path.exists(), "its file is left over");
    let node = Node::open(open());
    assert_eq!(Client::at_path(&path).ask("SET key value"), ok());
    node.stop();

    std::fs::write(&path, "mine").unwrap();
    let no_socket = refusal();
    assert!(no_socket.contains("is not a socket"), "{no_socket}");
    assert_eq!(std::fs::read(&path).unwrap(), b"mine");
}
