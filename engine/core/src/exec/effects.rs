//! Classifies writes for the [order of a connection's writes](crate::machine::write_order).

use std::ops::BitOr;

/// The kinds of writes that a request may make. The union of two is that of their transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Effects(u8);

impl Effects {
    /// No write.
    pub const NONE: Self = Self(0);
    /// Writes a string, a hash or a set.
    pub const DATA: Self = Self(1);
    /// Writes a list, a sorted set or a stream, or publishes a message. That can wake a consumer.
    pub const ANNOUNCEMENT: Self = Self(2);
    /// Writes one key of any type, like `DEL` and `EXPIRE`.
    pub(crate) const UNTYPED: Self = Self(4);
    /// May make any write, like a script.
    pub(crate) const ANY: Self = Self(Self::DATA.0 | Self::ANNOUNCEMENT.0);

    /// Returns true if the request must follow the earlier data writes of its connection.
    #[inline]
    #[must_use]
    pub const fn announces(self) -> bool {
        self.0 & Self::ANNOUNCEMENT.0 != 0
    }

    /// Returns true if later announcements must follow the request. An untyped write that
    /// accompanies an announcement, as in `LPUSH` and `EXPIRE`, counts as a part of it.
    #[inline]
    #[must_use]
    pub const fn writes_data(self) -> bool {
        self.0 & Self::DATA.0 != 0 || self.0 == Self::UNTYPED.0
    }
}

impl BitOr for Effects {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}
