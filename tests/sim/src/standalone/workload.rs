//! The client workload. The keys of a *group* are written and read both together and individually.

use std::collections::BTreeMap;
use std::time::Duration;

use gridkv_cluster::{Timestamp, Token};
use gridkv_core::error::Error;
use gridkv_core::exec::job;
use gridkv_core::resp::Value;
use gridkv_core::resp::failure::Failure;
use gridkv_core::shard::{Shard, roll_logs};
use gridkv_storage::file::{RestoreWindow, cuts_of_copies, read_copies};

use super::client::Connection;
use super::history::{Action, List, Outcome};
use super::transactions::Attempt;
use crate::token_of;
use crate::workloads::backup::copy_files;
use crate::world::store;

/// Number of operations per client.
const OPERATION_COUNT: usize = 25;
/// Number of values that clients rename back and forth.
const RENAMED_COUNT: usize = 4;

/// Prefix of the write-once keys.
const FILLER: &str = "filler-";

// The scripts use tabs, because spaces separate the arguments of a command line.
const APPEND_ALL: &str =
    "for\t_,key\tin\tipairs(KEYS)do\tredis.call('append',key,ARGV[1])end\treturn\t1";
const APPEND_UNDECLARED: &str =
    "for\ti=2,#ARGV\tdo\tredis.call('append',ARGV[i],ARGV[1])end\treturn\t1";
const READ_UNDECLARED: &str = "return\tredis.call('mget',unpack(ARGV))";
const READ_ALL: &str = "return\tredis.call('mget',unpack(KEYS))";

/// Returns the keys of a group, of which there are two to four.
fn group(number: usize) -> Vec<String> {
    (0..2 + number % 3).map(|member| format!("group-{number}-{member}")).collect()
}

/// Returns the name of a write-once key.
pub(super) fn filler(number: usize) -> String {
    format!("{FILLER}{number}")
}

pub(super) fn filler_value(number: usize) -> String {
    format!("{number:0200}")
}

fn line_per_key(keys: &[String], line: impl Fn(&str) -> String) -> Vec<String> {
    keys.iter().map(|key| line(key)).collect()
}

fn parse_list(value: &[u8]) -> List {
    let numbers = std::str::from_utf8(value).expect("values are text").split_terminator(',');
    numbers.map(|number| number.parse().expect("a value is a list")).collect()
}

fn bulk_bytes(reply: &Value) -> Vec<u8> {
    let Value::Bulk(bytes) = reply else { panic!("expected a bulk string: {reply:?}") };
    bytes.clone()
}

/// Returns the lists in a reply, or `None` if the reply contains an error.
fn parse_lists(reply: &Value) -> Option<Vec<List>> {
    match reply {
        Value::Null => Some(vec![List::new()]),
        Value::Bulk(value) => Some(vec![parse_list(value)]),
        Value::Array(values) => {
            Some(values.iter().map(parse_lists).collect::<Option<Vec<_>>>()?.concat())
        }
        Value::Error(_) => None,
        other => panic!("unexpected reply to a read: {other:?}"),
    }
}

/// Writes the initial data: the write-once keys and the keys that clients rename.
pub(super) async fn load(client: Connection) {
    let fillers = 0..client.node().options.filler_count;
    let lines = fillers.map(|it| format!("SET {} {}", filler(it), filler_value(it)));
    let value = "v".repeat(client.node().options.value_bytes);
    let renamed = (0..RENAMED_COUNT).map(|it| format!("SET left-{it} {value}"));
    let replies = client.pipeline(&lines.chain(renamed).collect::<Vec<_>>()).await;
    assert!(replies.iter().all(|reply| matches!(reply, Value::Simple(_))), "{replies:?}");
}

pub(super) async fn read_all(client: Connection) {
    let group_count = client.node().options.group_count;
    for number in 0..group_count {
        client.read(&group(number)).await;
    }
    client.scan_keys().await;
    for pair in 0..RENAMED_COUNT {
        client.rename(pair).await;
    }
}

