//! Parses command tables: text files of requests and their expected replies.
//!
//! ```text
//! # A comment.
//! === a scenario: a new connection to an empty store
//! > SET key "two words\r\n"
//! < +OK|
//! > GET key
//! < $11|two words||
//! ```
//!
//! A request is a list of arguments. Arguments that contain spaces or other special bytes are
//! written in `"..."` with escapes, and `{x*100}` within an argument expands to 100 repetitions. A
//! reply is written byte by byte, escaped, with `|` for CRLF. The marker determines how it is
//! compared:
//!
//! | marker | GridKV | Redis |
//! |---|---|---|
//! | `<` | identical bytes | identical bytes |
//! | `<~` | matches a pattern in which `*` is a wildcard | also matches |
//! | `<%` | the same lines in any order | the same lines |
//! | `<+` | identical bytes | not compared: newer than the Redis 7.0 that may be installed |
//! | `<!` | identical bytes | not compared: deliberately different, as a comment explains |
//! | `<!~` | matches a pattern | not compared |
//! | `<x` | the connection is closed | the connection is closed |

/// How a reply is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MatchKind {
    /// Byte for byte.
    Exact,
    /// Against a pattern.
    Pattern,
    /// Line by line, in any order.
    AnyOrder,
    /// Byte for byte, and not compared with Redis.
    GridKvExact,
    /// Against a pattern, and not compared with Redis.
    GridKvPattern,
    /// The connection is closed.
    Closed,
}

/// One expected reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expected {
    /// The kind of comparison.
    pub kind: MatchKind,
    /// The expected text or pattern.
    pub text: String,
}

/// A request and its zero or more expected replies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The line number in the file.
    pub line: usize,
    /// The request's arguments.
    pub args: Vec<Vec<u8>>,
    /// The expected replies.
    pub replies: Vec<Expected>,
}

/// A sequence of requests on one connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scenario {
    /// The behaviour that the scenario tests.
    pub title: String,
    /// The requests, in order.
    pub steps: Vec<Step>,
}

/// Parses a table.
///
/// # Panics
///
/// Panics if the table is malformed.
pub fn parse(text: &str) -> Vec<Scenario> {
    let mut scenarios: Vec<Scenario> = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let number = index + 1;
        if let Some(title) = line.strip_prefix("=== ") {
            scenarios.push(Scenario { title: title.to_owned(), steps: Vec::new() });
        } else if let Some(request) = line.strip_prefix("> ") {
            let scenario = scenarios.last_mut().expect("a scenario begins the table");
            let args = split_args(request);
            scenario.steps.push(Step { line: number, args, replies: Vec::new() });
        } else if let Some(reply) = line.strip_prefix('<') {
            let step = scenarios.last_mut().and_then(|it| it.steps.last_mut());
            step.expect("a request comes before its reply").replies.push(parse_expected(reply));
        } else {
            assert!(line.is_empty() || line.starts_with('#'), "line {number}: {line}");
        }
    }
    scenarios
}

fn parse_expected(reply: &str) -> Expected {
    let (mark, text) = reply.split_once(' ').unwrap_or((reply, ""));
    let kind = match mark {
        "" => MatchKind::Exact,
        "~" => MatchKind::Pattern,
        "%" => MatchKind::AnyOrder,
        "+" | "!" => MatchKind::GridKvExact,
        "!~" | "+~" => MatchKind::GridKvPattern,
        "x" => MatchKind::Closed,
        _ => panic!("unknown marker {mark}"),
    };
    Expected { kind, text: text.to_owned() }
}

/// Splits a request line into arguments.
///
/// # Panics
///
/// Panics on unbalanced quotes or braces.
pub fn split_args(line: &str) -> Vec<Vec<u8>> {
    let mut args = Vec::new();
    let mut rest = line.trim_start();
    while !rest.is_empty() {
        let mut arg = Vec::new();
        if let Some(quoted) = rest.strip_prefix('"') {
            rest = unquote(quoted, &mut arg);
        } else {
            let end = rest.find(' ').unwrap_or(rest.len());
            expand(&rest[..end], &mut arg);
            rest = &rest[end..];
        }
        args.push(arg);
        rest = rest.trim_start();
    }
    args
}

