//! Parses runs of *simple* requests, which are most of a server's load: fast single-key commands
//! with up to nine short arguments that have arrived completely.
//!
//! One pass yields the arguments as slices, the command and the key's token. It stops before
//! anything else, including errors, which are left to [`Parser`](crate::resp::Parser).

use arrayvec::ArrayVec;
use gridkv_cluster::model::token::database::Database;
use gridkv_cluster::{Token, TokenKey};

use crate::commands::table::find;
use crate::exec::{Command, Flag, Run};
use crate::resp::header::split_short_bulk;

/// Maximum number of requests in a batch, and of their arguments.
const REQUEST_COUNT_MAX: usize = 32;
const ARG_COUNT_MAX: usize = 4 * REQUEST_COUNT_MAX;

/// A request in a [`SimpleBatch`].
#[derive(Clone, Copy, Debug)]
pub struct SimpleRequest<'a> {
    /// The command, which accepts this number of arguments.
    pub command: &'static Command,
    /// The command's name, the key, and the other arguments.
    pub args: &'a [&'a [u8]],
    /// The token of the key.
    pub token: Token,
    /// The length of the encoded request, in bytes.
    pub len: usize,
}

struct Entry {
    command: &'static Command,
    arg_count: usize,
    len: usize,
}

/// Up to 32 consecutive simple requests. It does not allocate.
#[derive(Default)]
pub struct SimpleBatch<'i> {
    entries: ArrayVec<Entry, REQUEST_COUNT_MAX>,
    tokens: ArrayVec<Token, REQUEST_COUNT_MAX>,
    args: ArrayVec<&'i [u8], ARG_COUNT_MAX>,
}

impl<'i> SimpleBatch<'i> {
    /// Replaces the batch with the simple requests at the start of `input`, if any. `token_of` is
    /// called once for each key, and ends the batch before it by returning `None`.
    #[inline(never)]
    pub fn parse<T: Into<Option<Token>>>(
        &mut self,
        input: &'i [u8],
        token_of: impl Fn(&[u8]) -> T,
    ) {
        self.entries.clear();
        self.tokens.clear();
        self.args.clear();
        self.extend(input, token_of);
    }

    #[inline(always)]
    fn extend<T: Into<Option<Token>>>(
        &mut self,
        mut input: &'i [u8],
        token_of: impl Fn(&[u8]) -> T,
    ) -> Option<()> {
        let mut head = Head::parse(input)?;
        while !self.entries.is_full() && self.args.remaining_capacity() >= head.arg_count {
            let Head { command, name, arg_count, .. } = head;
            let (key, mut rest) = split_short_bulk(input.get(head.len..)?)?;
            self.args.push(name);
            self.args.push(key);
            for _ in 2..arg_count {
                let arg;
                (arg, rest) = split_short_bulk(rest)?;
                self.args.push(arg);
            }
            self.tokens.push(token_of(key).into()?);
            self.entries.push(Entry { command, arg_count, len: input.len() - rest.len() });
            input = rest;
            if !head.recurs_in(input) {
                head = Head::parse(input)?;
            }
        }
        Some(())
    }

    /// Replaces the names by the stored keys of `database`, which it writes to `buffer`, and computes
    /// their tokens. No name may be reserved, or too long for the prefix.
    pub fn qualify(&mut self, database: Database, token_key: &TokenKey, buffer: &'i mut Vec<u8>) {
        let prefix = database.prefix();
        buffer.clear();
        for request in self.iter() {
            buffer.extend_from_slice(prefix);
            buffer.extend_from_slice(request.args[1]);
        }
        let (mut keys, mut start) = (&buffer[..], 0);
        for (entry, token) in self.entries.iter().zip(&mut self.tokens) {
            let key = &mut self.args[start + 1];
            (*key, keys) = keys.split_at(prefix.len() + key.len());
            *token = token_key.token(key);
            start += entry.arg_count;
        }
    }

    /// Ends the batch before the first request that is not allowed.
    pub fn retain_while(&mut self, is_allowed: impl Fn(&SimpleRequest<'_>) -> bool) {
        let count = self.iter().take_while(is_allowed).count();
        self.entries.truncate(count);
        self.tokens.truncate(count);
    }

    /// Returns the tokens of the requests' keys, in order.
    #[inline]
    pub fn tokens(&self) -> &[Token] {
        &self.tokens
    }

    /// Returns the requests in order.
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = SimpleRequest<'_>> {
        let mut rest = &self.args[..];
        self.entries.iter().zip(&self.tokens).map(move |(entry, token)| {
            let args;
            (args, rest) = rest.split_at(entry.arg_count);
            SimpleRequest { command: entry.command, args, token: *token, len: entry.len }
        })
    }
}

