//! Clients that disconnect at a random point of a pipeline of transactions.
//!
//! Each transaction increments keys of its own, in one slot or in many. No node is faulty in the
//! meantime, so a transaction must end up applied exactly once or not at all. The exception is a
//! transaction over many slots if a node reports failed operations, as it may on a busy machine.

use std::time::{Duration, Instant};

use fastrand::Rng;
use gridkv_core::resp::Value;

use super::monitor::Monitor;
use super::testbed::Testbed;
use crate::client::{Client, bulk, encode, items, text, variadic};
use crate::cluster::failover::FailoverClient;

const CONNECTION_COUNT_MIN: usize = 8;
const CONNECTION_PAUSE: Duration = Duration::from_millis(300);
const TRANSACTIONS_PER_CONNECTION: usize = 3;
const KEY_COUNT_MAX: usize = 12;

#[derive(Debug)]
struct Transaction {
    keys: Vec<String>,
    has_one_slot: bool,
    /// Whether the client sent all of it, including `EXEC`.
    is_sent: bool,
}

/// Opens and abandons connections for `duration`, and checks their transactions. Returns a
/// description of what was done.
pub(super) fn run(
    testbed: &mut Testbed,
    monitor: &Monitor,
    mut rng: Rng,
    duration: Duration,
) -> Result<String, String> {
    let (started_at, sites) = (Instant::now(), testbed.running());
    let failed_before = failed_count(testbed);
    let (mut transactions, mut count) = (Vec::new(), 0);
    while count < CONNECTION_COUNT_MIN || started_at.elapsed() < duration {
        let client = testbed.member(sites[count % sites.len()]).connect();
        let name = format!("{}:{count}", monitor.round());
        transactions.extend(send_and_disconnect(client, &name, &mut rng));
        count += 1;
        monitor.sleep(CONNECTION_PAUSE)?;
    }
    let mut caller = FailoverClient::new(testbed.endpoints(0), Some("linearizable"));
    let (mut applied_count, mut interrupted_count) = (0, 0);
    for transaction in &transactions {
        let is_applied = monitor.wait_for("a transaction to complete", || {
            let reply = caller.try_call(&variadic("MGET", &transaction.keys))?;
            if let Some(error) = items(&reply).iter().find(|it| matches!(it, Value::Error(_))) {
                return Err(text(error));
            }
            match transaction.check(items(&reply)).transpose() {
                Some(verdict) => Ok(verdict),
                None if failed_count(testbed) > failed_before => {
                    interrupted_count += 1;
                    Ok(Ok(false))
                }
                None => Err(format!("{:?} hold {reply:?}", transaction.keys)),
            }
        })??;
        applied_count += usize::from(is_applied);
        let delete = variadic("DEL", &transaction.keys);
        monitor.wait_for("a deletion", || caller.try_call(&delete))?;
    }
    Ok(format!(
        "{count} times, {applied_count} of {} transactions applied, {interrupted_count} timed out",
        transactions.len()
    ))
}

/// Returns the number of replicated operations that have failed on all nodes.
fn failed_count(testbed: &mut Testbed) -> u64 {
    if !testbed.setup.is_cluster {
        return 0;
    }
    let mut count = 0;
    for site in testbed.running() {
        count += testbed.member(site).metric("gridkv_cluster_not_applied_total");
        count += testbed.member(site).metric("gridkv_cluster_unknown_total");
    }
    count
}

fn send_and_disconnect(mut client: Client, name: &str, rng: &mut Rng) -> Vec<Transaction> {
    let mut transactions = Vec::new();
    let mut bytes = encode(&["PING"]);
    let mut reply_count = 1_usize;
    let count = rng.usize(1..=TRANSACTIONS_PER_CONNECTION);
    for number in 1..=count {
        let has_one_slot = rng.u8(..3) == 0;
        let (open, close) = if has_one_slot { ("{", "}") } else { ("", "") };
        let key = |index: usize| format!("shared:abandoned:{open}{name}:{number}{close}:{index}");
        let keys: Vec<String> = (0..rng.usize(2..=KEY_COUNT_MAX)).map(key).collect();
        let start = bytes.len();
        bytes.extend(encode(&["MULTI"]));
        bytes.extend(keys.iter().flat_map(|key| encode(&["INCR", key.as_str()])));
        bytes.extend(encode(&["EXEC"]));
        let is_sent = number < count || rng.bool();
        if is_sent {
            reply_count += keys.len() + 2;
        } else {
            bytes.truncate(rng.usize(start..bytes.len()));
        }
        transactions.push(Transaction { keys, has_one_slot, is_sent });
    }
    client.send_raw(&bytes);
    // Closing resets the connection if there are unread replies.
    for _ in 0..if rng.bool() { 0 } else { rng.usize(..reply_count) } {
        _ = client.reply_bytes();
    }
    transactions
}

impl Transaction {
    /// Returns whether the transaction was applied, given the values of its keys, or `None` if only
    /// some of its slots have committed.
    fn check(&self, values: &[Value]) -> Result<Option<bool>, String> {
        let count = |value: Value| values.iter().filter(|it| **it == value).count();
        let (absent, applied) = (count(Value::Null), count(bulk("1")));
        if absent == values.len() {
            Ok(Some(false))
        } else if self.is_sent && applied == values.len() {
            Ok(Some(true))
        } else if self.is_sent && !self.has_one_slot && absent + applied == values.len() {
            Ok(None)
        } else {
            Err(format!("{self:?} left {values:?}"))
        }
    }
}
