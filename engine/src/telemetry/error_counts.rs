//! Counts of error replies by error code, for `INFO errorstats`. They include the errors within
//! scripts and transactions.

use arrayvec::ArrayString;

/// The number of codes of scripts that are counted separately.
const CUSTOM_COUNT_MAX: usize = 16;

type CustomCode = ArrayString<28>;

/// The node's error codes. The last one covers all codes of scripts.
const CODES: [&str; 23] = [
    "BUSYGROUP",
    "BUSYKEY",
    "CROSSSLOT",
    "DISKFULL",
    "ERR",
    "EXECABORT",
    "INVALIDOBJ",
    "LOADING",
    "MISCONF",
    "MOVED",
    "NOAUTH",
    "NOGROUP",
    "NOPERM",
    "NOPROTO",
    "NOQUORUM",
    "NOREPLICAS",
    "NOSCRIPT",
    "OOM",
    "UNBLOCKED",
    "UNKNOWN",
    "WRONGPASS",
    "WRONGTYPE",
    "OTHER",
];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ErrorCounts {
    pub(crate) total: u64,
    /// The part of `total` that occurred within scripts and transactions.
    nested_count: u64,
    counts: [u64; CODES.len()],
    /// The first codes of scripts, with their counts. The unused entries are empty.
    custom: [(CustomCode, u64); CUSTOM_COUNT_MAX],
}

impl ErrorCounts {
    pub(crate) fn add(&mut self, other: &Self) {
        self.total += other.total;
        self.nested_count += other.nested_count;
        self.counts.iter_mut().zip(other.counts).for_each(|(count, more)| *count += more);
        for (code, count) in other.custom.into_iter().filter(|it| it.1 > 0) {
            self.add_custom(code, count);
        }
    }

    fn add_custom(&mut self, code: CustomCode, count: u64) {
        if let Some(entry) = self.custom.iter_mut().find(|it| it.0 == code || it.1 == 0) {
            *entry = (code, entry.1 + count);
        }
    }

    /// Returns all codes, with their counts.
    pub(crate) fn by_code(&self) -> impl Iterator<Item = (&'static str, u64)> {
        CODES.into_iter().zip(self.counts)
    }
}

#[cfg(feature = "node")]
impl ErrorCounts {
    /// Like [`ErrorCounts::by_code`], but names the codes of scripts as far as they are known.
    pub(crate) fn by_exact_code(&self) -> impl Iterator<Item = (&str, u64)> {
        let custom = self.custom.iter().map(|(code, count)| (code.as_str(), *count));
        let mut counts = self.counts;
        counts[CODES.len() - 1] -= custom.clone().map(|it| it.1).sum::<u64>();
        CODES.into_iter().zip(counts).chain(custom)
    }

    /// Counts an error by the first word of its text.
    #[cold]
    pub(crate) fn count(&mut self, text: impl AsRef<[u8]>) {
        self.count_code(text.as_ref().split(u8::is_ascii_whitespace).next().unwrap_or_default(), 1);
    }

    /// Counts errors within a script or transaction.
    pub(crate) fn count_nested(&mut self, code: &[u8], count: u32) {
        self.nested_count += u64::from(count);
        self.count_code(code, count);
    }

    /// Returns the number of requests whose own reply was an error.
    #[inline]
    pub(crate) const fn reply_count(&self) -> u64 {
        self.total - self.nested_count
    }

    fn count_code(&mut self, code: &[u8], count: u32) {
        let index = CODES.iter().position(|it| it.as_bytes() == code);
        self.counts[index.unwrap_or(CODES.len() - 1)] += u64::from(count);
        self.total += u64::from(count);
        if index.is_none()
            && let Some(code) = Self::custom_code(code)
        {
            self.add_custom(code, count.into());
        }
    }

    /// Returns `None` unless the code can be part of a field name of `INFO`.
    fn custom_code(code: &[u8]) -> Option<CustomCode> {
        let is_word = code.iter().all(|it| it.is_ascii_alphanumeric() || *it == b'_');
        CustomCode::from(str::from_utf8(code).ok()?).ok().filter(|it| is_word && !it.is_empty())
    }
}

#[cfg(all(test, feature = "node"))]
mod tests {
    use super::*;

    #[test]
    fn first_codes_of_scripts_are_named() {
        let (mut counts, mut sum) = (ErrorCounts::default(), ErrorCounts::default());
        counts.count("not:a-word");
        (0..=CUSTOM_COUNT_MAX).for_each(|number| counts.count(format!("CODE_{number} text")));
        sum.add(&counts);
        sum.add(&counts);
        let named: Vec<_> = sum.by_exact_code().filter(|it| it.1 > 0).collect();
        assert_eq!(named[..2], [("OTHER", 4), ("CODE_0", 2)]);
        assert_eq!(named.iter().map(|it| it.1).sum::<u64>(), sum.total);
    }
}
