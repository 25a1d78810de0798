//! Tests of transactions that run as [lists](crate::transaction::lists).

use std::time::Duration;

use gridkv_cluster::Now;

use super::tasks::probe_count;
use super::{NOW, Pair};

const RUNS_AS_LISTS: &str = "a transaction runs as lists";
const WRONG_TYPE: &str = "-WRONGTYPE Operation against a key holding the wrong kind of value";

/// Sets the time of both cores to `millis` after the start.
fn set_time(pair: &mut Pair, millis: u64) -> Now {
    let now =
        Now::new(NOW.at + Duration::from_millis(millis), NOW.wall + Duration::from_millis(millis));
    pair.cores.iter_mut().for_each(|core| core.shards.set_now(now.wall));
    now
}

/// Returns the reply to a transaction that visits one core `millis` before the other. `meanwhile` runs in between.
fn reply_across(millis: u64, setup: &[&str], meanwhile: &[&str], lines: &[&str]) -> String {
    let mut pair = Pair::new(None);
    pair.send_all(setup);
    pair.run_until_idle();
    pair.exec(lines);
    let now = set_time(&mut pair, millis);
    meanwhile.iter().for_each(|line| pair.run_on_second(line));
    finish(pair, now)
}

/// Returns the reply to a transaction whose postponed list runs after its core has worked for a second.
fn reply_with_postponed_list(setup: &[&str], lines: &[&str]) -> String {
    let mut pair = Pair::new(None);
    pair.send_all(setup);
    pair.run_until_idle();
    pair.exec(lines);
    pair.cores[0].run_iteration(NOW);
    assert_eq!(pair.deliver_mail(0), 1);
    let now = set_time(&mut pair, 1_000);
    for _ in 0..100 {
        pair.cores[0].run_iteration(now);
    }
    finish(pair, now)
}

/// Runs both cores at `now`, and returns the last reply.
fn finish(mut pair: Pair, now: Now) -> String {
    for id in (0..100).map(|it| it % 2) {
        pair.deliver_mail(1 - id);
        pair.cores[id].run_iteration(now);
    }
    pair.replies.pop().unwrap()
}

#[test]
fn replies_are_in_the_order_of_the_commands() {
    let mut pair = Pair::new(None);
    let lines = ["MSET a 1 b 2", "INCR a", "LPUSH b x", "MGET b a {a}x", "EXISTS a b a", "DEL b a"];
    pair.exec(&lines);
    pair.run_until_idle();
    assert_eq!(pair.replies, [format!("*6 +OK :2 {WRONG_TYPE} *3 $1 2 $1 2 $-1 :3 :2")]);
    assert_eq!(probe_count(RUNS_AS_LISTS), 1);
}

#[test]
fn merged_transactions_share_their_messages() {
    let mut pair = Pair::new(None);
    pair.exec_merged(&[&["INCR a", "INCR b"], &[], &["INCR b"], &["GET b", "INCR a"]]);
    assert_eq!(pair.run_until_idle(), 2);
    assert_eq!(pair.replies, ["*2 :1 :1", "*0", "*1 :2", "*2 $1 2 :2"]);
    assert_eq!(probe_count(RUNS_AS_LISTS), 1);
}

#[test]
fn pop_uses_only_its_first_element() {
    for (line, expected) in [
        ("BLPOP {a}none b a 0", "*2 $1 b $1 1 :2 :1"),
        ("BRPOP {b}none a b 0", "*2 $1 a $1 2 :1 :2"),
        ("LMPOP 3 {a}none a b LEFT COUNT 2", "*2 $1 a *2 $1 1 $1 2 :0 :2"),
        ("BLPOP {a}none {b}none 0", "*-1 :2 :2"),
        ("BLPOP a {b}string 0", "*2 $1 a $1 1 :1 :2"),
        ("BLPOP {b}string a 0", &format!("{WRONG_TYPE} :2 :2")),
        ("BLPOP a b -1", "-ERR timeout is negative :2 :2"),
    ] {
        let (mut pair, count) = (Pair::new(None), probe_count("a pop runs as lists"));
        pair.send_all(&["RPUSH a 1 2", "RPUSH b 1 2", "SET {b}string 1"]);
        pair.run_until_idle();
        pair.exec(&[line]);
        pair.run_until_idle();
        pair.send_all(&["LLEN a", "LLEN b"]);
        pair.run_until_idle();
        assert_eq!(pair.replies[3..].join(" "), format!("*1 {expected}"));
        assert_eq!(probe_count("a pop runs as lists"), count + 1, "{line}");
    }
}

#[test]
fn command_that_combines_shards_runs_as_a_task() {
    let mut pair = Pair::new(None);
    pair.exec_merged(&[&["INCR a", "INCR b"], &["RENAME a c", "GET c"]]);
    pair.run_until_idle();
    assert_eq!(pair.replies, ["*2 :1 :1", "*2 +OK $1 1"]);
    assert_eq!(probe_count(RUNS_AS_LISTS), 0);
}

#[test]
fn keys_that_expire_together_are_seen_together() {
    let setup = ["SET a 1 PX 2", "SET b 1 PX 2"];
    assert_eq!(reply_across(3, &setup, &["GETDEL a"], &["GET a", "GET b"]), "*2 $-1 $-1");
    assert_eq!(reply_across(3, &setup, &["GETDEL a"], &["MGET a b"]), "*1 *2 $-1 $-1");
    let setup = ["SET a 1", "HSET b f 1", "HPEXPIRE b 2 FIELDS 1 f"];
    assert_eq!(reply_across(3, &setup, &["SET a 2"], &["GET a", "HGET b f"]), "*2 $1 2 $-1");
}

#[test]
fn postponed_list_has_the_time_of_the_others() {
    let lines = ["PEXPIRE a 100", "PEXPIRE b 100", "PEXPIRETIME a", "PEXPIRETIME b"];
    let reply = reply_with_postponed_list(&["SET a 1", "SET b 1"], &lines);
    assert_eq!(reply, "*4 :1 :1 :1700000000100 :1700000000100");
    let setup = ["SET a 1 PX 2", "SET b 1 PX 2"];
    assert_eq!(reply_with_postponed_list(&setup, &["PTTL a", "PTTL b"]), "*2 :-2 :-2");
}

#[test]
fn key_never_gains_time_to_live() {
    assert_eq!(reply_across(3, &[], &["SET a 1 PX 100"], &["PTTL a", "GET b"]), "*2 :100 $-1");
}

#[test]
fn expiry_starts_after_a_long_wait() {
    let reply = reply_across(700, &[], &[], &["SET b 1 PX 300", "INCR a", "PEXPIRETIME b"]);
    assert_eq!(reply, "*3 +OK :1 :1700000001000");
    assert_eq!(probe_count(RUNS_AS_LISTS), 1);
}

#[test]
fn lists_without_the_clock_run_once() {
    let lines = ["MSET a 1 b 2", "INCR b", "HSET {b}h f 1", "ZADD {b}z 1 m", "MGET b a"];
    assert_eq!(reply_across(700, &[], &[], &lines), "*5 +OK :3 :1 :1 *2 $1 3 $1 1");
    assert_eq!((probe_count(RUNS_AS_LISTS), probe_count("a list is postponed")), (1, 0));
}
