//! Multi-key commands: `RENAME`, `RENAMENX`, `COPY`, `MOVE`, `MSETNX`, `MSETEX`, `BITOP` and `LCS`.
//!
//! On a standalone node the writes are atomic, regardless of which shards own their keys
//! ([`gridkv_core::transaction`]). In a cluster they are atomic within a slot. This module serves
//! keys of several slots, each of which is modified by a separate read-modify-write:
//!
//! - `RENAME`, `RENAMENX`, `COPY`: the new key is written atomically. `RENAME` then deletes the old
//!   key unless it has been written in the meantime. A reader may briefly see both keys, but never
//!   neither. `MOVE` works like `RENAMENX`.
//! - `MSETNX`: the keys are set one by one, in order. If a key exists, the keys that this command
//!   has written are deleted again, unless they have been overwritten. Eventually all keys are set
//!   or none, but another client may briefly see keys that are later rolled back, and a concurrent
//!   `MSETNX` that sees such a key fails.
//!
//! `LCS` reads both values atomically on a standalone node, and one after the other in a cluster.

use std::collections::BTreeSet;

use gridkv_cluster::token::hidden::has_pages;
use gridkv_cluster::{Token, ValueType, Version};
use gridkv_core::commands::bits::{BitAccumulator, BitOp};
use gridkv_core::commands::failure::Failure;
use gridkv_core::commands::multi_key::{
    MoveOptions, MoveOutcome, RENAME, RENAME_IF_ABSENT, move_target, parse_copy, reply_renamed,
    reply_renamed_if_absent,
};
use gridkv_core::commands::table::resolve;
use gridkv_core::commands::{integer, is_keyword};
use gridkv_core::job::Access;
use gridkv_core::resp::{Reply, Value, parse_reply};
use gridkv_core::shard::overlay::{KeyRecord, KeyWrite};
use gridkv_core::shard::{Condition, Expiry, SetOptions, SetOutcome, Shard, Versioned};
use gridkv_core::shards::Shards;
use gridkv_core::transaction::Transaction;

use super::reads::{get_any, type_of};
use super::reply::ReplyExt as _;
use super::{Result, TaskCall};
use crate::api::handle::Handle;

/// `RENAME key newkey`, in a cluster.
pub(super) async fn rename(call: TaskCall) -> Result {
    let (source, target) = (&call.arguments[1], &call.arguments[2]);
    let outcome = move_key(&call.handle, source, target, RENAME).await?;
    reply_renamed(outcome, &mut Reply::new(&mut call.out.borrow_mut(), call.protocol))
}

/// `RENAMENX key newkey`, in a cluster.
pub(super) async fn renamenx(call: TaskCall) -> Result {
    let (source, target) = (&call.arguments[1], &call.arguments[2]);
    let outcome = move_key(&call.handle, source, target, RENAME_IF_ABSENT).await?;
    reply_renamed_if_absent(outcome, &mut Reply::new(&mut call.out.borrow_mut(), call.protocol))
}

/// `COPY source destination [DB number] [REPLACE]`, in a cluster.
pub(super) async fn copy(call: TaskCall) -> Result {
    let args: Vec<&[u8]> = call.arguments.iter().map(Vec::as_slice).collect();
    let mode = parse_copy(&args)?;
    let outcome = move_key(&call.handle, args[1], args[2], mode).await?;
    call.reply(|reply| reply.integer(i64::from(outcome == MoveOutcome::Done)));
    Ok(())
}

/// `MOVE key database`, in a cluster.
pub(super) async fn move_to_database(call: TaskCall) -> Result {
    let source = &call.arguments[1];
    let target = move_target(source, &call.arguments[2])?;
    let outcome = move_key(&call.handle, source, &target, RENAME_IF_ABSENT).await?;
    call.reply(|reply| reply.integer(i64::from(outcome == MoveOutcome::Done)));
    Ok(())
}

