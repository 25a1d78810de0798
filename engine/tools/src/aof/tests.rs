use gridkv_cluster::{ClientSlot, ShardRange, TokenKey, WallTime};
use gridkv_core::commands::table;
use gridkv_core::exec::{Flag, text};
use gridkv_core::rdb::{Entry, Value, dump};
use gridkv_core::types::hash::Fields;
use gridkv_storage::{Eviction, MemoryStorage, Options, Tombstones};
use proptest::prelude::*;

use super::operation::Operation;
use super::*;

const NOW: WallTime = WallTime::from_millis(1_000_000);
const VALUE_BYTES_MAX: usize = 100;

fn replay(memory_bytes_max: Option<u64>) -> Replay {
    let token_key = TokenKey::new([1; TokenKey::BYTES]);
    let options = Options {
        token_key: token_key.clone(),
        range: ShardRange::new(0, 1),
        disk: None,
        memory_bytes_max,
        eviction: Eviction::Refuse,
        tombstones: Tombstones::Drop,
        seed: 1,
    };
    Replay::new(
        Box::new(MemoryStorage::new(&options)),
        token_key,
        VALUE_BYTES_MAX,
        NOW,
        Default::default(),
    )
}

fn split_args(line: &str) -> Vec<Vec<u8>> {
    line.split(' ').map(Vec::from).collect()
}

/// Formats a key as `key=value`, `key={field=value}`, `key:type` or `key?`, with the prefix
/// `database/` and the suffix `@expiry` where they apply.
fn format_key(RecoveredKey { database, key, value, expires_at }: RecoveredKey) -> String {
    let expiry = |at: Option<u64>| at.map(|at| format!("@{at}")).unwrap_or_default();
    let value = match value {
        Ok(Value::String(value)) => format!("={}", value.escape_ascii()),
        Ok(Value::Hash(hash)) => {
            let fields = Fields::new(&hash).live(WallTime::EPOCH).map(|field| {
                let at = expiry(field.expires_at.map(WallTime::as_millis));
                format!("{}={}{at}", text(field.name), text(field.value))
            });
            format!("={{{}}}", fields.collect::<Vec<_>>().join(","))
        }
        Ok(Value::Collection(it)) => format!(":{}({})", it.kind().name(), it.count()),
        Ok(Value::Other(kind)) => format!(":{kind}"),
        Err(_) => "?".to_owned(),
    };
    let database = if database == 0 { String::new() } else { format!("{database}/") };
    format!("{database}{}{value}{}", text(&key), expiry(expires_at))
}

/// Combines a dump and commands as `gridkv import` does, and returns the resulting keys.
fn recover(entries: &[Entry], commands: Vec<Vec<Vec<u8>>>) -> String {
    let (mut replay, mut touched) = (replay(None), TouchedKeys::default());
    commands.iter().for_each(|args| touched.add(args.clone()));
    let (loaded, streamed): (Vec<_>, Vec<_>) =
        entries.iter().cloned().partition(|entry| touched.contains(&entry.key));
    loaded.into_iter().for_each(|entry| replay.load(entry).unwrap());
    commands.into_iter().for_each(|args| replay.apply(args).unwrap());
    let recovered = replay.finish();
    let streamed: Vec<_> = streamed.into_iter().filter_map(|it| recovered.untouched(it)).collect();
    let mut formatted: Vec<_> =
        streamed.into_iter().chain(recovered.into_keys()).map(format_key).collect();
    formatted.sort();
    formatted.join(" ")
}

/// Replays each log on an empty dump, and compares the resulting keys.
fn check(cases: &[(&str, &str)]) {
    check_with_dump(&[], cases);
}

fn entry(database: u64, key: &str) -> Entry {
    Entry { database, key: key.into(), value: Value::String(b"1".to_vec()), expires_at: None }
}

fn check_with_dump(entries: &[Entry], cases: &[(&str, &str)]) {
    for (log, expected) in cases {
        assert_eq!(recover(entries, log.split("; ").map(split_args).collect()), *expected, "{log}");
    }
}

#[test]
fn every_write_command_of_the_table_is_replayed() {
    let writes = table::all().iter().filter(|it| it.has(Flag::Write) && it.keys.first > 0);
    for command in writes.filter(|command| !command.is_script() && !command.has(Flag::Internal)) {
        let mut request = vec![b"1".to_vec(); command.arity.unsigned_abs() as usize];
        request.iter_mut().zip(command.name.split('|')).for_each(|(arg, it)| *arg = it.into());
        if command.name == "xreadgroup" {
            request[4] = b"STREAMS".to_vec();
        }
        let operation = Operation::classify(&request);
        let is_replayed = matches!(operation, Operation::Execute(..) | Operation::Transfer(_));
        let depends_on_server =
            command.name.starts_with("georadius") || command.name == "geosearchstore";
        assert_eq!(is_replayed, !depends_on_server, "{}", command.name);
    }
}

