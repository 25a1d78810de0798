//! For any requests in any order, every connection terminates and no core panics.
//!
//! Commands are drawn from the node's own command list, with the required number of arguments or a
//! few more. The arguments are tokens that are meaningful to some command. For longer runs:
//! `FUZZ=1000 cargo test --release -p gridkv-tests fuzz -- --include-ignored`.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};

use fastrand::Rng;
use gridkv_core::resp::Value;
use gridkv_tests::client::{Client, encode, integer, items, text};
use gridkv_tests::node::{Node, SHAPES};
use gridkv_tests::server::ServerProcess;

/// Commands that stop the node, block it, or wait for a caller-specified time.
const EXCLUDED: [&str; 7] =
    ["shutdown", "debug|panic", "debug|sleep", "wait", "waitaof", "client|pause", "monitor"];

/// The arguments to draw from, separated by `|`.
const ARGUMENTS: &[u8] = b"k|{t}a|{t}b|key:1|key:2|key:3|other||\
    0|1|2|-1|7|100|1000|65536|9223372036854775807|-9223372036854775808|9223372036854775808|\
    1e400|-inf|nan|0.1|1.5e3|\xff\x00\r\n|*|k*|[a-|\
    EX|PX|EXAT|PXAT|NX|XX|GT|LT|GET|SET|KEEPTTL|PERSIST|IFEQ|IFNE|IFDEQ|IFDNE|\
    MATCH|COUNT|TYPE|string|LEN|IDX|MINMATCHLEN|WITHMATCHLEN|\
    BIT|BYTE|AND|OR|NOT|DIFF|u8|i64|u64|#1|OVERFLOW|WRAP|SAT|FAIL|INCRBY|\
    REPLACE|DB|quorum|linearizable|default|somebody|on|>word|~k*|+@all|\
    return redis.call('get', KEYS[1])";

/// A command's name, split into command and subcommand, and its arity. A negative arity is a
/// minimum.
type CommandSpec = (Vec<String>, i64);

/// Collects the commands that a node lists.
fn collect_commands(commands: &Value, specs: &mut Vec<CommandSpec>) {
    for fields in items(commands).iter().map(items) {
        let (name, arity) = (text(&fields[0]), integer::<i64>(&fields[1]));
        if !EXCLUDED.contains(&name.as_str()) {
            specs.push((name.split('|').map(str::to_owned).collect(), arity));
        }
        collect_commands(&fields[9], specs);
    }
}

fn random_request(rng: &mut Rng, commands: &[CommandSpec]) -> Vec<Vec<u8>> {
    let (name, arity) = rng.choice(commands).expect("the list is not empty");
    let mut args: Vec<Vec<u8>> = name.iter().map(|arg| arg.as_bytes().to_vec()).collect();
    let count_min = usize::try_from(arity.unsigned_abs()).expect("the arity is small");
    let extra_count = if *arity < 0 || rng.u8(..20) == 0 { rng.usize(..5) } else { 0 };
    let pool: Vec<&[u8]> = ARGUMENTS.split(|byte| *byte == b'|').collect();
    while args.len() < count_min + extra_count {
        let arg = rng.choice(&pool).expect("the list is not empty");
        // Occasionally use a very long argument.
        args.push(if rng.u8(..200) == 0 { arg.repeat(10_000) } else { arg.to_vec() });
    }
    args
}

/// Sends random requests on one connection and waits until it closes.
fn fuzz_connection(node: &Node, rng: &mut Rng, commands: &[CommandSpec]) -> Result<(), String> {
    let requests: Vec<_> = (0..rng.usize(1..60)).map(|_| random_request(rng, commands)).collect();
    let input: Vec<u8> = requests.iter().flat_map(|args| encode(args)).collect();
    let connection = Client::connect(node.address);
    let (mut socket, mut output) = (connection.stream(), Vec::new());
    // The connection may close before everything is sent, because `QUIT` is among the commands.
    let _ = socket.write_all(&input).and_then(|()| socket.shutdown(Shutdown::Write));
    let result = socket.read_to_end(&mut output);
    let is_silent = result.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock);
    if !is_silent && node.blocking().stats().is_ok() {
        return Ok(());
    }
    let preview = |arg: &Vec<u8>| String::from_utf8_lossy(&arg[..arg.len().min(40)]).into_owned();
    let lines = requests.iter().map(|args| args.iter().map(preview).collect::<Vec<_>>().join(" "));
    Err(lines.collect::<Vec<_>>().join("\n"))
}

/// Valid and invalid fragments of admin port requests.
const HTTP_FRAGMENTS: [&str; 20] = [
    "GET ",
    "POST ",
    "PUT ",
    "/metrics",
    "/status",
    "/readyz",
    "/remove?member=a&force=true",
    "/replicas?count=99",
    "/snapshot?name=../../x",
    "/revoke?member=%ff%00",
    "?per_core=1",
    " HTTP/1.1\r\n",
    " HTTP/0.9\r\n",
    "\r\n",
    "\r\n\r\n",
    "Authorization: Basic ",
    "Authorization: Basic OjpDOg==",
    "Host: ",
    "\u{0}",
    "\u{fffd}",
];

#[test]
fn fuzz_admin_port_keeps_serving() {
    let program = ServerProcess::start(&["--admin-auth", "true"]);
    let mut rng = Rng::with_seed(7);
    for _ in 0..400 {
        let fragments = (0..rng.usize(1..12))
            .map(|_| rng.choice(HTTP_FRAGMENTS).expect("the list is not empty"));
        let mut socket = TcpStream::connect(program.admin).expect("the node is listening");
        // The request may be rejected before it is complete.
        let _ = socket.write_all(fragments.collect::<String>().as_bytes());
        let _ = socket.shutdown(Shutdown::Write);
        let _ = socket.read_to_end(&mut Vec::new());
    }
    assert_eq!(program.http_get("/healthz").0, 200);
    assert_eq!(program.http_get("/metrics").0, 200);
}

#[test]
#[ignore = "slow"]
fn fuzz_each_client_request_is_answered() {
    let scale: u64 = std::env::var("FUZZ").map_or(1, |scale| scale.parse().expect("a number"));
    let first = if scale == 1 { 0 } else { fastrand::u64(..) };
    for round in first..first.saturating_add(8 * scale) {
        let mut rng = Rng::with_seed(round);
        let shape = SHAPES[rng.usize(..SHAPES.len())];
        let node = Node::start_with(shape, &[("max_value", "1MiB"), ("max_memory", "256MiB")]);
        let mut commands = Vec::new();
        collect_commands(&node.connect().cmd("COMMAND"), &mut commands);
        for connection in 0..60 {
            if let Err(input) = fuzz_connection(&node, &mut rng, &commands) {
                panic!("round {round}, connection {connection}: hang or crash after\n{input}");
            }
        }
    }
}
