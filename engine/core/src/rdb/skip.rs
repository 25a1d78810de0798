//! Skips the values of data types that GridKV does not store. A dump has no length prefix for a
//! value, so the entire structure has to be parsed to find the next key.
//!
//! Below, `n` is a length, `s` a string, and a number that many bytes.
//!
//! | type | layout |
//! |---|---|
//! | 7 | `n`, then tagged module values up to tag 0 |
//! | 28 | count, flag, the insert position if flagged; per element its index, tag and `s` or 8 |
//! | others | `s` |

use std::io::{self, BufRead};

use super::{Decoder, invalid};

const MODULE: u8 = 7;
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

    /// Skips a value of a known type that GridKV does not store.
    pub(super) fn skip_value(&mut self, kind: u8) -> io::Result<()> {
        match kind {
            MODULE => {
                self.skip_lens(1)?;
                self.skip_module()
            }
            ARRAY => self.skip_array(),
            _ => self.skip_strings(1),
        }
    }

    /// Skips what follows [`super::OPCODE_METADATA`] in Redis.
    pub(super) fn skip_metadata(&mut self) -> io::Result<()> {
        self.list(|input| {
            input.skip::<4>()?;
            input.skip_module()
        })
        .map(drop)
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
