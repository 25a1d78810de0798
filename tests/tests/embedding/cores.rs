//! Multiple cores act as one store: commands with keys on different cores, the distribution of
//! clients across cores, and continued service after a core panics.

use std::sync::Arc;
use std::sync::mpsc::channel;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures_lite::future::{block_on, pending};
use gridkv::{Error, Outcome};
use gridkv_core::resp::Value;
use gridkv_tests::client::{
    Client, bulk, encode, encode_line, items, numbered_keys, ok, simple, text, variadic,
};
use gridkv_tests::node::{Node, SHAPES, builder, with};
use gridkv_tests::server::http_get;
use gridkv_tests::stores::panicking_store::{POISON, with_panicking_store};
use gridkv_tests::wait_for;

use crate::clients_per_core;

/// Connects clients sequentially, so that each core gets the same number.
fn connect_evenly(node: &Node, count: usize) -> Vec<Client> {
    let connect = |_| {
        let mut client = node.connect();
        assert_eq!(client.cmd("ECHO here"), bulk("here"));
        client
    };
    (0..count).map(connect).collect()
}

#[test]
#[ignore = "slow"]
fn commands_on_many_keys_reach_all_cores() {
    for node in Node::of_each_shape() {
        let mut client = node.connect();
        let keys = numbered_keys(1_000);
        let args = |name: &str| variadic(name, &keys);
        let pairs = || keys.iter().flat_map(|key| [key.clone(), format!("{key}!")]);
        client.call_ok(&variadic("MSET", pairs()));
        assert_eq!(client.call(&args("EXISTS")), Value::Integer(1_000));
        let values = keys.iter().map(|key| bulk(format!("{key}!"))).collect();
        assert_eq!(client.call(&args("MGET")), Value::Array(values));
        let set_new = variadic("MSETNX fresh 1", pairs());
        assert_eq!(client.call(&set_new), Value::Integer(0));
        assert_eq!(client.cmd("EXISTS fresh"), Value::Integer(0));
        assert_eq!(client.call(&args("TOUCH")), Value::Integer(1_000));
        assert_eq!(client.cmd("DBSIZE"), Value::Integer(1_000));
        assert_eq!(client.call(&args("DEL")), Value::Integer(1_000));
        assert_eq!(client.call(&args("UNLINK")), Value::Integer(0));
        assert_eq!(client.call(&set_new), Value::Integer(1));
        assert_eq!(client.cmd("DBSIZE"), Value::Integer(1_001));
        node.stop();
    }
}

/// A command with more keys than the outstanding-request window completes without further input
/// from the client.
#[test]
fn very_wide_command_needs_no_more_input() {
    let node = Node::on_two_cores();
    for shard in [0, 1] {
        // Use more keys than a connection's initial window of 16 outstanding requests, but fewer
        // than a long command has.
        let args = variadic("MGET", node.shard_keys(shard, 100));
        // Use a new connection each time, because an old connection's window has grown.
        assert_eq!(node.connect().call(&args), Value::Array(vec![Value::Null; 100]));
    }
    node.stop();
}

#[test]
fn rename_across_cores_keeps_value_and_expiry() {
    let node = Node::on_two_cores();
    let (first, second) = (&node.shard_keys(0, 1)[0], &node.shard_keys(1, 1)[0]);
    for (from, to) in [(first, second), (second, first)] {
        let mut client = node.connect();
        client.call_ok(&["SET", from, "value", "PXAT", "9999999999999"]);
        assert_eq!(client.call(&["COPY", from, to]), Value::Integer(1));
        assert_eq!(client.call(&["PEXPIRETIME", to]), Value::Integer(9_999_999_999_999));
        assert_eq!(client.call(&["RENAMENX", from, to]), Value::Integer(0));
        assert_eq!(client.call(&["DEL", to]), Value::Integer(1));
        assert_eq!(client.call(&["RENAMENX", from, to]), Value::Integer(1));
        assert_eq!(items(&client.call(&["MGET", from, to])), [Value::Null, bulk("value")]);
        assert_eq!(client.call(&["PEXPIRETIME", to]), Value::Integer(9_999_999_999_999));
        client.call_ok(&["SET", from, "other"]);
        client.call_ok(&["RENAME", from, to]);
        assert_eq!(client.call(&["GET", to]), bulk("other"));
        assert_eq!(client.call(&["TTL", to]), Value::Integer(-1));
        assert_eq!(client.call(&["LCS", from, to]), bulk(""));
        assert_eq!(client.call(&["DEL", from, to]), Value::Integer(1));
    }
    node.stop();
}

