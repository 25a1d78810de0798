//! Changes of users apply at once to the connections of all cores.

use std::io::{BufRead, BufReader};

use gridkv_tests::checks::{check_indirect_access, check_replies, wait_for_blocked};
use gridkv_tests::client::{Client, encode_line, flatten, ok};
use gridkv_tests::data::{temp_path, utf8};
use gridkv_tests::server::ServerProcess;

const CREATE: &str = "ACL SETUSER app reset on >a ~* &* +@all";

/// Opens a connection as `app` on each core.
fn log_in(node: &ServerProcess) -> [Client; 4] {
    [(); 4].map(|()| {
        let mut client = node.connect();
        client.cmd_ok("AUTH app a");
        client
    })
}

fn start(options: &[&str]) -> ServerProcess {
    ServerProcess::start(&[&["--cores", "4", "--pinned", "false"], options].concat())
}

#[test]
fn recreated_user_inherits_no_connections() {
    let (_directory, file) = temp_path("users.acl");
    std::fs::write(&file, "").unwrap();
    let node = start(&["--acl-file", utf8(&file)]);
    let mut admin = node.connect();
    for removal in ["ACL DELUSER app", "ACL SETUSER app off", "ACL LOAD"] {
        admin.cmd_ok(CREATE);
        let mut clients = log_in(&node);
        // A change that leaves the user enabled disconnects no client.
        admin.cmd_ok(CREATE);
        clients.iter_mut().for_each(|it| check_replies(it, "MULTI; SET k v => QUEUED"));
        assert_eq!(admin.pipeline([removal, CREATE].map(str::to_owned))[1], ok());
        for client in &mut clients {
            client.assert_error("EXEC", "ERR the user of this connection was removed");
        }
    }
}

#[test]
fn revoked_waiter_takes_no_element() {
    let node = start(&[]);
    let mut admin = node.connect();
    for revocation in ["ACL SETUSER app resetkeys", "ACL SETUSER app -blpop", "ACL DELUSER app"] {
        admin.cmd_ok(CREATE);
        let mut clients = log_in(&node);
        clients.iter_mut().for_each(|it| it.send_raw(&encode_line("BLPOP jobs 0")));
        wait_for_blocked(&mut admin, clients.len());
        admin.cmd(revocation);
        admin.cmd("RPUSH jobs a b c d");
        for reply in clients.each_mut().map(Client::reply_text) {
            assert!(reply.starts_with("NOPERM") || reply.ends_with("was removed"), "{reply}");
        }
        check_replies(&mut admin, "LLEN jobs => 4; DEL jobs => 1");
    }
}

#[test]
fn revoked_tracker_learns_no_key_names() {
    let node = start(&[]);
    let mut admin = node.connect();
    admin.cmd_ok(CREATE);
    let mut clients = log_in(&node);
    for client in &mut clients {
        client.cmd("HELLO 3");
        client.cmd_ok("CLIENT TRACKING ON BCAST");
    }
    check_replies(&mut admin, "ACL SETUSER app resetkeys ~*open; SET {t}secret v; SET {t}open v");
    assert_eq!(clients.each_mut().map(Client::reply_text), ["invalidate {t}open"; 4]);
}

#[test]
fn confined_user_sees_only_its_databases() {
    // With one core, the notifications of all databases arrive in order.
    let node = ServerProcess::start(&["--cores", "1", "--keyspace-events", "EA"]);
    let mut admin = node.connect();
    admin.cmd_ok(&format!("{CREATE} -select +select|3"));
    let [mut subscriber, mut tracker, ..] = log_in(&node);
    subscriber.cmd("PSUBSCRIBE __key*");
    tracker.cmd("HELLO 3");
    tracker.cmd_ok("CLIENT TRACKING ON BCAST");
    for number in [0, 3] {
        check_replies(&mut admin, &format!("SELECT 5; SET secret v; SELECT {number}; SET open v"));
        let event = format!("pmessage __key* __keyevent@{number}__:set open");
        assert_eq!([subscriber.reply_text(), tracker.reply_text()], [&event, "invalidate open"]);
    }
}

#[test]
fn indirect_access_is_denied_and_logged() {
    let directory = tempfile::tempdir().unwrap();
    let node = ServerProcess::on_disk(directory.path(), "--cores 2 --pinned false");
    check_indirect_access(&mut node.connect(), &mut node.connect());
}

#[test]
#[ignore = "slow"]
fn revocation_applies_to_unread_merged_requests() {
    let node = start(&["--output-limit", "1MiB"]);
    let (mut admin, mut client) = (node.connect(), node.connect());
    admin.cmd_ok(CREATE);
    admin.call_ok(&["SET", "padding", &"p".repeat(1_000_000)]);
    client.cmd_ok("AUTH app a");
    // The replies are larger than the output limit, so the node pauses before the last request.
    let padding = encode_line("MGET padding padding {a} {b}").repeat(50);
    client.send_raw(&[padding, encode_line("MGET secret padding")].concat());
    gridkv_tests::wait_for("the replies begin", || !client.has_no_input());
    check_replies(
        &mut admin,
        "ACL SETUSER app resetkeys ~padding ~{?} => OK; SET secret later => OK",
    );
    (0..50).for_each(|_| assert!(client.reply_bytes().len() > 2_000_000));
    assert!(client.reply_bytes().starts_with(b"-NOPERM "));
}

#[test]
fn revocation_ends_a_transaction_that_runs_in_parts() {
    let node = start(&[]);
    let mut admin = node.connect();
    // Each command without keys is a part of its own.
    let change = ["CONFIG", "SET", "maxclients", "77"];
    for revocation in ["ACL DELUSER app", "ACL SETUSER app -config"] {
        admin.cmd_ok(CREATE);
        let mut client = node.connect();
        client.cmd_ok("AUTH app a");
        // This stands for another client's revocation during the first part.
        let revocation: Vec<_> = revocation.split(' ').collect();
        let reply = client.try_exec(&[&revocation, &change]);
        assert!(flatten(&reply).contains("NOPERM"), "{reply:?}");
        assert_ne!(admin.cmd_text("CONFIG GET maxclients"), "maxclients 77");
    }
    // As in Valkey, the commands that are still permitted run.
    let requests: [&[&str]; 3] =
        [&["ACL", "SETUSER", "default", "-config"], &change, &["CLIENT", "UNPAUSE"]];
    let reply = flatten(&admin.try_exec(&requests));
    assert!(reply.starts_with("OK NOPERM") && reply.ends_with(" OK"), "{reply}");
}

#[test]
fn live_stream_ends_with_its_permission() {
    let node = start(&["--password", "secret"]);
    let mut admin = node.connect();
    admin.cmd_ok("AUTH secret");
    for revocation in ["DELUSER app", "SETUSER app off", "SETUSER app -info"] {
        admin.cmd_ok(CREATE);
        let mut page = Client::connect(node.admin);
        // The credentials are `app:a`.
        page.send_raw(b"GET /live HTTP/1.1\r\nAuthorization: Basic YXBwOmE=\r\n\r\n");
        let lines = BufReader::new(page.stream()).lines().map(Result::unwrap);
        let mut events = lines.filter(|line| line.starts_with("data:"));
        assert!(events.next().is_some());
        admin.cmd(&format!("ACL {revocation}"));
        // Events list the largest keys, so each later one would have this name.
        admin.call_ok(&["SET", "confidential", &"v".repeat(100_000)]);
        assert!(events.all(|event| !event.contains("confidential")), "{revocation}");
        admin.cmd_ok("FLUSHALL");
    }
}
