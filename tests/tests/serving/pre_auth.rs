//! Tests of unauthenticated clients and unauthenticated requests to the admin port.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use gridkv_tests::client::{Client, encode, ok, simple, text};
use gridkv_tests::node::{Node, SHAPES};
use gridkv_tests::server::{ServerProcess, command, run, run_cli};
use gridkv_tests::{DEADLINE, assert_contains, wait_for};

use crate::users::external_address;

/// Returns the status code of the response to a request with these headers.
fn http_status(admin: SocketAddr, line: &str, headers: &str) -> String {
    let mut stream = TcpStream::connect(admin).expect("the admin port is open");
    stream.set_read_timeout(Some(DEADLINE)).expect("the timeout is valid");
    write!(stream, "{line} HTTP/1.1\r\n{headers}\r\n").expect("the request is sent");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("the response arrives");
    response.split(' ').nth(1).unwrap_or_default().to_owned()
}

/// An operation must not succeed without a setting that the operator has misspelled.
#[test]
fn admin_port_refuses_unknown_parameters() {
    let server = ServerProcess::start(&[]);
    assert_eq!(http_status(server.admin, "POST /drain?undo=true&forced=true", ""), "400");
    assert_eq!(http_status(server.admin, "POST /drain?undo=true&force=true", ""), "200");
}

#[test]
fn admin_port_requires_the_client_password() {
    let program = ServerProcess::start(&["--password", "secret"]);
    for probe in ["GET /healthz", "GET /readyz"] {
        assert_eq!(http_status(program.admin, probe, ""), "200");
    }
    for request in ["GET /metrics", "GET /", "POST /drain", "POST /healthz"] {
        assert_eq!(http_status(program.admin, request, ""), "401", "{request}");
    }
    let admin = program.admin.to_string();
    let refused = run_cli(&["status", "--admin", &admin]);
    assert!(refused.stderr.contains("GRIDKV_PASSWORD"), "{refused:?}");
    let mut allowed = command(&["status", "--admin", &admin]);
    allowed.env("GRIDKV_PASSWORD", "secret");
    assert!(run(allowed).status.success());
    // A password can be set at run time.
    let program = ServerProcess::start(&[]);
    assert_eq!(http_status(program.admin, "GET /metrics", ""), "200");
    program.connect().cmd_ok("CONFIG SET requirepass word");
    assert_eq!(http_status(program.admin, "GET /metrics", ""), "401");
}

#[test]
fn cross_site_admin_requests_are_refused() {
    let program = ServerProcess::start(&[]);
    let admin = program.admin;
    for headers in [
        "Host: 127.0.0.1\r\nOrigin: https://example.com\r\n",
        "Host: 127.0.0.1\r\nOrigin: null\r\n",
        // DNS rebinding: the site's name resolves to this machine.
        "Host: example.com:7381\r\n",
        "Host: example.com:7381\r\nOrigin: http://example.com:7381\r\n",
    ] {
        assert_eq!(http_status(admin, "POST /drain", headers), "403", "{headers}");
        assert_eq!(http_status(admin, "GET /status", headers), "403", "{headers}");
        assert_eq!(http_status(admin, "GET /healthz", headers), "200", "{headers}");
    }
    for site in ["cross-site", "same-site"] {
        let header = format!("Sec-Fetch-Site: {site}\r\n");
        assert_eq!(http_status(admin, "POST /drain", &header), "403", "{site}");
        assert_eq!(http_status(admin, "GET /", &header), "200", "a link leads to the status page");
    }
    for headers in
        ["", "Host: gridkv-0:7381\r\n", "Host: localhost\r\nOrigin: http://localhost\r\n"]
    {
        assert_eq!(http_status(admin, "GET /metrics", headers), "200", "{headers}");
    }
}

#[test]
fn admin_action_is_logged_with_its_user() {
    let mut program = ServerProcess::start(&["--password", "secret"]);
    // `default:secret`
    let credentials = "Authorization: Basic ZGVmYXVsdDpzZWNyZXQ=\r\n";
    http_status(program.admin, "POST /repair", credentials);
    let expected = ["default at 127.0.0.1 requested repair"];
    wait_for("the request is logged", || program.count_in_log(&expected) > 0);
}

