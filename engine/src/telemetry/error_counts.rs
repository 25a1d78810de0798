//! Counts of error replies by error code, for `INFO errorstats`. They include the errors within
//! scripts and transactions.

/// The node's error codes. The last one covers all codes invented by scripts, so they need no
/// memory.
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
}

impl ErrorCounts {
    pub(crate) fn add(&mut self, other: &Self) {
        self.total += other.total;
        self.nested_count += other.nested_count;
        self.counts.iter_mut().zip(other.counts).for_each(|(count, more)| *count += more);
    }

    /// Returns all codes, with their counts.
    pub(crate) fn by_code(&self) -> impl Iterator<Item = (&'static str, u64)> {
        CODES.into_iter().zip(self.counts)
    }
}

#[cfg(feature = "node")]
impl ErrorCounts {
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
    }
}
