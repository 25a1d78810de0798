//! What an operator sees of a queue in a numbered database. Each check runs against a standalone
//! node and against a cluster, because requests take different paths in them.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::ops::Range;

use gridkv_core::commands::table::all;
use gridkv_core::exec::{Command, Flag, KeySearch};
use gridkv_core::program::digest;
use gridkv_core::resp::Value;
use gridkv_tests::checks::{monitor_of, monitored_until, wait_for_blocked};
use gridkv_tests::client::{Client, flatten, integer, items, variadic};
use gridkv_tests::cluster::{Cluster, Member, Spec};
use gridkv_tests::data::temp_path;
use gridkv_tests::server::{ServerProcess, run_cli};
use gridkv_tests::{assert_contains, wait_for, wait_for_some};
use serde_json::{Value as Json, json};

const LIBRARY: &str = "#!lua name=queue
    redis.register_function('take', function(keys) return redis.call('LPOP', keys[1]) end)";

fn connect_to_database(node: &ServerProcess, database: u8) -> Client {
    let mut client = node.connect();
    client.cmd_ok(&format!("SELECT {database}"));
    client
}

fn status_of(node: &ServerProcess) -> Json {
    serde_json::from_str(&node.http_get("/status").1).expect("the status is JSON")
}

fn status_text(node: &ServerProcess) -> String {
    run_cli(&["status", "--admin", &node.admin.to_string()]).stdout
}

/// Returns the data of the status page.
fn page_of(node: &ServerProcess) -> Json {
    let mut stream = TcpStream::connect(node.admin).expect("the node is listening");
    stream.write_all(b"GET /live HTTP/1.1\r\nHost: node\r\n\r\n").expect("the connection is open");
    let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
    lines.find_map(|it| serde_json::from_str(it.strip_prefix("data: ")?).ok()).expect("an event")
}

/// Returns the numbers of timed reads and writes, once those of earlier replies are included.
fn read_and_write_counts(node: &ServerProcess, client: &mut Client) -> [u64; 2] {
    client.cmd("PING");
    ["read", "write"]
        .map(|it| node.metric(&format!("gridkv_request_seconds_count{{family=\"{it}\"}}")))
}

fn check_families(node: &mut ServerProcess) {
    let (mut client, mut producer) = (connect_to_database(node, 1), connect_to_database(node, 1));
    let before = read_and_write_counts(node, &mut client);
    let expect = |client: &mut Client, reads: u64, writes: u64| {
        assert_eq!(read_and_write_counts(node, client), [before[0] + reads, before[1] + writes]);
    };
    client.exec(&[&["SET", "a", "1"], &["GET", "a"], &["RPUSH", "jobs", "1"]]);
    expect(&mut client, 0, 1);
    client.exec(&[&["GET", "a"], &["LLEN", "jobs"]]);
    client.cmd("EVAL_RO return 1 a");
    client.cmd("EVAL return 1 a");
    expect(&mut client, 2, 2);
    assert_eq!(client.cmd_text("BLPOP jobs 0"), "jobs 1");
    assert_eq!(client.cmd_text("BLPOP jobs 0.001"), "-");
    expect(&mut client, 2, 3);
    assert_contains(&client.cmd_text("INFO commandstats"), &["_get:calls=2,", "_blpop:calls=2,"]);

    client.send(&["BLPOP", "jobs", "0"]);
    wait_for_blocked(&mut producer, 1);
    assert_eq!(node.metric("gridkv_blocked_clients"), 1);
    producer.cmd("RPUSH jobs 2");
    assert_eq!(client.reply_text(), "jobs 2");
    producer.cmd("PING");
    expect(&mut client, 2, 5);
    assert_eq!(node.metric("gridkv_blocked_clients"), 0);
}

