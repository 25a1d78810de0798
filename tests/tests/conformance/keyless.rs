//! Checks that a command can be part of a transaction without dividing it, unless it is refused when it
//! is queued.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use gridkv_core::exec::Flag;
use gridkv_core::resp::Value;
use gridkv_tests::client::{Client, flatten, simple};

use crate::cases::{Request, listed_requests, words};
use crate::exceptions::{Context, may_divide};
use crate::observation::{Server, pipeline};

/// Runs `request` between two writes of one key. Returns the reply to `EXEC` if it could be queued.
fn transact(client: &mut Client, request: &Request) -> Option<Value> {
    let requests = ["MULTI", "SET {t}state partial", "", "SET {t}state complete", "EXEC"];
    let mut requests = requests.map(words);
    requests[2].clone_from(request);
    let mut replies = pipeline(client, &requests);
    replies.pop().filter(|_| replies[2] == simple("QUEUED"))
}

/// Returns what is wrong with a transaction that contains `request`.
fn problem(server: &Server, number: usize, request: &Request) -> Option<String> {
    let [mut client, mut other] = [number, number + 1].map(|it| server.connect(it));
    other.cmd_ok("SET {t}state complete");
    let is_done = AtomicBool::new(false);
    let seen = std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let mut seen = BTreeSet::new();
            while !is_done.load(Ordering::Relaxed) {
                seen.insert(other.cmd_text("GET {t}state"));
            }
            seen
        });
        for _ in 0..3 {
            transact(&mut client, request);
        }
        is_done.store(true, Ordering::Relaxed);
        reader.join().expect("the reader succeeds")
    });
    if seen.iter().any(|it| it != "complete") {
        return Some(format!("another client has read {seen:?}"));
    }
    client.cmd_ok("WATCH {t}watched");
    let reply = transact(&mut client, request)?;
    if !matches!(&reply, Value::Array(replies) if replies.len() == 3) {
        return Some(format!("after WATCH, EXEC replies {}", flatten(&reply)));
    }
    None
}

/// Checks every command. Keys get the hash tag of the transaction.
pub(crate) fn check(server: &Server, context: Context) {
    let mut found = Vec::new();
    for (number, (command, mut request)) in listed_requests().into_iter().enumerate() {
        let has_cases = command.keys.first > 0 && command.runs_in_transaction();
        if has_cases || command.has(Flag::Immediate) || may_divide(context, command) {
            continue;
        }
        let args: Vec<_> = request.iter().map(String::as_bytes).collect();
        for at in command.key_positions(&args).collect::<Vec<_>>() {
            request[at].insert_str(0, "{t}");
        }
        found.extend(problem(server, number, &request).map(|it| format!("{}: {it}", command.name)));
    }
    assert!(
        found.is_empty(),
        "{} commands divide a transaction:\n{}",
        found.len(),
        found.join("\n")
    );
}
