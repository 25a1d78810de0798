//! Skips the values of data types that GridKV does not store. A dump has no length prefix for a
//! value, so the entire structure has to be parsed to find the next key.
//!
//! Below, `n` is a length, `s` a string, `[..]` a counted list, and a number that many bytes.
//!
//! | type | layout |
//! |---|---|
//! | 1, 2, 14 | `[s]` |
//! | 3, 5 | `[s score]`; the score is text in type 3 and 8 bytes in type 5 |
//! | 18 | `[n s]` |
//! | 7 | `n`, then tagged module values up to tag 0 |
//! | 15, 19, 21, 26, 27 | entries `[s s]`, counters, `[group]`; from 26 on also the producers |
//! | 28 | count, flag, the insert position if flagged; per element its index, tag and `s` or 8 |
//! | others | `s` |

use std::io::{self, BufRead};

use super::{Decoder, Dialect, invalid};

const LIST: u8 = 1;
const SET: u8 = 2;
const ZSET: u8 = 3;
const ZSET_BINARY: u8 = 5;
const MODULE: u8 = 7;
const QUICKLIST: u8 = 14;
const STREAM: u8 = 15;
const QUICKLIST_2: u8 = 18;
const STREAM_WITH_COUNTERS: u8 = 19;
const STREAM_WITH_ACTIVE_TIME: u8 = 21;
const STREAM_WITH_PRODUCERS: u8 = 26;
const STREAM_WITH_NACKS: u8 = 27;
const ARRAY: u8 = 28;

impl<R: BufRead> Decoder<R> {
    pub(super) fn skip_strings(&mut self, count: u64) -> io::Result<()> {
        (0..count).try_for_each(|_| self.string().map(drop))
    }

    pub(super) fn skip_lens(&mut self, count: u64) -> io::Result<()> {
        (0..count).try_for_each(|_| self.len().map(drop))
    }

    /// Skips `N` bytes.
    pub(super) fn skip<const N: usize>(&mut self) -> io::Result<()> {
        self.array::<N>().map(drop)
    }

    /// Reads a count, and calls `skip` that many times. Each call consumes input, so the input
    /// bounds the cost.
    fn skip_list(&mut self, mut skip: impl FnMut(&mut Self) -> io::Result<()>) -> io::Result<()> {
        (0..self.len()?).try_for_each(|_| skip(self))
    }

    /// Skips a value whose type is known, and is neither a string nor a supported hash.
    pub(super) fn skip_value(&mut self, kind: u8) -> io::Result<()> {
        match kind {
            LIST | SET | QUICKLIST => self.skip_list(|input| input.skip_strings(1)),
            ZSET | ZSET_BINARY => self.skip_list(|input| {
                input.skip_strings(1)?;
                if kind == ZSET_BINARY { input.skip::<8>() } else { input.skip_score() }
            }),
            QUICKLIST_2 => self.skip_list(|input| {
                input.skip_lens(1)?;
                input.skip_strings(1)
            }),
            MODULE => {
                self.skip_lens(1)?;
                self.skip_module()
            }
            STREAM | STREAM_WITH_COUNTERS | STREAM_WITH_ACTIVE_TIME => self.skip_stream(kind),
            STREAM_WITH_PRODUCERS | STREAM_WITH_NACKS => self.skip_stream(kind),
            ARRAY => self.skip_array(),
            _ => self.skip_strings(1),
        }
    }

    /// Skips what follows [`super::OPCODE_METADATA`].
    pub(super) fn skip_metadata(&mut self) -> io::Result<()> {
        if self.dialect == Dialect::Valkey {
            self.skip_strings(1)?;
            return self.skip_list(|input| input.skip_lens(2));
        }
        self.skip_list(|input| {
            input.skip::<4>()?;
            input.skip_module()
        })
    }

    /// Skips a score, which is either text or one of three codes without text.
    fn skip_score(&mut self) -> io::Result<()> {
        match self.byte()? {
            253..=255 => Ok(()),
            len => self.bytes(u64::from(len)).map(drop),
        }
    }

    /// Skips tagged values. The tags from 0 on: end, signed, unsigned, float, double, string.
    pub(super) fn skip_module(&mut self) -> io::Result<()> {
        loop {
            match self.len()? {
                0 => return Ok(()),
                1 | 2 => self.skip_lens(1)?,
                3 => self.skip::<4>()?,
                4 => self.skip::<8>()?,
                5 => self.skip_strings(1)?,
                other => return Err(invalid(format!("unsupported module value tag {other}"))),
            }
        }
    }

    fn skip_stream(&mut self, kind: u8) -> io::Result<()> {
        self.skip_list(|input| input.skip_strings(2))?;
        // The length and the last ID; then the first ID, the last deleted ID and the number of
        // entries added.
        self.skip_lens(if kind < STREAM_WITH_COUNTERS { 3 } else { 8 })?;
        self.skip_list(|input| input.skip_consumer_group(kind))?;
        if kind < STREAM_WITH_PRODUCERS {
            return Ok(());
        }
        // Two settings; each producer with its idempotency IDs and their entry IDs; two counters.
        self.skip_lens(2)?;
        self.skip_list(|input| {
            input.skip_strings(1)?;
            input.skip_list(|input| {
                input.skip_strings(1)?;
                input.skip_lens(2)
            })
        })?;
        self.skip_lens(2)
    }

    fn skip_consumer_group(&mut self, kind: u8) -> io::Result<()> {
        self.skip_strings(1)?;
        self.skip_lens(if kind < STREAM_WITH_COUNTERS { 2 } else { 3 })?;
        // Pending entries: ID, delivery time and delivery count.
        self.skip_list(|input| {
            input.skip::<24>()?;
            input.skip_lens(1)
        })?;
        // Consumers: name, one or two times, and pending IDs.
        self.skip_list(|input| {
            input.skip_strings(1)?;
            if kind < STREAM_WITH_ACTIVE_TIME { input.skip::<8>() } else { input.skip::<16>() }?;
            input.skip_list(Self::skip::<16>)
        })?;
        if kind < STREAM_WITH_NACKS { Ok(()) } else { self.skip_list(Self::skip::<16>) }
    }

    fn skip_array(&mut self) -> io::Result<()> {
        let (count, has_insert_position) = (self.len()?, self.len()? != 0);
        self.skip_lens(has_insert_position.into())?;
        for _ in 0..count {
            self.skip_lens(1)?;
            match self.len()? {
                0 | 3 => self.skip_strings(1)?,
                1 | 2 => self.skip::<8>()?,
                other => return Err(invalid(format!("unsupported array element tag {other}"))),
            }
        }
        Ok(())
    }
}