#[test]
fn string_and_hash_commands_are_exact() {
    check(&[
        ("SETNX n 40; INCR n", "n=41"),
        ("MSETEX 2 a 1 b 2 NX PXAT 5000000; APPEND a x", "a=1x@5000000 b=2@5000000"),
        ("SET d 1; DELEX d; SET e 1; DELIFEQ e 1", ""),
        ("SET a 1; SET a 2 IFEQ 1; SET a 3 NX; RENAMENX a b; COPY b c", "b=2 c=2"),
        ("SET a 1; BITOP OR a a a b; MSET c 1 c 2", "a=1 c=2"),
        ("HSETEX h FIELDS 1 f v PXAT 7 FNX", "h={f=v@7}"),
        ("HSET h f v FIELDS w; HPEXPIREAT h 7 FIELDS 1 FIELDS NX", "h={FIELDS=w@7,f=v}"),
        ("HSET h f v; HGETEX h FIELDS 1 f PXAT 7", "h={f=v@7}"),
    ]);
}

#[test]
fn results_that_depend_on_the_server_are_skipped() {
    check(&[
        ("ZADD z 1 a 1 b; ZRANGESTORE d z - + BYLEX; ZREMRANGEBYLEX z - [a", "d:zset(2) z:zset(1)"),
        ("ZADD z 2 a 1 b; ZREMRANGEBYLEX z - [a", "z?"),
        ("ZADD z 2 a 1 b; ZRANGESTORE d z - + BYLEX", "d? z:zset(2)"),
        ("ZADD z 1 a; ZRANGESTORE d z 0 9 BYSCORE LIMIT -1 1", "d? z:zset(1)"),
        ("BITFIELD k OVERFLOW SAT SET i8 0 -9223372036854775808", "k?"),
        ("GEOADD g 1 1 a; GEOSEARCHSTORE d g FROMMEMBER a BYRADIUS 1 km COUNT 1", "d? g:zset(1)"),
        ("GEOADD g 1 1 a; GEORADIUS g 1 1 1 km COUNT 1 STORE d", "d? g:zset(1)"),
    ]);
}

#[test]
fn past_expiry_can_be_extended() {
    check(&[
        ("SET n 1 PXAT 9; INCR n; PEXPIREAT n 5000000 GT", "n=2@5000000"),
        ("HSETEX h PXAT 9 FIELDS 2 f 1 g 1; HINCRBY h f 1; HPERSIST h FIELDS 1 f", "h={f=2,g=1@9}"),
        ("HSET h f 1; PEXPIREAT h 9; HSET h g 2; RENAME h k; PERSIST k", "k={f=1,g=2}"),
    ]);
}

#[test]
fn relative_expiry_counts_from_the_import() {
    check(&[
        ("SETEX a 1 EX; PSETEX b 1 v; SET c EX EX 2", "a=EX@1001000 b=v@1000001 c=EX@1002000"),
        ("SET a EX; SET a 1 IFEQ EX PX 5; MSETEX 1 EX 1 EX 1", "EX=1@1001000 a=1@1000005"),
        ("MSET a 1 b 2; EXPIRE a 1 NX; GETEX b PX 1", "a=1@1001000 b=2@1000001"),
        (
            "HSETEX h FIELDS 1 f v EX 1; HSET h g v; HPEXPIRE h 1 FIELDS 1 g",
            "h={f=v@1001000,g=v@1000001}",
        ),
    ]);
}

#[test]
fn collection_commands_are_replayed() {
    check(&[
        ("SET s 1; SADD a x y; ZUNIONSTORE s 1 a; SREM a x", "a:set(1) s:zset(2)"),
        (
            "RPUSH l x y; PEXPIREAT l 9; COPY l m; LMOVE l n LEFT LEFT",
            "l:list(1)@9 m:list(2)@9 n:list(1)",
        ),
        ("XADD x 1 f v; XADD x MAXLEN = 1 LIMIT 5 2 LIMIT v; XGROUP CREATE x g 0", "x:stream(1)"),
        (
            "RPUSH l 1; SORT l STORE a; SORT l BY w* STORE b; LMOVE b c LEFT LEFT",
            "a:list(1) b? c? l:list(1)",
        ),
        ("GEOADD g 1 1 a 2 2 b; ZREM g a; ZADD g 1 c", "g:zset(2)"),
        ("GEOADD g 1 1 STORE; GEORADIUSBYMEMBER g STORE 1 km STOREDIST s", "g:zset(1) s?"),
    ]);
}

#[test]
fn other_types_replace_and_release_keys() {
    check(&[
        ("SET s 1; ARSET l 0 x; RENAME l s", "s:array"),
        ("ARSET l 0 x; ARDEL l 0; INCR l; ARSET m 0 x; ARDEL m 0; HSETNX m f v", "l=1 m={f=v}"),
        ("ARSET l 0 x; SET l 1 XX; ARSET s 0 x; MSETEX 1 s 2 XX KEEPTTL", "l=1 s=2"),
        ("ARSET z 0 x; DELEX z; ARSET l 0 x; PEXPIREAT l 9", "l:array@9"),
        ("ARSET l 0 x; PEXPIREAT l 9; ARDEL l 0; ARSET l 0 x", "l:array"),
        ("ARSET l 0 x; PEXPIREAT l 9; SET l 1 KEEPTTL", "l?"),
        ("SET user 1; BF.ADD filter user", "filter:module value user=1"),
    ]);
}

