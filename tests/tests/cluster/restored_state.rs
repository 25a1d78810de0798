//! Restores of users and function libraries, and restores into running nodes.

use std::io::{BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};

use gridkv_core::rdb::Commands;
use gridkv_tests::client::{Client, bulk, ok, text, variadic};
use gridkv_tests::cluster::{Cluster, Member, Spec};
use gridkv_tests::data::{temp_path, utf8};
use gridkv_tests::server::{Finished, ServerProcess, command, run_cli};
use gridkv_tests::{DEADLINE, wait_for};
use rustix::process::{Pid, Signal, kill_process};

use crate::backup::{snapshot, snapshot_paths};
use crate::restores::{from_args, new_members, plan, restore};
use crate::uploads::Remote;

fn load_library(client: &mut Client, name: &str) {
    let code =
        format!("#!lua name={name}\nredis.register_function('{name}', function() return 7 end)");
    assert_eq!(client.call(&["FUNCTION", "LOAD", &code]), bulk(name));
}

fn accepts(client: &mut Client, credentials: &str) -> bool {
    client.cmd(&format!("AUTH {credentials}")) == ok()
}

#[test]
#[ignore = "slow"]
fn standalone_restore_has_users_and_functions() {
    let (dir, data) = temp_path("data");
    let [restored, acl_file] = ["restored", "own.acl"].map(|it| dir.path().join(it));
    let node = ServerProcess::on_disk(&data, "--cores 1 --segment 1MiB --password old");
    let mut client = node.connect();
    assert!(accepts(&mut client, "old"));
    load_library(&mut client, "seven");
    client.cmd_ok("ACL SETUSER reader on >secret +get ~public:*");
    client.cmd_ok("ACL SETUSER other on >first");
    let path = text(&client.cmd("GRIDKV SNAPSHOT all"));
    let restore = |into: &str, options: &[&str]| {
        run_cli(&[&["restore", "--from", &path, "--data", into], options].concat())
    };
    assert!(restore(utf8(&restored), &[]).assert_success().contains("restored 2 users"));
    let (users, aside) = (restored.join("users.acl"), dir.path().join("aside"));
    std::fs::rename(&users, &aside).unwrap();
    run_cli(&["check", "--data", utf8(&restored)]).assert_failure("users.acl");
    std::fs::rename(&aside, &users).unwrap();

    let node = ServerProcess::on_disk(&restored, "--cores 1 --password new");
    let mut client = node.connect();
    assert!(!accepts(&mut client, "old") && accepts(&mut client, "new"));
    assert_eq!(client.cmd_text("FCALL seven 0"), "7");
    assert!(accepts(&mut client, "reader secret"));
    client.assert_error("GET private", "NOPERM");
    drop(node);

    std::fs::write(&acl_file, "user other on >second").unwrap();
    let options = format!("--cores 1 --acl-file {}", utf8(&acl_file));
    let node = ServerProcess::on_disk(&restored, &options);
    let logins = ["reader secret", "other first", "other second"];
    assert_eq!(logins.map(|it| accepts(&mut node.connect(), it)), [true, false, true]);
    node.connect().cmd("ACL DELUSER reader");
    node.connect().cmd_ok("ACL SAVE");
    drop(node);
    let node = ServerProcess::on_disk(&restored, &options);
    assert_eq!(logins.map(|it| accepts(&mut node.connect(), it)), [false, false, true]);

    std::fs::write(format!("{path}/CATALOG"), "damaged").unwrap();
    run_cli(&["check", "--data", &path]).assert_failure("CATALOG");
    let keys_only = dir.path().join("keys");
    restore(utf8(&keys_only), &[]).assert_failure("--partial");
    restore(utf8(&keys_only), &["--partial"]).assert_success();
}

