//! Counts of error replies by error code, for `INFO errorstats`. Errors nested in an `EXEC` reply
//! are not counted.

/// The node's error codes. The last one covers all codes invented by scripts, so they need no
/// memory.
const CODES: [&str; 22] = [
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
    counts: [u64; CODES.len()],
}

impl ErrorCounts {
    pub(crate) fn add(&mut self, other: &Self) {
        self.total += other.total;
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
        let code = text.as_ref().split(u8::is_ascii_whitespace).next();
        let index = CODES.iter().position(|it| Some(it.as_bytes()) == code);
        self.counts[index.unwrap_or(CODES.len() - 1)] += 1;
        self.total += 1;
    }

    /// Counts an encoded reply if it is an error.
    pub(crate) fn count_reply(&mut self, reply: &[u8]) {
        if let Some(text) = reply.strip_prefix(b"-") {
            self.count(text);
        }
    }
}
