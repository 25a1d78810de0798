//! Tests that `COMMAND` describes each command as Valkey does.

use std::collections::{BTreeMap, BTreeSet};

use gridkv_core::commands::unsupported;
use gridkv_core::resp::Value;
use gridkv_tests::client::{Client, flatten, items, text};
use gridkv_tests::node::Node;
use gridkv_tests::redis::Redis;

/// The commands that only GridKV has, or that it takes from Redis 8 or Sentinel, with their
/// subcommands. Valkey does not list the subcommands of `DEBUG`.
const NOT_IN_VALKEY: [&str; 8] =
    ["debug", "delex", "digest", "gridkv", "increx", "sentinel", "xackdel", "xdelex"];

fn names(list: &Value) -> BTreeSet<String> {
    items(list).iter().map(text).collect()
}

/// Collects the properties of commands and their subcommands. Flags and categories are sets.
fn describe(infos: &Value, found: &mut BTreeMap<String, String>) {
    for info in items(infos).iter().map(items) {
        let [name, arity, flags, first, last, step, categories, tips, key_specs, inner] = info
        else {
            panic!("{info:?}")
        };
        let fields = items(key_specs).iter().flat_map(|spec| items(spec).chunks(2));
        let fields = fields.filter(|field| text(&field[0]) != "notes").flatten();
        let ordered = [arity, first, last, step, tips].into_iter().chain(fields);
        let ordered: Vec<_> = ordered.map(flatten).collect();
        found.insert(text(name), format!("{:?} {:?} {ordered:?}", names(flags), names(categories)));
        describe(inner, found);
    }
}

fn described_commands(client: &mut Client) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    describe(&client.cmd("COMMAND"), &mut found);
    found
}

#[test]
#[ignore = "needs Valkey"]
fn command_metadata_equals_that_of_valkey() {
    let (node, valkey) = (Node::on_one_core(), Redis::valkey());
    let theirs = described_commands(&mut Client::connect(valkey.address));
    let mut diffs = Vec::new();
    for (name, ours) in described_commands(&mut node.connect()) {
        match theirs.get(&name) {
            Some(theirs) if *theirs == ours => {}
            None if NOT_IN_VALKEY.iter().any(|it| name.split('|').next() == Some(it)) => {}
            theirs => diffs.push(format!("{name}\n    ours {ours}\n  theirs {theirs:?}")),
        }
    }
    assert!(diffs.is_empty(), "{}", diffs.join("\n"));
}

#[test]
#[ignore = "needs Valkey"]
fn command_filters_select_as_in_valkey() {
    let (node, valkey) = (Node::on_one_core(), Redis::valkey());
    let mut clients = [node.connect(), Client::connect(valkey.address)];
    let mut ask = |line: &str| clients.each_mut().map(|client| names(&client.cmd(line)));
    let ([ours, theirs], [categories, known]) = (ask("COMMAND LIST"), ask("ACL CAT"));
    assert!(categories.is_subset(&known), "{categories:?}");
    let shared = &ours & &theirs;
    assert!(shared.contains("client|setname") && shared.contains("client|help"));
    let by_category = categories
        .iter()
        .flat_map(|it| [format!("COMMAND LIST FILTERBY ACLCAT {it}"), format!("ACL CAT {it}")]);
    let others = ["PATTERN CONFIG*", "PATTERN *|get*", "MODULE x", "ACLCAT nosuch"];
    for line in by_category.chain(others.map(|it| format!("COMMAND LIST FILTERBY {it}"))) {
        let [ours, theirs] = ask(&line);
        assert_eq!(&ours & &shared, &theirs & &shared, "{line}");
    }
}

#[test]
#[ignore = "needs Valkey"]
fn keys_of_requests_equal_those_of_valkey() {
    let (node, valkey) = (Node::on_one_core(), Redis::valkey());
    let mut clients = [node.connect(), Client::connect(valkey.address)];
    let shared = described_commands(&mut clients[1]);
    let table = include_str!("../../fixtures/tables/acl.txt").lines();
    let requests = table.filter(|line| !line.starts_with('#')).map(|line| &line[5..]);
    let requests = requests.map(|line| line.split(" | ").next().unwrap());
    let name = |request: &str| request.split(' ').next().unwrap().to_lowercase();
    let is_shared = |it: &&str| shared.contains_key(&name(it)) && name(it) != "debug";
    let mut diffs = Vec::new();
    for request in requests.filter(is_shared).chain(["EVAL x 0", "ZUNION 0 x", "ECHO", "GET"]) {
        for subcommand in ["GETKEYS", "GETKEYSANDFLAGS"] {
            let line = format!("COMMAND {subcommand} {request}");
            let [ours, theirs] = clients.each_mut().map(|client| client.cmd_text(&line));
            diffs.extend((ours != theirs).then(|| format!("{line}: {ours} instead of {theirs}")));
        }
    }
    assert!(diffs.is_empty(), "{}", diffs.join("\n"));
}

#[test]
#[ignore = "needs Valkey and Redis 8"]
fn each_command_is_supported_or_listed() {
    let (node, servers) = (Node::on_one_core(), [Redis::valkey(), Redis::start("redis-server-8")]);
    let ours = names(&node.connect().cmd("COMMAND LIST"));
    let theirs =
        servers.iter().flat_map(|it| names(&Client::connect(it.address).cmd("COMMAND LIST")));
    let listed = unsupported::by_feature().into_iter().flat_map(|(_, names)| names);
    let listed: BTreeSet<_> = listed.filter(|name| !name.ends_with(".*")).collect();
    let is_covered = |name: &str| name.split_once('|').is_some_and(|it| listed.contains(it.0));
    let missing = theirs.map(|name| name.to_lowercase());
    let missing: BTreeSet<_> = missing.filter(|it| !ours.contains(it) && !is_covered(it)).collect();
    assert_eq!(missing, listed);
}

/// A user with one category may send exactly the commands that are reported to be in it.
#[test]
fn reported_categories_are_those_enforced() {
    let node = Node::on_one_core();
    let mut client = node.connect();
    let listed = names(&client.cmd("COMMAND LIST"));
    assert!(listed.iter().eq(described_commands(&mut client).keys()));
    for (category, request, name) in [
        ("dangerous", "ROLE", "role"),
        ("connection", "CLIENT HELP", "client|help"),
        ("blocking", "WAIT 0 0", "wait"),
        ("slow", "SET k v", "set"),
    ] {
        assert!(names(&client.cmd(&format!("ACL CAT {category}"))).contains(name));
        for (rules, is_allowed) in [("-@all +", true), ("+@all -", false)] {
            client.cmd_ok(&format!("ACL SETUSER it reset ~* {rules}@{category}"));
            let reply = client.cmd_text(&format!("ACL DRYRUN it {request}"));
            assert_eq!(!reply.contains("permissions"), is_allowed, "{rules}@{category}: {reply}");
        }
    }
    // Users that an earlier version has stored may have these.
    client.cmd_ok("ACL SETUSER it reset +@server -@cluster");
}
