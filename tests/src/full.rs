//! Fills the disk or the memory of a node or a cluster, and checks that it can be freed.

use std::path::{Path, PathBuf};

use crate::client::{Client, flatten, integer, items, ok, text};
use crate::process::run_tool;
use crate::{assert_contains, wait_for};

const LIST_COUNT: usize = 10;
const LIST_LEN: usize = 100;

/// A separate file system of 8 MiB, which is unmounted when dropped.
#[derive(Debug)]
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts the file system at `path`. This needs root.
    pub fn mount(path: &Path) -> Self {
        std::fs::create_dir_all(path).expect("a directory can be made");
        let target = path.to_string_lossy();
        run_tool(&["mount", "-t", "tmpfs", "-o", "size=8m", "tmpfs", &target])
            .expect("this process may mount file systems");
        Self(path.to_owned())
    }

    /// Sets the size, such as `16m`.
    pub fn resize(&self, size: &str) {
        let options = format!("remount,size={size}");
        run_tool(&["mount", "-o", &options, &self.0.to_string_lossy()])
            .expect("a tmpfs can be resized");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily, because the node of a failed test may still be using it.
        let _ = run_tool(&["umount", "-l", &self.0.to_string_lossy()]);
    }
}

/// Writes collections and then strings until the disk is full, and sends `count` more writes.
pub fn fill_disk(client: &mut Client, count: usize) {
    let elements = format!(" {}", "e".repeat(80)).repeat(LIST_LEN);
    client.pipeline((0..LIST_COUNT).map(|list| format!("RPUSH list:{list}{elements}")));
    client.pipeline((1..10).map(|id| format!("XADD stream {id} job {id}")));
    client.cmd_ok("XGROUP CREATE stream workers 0");
    let value = "v".repeat(20_000);
    let mut replies = (0..).map(|number| client.call(&["SET", &format!("key:{number}"), &value]));
    assert_contains(&text(&replies.find(|it| *it != ok()).expect("the disk is finite")), &["full"]);
    for first in (0..count).step_by(50) {
        client.pipeline((first..first + 50).map(|number| format!("HSET hash:{number} field 1")));
    }
}

/// Reads, consumes and deletes some data of [`fill_disk`]. `round` counts the calls from 0.
pub fn check_removals(client: &mut Client, round: usize) {
    for list in 0..LIST_COUNT {
        assert_eq!(client.cmd_text(&format!("LLEN list:{list}")), (LIST_LEN - round).to_string());
        assert_eq!(client.cmd_text(&format!("LPOP list:{list}")), "e".repeat(80));
    }
    let job = client.cmd_text("XREADGROUP GROUP workers one COUNT 1 STREAMS stream >");
    assert_contains(&job, &[&format!("{}-0", round + 1)]);
    for number in round * 20..(round + 1) * 20 {
        assert_eq!(client.cmd_text(&format!("DEL key:{number}")), "1");
    }
}

/// Checks that `FLUSHALL` makes space for new values.
pub fn check_flush(client: &mut Client) {
    client.cmd_ok("FLUSHALL");
    let value = "v".repeat(100_000);
    for number in 0..20 {
        let key = format!("new:{number}");
        wait_for("space is freed", || client.call(&["SET", &key, &value]) == ok());
    }
    assert_eq!(client.cmd_text("DBSIZE"), "20");
}

/// Fills the memory with a backlog, and checks that consumers are served while producers are not.
pub fn check_consumers_at_memory_limit(client: &mut Client) {
    const TAKE: &str = "local job = redis.call('LPOP', KEYS[1]) \
        return redis.call('HSET', KEYS[2], job, string.rep('x', 500))";
    const ADD: &str = "redis.call('SET', KEYS[2], string.rep('x', 500)) \
        return redis.call('LPOP', KEYS[1])";
    client.pipeline((0..200).map(|job| format!("RPUSH {{q}}waiting job{job}")));
    client.cmd_ok("XGROUP CREATE {q}stream workers 0 MKSTREAM");
    let add = format!("XADD {{q}}stream * job {}", "j".repeat(1_000));
    while !client.pipeline(vec![add.clone(); 20]).iter().any(|it| flatten(it).contains("OOM ")) {}
    for round in 0..30 {
        let read = client.cmd("XREADGROUP GROUP workers one COUNT 10 STREAMS {q}stream >");
        let id = text(&items(&items(&items(&items(&read)[0])[1])[0])[0]);
        let claim = format!("XCLAIM {{q}}stream workers worker{round} 0 {id} JUSTID");
        assert_contains(&client.cmd_text(&claim), &[&id]);
        assert_eq!(flatten(&client.call(&["EVAL", TAKE, "2", "{q}waiting", "{q}active"])), "1");
        let take = format!("BLMOVE {{q}}waiting {{q}}taken{round} LEFT LEFT 0");
        assert_contains(&client.cmd_text(&take), &["job"]);
        assert_eq!(client.cmd_text(&format!("EXPIRE {{q}}taken{round} 1000")), "1");
    }
    client.assert_error(&add, "OOM ");
    assert_contains(&flatten(&client.call(&["EVAL", ADD, "2", "{q}waiting", "{q}new"])), &["OOM "]);
    let mixed = client.try_exec(&[&["LPOP", "{q}waiting"], &["SET", "{q}new", &add]]);
    assert_contains(&flatten(&mixed), &["OOM "]);
    let allowed = format!("#!lua flags=allow-oom\n{ADD}");
    assert_eq!(flatten(&client.call(&["EVAL", &allowed, "2", "{q}waiting", "{q}new"])), "job60");
}

/// Writes more keys than an index of 1 MiB holds, and checks that those in use are not evicted.
pub fn check_index_eviction(client: &mut Client) {
    for first in (0..28_000).step_by(200) {
        let writes = (first..first + 200).map(|number| format!("SET key:{number} value EX 9999"));
        client.pipeline(writes).iter().for_each(|reply| assert_eq!(flatten(reply), "OK"));
        let reads = client.pipeline((0..10).map(|number| format!("GET key:{number}")));
        assert!(reads.iter().all(|reply| flatten(reply) == "value"), "{reads:?}");
    }
    wait_for("eviction", || integer::<u64>(&client.cmd("DBSIZE")) < 22_000);
    assert!(integer::<u64>(&client.cmd("DBSIZE")) > 6_000);
}