fn check_slow_log(node: &mut ServerProcess) {
    let (mut client, script) = (connect_to_database(node, 2), "return redis.call('TIME')");
    let name = digest(script.as_bytes());
    client.call(&["FUNCTION", "LOAD", LIBRARY]);
    client.cmd_ok("CONFIG SET slowlog-log-slower-than 1 slowlog-max-len 1000");
    client.cmd_ok("SLOWLOG RESET");
    client.call(&["EVAL", script, "2", "wait", "active", "secret"]);
    client.call(&["EVALSHA", &name, "1", "wait", "secret"]);
    client.call(&["EVALSHA", &name, "0", "secret"]);
    client.cmd("FCALL take 1 wait secret");
    client.call(&["GRIDKV", "ONCE", "id", "EVALSHA", &name, "1", "once", "secret"]);
    client.cmd("RENAME old new");
    client.cmd("MGET first second");
    client.exec(&[&["HSET", "job", "f", "secret"], &["EVALSHA", &name, "1", "wait"], &["PING"]]);
    client.cmd_ok("CONFIG SET slowlog-log-slower-than -1");
    let log = client.cmd("SLOWLOG GET -1");
    let entries = items(&log).iter().map(|entry| items(&items(entry)[3]).iter().map(flatten));
    let mut logged: BTreeSet<String> = entries.map(|it| it.collect::<Vec<_>>().join("|")).collect();
    // These depend on the timing, and a deferred MGET may retain only its first key.
    logged.retain(|it| {
        !["CONFIG", "SLOWLOG", "MULTI", "(writes"].iter().any(|name| it.starts_with(name))
    });
    logged.retain(|it| it != "MGET|first" && it != "MGET|first|second");
    let expected = [
        format!("EVAL|{name}|2|wait|active"),
        format!("EVALSHA|{name}|1|wait"),
        format!("EVALSHA|{name}|0"),
        "FCALL|take|1|wait".to_owned(),
        format!("GRIDKV|ONCE|EVALSHA|{name}|1|once"),
        "RENAME|old|new".to_owned(),
        format!("EXEC|HSET job|EVALSHA {name} 1 wait|PING"),
    ];
    assert_eq!(logged, expected.into());
    let is_transaction = |it: &Json| it["database"] == 2 && it["words"][1] == "HSET job";
    assert!(page_of(node)["slow"].as_array().expect("a list").iter().any(is_transaction));
}

fn check_audit(node: &mut ServerProcess) {
    let mut client = connect_to_database(node, 3);
    client.cmd_ok("ACL SETUSER app on >secret ~* +@all");
    client.cmd_ok("AUTH app secret");
    let address = client.stream().local_addr().expect("a local address");
    let burst_count = 200;
    client.pipeline((0..burst_count).map(|_| "CLIENT KILL ID 999999".to_owned()));
    client.cmd_ok("FLUSHDB");
    client.cmd_ok("CONFIG SET maxclients 999");
    client.exec(&[&["SCRIPT", "FLUSH"]]);
    client.exec(&[&["SELECT", "4"], &["FLUSHDB", "SYNC"]]);
    ["MULTI", "FLUSHALL", "DISCARD"].into_iter().for_each(|it| _ = client.cmd(it));
    client.assert_error("EVAL redis.call('FLUSHALL') 0", "ERR");
    client.cmd_ok("FUNCTION FLUSH");
    for (user, request) in [
        ("default", "ACL SETUSER app on (redacted) ~* +@all"),
        ("app", "CLIENT KILL ID 999999"),
        ("app", "FLUSHDB in database 3"),
        ("app", "CONFIG SET maxclients 999"),
        ("app", "SCRIPT FLUSH"),
        ("app", "FLUSHDB SYNC in database 4"),
        ("app", "FUNCTION FLUSH"),
    ] {
        let line = format!("{user} at {address} requested {request}");
        wait_for(&line, || node.count_in_log(&[&line]) > 0);
    }
    assert!(node.count_in_log(&["CLIENT KILL"]) < burst_count);
    assert_eq!(node.count_in_log(&["requested FLUSHALL"]), 0);
}

/// Returns the rows of `GRIDKV BIGKEYS`.
fn big_keys(client: &mut Client) -> Vec<(String, u64, u8)> {
    let row = |row: &Value| match items(row) {
        [key, bytes, database] => (flatten(key), integer(bytes), integer(database)),
        other => panic!("{other:?}"),
    };
    items(&client.cmd("GRIDKV BIGKEYS")).iter().map(row).collect()
}

/// Waits until `backlog` is the largest key, and the only one besides `blob`.
fn assert_backlog_is_found(node: &ServerProcess, bytes: u64) {
    let mut client = node.connect();
    let is_close = |found: u64| (bytes..bytes * 5 / 4).contains(&found);
    wait_for("the backlog is found", || match &big_keys(&mut client)[..] {
        [(first, size, 5), (second, 50_000..60_000, 6)] => {
            (&first[..], &second[..]) == ("backlog", "blob") && is_close(*size)
        }
        _ => false,
    });
    wait_for("the size of its database is known", || {
        let status = status_of(node);
        let mut databases = status["databases"].as_array().expect("a list").iter();
        status["databases"][0]["bytes"].as_u64().is_some_and(|it| it < 1_000)
            && databases.any(|it| {
                it["database"] == 5 && it["keys"] == 1 && it["bytes"].as_u64().is_some_and(is_close)
            })
    });
}

