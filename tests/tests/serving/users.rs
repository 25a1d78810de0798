//! Tests of users: authentication and permissions.

use std::assert_matches;
use std::path::PathBuf;

use gridkv::Engine;
use gridkv::config::Config;
use gridkv_core::resp::Value;
use gridkv_tests::assert_contains;
use gridkv_tests::client::{Client, ReadEnd, error_text, flatten, items, ok, simple, text};
use gridkv_tests::node::{Node, SHAPES, builder, with};
use gridkv_tests::server::{ServerProcess, command, run};
use tempfile::TempDir;

/// Creates an ACL file, which exists until the returned directory is dropped.
fn acl_file(users: &str) -> (TempDir, PathBuf) {
    let directory = tempfile::tempdir().expect("a temporary directory can be created");
    let file = directory.path().join("users.acl");
    std::fs::write(&file, users).expect("the file is writable");
    (directory, file)
}

#[test]
fn rejected_exec_ends_its_transaction() {
    let node = Node::on_one_core();
    let mut client = node.connect();
    for (rule, request, reason) in
        [("+exec", "EXEC x", "wrong number of arguments"), ("-exec", "EXEC", "NOPERM ")]
    {
        client.cmd_ok(&format!("ACL SETUSER default {rule}"));
        client.cmd_ok("MULTI");
        client.cmd("SET k 1");
        let expected = format!("EXECABORT Transaction discarded because of: {reason}");
        client.assert_error(request, &expected);
        assert_eq!(client.cmd_text("EXISTS k"), "0");
    }
}

#[test]
fn acl_file_is_loaded_changed_and_saved() {
    let (_dir, file) = acl_file("# who\nuser default off\nuser ops on >secret ~* &* +@all\n");
    let node = Node::start_with(SHAPES[1], &[("acl_file", file.to_str().unwrap())]);
    let mut client = node.connect();
    assert_eq!(client.cmd_error("GET k"), "NOAUTH Authentication required.");
    client.cmd_ok("AUTH ops secret");
    client.cmd_ok("ACL SETUSER app on >word ~app:* +@all -@dangerous");
    client.cmd_ok("ACL SAVE");
    node.stop();
    let node = Node::start_with(SHAPES[1], &[("acl_file", file.to_str().unwrap())]);
    let mut app = node.connect();
    app.cmd_ok("AUTH app word");
    app.cmd_ok("SET app:1 v");
    app.assert_error("FLUSHALL", "NOPERM ");
    // The clients of a deleted user are disconnected.
    let mut client = node.connect();
    client.cmd_ok("AUTH ops secret");
    assert!(text(&client.cmd("CLIENT LIST")).contains("user=app"));
    assert_eq!(items(&client.cmd("ACL LOG")).len(), 1);
    assert_eq!(client.cmd("ACL DELUSER app"), Value::Integer(1));
    assert_eq!(app.cmd_error("GET app:1"), "ERR the user of this connection was removed");
    assert_eq!(app.read_to_end(), (Vec::new(), ReadEnd::Closed));
}

#[test]
fn invalid_acl_file_names_its_line() {
    let (_dir, file) = acl_file("user a on\nuser b +nosuch\n");
    let options = with(builder(SHAPES[0]), "acl_file", file.to_str().unwrap());
    let error = options.open().unwrap_err().to_string();
    assert_contains(&error, &["line 2: +nosuch: Unknown command"]);
}

/// Returns a non-loopback address of this machine.
pub(crate) fn external_address() -> std::net::IpAddr {
    let socket = std::net::UdpSocket::bind("0.0.0.0:0").expect("a socket can be bound");
    // Nothing is sent: this only looks up the route.
    socket.connect("192.0.2.1:9").expect("this machine has a default route");
    let address = socket.local_addr().expect("the socket has an address").ip();
    assert!(!address.is_loopback(), "the default route is through the loopback interface");
    address
}

#[test]
#[ignore = "needs a network interface"]
fn protected_mode_refuses_remote_clients() {
    let ip = external_address();
    let listen = |protected: &str, password: &str| {
        let options = with(builder(SHAPES[1]), "listen", "0.0.0.0:0");
        Node::open(with(with(options, "protected_mode", protected), "password", password))
    };
    let connect = |node: &Node| Client::connect((ip, node.address.port()).into());
    let node = listen("yes", "");
    let (output, _) = connect(&node).read_to_end();
    assert!(text(&Value::Bulk(output)).starts_with("-DENIED this node has no password"));
    node.stop();
    let node = listen("no", "");
    connect(&node).cmd_ok("SET k v");
    node.stop();
    let node = listen("yes", "secret");
    let mut client = connect(&node);
    assert_eq!(client.cmd_error("GET k"), "NOAUTH Authentication required.");
    client.cmd_ok("AUTH secret");
    let hidden = ["requirepass", "***"].map(|it| Value::Bulk(it.into()));
    assert_eq!(client.cmd("CONFIG GET requirepass"), Value::Array(hidden.into()));
}

