//! Time as plain values. Drivers read the clocks and pass the time to the state machines.

use std::fmt;
use std::ops::{Add, Sub};
use std::time::Duration;

use crate::model::Timestamp;

/// Monotonic time: nanoseconds since the process, or the simulation, started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instant(u64);

impl Instant {
    /// The start of the process.
    pub const ZERO: Self = Self(0);

    /// Returns the instant `nanos` nanoseconds after the start of the process.
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Returns the nanoseconds since the start of the process.
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later.
    #[inline]
    #[must_use]
    pub const fn saturating_since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// Like [`Instant::saturating_since`], in whole microseconds.
    pub const fn micros_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0) / 1_000
    }

    /// Returns the time that is `micros` microseconds earlier, or [`Instant::ZERO`].
    #[must_use]
    pub const fn minus_micros(self, micros: u64) -> Self {
        Self(self.0.saturating_sub(micros.saturating_mul(1_000)))
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    /// Saturates after 584 years.
    #[inline]
    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }
}

/// Wall-clock time: milliseconds since 1970-01-01 00:00 UTC, without leap seconds.
///
/// Limited to [`WallTime::MAX`] (48 bits), so that it fits into a [`Timestamp`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WallTime(u64);

#[expect(clippy::disallowed_types, reason = "a conversion reads no clock")]
impl From<std::time::SystemTime> for WallTime {
    /// Rounds down to whole milliseconds and clamps to the range from 1970 to [`WallTime::MAX`].
    fn from(time: std::time::SystemTime) -> Self {
        Self::EPOCH + time.duration_since(std::time::UNIX_EPOCH).unwrap_or_default()
    }
}

#[expect(clippy::disallowed_types, reason = "a conversion reads no clock")]
impl From<WallTime> for std::time::SystemTime {
    fn from(time: WallTime) -> Self {
        std::time::UNIX_EPOCH + Duration::from_millis(time.0)
    }
}

impl WallTime {
    /// The Unix epoch.
    pub const EPOCH: Self = Self(0);
    /// The latest representable time, in the year 10889.
    pub const MAX: Self = Self((1 << 48) - 1);

    /// Returns the time `millis` milliseconds after the Unix epoch, capped at [`WallTime::MAX`].
    #[inline]
    #[must_use]
    pub const fn from_millis(millis: u64) -> Self {
        if millis > Self::MAX.0 { Self::MAX } else { Self(millis) }
    }

    /// Returns the milliseconds since the Unix epoch.
    #[must_use]
    pub const fn as_millis(self) -> u64 {
        self.0
    }

    /// Returns the time from `earlier` to `self`, or zero if `earlier` is later.
    #[inline]
    #[must_use]
    pub const fn saturating_since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for WallTime {
    type Output = Self;

    /// Adds whole milliseconds, saturating at [`WallTime::MAX`].
    #[inline]
    fn add(self, duration: Duration) -> Self {
        let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        Self::from_millis(self.0.saturating_add(millis))
    }
}

impl Sub<Duration> for WallTime {
    type Output = Self;

    /// Subtracts whole milliseconds, saturating at the Unix epoch.
    #[inline]
    fn sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)))
    }
}

impl fmt::Display for WallTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:03}", self.0 / 1_000, self.0 % 1_000)
    }
}

/// A reading of both clocks, as a driver passes it to a state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Now {
    /// Time on the monotonic clock.
    pub at: Instant,
    /// Time on the wall clock, which can be stepped.
    pub wall: WallTime,
    /// The sub-millisecond part of the wall clock, in units of 1/65,536 ms.
    fraction: u16,
    /// How much later than `at` the wall clock was read, in milliseconds, if that is significant.
    pub wall_delay_ms: u32,
}

impl Now {
    /// Creates a reading with a wall clock resolution of one millisecond.
    pub const fn new(at: Instant, wall: WallTime) -> Self {
        Self { at, wall, fraction: 0, wall_delay_ms: 0 }
    }

    /// Creates a full-resolution reading whose wall time is `since_epoch` after the Unix epoch.
    pub fn precise(at: Instant, since_epoch: Duration) -> Self {
        let nanos = u64::from(since_epoch.subsec_nanos() % 1_000_000);
        let fraction = (nanos << Timestamp::FRACTION_BITS) / 1_000_000;
        let fraction = u16::try_from(fraction).expect("below one millisecond");
        Self { at, wall: WallTime::EPOCH + since_epoch, fraction, wall_delay_ms: 0 }
    }

    /// Returns the wall time as the physical component of a version, to about 15 ns.
    #[inline]
    pub const fn timestamp(self) -> Timestamp {
        Timestamp(Timestamp::from_wall(self.wall).0 | self.fraction as u64)
    }
}
