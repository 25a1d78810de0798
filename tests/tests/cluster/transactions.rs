//! Transactions and scripts on replicated keys. A transaction modifies a single key atomically, but
//! multiple keys in separate steps, and its replies never claim otherwise.

use gridkv_core::resp::Value;
use gridkv_tests::client::{Client, bulk, error_text, items, ok, simple, text};
use gridkv_tests::cluster::{Cluster, Spec};

const COUNT: i64 = 60;

/// The numbers of successful operations and of operations with an unknown outcome.
#[derive(Clone, Copy, Default)]
struct Tally {
    applied: i64,
    unknown: i64,
}

impl Tally {
    /// Repeats an operation and tallies the outcomes. `send` returns `None` if the operation had no
    /// effect. Every reply other than an error must satisfy `is_done`.
    fn collect(mut send: impl FnMut() -> Option<Value>, is_done: impl Fn(&Value) -> bool) -> Self {
        let mut tally = Self::default();
        for attempt in 0..100 * COUNT {
            // Races are not fair, so a client that has lost all of them keeps trying.
            if attempt >= COUNT && tally.applied > 0 {
                break;
            }
            let Some(reply) = send() else { continue };
            match reply {
                Value::Error(error) => tally.unknown += i64::from(is_unknown(&error)),
                reply => {
                    assert!(is_done(&reply), "{reply:?}");
                    tally.applied += 1;
                }
            }
        }
        tally
    }
}

/// Runs the same work concurrently on two clients per node.
fn run_concurrently(cluster: &mut Cluster, work: impl Fn(&mut Client) -> Tally + Sync) -> Tally {
    let clients: Vec<Client> = (0..6).map(|number| cluster.members[number % 3].connect()).collect();
    std::thread::scope(|scope| {
        let work = &work;
        let threads: Vec<_> =
            clients.into_iter().map(|mut client| scope.spawn(move || work(&mut client))).collect();
        threads.into_iter().fold(Tally::default(), |sum, thread| {
            let tally = thread.join().expect("the thread succeeds");
            assert!(tally.applied > 0, "every client makes progress");
            Tally { applied: sum.applied + tally.applied, unknown: sum.unknown + tally.unknown }
        })
    })
}

/// Checks on every node that `key` reflects all successful changes, plus at most those with an
/// unknown outcome.
fn check(cluster: &mut Cluster, key: &str, step: i64, tally: Tally) {
    assert!(tally.applied > 0);
    for member in &mut cluster.members {
        let found = text(&member.connect_at("linearizable").cmd(&format!("GET {key}")));
        let found: i64 = found.parse().expect("a number");
        assert_eq!(found % step, 0, "{key}: a partial transaction");
        let expected = tally.applied..=tally.applied + tally.unknown;
        assert!(expected.contains(&(found / step)), "{key}: {found}, {expected:?}");
    }
}

/// Returns `true` if an error means that the operation may have been applied. All other errors mean
/// that it was not.
fn is_unknown(error: &[u8]) -> bool {
    let text = String::from_utf8_lossy(error);
    assert!(text.contains("UNKNOWN") || text.contains("NOQUORUM"), "{text}");
    text.contains("UNKNOWN")
}

/// Transactions and scripts on a single key are atomic, whichever node runs them.
#[test]
fn single_key_transactions_are_atomic_across_nodes() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    let tally = run_concurrently(&mut cluster, |client| {
        let transaction: [&[&str]; 3] = [&["INCR", "n"], &["INCRBY", "n", "2"], &["GET", "n"]];
        let is_atomic = |reply: &Value| {
            let Value::Array(replies) = reply else { return false };
            let [Value::Integer(first), Value::Integer(second), last] = &replies[..] else {
                return false;
            };
            first + 2 == *second && *last == bulk(second.to_string())
        };
        Tally::collect(|| Some(client.try_exec(&transaction)), is_atomic)
    });
    check(&mut cluster, "n", 3, tally);

    let script = "redis.call('INCR', KEYS[1]) return redis.call('INCRBY', KEYS[1], ARGV[1])";
    let tally = run_concurrently(&mut cluster, |client| {
        let send = || Some(client.call(&["EVAL", script, "1", "scripted", "4"]));
        Tally::collect(send, |reply| matches!(reply, Value::Integer(_)))
    });
    check(&mut cluster, "scripted", 5, tally);
}

