//! Times as PostgreSQL sends them.

use jiff::Timestamp as Instant;
use serde::{Serialize, Serializer};

/// PostgreSQL's clock: microseconds since 2000-01-01 00:00:00 UTC.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(pub i64);

impl Timestamp {
    /// Microseconds from 1970-01-01 to 2000-01-01, both 00:00:00 UTC.
    const EPOCH_UNIX_MICROS: i64 = 946_684_800_000_000;

    /// Converts microseconds since 1970-01-01 00:00:00 UTC, up to the limits of the type.
    #[must_use]
    pub const fn from_unix_micros(micros: i64) -> Self {
        Self(micros.saturating_sub(Self::EPOCH_UNIX_MICROS))
    }

    /// Converts to microseconds since 1970-01-01 00:00:00 UTC, up to the limits of the type.
    #[must_use]
    pub const fn unix_micros(self) -> i64 {
        self.0.saturating_add(Self::EPOCH_UNIX_MICROS)
    }
}

impl Serialize for Timestamp {
    /// Serializes the time like [`commit_time`], or as null if RFC 3339 cannot represent its year.
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        commit_time(*self).serialize(serializer)
    }
}

/// Formats a commit time: RFC 3339, UTC, microseconds. `None` for years that RFC 3339 cannot write.
#[must_use]
pub fn commit_time(time: Timestamp) -> Option<String> {
    let instant = Instant::from_microsecond(time.unix_micros()).ok()?;
    Some(format!("{instant:.6}"))
}

/// Parses the result of [`commit_time`].
#[must_use]
pub fn parse_commit_time(text: &str) -> Option<Timestamp> {
    text.parse::<Instant>().ok().map(|instant| Timestamp::from_unix_micros(instant.as_microsecond()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_commit_time_is_written_in_utc_with_microseconds() {
        let time = |micros| commit_time(Timestamp::from_unix_micros(micros)).unwrap();
        assert_eq!(time(0), "1970-01-01T00:00:00.000000Z");
        assert_eq!(time(1_795_000_000_123_456), "2026-11-18T11:06:40.123456Z");
        assert_eq!(commit_time(Timestamp(i64::MAX)), None);
    }
}