/// Several clients set the same keys, which span both cores, each to its own value. At most one
/// client may win each round. After all replies have arrived, either all keys hold the winner's
/// value or none of them exists.
#[test]
#[ignore = "slow"]
fn msetnx_sets_all_keys_or_none() {
    const WRITERS: usize = 4;
    let node = Node::on_two_cores();
    let keys = [node.shard_keys(0, 3), node.shard_keys(1, 3)].concat();
    let mut reader = node.connect();
    let mut win_count = 0;
    let mut clients: Vec<Client> = (0..WRITERS).map(|_| node.connect()).collect();
    for round in 0..400 {
        for (writer, client) in clients.iter_mut().enumerate() {
            let value = format!("{round}:{writer}");
            let mut args = vec!["MSETNX".to_owned()];
            for offset in 0..keys.len() {
                args.extend([keys[(offset + writer) % keys.len()].clone(), value.clone()]);
            }
            client.send(&args);
        }
        let wins: Vec<bool> =
            clients.iter_mut().map(|it| it.reply() == Value::Integer(1)).collect();
        let winners: Vec<usize> = (0..WRITERS).filter(|writer| wins[*writer]).collect();
        assert!(winners.len() <= 1, "round {round}: {winners:?}");
        let get = variadic("MGET", &keys);
        let expected = winners.first().map_or(Value::Null, |it| bulk(format!("{round}:{it}")));
        assert_eq!(reader.call(&get), Value::Array(vec![expected; keys.len()]), "round {round}");
        win_count += winners.len();
        reader.call(&variadic("DEL", &keys));
    }
    assert!(win_count > 0, "no client won in 400 rounds");
    node.stop();
}

#[test]
fn counters_on_all_cores_lose_no_increment() {
    const CLIENTS: usize = 6;
    const INCREMENTS: usize = 300;
    let node = Node::start(SHAPES[2]);
    let keys = node.key_per_shard();
    std::thread::scope(|scope| {
        for _ in 0..CLIENTS {
            let (mut client, keys) = (node.connect(), &keys);
            scope.spawn(move || {
                for _ in 0..INCREMENTS {
                    keys.iter().for_each(|key| client.send(&["INCR", key]));
                }
                let is_number = |_: usize| matches!(client.reply(), Value::Integer(_));
                assert!((0..INCREMENTS * keys.len()).all(is_number));
            });
        }
    });
    let mut client = node.connect();
    for key in &keys {
        assert_eq!(client.call(&["GET", key]), bulk((CLIENTS * INCREMENTS).to_string()));
    }
    node.stop();
}

#[test]
fn clients_are_spread_over_the_cores_evenly() {
    let node = Node::open(with(builder(SHAPES[1]), "admin", "127.0.0.1:0"));
    let clients: Vec<Client> = (0..100).map(|_| node.connect()).collect();
    let counts = || clients_per_core(&node);
    wait_for("all clients are served", || counts().iter().sum::<usize>() == 100);
    let core_count = node.engine().core_count();
    for count in counts() {
        assert!(count.abs_diff(100 / core_count) <= 2, "{:?}", counts());
    }
    drop(clients);
    wait_for("no client is left", || counts().iter().sum::<usize>() == 0);
    node.stop();
}

/// Makes the core that owns `key` panic.
fn panic_on(node: &Node, key: &str) {
    assert_eq!(node.blocking().set(key, POISON), Err(Error::Interrupted));
    assert_eq!(Error::Interrupted.outcome(), Outcome::Unknown);
    wait_for("the core has stopped", || !node.handle().stopped_cores().is_empty());
}

#[test]
fn panic_stops_only_its_own_core() {
    let node = Node::open(with(with_panicking_store(builder(SHAPES[1])), "admin", "127.0.0.1:0"));
    let (dead, alive) = (&node.shard_keys(1, 1)[0], &node.shard_keys(0, 1)[0]);
    let mut clients = connect_evenly(&node, 8);
    for client in &mut clients {
        client.call_ok(&["SET", alive, "value"]);
    }
    panic_on(&node, dead);
    // The stopped core's clients are disconnected, but the other core's are not.
    clients.iter_mut().for_each(|client| client.send(&["GET", alive]));
    let replies: Vec<_> = clients.iter_mut().map(Client::try_reply_bytes).collect();
    let served = replies.iter().filter(|reply| reply.is_ok()).count();
    assert_eq!(served, 4, "{replies:?}");
    let mut client = node.connect();
    assert_eq!(client.call(&["GET", alive]), bulk("value"));
    for line in [
        format!("GET {dead}"),
        format!("MGET {alive} {dead}"),
        format!("RENAME {dead} {alive}"),
        format!("DEL {alive} {dead}"),
        "DBSIZE".to_owned(),
        "INFO".to_owned(),
        "SCAN 0 COUNT 100000".to_owned(),
        format!("MSETNX {dead} 1 fresh 2"),
        "FLUSHALL".to_owned(),
        "RANDOMKEY".to_owned(),
        "CLIENT LIST".to_owned(),
    ] {
        let reply = client.cmd(&line);
        let text = match &reply {
            Value::Array(parts) => text(&parts[1]),
            other => text(other),
        };
        assert!(text.contains("stopped"), "{line}: {reply:?}");
    }
    let store = node.blocking();
    assert_eq!(store.get(dead), Err(Error::CoreStopped { core: 1 }));
    assert_eq!(store.set(alive, "again"), Ok(()));
    assert_eq!(http_get(node.admin(), "/healthz"), (503, "stopped cores: [1]\n".to_owned()));
    assert!(node.shutdown().is_err(), "shutdown reports the panic");
}

