//! Requests with keys of several slots. They are atomic for each slot, or refused.

use gridkv_core::resp::Value;
use gridkv_tests::checks::check_replies;
use gridkv_tests::client::{Client, encode_line, error_text, flatten, items, numbered_keys};
use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::{assert_contains, wait_for};

fn multi(lines: impl IntoIterator<Item = String>) -> impl Iterator<Item = String> {
    ["MULTI".to_owned()].into_iter().chain(lines).chain(["EXEC".to_owned()])
}

fn exec(client: &mut Client, lines: &str) -> Value {
    client.pipeline(multi(lines.split("; ").map(str::to_owned))).pop().expect("EXEC has a reply")
}

#[test]
fn atomic_commands_are_refused_across_slots() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    let mut client = cluster.members[1].connect();
    client.cmd_ok("SET a 1");
    for line in [
        "RENAME a b",
        "RENAMENX a b",
        "RENAME absent b",
        "MOVE a 1",
        "COPY a b",
        "COPY a a DB 1",
        "MSETNX b 1 c 1",
        "MSETEX 2 b 1 c 1 NX",
        "MSETEX 2 a 2 b 1 EX 9 XX",
        "BITOP NOT b a",
        "SUNIONSTORE b c",
        "EVAL return 2 a b",
    ] {
        let remedies = ["CROSSSLOT ", "hash tag", "databases 1 to 15", "--database-0 single"];
        assert_contains(&client.cmd_error(line), &remedies);
        assert_contains(
            &error_text(&exec(&mut client, &format!("{line}; DEL a"))),
            &["EXECABORT "],
        );
    }
    check_replies(
        &mut client,
        "MGET a b c => 1 - -; MSETEX 2 b 2 c 3 EXAT 9000000000 => 1; MGET b c => 2 3; EXPIRETIME c => 9000000000",
    );
    client.assert_error("MSETEX 2 b 2 c 3 EX 0", "ERR invalid expire time in 'msetex'");
}

#[test]
#[ignore = "slow"]
fn split_transaction_has_the_replies_of_redis() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    let mut client = cluster.members[0].connect();
    let lines = "MSET a 1 b 2 c 3; INCR a; PING; MGET a b d; EXISTS a a e; DBSIZE; DEL a b f; SELECT 1; \
                 RPUSH l x; BLPOP l 0; SET k 1; PUBLISH c m; KEYS *; EVAL return(7) 0; SELECT 0; EVAL return(8) 0";
    assert_eq!(flatten(&exec(&mut client, lines)), "OK 2 PONG 2 2 - 2 3 2 OK 1 l x OK 0 k 7 OK 8");
    assert_eq!(flatten(&exec(&mut client, "MSET x 1 y 2; MGET c d; DEL e f")), "OK 3 - 0");
}

#[test]
#[ignore = "slow"]
fn split_transaction_is_atomic_for_each_slot() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    let [mut producer, mut consumer] = [0, 1].map(|it| cluster.members[it].connect());
    let pushing =
        std::thread::spawn(move || (0..300).for_each(|_| _ = producer.cmd("RPUSH buffer 1")));
    let (mut count, mut is_last) = (0, false);
    while !is_last {
        is_last = pushing.is_finished();
        let reply = exec(&mut consumer, "LRANGE buffer 0 -1; INCR flushes; DEL other buffer");
        count += items(&items(&reply)[0]).len();
    }
    assert_eq!(count, 300);
}

#[test]
#[ignore = "slow"]
fn split_transaction_outlives_its_client() {
    let mut cluster = Cluster::start_ready(3, &Spec::file());
    let lines = ["DECR a", "INCR fees", "RPUSH log 1", "INCR b"].map(str::to_owned);
    let request = Vec::from_iter(multi(lines).flat_map(|line| encode_line(&line)));
    (0..30).for_each(|_| cluster.members[0].connect().send_raw(&request));
    let mut client = cluster.members[1].connect();
    wait_for("all transfers", || flatten(&exec(&mut client, "MGET a b; LLEN log")) == "-30 30 30");
}

#[test]
#[ignore = "slow"]
fn job_exists_before_it_is_announced() {
    let mut cluster = Cluster::start_ready(3, &Spec::file());
    let [mut producer, mut consumer] = [0, 1].map(|it| cluster.members[it].connect());
    for (index, job) in numbered_keys(150).iter().enumerate() {
        let [write, push] = [format!("HSET {job} f 1"), format!("LPUSH queue {job}")];
        let lines: Vec<_> = match index % 3 {
            0 => vec![write, push],
            1 => multi([write, push]).collect(),
            _ => multi([write]).chain(multi([push])).collect(),
        };
        consumer.send_raw(&["BRPOP queue 0", &format!("HGET {job} f")].map(encode_line).concat());
        producer.pipeline(lines);
        assert_eq!([(); 2].map(|()| consumer.reply_text()), [&format!("queue {job}"), "1"]);
    }
}

#[test]
fn partly_applied_write_is_unknown() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory().failing_fast().with("--replicas 1"));
    cluster.kill_and_detect(&[2]);
    let mut client = cluster.members[0].connect();
    let (up, down): (Vec<_>, Vec<_>) =
        numbered_keys(100).into_iter().partition(|key| client.call(&["GET", key]) == Value::Null);
    let named = |line: &str| line.replace("up", &up[0]).replace("down", &down[0]);
    for (line, code) in [
        ("DEL up down", "NOQUORUM "),
        ("MSET down 1 up 1", "UNKNOWN "),
        ("EXISTS up down", "NOQUORUM "),
        ("UNLINK up down", "UNKNOWN "),
        ("MSETEX 2 up 1 down 1", "UNKNOWN "),
    ] {
        client.assert_error(&named(line), code);
    }
    let reply = exec(&mut client, &named("DEL up down; INCR down; INCR up"));
    let codes = items(&reply).iter().map(|it| flatten(it).split(' ').next().unwrap().to_owned());
    assert_eq!(Vec::from_iter(codes), ["UNKNOWN", "NOQUORUM", "1"]);
    exec(&mut client, &named("HSET down f 1; LPUSH {up}queue down"));
    check_replies(&mut client, &named("LLEN {up}queue => 0"));
}

#[test]
fn split_transaction_publishes_in_order() {
    let mut cluster = Cluster::start_ready(1, &Spec::memory().with("--replicas 1"));
    let [mut client, mut subscriber] = [(); 2].map(|()| cluster.members[0].connect());
    subscriber.cmd("SUBSCRIBE c");
    client.pipeline(multi((0..30).map(|it| match it % 7 {
        0 => format!("PUBLISH c {it}"),
        _ => format!("EVAL redis.call('PUBLISH','c',{it}) 1 key:{it}"),
    })));
    (0..30).for_each(|it| assert_eq!(subscriber.reply_text(), format!("message c {it}")));
}
