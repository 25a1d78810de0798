//! Generates the cases: a request, and the initial values of its keys.
//!
//! The candidates come from the tables in `tests/fixtures/tables`. The table of permissions has a
//! request for every command, whose placeholders are filled by search. Each candidate is tried on
//! several initial values, and is kept if its command has not behaved like that before.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use gridkv_core::commands::table::{all, lookup};
use gridkv_core::exec::{Command, Flag};
use gridkv_core::resp::Value;
use gridkv_tests::client::{Client, encode, integer, items};
use gridkv_tests::node::Node;
use gridkv_tests::script::parse;

/// The arguments of a request, starting with the name of its command. Each character stands for a byte.
pub(crate) type Request = Vec<String>;

/// Encodes requests as a pipeline.
pub(crate) fn encode_all(requests: &[Request]) -> Vec<u8> {
    let mut out = Vec::new();
    for request in requests {
        if request.iter().all(|it| it.is_ascii()) {
            out.append(&mut encode(request));
        } else {
            let bytes = |word: &String| word.chars().map(|it| it as u8).collect();
            out.append(&mut encode::<Vec<u8>>(&request.iter().map(bytes).collect::<Vec<_>>()));
        }
    }
    out
}

const TABLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/tables");
const PLACEHOLDER: &str = "x";
const WORDS: [&str; 12] =
    ["x", "0", "1", "-1", "9", "new", "-", "+", "LEFT", "MIN", "BEFORE", "MAXLEN"];
/// Times in the far future, in seconds and in milliseconds.
const FAR_TIMES: [&str; 2] = ["9000000000", "9000000000000"];
/// A case may not set a shorter expiry, because its result would depend on the speed of the test.
const TTL_MILLIS_MIN: i64 = 3_600_000;
/// The number of candidates that one command takes from each source.
const CANDIDATE_COUNT_MAX: usize = 10;

/// An initial value: the command groups that it suits, and the requests that create it under `K`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Fixture(&'static str, &'static str);

const ABSENT: Fixture = Fixture("", "");
const FIXTURES: [Fixture; 15] = [
    Fixture("string bitmap generic server", "SET K 10"),
    Fixture("string bitmap generic", "SET K 10 PXAT 8000000000000"),
    Fixture("string", "SET K v"),
    // This string has pages.
    Fixture("string bitmap generic", "SET K 10 PXAT 8000000000000; SETRANGE K 33000 x"),
    Fixture("hyperloglog", "PFADD K x f"),
    Fixture("hash", "HSET K x 1 f 2; HPEXPIREAT K 8000000000000 FIELDS 1 f"),
    Fixture("hash", "HSET K f 1"),
    Fixture("list generic", "RPUSH K 1 0 1 3"),
    Fixture("list", "RPUSH K x"),
    Fixture("set", "SADD K x 1 f"),
    Fixture("set", "SADD K x"),
    Fixture("sorted-set", "ZADD K 1 1 2 f 3 x"),
    Fixture("sorted-set", "ZADD K 1 x"),
    Fixture("geo", "GEOADD K 1 1 x 2 2 f"),
    Fixture(
        "stream",
        "XADD K 1 f v; XADD K 2 f v; XADD K 3 f v; XGROUP CREATE K 0 2; XGROUP CREATE K x 0; \
         XCLAIM K 0 x 0 1 2 IDLE 9000000 FORCE RETRYCOUNT 1; XGROUP CREATE K g 0; \
         XGROUP CREATECONSUMER K x x",
    ),
];

impl Fixture {
    pub(crate) fn requests(&self, key: &str) -> impl Iterator<Item = Request> {
        let lines = self.1.split_terminator("; ");
        lines.map(move |line| {
            words(line).iter().map(|it| if it == "K" { key } else { it }.into()).collect()
        })
    }
}

/// A request, and the initial values of its keys.
#[derive(Clone, Debug)]
pub(crate) struct Case {
    pub(crate) command: &'static Command,
    template: Request,
    /// The position of each key among the arguments, with its index in `fixtures`.
    key_positions: Vec<(usize, usize)>,
    pub(crate) fixtures: Vec<&'static Fixture>,
}

