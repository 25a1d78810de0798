//! Tests that TLS clients are served like any others, and that clients without a valid certificate
//! are refused.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use gridkv_tests::client::{Client, encode, flatten, report_field, text};
use gridkv_tests::node::{Node, SHAPES, builder, with};
use gridkv_tests::server::{ServerProcess, command, run};
use gridkv_tests::{assert_contains, wait_for};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, SanType,
    date_time_ymd,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

type Stream = StreamOwned<ClientConnection, TcpStream>;

/// A certificate authority, with a directory for the certificates that it issues.
struct Authority {
    temp_dir: tempfile::TempDir,
    issuer: CertifiedIssuer<'static, KeyPair>,
}

impl Authority {
    /// Creates an authority that has issued the certificate `node`.
    fn new() -> Self {
        let mut params = CertificateParams::new(Vec::new()).expect("no names are valid");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().expect("a key");
        let issuer = CertifiedIssuer::self_signed(params, key).expect("a certificate");
        let temp_dir = tempfile::tempdir().expect("a directory");
        std::fs::write(temp_dir.path().join("ca.pem"), issuer.pem()).expect("the file is writable");
        let authority = Self { temp_dir, issuer };
        authority.issue("node");
        authority
    }

    fn file(&self, name: &str) -> PathBuf {
        self.temp_dir.path().join(name)
    }

    /// Writes `name.pem` and `name.key` for 127.0.0.1.
    fn issue(&self, name: &str) {
        let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).expect("an address");
        params.distinguished_name.push(DnType::CommonName, name);
        let uri = format!("spiffe://example.org/{name}").try_into().expect("ASCII");
        params.subject_alt_names.push(SanType::URI(uri));
        params.not_after = date_time_ymd(2096, 2, 29);
        let key = KeyPair::generate().expect("a key");
        let certificate = params.signed_by(&key, &self.issuer).expect("it is signed");
        std::fs::write(self.file(&format!("{name}.key")), key.serialize_pem()).expect("written");
        std::fs::write(self.file(&format!("{name}.pem")), certificate.pem()).expect("written");
    }

    fn node(&self, shape: usize, clients: &str) -> Node {
        self.node_with(shape, clients, &[])
    }

    fn node_with(&self, shape: usize, clients: &str, extra: &[(&str, &str)]) -> Node {
        let text = |path: PathBuf| path.display().to_string();
        let mut options = with(builder(SHAPES[shape]), "tls_listen", "127.0.0.1:0");
        options = with(options, "tls_cert", &text(self.file("node.pem")));
        options = with(options, "tls_key", &text(self.file("node.key")));
        options = with(options, "tls_ca", &text(self.file("ca.pem")));
        options = with(options, "tls_clients", clients);
        Node::open(extra.iter().fold(options, |options, (name, value)| with(options, name, value)))
    }

    /// Returns a client that trusts this authority and presents the named certificate, if any.
    fn client(&self, node: &Node, identity: Option<&str>) -> Stream {
        self.client_at(node.engine().tls_address().expect("the node is listening"), identity)
    }

    fn client_at(&self, address: SocketAddr, identity: Option<&str>) -> Stream {
        let certificate = |path: &Path| CertificateDer::from_pem_file(path).expect("a certificate");
        let mut roots = RootCertStore::empty();
        roots.add(certificate(&self.file("ca.pem"))).expect("the CA certificate is valid");
        let provider = Arc::new(gridkv_net::tls::crypto_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("the list is not empty")
            .with_root_certificates(roots);
        let config = match identity {
            None => config.with_no_client_auth(),
            Some(name) => {
                let key = PrivateKeyDer::from_pem_file(self.file(&format!("{name}.key")));
                let chain = vec![certificate(&self.file(&format!("{name}.pem")))];
                config.with_client_auth_cert(chain, key.expect("a key")).expect("the key matches")
            }
        };
        let name = ServerName::try_from("127.0.0.1").expect("an address");
        let connection =
            ClientConnection::new(Arc::new(config), name).expect("the config is valid");
        StreamOwned::new(connection, TcpStream::connect(address).expect("the node is listening"))
    }
}

fn expect_reply(stream: &mut Stream, reply: &[u8]) {
    let mut found = vec![0; reply.len()];
    stream.read_exact(&mut found).expect("a reply");
    assert!(found == reply, "{:?}", found[..found.len().min(100)].escape_ascii().to_string());
}

fn check_reply(stream: &mut Stream, args: &[&str], reply: &str) {
    stream.write_all(&encode(args)).expect("the connection is open");
    expect_reply(stream, reply.as_bytes());
}

