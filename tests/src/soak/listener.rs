//! A soak client that uses client-side caching, follows keyspace events, and receives the writers'
//! messages.
//!
//! It reads a key on its listening connection and modifies the key on another. Once the write is
//! acknowledged, it expects an invalidation. Events between nodes can be lost, so it expects a
//! keyspace event only for a plain write on the listening connection. A closed connection cancels all
//! pending notifications, because the client then knows that it has missed something. Most faults
//! invalidate all keys, which cancels pending invalidations. That would hide a lost one, so no
//! fault starts while an earlier notification is pending.
//!
//! Messages may be lost, but those of one publisher must not be duplicated or reordered.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::time::Instant;

use fastrand::Rng;
use gridkv_core::resp::Value;

use super::monitor::Monitor;
use crate::client::{Client, encode, flatten, ok, value};
use crate::cluster::Endpoint;
use crate::cluster::failover::{CallOutcome, FailoverClient, connect};

/// Large enough that a key is only rewritten after any clock difference has elapsed.
const KEY_COUNT: u64 = 200;

#[derive(Debug)]
pub(super) struct Listener {
    number: u16,
    rng: Rng,
    endpoints: Vec<Endpoint>,
    caller: FailoverClient,
    subscription: Option<Subscription>,
    serial: u64,
}

/// The listening connection.
#[derive(Debug)]
struct Subscription {
    listener: u16,
    connection: Client,
    pending: BTreeMap<(Notification, String), Instant>,
    /// The latest message's serial number, by publisher and connection.
    latest: BTreeMap<(u64, u64), u64>,
    violation: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Notification {
    Invalidation,
    Event,
}

impl Listener {
    pub(super) fn new(number: u16, endpoints: Vec<Endpoint>, rng: Rng) -> Self {
        let caller = FailoverClient::new(endpoints.clone(), None);
        Self { number, rng, endpoints, caller, subscription: None, serial: 0 }
    }

    /// Reads a key and then modifies it.
    pub(super) fn step(&mut self, monitor: &Monitor) -> Result<(), String> {
        let Some(mut subscription) = self.take_subscription(monitor) else { return Ok(()) };
        self.serial += 1;
        let name = format!("told:{}:{}", self.number, self.serial % KEY_COUNT);
        let reply = subscription.request(monitor, &["GET", &name]);
        subscription.check(monitor)?;
        if reply.is_none() || subscription.pending.is_empty() && self.rng.u16(..500) == 0 {
            self.caller.fail_over();
            return Ok(());
        }
        // The notifications of a second write would pass for those of the first.
        let is_pending = subscription.pending.keys().any(|(_, key)| *key == name);
        if !is_pending && !matches!(reply, Some(Value::Error(_))) {
            let serial = self.serial.to_string();
            let args =
                if self.rng.bool() { vec!["INCR", &name] } else { vec!["SET", &name, &serial] };
            if let CallOutcome::Value(_) =
                monitor.request(&mut self.caller, "client-side caches", &[args])?
            {
                subscription
                    .pending
                    .insert((Notification::Invalidation, name.clone()), Instant::now());
            }
        }
        let event = (Notification::Event, format!("{name}:event"));
        if !subscription.pending.contains_key(&event) {
            subscription.pending.insert(event.clone(), Instant::now());
            match subscription.request(monitor, &["SET", &event.1, ""]) {
                None => return Ok(()),
                Some(Value::Error(_)) => _ = subscription.pending.remove(&event),
                Some(_) => {}
            }
        }
        self.subscription = Some(subscription);
        Ok(())
    }

    /// Waits until no notification is pending and a published message is received.
    pub(super) fn drain(&mut self, monitor: &Monitor) -> Result<(), String> {
        monitor.wait_for("pending notifications", || {
            let mut subscription = self.take_subscription(monitor).ok_or("no connection")?;
            self.serial += 1;
            let sender = (self.number.into(), self.caller.connection_number() as u64);
            let message = format!("{} {} {}", sender.0, sender.1, self.serial);
            self.caller.call(&["PUBLISH", "news", &message]);
            subscription.request(monitor, &["PING"]).ok_or("the connection has ended")?;
            let verdict = subscription.check(monitor);
            let missing = format!("{:?}, or a message", subscription.pending.keys().next());
            if verdict.is_err()
                || subscription.pending.is_empty() && subscription.latest.contains_key(&sender)
            {
                return Ok(verdict);
            }
            self.subscription = Some(subscription);
            Err(missing)
        })?
    }

