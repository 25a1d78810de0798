//! Checks that must pass both on a standalone node and on a cluster.

pub mod flushes;
pub mod strings;
pub mod transactions;
pub mod watches;

use std::time::Duration;

use futures_lite::future::zip;
use gridkv::collections::EntryId;
use gridkv::{End, Error, Handle};
use gridkv_core::resp::Value;

use crate::client::{
    Client, encode_line, error_text, flatten, numbered_keys, scan_with, text, variadic,
};
use crate::{assert_contains, wait_for};

/// Checks that `WATCH` notices the expiry of a hash field, although the hash keeps its version.
pub fn check_watch_of_expiring_field(client: &mut Client) {
    client.cmd("HSET h b 1");
    client.cmd("HSETEX h EX 1000 FIELDS 1 later 1");
    client.cmd("WATCH h");
    assert!(client.exec(&[&["HSET", "h", "c", "1"]]).is_some(), "no field has expired");
    // On a stalled machine the field may expire before it is watched.
    wait_for("a live field is watched", || {
        client.cmd("UNWATCH");
        client.cmd("HSETEX h PX 100 FIELDS 1 a 1");
        client.cmd("WATCH h");
        client.cmd_text("HEXISTS h a") == "1"
    });
    wait_for("the field expires", || client.cmd_text("HEXISTS h a") == "0");
    assert_eq!(client.exec(&[&["HSET", "h", "c", "2"]]), None);
    client.cmd("WATCH h");
    assert!(client.exec(&[&["HSET", "h", "c", "3"]]).is_some(), "it expired before WATCH");
}

/// Waits until the node of `observer` has `count` blocked clients.
pub fn wait_for_blocked(observer: &mut Client, count: usize) {
    let line = format!("blocked_clients:{count}\r");
    wait_for(&line, || observer.cmd_text("INFO clients").contains(&line));
}

/// Sends the requests of `script`, which has the form `request => reply; ...`, and checks the
/// [flattened](crate::client::flatten) replies. A request without a reply expects `OK`.
pub fn check_replies(client: &mut Client, script: &str) {
    for step in script.split(';').map(str::trim) {
        let (request, reply) = step.split_once(" => ").unwrap_or((step, "OK"));
        assert_eq!(client.cmd_text(request), reply, "{request}");
    }
}

/// Checks that a script keeps its writes if it returns, even an error, and loses them if it fails.
pub fn check_script_endings(client: &mut Client) {
    let endings = [
        ("return redis.error_reply('WRONG code')", "3"),
        ("return {err = 'WRONG code'}", "3"),
        ("return redis.pcall('LPOP', KEYS[1])", "3"),
        ("return redis.call('LPOP', KEYS[1])", "0"),
        ("error({err = 'WRONG code'})", "0"),
    ];
    let id = client.stream().peer_addr().expect("the client is connected");
    for (ending, count) in endings {
        client.cmd_ok("SET tries 0");
        let script = format!("redis.call('INCR', KEYS[1]) {ending}");
        let (eval, id) = (["EVAL", &script, "1", "tries"], format!("{id} {ending}"));
        let once = [&["GRIDKV", "ONCE", &id], &eval[..]].concat();
        let mut replies = client.exec(&[&eval]).expect("no key is watched");
        replies.extend([client.call(&eval), client.call(&once), client.call(&once)]);
        assert!(replies.iter().all(|it| error_text(it).starts_with("WRONG")), "{replies:?}");
        assert_eq!(client.cmd_text("GET tries"), count, "{ending}");
    }
}

/// Checks that one call scans a few keys among many other records, and a small collection in order.
pub fn check_small_scans(client: &mut Client) {
    for database in [0, 1] {
        client.cmd_ok(&format!("SELECT {database}"));
        client.fill(500);
        client.cmd_ok("FLUSHDB");
        client.call(&variadic("RPUSH list", vec!["v".repeat(2_000); 200]));
        check_replies(
            client,
            "ZADD z 3 a 1 b 2 c 0 d => 4; HSET h b 1 a 2 => 2; SADD s x => 1;
             SCAN 0 MATCH l* => 0 list; SCAN 0 TYPE zset => 0 z;
             ZSCAN z 0 COUNT 1 => 0 d 0 b 1 c 2 a 3; HSCAN h 0 COUNT 1 => 0 a 2 b 1;
             SSCAN s 0 COUNT 1 => 0 x",
        );
        client.fill(500);
        let mut call_count = 0;
        let keys = scan_with(|cursor| {
            assert!(cursor.len() <= 14, "Lua 5.1 would format {cursor} with an exponent");
            call_count += 1;
            client.cmd(&format!("SCAN {cursor}"))
        });
        assert_eq!(keys.len(), 504);
        assert!((10..=51).contains(&call_count), "{call_count} calls do not follow COUNT");
    }
}

