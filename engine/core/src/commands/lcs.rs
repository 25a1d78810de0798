//! `LCS`: the longest common subsequence of two strings.

use crate::account::working_memory::{self, MemoryUse};
use crate::error::{Error, Halt};
use crate::exec::scope::TxnScope;
use crate::exec::{integer, is_keyword};
use crate::resp::Reply;
use crate::resp::failure::{Failure, Result};

/// The number of cells between two pauses. Each takes about a unit of the work budget.
const STEP_CELL_COUNT: usize = 16 << 10;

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

/// `LCS key1 key2 [LEN] [IDX] [MINMATCHLEN n] [WITHMATCHLEN]`
pub(super) fn lcs(scope: &mut TxnScope<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> Result {
    let options = parse_lcs_options(&args[3..])?;
    let (a, b) = (read_value(scope, args[1])?, read_value(scope, args[2])?);
    let max_bytes = scope.view.request_bytes_max();
    let table_bytes = (a.len() + 1).saturating_mul(b.len() + 1).saturating_mul(size_of::<u32>());
    if table_bytes > max_bytes {
        return Err(Error::RequestMemory { max_bytes }.into());
    }
    // This ends an inline attempt before it allocates a large table.
    scope.view.charge_work(table_bytes / size_of::<u32>())?;
    working_memory::charge(MemoryUse::Scratch, table_bytes);
    let table = lcs_table(&a, &b, || Ok(scope.view.charge_work(STEP_CELL_COUNT)?))?;
    let len = i64::from(*table.last().expect("the table is not empty"));
    if options.wants_len {
        reply.integer(len);
        return Ok(());
    }
    let (common, matches) = lcs_backtrack(&table, &a, &b);
    if options.wants_matches {
        write_matches(reply, &options, &matches, len);
    } else {
        reply.bulk(&common);
    }
    Ok(())
}

/// Returns a copy of a string. A missing key has an empty value.
fn read_value(scope: &mut TxnScope<'_>, name: &[u8]) -> Result<Vec<u8>> {
    let key = scope.key(name);
    match scope.view.read(key) {
        Ok(record) => Ok(record.map(|it| it.value.to_vec()).unwrap_or_default()),
        Err(Halt::Error(Error::WrongType)) => {
            Err(Failure::text("ERR The specified keys must contain string values"))
        }
        Err(error) => Err(error.into()),
    }
}

fn parse_lcs_options(args: &[&[u8]]) -> Result<LcsOptions> {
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
/// string-to-string correction problem", 1974). Calls `pause` periodically.
fn lcs_table(a: &[u8], b: &[u8], mut pause: impl FnMut() -> Result) -> Result<Vec<u32>> {
    let width = b.len() + 1;
    let mut table = vec![0_u32; (a.len() + 1) * width];
    let mut cell_count = 0_usize;
    for (i, byte) in a.iter().enumerate() {
        let (above, row) = table[i * width..(i + 2) * width].split_at_mut(width);
        for (j, other) in b.iter().enumerate() {
            row[j + 1] = if byte == other { above[j] + 1 } else { above[j + 1].max(row[j]) };
            cell_count += 1;
            if cell_count.is_multiple_of(STEP_CELL_COUNT) {
                pause()?;
            }
        }
    }
    Ok(table)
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
            reply.count(start as u64);
            reply.count((start + range.len - 1) as u64);
        }
        if options.wants_match_len {
            reply.count(range.len as u64);
        }
    }
    reply.bulk(b"len");
    reply.integer(len);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lcs_matches_the_redis_documentation_example() {
        let (a, b) = (b"ohmytext", b"mynewtext");
        let table = lcs_table(a, b, || Ok(())).unwrap();
        assert_eq!(table.last(), Some(&6));
        let (common, matches) = lcs_backtrack(&table, a, b);
        assert_eq!(common, b"mytext");
        let matches: Vec<_> = matches.iter().map(|it| (it.start_a, it.start_b, it.len)).collect();
        assert_eq!(matches, [(4, 5, 4), (2, 0, 2)]);
    }

    #[test]
    fn lcs_of_disjoint_values_is_empty() {
        let table = lcs_table(b"abc", b"", || Ok(())).unwrap();
        assert_eq!(lcs_backtrack(&table, b"abc", b""), (Vec::new(), Vec::new()));
    }
}
