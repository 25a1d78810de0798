//! Tests that permissions are enforced on every path that a request can take. The table of requests
//! covers all commands.

use std::assert_matches;
use std::collections::BTreeSet;

use gridkv_core::resp::Value;
use gridkv_tests::client::{Client, items, ok, simple, text};
use gridkv_tests::node::Node;
use gridkv_tests::redis::Redis;

const TABLE: &str = include_str!("../../fixtures/tables/acl.txt");

/// The users of the table, with their rules.
const USERS: [(char, &str); 3] =
    [('r', "%R~k* &* +@all"), ('w', "%W~k* &* +@all"), ('d', "~k* &* +@all -@dangerous")];

/// Commands that any client may send, regardless of its permissions.
const ALWAYS_ALLOWED: [&str; 4] = ["AUTH", "HELLO", "QUIT", "RESET"];

/// A line of the table.
struct Case {
    is_gridkv_only: bool,
    /// The letters of the users that may send the request.
    allowed: &'static str,
    request: &'static str,
    /// The ACL categories of the command in Redis.
    categories: BTreeSet<String>,
}

impl Case {
    fn all() -> Vec<Self> {
        let lines = TABLE.lines().filter(|line| !line.starts_with('#'));
        let parse = |line: &'static str| {
            let (request, categories) =
                line[5..].split_once(" | ").unwrap_or_else(|| (&line[5..], ""));
            let categories = categories.split_whitespace().map(str::to_owned).collect();
            let is_gridkv_only = line.starts_with('+');
            Self { is_gridkv_only, allowed: &line[1..4], request, categories }
        };
        lines.map(parse).collect()
    }

    fn args(&self) -> Vec<&'static str> {
        self.request.split(' ').collect()
    }

    /// Returns the name of the command as used in ACL rules, such as `config|set`.
    fn command(&self, containers: &BTreeSet<String>) -> String {
        let args = self.args();
        let name = args[0].to_lowercase();
        if containers.contains(&name) && args.len() > 1 {
            return format!("{name}|{}", args[1].to_lowercase());
        }
        name
    }
}

/// Returns the names of the commands without subcommands, and of those with them.
fn list_commands(client: &mut Client) -> (BTreeSet<String>, BTreeSet<String>) {
    let (mut all, mut containers) = (BTreeSet::new(), BTreeSet::new());
    for info in items(&client.cmd("COMMAND")).iter().map(items) {
        let inner = items(&info[9]);
        if inner.is_empty() { &mut all } else { &mut containers }.insert(text(&info[0]));
        all.extend(inner.iter().map(|subcommand| text(&items(subcommand)[0])));
    }
    (all, containers)
}

fn set_user(client: &mut Client, name: &str, rules: &str) {
    client.cmd_ok(&format!("ACL SETUSER {name} reset on nopass {rules}"));
}

fn is_denied(reply: &Value) -> bool {
    // As in Valkey, a rejected `EXEC` also reports that it has ended the transaction.
    let prefixes = [&b"NOPERM "[..], b"EXECABORT Transaction discarded because of: NOPERM "];
    matches!(reply, Value::Error(text) if prefixes.iter().any(|it| text.starts_with(it)))
}

/// Returns the letters of the users that may send a request, and the ACL categories of its command.
fn query_permissions(
    client: &mut Client,
    line: &Case,
    command: &str,
) -> (String, BTreeSet<String>) {
    let letter = |(user, _): &(char, &str)| {
        let reply = client.cmd(&format!("ACL DRYRUN {user} {}", line.request));
        let denied = matches!(&reply, Value::Bulk(text) if text.starts_with(b"User "))
            || text(&reply).contains("permissions");
        assert!(denied || reply == ok(), "{}: {reply:?}", line.request);
        if denied { '.' } else { *user }
    };
    let letters = USERS.iter().map(letter).collect();
    let infos = client.cmd(&format!("COMMAND INFO {command}"));
    let info = items(&items(&infos)[0]);
    let categories = items(&info[6]);
    (letters, categories.iter().map(text).collect())
}

