//! Requests that need far more than one time slice, with the replies of Valkey 9.1. They run on a
//! node and in a cluster.

use gridkv_core::resp::Value;

use crate::client::{Client, bulk, error_text, flatten, integer, items, variadic};
use crate::process::peak_resident_bytes;
use crate::server::ServerProcess;
use crate::wait_for;

/// Returns `job:0`, `job:1` and so on, each followed by the words of `suffix`.
fn jobs(count: usize, suffix: &[&str]) -> impl Iterator<Item = String> {
    let job =
        |it| [format!("job:{it}")].into_iter().chain(suffix.iter().map(|it| (*it).to_owned()));
    (0..count).flat_map(job)
}

/// Creates a sorted set `due` of `count` jobs, a hash `data` with a field for each, and a hash for
/// each.
pub fn add_jobs(client: &mut Client, count: usize) {
    let members = jobs(count, &[]).flat_map(|job| ["1".to_owned(), job]);
    assert_eq!(integer::<usize>(&client.call(&variadic("ZADD due", members))), count);
    assert_eq!(integer::<usize>(&client.call(&variadic("HSET data", jobs(count, &["x"])))), count);
    let script = "for i = 0, ARGV[1] - 1 do redis.call('HSET', 'job:' .. i, 'cost', 2) end";
    assert_eq!(client.call(&["EVAL", script, "0", &count.to_string()]), Value::Null);
}

/// Moves all jobs of [`add_jobs`] to a list in one script, which finds their keys as it runs.
pub fn promote_jobs(client: &mut Client, count: usize) {
    let script = "local sum = 0 \
        for _, job in ipairs(redis.call('ZRANGE', KEYS[1], 0, -1)) do \
            sum = sum + redis.call('HINCRBY', job, 'cost', 1) + redis.call('HDEL', KEYS[2], job) \
            redis.call('ZREM', KEYS[1], job) redis.call('RPUSH', 'ready', job) \
        end return sum";
    assert_eq!(
        flatten(&client.call(&["EVAL", script, "2", "due", "data"])),
        (4 * count).to_string()
    );
    assert_eq!(integer::<usize>(&client.cmd("LLEN ready")), count);
    assert_eq!(client.cmd("EXISTS due data"), Value::Integer(0));
    assert_eq!(client.cmd("HGET job:0 cost"), bulk("3"));
}

/// Checks `KEYS`, `SCAN`, `DBSIZE` and `RANDOMKEY` in scripts and transactions, on an empty database.
pub fn list_keys(client: &mut Client) {
    let eval = |client: &mut Client, script| flatten(&client.call(&["EVAL", script, "0"]));
    assert_eq!(eval(client, "return tostring(redis.call('RANDOMKEY'))"), "false");
    client.call_ok(&variadic("MSET", jobs(600, &["x"])));
    let own_writes = "redis.call('DEL', 'job:0') redis.call('SET', 'job:1', 'y') \
        redis.call('SADD', 'job:new', 1) redis.call('SET', 'other', 1) \
        return {#redis.call('KEYS', 'job:*'), redis.call('DBSIZE'), \
            redis.call('SCAN', 0, 'COUNT', 1e6, 'TYPE', 'set')[2][1]}";
    assert_eq!(
        eval(client, own_writes),
        flatten(&Value::Array(vec![bulk("600"), bulk("601"), bulk("job:new")]))
    );
    let by_pattern = "local cursor, count = 0, 0 repeat \
            local page = redis.call('SCAN', cursor, 'MATCH', 'job:*', 'COUNT', 100) \
            cursor = tonumber(page[1]) \
            for _, key in ipairs(page[2]) do count = count + redis.call('DEL', key) end \
        until cursor == 0 return count .. redis.call('RANDOMKEY')";
    assert_eq!(eval(client, by_pattern), "600other");
    client.cmd_ok("WATCH other");
    let requests: [&[&str]; 5] =
        [&["DBSIZE"], &["SET", "a", "1"], &["DEL", "other"], &["KEYS", "*"], &["DBSIZE"]];
    let replies = client.exec(&requests).expect("nothing is watched");
    assert_eq!([&replies[0], &replies[4]], [&Value::Integer(1); 2]);
    assert_eq!(items(&replies[3]), [bulk("a")]);
}

/// Starts an endless script, and stops it through `other`, which is served meanwhile. The node's
/// `script_timeout` must be long.
pub fn kill_script(client: &mut Client, other: &mut Client) {
    other.assert_error("SCRIPT KILL", "NOTBUSY");
    client.send(&[
        "EVAL",
        "redis.call('SET', KEYS[1], 1) while true do pcall(error) end",
        "1",
        "written",
    ]);
    wait_for("the script counts as long", || {
        assert!(matches!(other.cmd("INCR unrelated"), Value::Integer(_)));
        other.cmd_text("SCRIPT KILL").contains("OK")
    });
    assert!(error_text(&client.reply()).contains("Script killed by user"));
    assert_eq!(client.cmd("EXISTS written"), Value::Integer(0));
}

/// Sends commands with more arguments, or larger replies, than one time slice can handle.
pub fn send_large_requests(client: &mut Client) {
    let count = 40_000;
    for (head, suffix) in [("SADD set", &[][..]), ("RPUSH list", &[]), ("HSET hash", &["x"])] {
        assert_eq!(integer::<usize>(&client.call(&variadic(head, jobs(count, suffix)))), count);
    }
    assert_eq!(client.call(&variadic("PFADD sketch", jobs(count, &[]))), Value::Integer(1));
    assert_eq!(
        integer::<usize>(&client.call(&variadic("EVAL return#ARGV 0", jobs(count, &[])))),
        count
    );
    assert_eq!(items(&client.cmd("SORT list BY weight:* LIMIT 0 3 GET #")).len(), 3);
    client.call(&["HSET", "authors", "a", &"x".repeat(5_000)]);
    let names = std::iter::repeat_n("a", 2_000);
    assert_eq!(items(&client.call(&variadic("HMGET authors", names))).len(), 2_000);
}

/// The number of clients of a [`burst`].
pub const BURST_CLIENT_COUNT: usize = 100;

/// Has many clients send the same lines at once, in which `$` stands for the number of the client.
/// Returns how much that has raised the peak memory of the server, in MiB.
pub fn burst(server: &ServerProcess, lines: &[&str], last_reply: &Value) -> u64 {
    let before = peak_resident_bytes(server.id()).expect("the server is running");
    let mut clients: Vec<_> = (0..BURST_CLIENT_COUNT).map(|_| server.connect()).collect();
    for (number, client) in clients.iter_mut().enumerate() {
        for line in lines {
            client.send(&line.replace('$', &number.to_string()).split(' ').collect::<Vec<_>>());
        }
    }
    for client in &mut clients {
        // The first client may be the last to be served.
        client.allow_long_requests();
        let replies: Vec<_> = lines.iter().map(|_| client.reply()).collect();
        assert_eq!(replies.last(), Some(last_reply));
    }
    // The kernel updates the peak lazily, so it can decrease a little.
    peak_resident_bytes(server.id()).expect("the server is running").saturating_sub(before) >> 20
}