/// Writes a list of `bytes` in small elements, and keys that must or must not be found.
fn fill_backlog(node: &ServerProcess, bytes: u64) {
    let (mut client, value) = (connect_to_database(node, 5), "v".repeat(500));
    for _ in 0..bytes / 50_000 {
        client.call(&variadic("RPUSH backlog", [value.as_str(); 100]));
    }
    client.call(&variadic("RPUSH consumed", [value.as_str(); 100]));
    client.call_ok(&["SET", "deleted", &value.repeat(20)]);
    client.cmd("LRANGE consumed 0 -1");
    client.cmd("DEL consumed deleted");
    client.call(&["EVAL", "return ARGV[1]", "1", "absent", &value.repeat(20)]);
    client.cmd_ok("SELECT 0");
    // This key shares a shard with the backlog, whose pages must not count for it.
    client.cmd_ok("SET {db5}small 1");
    client.cmd_ok("SELECT 6");
    client.call(&["EVAL", "redis.call('SET', KEYS[1], ARGV[1]:rep(100))", "1", "blob", &value]);
}

fn check_hot_keys(node: &mut ServerProcess) {
    let (mut client, mut operator) = (connect_to_database(node, 7), node.connect());
    let hot = wait_for_some("the keys of a script are hot", || {
        client.pipeline((0..50).map(|_| "EVAL_RO return 2 meta hot argument".to_owned()));
        client.pipeline((0..50).map(|_| "EVAL_RO return 0 argument".to_owned()));
        let reply = operator.cmd("GRIDKV HOTKEYS COUNT 100");
        let describe =
            |it: &Value| format!("{} {}", flatten(&items(it)[2]), flatten(&items(it)[0]));
        let rows: Vec<String> = items(&reply).iter().map(describe).collect();
        rows.contains(&"7 hot".to_owned()).then_some(rows)
    });
    let in_database = hot.iter().filter(|it| it.starts_with("7 ") || it.contains("argument"));
    assert_eq!(in_database.collect::<BTreeSet<_>>().len(), 2, "{hot:?}");
}

/// Returns a request of every command with keys that does not block. Its first key is `key`.
fn requests_on(key: &str) -> Vec<String> {
    let is_sent =
        |it: &&Command| it.keys.first > 0 && !it.has(Flag::Internal) && !it.has(Flag::Blocking);
    let request = |command: &Command| {
        let mut words: Vec<&str> = command.name.split('|').collect();
        words.resize((command.arity.unsigned_abs() as usize).max(command.keys.first + 1), "1");
        let first = match command.keys.search {
            KeySearch::Counted(at) => at + 1,
            _ => command.keys.first,
        };
        words.get_mut(first).into_iter().for_each(|word| *word = key);
        words.join(" ")
    };
    all().iter().filter(is_sent).map(request).collect()
}

