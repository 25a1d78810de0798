//! Self-describing values that identify their write and reveal whether they are intact.
//!
//! ```text
//! 3:812:4000:................
//! |  |    |   `- 4000 filler bytes, derived from the header
//! |  |    `- number of filler bytes
//! |  `- the write's sequence number within its client
//! `- the client
//! ```

use fastrand::Rng;

/// The identity of a write, which is embedded in its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WriteId {
    /// The client's ID.
    pub(crate) client: u16,
    /// The write's sequence number within its client.
    pub(crate) sequence: u64,
    /// Number of bytes after the header.
    pub(crate) filler_len: usize,
}

impl WriteId {
    /// Returns the value for this write.
    pub(crate) fn value(&self) -> Vec<u8> {
        let head = format!("{}:{}:{}:", self.client, self.sequence, self.filler_len);
        let head_len = head.len();
        let mut value = head.into_bytes();
        value.resize(head_len + self.filler_len, 0);
        Rng::with_seed(self.sequence << 16 | u64::from(self.client)).fill(&mut value[head_len..]);
        value
    }

    pub(super) fn parse_header(value: &[u8]) -> Option<Self> {
        let mut parts = value.split(|&byte| byte == b':');
        let mut field = || std::str::from_utf8(parts.next()?).ok();
        let (client, sequence) = (field()?.parse().ok()?, field()?.parse().ok()?);
        Some(Self { client, sequence, filler_len: field()?.parse().ok()? })
    }

    /// Identifies the write that produced a value.
    ///
    /// # Errors
    ///
    /// Returns a description of the problem if the value is incomplete or invalid.
    pub(crate) fn parse(value: &[u8]) -> Result<Self, String> {
        let prefix = value[..value.len().min(40)].escape_ascii();
        // The length check keeps a damaged header from causing a huge allocation below.
        let Some(id) = Self::parse_header(value).filter(|it| it.filler_len <= value.len()) else {
            return Err(format!("{} bytes that no client wrote: {prefix}", value.len()));
        };
        let expected = id.value();
        if expected.len() != value.len() {
            return Err(format!("{} of the {} bytes of {id}", value.len(), expected.len()));
        }
        match value.iter().zip(&expected).position(|(found, written)| found != written) {
            Some(at) => Err(format!("{id}, wrong from byte {at} of {} on", expected.len())),
            None => Ok(id),
        }
    }
}

impl std::fmt::Display for WriteId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { client, sequence, filler_len } = self;
        write!(f, "write {sequence} of client {client} ({filler_len} bytes)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_identifies_its_write() {
        for filler_len in [0, 1, 4_096, 100_000] {
            let id = WriteId { client: 3, sequence: 812, filler_len };
            assert_eq!(WriteId::parse(&id.value()), Ok(id));
        }
        let other = |sequence| WriteId { client: 3, sequence, filler_len: 32 }.value();
        assert_ne!(other(1)[8..], other(2)[8..]);
    }

    #[test]
    fn damaged_value_is_reported() {
        let id = WriteId { client: 3, sequence: 812, filler_len: 4_000 };
        let expected = id.value();
        let mut torn = expected.clone();
        torn[2_000..].fill(0);
        let message = WriteId::parse(&torn).unwrap_err();
        let prefix = "write 812 of client 3 (4000 bytes), wrong from byte 20";
        assert!(message.starts_with(prefix), "{message}");
        let longer = [expected.as_slice(), b"x"].concat();
        assert!(WriteId::parse(&longer).unwrap_err().starts_with("4012 of the 4011 bytes"));
        for value in
            [&expected[..2_000], &expected[..4], b"", b"x", b"1:2:99999999999:", b"70000:1:0:"]
        {
            let message = WriteId::parse(value).unwrap_err();
            assert!(message.contains("that no client wrote"), "{message}");
        }
    }
}
