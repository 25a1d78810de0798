//! Helpers shared by the cluster tests.

use std::path::Path;

use gridkv_core::resp::Value;
use gridkv_tests::client::{Client, ok, text};
use gridkv_tests::cluster::{Cluster, Member};
use gridkv_tests::program::{Finished, command, run};

/// Runs a `gridkv` subcommand against a member's admin port.
pub(crate) fn run_admin(cluster: &mut Cluster, member: usize, args: &[&str]) -> Finished {
    let admin = cluster.members[member].program().admin.to_string();
    run(command(&[args, &["--admin", &admin]].concat()))
}

/// Removes an option and its value from a member's command line.
pub(crate) fn unset(member: &mut Member, option: &str) {
    while let Some(index) = member.arguments.iter().position(|it| it == option) {
        member.arguments.drain(index..index + 2);
    }
}

/// Sets `key:0` to `key:{count - 1}`, one request at a time.
pub(crate) fn set_keys(client: &mut Client, count: usize, value: &str) {
    for number in 0..count {
        assert_eq!(client.cmd(&format!("SET key:{number} {value}")), ok());
    }
}

/// Runs `SCAN` to completion and returns the keys.
pub(crate) fn scan(client: &mut Client, options: &str) -> Vec<String> {
    let (mut cursor, mut keys) = ("0".to_owned(), Vec::new());
    loop {
        let reply = client.cmd(&format!("SCAN {cursor} {options}"));
        let [next, found] = items(&reply) else { panic!("expected a cursor and keys: {reply:?}") };
        keys.extend(items(found).iter().map(text));
        cursor = text(next);
        if cursor == "0" {
            return keys;
        }
    }
}

pub(crate) fn items(value: &Value) -> &[Value] {
    let Value::Array(items) = value else { panic!("expected an array: {value:?}") };
    items
}

pub(crate) fn utf8(path: &Path) -> &str {
    path.to_str().expect("the path is UTF-8")
}