fn unquote<'a>(quoted: &'a str, arg: &mut Vec<u8>) -> &'a str {
    let mut characters = quoted.char_indices();
    while let Some((index, character)) = characters.next() {
        let mut next = || characters.next().expect("the escape is complete").1;
        match character {
            '"' => return &quoted[index + 1..],
            '\\' => match next() {
                'n' => arg.push(b'\n'),
                'r' => arg.push(b'\r'),
                't' => arg.push(b'\t'),
                'x' => {
                    let digits = String::from_iter([next(), next()]);
                    arg.push(u8::from_str_radix(&digits, 16).expect("two hex digits"));
                }
                other => arg.extend_from_slice(other.to_string().as_bytes()),
            },
            other => arg.extend_from_slice(other.to_string().as_bytes()),
        }
    }
    panic!("unterminated quote: {quoted}")
}

/// Expands repetitions, so that `a{b*3}c` becomes `abbbc`.
fn expand(text: &str, arg: &mut Vec<u8>) {
    let repeated = text.split_once('{').and_then(|(before, rest)| {
        let (inner, after) = rest.split_once('}')?;
        let (piece, count) = inner.split_once('*')?;
        Some((before, piece.repeat(count.parse().ok()?), after))
    });
    match repeated {
        Some((before, middle, after)) => {
            arg.extend_from_slice(before.as_bytes());
            arg.extend_from_slice(middle.as_bytes());
            expand(after, arg);
        }
        None => arg.extend_from_slice(text.as_bytes()),
    }
}

/// Formats a reply in the notation of the tables.
pub fn render(reply: &[u8]) -> String {
    let text = reply.escape_ascii().to_string();
    text.replace("\\r\\n", "|").replace("\\'", "'").replace("\\\"", "\"")
}

impl Expected {
    /// Returns `true` if a GridKV reply meets this expectation.
    #[must_use]
    pub fn matches(&self, reply: &str) -> bool {
        match self.kind {
            MatchKind::Exact | MatchKind::GridKvExact => reply == self.text,
            MatchKind::Pattern | MatchKind::GridKvPattern => matches_pattern(&self.text, reply),
            MatchKind::AnyOrder => sorted_lines(reply) == sorted_lines(&self.text),
            MatchKind::Closed => reply == "Closed",
        }
    }

    /// Returns `true` if Redis must give the same reply.
    pub fn applies_to_redis(&self) -> bool {
        !matches!(self.kind, MatchKind::GridKvExact | MatchKind::GridKvPattern)
    }

    /// Returns `true` if two replies are equivalent under this kind of comparison.
    #[must_use]
    pub fn are_equivalent(&self, one: &str, other: &str) -> bool {
        match self.kind {
            MatchKind::Exact => one == other,
            MatchKind::AnyOrder => sorted_lines(one) == sorted_lines(other),
            MatchKind::Pattern => {
                matches_pattern(&self.text, one) && matches_pattern(&self.text, other)
            }
            MatchKind::GridKvExact | MatchKind::GridKvPattern | MatchKind::Closed => true,
        }
    }
}

fn sorted_lines(reply: &str) -> Vec<&str> {
    let mut lines: Vec<&str> = reply.split('|').collect();
    lines.sort_unstable();
    lines
}

/// Returns `true` if `text` matches a pattern in which `*` is a wildcard. A leading `*` also
/// matches itself, because replies can start with one.
fn matches_pattern(pattern: &str, text: &str) -> bool {
    let mut pieces = pattern.split('*');
    let first = pieces.next().expect("split gives one piece");
    let Some(mut rest) = text.strip_prefix(first) else { return false };
    let mut last = None;
    for piece in pieces {
        match rest.find(piece) {
            Some(index) => rest = &rest[index + piece.len()..],
            None => return false,
        }
        last = Some(piece);
    }
    rest.is_empty() || last.is_some_and(|piece| piece.is_empty() || text.ends_with(piece))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_is_parsed() {
        let table =
            parse("# c\n=== one\n> SET \"a b\\x00\" x{ab*2}y\n< +OK|\n<! -ERR x|\n> QUIT\n<x\n");
        assert_eq!(table.len(), 1);
        assert_eq!(table[0].steps[0].args, [&b"SET"[..], b"a b\0", b"xababy"]);
        assert_eq!(table[0].steps[0].replies.len(), 2);
        assert!(!table[0].steps[0].replies[1].applies_to_redis());
        assert_eq!(table[0].steps[1].replies[0].kind, MatchKind::Closed);
    }

    #[test]
    fn pattern_matches_wildcards() {
        assert!(matches_pattern(":*|", ":12|"));
        assert!(matches_pattern("$*|id=*|", "$9|id=4 x|"));
        assert!(!matches_pattern(":*|", "+OK|"));
        assert!(!matches_pattern("$*|id=*|", "$9|id=4 x"));
        assert!(matches_pattern("same", "same"));
        assert!(!matches_pattern("same", "same and more"));
    }
}
