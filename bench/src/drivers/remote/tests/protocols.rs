//! Tests of connection setup (authentication, TLS, memcached) and of requests to servers that fail.

use std::collections::BTreeMap;
use std::sync::Mutex;

use rcgen::{CertifiedKey, generate_simple_self_signed};
use rustls::pki_types::PrivateKeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::*;
use crate::workload::Operation;

/// The number of requests for each command.
type Counts = Arc<Mutex<BTreeMap<Vec<u8>, u64>>>;

fn counting_server() -> (FakeServer, Counts) {
    let counts = Counts::default();
    let shared = Arc::clone(&counts);
    let server = FakeServer::start(move |_, name| {
        *shared.lock().unwrap().entry(name.to_vec()).or_default() += 1;
        default_reply(name)
    });
    (server, counts)
}

#[test]
fn read_modify_write_counts_as_one_request() {
    for pace in ["-P 16", "-P 4 --rate 50000"] {
        let (server, counts) = counting_server();
        let measurement = server.measure(&format!("-n 3001 -c 3 --mix rmw=0.5,get=0.5 {pace}"));
        let recorder = &measurement.recorder;
        assert_eq!(recorder.completed, 3001, "{pace}");
        let count = |operation| recorder.latencies(operation).unwrap().count();
        let (rmw, get) = (count(Operation::ReadModifyWrite), count(Operation::Get));
        assert_eq!(rmw + get, 3001);
        let counts = counts.lock().unwrap();
        assert_eq!((counts[&b"SET"[..]], counts[&b"GET"[..]]), (rmw, 3001));
    }
}

#[test]
fn refused_read_is_not_followed_by_a_write() {
    let server = FakeServer::start(|_, name| match name {
        b"GET" => Reaction::Reply(b"-ERR no\r\n"),
        _ => Reaction::Close,
    });
    let measurement = server.measure("-n 100 -c 2 --mix rmw=1");
    assert_eq!(measurement.abort_reason, None);
    assert_eq!(measurement.recorder.errors.error_replies, 100);
}

#[test]
fn scans_and_custom_commands_are_sent_verbatim() {
    let (server, counts) = counting_server();
    server.measure("-n 1000 -c 2 --mix scan=0.5,push=0.5 --command push=LPUSH_{key}");
    let counts = counts.lock().unwrap();
    let pushes: u64 =
        counts.iter().filter(|it| it.0.starts_with(b"LPUSH_key:")).map(|it| it.1).sum();
    assert_eq!(counts[&b"MGET"[..]] + pushes, 1000);
}

#[test]
fn each_connection_begins_with_its_greeting() {
    let (server, counts) = counting_server();
    let url = format!("resp://me:secret@{}?resp=3&consistency=all", server.address);
    let measurement = measure(&url, "-n 1000 -c 7");
    assert_eq!((measurement.recorder.completed, measurement.abort_reason), (1000, None));
    let counts = counts.lock().unwrap();
    // Seven load connections and the initial probe.
    assert_eq!((counts[&b"HELLO"[..]], counts[&b"GRIDKV"[..]]), (8, 8));
}

#[test]
fn missing_password_differs_from_a_dead_server() {
    let server = FakeServer::start(|_, _| Reaction::Reply(b"-NOAUTH Authentication required.\r\n"));
    // The responder handles `PING` itself, so a handshake command is needed to trigger the error.
    let text = open_error(&format!("{}?consistency=one", server.url()));
    assert!(text.contains("rejected the connection: NOAUTH"), "{text}");
    assert!(text.contains("resp://USER:PASSWORD@HOST:PORT"), "{text}");
}

#[test]
fn refused_greeting_quotes_the_server() {
    let server = FakeServer::start(|_, name| match name {
        b"AUTH" => Reaction::Reply(b"-WRONGPASS invalid\r\n"),
        _ => OK,
    });
    let text = open_error(&format!("resp://:no@{}", server.address));
    assert_eq!(text, format!("{} rejected the connection: WRONGPASS invalid", server.address));
}