#[test]
#[ignore = "slow"]
fn tls_replies_of_any_length_keep_order() {
    let authority = Authority::new();
    let node = authority.node(1, "off");
    let keys = node.key_per_shard();
    // Each client is assigned to the least busy core, so every core serves some of them.
    let mut clients: Vec<Stream> = (0..6).map(|_| authority.client(&node, None)).collect();
    // Complete the handshakes now, before they time out.
    clients.iter_mut().for_each(|client| check_reply(client, &["PING"], "+PONG\r\n"));
    for (number, client) in clients.iter_mut().enumerate() {
        let value = "v".repeat([1, 20_000, 3_000_000][number % 3]);
        for key in &keys {
            let mut pipeline = encode(&["SET", key, &value]);
            (0..20).for_each(|_| pipeline.extend(encode(&["GET", key])));
            // A client that writes more than the socket buffers hold must also read.
            let half = pipeline.len() / 2;
            client.write_all(&pipeline[..half]).expect("the connection is open");
            client.write_all(&pipeline[half..]).expect("the connection is open");
            expect_reply(client, b"+OK\r\n");
            let reply = format!("${}\r\n{value}\r\n", value.len());
            (0..20).for_each(|_| expect_reply(client, reply.as_bytes()));
        }
    }
    // Plaintext clients are served concurrently, and see the same data.
    node.connect().cmd_ok("SET k plain");
    check_reply(&mut clients[0], &["GET", "k"], "$5\r\nplain\r\n");
    // The node sends `close_notify`, so the client knows that the stream was not truncated.
    check_reply(&mut clients[0], &["QUIT"], "+OK\r\n");
    assert_eq!(clients[0].read(&mut [0]).expect("close_notify was sent"), 0);
    node.stop();
}

#[test]
fn plain_client_is_refused_on_tls_port() {
    let authority = Authority::new();
    let node = authority.node(0, "off");
    let address = node.engine().tls_address().expect("the node is listening");
    let mut plain = Client::connect(address);
    plain.send(&["SET", "k", "v"]);
    let (received, _) = plain.read_to_end();
    assert!(!received.starts_with(b"+"), "{}", received.escape_ascii());
    // This client sends more data than any handshake needs.
    let mut flood = TcpStream::connect(address).expect("the node is listening");
    let mut hello = vec![22, 3, 1, 0x40, 0];
    hello.extend(vec![1; 1 << 20]);
    let _ = flood.write_all(&hello);
    let mut rest = Vec::new();
    let _ = flood.read_to_end(&mut rest);
    check_reply(&mut authority.client(&node, None), &["EXISTS", "k"], ":0\r\n");
    node.stop();
}

#[test]
fn required_client_certificate_is_verified() {
    let (authority, untrusted) = (Authority::new(), Authority::new());
    authority.issue("app");
    untrusted.issue("app");
    let node = authority.node(0, "required");
    check_reply(&mut authority.client(&node, Some("app")), &["PING"], "+PONG\r\n");
    for name in ["app.pem", "app.key"] {
        std::fs::copy(untrusted.file(name), authority.file(&format!("forged.{}", &name[4..])))
            .expect("it is copied");
    }
    for identity in [None, Some("forged")] {
        let mut client = authority.client(&node, identity);
        let sent = client.write_all(&encode(&["PING"]));
        assert!(sent.is_err() || client.read(&mut [0]).is_err(), "{identity:?} is served");
    }
    node.stop();
}

#[test]
fn renewed_certificate_is_presented_to_new_clients() {
    let authority = Authority::new();
    let node = authority.node(0, "off");
    let mut old = authority.client(&node, None);
    check_reply(&mut old, &["PING"], "+PONG\r\n");
    authority.issue("node");
    let newest = CertificateDer::from_pem_file(authority.file("node.pem")).expect("a certificate");
    wait_for("the new certificate is shown", || {
        let mut client = authority.client(&node, None);
        check_reply(&mut client, &["PING"], "+PONG\r\n");
        client.conn.peer_certificates().is_some_and(|chain| chain[0] == newest)
    });
    check_reply(&mut old, &["PING"], "+PONG\r\n");
    node.stop();
}

