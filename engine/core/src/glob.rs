//! Redis glob patterns: `*`, `?`, `[a-z]`, `[^a]`, and `\` as the escape character.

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
    fn many_stars_do_not_take_exponential_time() {
        let pattern = b"*a".repeat(200);
        let text = vec![b'b'; 10_000];
        assert!(!matches(&pattern, &text));
        let mut steps_left = 1_000;
        assert_eq!(matches_within(&pattern, &text, &mut steps_left), None);
        assert_eq!(matches_within(b"*b", &text[..10], &mut 100), Some(true));
    }
}
