//! Redis glob patterns: `*`, `?`, `[a-z]`, `[^a]`, and `\` as the escape character.

use std::ops::Bound;

/// The bytes that end the literal prefix of a pattern.
const SPECIAL: [u8; 4] = *b"*?[\\";
/// The number of patterns between two attempts to skip some, which cost a search each.
const SKIP_INTERVAL: usize = 16;

/// Returns true if `text` matches `pattern`. Takes `O(pattern.len() * text.len())` time, because a
/// mismatch backtracks only to the last `*`.
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    let mut steps_left = u64::MAX;
    matches_within(pattern, text, &mut steps_left).expect("the match has unlimited steps")
}

/// Like [`matches()`], but subtracts its steps from `steps_left`. Returns `None` if they run out.
pub fn matches_within(pattern: &[u8], text: &[u8], steps_left: &mut u64) -> Option<bool> {
    let (mut pattern_at, mut text_at) = (0, 0);
    // The pattern position after the last `*`, and the end of the text that it has matched.
    let mut backtrack: Option<(usize, usize)> = None;
    while text_at < text.len() {
        *steps_left = steps_left.checked_sub(1)?;
        if pattern.get(pattern_at) == Some(&b'*') {
            pattern_at += 1;
            if pattern_at == pattern.len() {
                return Some(true);
            }
            backtrack = Some((pattern_at, text_at));
            continue;
        }
        let (next, is_match) = match_one(pattern, pattern_at, text[text_at]);
        // A long character class costs extra steps.
        *steps_left = steps_left.checked_sub((next - pattern_at) as u64 / 4)?;
        if is_match {
            pattern_at = next;
            text_at += 1;
        } else if let Some((after_star, from)) = backtrack {
            backtrack = Some((after_star, from + 1));
            pattern_at = after_star;
            text_at = from + 1;
        } else {
            return Some(false);
        }
    }
    let star_count = pattern[pattern_at..].iter().take_while(|byte| **byte == b'*').count();
    *steps_left = steps_left.checked_sub(star_count as u64)?;
    Some(pattern_at + star_count == pattern.len())
}

/// Returns the sorted patterns that `seek` lists from a bound on, without most of those whose literal
/// prefix rules out `text`. Of these, `O(text.len())` are returned.
pub(crate) fn candidates<'p, T, I: Iterator<Item = (&'p Vec<u8>, T)>>(
    text: &[u8],
    seek: impl Fn(Bound<&[u8]>) -> I,
) -> impl Iterator<Item = (&'p Vec<u8>, T)> {
    let (mut rest, mut count) = (seek(Bound::Unbounded), 0_usize);
    std::iter::from_fn(move || {
        let (pattern, value) = rest.next()?;
        count += 1;
        if count.is_multiple_of(SKIP_INTERVAL)
            && let Some(bound) = skip(pattern, text)
        {
            rest = seek(Bound::Included(&bound));
        }
        Some((pattern, value))
    })
}

/// Returns a bound such that no pattern from `pattern` up to the bound matches `text`, if one is known.
fn skip(pattern: &[u8], text: &[u8]) -> Option<Vec<u8>> {
    let is_viable = |at: usize, byte: u8| SPECIAL.contains(&byte) || text.get(at) == Some(&byte);
    let at = (0..pattern.len())
        .find(|at| SPECIAL.contains(&pattern[*at]) || !is_viable(*at, pattern[*at]))?;
    let above = pattern[at].checked_add(1).filter(|_| !is_viable(at, pattern[at]))?;
    let next = (above..u8::MAX).find(|byte| is_viable(at, *byte)).unwrap_or(u8::MAX);
    Some([&pattern[..at], &[next]].concat())
}

/// Matches one byte against the element at `pattern_at`. Returns the start of the next element, and whether
/// the byte matches.
fn match_one(pattern: &[u8], pattern_at: usize, byte: u8) -> (usize, bool) {
    match pattern.get(pattern_at) {
        None => (pattern_at, false),
        Some(b'?') => (pattern_at + 1, true),
        Some(b'[') => match_class(pattern, pattern_at + 1, byte),
        Some(b'\\') if pattern_at + 1 < pattern.len() => {
            (pattern_at + 2, pattern[pattern_at + 1] == byte)
        }
        Some(literal) => (pattern_at + 1, *literal == byte),
    }
}