/// The part of a request before its key. A pipeline usually repeats it, which saves the lookup.
struct Head<'i> {
    command: &'static Command,
    name: &'i [u8],
    arg_count: usize,
    len: usize,
    /// The first and the last eight bytes.
    words: ([u8; 8], [u8; 8]),
}

impl<'i> Head<'i> {
    #[inline(never)]
    fn parse(input: &'i [u8]) -> Option<Self> {
        let [b'*', count @ b'2'..=b'9', b'\r', b'\n', rest @ ..] = input else { return None };
        let (name, rest) = split_short_bulk(rest)?;
        let (command, arg_count) = (find(name)?, usize::from(count - b'0'));
        let is_simple = matches!(command.run, Run::Key(_))
            && command.keys.first == 1
            && command.has(Flag::Fast)
            && !command.has(Flag::Internal)
            && command.accepts_arity(arg_count);
        let len = input.len() - rest.len();
        is_simple.then_some(Self { command, name, arg_count, len, words: words(input, len)? })
    }

    #[inline(always)]
    fn recurs_in(&self, input: &[u8]) -> bool {
        self.len <= size_of_val(&self.words) && words(input, self.len) == Some(self.words)
    }
}

#[inline(always)]
fn words(input: &[u8], len: usize) -> Option<([u8; 8], [u8; 8])> {
    let head = input.get(..len)?;
    Some((*head.first_chunk()?, *head.last_chunk()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::{Arguments, Limits, Parser, Step, encode_command};

    fn encode(lines: &[&str]) -> Vec<u8> {
        let mut input = Vec::new();
        for line in lines {
            encode_command(&mut input, &line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        }
        input
    }

    /// Returns the number of simple requests, after comparing each with the general parser's.
    fn checked_count(mut input: &[u8]) -> usize {
        let mut batch = SimpleBatch::default();
        batch.parse(input, |key| Token(key.len() as u64));
        for request in batch.iter() {
            let mut args = Arguments::new();
            let step = Parser::new().parse(input, &Limits::new(1 << 20, 1 << 20), &mut args);
            assert_eq!(step, Ok(Step::Request { consumed: request.len }));
            assert_eq!(request.args, args.iter(input).collect::<Vec<_>>());
            assert_eq!(request.command.name, find(request.args[0]).unwrap().name);
            assert_eq!(request.token, Token(request.args[1].len() as u64));
            input = &input[request.len..];
        }
        batch.tokens().len()
    }

    #[test]
    fn batch_ends_before_other_requests() {
        for other in ["PING x", "GET a b", "DEL a", "EVAL x 0", "NOPE a", "HGETALL a"] {
            assert_eq!(checked_count(&encode(&["GET a", "set b c", other, "GET a"])), 2, "{other}");
        }
        assert_eq!(checked_count(&encode(&["GET a"; 40])), REQUEST_COUNT_MAX);
        assert_eq!(checked_count(&encode(&["HMGET h 1 2 3 4 5 6 7"; 40])), ARG_COUNT_MAX / 9);
    }

    #[test]
    fn qualified_batch_has_stored_keys() {
        let (database, token_key) = (Database::new(3).unwrap(), crate::machine::tests::token_key());
        let (input, mut buffer) =
            (encode(&["SET a 1", "GET bc", "GET denied", "GET d"]), Vec::new());
        let mut batch = SimpleBatch::default();
        batch.parse(&input, |_| Token::MIN);
        batch.qualify(database, &token_key, &mut buffer);
        batch.retain_while(|request| request.args[1] != database.key(b"denied"));
        let keys = [database.key(b"a"), database.key(b"bc")];
        assert_eq!(batch.iter().map(|it| it.args[1]).collect::<Vec<_>>(), keys);
        assert_eq!(batch.tokens(), keys.map(|key| token_key.token(&key)));
    }

    #[test]
    fn damaged_input_agrees_with_the_general_parser() {
        let input =
            encode(&["GET a", "GET ", "TTL bc", "SET k 0123456789", "PERSIST a", "PERSIST a"]);
        assert_eq!(checked_count(&input), 6);
        for position in 0..input.len() {
            assert!(checked_count(&input[..position]) < 6);
            for byte in *b"*$\r\n0139-xS" {
                let mut damaged = input.clone();
                damaged[position] = byte;
                checked_count(&damaged);
            }
        }
    }
}
