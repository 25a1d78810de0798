//! A soak client that uses client-side caching, follows keyspace events, and receives the writers'
//! messages.
//!
//! It reads a key on its listening connection and modifies the key on another. Once the write is
//! acknowledged, it expects an invalidation and a keyspace event. A closed connection cancels all
//! pending notifications, because the client then knows that it has missed something. So does the
//! invalidation of all keys that follows most faults. That would hide a lost invalidation, so no
//! fault starts while an earlier notification is pending.
//!
//! Messages may be lost, but those of one publisher must not be duplicated or reordered.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::time::Instant;

use fastrand::Rng;
use gridkv_core::resp::Value;

use super::board::Board;
use crate::client::{Client, encode, ok, sentence, value};
use crate::cluster::Endpoint;
use crate::cluster::caller::{CallOutcome, Caller, connect};

/// Large enough that a key is only rewritten after any clock difference has elapsed.
const KEY_COUNT: u64 = 200;

#[derive(Debug)]
pub(super) struct Listener {
    number: u16,
    rng: Rng,
    endpoints: Vec<Endpoint>,
    caller: Caller,
    subscription: Option<Subscription>,
    serial: u64,
}

/// The listening connection.
#[derive(Debug)]
struct Subscription {
    listener: u16,
    connection: Client,
    debts: BTreeMap<(Owed, String), Debt>,
    /// The latest message's serial number, by publisher and connection.
    latest: BTreeMap<(u64, u64), u64>,
    wrong: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Owed {
    Invalidation,
    Event,
}

#[derive(Clone, Copy, Debug)]
struct Debt {
    since: Instant,
    moves: u64,
}

impl Listener {
    pub(super) fn new(number: u16, endpoints: Vec<Endpoint>, rng: Rng) -> Self {
        let caller = Caller::new(endpoints.clone(), None);
        Self { number, rng, endpoints, caller, subscription: None, serial: 0 }
    }

    /// Reads a key and then modifies it.
    pub(super) fn step(&mut self, board: &Board) -> Result<(), String> {
        let Some(mut subscription) = self.subscription.take().or_else(|| self.open(board)) else {
            return Ok(());
        };
        self.serial += 1;
        let name = format!("told:{}:{}", self.number, self.serial % KEY_COUNT);
        let found = subscription.ask(board, &["GET", &name]);
        subscription.check(board)?;
        if found.is_none() || subscription.debts.is_empty() && self.rng.u16(..500) == 0 {
            self.caller.fail_over();
            return Ok(());
        }
        // The notifications of a second write would pass for those of the first.
        let is_owed = subscription.debts.keys().any(|(_, key)| *key == name);
        if !is_owed && !matches!(found, Some(Value::Error(_))) {
            let (moves, serial) = (board.notes().moves, self.serial.to_string());
            let words =
                if self.rng.bool() { vec!["INCR", &name] } else { vec!["SET", &name, &serial] };
            if let CallOutcome::Value(_) =
                board.ask(&mut self.caller, "client-side caches", &[words])?
            {
                let debt = Debt { since: Instant::now(), moves };
                subscription
                    .debts
                    .extend([Owed::Invalidation, Owed::Event].map(|it| ((it, name.clone()), debt)));
            }
        }
        self.subscription = Some(subscription);
        Ok(())
    }

    /// Waits until no notification is pending and a published message is received.
    pub(super) fn settle(&mut self, board: &Board) -> Result<(), String> {
        board.until("pending notifications", || {
            let mut subscription =
                self.subscription.take().or_else(|| self.open(board)).ok_or("no connection")?;
            self.serial += 1;
            let sender = (self.number.into(), self.caller.connection_number() as u64);
            let message = format!("{} {} {}", sender.0, sender.1, self.serial);
            self.caller.ask(&["PUBLISH", "news", &message]);
            subscription.ask(board, &["PING"]).ok_or("the connection has ended")?;
            let verdict = subscription.check(board);
            let owed = format!("{:?}, or a message", subscription.debts.keys().next());
            if verdict.is_err()
                || subscription.debts.is_empty() && subscription.latest.contains_key(&sender)
            {
                return Ok(verdict);
            }
            self.subscription = Some(subscription);
            Err(owed)
        })?
    }