    /// Takes the listening connection, or opens one. It is closed unless the caller puts it back.
    fn take_subscription(&mut self, monitor: &Monitor) -> Option<Subscription> {
        self.subscription.take().or_else(|| self.subscribe(monitor))
    }

    fn subscribe(&mut self, monitor: &Monitor) -> Option<Subscription> {
        let connection = connect(&self.endpoints[self.rng.usize(..self.endpoints.len())])?;
        let mut subscription = Subscription {
            listener: self.number,
            connection,
            pending: BTreeMap::new(),
            latest: BTreeMap::new(),
            violation: None,
        };
        // Subscribe to a channel that is never used again, which nodes must eventually forget.
        let unique_channel = format!("once:{}:{}", self.number, self.serial);
        let changes = format!("__keyspace@0__:told:{}:*", self.number);
        subscription.request(monitor, &["HELLO", "3"])?;
        subscription.request(monitor, &["CLIENT", "TRACKING", "ON"]).filter(|it| *it == ok())?;
        subscription.send(&["SUBSCRIBE", "news", &unique_channel])?;
        subscription.send(&["PSUBSCRIBE", &changes])?;
        // Subscriptions are confirmed by push messages, so the first reply belongs to `PING` unless
        // a subscription was rejected.
        subscription.request(monitor, &["PING"]).filter(|it| !matches!(it, Value::Error(_)))?;
        Some(subscription)
    }
}

impl Subscription {
    fn send(&self, args: &[&str]) -> Option<()> {
        self.connection.stream().write_all(&encode(args)).ok()
    }

    /// Sends a request and handles all push messages that precede its reply. Returns `None` if the
    /// connection closes or times out.
    fn request(&mut self, monitor: &Monitor, args: &[&str]) -> Option<Value> {
        self.send(args)?;
        loop {
            match value(&self.connection.try_reply_bytes().ok()?) {
                push @ Value::Push(_) => self.on_push(monitor, &flatten(&push)),
                // This is not a reply: the node is explaining why it closes the connection.
                Value::Error(text) if String::from_utf8_lossy(&text).contains("were missed") => {
                    return None;
                }
                reply => return Some(reply),
            }
        }
    }

    fn on_push(&mut self, monitor: &Monitor, push: &str) {
        match push.split(' ').collect::<Vec<_>>()[..] {
            ["invalidate", "-"] => {
                self.pending.retain(|(kind, _), _| *kind != Notification::Invalidation);
            }
            ["invalidate", ref names @ ..] => {
                monitor.count("invalidations");
                for name in names {
                    self.pending.remove(&(Notification::Invalidation, (*name).to_owned()));
                }
            }
            ["pmessage", _, channel, "set" | "incrby"] => {
                monitor.count("keyspace events");
                let name = channel.trim_start_matches("__keyspace@0__:");
                self.pending.remove(&(Notification::Event, name.to_owned()));
            }
            ["message", "news", publisher, connection, serial] => {
                monitor.count("messages");
                let [publisher, connection, serial] =
                    [publisher, connection, serial].map(|it| it.parse().unwrap_or(0));
                let previous = self.latest.insert((publisher, connection), serial).unwrap_or(0);
                if previous >= serial {
                    self.violation = Some(format!("`{push}` comes after number {previous}"));
                }
            }
            ["subscribe" | "psubscribe", ..] => {}
            _ => self.violation = Some(format!("a listener did not expect the message `{push}`")),
        }
    }

    fn check(&mut self, monitor: &Monitor) -> Result<(), String> {
        let oldest = self.pending.iter().min_by_key(|(_, since)| **since);
        let oldest = oldest.map(|((kind, name), since)| (*since, format!("{kind:?} of {name}")));
        let nothing = || (Instant::now(), "a reply".to_owned());
        monitor.state().pending.insert(self.listener, oldest.unwrap_or_else(nothing));
        self.violation.take().map_or(Ok(()), Err)
    }
}