/// Matches one byte against the class whose first byte is at `pattern_at`. An unclosed class ends with the
/// pattern.
fn match_class(pattern: &[u8], mut pattern_at: usize, byte: u8) -> (usize, bool) {
    let is_negated = pattern.get(pattern_at) == Some(&b'^');
    if is_negated {
        pattern_at += 1;
    }
    let mut is_in_class = false;
    while let Some(&element) = pattern.get(pattern_at) {
        match element {
            b']' => return (pattern_at + 1, is_in_class != is_negated),
            b'\\' if pattern_at + 1 < pattern.len() => {
                is_in_class |= pattern[pattern_at + 1] == byte;
                pattern_at += 2;
            }
            first
                if pattern.get(pattern_at + 1) == Some(&b'-') && pattern_at + 2 < pattern.len() =>
            {
                let last = pattern[pattern_at + 2];
                is_in_class |= (first.min(last)..=first.max(last)).contains(&byte);
                pattern_at += 3;
            }
            literal => {
                is_in_class |= literal == byte;
                pattern_at += 1;
            }
        }
    }
    (pattern_at, is_in_class != is_negated)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_redis() {
        let matching: [(&str, &str); 14] = [
            ("*", ""),
            ("*", "anything"),
            ("h?llo", "hello"),
            ("h*llo", "heeeello"),
            ("h[ae]llo", "hallo"),
            ("h[^e]llo", "hallo"),
            ("h[a-b]llo", "hbllo"),
            ("h[b-a]llo", "hallo"),
            ("a\\*b", "a*b"),
            ("*a*b*", "xxaxxbxx"),
            ("[\\]]", "]"),
            ("a*", "a"),
            ("", ""),
            ("user:*:name", "user:12:name"),
        ];
        for (pattern, text) in matching {
            assert!(matches(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}");
        }
        let mismatching: [(&str, &str); 7] = [
            ("", "a"),
            ("h?llo", "hllo"),
            ("h[ae]llo", "hillo"),
            ("h[^e]llo", "hello"),
            ("a\\*b", "axb"),
            ("a", "ab"),
            ("*a", "ab"),
        ];
        for (pattern, text) in mismatching {
            assert!(!matches(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}");
        }
    }

    #[test]
    fn candidates_are_few_and_include_all_matches() {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut word = |bytes: &[u8]| -> Vec<u8> {
            (0..rng.u8(..7)).map(|_| bytes[rng.usize(..bytes.len())]).collect()
        };
        let numbered = (0..50_000).map(|number| format!("user:{number}:*").into_bytes());
        let mut patterns: std::collections::BTreeSet<_> = numbered.collect();
        let found = |patterns: &std::collections::BTreeSet<Vec<u8>>, text: &[u8]| -> Vec<Vec<u8>> {
            let seek = |from: Bound<&[u8]>| {
                patterns.range::<[u8], _>((from, Bound::Unbounded)).map(|it| (it, ()))
            };
            candidates(text, seek).map(|it| it.0.clone()).collect()
        };
        let few = found(&patterns, b"user:31415:name");
        assert!(few.len() < 300 && few.contains(&b"user:31415:*".to_vec()), "{}", few.len());
        patterns = (0..5_000).map(|_| word(b"\0)+ab\xff*?[]\\")).collect();
        for text in (0..200).map(|_| word(b"\0)+ab\xff*\\")) {
            let is_match = |pattern: &&Vec<u8>| matches(pattern, &text);
            assert!(
                found(&patterns, &text)
                    .iter()
                    .filter(is_match)
                    .eq(patterns.iter().filter(is_match))
            );
        }
    }

    #[test]
    fn many_stars_do_not_take_exponential_time() {
        let pattern = b"*a".repeat(200);
        let text = vec![b'b'; 10_000];
        assert!(!matches(&pattern, &text));
        let mut steps_left = 1_000;
        assert_eq!(matches_within(&pattern, &text, &mut steps_left), None);
        assert_eq!(matches_within(b"*b", &text[..10], &mut 100), Some(true));
    }
}