#[test]
fn connections_are_spread_over_all_servers() {
    let servers: Vec<(FakeServer, Counts)> = (0..3).map(|_| counting_server()).collect();
    let addresses: Vec<String> = servers.iter().map(|it| it.0.address.to_string()).collect();
    let url = format!("resp://{}", addresses.join(","));
    assert_eq!(measure(&url, "-n 3000 -c 6 --reads 1").recorder.completed, 3000);
    for (_, counts) in &servers {
        assert!(counts.lock().unwrap()[&b"GET"[..]] >= 2, "one for each connection");
    }
}

#[test]
fn lost_connections_fail_over_to_another_server() {
    let (healthy, _) = counting_server();
    // Accept one connection for the probe and three for the load, then stop listening.
    let close_on_get = |_: u64, name: &[u8]| if name == b"GET" { Reaction::Close } else { OK };
    let failing = FakeServer::start_with_limit(4, close_on_get);
    let url = format!("resp://{},{}", healthy.address, failing.address);
    let measurement = measure(&url, "-n 20000 -c 6 --reads 1");
    assert_eq!(measurement.abort_reason, None);
    let errors = &measurement.recorder.errors;
    assert!(errors.lost_connections >= 3, "{errors:?}");
    assert_eq!(measurement.recorder.completed + errors.unanswered, 20_000);
}

#[test]
fn hanging_server_triggers_failover() {
    let (healthy, _) = counting_server();
    let hanging = FakeServer::start(|_, _| Reaction::Reply(b""));
    let url = format!("resp://{},{}", healthy.address, hanging.address);
    let options = "-n 5000 -c 4 --reads 1 --request-timeout 300ms --reconnect-for 20s";
    let measurement = measure(&url, options);
    assert_eq!(measurement.abort_reason, None);
    let errors = &measurement.recorder.errors;
    // On a busy machine, the healthy server may also time out.
    assert!(errors.lost_connections >= 2, "{errors:?}");
    assert!(errors.unanswered >= 2, "{errors:?}");
    assert_eq!(measurement.recorder.completed + errors.unanswered, 5000);
    // The abandoned requests waited at least this long.
    assert!(measurement.recorder.merged_latencies().count_above(Duration::from_millis(299)) >= 2);
}

#[test]
fn load_resumes_on_a_restarted_server() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let serve_some = |listener: TcpListener, count: usize, number_max: u64| {
        let requests = AtomicU64::new(0);
        let handler = move |number: u64, name: &[u8]| {
            if number > number_max { Reaction::Close } else { default_reply(name) }
        };
        thread::scope(|scope| {
            for _ in 0..count {
                let (stream, _) = listener.accept().unwrap();
                scope.spawn(|| serve(stream, &handler, &requests));
            }
            drop(listener);
        });
    };
    // Not joined, because one connection may finish the load before the other reconnects.
    thread::spawn(move || {
        serve_some(listener, 3, 500);
        // The port has no listener for a while.
        thread::sleep(Duration::from_millis(200));
        serve_some(TcpListener::bind(address).unwrap(), 2, u64::MAX);
    });
    let options = "-n 2000 -c 2 --reads 1 --reconnect-for 20s";
    let measurement = measure(&format!("resp://{address}"), options);
    assert_eq!(measurement.abort_reason, None);
    let errors = &measurement.recorder.errors;
    assert_eq!(measurement.recorder.completed + errors.unanswered, 2000);
    assert!(errors.lost_connections >= 2, "{errors:?}");
}

/// Starts a TLS server. Returns its address and its certificate file.
fn start_tls() -> (SocketAddr, tempfile::NamedTempFile) {
    let CertifiedKey { cert, signing_key } =
        generate_simple_self_signed(vec!["127.0.0.1".to_owned()]).unwrap();
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(cert.pem().as_bytes()).unwrap();
    let key = PrivateKeyDer::try_from(signing_key.serialize_der()).unwrap();
    let provider = Arc::new(gridkv_net::tls::crypto_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![cert.der().clone()], key)
        .unwrap();
    let config = Arc::new(config);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let session = ServerConnection::new(Arc::clone(&config)).unwrap();
            let stream = StreamOwned::new(session, stream.unwrap());
            thread::spawn(move || {
                serve(stream, &|_, name| default_reply(name), &AtomicU64::new(0));
            });
        }
    });
    (address, file)
}

