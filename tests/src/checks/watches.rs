//! Checks of what breaks a watch. `watcher` and `other` may be clients of different nodes.

use gridkv_core::resp::Value;

use super::check_replies;
use crate::client::{Client, numbered_keys};

/// Watches `key`, runs `meanwhile`, and returns true if a transaction then commits.
fn commits_after(watcher: &mut Client, key: &str, meanwhile: impl FnOnce()) -> bool {
    watcher.call_ok(&["WATCH", key]);
    meanwhile();
    watcher.exec(&[&["EXISTS", key]]).is_some()
}

/// Checks that the watch of an absent key is broken if and only if the key has had a value since.
pub fn check_absent_keys(watcher: &mut Client, other: &mut Client) {
    let script = "redis.call('SET', KEYS[1], 1) redis.call('DEL', KEYS[1])";
    for key in ["a", "b", "c", "{tag}d", "{tag}e"] {
        let mut visit = |way| match way {
            0 => check_replies(other, &format!("SET {key} 1; DEL {key} => 1")),
            1 => check_replies(other, &format!("RPUSH {key} x => 1; LPOP {key} => x")),
            2 => assert!(other.exec(&[&["SET", key, "1"], &["DEL", key]]).is_some()),
            3 => assert_eq!(other.call(&["EVAL", script, "1", key]), Value::Null),
            _ => {
                other.call_ok(&["SET", key, "1", "PX", "1"]);
                crate::wait_for("the key expires", || other.call(&["GET", key]) == Value::Null);
            }
        };
        for way in 0..5 {
            assert!(!commits_after(watcher, key, || visit(way)), "{key} has come and gone ({way})");
            assert!(commits_after(watcher, key, || {}), "{key} was gone before WATCH ({way})");
        }
    }
}

/// Checks that the deletions of other keys break no watch, even if they are in the same slot.
pub fn check_unrelated_deletions(watcher: &mut Client, other: &mut Client) {
    for round in 0..20 {
        let churn = |key| [format!("SET {{tag}}{key} 1"), format!("DEL {{tag}}{key}")];
        let meanwhile = || drop(other.pipeline(numbered_keys(50).into_iter().flat_map(churn)));
        assert!(commits_after(watcher, &format!("{{tag}}{round}"), meanwhile));
    }
}

/// Checks that consumer groups break no watch of their stream, and hide no change of it.
pub fn check_consumer_groups(watcher: &mut Client, other: &mut Client) {
    check_replies(other, "XGROUP CREATE s g 0 MKSTREAM");
    let read = ["XREADGROUP", "GROUP", "g", "c", "COUNT", "1", "STREAMS", "s", ">"];
    let value = "v".repeat(500);
    let add = ["XADD", "s", "*", "f", &value];
    for round in 0..12 {
        (0..3).for_each(|_| drop(other.call(&add)));
        let consume = |other: &mut Client| assert_ne!(other.call(&read), Value::Null);
        assert!(commits_after(watcher, "s", || (0..2).for_each(|_| consume(other))));
        watcher.cmd_ok("WATCH s");
        match round % 4 {
            0 => assert!(other.exec(&[&add, &read]).is_some()),
            1 => assert!(other.exec(&[&read, &add]).is_some()),
            2 => check_replies(other, "EXPIRE s 9000 => 1; PERSIST s => 1"),
            _ => check_replies(other, "RENAME s {s}moved; RENAME {s}moved s"),
        }
        consume(other);
        assert_eq!(watcher.exec(&[]), None, "round {round}");
    }
}
