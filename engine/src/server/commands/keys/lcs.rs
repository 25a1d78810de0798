//! `LCS`, which reads both values atomically on a standalone node, and one after the other in a
//! cluster.

use gridkv_core::commands::table::resolve;
use gridkv_core::exec::transaction::Transaction;
use gridkv_core::exec::{integer, is_keyword};
use gridkv_core::resp::failure::Failure;
use gridkv_core::resp::{Reply, Value, parse_reply};

use super::reads::type_of;
use crate::Error;
use crate::runtime::state::CoreState;
use crate::server::commands::reply::ReplyExt as _;
use crate::server::commands::{Result, TaskCall};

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
pub(crate) async fn lcs(call: TaskCall) -> Result {
    let options = parse_lcs_options(&call.arguments[3..])?;
    let [a, b] = read_both(&call).await?;
    let limits = |state: &mut CoreState| state.settings.request_limits();
    let max_bytes = call.handle.caller().on_core(call.core, limits).await?.bytes;
    if (a.len() + 1).saturating_mul(b.len() + 1) > max_bytes / size_of::<u32>() {
        return Err(Error::RequestMemory { max_bytes }.into());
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
        return Err(Failure::limit("the values are too long to compare"));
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