/// Copies `source` to `target`, then deletes `source` if `mode` requires it and it is unchanged.
async fn move_key(
    handle: &Handle,
    source: &[u8],
    target: &[u8],
    mode: MoveOptions,
) -> Result<MoveOutcome> {
    let copy = |shard: &mut Shard, key: &[u8]| shard.copy_record(shard.key(key));
    let Some(record) = handle.on_owner(Access::Read, source.to_vec(), copy).await? else {
        return Ok(MoveOutcome::NoSource);
    };
    let Versioned { value, value_type, expires_at, .. } = record;
    if has_pages(value_type, &value) {
        let text =
            "CROSSSLOT a large collection cannot leave its slot: give both keys one hash tag";
        return Err(Failure::text(text));
    }
    let is_written = if value_type == ValueType::String {
        let condition = if mode.replaces_target { Condition::Always } else { Condition::Absent };
        let expiry = expires_at.map_or(Expiry::Never, Expiry::At);
        let options = SetOptions::default().with_expiry(expiry).with_condition(condition);
        handle.set_with(target, value, options).await? != SetOutcome::ConditionFailed
    } else {
        let write = move |shard: &mut Shard, key: &[u8]| {
            let key = shard.key(key);
            let can_write = shard.peek(key)?.is_none() || mode.replaces_target;
            if can_write {
                shard.write_as(key, value_type, &value, expires_at)?;
            }
            Ok(can_write)
        };
        handle.on_owner(Access::Write, target.to_vec(), write).await?
    };
    if !is_written {
        return Ok(MoveOutcome::TargetExists);
    }
    if mode.removes_source {
        handle.compare_and_delete(source, record.version).await?;
    }
    Ok(MoveOutcome::Done)
}

/// `MSETNX key value [key value ...]` in a cluster: one conditional write per key.
pub(super) async fn msetnx(call: TaskCall) -> Result {
    if call.arguments.len().is_multiple_of(2) {
        return Err(Failure::Arity("msetnx".to_owned()));
    }
    let mut written: Vec<(&[u8], Version)> = Vec::new();
    let mut outcome = Ok(true);
    for pair in call.arguments[1..].chunks_exact(2) {
        // If a key is repeated, the last value wins.
        let earlier = written.iter().rfind(|(key, _)| *key == pair[0]);
        let condition = earlier.map_or(Condition::Absent, |it| Condition::Version(it.1));
        let options = SetOptions::default().with_condition(condition);
        match call.handle.set_with(&pair[0], pair[1].clone(), options).await {
            Ok(SetOutcome::Written(version)) => written.push((&pair[0], version)),
            Ok(SetOutcome::ConditionFailed) => outcome = Ok(false),
            Err(error) => outcome = Err(error),
        }
        if outcome != Ok(true) {
            break;
        }
    }
    if outcome != Ok(true) {
        for (key, version) in written {
            call.handle.compare_and_delete(key, version).await?;
        }
    }
    let is_set = outcome?;
    call.reply(|reply| reply.integer(i64::from(is_set)));
    Ok(())
}

/// `BITOP` in a cluster: each source is read separately, and then the result is written.
pub(super) async fn bitop(call: TaskCall) -> Result {
    let args: Vec<&[u8]> = call.arguments.iter().map(Vec::as_slice).collect();
    let operation = BitOp::parse(&args)?;
    let mut combined = BitAccumulator::default();
    for (index, key) in args[3..].iter().enumerate() {
        let value = call.handle.get(key).await?.unwrap_or_default();
        combined.add(operation, index, &value);
    }
    let combined = combined.finish(operation);
    if combined.is_empty() {
        call.handle.delete(args[2]).await?;
    } else {
        call.handle.set(args[2], combined).await?;
    }
    call.reply(|reply| reply.number(combined.len()));
    Ok(())
}

