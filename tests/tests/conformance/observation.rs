//! Runs cases on a server, and records everything that other clients can observe of them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use gridkv_core::resp::Value;
use gridkv_tests::client::{Client, flatten, items, ok, report_field, text};
use gridkv_tests::wait_for;

use crate::cases::{Case, Request, encode_all, is_error, words};
use crate::routes::{LIBRARY, Route};

/// The number of cases that run together. Each of their keys needs two connections.
const BATCH_LEN: usize = 24;
const PIPELINE_LEN: usize = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Aspect {
    Reply,
    /// The values and expiries of the keys afterwards.
    State,
    Events,
    Invalidations,
    /// The keys whose watches are broken.
    Watches,
    /// The calls and failures in `INFO commandstats`, and whether `INFO errorstats` has the error.
    Statistics,
    /// What clients receive that were blocked on the keys.
    Waiters,
    /// Whether a transaction with the command stays atomic.
    Isolation,
}

/// The description of each aspect of a case, with `k0`, `k1` and `k2` in place of its keys.
pub(crate) type Observation = BTreeMap<Aspect, String>;

/// A case and its route, with keys of its own.
#[derive(Clone, Debug)]
pub(crate) struct Trial {
    pub(crate) case: &'static Case,
    pub(crate) route: Route,
    /// The indexes of keys, each with a request that blocks on it until the case has run.
    pub(crate) waiters: Vec<(usize, &'static str)>,
    keys: Vec<String>,
}

impl Trial {
    /// `number` makes the keys unique.
    pub(crate) fn new(case: &'static Case, route: Route, number: usize, has_tag: bool) -> Self {
        let prefix = if has_tag { format!("{{{number}}}") } else { format!("<{number}>") };
        let keys = (0..case.fixtures.len()).map(|index| format!("{prefix}k{index}")).collect();
        Self { case, route, waiters: Vec::new(), keys }
    }

    fn describe(&self, value: &Value) -> String {
        describe(value).replace(self.keys[0].trim_end_matches("k0"), "")
    }
}

/// Formats a reply. An error is reduced to its code, because its wording may differ.
fn describe(value: &Value) -> String {
    match value {
        Value::Error(_) => format!("-{}", text(value).split(' ').next().unwrap_or_default()),
        Value::Array(items) => {
            format!("[ {} ]", items.iter().map(describe).collect::<Vec<_>>().join(" "))
        }
        Value::Integer(number) => format!(":{number}"),
        Value::Bulk(bytes) | Value::Simple(bytes) => bytes.escape_ascii().to_string(),
        other => format!("{other:?}"),
    }
}

pub(crate) fn pipeline(client: &mut Client, requests: &[Request]) -> Vec<Value> {
    let mut replies = Vec::new();
    for batch in requests.chunks(PIPELINE_LEN) {
        client.send_raw(&encode_all(batch));
        replies.extend(batch.iter().map(|_| client.reply()));
    }
    replies
}

/// The main ports of a node, of the members of a cluster, or of Valkey.
#[derive(Clone, Debug)]
pub(crate) struct Server {
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) database: usize,
}

impl Server {
    /// Different numbers lead to different members.
    pub(crate) fn connect(&self, number: usize) -> Client {
        let mut client = Client::connect(self.addresses[number % self.addresses.len()]);
        client.cmd_ok(&format!("SELECT {}", self.database));
        client
    }

    fn connect_all(&self) -> Vec<Client> {
        (0..self.addresses.len()).map(|it| self.connect(it)).collect()
    }
}

/// The counters of `INFO commandstats` and `INFO errorstats`, summed over all members.
fn statistics(members: &mut [Client]) -> BTreeMap<String, u64> {
    let mut totals = BTreeMap::new();
    for member in members {
        let report = text(&member.cmd("INFO commandstats errorstats"));
        for (name, fields) in report.lines().filter_map(|line| line.split_once(':')) {
            for (field, count) in fields.split(',').filter_map(|it| it.split_once('=')) {
                *totals.entry(format!("{name} {field}")).or_default() += count.parse().unwrap_or(0);
            }
        }
    }
    totals
}

/// A run of trials on a server. Events and invalidations can arrive after its end.
pub(crate) struct Run {
    pub(crate) trials: Vec<Trial>,
    pub(crate) observations: Vec<Observation>,
    members: Vec<Client>,
    /// Spare connections, for watches and blocking requests.
    pool: Vec<Client>,
    /// Receives the events, and the invalidations.
    listener: Client,
    messages: BTreeMap<(Aspect, String), Vec<String>>,
}