/// One new cluster restores by plan. The other grows from a single restored directory.
#[test]
#[ignore = "slow"]
fn cluster_restore_has_users_and_functions() {
    let mut old = Cluster::start_ready(3, &Spec::file().with("--shards 1"));
    let mut client = old.members[0].connect();
    for name in ["kept", "removed"] {
        load_library(&mut client, name);
        client.cmd_ok(&format!("ACL SETUSER {name} on >secret"));
    }
    client.cmd("ACL DELUSER removed");
    client.cmd_ok("FUNCTION DELETE removed");
    let paths = snapshot_paths(&snapshot(&mut old, "all"));
    old.members.iter_mut().for_each(Member::kill);
    let from = from_args(&paths);

    let (mut planned, members) = new_members(3);
    let plan = plan(&members, "plan", &from);
    for member in &planned.members {
        restore(member, &plan, &from).assert_success();
    }
    let mut grown = Cluster::new(3, &Spec::file());
    let data = ["restore", "--data", utf8(&grown.members[0].data)];
    run_cli(&[&data[..], &from].concat()).assert_success();
    for cluster in [&mut planned, &mut grown] {
        cluster.start_all();
        cluster.wait_until_ready();
        for mut client in cluster.connect_all() {
            wait_for("the users", || client.cmd_text("ACL USERS") == "default kept");
            assert_eq!(client.cmd_text("FCALL kept 1 key"), "7");
            client.assert_error("FCALL removed 1 key", "ERR Function not found");
            assert!(accepts(&mut client, "kept secret"));
        }
        cluster.members.iter_mut().for_each(Member::kill);
    }
}

/// Requests that read the keys of [`write_all_types`].
const READS: [&str; 8] = [
    "GET job:string",
    "PEXPIRETIME job:string",
    "HMGET job:hash 0 1 2",
    "LRANGE job:list 0 -1",
    "SMISMEMBER job:set 1 2 3",
    "ZRANGE job:sorted 0 -1 WITHSCORES",
    "XRANGE job:stream - +",
    "XPENDING job:stream group",
];

/// The list has pages, and is too large for one request of a restore.
fn write_all_types(client: &mut Client) -> [String; 8] {
    client.call(&variadic("RPUSH job:list", (0..1_200).map(|it| format!("{it:01000}"))));
    for line in [
        "SET job:string value PXAT 4102444800000",
        "HSET job:hash 1 a 2 b",
        "SADD job:set 1 3",
        "ZADD job:sorted 1.5 a",
        "XADD job:stream 1-0 field value",
        "XGROUP CREATE job:stream group 0",
        "XREADGROUP GROUP group worker STREAMS job:stream >",
        "SET other value",
    ] {
        client.cmd(line);
    }
    READS.map(|it| client.cmd_text(it))
}

fn restore_into(node: &str, from: &[&str], options: &str) -> Finished {
    let options: Vec<_> = options.split(' ').collect();
    run_cli(&[&["restore", "--node", node], from, &options].concat())
}

#[test]
#[ignore = "slow"]
fn pattern_is_restored_into_a_running_node() {
    let (_dir, data) = temp_path("data");
    let node = ServerProcess::on_disk(&data, "--cores 2 --segment 1MiB");
    let mut client = node.connect();
    let expected = write_all_types(&mut client);
    let path = text(&client.cmd("GRIDKV SNAPSHOT before"));
    let restore = |options| restore_into(&node.address.to_string(), &["--from", &path], options);
    client.cmd_ok("FLUSHALL");
    for line in ["SET job:string new", "RPUSH job:list new", "SADD job:set new", "SET job:new new"]
    {
        client.cmd(line);
    }

    restore("--match none:*").assert_failure("no such keys");
    restore("--match job:*").assert_failure("3 of the keys exist");
    assert_eq!(client.cmd_text("DBSIZE"), "4");
    let kept = restore("--match job:* --keep-existing");
    assert_eq!(kept.assert_success().trim(), "3 keys were written; 3 existing keys were kept");
    for line in ["GET job:string", "LRANGE job:list 0 -1", "SMEMBERS job:set"] {
        assert_eq!(client.cmd_text(line), "new");
    }
    assert_eq!(restore("--match job:* --replace").assert_success().trim(), "6 keys were written");
    assert!(READS.map(|it| client.cmd_text(it)) == expected);
    assert_eq!(["EXISTS other", "EXISTS job:new"].map(|it| client.cmd_text(it)), ["0", "1"]);

    restore("--database 0:5 --match oth?r --match job:set").assert_success();
    client.cmd_ok("SELECT 5");
    assert_eq!(["GET other", "DBSIZE"].map(|it| client.cmd_text(it)), ["value", "2"]);
}