/// `MSETEX` in a cluster: any existence condition is checked for all keys before the first is
/// written.
pub(super) async fn msetex(call: TaskCall) -> Result {
    let mut records = Vec::new();
    let args: Vec<&[u8]> = call.arguments.iter().map(Vec::as_slice).collect();
    let command = resolve(args[0], || None).expect("the command is in the table");
    let mut keys = BTreeSet::new();
    for key in command.key_args(&args).into_iter().filter(|key| keys.insert(*key)) {
        let record = get_any(&call.handle, key).await?;
        records.push(KeyRecord { token: call.handle.token_of(key), key: key.to_vec(), record });
    }
    // The command runs on copies of the records, so any shard will do.
    let token = records.first().map_or(Token::MIN, |record| record.token);
    let mut transaction = Transaction::single(command, &args);
    transaction.protocol = call.protocol;
    let run = move |shards: &mut Shards| transaction.run_on_copies(shards.by_token(token), records);
    let (reply, written) =
        call.handle.on_shards(call.handle.node().layout.core_of(token), run).await??;
    for KeyWrite { key, value, expires_at, .. } in written {
        let expiry = expires_at.map_or(Expiry::Never, Expiry::At);
        match value {
            Some(value) => {
                let options = SetOptions::default().with_expiry(expiry);
                call.handle.set_with(key, value, options).await?;
            }
            None => drop(call.handle.delete(key).await?),
        }
    }
    call.out.borrow_mut().extend_from_slice(&reply);
    Ok(())
}

/// The arguments of `LCS` after its keys.
#[derive(Default)]
struct LcsOptions {
    wants_len: bool,
    wants_matches: bool,
    wants_match_len: bool,
    match_len_min: usize,
}

/// `len` equal bytes, at offset `start_a` in the first value and `start_b` in the second.
#[derive(Debug, PartialEq, Eq)]
struct Match {
    start_a: usize,
    start_b: usize,
    len: usize,
}

/// `LCS key1 key2 [LEN] [IDX] [MINMATCHLEN n] [WITHMATCHLEN]`: the longest common subsequence.
pub(super) async fn lcs(call: TaskCall) -> Result {
    /// Maximum number of 4-byte cells in the table, which stays allocated until the command
    /// completes.
    const CELL_COUNT_MAX: usize = 16 << 20;
    let options = parse_lcs_options(&call.arguments[3..])?;
    let [a, b] = read_both(&call).await?;
    if (a.len() + 1).saturating_mul(b.len() + 1) > CELL_COUNT_MAX {
        return Err(Failure::text(format!(
            "ERR Insufficient memory, transient memory for LCS exceeds {} MiB",
            (CELL_COUNT_MAX * size_of::<u32>()) >> 20
        )));
    }
    let table = lcs_table(&a, &b).await;
    let len = i64::from(*table.last().expect("the table is not empty"));
    if options.wants_len {
        call.reply(|reply| reply.integer(len));
        return Ok(());
    }
    let (common, matches) = lcs_backtrack(&table, &a, &b);
    if options.wants_matches {
        call.reply(|reply| write_matches(reply, &options, &matches, len));
    } else {
        call.reply(|reply| reply.bulk(&common));
    }
    Ok(())
}

/// Reads the values of the two keys. A missing key has an empty value.
async fn read_both(call: &TaskCall) -> Result<[Vec<u8>; 2]> {
    let (a, b) = (&call.arguments[1], &call.arguments[2]);
    let handle = &call.handle;
    if [type_of(handle, a).await?, type_of(handle, b).await?]
        .iter()
        .flatten()
        .any(|it| *it != "string")
    {
        return Err(Failure::text("ERR The specified keys must contain string values"));
    }
    if handle.is_replicated() {
        return Ok([handle.get(a).await?, handle.get(b).await?].map(Option::unwrap_or_default));
    }
    let command = resolve(b"mget", || None).expect("MGET is a command");
    let mget = Transaction::single(command, &[b"mget", a, b]);
    let reply =
        handle.transact(call.core, |core, on_end| core.begin_with_callback(mget, on_end)).await?;
    let Ok(Some((Value::Array(mut values), _))) = parse_reply(&reply) else {
        return Err(Failure::text("ERR the values are too long to compare"));
    };
    Ok(std::array::from_fn(|index| match &mut values[index] {
        Value::Bulk(value) => std::mem::take(value),
        _ => Vec::new(),
    }))
}