/// Sends requests of all kinds in a numbered database, and searches every output for the prefixes of
/// stored keys. The node must trace every operation.
fn check_prefixes(node: &mut ServerProcess) {
    let (mut client, mut waiter) = (connect_to_database(node, 8), connect_to_database(node, 8));
    let (mut monitor, mut subscriber) = (monitor_of(node.connect()), node.connect());
    client.cmd_ok(
        "CONFIG SET slowlog-log-slower-than 1 slowlog-max-len 100000 notify-keyspace-events KEA \
         commandlog-request-larger-than 1 commandlog-reply-larger-than 1",
    );
    subscriber.cmd("PSUBSCRIBE *");
    waiter.send(&["BLPOP", "awaited", "0"]);
    wait_for_blocked(&mut client, 1);
    let (value, mut replies) = ("v".repeat(2_000), Vec::new());
    for create in ["SET k 1", "RPUSH k 1", "XADD k 1 f v", "DEL k"] {
        let requests = requests_on("k").into_iter();
        let prepared = requests.flat_map(|it| ["DEL k".to_owned(), create.to_owned(), it]);
        replies.extend(client.pipeline(prepared));
    }
    client.cmd("UNWATCH");
    client.call(&variadic("RPUSH paged", [value.as_str(); 50]));
    client.cmd("ACL SETUSER limited on nopass ~k &* +@all");
    let others = "BLPOP paged 0; LRANGE paged 0 -1; EVAL return(KEYS) 0; EVAL error(KEYS[1]) 1 k; \
        EVAL redis.call('DEL','k') 0; EVAL return 0 a b; EVALSHA 0 0; MULTI; KEYS *; DBSIZE; \
        EVAL return 0; EXEC; GRIDKV ONCE id INCR n; GRIDKV WITH all GET k; COPY paged copy DB 9; \
        XREADGROUP GROUP g c BLOCK 1 STREAMS k >; SCAN 0; RANDOMKEY; DEL paged; \
        AUTH limited x; GET denied; EVAL redis.call('GET','denied') 0; ACL LOG; CLIENT LIST; \
        GRIDKV HOTKEYS; GRIDKV BIGKEYS; SLOWLOG GET -1; COMMANDLOG GET -1 large-request; \
        COMMANDLOG GET -1 large-reply; INFO everything; ECHO end; PUBLISH end end";
    replies.extend(others.split("; ").map(|it| client.cmd(it)));
    let mut outputs: Vec<String> = replies.iter().map(flatten).collect();
    outputs.extend(monitored_until(&mut monitor, "end"));
    outputs.extend(
        std::iter::repeat_with(|| subscriber.reply_text())
            .take_while(|it| !it.ends_with("end end")),
    );
    outputs.extend([page_of(node).to_string(), status_text(node), node.http_get("/metrics").1]);
    node.read_log();
    for output in outputs.iter().chain(&node.lines) {
        let at =
            output.find("gridkv{").map(|at| output.floor_char_boundary(at.saturating_sub(200)));
        assert!(at.is_none(), "{:.400}", &output[at.unwrap_or(0)..]);
    }
}

fn on_standalone(check: impl FnOnce(&mut ServerProcess)) {
    let (_root, data) = temp_path("data");
    check(&mut ServerProcess::on_disk(&data, "--cores 2"));
}

#[test]
fn node_times_transactions_and_blocking_commands() {
    on_standalone(check_families);
}

#[test]
fn slow_log_names_scripts_and_transactions() {
    on_standalone(check_slow_log);
}

#[test]
fn destructive_commands_are_logged_with_their_client() {
    on_standalone(check_audit);
}

#[test]
fn hot_keys_cover_scripts_in_all_databases() {
    on_standalone(check_hot_keys);
}

#[test]
#[ignore = "slow"]
fn large_list_is_found_after_a_restart() {
    let ((_root, data), bytes) = (temp_path("data"), 9_000_000);
    let mut node = ServerProcess::on_disk(&data, "--cores 2");
    fill_backlog(&node, bytes);
    assert_backlog_is_found(&node, bytes);
    node.terminate();
    let node = ServerProcess::on_disk(&data, "--cores 2");
    connect_to_database(&node, 6).cmd("GET blob");
    assert_backlog_is_found(&node, bytes);
    node.connect().cmd_ok("FLUSHALL");
    assert_eq!(big_keys(&mut node.connect()), []);
    wait_for("the databases are empty", || {
        status_of(&node)["databases"].as_array().unwrap().len() == 1
    });
}

#[test]
#[ignore = "slow"]
fn node_shows_no_internal_prefix() {
    on_standalone(check_prefixes);
}

