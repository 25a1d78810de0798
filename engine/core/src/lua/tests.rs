use std::rc::Rc;
use std::time::Duration;

use gridkv_cluster::{ShardRange, Token};
use gridkv_storage::MemoryStorage;

use crate::account::{RequestLimits, WorkBudget};
use crate::clock::ManualClock;
use crate::commands::table::find;
use crate::error::Halt;
use crate::exec::attempt::{Attempt, Detached, Work};
use crate::exec::scope::Reach;
use crate::exec::transaction::Transaction;
use crate::machine::tests::{store_options, token_key};
use crate::pubsub::published;
use crate::reply_to::PartOutcome;
use crate::resp::Protocol;
use crate::resp::failure::Failure;
use crate::resp::reply::encode_error;
use crate::shard::{Layout, ShardOptions, Shards, View};

const TOO_SLOW: &str =
    "-ERR the script exceeded its time limit and was rolled back (script_timeout)|";
const TOO_LARGE: &str =
    "-OOM the request needs more than 33554432 bytes of memory (request_memory)|";

/// Creates a shard whose clock advances only by `step` on each reading.
fn shard(step: Duration) -> Shards {
    let store = MemoryStorage::new(&store_options(ShardRange::new(0, 1)));
    let options = ShardOptions::new(token_key(), 16 << 20);
    let clock = Rc::new(ManualClock { step, ..ManualClock::default() });
    let budget = WorkBudget::new(clock);
    budget.limits().set(RequestLimits {
        bytes: 32 << 20,
        script_time: Duration::from_millis(50),
        ..RequestLimits::DEFAULT
    });
    Shards::new(Layout { shard_count: 1, core_count: 1 }, 0, vec![Box::new(store)], options, budget)
}

struct Script(Rc<Transaction>);

impl Script {
    fn run(&self, view: &mut View, out: &mut Vec<u8>) -> PartOutcome {
        let replies = view.transaction(|view| self.0.run(view, &[], Reach::None));
        match replies {
            Ok(replies) => out.extend(published::detach(&replies.out).0),
            Err(Halt::Wait(_)) => {}
            Err(error) => out.extend(encode_error(Failure::from(error))),
        }
        PartOutcome::Reply
    }
}

impl Work for Script {
    fn run_inline(&mut self, shards: &mut Shards, out: &mut Vec<u8>) -> PartOutcome {
        self.run(shards.by_index(0), out)
    }

    fn detach(&mut self) -> Option<Detached> {
        let script = Self(Rc::clone(&self.0));
        Some(Box::new(move |view, out| script.run(view, out)))
    }
}

/// Runs a request, and returns its reply in the notation of `cases.txt`.
fn send(shard: &mut Shards, protocol: Protocol, args: &[&str]) -> String {
    let args: Vec<&[u8]> = args.iter().map(|it| it.as_bytes()).collect();
    let (mut transaction, mut out) =
        (Transaction::single(find(args[0]).unwrap(), &args), Vec::new());
    transaction.protocol = protocol;
    let (mut work, mut attempt) = (Script(Rc::new(transaction)), Attempt::default());
    loop {
        shard.renew_budget();
        let part = attempt.run(shard, Token::MIN, &mut work, &mut out);
        if shard.take_waits().is_empty() {
            part.err().into_iter().for_each(|error| out.extend(encode_error(Failure::from(error))));
            break;
        }
    }
    let show = |byte: &u8| match byte {
        32..127 => char::from(*byte).to_string(),
        _ => format!("\\x{byte:02x}"),
    };
    out.iter().map(show).collect::<String>().replace("\\x0d\\x0a", "|")
}

/// Runs a script with the keys `k0`, `k1`, ...
fn eval(shard: &mut Shards, script: &str, key_count: usize) -> String {
    let keys: Vec<String> = (0..key_count).map(|index| format!("k{index}")).collect();
    let key_count = key_count.to_string();
    let args: Vec<&str> =
        ["EVAL", script, &key_count].into_iter().chain(keys.iter().map(|it| &it[..])).collect();
    send(shard, Protocol::Resp2, &args)
}

