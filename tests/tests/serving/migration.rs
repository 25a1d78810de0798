//! `gridkv import` from a scripted server, `gridkv verify`, and collections that move in parts. The
//! black-box suite `migration` uses real Redis and Valkey servers.

use std::io::{BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use gridkv::value::WallTime;
use gridkv_core::rdb::{self, Commands, Writer};
use gridkv_core::resp::Value;
use gridkv_tests::assert_contains;
use gridkv_tests::client::{Client, bulk, variadic};
use gridkv_tests::data::{temp_path, utf8};
use gridkv_tests::node::{Node, SHAPES};
use gridkv_tests::server::{Finished, run_cli};

/// Starts a server that sends `reply` for `PSYNC` and then closes the connection.
fn scripted_source(reply: Vec<u8>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = listener.local_addr().expect("it is bound");
    std::thread::spawn(move || {
        for mut socket in listener.incoming().flatten() {
            let (input, reply) = (socket.try_clone().expect("a descriptor is free"), reply.clone());
            std::thread::spawn(move || {
                for request in Commands::new(BufReader::new(input)).map_while(Result::ok) {
                    if request[0] == b"PSYNC" {
                        return drop(socket.write_all(&reply));
                    }
                    let _ = socket.write_all(b"+OK\r\n");
                }
            });
        }
    });
    address
}

/// Relays connections to `node`, and closes the first one that has carried `bytes` in one direction.
fn faulty_relay(node: SocketAddr, bytes: u64) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = listener.local_addr().expect("it is bound").to_string();
    let has_failed = Arc::new(AtomicBool::new(false));
    std::thread::spawn(move || {
        for client in listener.incoming().flatten().map(Arc::new) {
            let server = Arc::new(TcpStream::connect(node).expect("the node is running"));
            for (from, to) in [(Arc::clone(&client), Arc::clone(&server)), (server, client)] {
                let has_failed = Arc::clone(&has_failed);
                std::thread::spawn(move || {
                    let copied = std::io::copy(&mut (&*from).take(bytes), &mut &*to);
                    if copied.ok() == Some(bytes) && has_failed.swap(true, Ordering::Relaxed) {
                        let _ = std::io::copy(&mut &*from, &mut &*to);
                    }
                    let _ = (to.shutdown(Shutdown::Both), from.shutdown(Shutdown::Both));
                });
            }
        }
    });
    address
}

fn import_from(reply: &[&[u8]], node: &Node) -> Finished {
    let source = format!("redis://{}", scripted_source(reply.concat()));
    run_cli(&["import", &source, "--node", &node.address.to_string()])
}

fn verify(source: &Node, target: &Node) -> Finished {
    run_cli(&["verify", &source.address.to_string(), &target.address.to_string()])
}

#[test]
fn damaged_transfer_imports_nothing() {
    let (node, mut writer, mut dump) = (Node::on_one_core(), Writer::default(), Vec::new());
    writer.begin(&mut dump);
    writer.entry(&mut dump, b"k", &rdb::Value::String(b"value".to_vec()), None, WallTime::EPOCH);
    writer.finish(&mut dump);
    let (start, mark) = (&b"\n+FULLRESYNC id 0\r\n\n"[..], &[b'm'; 40][..]);
    let (length, mut changed) = (format!("${}\r\n", dump.len()).into_bytes(), dump.clone());
    changed[dump.len() - 10] ^= 1;
    for (reply, problem) in [
        (&[&b"-ERR not allowed\r\n"[..]][..], "refused PSYNC: ERR not allowed"),
        (&[b"+FULLRESYNC id\r\n"], "invalid reply to PSYNC"),
        (&[&[b'+'; 70_000]], "too long"),
        (&[start, b"$-5\r\n"], "invalid reply to PSYNC"),
        (&[start, &length, &changed], "the checksum is wrong"),
        (
            &[start, b"$EOF:", mark, b"\r\n", &dump[..dump.len() - 11], mark],
            "key \"k\": the file ends",
        ),
    ] {
        import_from(reply, &node).assert_failure(problem);
    }
    assert_eq!(node.connect().cmd_text("DBSIZE"), "0");
    for reply in [&[start, &length, &dump][..], &[start, b"$EOF:", mark, b"\r\n", &dump, mark]] {
        assert_eq!(import_from(reply, &node).assert_success(), "1 keys were written\n");
    }
}