#[test]
#[ignore = "slow"]
fn cluster_shows_no_internal_prefix() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory().with("--trace-sample 1"));
    check_prefixes(cluster.members[0].program());
    let mut traced_count = 0;
    for member in &mut cluster.members {
        assert_eq!(member.count_in_log(&["gridkv{"]), 0);
        traced_count += member.count_in_log(&["gridkv::trace", r#""key":"k""#, r#""database":8"#]);
    }
    assert!(traced_count > 0);
}

#[test]
#[ignore = "slow"]
fn member_gives_the_diagnosis_of_a_node() {
    let mut cluster = Cluster::start_ready(3, &Spec::file());
    fill_backlog(cluster.members[0].program(), 500_000);
    for member in &mut cluster.members {
        assert_backlog_is_found(member.program(), 500_000);
    }
    for check in [check_families, check_slow_log, check_hot_keys, check_audit] {
        check(cluster.members[0].program());
    }
}

/// Returns the entry of database 2 in a status, or null.
fn queue_of(status: &Json) -> Json {
    let mut databases = status["databases"].as_array().expect("a list").iter();
    databases.find(|it| it["database"] == 2).cloned().unwrap_or_default()
}

#[test]
#[ignore = "slow"]
fn every_member_shows_the_leader_and_waiters() {
    // One member has no replica of the database.
    let mut cluster = Cluster::start_ready(4, &Spec::memory());
    let mut clients: Vec<Client> =
        cluster.members.iter_mut().map(|it| connect_to_database(it.program(), 2)).collect();
    clients[2..].iter_mut().for_each(|it| it.send(&["BLPOP", "urgent", "0"]));
    let awaited =
        json!([{ "database": 2, "key": "urgent", "clients": 2, "members": ["n3", "n4"] }]);
    for member in &mut cluster.members {
        member.wait_for_status("the queue and its waiters", |status| {
            clients[0].cmd("RPUSH jobs job");
            let queue = queue_of(status);
            (status["blocked_clients"] == 2 && status["awaited_keys"] == awaited)
                && (queue["keys"] == 1 && queue["commands_per_second"].as_u64() > Some(0))
        });
    }
    let text = status_text(cluster.members[0].program());
    assert_contains(&text, &["LEADER", "per slot", "2 blocked clients", "urgent", "n3, n4"]);

    // The database has the only slot with a leader.
    let mut leader = None;
    wait_for("all members name the leader", || {
        let is_leader = |it: &mut Member| it.metric("gridkv_cluster_led_slots") == 1;
        leader = cluster.members.iter_mut().position(is_leader);
        let name = leader.map(|it| cluster.members[it].name.clone());
        cluster
            .members
            .iter_mut()
            .all(|it| queue_of(&it.status())["leader"].as_str() == name.as_deref())
    });
    let leader = leader.unwrap();
    cluster.members[leader].kill();
    let (name, survivor) = (cluster.members[leader].name.clone(), usize::from(leader == 0));
    cluster.members[survivor].wait_for_status("another leader", |status| {
        queue_of(status)["leader"].as_str().is_some_and(|it| it != name)
    });
}

/// An idle slot has no election, so its last term still names the draining member.
#[test]
#[ignore = "slow"]
fn draining_member_is_shown_and_leads_nothing() {
    let mut cluster = Cluster::start_ready(3, &Spec::file());
    let leader = wait_for_some("a leader", || {
        connect_to_database(cluster.members[0].program(), 2).cmd("RPUSH jobs job");
        cluster.members.iter_mut().position(|it| it.metric("gridkv_cluster_led_slots") == 1)
    });
    let (name, other) = (cluster.members[leader].name.clone(), usize::from(leader == 0));
    let draining = |status: &Json| -> Vec<Json> {
        let members = status["members"].as_array().unwrap().iter();
        members.filter(|it| it["is_draining"] == true).map(|it| it["id"].clone()).collect()
    };
    cluster.admin(leader, &["drain", "--force", "--wait", "10m"]).assert_success();
    for member in &mut cluster.members {
        member.wait_for_status("the draining member, and another leader", |status| {
            draining(status) == [json!(name)]
                && queue_of(status)["leader"].as_str().is_some_and(|it| it != name)
        });
    }
    assert_contains(&status_text(cluster.members[other].program()), &["draining"]);

    cluster.admin(leader, &["drain", "--undo"]).assert_success();
    cluster.members[other].wait_for_status("no draining member", |it| draining(it).is_empty());
}

#[test]
#[ignore = "slow"]
fn slot_state_is_accounted_memory() {
    let mut cluster = Cluster::start_ready(3, &Spec::file());
    let mut client = cluster.members[0].connect();
    let stats = |client: &mut Client| -> BTreeMap<String, u64> {
        let reply = flatten(&client.cmd("MEMORY STATS"));
        let words: Vec<&str> = reply.split(' ').collect();
        words.windows(2).filter_map(|it| Some((it[0].to_owned(), it[1].parse().ok()?))).collect()
    };
    // Each key has its own slot, with few exceptions.
    let mut use_slots = |numbers: Range<usize>| {
        let replies = client.pipeline(numbers.map(|number| format!("INCR counter:{number}")));
        assert!(replies.iter().all(|it| integer::<u64>(it) == 1));
        stats(&mut client)
    };
    let before = use_slots(0..20)["cluster.slots"];
    let after = use_slots(20..220);
    assert!(after["cluster.slots"] > before + 180 * 300, "{before} {after:?}");
    let parts = "startup.allocated clients.normal clients.waiting cluster.slots receive.buffers \
                 aof.buffer dataset.fragmentation dataset.bytes";
    assert_eq!(parts.split(' ').map(|it| after[it]).sum::<u64>(), after["total.allocated"]);
    assert!(cluster.members[0].metric("gridkv_slot_memory_bytes") > before + 180 * 300);
}