/// Runs one client's sequence of random operations.
pub(super) async fn run_client(client: Connection) {
    let options = client.node().options;
    // Real clients repeat one kind of request, and several such clients exhaust a resource.
    let favourite = client.random(110);
    for _ in 0..OPERATION_COUNT {
        let keys = &group(client.random(options.group_count));
        client.read_shared(keys);
        match if client.random(3) == 0 { favourite } else { client.random(110) } {
            0..18 => client.append(keys).await,
            18..25 => client.append_merged(keys).await,
            25..45 => client.single_key_pipeline(keys).await,
            45..52 => client.append_watched(keys).await,
            52..54 => client.append_in_transaction(&keys[client.random(keys.len())..][..1]).await,
            54..57 => client.append_in_transaction(keys).await,
            57..65 => client.rename(client.random(RENAMED_COUNT)).await,
            65..67 => client.scan_keys().await,
            67..69 if options.has_disks => client.snapshot(keys).await,
            69..71 if options.has_flushes => {
                let number = client.begin(&[], Action::Remove);
                let flush = if options.flushed_database.is_some() { "FLUSHDB" } else { "FLUSHALL" };
                client.complete_write(number, &client.request(flush).await);
            }
            71..73 => {
                let number = client.begin(keys, Action::Remove);
                let line = format!("DEL {}", keys.join(" "));
                client.complete_write(number, &client.exec(&[line]).await);
            }
            73..80 if options.has_expiry => client.append_expiring(keys).await,
            91..97 if options.has_expiry => client.renew_expiries().await,
            80..83 | 100..104 => client.use_ballast().await,
            104..110 => client.use_collection().await,
            83..91 => client.use_lists().await,
            _ => client.read(keys).await,
        }
    }
}

impl Connection {
    fn random(&self, count: usize) -> usize {
        self.node().rng.usize(..count)
    }

    pub(super) fn core_of(&self, token: Token) -> usize {
        self.node().options.layout.core_of(token)
    }

    fn begin(&self, keys: &[String], action: Action) -> usize {
        self.node().history.begin(self.id, keys, action)
    }

    /// Records the outcome of a write.
    fn complete_write(&self, number: usize, reply: &Value) {
        let (verdict, event) = match reply {
            Value::Error(text) => {
                let text = String::from_utf8_lossy(text);
                let torn = "UNKNOWN the operation was only partially applied: out of memory";
                assert!(!text.starts_with(torn), "a full store applied part of a transaction");
                let code = text.split(' ').next().unwrap_or_default();
                let verdict = if code == "UNKNOWN" { Outcome::Unknown } else { Outcome::Rejected };
                (verdict, format!("errors: {code}"))
            }
            Value::Null => (Outcome::Rejected, "aborts by WATCH".to_owned()),
            _ => (Outcome::Acknowledged, "writes".to_owned()),
        };
        self.node().report.count(&event);
        self.node().history.complete(number, verdict);
    }

    fn complete_read(&self, number: usize, reply: &Value) {
        if let Some(lists) = parse_lists(reply) {
            self.node().history.complete_read(number, Action::Read(lists));
        }
    }

    async fn append(&self, keys: &[String]) {
        let number = self.begin(keys, Action::Append);
        let reply = match self.random(4) {
            3 => {
                let (declared, all) = (&keys[self.random(keys.len())], keys.join(" "));
                self.request(&format!("EVAL {APPEND_UNDECLARED} 1 {declared} {number}, {all}"))
                    .await
            }
            0 => {
                let line = format!("EVAL {APPEND_ALL} {} {} {number},", keys.len(), keys.join(" "));
                self.request(&line).await
            }
            kind => {
                let mut lines = line_per_key(keys, |key| format!("APPEND {key} {number},"));
                if kind == 1 {
                    lines.push(format!("RENAME {} spare", keys[0]));
                    lines.push(format!("RENAME spare {}", keys[0]));
                }
                if self.random(3) == 0 {
                    let listing = ["DBSIZE", "KEYS group-*", "RANDOMKEY", "SCAN 0"][self.random(4)];
                    lines.insert(self.random(lines.len()), listing.to_owned());
                } else if self.random(3) == 0 {
                    // The executor cannot run this command, so the session splits the transaction.
                    self.node().report.count("split transactions");
                    lines.insert(self.random(lines.len()), "SELECT 0".to_owned());
                }
                self.exec(&lines).await
            }
        };
        self.complete_write(number, &reply);
    }

    /// Appends through pipelined scripts or transactions.
    async fn append_merged(&self, keys: &[String]) {
        let group_count = self.node().options.group_count;
        let groups = [keys, &group(self.random(group_count)), keys];
        let (mut writes, mut lines, script_odds) = (Vec::new(), Vec::new(), self.random(3));
        for keys in groups {
            let (number, all) = (self.begin(keys, Action::Append), keys.join(" "));
            let script = format!("EVAL {APPEND_UNDECLARED} 1 {} {number}, {all}", keys[0]);
            if self.random(2) < script_odds {
                lines.push(script);
            } else {
                let appends = line_per_key(keys, |key| format!("APPEND {key} {number},"));
                lines.push("MULTI".to_owned());
                lines.extend(if self.random(8) == 0 { vec![script] } else { appends });
                lines.push("EXEC".to_owned());
            }
            writes.push((number, lines.len() - 1));
        }
        let replies = self.pipeline(&lines).await;
        writes.into_iter().for_each(|(number, at)| self.complete_write(number, &replies[at]));
    }