/// The executor calls a timer's waker outside of any task.
#[test]
fn panic_outside_a_task_stops_its_core() {
    struct Panicking;
    impl Wake for Panicking {
        fn wake(self: Arc<Self>) {
            panic!("on purpose");
        }
    }
    let node = Node::open(with(builder(SHAPES[1]), "admin", "127.0.0.1:0"));
    let (dead, alive) = (&node.shard_keys(1, 1)[0], &node.shard_keys(0, 1)[0]);
    let mut clients = connect_evenly(&node, 2);
    let _task = block_on(node.handle().spawn_on(dead, async |local| {
        let waker = Waker::from(Arc::new(Panicking));
        loop {
            let mut timer = Box::pin(local.sleep(Duration::from_millis(5)));
            if timer.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
                return pending::<()>().await;
            }
        }
    }));
    wait_for("the core has stopped", || node.handle().stopped_cores() == [1]);
    clients.iter_mut().for_each(|client| client.send(&["PING"]));
    assert_eq!(clients.iter_mut().flat_map(Client::try_reply_bytes).count(), 1);
    assert_eq!(node.blocking().get(dead), Err(Error::CoreStopped { core: 1 }));
    assert_eq!(node.blocking().set(alive, "value"), Ok(()));
    assert_eq!(http_get(node.admin(), "/healthz"), (503, "stopped cores: [1]\n".to_owned()));
    assert!(node.shutdown().is_err(), "shutdown reports the panic");
}

/// Clients of a dead core do not count towards the connection limit.
#[test]
fn dead_cores_clients_free_the_limit() {
    let node = Node::open(with(with_panicking_store(builder(SHAPES[1])), "max_clients", "4"));
    let (dead, alive) = (&node.shard_keys(1, 1)[0], &node.shard_keys(0, 1)[0]);
    let mut clients = connect_evenly(&node, 4);
    clients.iter_mut().for_each(|client| client.call_ok(&["SET", alive, "value"]));
    panic_on(&node, dead);
    // Two of the four clients are gone, so two new ones can connect.
    for _ in 0..2 {
        let mut client = node.connect();
        assert_eq!(client.call(&["GET", alive]), bulk("value"));
        clients.push(client);
    }
    assert_eq!(node.shutdown().unwrap_err().panicked, [1]);
}

/// Covers client requests and embedded API calls that are in flight when a core stops.
#[test]
#[ignore = "slow"]
fn requests_to_a_stopping_core_are_answered() {
    for round in 0..10 {
        let node = Node::open(with_panicking_store(builder(SHAPES[1])));
        let dead = node.shard_keys(1, 1)[0].clone();
        let callers: [_; 8] = std::array::from_fn(|caller| {
            let (handle, dead) = (node.handle(), dead.clone());
            std::thread::spawn(move || {
                // Issue far more concurrent calls than the mailbox holds, until one fails.
                loop {
                    let calls = (0..400).map(|_| handle.set(&dead, format!("{caller}")));
                    if block_on(join_all(calls)).iter().any(Result::is_err) {
                        return;
                    }
                }
            })
        });
        let alive = node.shard_keys(0, 1)[0].clone();
        let transaction = ["MULTI", &format!("SET {alive} v"), &format!("SET {dead} v"), "EXEC"];
        let transaction = transaction.map(encode_line).concat();
        let mut transaction_clients: Vec<Client> = (0..4).map(|_| node.connect()).collect();
        transaction_clients.iter_mut().for_each(|client| client.send_raw(&transaction.repeat(100)));
        // These clients must also be served while the target core's mailbox is full.
        let mut clients = connect_evenly(&node, 4);
        for client in &mut clients {
            let incr = encode(&["INCR", "counter"]).repeat(200);
            client.send_raw(&[incr, encode(&["GET", &dead]).repeat(200)].concat());
        }
        panic_on(&node, &dead);
        for client in clients.iter_mut().chain(&mut transaction_clients) {
            // Each request gets a reply, unless its connection belonged to the stopped core and is
            // closed.
            let end = (0..400).find_map(|_| client.try_reply_bytes().err());
            assert_ne!(end, Some(gridkv_tests::client::ReadEnd::TimedOut));
        }
        // Transactions that were lost with the stopped core must not leave locks on the other core.
        node.connect().call_ok(&["SET", &alive, "after"]);
        wait_for("every caller has failed", || callers.iter().all(|thread| thread.is_finished()));
        callers.into_iter().for_each(|thread| thread.join().unwrap());
        assert!(node.shutdown().is_err(), "round {round}");
    }
}