#[test]
fn command_permissions_match_the_table() {
    let node = Node::on_two_cores();
    let mut client = node.connect();
    let (all, containers) = list_commands(&mut client);
    let covered = Case::all().iter().map(|line| line.command(&containers)).collect();
    assert_eq!(all, covered, "the table has a line for each command");
    USERS.iter().for_each(|(user, rules)| set_user(&mut client, &user.to_string(), rules));
    for line in Case::all() {
        let command = line.command(&containers);
        let (letters, categories) = query_permissions(&mut client, &line, &command);
        assert_eq!(letters, line.allowed, "{}", line.request);
        if line.is_gridkv_only {
            continue;
        }
        assert_eq!(categories, line.categories, "{command}");
    }
}

/// Older versions have other categories.
#[test]
#[ignore = "needs Redis 8"]
fn table_of_permissions_matches_redis() {
    let node = Node::on_one_core();
    let (_, containers) = list_commands(&mut node.connect());
    let redis = Redis::start("redis-server-8");
    let mut client = Client::connect(redis.address);
    USERS.iter().for_each(|(user, rules)| set_user(&mut client, &user.to_string(), rules));
    for line in Case::all().iter().filter(|line| !line.is_gridkv_only) {
        let command = line.command(&containers);
        let in_redis = query_permissions(&mut client, line, &command);
        assert_eq!(
            in_redis,
            (line.allowed.to_owned(), line.categories.clone()),
            "{}",
            line.request
        );
    }
}

/// Queues a request in a transaction, revokes permissions, and executes the transaction. Returns
/// `None` if the request cannot be queued.
fn run_queued(
    admin: &mut Client,
    client: &mut Client,
    args: &[&str],
    rules: &str,
) -> Option<Value> {
    set_user(admin, "it", "~* +@all");
    client.cmd_ok("MULTI");
    if client.call(args) != simple("QUEUED") {
        let _ = client.cmd("DISCARD");
        return None;
    }
    set_user(admin, "it", rules);
    let Value::Array(mut replies) = client.cmd("EXEC") else { panic!("{args:?}: an array") };
    Some(replies.remove(0))
}

/// Sends a request from a script and returns the reply.
fn run_scripted(client: &mut Client, args: &[&str], by_digest: bool) -> Value {
    let script = "return redis.call(unpack(ARGV))";
    let digest = text(&client.call(&["SCRIPT", "LOAD", script]));
    let prefix = if by_digest { ["EVALSHA", &digest] } else { ["EVAL", script] };
    client.call(&[&prefix[..], &["4", "k", "k1", "k2", "k3"], args].concat())
}

#[test]
#[ignore = "slow"]
fn revoked_command_is_refused_on_every_path() {
    let node = Node::on_two_cores();
    let (mut admin, mut client) = (node.connect(), node.connect());
    let (_, containers) = list_commands(&mut admin);
    set_user(&mut admin, "it", "~* +@all");
    client.cmd_ok("AUTH it x");
    let (mut queued_count, mut scripted_count) = (0, 0);
    for line in Case::all() {
        let (args, command) = (line.args(), line.command(&containers));
        if ALWAYS_ALLOWED.contains(&args[0]) {
            continue;
        }
        let rules = format!("~* +@all -{command}");
        // These commands are needed to run the transaction, so they cannot be revoked here.
        if !["acl", "multi", "exec", "discard"].contains(&command.as_str())
            && let Some(reply) = run_queued(&mut admin, &mut client, &args, &rules)
        {
            assert!(is_denied(&reply), "queued {}: {reply:?}", line.request);
            queued_count += 1;
        }
        set_user(&mut admin, "it", &rules);
        let reply = client.call(&args);
        assert!(is_denied(&reply), "{}: {reply:?}", line.request);
        if command != "gridkv" && command != "gridkv|with" {
            let reply = client.call(&[&["GRIDKV", "WITH", "one"], &args[..]].concat());
            let is_refused = matches!(&reply, Value::Error(_));
            assert!(is_refused, "at a level {}: {reply:?}", line.request);
        }
        if ["script", "script|load", "eval", "evalsha"].contains(&command.as_str()) {
            continue;
        }
        for by_digest in [false, true] {
            let Value::Error(error) = run_scripted(&mut client, &args, by_digest) else {
                panic!("{} ran in a script", line.request)
            };
            let error = String::from_utf8(error).unwrap();
            let is_unavailable = error.starts_with("ERR This command is not allowed from script");
            let denied = error.starts_with("ERR ACL failure in script: User it has no permissions");
            assert!(denied || is_unavailable, "scripted {}: {error}", line.request);
            scripted_count += usize::from(denied);
        }
    }
    assert!(queued_count > 100 && scripted_count > 100, "{queued_count}, {scripted_count}");
}