/// With `admin_auth`, the admin port authenticates requests against the node's users.
#[test]
fn admin_port_authenticates_the_nodes_users() {
    let users = "user default off\nuser ops on >secret ~* +@all\nuser eye on >peek +info\n";
    let (_dir, file) = acl_file(users);
    let program =
        ServerProcess::start(&["--admin-auth", "true", "--acl-file", file.to_str().unwrap()]);
    assert_eq!(program.http_get("/healthz").0, 200);
    assert_eq!(program.http_get("/readyz").0, 200);
    assert_eq!(program.http_get("/metrics").0, 401);
    let cli = |user: &str, password: &str, args: &[&str]| {
        let admin = format!("{user}@{}", program.admin);
        let mut process = command(&[args, &["--admin", &admin]].concat());
        process.env("GRIDKV_PASSWORD", password);
        let output = run(process);
        (output.status.success(), output.stdout + &output.stderr)
    };
    assert!(cli("eye", "peek", &["status"]).0);
    assert!(cli("ops", "secret", &["status"]).0);
    let (_, message) = cli("eye", "secret", &["status"]);
    assert_contains(&message, &["authentication required"]);
    let (_, message) = cli("eye", "peek", &["repair"]);
    assert_contains(&message, &["a user with permission to run SHUTDOWN"]);
    let (_, message) = cli("ops", "secret", &["repair"]);
    assert!(message.contains("cluster"), "authorized, but standalone: {message}");
    let mut client = program.connect();
    client.cmd_ok("AUTH ops secret");
    assert_eq!(items(&client.cmd("ACL LOG")).len(), 3, "a page, a wrong password, and a command");
}

/// Returns the users of a node with their rules, and whether unauthenticated clients are served.
fn acl_state(node: &Node, password: &str) -> (Value, bool) {
    let mut client = node.connect();
    let is_open = client.cmd("PING") == simple("PONG");
    if !is_open {
        client.cmd_ok(&format!("AUTH default {password}"));
    }
    (client.cmd("ACL LIST"), is_open)
}

/// Starting, reloading and `ACL LOAD` produce the same users for each combination of options.
#[test]
#[ignore = "slow"]
fn reload_and_start_give_same_users() {
    let temp_dir = tempfile::tempdir().unwrap();
    let files = [
        ("without.acl", "user bob on >word ~b:* +@all\n"),
        ("with.acl", "user bob on >word ~b:* +@all\nuser default on >own ~* +@all\n"),
        ("open.acl", "user default on nopass ~* +@all\n"),
    ];
    for ((name, users), password, protected) in files.into_iter().flat_map(|file| {
        let pairs = [("", "yes"), ("", "no"), ("secret", "yes"), ("secret", "no")];
        pairs.map(|(password, protected)| (file, password, protected))
    }) {
        let file = temp_dir.path().join(name);
        std::fs::write(&file, users).unwrap();
        let case = format!("{name} {password} {protected}");
        let options = |password: &str| {
            let mut options = Config::default();
            for (option, value) in [
                ("cores", "1"),
                ("storage", "memory"),
                ("listen", "127.0.0.1:0"),
                ("admin", "off"),
                ("acl_file", file.to_str().unwrap()),
                ("password", password),
                ("protected_mode", protected),
            ] {
                options.set(option, value).unwrap();
            }
            options
        };
        let start = |password: &str| Node::open(Engine::builder().config(options(password)));
        let effective = if name == "with.acl" { "own" } else { password };
        let node = start(password);
        let first = acl_state(&node, effective);
        assert_eq!(first.1, effective.is_empty(), "{case}");
        let mut client = node.connect();
        let _ = client.cmd(&format!("AUTH default {effective}"));
        assert_eq!(client.cmd("ACL LOAD"), ok(), "{case}");
        assert_eq!(acl_state(&node, effective), first, "{case}: ACL LOAD");
        // This is what `SIGHUP` triggers.
        node.engine().reload(&options(password)).unwrap();
        assert_eq!(acl_state(&node, effective), first, "{case}: reload");
        // Changing the password at run time gives the same users as starting with that password.
        client.cmd_ok("CONFIG SET requirepass new");
        client.cmd_ok("ACL LOAD");
        let effective = if name == "with.acl" { effective } else { "new" };
        let changed = acl_state(&node, effective);
        let other = start("new");
        assert_eq!(acl_state(&other, effective), changed, "{case}: CONFIG SET");
        other.stop();
        client.cmd_ok("ACL SAVE");
        let other = start(password);
        assert_eq!(acl_state(&other, effective), changed, "{case}: ACL SAVE");
        other.stop();
    }
}

