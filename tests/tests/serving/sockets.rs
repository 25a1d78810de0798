//! Tests of Unix domain sockets, which serve clients on the node's own machine.

use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::Path;

use gridkv_core::resp::Value;
use gridkv_tests::assert_contains;
use gridkv_tests::client::{Client, bulk, text};
use gridkv_tests::data::temp_path;
use gridkv_tests::node::{Node, SHAPES, builder, with};

/// Returns the `listen` option for a node that also listens on these paths.
fn listen_option(paths: &[&Path]) -> String {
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
        let listen = listen_option(&[&first, &second]);
        let node = Node::start_with(shape, &[("listen", &listen), ("socket_mode", "640")]);
        for path in [&first, &second] {
            let mode = path.metadata().unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o640, "{}", path.display());
        }
        let mut local = Client::connect_unix(&first);
        local.cmd_ok("SET key value");
        assert_eq!(Client::connect_unix(&second).cmd("GET key"), bulk("value"));
        assert_eq!(node.connect().cmd("GET key"), bulk("value"));
        let expected = format!("addr={0}:0 laddr={0}:0 ", first.display());
        assert!(text(&local.cmd("CLIENT INFO")).contains(&expected));
        let kill = format!("CLIENT KILL ADDR {}:0 SKIPME no", first.display());
        assert_eq!(node.connect().cmd(&kill), Value::Integer(1));
        node.stop();
        assert!(!first.exists() && !second.exists());
    }
}

/// A stale socket file is replaced. A socket in use and a regular file are left alone.
#[test]
fn only_a_stale_socket_is_replaced() {
    let (_root, path) = temp_path("socket");
    let open = || with(builder(SHAPES[0]), "listen", &listen_option(&[&path]));
    let open_error = || open().open().expect_err("the path is taken").to_string();

    let other = UnixListener::bind(&path).unwrap();
    // This listener never accepts and has a backlog of one connection. Probing it must not block.
    rustix::net::listen(&other, 0).unwrap();
    assert_contains(&open_error(), &["in use", "unix:/"]);
    drop(other);
    assert!(path.exists(), "its file is left over");
    let node = Node::open(open());
    Client::connect_unix(&path).cmd_ok("SET key value");
    node.stop();

    std::fs::write(&path, "mine").unwrap();
    assert_contains(&open_error(), &["is not a socket"]);
    assert_eq!(std::fs::read(&path).unwrap(), b"mine");
}