impl Run {
    pub(crate) fn new(server: &Server, trials: Vec<Trial>) -> Self {
        let mut members = server.connect_all();
        let loaded = members[0].call(&["FUNCTION", "LOAD", "REPLACE", LIBRARY]);
        assert!(!is_error(&loaded), "{loaded:?}");
        let preparation: Vec<_> =
            trials.iter().flat_map(|it| it.case.preparation(&it.keys)).collect();
        let replies = pipeline(&mut members[0], &preparation);
        assert_eq!(replies.iter().find(|it| is_error(it)), None);
        for member in &mut members {
            member.cmd_ok("CONFIG SET notify-keyspace-events KA");
        }
        let mut listener = server.connect(1);
        _ = listener.cmd("HELLO 3");
        _ = listener.cmd(&format!("PSUBSCRIBE __keyspace@{}__:*", server.database));
        listener.send(&["CLIENT", "TRACKING", "ON", "BCAST"]);
        while listener.reply() != ok() {}
        let mut run = Self {
            observations: vec![Observation::new(); trials.len()],
            trials,
            members,
            pool: (0..3 * BATCH_LEN).map(|it| server.connect(it)).collect(),
            listener,
            messages: BTreeMap::new(),
        };
        for (number, batch) in run.batches().iter().enumerate() {
            run.run_batch(number, batch);
            run.receive_messages();
        }
        run.read_states();
        run
    }

    /// Groups the indexes of the trials. The commands of a batch differ, so that the statistics can be
    /// attributed.
    fn batches(&self) -> Vec<Vec<usize>> {
        let mut batches: Vec<Vec<usize>> = Vec::new();
        for (index, trial) in self.trials.iter().enumerate() {
            let fits = |batch: &&mut Vec<usize>| {
                let mut names = batch.iter().map(|it| self.trials[*it].case.command.name);
                batch.len() < BATCH_LEN
                    && self.trials[batch[0]].route == trial.route
                    && self.trials[batch[0]].waiters.is_empty() == trial.waiters.is_empty()
                    && names.all(|name| name != trial.case.command.name)
            };
            match batches.iter_mut().find(fits) {
                Some(batch) => batch.push(index),
                None => batches.push(vec![index]),
            }
        }
        batches
    }

    fn run_batch(&mut self, number: usize, batch: &[usize]) {
        if !self.trials[batch[0]].waiters.is_empty() {
            return self.run_with_waiters(number, batch);
        }
        let keys_of = |index: &usize| {
            self.trials[*index].keys.iter().map(|key| (*index, key.clone())).collect::<Vec<_>>()
        };
        let keys: Vec<_> = batch.iter().flat_map(keys_of).collect();
        for (watcher, (_, key)) in self.pool.iter_mut().zip(&keys) {
            watcher.send(&["WATCH", key]);
        }
        for watcher in &mut self.pool[..keys.len()] {
            assert_eq!(watcher.reply_text(), "OK");
        }
        let before = statistics(&mut self.members);
        let replies = self.send(number, batch);
        let after = statistics(&mut self.members);
        self.record_statistics(batch, &replies, |name| {
            after.get(name).unwrap_or(&0) - before.get(name).unwrap_or(&0)
        });
        for watcher in &mut self.pool[..keys.len()] {
            watcher.send_raw(b"MULTI\r\nEXEC\r\n");
        }
        for (watcher, (index, _)) in self.pool.iter_mut().zip(&keys) {
            assert_eq!(watcher.reply_text(), "OK");
            let verdict = if watcher.reply() == Value::Null { "broken " } else { "intact " };
            self.observations[*index].entry(Aspect::Watches).or_default().push_str(verdict);
        }
        for (index, reply) in batch.iter().zip(replies) {
            let reply = reply.map(|it| (Aspect::Reply, self.trials[*index].describe(&it)));
            self.observations[*index].extend(reply);
        }
    }

    /// Sends the requests of a batch through one member, and returns their own replies.
    fn send(&mut self, number: usize, batch: &[usize]) -> Vec<Option<Value>> {
        let trials = batch.iter().map(|it| &self.trials[*it]);
        let wrapped: Vec<_> =
            trials.clone().map(|it| it.route.wrap(it.case.request(&it.keys), &it.keys)).collect();
        let member = number % self.members.len();
        let mut replies = pipeline(&mut self.members[member], &wrapped.concat()).into_iter();
        let own = |(trial, requests): (&Trial, &Vec<Request>)| {
            trial.route.unwrap(replies.nth(requests.len() - 1)?)
        };
        trials.zip(&wrapped).map(own).collect()
    }

    fn record_statistics(
        &mut self,
        batch: &[usize],
        replies: &[Option<Value>],
        increase: impl Fn(&str) -> u64,
    ) {
        let errors: Vec<_> = replies.iter().flatten().filter(|it| is_error(it)).collect();
        for (index, reply) in batch.iter().zip(replies) {
            let name = self.trials[*index].case.command.name;
            let [calls, failures] =
                ["calls", "failed_calls"].map(|it| increase(&format!("cmdstat_{name} {it}")));
            let mut description = format!("{calls} calls, {failures} failed");
            if let Some(code) = reply.as_ref().filter(|it| is_error(it)).map(describe) {
                let expected = errors.iter().filter(|it| describe(it) == code).count() as u64;
                let counted = increase(&format!("errorstat_{} count", &code[1..]));
                if counted != expected {
                    description +=
                        if counted < expected { ", not in errorstats" } else { ", twice" };
                }
            }
            self.observations[*index].insert(Aspect::Statistics, description);
        }
    }