impl std::fmt::Display for Case {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let keys: Vec<_> = (0..self.fixtures.len()).map(|it| format!("k{it}")).collect();
        let values: Vec<_> = self.fixtures.iter().map(|it| format!("{:.24}", it.1)).collect();
        write!(f, "{} after {values:?}", self.request(&keys).join(" "))
    }
}

impl Case {
    /// Returns true if the request has this argument, in any case.
    pub(crate) fn has_word(&self, word: &str) -> bool {
        self.template.iter().any(|it| it.eq_ignore_ascii_case(word))
    }

    /// Returns the cases of a request for the initial values that suit it, and for one that does not.
    fn variants(command: &'static Command, template: &Request) -> Vec<Self> {
        let arguments: Vec<&[u8]> = template.iter().map(String::as_bytes).collect();
        let mut names = Vec::new();
        let mut key_positions = Vec::new();
        for position in command.key_positions(&arguments) {
            if !names.contains(&arguments[position]) {
                names.push(arguments[position]);
            }
            key_positions.extend(
                names
                    .iter()
                    .position(|it| *it == arguments[position])
                    .map(|index| (position, index)),
            );
        }
        let suits = |it: &&Fixture| it.0.split(' ').any(|group| group == command.group);
        let (suitable, others): (Vec<_>, Vec<_>) = FIXTURES.iter().partition(suits);
        let mut lists = Vec::new();
        for fixture in suitable.into_iter().chain([&ABSENT, others[0]]) {
            lists.push(vec![fixture; names.len()]);
            for absent in (0..names.len()).filter(|_| names.len() > 1 && *fixture != ABSENT) {
                let mut list = vec![fixture; names.len()];
                list[absent] = &ABSENT;
                lists.push(list);
            }
        }
        let case = |fixtures| Self {
            command,
            template: template.clone(),
            key_positions: key_positions.clone(),
            fixtures,
        };
        lists.into_iter().filter(|it| (1..=3).contains(&it.len())).map(case).collect()
    }

    /// Returns the request with these keys.
    pub(crate) fn request(&self, keys: &[String]) -> Request {
        let mut request = self.template.clone();
        for (position, index) in &self.key_positions {
            request[*position].clone_from(&keys[*index]);
        }
        request
    }

    /// Returns the requests that give the keys their initial values.
    pub(crate) fn preparation(&self, keys: &[String]) -> Vec<Request> {
        self.fixtures.iter().zip(keys).flat_map(|(fixture, key)| fixture.requests(key)).collect()
    }

    /// Runs the case in a transaction, which does not block and reads the clock once. Returns `None`
    /// if the case would block, or depends on the time.
    fn classify(&self, client: &mut Client) -> Option<Behaviour> {
        let keys: Vec<_> = (0..self.fixtures.len()).map(|it| format!("k{it}")).collect();
        let probe = |key: &String| {
            let mut field_ttls = words(&format!("HPTTL {key} FIELDS {}", self.template.len() - 1));
            field_ttls.extend_from_slice(&self.template[1..]);
            [words(&format!("DUMP {key}")), words(&format!("PTTL {key}")), field_ttls]
        };
        let probes: Vec<_> = keys.iter().flat_map(probe).collect();
        let (preparation, request) = (self.preparation(&keys), [self.request(&keys)]);
        let cleanup = [words("DEL k0 k1 k2")];
        let requests = [&preparation[..], &probes, &request, &probes, &cleanup].concat();
        let replies = transact(client, &requests)?;
        let (before, rest) = replies[preparation.len()..].split_at(probes.len());
        let (reply, after) = (&rest[0], &rest[1..=probes.len()]);
        let is_blocked = self.command.has(Flag::Blocking) && *reply == Value::Null;
        if is_blocked || after.iter().any(expires_soon) {
            return None;
        }
        let changes = before.iter().zip(after).map(|(old, new)| (old != new, *new == Value::Null));
        let options = self.template[1..].iter().filter(|it| is_keyword(it) && !is_error(reply));
        Some(Behaviour {
            is_error: is_error(reply),
            is_read: before == after,
            reply: reply_class(reply),
            changes: changes.collect(),
            options: options.cloned().collect(),
        })
    }
}

/// What distinguishes the cases of a command. The most valuable ones sort first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Behaviour {
    is_error: bool,
    is_read: bool,
    options: BTreeSet<String>,
    reply: String,
    /// For each property of each key: whether it has changed, and whether it is absent.
    changes: Vec<(bool, bool)>,
}