#[test]
fn inexact_value_taints_what_depends_on_it() {
    check(&[
        ("NEW p; APPEND p x; SET s 1; BITOP OR d s p; COPY p c", "c? d? p? s=1"),
        ("PFDEBUG TODENSE p; PFMERGE q p; SET q 1; NEW r; DEL r", "p? q=1"),
        ("SET a 1; SETRANGE a 100 x; APPEND a y; SET b x; INCR b", "a? b?"),
        ("MSET a 1 b 2; EVAL script 1 a b", "a? b=2"),
        ("MSET a 1 b 2; NEW.COMMAND c b d", "a=1 b? c?"),
        ("SET a 1; RENAME missing a", "a?"),
    ]);
    check(&[(&format!("MSET a {} b 2", "x".repeat(VALUE_BYTES_MAX + 1)), "a? b=2")]);
    let zipmap = Entry { value: Value::Other("zipmap hash"), ..entry(0, "h") };
    check_with_dump(&[zipmap], &[("HSET h f v", "h?")]);
}

#[test]
fn keys_are_followed_across_databases() {
    let slot = ClientSlot::for_key(b"a").number();
    check_with_dump(
        &[entry(0, "a"), entry(1, "b")],
        &[
            ("MOVE a 2; SELECT 1; MOVE b 0", "2/a=1 b=1"),
            ("SELECT 1; INCR b; COPY b a DB 0 REPLACE", "1/b=2 a=2"),
            ("SET c 1; SWAPDB 0 1; SWAPDB 1 1; SET d 1", "1/a=1 1/c=1 b=1 d=1"),
            ("SWAPDB 0 1; FLUSHDB", "1/a=1"),
            ("SET c 1; FLUSHALL; SWAPDB 0 1; INCR a", "a=1"),
            (&format!("SET {{a}}x 1; SET c 1; CLUSTER FLUSHSLOT {slot} SYNC"), "1/b=1 c=1"),
            (&format!("TRIMSLOTS RANGES 2 9 1 {slot} {slot}; INCR {{a}}x"), "1/b=1 {a}x=1"),
        ],
    );
}

#[test]
fn restore_is_replayed_by_type() {
    let restore = |name: &str, payload: &[u8]| {
        let mut command = split_args(&format!("{name} k 5000000 - REPLACE ABSTTL"));
        command[3] = payload.to_vec();
        recover(&[], vec![split_args("SET k old"), command])
    };
    let string = dump(&Value::String(b"new".to_vec()), NOW);
    assert_eq!(restore("RESTORE", &string), "k=new@5000000");
    assert_eq!(restore("RESTORE-ASKING", &string), "k=new@5000000");
    let set = b"\x02\x01\x01x\x0e\x00";
    let checksum = crc::Crc::<u64>::new(&crc::CRC_64_REDIS).checksum(set).to_le_bytes();
    assert_eq!(restore("RESTORE", &[&set[..], &checksum].concat()), "k:set(1)@5000000");
    assert_eq!(restore("RESTORE", b"corrupt"), "k?");
}

#[test]
fn replay_stops_at_its_memory_limit() {
    let mut replay = replay(Some(1 << 20));
    let mut results =
        (0..100_000).map(|key| replay.apply(split_args(&format!("SETRANGE {key} 90 x"))));
    assert!(results.any(|result| result == Err(OutOfMemory)));
}

proptest! {
    #[test]
    #[ignore = "slow"]
    fn malformed_commands_never_panic(log in prop::collection::vec((any_name(), any_arguments()), 0..40)) {
        let command = |(name, arguments): (&str, Vec<&str>)| [name].into_iter().chain(arguments).map(Vec::from).collect();
        recover(&[], log.into_iter().map(command).collect());
    }
}

fn any_name() -> impl Strategy<Value = &'static str> {
    let writes = table::all().iter().filter(|it| it.has(Flag::Write)).map(|it| it.name);
    let others = "select swapdb move cluster trimslots sort georadius xgroup lmove pfdebug pfadd json.mset x";
    prop::sample::select(writes.chain(others.split(' ')).collect::<Vec<_>>())
}

fn any_arguments() -> impl Strategy<Value = Vec<&'static str>> {
    let all = "a b 0 1 1 2 -1 65535 9223372036854775807 FIELDS EX IFEQ KEEPTTL STORE DB FLUSHSLOT LOAD OR";
    prop::collection::vec(prop::sample::select(all.split(' ').collect::<Vec<_>>()), 0..7)
}