#[test]
fn client_certificate_authenticates_its_user() {
    let authority = Authority::new();
    ["app", "other"].iter().for_each(|name| authority.issue(name));
    for (kind, user) in [("cn", "app"), ("uri", "spiffe://example.org/app")] {
        let file = authority.file("users.acl");
        let users = format!("user default off\nuser {user} on >word ~* +@all\n");
        std::fs::write(&file, users).expect("the file is writable");
        let options = [("tls_user", kind), ("acl_file", file.to_str().expect("the path is UTF-8"))];
        let node = authority.node_with(1, "optional", &options);
        let name = format!("${}\r\n{user}\r\n", user.len());
        let mut app = authority.client(&node, Some("app"));
        check_reply(&mut app, &["ACL", "WHOAMI"], &name);
        check_reply(&mut app, &["RESET"], "+RESET\r\n");
        check_reply(&mut app, &["ACL", "WHOAMI"], &name);
        for untrusted in [None, Some("other")] {
            let mut client = authority.client(&node, untrusted);
            check_reply(&mut client, &["GET", "k"], "-NOAUTH Authentication required.\r\n");
        }
        node.stop();
    }
}

#[test]
fn certificate_never_becomes_the_open_default_user() {
    let authority = Authority::new();
    authority.issue("app");
    let node = authority.node_with(1, "optional", &[("tls_user", "cn")]);
    let refusal = "-WRONGPASS invalid username-password pair or user is disabled.\r\n";
    node.connect().cmd_ok("ACL SETUSER app on +@connection");
    check_reply(&mut authority.client(&node, Some("app")), &["AUTH", "default", "any"], refusal);
    node.connect().cmd_ok("ACL SETUSER app off");
    let mut revoked = authority.client(&node, Some("app"));
    for _ in 0..2 {
        // A wrong reply must not be shorter, or the check would wait for the rest.
        check_reply(
            &mut revoked,
            &["ECHO", &"x".repeat(40)],
            "-NOAUTH Authentication required.\r\n",
        );
        check_reply(&mut revoked, &["RESET"], "+RESET\r\n");
    }
    node.stop();
}

#[test]
fn admin_port_applies_the_rules_of_a_certificate() {
    let authority = Authority::new();
    authority.issue("app");
    let options = [("tls_user", "cn"), ("admin", "127.0.0.1:0"), ("admin_tls", "true")];
    let node = authority.node_with(0, "optional", &options);
    let admin = node.engine().admin_address().expect("the node is listening");
    let status = |identity, request: &str, header: &str| {
        let (mut stream, mut line) = (authority.client_at(admin, identity), [0; 12]);
        write!(stream, "{request} HTTP/1.1\r\n{header}\r\n").expect("the connection is open");
        stream.read_exact(&mut line).expect("a response");
        line[9..].escape_ascii().to_string()
    };
    let requests = ["GET /status", "POST /drain?undo=true"];
    assert_eq!(requests.map(|it| status(None, it, "")), ["200", "200"]);
    for (rules, expected) in [("on +info", ["200", "403"]), ("off +@all", ["401", "401"])] {
        node.connect().cmd_ok(&format!("ACL SETUSER app {rules}"));
        assert_eq!(requests.map(|it| status(Some("app"), it, "")), expected, "{rules}");
    }
    // This is `default:`, a user without a password.
    assert_eq!(status(Some("app"), requests[0], "Authorization: Basic ZGVmYXVsdDo=\r\n"), "401");
    node.stop();
}

#[test]
fn info_reports_certificate_expiry() {
    let authority = Authority::new();
    let node = authority.node(0, "off");
    let output = text(&node.connect().cmd("INFO server"));
    // 2096-02-29, in seconds since 1970.
    assert_contains(&output, &["tls_certificate_ends_at:3981312000\r\n"]);
    node.stop();
}

/// With `admin_tls`, the admin port is served over TLS only.
#[test]
fn admin_port_serves_over_tls() {
    let authority = Authority::new();
    let file = |name: &str| authority.file(name).display().to_string();
    let (certificate, key) = (file("node.pem"), file("node.key"));
    let options = ["--admin-tls", "true", "--tls-cert", &certificate, "--tls-key", &key];
    let program = ServerProcess::start(&options);
    let status = |address: String, trusted: &str| {
        let mut cli = command(&["status", "--admin", &address]);
        cli.env("SSL_CERT_FILE", file(trusted));
        run(cli)
    };
    status(format!("https://{}", program.admin), "ca.pem").assert_success();
    let untrusted = Authority::new();
    std::fs::copy(untrusted.file("ca.pem"), authority.file("untrusted.pem"))
        .expect("the file is writable");
    status(format!("https://{}", program.admin), "untrusted.pem").assert_failure("certificate");
    let plain = status(program.admin.to_string(), "ca.pem");
    assert!(!plain.status.success(), "{plain:?}");
}