    async fn append_expiring(&self, keys: &[String]) {
        let (number, millis) = (self.begin(keys, Action::AppendExpiring), 1 + self.random(10));
        let appends = line_per_key(keys, |key| format!("APPEND {key} {number},"));
        let lines = [appends, line_per_key(keys, |key| format!("PEXPIRE {key} {millis}"))].concat();
        self.complete_write(number, &self.exec(&lines).await);
    }

    /// Gives keys a new expiry, which must be no earlier than the one that it replaces.
    async fn renew_expiries(&self) {
        let keys = [(); 2].map(|()| format!("renewed-{}", self.random(4)));
        let renew = |key| {
            ["PEXPIRETIME @", "PSETEX @ 1000000000 v", "PEXPIRETIME @"]
                .map(|it| it.replace('@', key))
        };
        let lines: Vec<_> = keys.iter().map(String::as_str).flat_map(renew).collect();
        if let Value::Array(replies) = self.exec(&lines).await
            && let [
                Value::Integer(a),
                Value::Simple(_),
                Value::Integer(new_a),
                Value::Integer(b),
                Value::Simple(_),
                Value::Integer(new_b),
            ] = replies[..]
        {
            assert!(
                new_a == new_b && new_a >= a.max(b),
                "an expiry counts from the wrong time: {replies:?}"
            );
            self.node().report.count("checked: expiries");
        }
    }

    /// Appends as a client without scripts would: `WATCH`, a read, and a transaction that sets the
    /// longer values.
    async fn append_watched(&self, keys: &[String]) {
        let reads = ["WATCH", "MGET"].map(|name| format!("{name} {}", keys.join(" ")));
        let replies = self.pipeline(&reads).await;
        let (Value::Simple(_), Some(lists)) = (&replies[0], parse_lists(&replies[1])) else {
            self.request("UNWATCH").await;
            return;
        };
        assert_eq!(keys.len(), lists.len());
        let number = self.begin(keys, Action::Append);
        let text = |list: &List| {
            list.iter().chain([&number]).map(|it| format!("{it},")).collect::<String>()
        };
        let lines = keys.iter().zip(&lists).map(|(key, list)| format!("SET {key} {}", text(list)));
        self.complete_write(number, &self.exec(&lines.collect::<Vec<_>>()).await);
    }

    /// Reads and appends as `Handle::transaction` does. The reads of a failed attempt are checked too.
    async fn append_in_transaction(&self, keys: &[String]) {
        let patience = [None, Some(Duration::ZERO), Some(Duration::from_secs(1))][self.random(3)];
        let mut attempt = Attempt::new(self, patience);
        // An interactive job returns values before they are durable.
        let read = patience.is_none().then(|| self.begin(keys, Action::Read(Vec::new())));
        let Ok(Some(values)) = attempt.read(keys).await else { return };
        if let Some(read) = read {
            let lists = values.iter().map(|it| parse_list(it)).collect();
            self.node().history.complete_read(read, Action::Read(lists));
        }
        let number = self.begin(keys, Action::Append);
        let reply = match attempt.commit(keys, &values, &format!("{number},")).await {
            Ok(true) => Value::Integer(1),
            Ok(false) => Value::Null,
            Err(error) => Value::Error(Failure::from(error).to_string().into()),
        };
        self.complete_write(number, &reply);
    }

    /// Sends a pipeline of single-key writes and reads.
    async fn single_key_pipeline(&self, keys: &[String]) {
        let (mut numbers, mut lines) = (Vec::new(), Vec::new());
        for _ in 0..=self.random(6) {
            let (key, is_write) = (&keys[self.random(keys.len())..][..1], self.random(2) == 0);
            let number =
                self.begin(key, if is_write { Action::Append } else { Action::Read(Vec::new()) });
            lines.push(if is_write {
                format!("APPEND {} {number},", key[0])
            } else {
                format!("GET {}", key[0])
            });
            numbers.push((number, is_write));
        }
        for ((number, is_write), reply) in numbers.into_iter().zip(self.pipeline(&lines).await) {
            if is_write {
                self.complete_write(number, &reply);
            } else {
                self.complete_read(number, &reply);
            }
        }
    }