#[test]
#[ignore = "slow"]
fn key_permissions_are_enforced_on_every_path() {
    let node = Node::on_two_cores();
    let (mut admin, mut client) = (node.connect(), node.connect());
    set_user(&mut admin, "it", "~* +@all");
    client.cmd_ok("AUTH it x");
    let lines = Case::all().into_iter().filter(|line| line.allowed[..2] != *"rw");
    for line in lines.filter(|line| line.request.contains(" k")) {
        let args = line.args();
        for (user, rules) in &USERS[..2] {
            let is_allowed = line.allowed.contains(*user);
            let queued = run_queued(&mut admin, &mut client, &args, rules);
            set_user(&mut admin, "it", rules);
            let mut replies = vec![client.call(&args)];
            replies.push(client.call(&[&["GRIDKV", "WITH", "one"], &args[..]].concat()));
            replies.extend(queued);
            for reply in replies {
                let is_unknown =
                    matches!(&reply, Value::Error(text) if text.starts_with(b"NOSCRIPT"));
                let is_as_expected = is_denied(&reply) != is_allowed || is_unknown;
                assert!(is_as_expected, "{user} {}: {reply:?}", line.request);
            }
        }
    }
    // A script may access its keys in any way, so its user needs all permissions on them.
    set_user(&mut admin, "it", "%R~k* +@all");
    assert!(is_denied(&run_scripted(&mut client, &["GET", "k"], false)));
    assert!(is_denied(&run_scripted(&mut client, &["GET", "k"], true)));
    let read = client.call(&["EVAL_RO", "return redis.call('EXISTS', KEYS[1])", "1", "k"]);
    assert_matches!(read, Value::Integer(_));
}

#[test]
fn read_only_scripts_write_nothing() {
    let node = Node::on_two_cores();
    let mut client = node.connect();
    let script = "return redis.call('SET', KEYS[1], 'w')";
    let digest = text(&client.call(&["SCRIPT", "LOAD", script]));
    let expected = "ERR Write commands are not allowed from read-only scripts";
    for args in [["EVAL_RO", script], ["EVALSHA_RO", &digest]] {
        let reply = client.call(&[&args[..], &["1", "k"]].concat());
        assert_matches!(&reply, Value::Error(error) if error.starts_with(expected.as_bytes()));
    }
    assert_eq!(client.cmd("EXISTS k"), Value::Integer(0));
    client.call_ok(&["EVALSHA", &digest, "1", "k"]);
}

#[test]
fn client_kill_selects_by_user() {
    let node = Node::on_two_cores();
    let (mut admin, mut plain, mut alice) = (node.connect(), node.connect(), node.connect());
    admin.cmd("ACL SETUSER alice on nopass +@all");
    alice.cmd("AUTH alice any");
    plain.cmd("PING");
    assert_eq!(admin.cmd_text("CLIENT KILL USER default"), "1");
    assert_eq!(alice.cmd_text("PING"), "PONG");
    assert_eq!(admin.cmd_text("CLIENT KILL USER alice"), "1");
}