    fn open(&mut self, board: &Board) -> Option<Subscription> {
        let connection = connect(&self.endpoints[self.rng.usize(..self.endpoints.len())])?;
        let mut subscription = Subscription {
            listener: self.number,
            connection,
            debts: BTreeMap::new(),
            latest: BTreeMap::new(),
            wrong: None,
        };
        // Subscribe to a channel that is never used again, which nodes must eventually forget.
        let own = format!("once:{}:{}", self.number, self.serial);
        let changes = format!("__keyspace@0__:told:{}:*", self.number);
        subscription.ask(board, &["HELLO", "3"])?;
        subscription.ask(board, &["CLIENT", "TRACKING", "ON"]).filter(|reply| *reply == ok())?;
        subscription.send(&["SUBSCRIBE", "news", &own])?;
        subscription.send(&["PSUBSCRIBE", &changes])?;
        // Subscriptions are confirmed by push messages, so the first reply belongs to `PING` unless
        // a subscription was rejected.
        subscription.ask(board, &["PING"]).filter(|reply| !matches!(reply, Value::Error(_)))?;
        Some(subscription)
    }
}

impl Subscription {
    fn send(&self, words: &[&str]) -> Option<()> {
        self.connection.stream().write_all(&encode(words)).ok()
    }

    /// Sends a request and handles all push messages that precede its reply. Returns `None` if the
    /// connection closes or times out.
    fn ask(&mut self, board: &Board, words: &[&str]) -> Option<Value> {
        self.send(words)?;
        loop {
            match value(&self.connection.try_reply_bytes().ok()?) {
                push @ Value::Push(_) => self.on_push(board, &sentence(&push)),
                // This is not a reply: the node is explaining why it closes the connection.
                Value::Error(text) if String::from_utf8_lossy(&text).contains("were missed") => {
                    return None;
                }
                reply => return Some(reply),
            }
        }
    }

    fn on_push(&mut self, board: &Board, push: &str) {
        match push.split(' ').collect::<Vec<_>>()[..] {
            ["invalidate", "-"] => self.debts.retain(|(owed, _), _| *owed != Owed::Invalidation),
            ["invalidate", ref names @ ..] => {
                board.count("invalidations");
                for name in names {
                    self.debts.remove(&(Owed::Invalidation, (*name).to_owned()));
                }
            }
            ["pmessage", _, channel, "set"] => {
                board.count("keyspace events");
                let name = channel.trim_start_matches("__keyspace@0__:");
                self.debts.remove(&(Owed::Event, name.to_owned()));
            }
            ["message", "news", publisher, connection, serial] => {
                board.count("messages");
                let [publisher, connection, serial] =
                    [publisher, connection, serial].map(|it| it.parse().unwrap_or(0));
                let before = self.latest.insert((publisher, connection), serial).unwrap_or(0);
                if before >= serial {
                    self.wrong = Some(format!("`{push}` comes after number {before}"));
                }
            }
            ["subscribe" | "psubscribe", ..] => {}
            _ => self.wrong = Some(format!("a listener received the unexpected message `{push}`")),
        }
    }

    fn check(&mut self, board: &Board) -> Result<(), String> {
        // A node only reports changes to keys that it replicates, and with four members it does not
        // replicate all of them.
        let moves = board.notes().moves;
        let had_copy = |debt: &Debt| debt.moves == moves && moves.is_multiple_of(2);
        self.debts.retain(|(owed, _), debt| *owed == Owed::Invalidation || had_copy(debt));
        let oldest = self.debts.iter().min_by_key(|(_, debt)| debt.since);
        let oldest = oldest.map(|((owed, name), debt)| (debt.since, format!("{owed:?} of {name}")));
        let nothing = || (Instant::now(), "a reply".to_owned());
        board.notes().owed.insert(self.listener, oldest.unwrap_or_else(nothing));
        self.wrong.take().map_or(Ok(()), Err)
    }
}