#[test]
#[ignore = "slow"]
fn flushed_database_is_restored_into_its_cluster() {
    let remote = Remote::new();
    let mut spec = Spec::file().with("--shards 2 --snapshot-to");
    spec.arguments.push(remote.target.clone());
    let mut cluster = Cluster::start_ready(3, &spec);
    cluster.kill_and_detect(&[2]);
    let mut client = cluster.members[0].connect();
    client.fill(20);
    client.cmd_ok("SELECT 1");
    let expected = write_all_types(&mut client);
    snapshot(&mut cluster, "before").assert_success();
    wait_for("the upload", || remote.list().iter().any(|it| it.ends_with("complete without n3")));
    client.cmd_ok("FLUSHDB");
    cluster.members[1].connect().cmd("DEL key:0");

    let node = cluster.members[1].program().address.to_string();
    let restore =
        |options| restore_into(&node, &["--at", &remote.target, "--from", "latest"], options);
    assert!(restore("--database 1").assert_success().ends_with("7 keys were written\n"));
    assert!(READS.map(|it| client.cmd_text(it)) == expected);
    client.cmd_ok("SELECT 0");
    assert_eq!(client.cmd_text("EXISTS key:0 other"), "0");
    let all = restore("--keep-existing");
    assert!(all.assert_success().ends_with("1 keys were written; 26 existing keys were kept\n"));
    assert_eq!(client.cmd_text("GET key:0"), "value");
}

/// What a relay does with the reply to the request that it has held.
#[derive(PartialEq)]
enum Reply {
    Deliver,
    Lose,
}

/// The name of a command, and how many such requests pass before one is held.
type Trigger = (&'static str, usize);
/// The key of a held request, and the channel that releases it.
type Held = (String, Sender<Reply>);

/// Starts a relay to `node` that holds one request.
fn holding_relay(node: SocketAddr, (name, skipped): Trigger, held: Sender<Held>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = listener.local_addr().expect("it is bound");
    let numbers = Arc::new(Mutex::new(0..));
    std::thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let (held, numbers) = (held.clone(), Arc::clone(&numbers));
            std::thread::spawn(move || {
                let mut client = Client::connect(node);
                for request in Commands::new(BufReader::new(&socket)).map_while(Result::ok) {
                    let next = || numbers.lock().expect("no thread panics").next();
                    let mut fate = Reply::Deliver;
                    if request[0] == name.as_bytes() && next() == Some(skipped) {
                        let (release, released) = channel();
                        let key = String::from_utf8_lossy(&request[1]).into_owned();
                        held.send((key, release)).expect("the test waits");
                        let Ok(chosen) = released.recv() else { return };
                        fate = chosen;
                    }
                    client.send(&request);
                    let reply = client.reply_bytes();
                    if fate == Reply::Lose || (&socket).write_all(&reply).is_err() {
                        return;
                    }
                }
            });
        }
    });
    address
}

/// The second part of the list of [`write_all_types`].
const SECOND_PART: Trigger = ("RESTORE", 1);

/// A node that was flushed after a snapshot.
struct Flushed {
    node: ServerProcess,
    snapshot: String,
    expected: [String; 8],
    /// The `TMPDIR` of the tool.
    scratch: PathBuf,
    _dir: tempfile::TempDir,
}