    async fn read(&self, keys: &[String]) {
        let (number, all) = (self.begin(keys, Action::Read(Vec::new())), keys.join(" "));
        let reply = match self.random(4) {
            3 => self.request(&format!("EVAL_RO {READ_UNDECLARED} 0 {all}")).await,
            0 => self.request(&format!("MGET {all}")).await,
            1 => self.request(&format!("EVAL_RO {READ_ALL} {} {all}", keys.len())).await,
            _ => self.exec(&line_per_key(keys, |key| format!("GET {key}"))).await,
        };
        self.complete_read(number, &reply);
    }

    /// Reads keys as a thread outside the cores does.
    fn read_shared(&self, keys: &[String]) {
        let node = &mut *self.node();
        let (mut found, mut lists) = (Vec::new(), Vec::new());
        for key in keys {
            let token = token_of(key.as_bytes());
            let core = node.options.layout.core_of(token);
            node.shared_reads[core].watch(token, key.as_bytes());
            let Some(record) = node.shared_reads[core].read(token, key.as_bytes(), node.now.wall)
            else {
                continue;
            };
            assert!(node.cores[core].is_some(), "shared read from a stopped core");
            found.push(key.clone());
            lists.push(parse_list(&record.map(|(value, _)| value).unwrap_or_default()));
        }
        if !found.is_empty() {
            node.report.count("shared reads");
            let number = node.history.begin(self.id, &found, Action::Read(Vec::new()));
            node.history.complete_read(number, Action::Read(lists));
        }
    }

    /// Puts pressure on caches, logs and memory.
    async fn use_ballast(&self) {
        let keys = [(); 3].map(|()| format!("ballast-{}", self.random(16)));
        let value_bytes = self.node().options.value_bytes;
        let value = "v".repeat(1 + self.random(value_bytes));
        let sets = line_per_key(&keys, |key| format!("SET {key} {value}"));
        match self.random(5) {
            0 => drop(self.request(&format!("DEL {}", keys.join(" "))).await),
            1 => drop(self.request(&format!("MGET {}", keys.join(" "))).await),
            2 => drop(self.exec(&sets).await),
            _ => drop(self.pipeline(&sets).await),
        }
    }

    /// Sends single-key commands that take several steps.
    async fn use_collection(&self) {
        let key = format!("set-{}", self.random(6));
        let members = [(); 12].map(|()| format!("{:0500}", self.random(40))).join(" ");
        let change = format!("{} {key} {members}", ["SADD", "SADD", "SREM"][self.random(3)]);
        self.pipeline(&[change, format!("SMEMBERS {key}")]).await;
    }

    /// Changes lists with pages on several cores, and checks that they stay readable.
    async fn use_lists(&self) {
        let [a, b] = [(); 2].map(|()| ["one", "two", "{two}.", "three"][self.random(4)]);
        let push = format!("LPUSH {a} {}", [600, 900, 1_100].map(|len| "x".repeat(len)).join(" "));
        let change = match self.random(6) {
            0 => format!("RENAME {a} {b}"),
            1 => format!("COPY {a} {b} REPLACE"),
            2 => format!("PEXPIRE {a} {}", self.random(5)),
            3 => format!("EVAL return(redis.call('rpoplpush',unpack(ARGV))) 0 {a} {b}"),
            _ => format!("LMOVE {a} {b} RIGHT LEFT"),
        };
        let reads = [a, b].map(|key| format!("LRANGE {key} 0 -1"));
        let lines = [push, format!("LTRIM {a} 0 7"), change, reads[1].clone()];
        let mut replies = vec![self.exec(&lines).await];
        if self.random(2) == 0 {
            replies.push(self.request(&format!("LMPOP 2 {b} {a} RIGHT")).await);
        }
        replies.extend(self.pipeline(&reads).await);
        let damaged = Value::Error(Failure::from(Error::Corrupt).to_string().into());
        for reply in replies {
            let parts = if let Value::Array(parts) = reply { parts } else { vec![reply] };
            assert!(!parts.contains(&damaged), "a collection is damaged");
        }
        self.node().report.count("checked: lists");
    }

    /// Renames one of two keys to the other, then counts how many of them exist.
    async fn rename(&self, pair: usize) {
        let mut keys = ["left", "right"].map(|name| format!("{name}-{pair}"));
        keys.rotate_left(self.random(2));
        let number = self.begin(&keys, Action::Rename);
        self.complete_write(number, &self.request(&format!("RENAME {}", keys.join(" "))).await);
        let number = self.begin(&keys, Action::Read(Vec::new()));
        if let Value::Integer(count) = self.request(&format!("EXISTS {}", keys.join(" "))).await {
            self.node().history.complete_read(number, Action::Count(count));
        }
    }