#[test]
fn setuser_refuses_rules_that_cannot_be_reloaded() {
    let (_dir, file) = acl_file("");
    let node = Node::start_with(SHAPES[0], &[("acl_file", file.to_str().unwrap())]);
    let mut client = node.connect();
    for blank in [" ", "\n", "\r", "\t", "\u{b}", "\u{c}", "\0"] {
        for prefix in ["~", "%R~", "&"] {
            let rule = format!("{prefix}acme{blank}user");
            let message = error_text(&client.call(&["ACL", "SETUSER", "t", "on", &rule]));
            assert!(message.ends_with("': Syntax error"), "{message}");
        }
        let message = error_text(&client.call(&["ACL", "SETUSER", &format!("a{blank}b"), "on"]));
        assert_eq!(message, "ERR Usernames can't contain spaces or null characters");
    }
    let message = error_text(&client.call(&[&b"ACL"[..], b"SETUSER", b"t", b"~\xff"]));
    assert!(message.ends_with("must be UTF-8"), "{message}");
    // All other names and rules survive a save and load unchanged, however unusual they are.
    for (name, rule) in
        [("#x", "~#x"), ("user", "~a\u{a0}b\u{2028}"), ("on", "~~%R~"), ("\u{1}", "~\u{1}")]
    {
        client.call_ok(&["ACL", "SETUSER", name, "on", ">a b", rule, "+@read"]);
    }
    let before = client.cmd("ACL LIST");
    client.cmd_ok("ACL SAVE");
    client.cmd_ok("ACL LOAD");
    assert_eq!(client.cmd("ACL LIST"), before);
    let mode = std::os::unix::fs::MetadataExt::mode(&std::fs::metadata(&file).unwrap());
    client.cmd_ok("ACL SETUSER t on");
    std::fs::remove_file(&file).unwrap();
    client.cmd_ok("ACL SAVE");
    let private = std::os::unix::fs::MetadataExt::mode(&std::fs::metadata(&file).unwrap());
    assert_eq!((mode & 0o600, private & 0o777), (0o600, 0o600), "it has digests of passwords");
}

/// A change to a user also applies to its clients that send no requests.
#[test]
fn subscribers_follow_changes_of_their_user() {
    let node = Node::open(with(builder(SHAPES[1]), "keyspace_events", "KEA"));
    let mut admin = node.connect();
    let listen = |user: &str| {
        let mut client = node.connect();
        client.cmd_ok(&format!("AUTH {user} x"));
        client.cmd("SUBSCRIBE __keyevent@0__:set");
        client
    };
    for user in ["kept", "gone"] {
        admin.cmd_ok(&format!("ACL SETUSER {user} on nopass ~a* &* +@all"));
    }
    let (mut modified, mut deleted, mut idle) = (listen("kept"), listen("gone"), node.connect());
    idle.cmd_ok("AUTH gone x");
    admin.cmd_ok("ACL SETUSER kept resetkeys ~b*");
    assert_eq!(admin.cmd("ACL DELUSER gone"), Value::Integer(1));
    // Changes to the keys of one slot are delivered in order.
    for key in ["a{1}", "b{1}"] {
        admin.cmd_ok(&format!("SET {key} v"));
    }
    assert_eq!(text(&items(&modified.reply())[2]), "b{1}");
    for client in [&mut deleted, &mut idle] {
        let (output, end) = client.read_to_end();
        assert_eq!(output, b"-ERR the user of this connection was removed\r\n");
        assert_eq!(end, ReadEnd::Closed);
    }
}

