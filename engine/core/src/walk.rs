//! Steps of walks over all keys, in the order of their tokens or of their bytes.
//!
//! A position in a walk is a token, so the walk can go on from it after any writes, on any core, and after the table
//! has grown. A key that exists from the first step to the last is found exactly once.

use std::str::FromStr;

use gridkv_cluster::Token;

/// A position in a walk over all keys (`Handle::scan`). Its text and number are the cursor of Redis'
/// `SCAN`.
///
/// It is below 2^53, since clients hold it in signed integers (phpredis) and in floating-point numbers (Lua,
/// JavaScript). So it leaves out the lowest bits of its token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Cursor(u64);

/// The number of bits of a token that a cursor leaves out.
const LEFT_OUT_BITS: u32 = 11;

impl Cursor {
    /// Before the first key.
    pub const START: Self = Self(0);

    /// The position before a token; `None` where no cursor can stand. Nearly every step ends where one can: two
    /// keys whose tokens differ only in the bits left out are rare.
    pub const fn before(token: Token) -> Option<Self> {
        let is_exact = token.0.trailing_zeros() >= LEFT_OUT_BITS;
        if is_exact { Some(Self(token.0 >> LEFT_OUT_BITS)) } else { None }
    }

    /// The first token after the position; `None` after all tokens.
    pub const fn token(self) -> Option<Token> {
        if self.0 >> (u64::BITS - LEFT_OUT_BITS) > 0 {
            return None;
        }
        Some(Token(self.0 << LEFT_OUT_BITS))
    }
}

impl std::fmt::Display for Cursor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Cursor {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_stands_only_where_it_leaves_out_nothing() {
        assert_eq!(Cursor::before(Token(3 << 62)), Some(Cursor(3 << 51)));
        assert_eq!(Cursor::before(Token((3 << 62) + 1)), None);
        assert_eq!("18446744073709551615".parse::<Cursor>().unwrap().token(), None);
    }
}