/// Returns the replies of a transaction, or `None` if a request cannot be queued.
fn transact(client: &mut Client, requests: &[Request]) -> Option<Vec<Value>> {
    client.send_raw(&[encode(&["MULTI"]), encode_all(requests), encode(&["EXEC"])].concat());
    for _ in 0..=requests.len() {
        _ = client.reply_bytes();
    }
    Some(client.reply()).filter(|it| !is_error(it)).map(|it| items(&it).to_vec())
}

fn expires_soon(reply: &Value) -> bool {
    match reply {
        Value::Integer(millis) => (0..TTL_MILLIS_MIN).contains(millis),
        Value::Array(fields) => fields.iter().any(expires_soon),
        _ => false,
    }
}

fn reply_class(reply: &Value) -> String {
    match reply {
        Value::Error(text) => String::from_utf8_lossy(&text[..3]).into_owned(),
        Value::Integer(_) => integer::<i64>(reply).signum().to_string(),
        Value::Array(items) if items.is_empty() => "empty".to_owned(),
        Value::Null => "null".to_owned(),
        _ => "value".to_owned(),
    }
}

pub(crate) fn is_error(reply: &Value) -> bool {
    matches!(reply, Value::Error(_))
}

fn is_keyword(word: &str) -> bool {
    word.len() > 1 && word.bytes().all(|it| it.is_ascii_uppercase())
}

/// Splits a line at spaces.
pub(crate) fn words(line: &str) -> Request {
    line.split(' ').map(str::to_owned).collect()
}

fn command_of(request: &Request) -> Option<&'static Command> {
    let arguments: Vec<&[u8]> = request.iter().map(String::as_bytes).collect();
    lookup(&arguments).filter(|it| it.accepts_arity(arguments.len()))
}

/// Returns the requests in the table of permissions, which names every command.
pub(crate) fn listed_requests() -> Vec<(&'static Command, Request)> {
    let table = std::fs::read_to_string(format!("{TABLES}/acl.txt")).expect("the table exists");
    let rows = table.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let requests = rows.filter_map(|row| row[5..].split('|').next()).map(|it| words(it.trim()));
    requests.filter_map(|request| Some((command_of(&request)?, request))).collect()
}

/// Returns the requests of the tables of replies, apart from those that need much memory or time.
fn example_requests() -> Vec<Request> {
    let is_small = |word: &String| {
        let is_large = |number: i64| !(-100..100_000).contains(&number);
        word.len() < 32 && !word.parse().is_ok_and(is_large)
    };
    let entries = std::fs::read_dir(TABLES).expect("the tables exist");
    let paths: BTreeSet<_> = entries.map(|it| it.expect("the entry is readable").path()).collect();
    let mut requests = Vec::new();
    for path in paths.iter().filter(|it| !it.ends_with("acl.txt")) {
        let scenarios = parse(&std::fs::read_to_string(path).expect("the table is text"));
        for step in scenarios.into_iter().flat_map(|it| it.steps) {
            let characters = |bytes: Vec<u8>| bytes.into_iter().map(char::from).collect();
            let request: Request = step.args.into_iter().map(characters).collect();
            if request.iter().all(is_small) {
                requests.push(request);
            }
        }
    }
    requests
}

/// Returns `request` with one word in its first placeholders, and another in the rest.
fn fillings(request: &Request) -> Vec<Request> {
    let places: Vec<_> = (0..request.len()).filter(|at| request[*at] == PLACEHOLDER).collect();
    let mut filled = vec![request.clone()];
    for first_count in 0..places.len() {
        for (first, rest) in WORDS.iter().flat_map(|it| WORDS.map(|other| (*it, other))) {
            let mut request = request.clone();
            for (index, at) in places.iter().enumerate() {
                request[*at] = if index < first_count { first } else { rest }.to_owned();
            }
            if !filled.contains(&request) {
                filled.push(request);
            }
        }
    }
    filled
}