    /// Scans the write-once keys.
    pub(super) async fn scan_keys(&self) {
        let number = self.begin(&[filler(0)], Action::Read(Vec::new()));
        let Some(keys) = self.scan_tokens([10, 256][self.random(2)]).await else { return };
        let mut counts = vec![0; self.node().options.filler_count];
        keys.iter().for_each(|key| counts[parse_list(&key[FILLER.len()..])[0]] += 1);
        self.node().history.complete_read(number, Action::Scan(counts));
    }

    /// Scans with `KEYS`, `SCAN` or `CLUSTERSCAN`. Returns `None` after an error.
    async fn scan_tokens(&self, budget: usize) -> Option<Vec<Vec<u8>>> {
        let keys_in = |reply: &Value| match reply {
            Value::Array(keys) => keys.iter().map(bulk_bytes).collect::<Vec<_>>(),
            other => panic!("expected an array of keys: {other:?}"),
        };
        let send = async |line: &str| {
            Some(self.request(line).await).filter(|reply| !matches!(reply, Value::Error(_)))
        };
        let name = match self.random(4) {
            0 => return Some(keys_in(&send(&format!("KEYS {FILLER}*")).await?)),
            1 => "CLUSTERSCAN",
            _ => "SCAN",
        };
        let (mut all, mut cursor) = (Vec::new(), "0".to_owned());
        loop {
            let line = format!("{name} {cursor} MATCH {FILLER}* COUNT {budget}");
            let reply = send(&line).await?;
            let Value::Array(parts) = reply else { panic!("expected an array from {name}") };
            cursor = String::from_utf8(bulk_bytes(&parts[0])).expect("a cursor is text");
            all.extend(keys_in(&parts[1]));
            if cursor == "0" {
                return Some(all);
            }
        }
    }

    fn on_all_shards<T>(&self, work: fn(&mut Shard) -> T) -> Vec<T> {
        let node = &mut *self.node();
        node.cores.iter_mut().flatten().flat_map(|core| core.shards.iter_mut()).map(work).collect()
    }

    /// Takes a snapshot with the same steps as a real node, and restores it.
    async fn snapshot(&self, keys: &[String]) {
        if std::mem::replace(&mut self.node().is_in_snapshot, true) {
            return;
        }
        let number = self.begin(keys, Action::Read(Vec::new()));
        let latest = self.on_all_shards(Shard::pin_files).into_iter().max().unwrap_or_default();
        let cut = Timestamp::last_of(self.node().now.wall.max(latest.wall()));
        let limit = self.node().iteration_count + 200;
        self.wait_for(|node| {
            (node.now.wall > cut.wall() || node.iteration_count > limit).then_some(())
        })
        .await;
        self.node().cores.iter_mut().flatten().for_each(|core| core.advance_clocks(cut));
        self.node().history.complete(number, Outcome::Acknowledged);
        if let Some(mut records) = self.restore(cut).await {
            let lists = keys
                .iter()
                .map(|key| parse_list(&records.remove(key.as_bytes()).unwrap_or_default()));
            self.node().history.operations[number].action = Action::Restore(lists.collect());
        }
        self.on_all_shards(Shard::unpin_files);
        self.node().is_in_snapshot = false;
    }

    async fn restore(&self, cut: Timestamp) -> Option<BTreeMap<Vec<u8>, Vec<u8>>> {
        let (layout, mut copies) = (self.node().options.layout, Vec::new());
        for core in 0..layout.core_count {
            let (job, job_result) = job::retryable(roll_logs());
            let files = self.call(core, job, job_result).await.ok()?.files?;
            for (index, names) in layout.shards_of(core).zip(files) {
                let shard = store::Shard { index, count: layout.shard_count, has_local_key: false };
                let disk = copy_files(&self.node().disks[usize::from(index)], &names);
                copies.push(store::shard_copy(shard, disk));
            }
        }
        let mut records = BTreeMap::new();
        // Restore each shard separately, because the shards are not replicas of each other.
        let cuts = cuts_of_copies(&copies, cut).expect("a snapshot can be read");
        for (shard, shard_cut) in copies.chunks(1).zip(cuts) {
            let restored = read_copies(shard, RestoreWindow::up_to(shard_cut), &mut |mutation| {
                if mutation.expires_at.is_none_or(|at| at > cut.wall()) {
                    records
                        .insert(mutation.key.to_vec(), mutation.value.unwrap_or_default().to_vec());
                }
            });
            let restored = restored.expect("a snapshot can be read");
            assert_eq!((restored.damaged_count, restored.missing_count), (0, 0));
        }
        Some(records)
    }
}