#[test]
fn scripts_reply_as_in_valkey() {
    let lines =
        include_str!("cases.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let lines: Vec<&str> = lines.collect();
    let cases: Vec<_> = lines.chunk_by(|_, next| next.starts_with(' ')).collect();
    assert!(cases.len() > 100);
    for case in cases {
        let script = case[0].trim_start_matches("~ ");
        for (protocol, expected) in
            [(Protocol::Resp2, case[1]), (Protocol::Resp3, case[case.len() - 1])]
        {
            let mut shard = shard(Duration::ZERO);
            send(&mut shard, protocol, &["SET", "text", "text"]);
            send(&mut shard, protocol, &["HSET", "hash", "a", "1"]);
            let reply =
                send(&mut shard, protocol, &["EVAL", script, "3", "none", "text", "hash", "0"]);
            let compared = match reply.starts_with('-') {
                true if script != case[0] => "-",
                true => reply.trim_end_matches('|').split(" script: ").next().unwrap(),
                false => &reply,
            };
            assert_eq!(compared, &expected[4..], "{script} in {protocol:?}");
        }
    }
}

#[test]
fn error_names_the_script_and_line() {
    let reply = eval(&mut shard(Duration::ZERO), "\n\nredis.call('nope')", 0);
    let digest = crate::program::digest(b"\n\nredis.call('nope')");
    assert!(reply.ends_with(&format!(" script: {digest}, on @user_script:3.|")), "{reply}");
}

#[test]
fn settings_end_with_their_script() {
    let mut shard = shard(Duration::ZERO);
    let probe = "return {cjson.encode(math.pi), redis.call('get', KEYS[1]) == false, #ARGV}";
    let before = eval(&mut shard, probe, 1);
    let change = "redis.setresp(3) cjson.encode_number_precision(1) math.randomseed(1) ARGV[1] = 1";
    assert_eq!(eval(&mut shard, &format!("{change} return cjson.encode(math.pi)"), 0), "$1|3|");
    assert_eq!(eval(&mut shard, probe, 1), before);
    let draw = "return tostring(math.random())";
    let mut draw_after_seeding = || [change, draw].map(|script| eval(&mut shard, script, 0));
    assert_ne!(draw_after_seeding(), draw_after_seeding());
}

/// The time limit is 500 readings of the clock here. Each script does most of its work in one
/// native call, and would otherwise return nothing.
#[test]
fn time_limit_holds_within_native_calls() {
    let mut shard = shard(Duration::from_micros(100));
    for script in [
        "redis.call('EXISTS', unpack(KEYS))",
        "redis.pcall('MGET', unpack(KEYS))",
        "redis.pcall('BITOP', 'OR', unpack(KEYS))",
        "table.sort(KEYS)",
        "table.sort(KEYS, rawequal)",
        "table.foreachi(KEYS, getmetatable)",
        "pcall(cjson.encode, KEYS)",
        "cjson.decode('[' .. ('1,'):rep(#KEYS) .. '1]')",
        "cmsgpack.pack(KEYS)",
        "cmsgpack.unpack(('\\1'):rep(#KEYS))",
        "struct.size(('b'):rep(#KEYS))",
        "coroutine.resume(coroutine.create(function() for i = 1, #KEYS do end end))",
    ] {
        assert_eq!(eval(&mut shard, script, 3), "$-1|", "{script}");
        assert_eq!(eval(&mut shard, script, 7_900), TOO_SLOW, "{script}");
    }
}

#[test]
fn passing_many_arguments_counts_as_script_time() {
    let mut shard = shard(Duration::from_micros(100));
    assert_eq!(eval(&mut shard, "return #KEYS", 7_900), ":7900|");
    assert_eq!(eval(&mut shard, "return #KEYS", 100_000), TOO_SLOW);
}

/// The matcher cannot be interrupted within a repeated set.
#[test]
fn costly_character_set_is_rejected() {
    let mut shard = shard(Duration::ZERO);
    for call in ["match(p)", "find(p)", "gmatch(p)()", "gsub(p, '')"] {
        let matching = format!("return #{{('a'):rep(12000):{call}}}");
        let script = |len| format!("local p = '^[' .. ('b'):rep({len}) .. 'a]*$' {matching}");
        assert!(eval(&mut shard, &script(10), 0).starts_with(':'), "{call}");
        let reply = eval(&mut shard, &script(12_000), 0);
        assert!(reply.contains("the pattern is too long"), "{call}: {reply}");
    }
}

#[test]
#[ignore = "slow"]
fn writes_of_a_script_are_bounded() {
    let mut shard = shard(Duration::ZERO);
    let grow_each =
        "for _, key in ipairs(KEYS) do pcall(redis.call, 'SETRANGE', key, 4e6, 'x') end return 1";
    assert_eq!(eval(&mut shard, grow_each, 9), TOO_LARGE);
    assert_eq!(send(&mut shard, Protocol::Resp2, &["EXISTS", "k0"]), ":0|");
    assert_eq!(eval(&mut shard, grow_each, 8), ":1|");
    // Only the last value of a key counts.
    let rewrite = "for i = 1, 20 do redis.call('SETRANGE', KEYS[1], 4e6, i) end return 1";
    assert_eq!(eval(&mut shard, rewrite, 1), ":1|");
}

#[test]
#[ignore = "slow"]
fn library_output_is_bounded() {
    let mut shard = shard(Duration::ZERO);
    let setup = "local s = ('x'):rep(2^20) local t = {} for i = 1, 100 do t[i] = s end";
    for call in ["cjson.encode, t", "cmsgpack.pack, t", "struct.pack, ('s'):rep(100), unpack(t)"] {
        let script = format!("{setup} pcall({call}) return 1");
        assert_eq!(eval(&mut shard, &script, 0), TOO_LARGE, "{call}");
    }
    assert_eq!(eval(&mut shard, &format!("{setup} return t"), 0), TOO_LARGE);
}

#[test]
fn argument_tables_keep_nothing_between_scripts() {
    let mut shard = shard(Duration::ZERO);
    let change = "for _, t in ipairs{KEYS, ARGV} do t[1] = nil t[9] = 1 t.a, t.b, t.c = 1, 2, 3 \
                  setmetatable(t, {__metatable = 1, __index = function() return 'leak' end}) end";
    let probe = "local s = '' for _, t in ipairs{KEYS, ARGV} do \
                 for _, v in pairs(t) do s = s .. v end s = s .. (t.z or '') end return s";
    assert_eq!(eval(&mut shard, change, 1), "$-1|");
    assert_eq!(eval(&mut shard, probe, 3), "$6|k0k1k2|");
}

/// With some of these budgets, no memory is left for the error handler.
#[test]
#[ignore = "slow"]
fn lack_of_memory_always_names_the_budget() {
    let mut shard = shard(Duration::ZERO);
    let script = "local t = {} while true do t[#t + 1] = string.format('%s', #t) end";
    for bytes in (16..64).map(|it| it << 16) {
        shard.budget().limits().set(RequestLimits {
            bytes,
            script_time: Duration::from_secs(1),
            ..RequestLimits::DEFAULT
        });
        let expected =
            format!("-OOM the request needs more than {bytes} bytes of memory (request_memory)|");
        assert_eq!(eval(&mut shard, script, 0), expected);
    }
}

#[test]
fn reply_beyond_the_memory_limit_aborts() {
    let script = "local t = {} for i = 1, 40 do \
                  t[i] = select(2, pcall(redis.call, 'getrange', KEYS[1], i, -1)) end return 1";
    let mut shard = shard(Duration::ZERO);
    send(&mut shard, Protocol::Resp2, &["SET", "k0", &"x".repeat(1 << 20)]);
    assert_eq!(eval(&mut shard, script, 1), TOO_LARGE);
    assert_eq!(eval(&mut shard, "return 1", 0), ":1|");
}

#[test]
fn unpacked_sparse_map_has_valkeys_length() {
    let script = r"return #cmsgpack.unpack('\132\4\4\3\3\2\2\6\6')";
    assert_eq!(eval(&mut shard(Duration::ZERO), script, 0), ":4|");
}

#[test]
fn fields_are_found_among_elements() {
    let mut shard = shard(Duration::ZERO);
    for script in [
        "return {1, 2, ok = 'a'}",
        "return {[false] = 1, ok = 'a'}",
        "return {ok = 'a', [3] = 1, [2] = 1, [1] = 1}",
        "local t = {1, 2, 3, 4, ok = 'a'} t[2], t[4] = nil, nil return t",
    ] {
        assert_eq!(eval(&mut shard, script, 0), "+a|", "{script}");
    }
}

#[test]
fn command_arguments_and_replies_are_exact() {
    let mut shard = shard(Duration::ZERO);
    for (argument, expected) in
        [("''", "$0||"), (r"'\r\n\255\r\n'", r"$5||\xff||"), ("-tonumber('0')", "$1|0|")]
    {
        assert_eq!(
            eval(&mut shard, &format!("return redis.call('echo', {argument})"), 0),
            expected
        );
    }
}