#[test]
fn new_user_must_be_allowed_the_subscriptions() {
    let node = Node::on_two_cores();
    let mut admin = node.connect();
    admin.cmd_ok("ACL SETUSER narrow on nopass &other +@all -monitor");
    admin.cmd_ok("ACL SETUSER wide on nopass &news +@all");
    for request in ["SUBSCRIBE news", "SSUBSCRIBE news", "PSUBSCRIBE n*", "MONITOR"] {
        for login in ["AUTH narrow x", "HELLO 3 AUTH narrow x"] {
            let mut client = node.connect();
            client.cmd("HELLO 3");
            client.send_raw(format!("{request}\r\n{login}\r\n").as_bytes());
            // A monitor may first see its own request.
            let mut replies = std::iter::repeat_with(|| client.reply()).skip(1);
            let reply = replies.find(|it| !flatten(it).contains("[0 ")).unwrap();
            assert_contains(&error_text(&reply), &["NOPERM", "RESET"]);
            assert!(!admin.cmd_text("CLIENT LIST").contains("user=narrow"), "{request}");
        }
    }

    let mut client = node.connect();
    client.cmd("HELLO 3");
    client.cmd("SUBSCRIBE news");
    client.cmd_ok("AUTH wide x");
    admin.cmd("PUBLISH news hello");
    assert_eq!(client.reply_text(), "message news hello");
    client.cmd("RESET");
    client.cmd_ok("AUTH narrow x");
}

#[test]
#[ignore = "slow"]
fn refusals_cannot_flood_the_log() {
    const COUNT: u64 = 3_000;
    let mut program = ServerProcess::start(&["--storage", "memory"]);
    let mut client = program.connect();
    client.cmd_ok("ACL SETUSER t on nopass ~t:* +@all");
    client.cmd_ok("AUTH t x");
    let key = "k".repeat(1_000);
    for _ in 0..COUNT {
        assert_matches!(client.call(&["GET", &key]), Value::Error(_));
    }
    // The first refusal is logged on its own line.
    let mut logged_count = 1;
    while logged_count < COUNT {
        logged_count += program.wait_for_line("refused again")["fields"]["count"].as_u64().unwrap();
    }
    assert_eq!(logged_count, COUNT);
    assert!(program.lines.len() < 100, "{} lines", program.lines.len());
    assert!(program.lines.iter().all(|line| line.len() < 1_000));
}

/// A reload changes what the configuration has changed, all at once or not at all.
#[test]
fn reload_never_opens_the_node() {
    let (_root, file) = acl_file("");
    let options = |password: &str, file: &std::path::Path| {
        let mut options = Config::default();
        let path = file.to_str().unwrap();
        let shape = [("cores", "1"), ("storage", "memory"), ("listen", "127.0.0.1:0")];
        for (name, value) in shape.into_iter().chain([("acl_file", path), ("password", password)]) {
            options.set(name, value).unwrap();
        }
        options
    };
    let node = Node::open(Engine::builder().config(options("", &file)));
    let is_open = || node.connect().cmd("PING") == simple("PONG");
    node.connect().cmd_ok("CONFIG SET requirepass set");
    assert_eq!(node.engine().reload(&options("", &file)).unwrap().changed, [""; 0]);
    assert!(!is_open(), "an unchanged file");

    node.engine().reload(&options("option", &file)).unwrap();
    let other = node.engine().reload(&options("", &file.with_extension("new"))).unwrap();
    assert!(other.needs_restart.contains(&"password") && !is_open(), "a file that is not read yet");
    std::fs::write(&file, "user default on >file +@typo").unwrap();
    assert_contains(&node.engine().reload(&options("", &file)).unwrap_err(), &["acl_file"]);
    node.connect().cmd_ok("AUTH option");
    std::fs::write(&file, "user default on >file +@all").unwrap();
    assert_eq!(node.engine().reload(&options("", &file)).unwrap().changed, ["password"]);
    node.connect().cmd_ok("AUTH file");
    assert!(!is_open());
}

#[test]
fn reload_of_an_unchanged_file_undoes_no_command() {
    let (_root, file) = acl_file("user bob on >word +@all\n");
    let mut options = Config::default();
    let shape =
        [("cores", "1"), ("storage", "memory"), ("listen", "127.0.0.1:0"), ("admin", "off")];
    for (name, value) in shape.into_iter().chain([("acl_file", file.to_str().unwrap())]) {
        options.set(name, value).unwrap();
    }
    let node = Node::open(Engine::builder().config(options.clone()));
    let mut client = node.connect();
    for line in [
        "CONFIG SET requirepass old",
        "ACL SAVE",
        "CONFIG SET requirepass new",
        "ACL SETUSER bob off",
    ] {
        client.cmd_ok(line);
    }
    node.engine().reload(&options).unwrap();
    node.connect().cmd_ok("AUTH new");
    node.connect().assert_error("AUTH bob word", "WRONGPASS");
}
