//! Redis glob patterns: `*`, `?`, `[a-z]`, `[^a]`, and `\` as the escape character.

/// Returns true if `text` matches `pattern`. Takes `O(pattern.len() * text.len())` time, because a
/// mismatch backtracks only to the last `*`.
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    let mut steps_left = u64::MAX;
    matches_within(pattern, text, &mut steps_left).expect("the match has unlimited steps")
}

/// Like [`matches()`], but subtracts its steps from `steps_left`. Returns `None` if they run out.
pub fn matches_within(pattern: &[u8], text: &[u8], steps_left: &mut u64) -> Option<bool> {
    let (mut p, mut t) = (0, 0);
    // The pattern position after the last `*`, and the end of the text that it has matched.
    let mut backtrack: Option<(usize, usize)> = None;
    while t < text.len() {
        *steps_left = steps_left.checked_sub(1)?;
        if pattern.get(p) == Some(&b'*') {
            p += 1;
            if p == pattern.len() {
                return Some(true);
            }
            backtrack = Some((p, t));
            continue;
        }
        let (next, is_match) = match_one(pattern, p, text[t]);
        // A long character class costs extra steps.
        *steps_left = steps_left.checked_sub((next - p) as u64 / 4)?;
        if is_match {
            p = next;
            t += 1;
        } else if let Some((after_star, from)) = backtrack {
            backtrack = Some((after_star, from + 1));
            p = after_star;
            t = from + 1;
        } else {
            return Some(false);
        }
    }
    let star_count = pattern[p..].iter().take_while(|byte| **byte == b'*').count();
    *steps_left = steps_left.checked_sub(star_count as u64)?;
    Some(p + star_count == pattern.len())
}

/// Matches one byte against the element at `p`. Returns the start of the next element, and whether
/// the byte matches.
fn match_one(pattern: &[u8], p: usize, byte: u8) -> (usize, bool) {
    match pattern.get(p) {
        None => (p, false),
        Some(b'?') => (p + 1, true),
        Some(b'[') => match_class(pattern, p + 1, byte),
        Some(b'\\') if p + 1 < pattern.len() => (p + 2, pattern[p + 1] == byte),
        Some(literal) => (p + 1, *literal == byte),
    }
}

/// Matches one byte against the class whose first byte is at `p`. An unclosed class ends with the
/// pattern.
fn match_class(pattern: &[u8], mut p: usize, byte: u8) -> (usize, bool) {
    let is_negated = pattern.get(p) == Some(&b'^');
    if is_negated {
        p += 1;
    }
    let mut is_in_class = false;
    while let Some(&element) = pattern.get(p) {
        match element {
            b']' => return (p + 1, is_in_class != is_negated),
            b'\\' if p + 1 < pattern.len() => {
                is_in_class |= pattern[p + 1] == byte;
                p += 2;
            }
            first if pattern.get(p + 1) == Some(&b'-') && p + 2 < pattern.len() => {
                let last = pattern[p + 2];
                is_in_class |= (first.min(last)..=first.max(last)).contains(&byte);
                p += 3;
            }
            literal => {
                is_in_class |= literal == byte;
                p += 1;
            }
        }
    }
    (p, is_in_class != is_negated)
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
    fn many_stars_do_not_take_exponential_time() {
        let pattern = b"*a".repeat(200);
        let text = vec![b'b'; 10_000];
        assert!(!matches(&pattern, &text));
        let mut steps_left = 1_000;
        assert_eq!(matches_within(&pattern, &text, &mut steps_left), None);
        assert_eq!(matches_within(b"*b", &text[..10], &mut 100), Some(true));
    }
}