/// Checks that databases are separate, and that untagged keys of one can be used together. The store
/// must be empty.
pub fn check_databases(client: &mut Client, other: &mut Client) {
    check_replies(
        client,
        "SET k zero; SELECT 1; GET k => -; RANDOMKEY => -; SET k one; KEYS k* => k;
         RANDOMKEY => k; SCAN 0 TYPE string COUNT 9999 => 0 k; GRIDKV WITH all GET k => one;
         GRIDKV WITH one GRIDKV ONCE id SEQ 1 APPEND k ! => 4; RPUSH a 1 2 3 => 3;
         LMOVE a b LEFT LEFT => 1; BLPOP none b 0 => b 1; MSET w2 9 w3 8;
         SORT a BY w* GET w* STORE b => 2; LMPOP 1 b LEFT COUNT 2 => b 8 9; ZADD z 1 m => 1;
         BZPOPMIN z 0 => z m 1; XADD s 1-1 f v => 1-1; XREAD STREAMS b s 0 0 => s 1-1 f v;
         EVAL return{KEYS,redis.call('get','k')} 1 a => a one!;
         EVAL return{#KEYS,ARGV,redis.call('get','k')} 0 x => 0 x one!;
         WATCH a k; MULTI; DEL w2 w3 => QUEUED; LLEN a => QUEUED; EXEC => 2 2;
         DEL a => 1; SELECT 15; RPUSH a 2 3 => 2; SELECT 1; DBSIZE => 2;
         MULTI; GET k => QUEUED; SELECT 15 => QUEUED; LLEN a => QUEUED; EXEC => one! OK 2;
         MULTI; SELECT 2 => QUEUED; DISCARD; MULTI; KEYS * => QUEUED; DEL a => QUEUED; EXEC => a 1;
         SELECT 2; MSET a 1 k 1; RESET => RESET; MGET k a => zero -; KEYS * => k;
         RANDOMKEY => k; SELECT 1",
    );
    client.assert_error("XPENDING s g", "NOGROUP No such key 's' ");
    assert_contains(&client.cmd_text("CLIENT INFO"), &[" db=1 "]);
    // Long requests run in steps.
    let keys = numbered_keys(600);
    client.call_ok(&variadic("MSET", keys.iter().flat_map(|key| [key, key])));
    assert_eq!(client.scan("MATCH key*").len(), 600);
    wait_for("all replicas count the keys", || {
        let info = other.cmd_text("INFO keyspace");
        let lines = ["db0:keys=1,", "db1:keys=602,", "db2:keys=2,"];
        lines.iter().all(|it| info.contains(it)) && other.cmd_text("DBSIZE") == "1"
    });
    client.send_raw(&encode_line("BRPOP jobs more 0"));
    check_replies(other, "RPUSH more zero => 1; SELECT 1; RPUSH more one => 1; SELECT 0");
    assert_eq!(client.reply_text(), "more one");
    check_replies(
        other,
        "FLUSHDB; EXISTS k more => 0; RANDOMKEY => -; SET k zero; SELECT 1; DBSIZE => 602; FLUSHDB;
         DBSIZE => 0; SELECT 0; GET k => zero; SELECT 2; DBSIZE => 2; FLUSHALL; DBSIZE => 0",
    );
}

/// Checks the permissions for keys that a request does not name. Both clients use the same node.
pub fn check_indirect_access(admin: &mut Client, client: &mut Client) {
    admin.cmd_ok("ACL SETUSER app on >a ~* +exists (~app:* +@all)");
    client.cmd_ok("AUTH app a");
    for key in (0..8).map(|it| format!("app:{it}")) {
        admin.cmd_ok("ACL LOG RESET");
        let denied = format!("EVAL redis.call('get','secret') 1 {key}");
        client.assert_error(&denied, "ERR ACL failure");
        client.assert_error(&format!("GRIDKV ONCE id {denied}"), "ERR ACL failure");
        client.exec(&[&denied.split(' ').collect::<Vec<_>>()]);
        client.pipeline([denied.clone(), denied.replace("call", "pcall"), denied]);
        let entry = "count 6 reason key context lua object secret username app";
        assert_contains(&admin.cmd_text("ACL LOG"), &[entry]);
    }
    check_replies(admin, "SELECT 1; RPUSH app:l 1 => 1; SET secret1 v");
    client.cmd_ok("SELECT 1");
    for request in [
        "SORT_RO app:l GET secret*",
        "SORT app:l BY secret* ALPHA",
        "EVAL return(redis.call('sort','app:l','get','secret*')) 0",
    ] {
        assert_contains(&client.cmd_error(request), &["insufficient ACL permissions"]);
    }
    admin.cmd_ok("ACL SETUSER app resetkeys (%R~* +sort_ro)");
    check_replies(client, "SORT_RO app:l GET secret* => v");
}

/// Requests, each followed by its events as `key:event`.
const EVENTS: &str = "SET k 1 EX 99 => k:set k:expire; SET k 1 NX =>; DECR k => k:incrby; LPUSH k x =>;
    GETEX k PERSIST => k:persist; RENAME k {k} => k:rename_from {k}:rename_to; UNLINK {k} j => {k}:del;
    MSET a EX => a:set; DEL a => a:del; SETNX b 1 => b:set; DEL b => b:del;
    RPUSH l a b c => l:rpush; LMPOP 1 l RIGHT => l:rpop; BLPOP l 0 => l:lpop;
    RPOPLPUSH l {l}2 => {l}2:lpush l:rpop l:del; SADD s a => s:sadd; SADD s a =>;
    ZADD z 1 INCR => z:zadd; ZADD z INCR 1 m => z:zincr; ZUNIONSTORE z 1 {z}none => z:del;
    SET e v => e:set; EXPIRE e -1 => e:expired;
    HSET h f 1 => h:hset; HINCRBY h f 1 => h:hincrby; HDEL h f => h:hdel h:del;
    XGROUP CREATE x g 0 MKSTREAM => x:xgroup-create; XADD x 1 f v => x:xadd;
    XREADGROUP GROUP g c STREAMS x > => x:xgroup-createconsumer; XREADGROUP GROUP g c STREAMS x 0 =>;
    XCLAIM x g d 0 1 => x:xgroup-createconsumer; XGROUP CREATECONSUMER x g e => x:xgroup-createconsumer;
    EVAL redis.call('del','s')error() 1 s =>;
    EVAL redis.call('spop','s') 1 s => s:spop s:del; MULTI =>; APPEND k a =>; EXEC => k:append;
    GRIDKV ONCE id DEL k => k:del; GRIDKV ONCE id DEL k =>; PSETEX k 200 v => k:set k:expire k:expired";

/// Checks the keyspace events of commands in two databases. The store must be empty.
pub fn check_events(client: &mut Client, subscriber: &mut Client) {
    check_replies(
        subscriber,
        "CONFIG SET notify-keyspace-events KA; CONFIG GET notify* => notify-keyspace-events AK;
         CONFIG SET notify-keyspace-events z$; CONFIG GET notify* => notify-keyspace-events $z",
    );
    subscriber.cmd("HELLO 3");
    subscriber.cmd("PSUBSCRIBE __key*");
    client.cmd_ok("SET unreported v");
    subscriber.assert_error("CONFIG SET notify-keyspace-events Km", "ERR CONFIG SET failed");
    subscriber.cmd_ok("CONFIG SET notify-keyspace-events KA");
    for database in [0, 11] {
        client.cmd_ok(&format!("SELECT {database}"));
        for (request, events) in EVENTS.split(';').filter_map(|it| it.split_once("=>")) {
            client.cmd(request.trim());
            for event in events.split_whitespace().map(|it| it.replace(':', " ")) {
                let expected = format!("pmessage __key* __keyspace@{database}__:{event}");
                assert_eq!(subscriber.reply_text(), expected, "{request}");
            }
        }
    }
    subscriber.cmd_ok("CONFIG SET notify-keyspace-events Eg");
    check_replies(client, "SET k v; COPY k j => 1");
    assert_eq!(subscriber.reply_text(), "pmessage __key* __keyevent@11__:copy_to j");
    check_new_key_events(client, subscriber);
}

/// Checks that the class `n` reports each new key once, on each route.
fn check_new_key_events(client: &mut Client, subscriber: &mut Client) {
    subscriber.cmd_ok("CONFIG SET notify-keyspace-events En");
    let members: Vec<_> = (0..50_000).map(|it| it.to_string()).collect();
    for (database, prefix) in [(0, "a"), (11, "b")] {
        client.cmd_ok(&format!("SELECT {database}"));
        let routes = [
            vec!["SET # v".to_owned()],
            vec!["INCR #".to_owned()],
            vec!["MULTI".to_owned(), "RPUSH # v".to_owned(), "EXEC".to_owned()],
            vec!["EVAL redis.call('set',KEYS[1],1) 1 #".to_owned()],
            // This one runs as a task.
            vec![format!("SADD # {}", members.join(" "))],
        ];
        for (number, requests) in routes.iter().enumerate() {
            let key = format!("{prefix}{number}");
            for request in requests.iter().chain(requests) {
                client.call(&request.replace('#', &key).split(' ').collect::<Vec<_>>());
            }
            let expected = format!("pmessage __key* __keyevent@{database}__:new {key}");
            assert_eq!(subscriber.reply_text(), expected);
        }
    }
    subscriber.cmd_ok("CONFIG SET notify-keyspace-events Eg");
}

/// Checks `UNSUBSCRIBE` within `MULTI`, also of more names than one step processes.
pub fn check_queued_subscriptions(subscriber: &mut Client, publisher: &mut Client) {
    subscriber.cmd("HELLO 3");
    subscriber.cmd_ok("MULTI");
    subscriber.assert_error("SUBSCRIBE a", "ERR Command not allowed");
    check_replies(
        subscriber,
        "DISCARD => OK; SUBSCRIBE a => subscribe a 1; PSUBSCRIBE a* => psubscribe a* 2; MULTI => OK;
         UNSUBSCRIBE a => QUEUED; SET k v => QUEUED; EXEC => unsubscribe a 1 OK",
    );
    check_replies(publisher, "PUBLISH a message => 1");
    assert_eq!(subscriber.reply_text(), "pmessage a* a message");

    // As in Valkey, the confirmations of a command with several names follow the array.
    let names = numbered_keys(3_000);
    subscriber.send(&variadic("SUBSCRIBE", &names));
    names.iter().for_each(|_| drop(subscriber.reply()));
    check_replies(subscriber, "MULTI => OK; UNSUBSCRIBE => QUEUED");
    subscriber.cmd("EXEC");
    let last = names[1..].iter().map(|_| subscriber.reply_text()).fold(String::new(), |_, it| it);
    assert!(last.ends_with(" 1"), "{last}");
    check_replies(subscriber, "PING => PONG");
}

/// Checks that a client receives exactly those of its own messages that it published while it was subscribed.
pub fn check_order_of_subscriptions(client: &mut Client, bystander: &mut Client) {
    client.cmd("HELLO 3");
    // Without a subscriber on the same core, a message would not be queued at all.
    bystander.cmd("SUBSCRIBE own");
    let lines = ["PUBLISH own 1", "SUBSCRIBE own", "PUBLISH own 2", "UNSUBSCRIBE own", "PING"];
    client.send_raw(&lines.map(encode_line).concat());
    for expected in ["1", "subscribe own 1", "2", "message own 2", "unsubscribe own 0", "PONG"] {
        assert_eq!(client.reply_text(), expected);
    }

    client.cmd("SUBSCRIBE own");
    client.cmd_ok("MULTI");
    let script = "EVAL return(redis.call('PUBLISH','own',4)) 0";
    for line in ["SET k v", "PUBLISH own 3", script, "UNSUBSCRIBE own", "PUBLISH own 5"] {
        assert_eq!(client.cmd_text(line), "QUEUED");
    }
    client.send_raw(&["EXEC", "PING"].map(encode_line).concat());
    for expected in ["OK 2 2 unsubscribe own 0 1", "message own 3", "message own 4", "PONG"] {
        assert_eq!(client.reply_text(), expected);
    }

    for (last, reply) in [("RESET", "RESET"), ("QUIT", "OK")] {
        client.cmd("HELLO 3");
        client.send_raw(&["SUBSCRIBE own", "PUBLISH own 6", last].map(encode_line).concat());
        for expected in ["subscribe own 1", "2", "message own 6", reply] {
            assert_eq!(client.reply_text(), expected);
        }
    }
}

/// Checks that a waiting client ignores a key of another type until one of its keys has data.
pub fn check_waiters_on_changed_types(waiter: &mut Client, writer: &mut Client) {
    for (request, push, pop, expected) in [
        ("BLPOP {w}a {w}b 0", "RPUSH {w}b x", "LPOP {w}b", "{w}b x"),
        ("BZPOPMIN {w}a {w}b 0", "ZADD {w}b 1 x", "ZPOPMIN {w}b", "{w}b x 1"),
        ("XREAD BLOCK 0 STREAMS {w}a {w}b 5 5", "XADD {w}b 6 f v", "DEL {w}b", "{w}b 6-0 f v"),
        ("BLMOVE {w}b {w}a LEFT LEFT 0", "RPUSH {w}b x", "LPOP {w}b", "x"),
    ] {
        for keeps_type in [false, true] {
            writer.cmd("DEL {w}a {w}b");
            waiter.send_raw(&encode_line(request));
            wait_for_blocked(writer, 1);
            writer.cmd_ok("SET {w}a string");
            // Each of these wakes the waiter, which finds no data.
            for _ in 0..10 {
                for line in ["MULTI", push, pop, "EXEC"] {
                    writer.cmd(line);
                }
            }
            if !keeps_type {
                writer.cmd("DEL {w}a");
            }
            writer.cmd(push);
            let reply = waiter.reply();
            if keeps_type {
                assert!(error_text(&reply).starts_with("WRONGTYPE"), "{request}");
            } else {
                assert_eq!(flatten(&reply), expected, "{request}");
            }
        }
    }
}

/// Checks that only the scripts that write fail while `min-replicas-to-write` is not met.
pub fn check_scripts_without_replicas(client: &mut Client) {
    for (script, expected) in [
        ("return redis.call('exists', KEYS[1]) + 10", "1"),
        ("#!lua flags=allow-stale,no-writes\nreturn 1", "1"),
        ("#!lua\nreturn 1", "NOREPLICAS"),
        ("return redis.call('set', KEYS[1], 1)", "NOREPLICAS"),
        ("return redis.pcall('set', KEYS[1], 1).err", "NOREPLICAS"),
    ] {
        assert_contains(&flatten(&client.call(&["EVAL", script, "1", "k"])), &[expected]);
    }
    check_replies(client, "MULTI => OK; EVAL return(7) 1 k => QUEUED; EXEC => 7");
}

/// Checks the embedded API for collections. Writes through `one` are read through `other`.
pub async fn check_collection_calls(one: &Handle, other: &Handle) -> Result<(), Error> {
    let bytes = |text: &str| text.as_bytes().to_vec();
    let (list, receiver) = (one.list("list"), other.list("list").receiver(End::Back));
    assert_eq!(list.pop(End::Front).await?, None);
    // The first element needs a page.
    let long = "v".repeat(5_000);
    assert_eq!((list.push(End::Back, &*long).await?, list.push(End::Front, "a").await?), (1, 2));
    assert_eq!(other.list("list").range(1..9).await?, [bytes(&long)]);
    assert_eq!((list.pop(End::Front).await?, list.len().await?), (Some(bytes("a")), 1));
    assert_eq!(one.unordered_set("list").insert("a").await, Err(Error::WrongType));
    assert_eq!(receiver.recv().await?, bytes(&long));
    assert_eq!(zip(receiver.recv(), list.push(End::Back, "b")).await, (Ok(bytes("b")), Ok(1)));

    let set = one.database(1)?.unordered_set("set");
    assert!(set.insert("a").await? && !set.insert("a").await? && set.contains("a").await?);
    assert_eq!(set.scan(0, u64::MAX).await?, (vec![bytes("a")], 0));
    assert!(other.unordered_set("set").len().await? == 0 && set.remove("a").await?);

    let sorted = one.sorted_set("sorted");
    assert!(sorted.insert("a", 0.1).await? && sorted.insert("b", f64::INFINITY).await?);
    assert_eq!(sorted.increment("a", 0.2).await, Ok(0.1 + 0.2));
    let not_a_number = sorted.increment("b", f64::NEG_INFINITY).await;
    assert!(matches!(not_a_number, Err(Error::InvalidArgument(_))));
    assert_eq!(sorted.rank_and_score("b").await?, Some((1, f64::INFINITY)));
    assert_eq!(sorted.range_by_score(0.0..=1.0, 9).await?, sorted.range(0..1).await?);
    assert_eq!(sorted.receiver(End::Back).recv().await?, (bytes("b"), f64::INFINITY));
    assert!(sorted.remove("a").await? && sorted.pop(End::Front).await?.is_none());

    let (stream, reader) = (one.stream("stream"), other.stream("stream"));
    assert!(matches!(stream.add([("", ""); 0]).await, Err(Error::InvalidArgument(_))));
    let first = stream.add([("f", "1")]).await?;
    let (entries, second) = zip(reader.wait(first, 9), stream.add([("g", "2")])).await;
    let entry = entries?.remove(0);
    assert_eq!((entry.id, &entry.fields[..]), (second?, &[(bytes("g"), bytes("2"))][..]));
    assert_eq!((stream.trim(1).await?, stream.len().await?), (1, 1));
    assert_eq!(reader.read(EntryId::default(), 9).await?, [entry]);
    one.delete("stream").await.map(drop)
}

/// Checks a queue with a producer and a worker on these handles. Nothing depends on a short time.
pub async fn check_queue(producer: &Handle, worker: &Handle) -> Result<(), Error> {
    const HOUR: Duration = Duration::from_secs(3_600);
    let (queue, jobs) = (producer.queue("{q}"), worker.queue("q").with_timeout(HOUR));
    assert!(jobs.try_claim().await?.is_none());
    let (job, id) = zip(jobs.claim(), queue.push("a")).await;
    let job = job?;
    assert_eq!((job.id(), job.payload(), job.deliveries()), (id?, &b"a"[..], 1));
    assert!(jobs.try_claim().await?.is_none() && job.extend(HOUR).await?);
    drop(job);
    let job = jobs.claim().await?;
    assert!(job.deliveries() == 2 && job.retry_after(Duration::from_millis(20)).await?);

    // The worker of this delivery hangs, and finishes after the next has started.
    let slow = jobs.clone().with_timeout(Duration::from_millis(20)).claim().await?;
    let job = jobs.claim().await?;
    assert_eq!((slow.deliveries(), job.deliveries(), slow.extend(HOUR).await?), (3, 4, false));
    assert_eq!((slow.ack().await?, job.ack().await?), (true, false));

    // More jobs than one step examines.
    for _ in 0..70 {
        queue.push_after(HOUR, "late").await?;
    }
    let push = |fails| {
        producer.transaction(move |tx| async move {
            let payload = if fails { "never" } else { "b" };
            tx.queue("q").push_after(Duration::from_millis(20), payload).await?;
            if fails { Err(Error::Overflow) } else { Ok(()) }
        })
    };
    assert_eq!((push(true).await, push(false).await), (Err(Error::Overflow), Ok(())));
    let job = jobs.claim().await?;
    let (receipt, counts) = (job.receipt(), queue.counts().await?);
    assert_eq!((job.payload(), counts.total, counts.scheduled), (&b"b"[..], 71, 71));
    assert!(worker.transaction(async |tx| tx.queue("q").ack(receipt).await).await?);
    drop(job);
    assert!(jobs.try_claim().await?.is_none());
    Ok(())
}

/// Checks that a command which exceeds a limit aborts its transaction or script, whereas a mistake
/// of the client does not.
pub fn check_limits_abort(client: &mut Client) {
    client.cmd_ok("CONFIG SET request-memory 1MiB script-timeout 200ms");
    client.call(&["HSET", "{t}hash", "f", &"v".repeat(40_000)]);
    check_replies(client, "SADD {t}set m => 1; SET {t}source kept");
    let repeated = [&["HMGET", "{t}hash"][..], &["f"; 100]].concat();
    let caught = "redis.pcall('SETRANGE', KEYS[1], 1e8, 'x') redis.call('DEL', KEYS[1])";
    let caught = ["EVAL", caught, "1", "{t}source"];
    let excessive: [&[&str]; 8] = [
        &["EVAL", &" ".repeat(300_000), "1", "{t}source"],
        &["SRANDMEMBER", "{t}set", "-2000000"],
        &["SETRANGE", "{t}long", "100000000", "x"],
        &["EVAL", "while true do end", "1", "{t}source"],
        &["EVAL", "return ('x'):rep(1e8)", "1", "{t}source"],
        &["EVAL", "local t = {} for i = 1, 9999 do t = {t} end return t", "1", "{t}source"],
        &repeated,
        &caught,
    ];
    for request in excessive {
        let reply = client.try_exec(&[&["INCR", "{t}count"], request, &["DEL", "{t}source"]]);
        assert!(error_text(&reply).starts_with("EXECABORT "), "{request:?}: {reply:?}");
    }
    assert_contains(&error_text(&client.call(&caught)), &["max_value", "request_memory"]);
    // These run in parts.
    let reply = client.try_exec(&[excessive[1], &["CLIENT", "UNPAUSE"], &["DEL", "{t}source"]]);
    assert_contains(&error_text(&reply), &["EXECABORT "]);
    client.try_exec(&[&["SETRANGE", "job", "100000000", "x"], &["RPUSH", "queue", "job"]]);
    check_replies(client, "LLEN queue => 0; MGET {t}count {t}source => - kept");
    client.exec(&[&["INCR", "{t}source"], &["DEL", "{t}source"]]);
    check_replies(client, "GET {t}source => -");
}

/// Writes a list, a transaction and a value that each exceed a segment of 1 MiB. The keys `a` and `b`
/// have different shards.
pub fn write_oversized(client: &mut Client) {
    let value = "v".repeat(100_000);
    client.call(&[&["RPUSH", "list"][..], &[&value[..]; 12]].concat());
    let keys: Vec<_> = (0..24).map(|it| format!("{{{}}}{it}", ["a", "b"][it % 2])).collect();
    let sets: Vec<_> = keys.iter().map(|key| ["SETRANGE", key, "0", &value]).collect();
    client.exec(&sets.iter().map(|it| &it[..]).collect::<Vec<_>>());
    client.call_ok(&["SET", "string", &value.repeat(12)]);
    assert_eq!(client.call(&["RPUSH", &longest_key(), &value, &value]), Value::Integer(2));
    check_oversized(client);
}

/// Checks the data of [`write_oversized`].
pub fn check_oversized(client: &mut Client) {
    check_replies(client, "DBSIZE => 27; LLEN list => 12; STRLEN string => 1200000");
    assert_eq!(client.cmd_text("LINDEX list 11").len(), 100_000);
    assert!(client.scan("MATCH kk*") == [longest_key()]);
    assert_eq!(text(&client.call(&["LINDEX", &longest_key(), "1"])).len(), 100_000);
}

fn longest_key() -> String {
    "k".repeat(gridkv_core::KEY_BYTES_MAX)
}

/// Makes a client a monitor.
#[must_use]
pub fn monitor_of(mut client: Client) -> Client {
    client.cmd_ok("MONITOR");
    client
}

/// Returns the lines of a monitor before that of `ECHO last`, without their times and addresses.
pub fn monitored_until(monitor: &mut Client, last: &str) -> Vec<String> {
    let lines = std::iter::repeat_with(|| {
        let line = monitor.reply_text();
        let (time, rest) = line.split_once(" [").expect("a line starts with its time");
        assert!(time.len() == 17 && time.parse::<f64>().is_ok(), "{line}");
        let (origin, request) = rest.split_once("] ").expect("the origin ends");
        let (database, source) = origin.split_once(' ').expect("the origin has two parts");
        let is_client = source.parse::<std::net::SocketAddr>().is_ok();
        format!("{database} {} {request}", if is_client { "client" } else { source })
    });
    lines.take_while(|line| !line.ends_with(&format!("\"ECHO\" \"{last}\""))).collect()
}