/// Polls all futures concurrently until all have completed.
async fn join_all<T>(futures: impl Iterator<Item = impl Future<Output = T>>) -> Vec<T> {
    let mut waiting: Vec<_> = futures.map(Box::pin).collect();
    let mut results = Vec::new();
    std::future::poll_fn(|context| {
        waiting.retain_mut(|future| {
            let Poll::Ready(result) = future.as_mut().poll(context) else { return true };
            results.push(result);
            false
        });
        if waiting.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    results
}

/// A slow core delays only the clients that depend on it.
#[test]
#[ignore = "slow"]
fn slow_core_delays_only_its_callers() {
    let node = Node::on_two_cores();
    let store = node.blocking();
    let (fast_key, slow_key) = (&node.shard_keys(0, 1)[0], &node.shard_keys(1, 1)[0]);
    store.set(fast_key, "value").unwrap();
    let mut clients = connect_evenly(&node, 4);
    for client in &mut clients {
        assert_eq!(client.call(&["GET", fast_key]), bulk("value"));
    }
    let (release, released) = channel::<()>();
    let (blocked, is_blocked) = channel();
    let key = slow_key.clone();
    let blocker = std::thread::spawn(move || {
        store.run_on([key], move |_| (blocked.send(()), released.recv())).map(drop)
    });
    is_blocked.recv().unwrap();
    // Only the clients of the unblocked core get replies.
    clients.iter_mut().for_each(|client| client.send(&["PING"]));
    let mut served = Vec::new();
    wait_for("two clients have a reply", || {
        served.extend(clients.extract_if(.., |client| !client.has_no_input()));
        served.len() == 2
    });
    let (mut greedy, mut other) = (served.remove(0), served.remove(0));
    for client in [&mut greedy, &mut other] {
        assert_eq!(client.reply(), simple("PONG"));
    }
    // Send more bytes than may be outstanding to one core.
    let value = "v".repeat(8 << 20);
    let mut send = greedy.sender();
    let requests = encode(&["SET", slow_key, &value]).repeat(6);
    let sending = std::thread::spawn(move || send(&requests));
    for _ in 0..5_000 {
        assert_eq!(other.call(&["GET", fast_key]), bulk("value"));
    }
    release.send(()).unwrap();
    (0..6).for_each(|_| assert_eq!(greedy.reply(), ok()));
    sending.join().unwrap();
    blocker.join().unwrap().unwrap();
    node.stop();
}

/// A thread that becomes a core still belongs to the application, and is not pinned. If it were,
/// any threads that it spawned would inherit the pinning.
#[test]
fn cores_are_pinned_as_configured() {
    let cpu_count = || rustix::thread::sched_getaffinity(None).unwrap().count();
    let all = cpu_count();
    for (is_pinned, expected) in [(true, 1), (false, all)] {
        let node = Node::open(builder(SHAPES[1]).pinned(is_pinned));
        let found = node.blocking().run_on(["key"], move |_| cpu_count());
        assert_eq!(found, Ok(expected));
        node.stop();
    }
    let core = builder(SHAPES[1]).open_local().unwrap();
    assert_eq!(cpu_count(), all);
    assert_eq!(core.shutdown(), Ok(()));
}

#[test]
fn library_has_conservative_defaults() {
    let builder = || gridkv::Engine::builder().storage("memory");
    let engine = builder().open().unwrap();
    assert_eq!(engine.core_count(), 1);
    assert_eq!((engine.listen_address(), engine.admin_address()), (None, None));
    let allowed = || rustix::thread::sched_getaffinity(None).unwrap().count();
    assert_eq!(engine.handle().blocking().run_on([""], move |_| allowed()), Ok(allowed()));
    let portable = builder().set("runtime", "portable").unwrap().open().unwrap();
    assert_eq!(portable.runtime(), gridkv::config::RuntimeKind::Portable);
}