#[test]
#[ignore = "needs a network interface"]
fn open_admin_port_answers_local_clients_only() {
    let ip = external_address();
    let mut program = ServerProcess::launch_on(command(&[]), ip, &[]);
    program.wait_until_ready().unwrap();
    assert_eq!(http_status(program.admin, "GET /healthz", ""), "200");
    assert_eq!(http_status(program.admin, "GET /status", ""), "403");
    assert_eq!(http_status(program.admin, "POST /drain", ""), "403");
    let mut program = ServerProcess::launch_on(command(&[]), ip, &["--protected-mode", "no"]);
    program.wait_until_ready().unwrap();
    assert_eq!(http_status(program.admin, "GET /status", ""), "200");
}

/// Sending an occasional byte does not keep a connection to the admin port open.
#[test]
fn slow_request_to_admin_port_is_cut_off() {
    let program = ServerProcess::start(&[]);
    let mut slow = TcpStream::connect(program.admin).unwrap();
    slow.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    let mut sent = 0;
    wait_for("the connection is closed", || {
        let is_sent = slow.write_all(b"G").is_ok();
        sent += usize::from(is_sent);
        !is_sent || matches!(slow.read(&mut [0; 64]), Ok(0))
    });
    assert!(sent > 1, "the first byte does not close the connection");
}

/// Input buffered for unauthenticated connections is accounted separately from that of
/// authenticated clients.
#[test]
fn unauthenticated_input_disconnects_no_authenticated_client() {
    let node = Node::start_with(SHAPES[0], &[("input_limit", "4MiB"), ("password", "secret")]);
    let login = || {
        let mut client = node.connect();
        client.cmd_ok("AUTH secret");
        client
    };
    let mut clients: Vec<Client> = (0..4).map(|_| login()).collect();
    let value = "v".repeat(500_000);
    let request = encode(&["SET", "key", &value]);
    let (first, second) = request.split_at(request.len() / 2);
    clients.iter_mut().for_each(|client| client.send_raw(first));
    // The largest request allowed before authentication has ten arguments of the maximum length.
    let mut partial_request = b"*10\r\n".to_vec();
    for _ in 0..9 {
        partial_request.extend(b"$16384\r\n");
        partial_request.extend([b'x'; 16_384]);
        partial_request.extend(b"\r\n");
    }
    let mut unauthenticated: Vec<Client> = (0..60).map(|_| node.connect()).collect();
    for connection in &mut unauthenticated {
        // The connection may be closed during the write.
        let _ = connection.stream().write_all(&partial_request);
    }
    let error = unauthenticated.iter_mut().find_map(|connection| {
        connection.stream().set_read_timeout(Some(Duration::from_millis(50))).ok()?;
        connection.try_reply_bytes().ok()
    });
    let error = String::from_utf8(error.expect("some clients are disconnected")).unwrap();
    assert_contains(&error, &["unauthenticated clients"]);
    for client in &mut clients {
        client.send_raw(second);
        assert_eq!(client.reply(), ok());
    }
    node.stop();
}

#[test]
fn unauthenticated_connections_cannot_exhaust_max_clients() {
    let node = Node::start_with(SHAPES[1], &[("max_clients", "40"), ("password", "secret")]);
    let mut clients = Vec::new();
    let mut unauthenticated = Vec::new();
    for _ in 0..30 {
        unauthenticated.extend((0..5).map(|_| node.connect()));
        let mut client = node.connect();
        client.cmd_ok("AUTH secret");
        clients.push(client);
    }
    for client in &mut clients {
        assert_eq!(client.cmd("PING"), simple("PONG"));
    }
    node.stop();
}

#[test]
fn unauthenticated_client_gets_a_small_output_buffer() {
    let node = Node::start_with(SHAPES[0], &[("password", "secret")]);
    let (unauthenticated, mut client) = (node.connect(), node.connect());
    unauthenticated.stream().set_write_timeout(Some(Duration::from_millis(200))).unwrap();
    // The write times out once the node has stopped reading.
    let _ = unauthenticated.stream().write_all(&encode(&["PING"]).repeat(1 << 20));
    client.cmd_ok("AUTH secret");
    let list = text(&client.cmd("CLIENT LIST"));
    let sizes = list.split(' ').filter_map(|it| it.strip_prefix("omem=")?.parse::<usize>().ok());
    assert!(sizes.max().unwrap() < 1 << 20, "{list}");
}