#[test]
fn tls_clients_see_tls_core_ports() {
    let authority = Authority::new();
    let node = authority.node(1, "off");
    let mut plain = node.connect();
    // This reply is cached, and must not be used for the TLS client.
    plain.cmd("CLUSTER SLOTS");
    let ports: String = report_field(&text(&plain.cmd("INFO server")), "core_ports_tls");
    let (first, second) = ports.split_once(',').expect("two ports");
    let range = format!("*2\r\n*3\r\n:0\r\n:8191\r\n*3\r\n$9\r\n127.0.0.1\r\n:{first}\r\n");
    check_reply(&mut authority.client(&node, None), &["CLUSTER", "SLOTS"], &range);
    let mut stream = authority.client_at(format!("127.0.0.1:{first}").parse().unwrap(), None);
    check_reply(&mut stream, &["SET", "b", "1"], "+OK\r\n");
    check_reply(&mut stream, &["GET", "a"], &format!("-MOVED 15495 127.0.0.1:{second}\r\n"));
}

#[test]
fn tools_accept_a_ca_and_client_certificate() {
    let authority = Authority::new();
    authority.issue("ops");
    let file = |name: &str| authority.file(name).display().to_string();
    let options = [("admin", "127.0.0.1:0"), ("admin_tls", "true")];
    let node = authority.node_with(0, "required", &options);
    let address = node.engine().tls_address().expect("the node is listening").to_string();
    let (ca, certificate, key, dump) =
        (file("ca.pem"), file("ops.pem"), file("ops.key"), file("dump.rdb"));
    let tools: [&[&str]; 5] =
        [&["status"], &["cli"], &["drain", "--undo"], &["export", &dump], &["import", &dump]];
    let run_tool = |tool: &[&str], flags: &[&str]| {
        run(command(&[tool, &["--node", &address], flags].concat()))
    };
    for tool in tools {
        run_tool(tool, &["--ca", &ca, "--cert", &certificate, "--key", &key]).assert_success();
    }
    let mut from_environment = command(&["cli", "--node", &address, "PING"]);
    from_environment.envs([("GRIDKV_CLI_CA", &ca), ("GRIDKV_CLI_CERT", &certificate)]);
    from_environment.env("GRIDKV_CLI_KEY", &key);
    assert_contains(run(from_environment).assert_success(), &["PONG"]);

    let untrusted = Authority::new();
    let other_ca = untrusted.file("ca.pem").display().to_string();
    run_tool(&["status"], &["--ca", &other_ca]).assert_failure("with --ca");
    run_tool(&["status"], &["--ca", &ca]).assert_failure("with --cert and --key");
    for tool in tools {
        run_tool(tool, &[]).assert_failure("this port uses TLS");
    }
    let source = format!("rediss://{address}");
    let mut verify = command(&["verify", &source, &address, "--ca", &ca, "--source-ca", &ca]);
    verify.args(["--cert", &certificate, "--source-cert", &certificate]);
    verify.args(["--key", &key, "--source-key", &key]);
    run(verify).assert_success();
    run_tool(&["status"], &["--cert", &certificate]).assert_failure("needs both");
    node.stop();
}

#[test]
fn tls_clients_discover_their_own_announced_address() {
    let authority = Authority::new();
    let options = [("announce", "plain.example:1"), ("announce_tls", "tls.example:2")];
    let node = authority.node_with(0, "off", &options);
    let request = ["SENTINEL", "get-master-addr-by-name", "mymaster"];
    let reply = "*2\r\n$11\r\ntls.example\r\n$1\r\n2\r\n";
    check_reply(&mut authority.client(&node, None), &request, reply);
    assert_eq!(flatten(&node.connect().cmd(&request.join(" "))), "plain.example 1");
    node.stop();
}

#[test]
fn silent_connections_do_not_lock_out_certificate_holders() {
    let authority = Authority::new();
    authority.issue("app");
    let node = authority.node_with(0, "required", &[("max_clients", "8")]);
    let address = node.engine().tls_address().unwrap();
    let _silent: Vec<_> = (0..20).map(|_| TcpStream::connect(address).unwrap()).collect();
    // A core publishes its number of such connections together with this counter.
    wait_for("a silent connection is evicted", || {
        let metrics = futures_lite::future::block_on(node.handle().metrics()).unwrap();
        let mut counts = metrics
            .lines()
            .filter_map(|it| it.strip_prefix("gridkv_unauthenticated_disconnects_total "));
        counts.any(|count| count != "0")
    });
    let mut client = authority.client(&node, Some("app"));
    check_reply(&mut client, &["PING"], "+PONG\r\n");
    // A resumed session would not notice the expiry of its certificate.
    assert_eq!(client.conn.tls13_tickets_received(), 0);
}
