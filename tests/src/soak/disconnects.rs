//! Clients that disconnect at a random point of a pipeline of transactions.
//!
//! Each transaction increments keys of its own, in one slot or in many. No node is faulty in the
//! meantime, so a transaction must end up applied exactly once or not at all.

use std::time::{Duration, Instant};

use fastrand::Rng;
use gridkv_core::resp::Value;

use super::monitor::Monitor;
use super::testbed::Testbed;
use crate::client::{Client, bulk, encode, items, variadic};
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
    let (mut transactions, mut count) = (Vec::new(), 0);
    while count < CONNECTION_COUNT_MIN || started_at.elapsed() < duration {
        let client = testbed.member(sites[count % sites.len()]).connect();
        let name = format!("{}:{count}", monitor.round());
        transactions.extend(send_and_disconnect(client, &name, &mut rng));
        count += 1;
        monitor.sleep(CONNECTION_PAUSE)?;
    }
    let mut caller = FailoverClient::new(testbed.endpoints(0), Some("linearizable"));
    let mut applied_count = 0;
    for transaction in &transactions {
        applied_count += usize::from(transaction.check(monitor, &mut caller)?);
        let delete = variadic("DEL", &transaction.keys);
        monitor.wait_for("a deletion", || caller.try_call(&delete))?;
    }
    Ok(format!("{count} times, {applied_count} of {} transactions applied", transactions.len()))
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
        client.reply_bytes();
    }
    transactions
}

impl Transaction {
    /// Waits until all of the writes are visible or none is. Returns true if all are.
    fn check(&self, monitor: &Monitor, caller: &mut FailoverClient) -> Result<bool, String> {
        let read = variadic("MGET", &self.keys);
        monitor.wait_for("a transaction to complete", || {
            let reply = caller.try_call(&read)?;
            let values = items(&reply);
            let found = format!("{:?} hold {values:?}", self.keys);
            if values.iter().all(|it| *it == Value::Null) {
                Ok(Ok(false))
            } else if !self.is_sent {
                Ok(Err(format!("a transaction ran without EXEC: {found}")))
            } else if values.iter().all(|it| *it == bulk("1")) {
                Ok(Ok(true))
            } else if self.has_one_slot {
                Ok(Err(format!("a transaction over one slot is not atomic: {found}")))
            } else {
                // The other slots may still be committing.
                Err(found)
            }
        })?
    }
}