#[test]
fn tls_carries_requests_and_replies_of_any_length() {
    let (address, certificate) = start_tls();
    let url = format!("resps://{address}?ca={}", certificate.path().display());
    for options in [
        "-n 5003 -c 5 -P 16 --threads 2 --warmup 0s",
        "-n 200 -c 2 -P 3 --value-size 150000 --warmup 0s",
        "-n 2001 -c 3 -P 4 --rate 50000 --warmup 0s",
    ] {
        let mut target = open_url(&url, options).unwrap();
        let measurement = target.measure().unwrap();
        assert_eq!(measurement.abort_reason, None, "{options}");
        assert_eq!(measurement.recorder.completed, target.options.requests.unwrap(), "{options}");
    }
}

#[test]
fn untrusted_certificate_is_refused_by_default() {
    let (address, _certificate) = start_tls();
    let text = open_error(&format!("resps://{address}"));
    assert!(text.contains("invalid peer certificate"), "{text}");
    let insecure = measure(&format!("resps://{address}?insecure=yes"), "-n 100");
    assert_eq!(insecure.recorder.completed, 100);
    // A plaintext connection to a TLS server fails.
    let text = open_error(&format!("resp://{address}"));
    assert!(text.contains(&address.to_string()), "{text}");
}

/// Starts a minimal fake memcached whose values all have the same length.
fn start_memcached() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for stream in listener.incoming() {
            thread::spawn(move || serve_memcached(stream.unwrap()));
        }
    });
    address
}

fn serve_memcached(stream: TcpStream) {
    use std::io::{BufRead, BufReader};
    // Without this, each pipelined reply waits for a delayed ACK.
    stream.set_nodelay(true).unwrap();
    let mut input = BufReader::new(stream.try_clone().unwrap());
    let mut output = stream;
    let mut line = String::new();
    while input.read_line(&mut line).is_ok_and(|read| read > 0) {
        let words: Vec<&str> = line.split_ascii_whitespace().collect();
        let reply = match words[0] {
            "version" => "VERSION 1\r\n".to_owned(),
            "get" => {
                let values = words[1..].iter().map(|key| format!("VALUE {key} 0 3\r\nabc\r\n"));
                values.collect::<String>() + "END\r\n"
            }
            "set" => {
                let mut value = vec![0; words[4].parse::<usize>().unwrap() + 2];
                input.read_exact(&mut value).unwrap();
                "STORED\r\n".to_owned()
            }
            "delete" => "NOT_FOUND\r\n".to_owned(),
            _ => "ERROR\r\n".to_owned(),
        };
        if output.write_all(reply.as_bytes()).is_err() {
            return;
        }
        line.clear();
    }
}

#[test]
fn memcached_target_uses_the_text_protocol() {
    let url = format!("memcached://{}", start_memcached());
    let mix = "get=20,set=20,scan=20,rmw=20,del=10,incr=10";
    let options = format!("-n 5000 -c 4 -P 8 --warmup 0s --keys 1000 --load --mix {mix}");
    let mut target = open_url(&url, &options).unwrap();
    assert_eq!(target.prepare().unwrap().loading.unwrap().keys, 1000);
    let recorder = target.measure().unwrap().recorder;
    let count = |operation| recorder.latencies(operation).unwrap().count();
    assert_eq!(recorder.missing, count(Operation::Delete));
    assert_eq!(recorder.errors.error_replies, count(Operation::Increment));
    assert_eq!(recorder.completed + recorder.errors.error_replies, 5000);
    for options in ["--mix exists=1", "--key-size 300", "--mix x=1 --command x=PING"] {
        let failure = open_url(&url, options).err().unwrap().to_string();
        assert!(failure.contains("cannot run this workload"), "{failure}");
    }
}