#[test]
#[ignore = "slow"]
fn verify_names_each_difference() {
    let (source, target) = (Node::on_two_cores(), Node::on_one_core());
    let far = "4102444800000";
    let cases = [
        ("missing", "", "DEL K", "missing on the target"),
        ("extra", "", "SET K2 v", "only on the target"),
        ("kind", "DEL K; SADD K v", "DEL K; RPUSH K v", "the types differ"),
        ("text", "", "SET K w", "the values differ"),
        ("order", "DEL K; RPUSH K a b", "LMOVE K K LEFT RIGHT", "the values differ"),
        ("score", "DEL K; ZADD K 1 a", "ZADD K 2 a", "the values differ"),
        ("sketch", "DEL K; PFADD K a", "PFADD K b", "the values differ"),
        ("expiry", "", "PEXPIREAT K T", "the expiry times differ"),
        (
            "field",
            "DEL K; HSET K f v",
            "HPEXPIREAT K T FIELDS 1 f",
            "the expiry times of fields differ",
        ),
        ("last", "DEL K; XADD K 1 f v", "XSETID K 2", "the last IDs"),
        (
            "group",
            "DEL K; XADD K 1 f v; XGROUP CREATE K g 0",
            "XCLAIM K g c 0 1 FORCE",
            "the consumer groups",
        ),
    ];
    let run = |node: &Node, key: &str, lines: &str| {
        let lines = lines.split_terminator("; ").map(|it| it.replace(" K", &format!(" {key}")));
        let lines = lines.map(|it| it.replace(" T", &format!(" {far}")));
        let replies = node.connect().pipeline(["SELECT 2".to_owned()].into_iter().chain(lines));
        assert!(!replies.iter().any(|it| matches!(it, Value::Error(_))), "{key}: {replies:?}");
    };
    for (key, setup, ..) in cases {
        [&source, &target].iter().for_each(|node| run(node, key, &format!("SET K v; {setup}")));
    }
    assert_eq!(verify(&source, &target).assert_success(), "no difference in 11 keys\n");
    cases.iter().for_each(|(key, _, change, _)| run(&target, key, change));
    let library = "#!lua name=extra\nredis.register_function('f', function() end)";
    target.connect().call(&["FUNCTION", "LOAD", library]);
    let output = verify(&source, &target);
    output.assert_failure("12 differences");
    assert_contains(&output.stdout, &["function library \"extra\": only on the target"]);
    for (key, .., reason) in cases {
        let line =
            output.stdout.lines().find(|it| it.starts_with(&format!("different: key \"{key}")));
        assert_contains(line.unwrap_or(&output.stdout), &[key, "in database 2", reason]);
    }
}