#[test]
fn watch_holds_in_a_cluster() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    let tally = run_concurrently(&mut cluster, |client| {
        let send = || {
            if client.cmd("WATCH n") != ok() {
                return None;
            }
            let found: i64 = match client.cmd("GET n") {
                Value::Error(_) => return None,
                found => text(&found).parse().unwrap_or(0),
            };
            let reply = client.try_exec(&[&["SET", "n", &(found + 1).to_string()]]);
            // Another client was faster.
            Some(reply).filter(|reply| *reply != Value::Null)
        };
        Tally::collect(send, |reply| *reply == Value::Array(vec![ok()]))
    });
    check(&mut cluster, "n", 1, tally);
}

#[test]
fn multi_key_changes_are_stepwise_or_refused() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    let mut client = cluster.members[1].connect();
    let transaction: [&[&str]; 3] = [&["SET", "a", "1"], &["INCR", "b"], &["MGET", "a", "b"]];
    let replies = client.exec(&transaction).expect("nothing is watched");
    let both = Value::Array(vec![bulk("1"), bulk("1")]);
    assert_eq!(replies, [ok(), Value::Integer(1), both]);
    assert_eq!(cluster.members[1].metric("gridkv_multi_unisolated_total"), 1);
    assert_eq!(client.cmd("GET a"), bulk("1"), "what follows is answered after it");

    assert_eq!(client.cmd("MSETEX 2 a 6 b 3 EX 100"), Value::Integer(1));
    assert_eq!(client.cmd("MSETNX c 1 a 2"), Value::Integer(0));
    assert_eq!(client.cmd("BITOP OR c a b"), Value::Integer(1));
    assert_eq!(items(&cluster.members[2].connect().cmd("MGET a b c")), ["6", "3", "7"].map(bulk));
    assert_eq!(client.call(&["EVAL", "return 7", "0"]), Value::Integer(7));
    assert_eq!(client.exec(&[&["PING"]]), Some(vec![simple("PONG")]));
    let script = "return redis.call('GET', KEYS[1])";
    let error = error_text(&client.call(&["EVAL", script, "2", "a", "b"]));
    assert_eq!(error, "ERR in a cluster a script may use only one key");
    client.cmd_ok("WATCH a");
    assert!(error_text(&client.try_exec(&transaction)).starts_with("EXECABORT "));

    for level in ["one", "quorum", "all", "linearizable"] {
        client.cmd_ok(&format!("GRIDKV WITH {level} SET leveled {level}"));
        assert_eq!(client.cmd("GRIDKV WITH linearizable GET leveled"), bulk(level));
    }
}

#[test]
fn strict_node_rejects_multi_key_transactions() {
    let mut cluster = Cluster::start(3, &Spec::memory().with("--multi strict"));
    let mut client = cluster.members[0].connect();
    let error = error_text(&client.try_exec(&[&["SET", "a", "1"], &["SET", "b", "1"]]));
    assert!(error.starts_with("EXECABORT "), "{error}");
    assert_eq!(client.cmd("EXISTS a b"), Value::Integer(0));
    assert_eq!(client.exec(&[&["SET", "a", "1"], &["INCR", "a"]]).map(|it| it.len()), Some(2));
}

/// Users exist on only one node, while other nodes propose the changes to most keys.
#[test]
fn script_permissions_hold_on_other_nodes() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    let mut client = cluster.members[0].connect();
    client.cmd_ok("ACL SETUSER t on nopass ~t* +@all -set -@dangerous");
    client.cmd_ok("AUTH t x");
    let script = "return redis.call(ARGV[1], KEYS[1], 'v')";
    for key in (0..30).map(|number| format!("t{number}")) {
        let mut run = |eval: &str, command: &str| client.call(&[eval, script, "1", &key, command]);
        let Value::Error(error) = run("EVAL", "SET") else { panic!("{key} was set") };
        let expected =
            "ERR ACL failure in script: User t has no permissions to run the 'set' command";
        assert!(error.starts_with(expected.as_bytes()), "{}", error.escape_ascii());
        assert_eq!(run("EVAL", "APPEND"), Value::Integer(1));
        let Value::Error(error) = run("EVAL_RO", "APPEND") else { panic!("{key} was changed") };
        assert!(error.starts_with(b"ERR Write commands are not allowed"));
        // The internal command that nodes send each other must not bypass permissions.
        let transaction = ["GRIDKV", "BLOCK", &key, "any", "one", "3", "SET", &key, "x"];
        for prefix in [&[][..], &["GRIDKV", "WITH", "one"]] {
            let error = error_text(&client.call(&[prefix, &transaction].concat()));
            assert!(error.starts_with("ERR unknown command"), "{key}: {error}");
        }
        assert_eq!(client.cmd(&format!("GET {key}")), bulk("v"));
    }
}