impl Flushed {
    fn new() -> Self {
        let (dir, data) = temp_path("data");
        let node = ServerProcess::on_disk(&data, "--cores 2 --segment 1MiB");
        let mut client = node.connect();
        let expected = write_all_types(&mut client);
        let fields = (0..1_200).flat_map(|it| [it.to_string(), format!("{it:01000}")]);
        client.call(&variadic("HSET large", fields));
        let snapshot = text(&client.cmd("GRIDKV SNAPSHOT before"));
        client.cmd_ok("FLUSHALL");
        let scratch = dir.path().join("tmp");
        std::fs::create_dir(&scratch).expect("the directory is created");
        Self { node, snapshot, expected, scratch, _dir: dir }
    }

    /// Restores, and calls `act` with the tool's process ID and the key before one of its requests.
    fn restore(
        &self,
        options: &str,
        trigger: Trigger,
        act: impl FnOnce(&mut Client, Pid, &str) -> Option<Reply>,
    ) -> Finished {
        let (sender, held) = channel();
        let relay = holding_relay(self.node.address, trigger, sender).to_string();
        let mut tool = command(&["restore", "--from", &self.snapshot, "--node", &relay]);
        tool.args(options.split(' ')).env("TMPDIR", &self.scratch);
        let tool = tool.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it starts");
        let (key, release) = held.recv_timeout(DEADLINE).expect("the tool sends the request");
        let fate = act(&mut self.node.connect(), Pid::from_child(&tool), &key);
        fate.into_iter().for_each(|it| release.send(it).expect("the relay waits"));
        tool.wait_with_output().expect("the tool exits").into()
    }

    fn scratch_count(&self) -> usize {
        std::fs::read_dir(&self.scratch).expect("the directory exists").count()
    }

    fn cmd(&self, line: &str) -> String {
        self.node.connect().cmd_text(line)
    }
}

fn kill(_: &mut Client, tool: Pid, _: &str) -> Option<Reply> {
    kill_process(tool, Signal::KILL).expect("the tool is running");
    None
}

#[test]
#[ignore = "slow"]
fn live_restore_keeps_concurrent_writes() {
    let flushed = Flushed::new();
    let push = |client: &mut Client, _, _: &str| {
        assert_eq!(client.cmd_text("RPUSH job:list new"), "1");
        Some(Reply::Deliver)
    };
    flushed.restore("--match job:list", SECOND_PART, push).assert_failure("key \"job:list\"");
    assert_eq!(flushed.cmd("LPOP job:list 9"), "new");
    let kept = flushed.restore("--match job:list --keep-existing", SECOND_PART, push);
    assert_eq!(kept.assert_success().trim(), "0 keys were written; 1 existing keys were kept");
    assert_eq!(flushed.cmd("LPOP job:list 9"), "new");

    let created = flushed.restore("--match job:stream", ("RESTORE", 0), |client, _, _| {
        client.cmd_ok("XGROUP CREATE job:stream group 0 MKSTREAM");
        Some(Reply::Deliver)
    });
    created.assert_failure("key \"job:stream\"");
    assert_eq!(flushed.cmd("KEYS *"), "job:stream");

    let mapped = flushed.restore("--match job:list --database 0:5", SECOND_PART, |client, _, _| {
        client.cmd_ok("SELECT 5");
        client.cmd_ok("SET job:list new");
        Some(Reply::Deliver)
    });
    mapped.assert_failure("key \"job:list\" (database 5 of the target)");
    mapped.assert_failure("--match KEY --replace");
}

#[test]
#[ignore = "slow"]
fn failed_live_restore_keeps_the_old_value() {
    let flushed = Flushed::new();
    for (name, trigger) in
        [("job:list", SECOND_PART), ("job:list", ("RENAME", 0)), ("large", ("HSET", 2))]
    {
        flushed.cmd(&format!("SET {name} old"));
        let failed =
            flushed.restore(&format!("--replace --match {name}"), trigger, |it, _, key| {
                assert_eq!(it.cmd_text(&format!("DEL {key}")), "1");
                Some(Reply::Deliver)
            });
        failed.assert_failure(name);
        assert_eq!(flushed.cmd("KEYS *"), name);
        assert_eq!(flushed.cmd(&format!("GETDEL {name}")), "old");
    }
}