fn parse_lcs_options(args: &[Vec<u8>]) -> Result<LcsOptions> {
    let mut options = LcsOptions::default();
    let mut rest = args.iter();
    while let Some(arg) = rest.next() {
        match arg {
            _ if is_keyword(arg, "LEN") => options.wants_len = true,
            _ if is_keyword(arg, "IDX") => options.wants_matches = true,
            _ if is_keyword(arg, "WITHMATCHLEN") => options.wants_match_len = true,
            _ if is_keyword(arg, "MINMATCHLEN") => {
                let len = integer(rest.next().ok_or(Failure::Syntax)?)?;
                options.match_len_min = usize::try_from(len).unwrap_or(0);
            }
            _ => return Err(Failure::Syntax),
        }
    }
    if options.wants_len && options.wants_matches {
        let text = "ERR If you want both the length and indexes, please just use IDX.";
        return Err(Failure::text(text));
    }
    Ok(options)
}

/// Computes the LCS length of every pair of prefixes, row by row (Wagner and Fischer, "The
/// string-to-string correction problem", 1974). Yields to other tasks periodically.
async fn lcs_table(a: &[u8], b: &[u8]) -> Vec<u32> {
    const CELLS_PER_YIELD: usize = 100_000;
    let width = b.len() + 1;
    let mut table = vec![0_u32; (a.len() + 1) * width];
    let mut cells_since_yield = 0;
    for (i, byte) in a.iter().enumerate() {
        let (above, row) = table[i * width..(i + 2) * width].split_at_mut(width);
        for (j, other) in b.iter().enumerate() {
            row[j + 1] = if byte == other { above[j] + 1 } else { above[j + 1].max(row[j]) };
        }
        cells_since_yield += width;
        if cells_since_yield > CELLS_PER_YIELD {
            cells_since_yield = 0;
            futures_lite::future::yield_now().await;
        }
    }
    table
}

/// Backtracks through the table. Returns the subsequence and its contiguous matches, last first.
fn lcs_backtrack(table: &[u32], a: &[u8], b: &[u8]) -> (Vec<u8>, Vec<Match>) {
    let width = b.len() + 1;
    let (mut i, mut j) = (a.len(), b.len());
    let mut common = Vec::new();
    let mut matches: Vec<Match> = Vec::new();
    while i > 0 && j > 0 {
        if a[i - 1] == b[j - 1] {
            common.push(a[i - 1]);
            let adjacent = matches.pop_if(|last| (last.start_a, last.start_b) == (i, j));
            i -= 1;
            j -= 1;
            let len = adjacent.map_or(0, |last| last.len) + 1;
            matches.push(Match { start_a: i, start_b: j, len });
        } else if table[(i - 1) * width + j] > table[i * width + j - 1] {
            i -= 1;
        } else {
            j -= 1;
        }
    }
    common.reverse();
    (common, matches)
}

fn write_matches(reply: &mut Reply<'_>, options: &LcsOptions, matches: &[Match], len: i64) {
    let reported: Vec<_> = matches.iter().filter(|it| it.len >= options.match_len_min).collect();
    reply.map(2);
    reply.bulk(b"matches");
    reply.array(reported.len());
    for range in reported {
        reply.array(if options.wants_match_len { 3 } else { 2 });
        for start in [range.start_a, range.start_b] {
            reply.array(2);
            reply.number(start);
            reply.number(start + range.len - 1);
        }
        if options.wants_match_len {
            reply.number(range.len);
        }
    }
    reply.number_entry("len", len);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lcs_matches_the_redis_documentation_example() {
        let (a, b) = (b"ohmytext", b"mynewtext");
        let table = futures_lite::future::block_on(lcs_table(a, b));
        assert_eq!(table.last(), Some(&6));
        let (common, matches) = lcs_backtrack(&table, a, b);
        assert_eq!(common, b"mytext");
        let matches: Vec<_> = matches.iter().map(|it| (it.start_a, it.start_b, it.len)).collect();
        assert_eq!(matches, [(4, 5, 4), (2, 0, 2)]);
    }

    #[test]
    fn lcs_of_disjoint_values_is_empty() {
        let table = futures_lite::future::block_on(lcs_table(b"abc", b""));
        assert_eq!(lcs_backtrack(&table, b"abc", b""), (Vec::new(), Vec::new()));
    }
}