/// `DUMP` refuses these collections, so the export and the comparison read them in parts.
#[test]
#[ignore = "slow"]
fn collections_above_request_memory_are_exported() {
    let source = Node::start_with(SHAPES[1], &[("request_memory", "2MiB"), ("max_value", "1MiB")]);
    let (mut client, value) = (source.connect(), "v".repeat(1_000));
    for form in ["RPUSH l N", "SADD s N", "ZADD z N N", "HSET h N N", "XADD x * f N"] {
        let line = |number: u32| form.replacen(" N N", &format!(" {} N", number * 7 % 3_001), 1);
        client.pipeline((0..3_000).map(|it| line(it).replace(" N", &format!(" {it}{value}"))));
    }
    client.pipeline(
        ["XGROUP CREATE x g 0", "XREADGROUP GROUP g c COUNT 9 STREAMS x >"].map(String::from),
    );
    client.cmd("HPEXPIREAT h 4102444800000 FIELDS 2 7 14");
    client.assert_error("DUMP z", "");
    let ((_root, path), target) = (temp_path("dump.rdb"), Node::on_one_core());
    run_cli(&["export", utf8(&path), "--node", &source.address.to_string()]).assert_success();
    run_cli(&["import", utf8(&path), "--node", &target.address.to_string()]).assert_success();
    assert_eq!(verify(&source, &target).assert_success(), "no difference in 5 keys\n");
    let reads = "LLEN l; SCARD s; ZCARD z; HLEN h; XLEN x; LRANGE l 1500 1501; ZRANGE z 1500 1501 WITHSCORES; \
                 XPENDING x g; HPEXPIRETIME h FIELDS 2 7 8";
    let read = |client: &mut Client| client.pipeline(reads.split("; ").map(str::to_owned));
    assert!(read(&mut client) == read(&mut target.connect()));
}

#[test]
fn sorted_set_is_unusable_between_its_parts() {
    let node = Node::on_one_core();
    let mut client = node.connect();
    let mut payload = |members: &str| {
        client.call(&variadic("ZADD part", members.split(' ')));
        let Value::Bulk(payload) = client.cmd("DUMP part") else { panic!("the key exists") };
        client.cmd("DEL part");
        payload
    };
    let [both, first, second, wrong] = ["1 a 2 b", "1 a", "2 b", "3 b"].map(&mut payload);
    let append = |payload: &[u8], offset: &str, index: &str| {
        let args = [
            b"RESTORE",
            &b"z"[..],
            b"0",
            payload,
            b"REPLACE",
            b"APPEND",
            offset.as_bytes(),
            index.as_bytes(),
        ];
        !matches!(node.connect().call(&args), Value::Error(_))
    };
    assert!(append(&both, "0", "MEMBERS") && append(&first, "0", "SCORES"));
    assert!(append(&first, "0", "SCORES"), "a part can be repeated");
    for line in ["ZCARD z", "ZPOPMIN z", "ZSCORE z b", "ZUNION 1 z", "DUMP z"] {
        assert_contains(&client.cmd_error(line), &["incomplete"]);
    }
    assert!(
        !append(&wrong, "1", "SCORES")
            && !append(&first, "1", "SCORES")
            && !append(&second, "2", "SCORES")
    );
    assert!(append(&second, "1", "SCORES"));
    assert_eq!(
        client.cmd("ZRANGE z 0 -1 WITHSCORES"),
        Value::Array(["a", "1", "b", "2"].map(bulk).into())
    );
}

/// A broken connection once made the import call a value too large, and ended an export.
#[test]
#[ignore = "slow"]
fn export_and_import_survive_a_broken_connection() {
    let (source, (_root, path)) = (Node::on_two_cores(), temp_path("dump.rdb"));
    let (mut client, value) = (source.connect(), "v".repeat(400));
    client.pipeline((0..3_000).map(|number| format!("SET {number} {value}")));
    let relay = faulty_relay(source.address, 600_000);
    let output = run_cli(&["export", utf8(&path), "--node", &relay]);
    assert_contains(output.assert_success(), &["3000 keys were written"]);
    assert_contains(&output.stderr, &["retrying after"]);
    for form in ["", "ZADD z 1", "RPUSH l ", "HSET h f"] {
        if !form.is_empty() {
            client.cmd_ok("FLUSHALL");
            let line = |number| {
                format!("{form}{} {number}{value}", if form.ends_with('f') { number } else { 1 })
            };
            client.pipeline((0..3_000).map(line));
            run_cli(&["export", utf8(&path), "--node", &source.address.to_string()])
                .assert_success();
        }
        let target = Node::on_one_core();
        let output =
            run_cli(&["import", utf8(&path), "--node", &faulty_relay(target.address, 600_000)]);
        output.assert_success();
        assert_contains(&output.stderr, &["retrying after"]);
        verify(&source, &target).assert_success();
    }
}