    fn run_with_waiters(&mut self, number: usize, batch: &[usize]) {
        let mut waiting = Vec::new();
        for index in batch {
            let trial = &self.trials[*index];
            for (key, request) in &trial.waiters {
                self.pool[waiting.len()].send(&words(&request.replace("KEY", &trial.keys[*key])));
                waiting.push(*index);
            }
        }
        let blocked_count = |it: &mut Client| -> usize {
            report_field(&text(&it.cmd("INFO clients")), "blocked_clients")
        };
        wait_for("the clients are blocked", || {
            self.members.iter_mut().map(blocked_count).sum::<usize>() == waiting.len()
        });
        self.send(number, batch);
        for (waiter, index) in self.pool.iter_mut().zip(waiting) {
            // The elements are not described, because the case may have chosen them at random.
            let verdict = if waiter.reply() == Value::Null { "timeout " } else { "served " };
            self.observations[index].entry(Aspect::Waiters).or_default().push_str(verdict);
        }
    }

    /// Returns the indexes of the trials in which no waiter has changed the keys.
    fn undisturbed(&self) -> Vec<usize> {
        (0..self.trials.len()).filter(|it| self.trials[*it].waiters.is_empty()).collect()
    }

    fn read_states(&mut self) {
        let client = self.members.last_mut().expect("there is a member");
        let undisturbed = self.trials.iter().enumerate().filter(|it| it.1.waiters.is_empty());
        let keys: Vec<_> = undisturbed
            .flat_map(|(index, it)| it.keys.iter().map(move |key| (index, key)))
            .collect();
        let requests: Vec<_> = keys.iter().map(|(_, key)| words(&format!("TYPE {key}"))).collect();
        let types: Vec<_> = pipeline(client, &requests).iter().map(text).collect();
        let reads: Vec<_> = keys.iter().zip(&types).map(|((_, key), it)| reads(it, key)).collect();
        let mut replies = pipeline(client, &reads.concat()).into_iter();
        for (((index, _), type_name), reads) in keys.iter().zip(&types).zip(&reads) {
            let state = self.observations[*index].entry(Aspect::State).or_default();
            state.push_str(type_name);
            for (read, reply) in reads.iter().zip(replies.by_ref()) {
                *state += &format!(" {}", describe_state(&read[0], &reply));
            }
            state.push_str(" ; ");
        }
    }

    /// Adds the events and invalidations that have arrived to the observations.
    pub(crate) fn update_messages(&mut self) {
        self.receive_messages();
        for index in self.undisturbed() {
            for aspect in [Aspect::Events, Aspect::Invalidations] {
                let of_key = |key: &String| {
                    let mut names =
                        self.messages.get(&(aspect, key.clone())).cloned().unwrap_or_default();
                    // A repeated invalidation has no effect.
                    names.dedup_by(|_, _| aspect == Aspect::Invalidations);
                    names.join(" ") + "; "
                };
                let description = self.trials[index].keys.iter().map(of_key).collect();
                self.observations[index].insert(aspect, description);
            }
        }
    }

    fn receive_messages(&mut self) {
        self.listener.send(&["PING"]);
        while let Value::Push(push) = self.listener.reply() {
            if let [_, _, channel, event] = &push[..] {
                let key =
                    text(channel).split_once(':').map(|it| it.1.to_owned()).unwrap_or_default();
                self.messages.entry((Aspect::Events, key)).or_default().push(text(event));
            } else {
                let keys: Vec<_> = match &push[1] {
                    Value::Null => self.trials.iter().flat_map(|it| it.keys.clone()).collect(),
                    keys => items(keys).iter().map(text).collect(),
                };
                for key in keys {
                    let entry = self.messages.entry((Aspect::Invalidations, key));
                    entry.or_default().push("invalidated".to_owned());
                }
            }
        }
    }
}

/// Returns the requests that read a value of this type completely.
fn reads(type_name: &str, key: &str) -> Vec<Request> {
    let lines: &[&str] = match type_name {
        "none" => return Vec::new(),
        "string" => &["GET K"],
        "list" => &["LRANGE K 0 -1"],
        "set" => &["SMEMBERS K"],
        "zset" => &["ZRANGE K 0 -1 WITHSCORES"],
        "hash" => &["HGETALL K", "HPEXPIRETIME K FIELDS 2 f x"],
        "stream" => &["XRANGE K - +", "XINFO GROUPS K", "XPENDING K 0"],
        _ => panic!("a value of the type {type_name} cannot be read"),
    };
    let lines = lines.iter().chain(&["PEXPIRETIME K"]);
    lines.map(|line| words(&line.replace(" K", &format!(" {key}")))).collect()
}

fn describe_state(command: &str, reply: &Value) -> String {
    let sorted = |width| {
        let entries = items(reply).chunks(width).map(|it| flatten(&Value::Array(it.to_vec())));
        format!("{:?}", entries.collect::<BTreeSet<_>>())
    };
    match command {
        "SMEMBERS" => sorted(1),
        "HGETALL" => sorted(2),
        // `XINFO GROUPS` has cases of its own, in which the lag is compared.
        "XINFO" => items(reply)
            .iter()
            .map(|it| describe(&Value::Array(items(it)[..10].to_vec())))
            .collect(),
        _ => describe(reply),
    }
}