#[test]
#[ignore = "slow"]
fn interrupted_live_restore_can_be_repeated() {
    let flushed = Flushed::new();
    let terminated = flushed.restore("--match job:list", SECOND_PART, |_, tool, _| {
        kill_process(tool, Signal::TERM).unwrap();
        Some(Reply::Deliver)
    });
    terminated.assert_failure("interrupted");
    assert_eq!(flushed.cmd("KEYS *"), "");
    assert_eq!(flushed.scratch_count(), 0);

    flushed.restore("--match job:list", SECOND_PART, kill);
    let staged = flushed.cmd("KEYS *");
    assert!(staged.starts_with("job:list.gridkv-partial."), "{staged}");
    let seconds: u32 = flushed.cmd(&format!("TTL {staged}")).parse().unwrap();
    assert!(seconds <= 600);
    flushed.cmd(&format!("DEL {staged}"));
    let foreign = flushed.scratch.join("gridkv-restore-20261231");
    std::fs::create_dir(&foreign).unwrap();
    assert_eq!(flushed.scratch_count(), 2);
    // A request that is repeated after a lost reply finds its own result.
    for name in ["RENAMENX", "SET"] {
        let repeated = flushed.restore("--match job:*", (name, 0), |_, _, _| Some(Reply::Lose));
        assert_eq!(repeated.assert_success().trim(), "6 keys were written");
        assert!(READS.map(|it| flushed.cmd(it)) == flushed.expected);
        assert_eq!(["DBSIZE", "TTL job:list"].map(|it| flushed.cmd(it)), ["6", "-1"]);
        flushed.cmd("FLUSHALL");
    }
    // The directory of the killed run is gone.
    assert_eq!((flushed.scratch_count(), foreign.exists()), (1, true));
}

/// The second run is killed after its first part, just before the first one renames its key.
#[test]
#[ignore = "slow"]
fn overlapping_live_restores_do_not_interfere() {
    let flushed = Flushed::new();
    let options = "--match job:list --match large";
    let first = flushed.restore(options, ("RENAMENX", 0), |_, _, key| {
        let trigger = if key.starts_with("large") { ("HSET", 2) } else { SECOND_PART };
        flushed.restore(options, trigger, kill);
        assert_eq!(flushed.scratch_count(), 2);
        Some(Reply::Deliver)
    });
    first.assert_success();
    let reads = ["LLEN job:list", "TTL job:list", "HLEN large", "TTL large"];
    assert_eq!(reads.map(|it| flushed.cmd(it)), ["1200", "-1", "1200", "-1"]);
}

#[test]
fn configured_password_overrides_a_restored_one() {
    let check = |mut client: Client| {
        client.assert_error("GET key", "NOAUTH");
        assert!(!accepts(&mut client, "old") && accepts(&mut client, "new"));
        client.assert_error("FLUSHALL", "NOPERM");
        client.cmd_ok("ACL LOAD");
        assert!(!accepts(&mut client, "old") && accepts(&mut client, "new"));
    };
    for rule in ["nopass", ">old"] {
        let mut old =
            Cluster::start_ready(1, &Spec::file().with("--replicas 1 --admin-auth false"));
        old.members[0].connect().cmd_ok(&format!("ACL SETUSER default -flushall {rule}"));
        let paths = snapshot_paths(&old.admin(0, &["snapshot", "all", "--cluster"]));
        let from = ["--from", &paths[0]];

        let (_root, data) = temp_path("restored");
        run_cli(&["restore", "--from", &paths[0], "--data", utf8(&data)]).assert_success();
        check(ServerProcess::on_disk(&data, "--cores 1 --password new").connect());

        let (mut new, members) = new_members(1);
        let planned = plan(&members, "plan", &[&from[..], &["--replicas", "1"]].concat());
        restore(&new.members[0], &planned, &from).assert_success();
        new.set_all("--password", "new");
        new.set_all("--admin-auth", "false");
        new.start_all();
        new.wait_until_ready();
        check(new.members[0].connect());
    }
}