/// Returns `request` with the names in the fixtures, and with distant expiries.
fn adaptations(request: &Request) -> Vec<Request> {
    let is_number = |word: &String| word.parse::<u32>().is_ok_and(|it| it >= 10);
    let with_time = |time: &str| -> Request {
        request.iter().map(|it| if is_number(it) { time } else { it }.to_owned()).collect()
    };
    let mut renamed = request.clone();
    if let Some(fields) = request.iter().position(|it| it == "FIELDS") {
        renamed.iter_mut().skip(fields + 2).take(1).for_each(|it| *it = "f".to_owned());
    }
    let mut all = vec![renamed];
    all.extend(FAR_TIMES.map(with_time));
    all.dedup();
    all
}

/// Returns some fillings of the `listed` requests that succeed, with one that writes if there is any.
fn valid_fillings(
    client: &mut Client,
    command: &'static Command,
    listed: &[Request],
) -> Vec<Request> {
    let mut valid = Vec::new();
    let mut needs_write = command.has(Flag::Write);
    for request in listed.iter().flat_map(fillings) {
        if valid.len() >= CANDIDATE_COUNT_MAX && !needs_write {
            break;
        }
        let case = Case::variants(command, &request).into_iter().next();
        let Some(behaviour) = case.and_then(|it| it.classify(client)) else { continue };
        if !behaviour.is_error && (valid.len() < CANDIDATE_COUNT_MAX || !behaviour.is_read) {
            needs_write &= behaviour.is_read;
            valid.push(request);
        }
    }
    valid
}

/// Returns the cases of one command, the most valuable first.
fn select(
    client: &mut Client,
    command: &'static Command,
    listed: &[Request],
    examples: &[Request],
) -> Vec<Case> {
    let mut candidates = valid_fillings(client, command, listed);
    let mut option_sets = BTreeSet::new();
    let has_new_options = |request: &&Request| {
        let options: Vec<_> = request.iter().filter(|it| is_keyword(it)).cloned().collect();
        option_sets.insert(options)
    };
    let examples = examples.iter().filter(has_new_options).take(CANDIDATE_COUNT_MAX);
    candidates.extend(examples.flat_map(adaptations));
    candidates.extend(listed.iter().cloned());
    let mut kept = BTreeMap::new();
    for case in candidates.iter().flat_map(|it| Case::variants(command, it)) {
        if let Some(behaviour) = case.classify(client) {
            kept.entry(behaviour).or_insert(case);
        }
    }
    kept.into_values().collect()
}

/// Returns true if the cases cover the command. Scripts and `WATCH` are parts of the routes.
fn has_cases(command: &Command) -> bool {
    command.keys.first > 0
        && !command.is_script()
        && !command.has(Flag::Internal)
        && !command.has(Flag::Watches)
}

/// The cases of each command that has keys.
pub(crate) static CASES: LazyLock<Vec<Vec<Case>>> = LazyLock::new(|| {
    let node = Node::on_one_core();
    let mut client = node.connect();
    let mut examples: BTreeMap<&str, Vec<Request>> = BTreeMap::new();
    for request in example_requests() {
        if let Some(command) = command_of(&request) {
            examples.entry(command.name).or_default().push(request);
        }
    }
    let listed = listed_requests();
    let cases_of = |command: &'static Command| {
        let own = listed.iter().filter(|it| it.0.name == command.name);
        let own: Vec<_> = own.map(|it| it.1.clone()).collect();
        let examples = examples.remove(command.name).unwrap_or_default();
        let cases = select(&mut client, command, &own, &examples);
        assert!(!cases.is_empty(), "{} needs an example in {TABLES}", command.name);
        cases
    };
    all().iter().filter(|it| has_cases(it)).map(cases_of).collect()
});

/// A command that never succeeds, or a write that never changes anything, would pass every comparison.
#[test]
#[ignore = "slow"]
fn every_command_has_an_effective_case() {
    let node = Node::on_one_core();
    let mut client = node.connect();
    let mut is_effective = |case: &Case| {
        let behaviour = case.classify(&mut client).expect("the case was selected");
        !behaviour.is_error && behaviour.is_read != case.command.has(Flag::Write)
    };
    let best = CASES.iter().map(|cases| &cases[0]);
    let lacking: Vec<_> = best.filter(|it| !is_effective(it)).map(|it| it.command.name).collect();
    assert!(lacking.is_empty(), "{lacking:?} need a better example in {TABLES}");
}
