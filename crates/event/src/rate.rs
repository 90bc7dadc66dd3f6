//! The rate limit of a webhook target or of a worker's handler.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A number of calls in a second, a minute, an hour or a day: `300/s`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Rate {
    calls: u32,
    seconds: u64,
}

const DAY: u64 = 86_400;
const UNITS: [(&str, u64); 5] = [("s", 1), ("m", 60), ("min", 60), ("h", 3600), ("d", DAY)];

impl Rate {
    /// Returns whether the rate is per day, which only handlers support.
    #[must_use]
    pub fn is_daily(self) -> bool {
        self.seconds == DAY
    }

    /// Returns the time between two calls, rounded up to microseconds.
    #[must_use]
    pub fn interval(self) -> Duration {
        Duration::from_micros((self.seconds * 1_000_000).div_ceil(self.calls.into()))
    }
}

impl FromStr for Rate {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (calls, unit) = text.split_once('/').unwrap_or((text, "s"));
        let calls = calls.trim().parse().ok().filter(|calls| *calls > 0);
        let rate = calls.zip(UNITS.iter().find(|(name, _)| *name == unit.trim()));
        rate.map(|(calls, (_, seconds))| Self { calls, seconds: *seconds })
            .ok_or("expected a rate such as 300/s, 20/m or 100/h")
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = UNITS.iter().find(|(_, seconds)| *seconds == self.seconds).map_or("s", |(name, _)| name);
        write!(f, "{}/{unit}", self.calls)
    }
}

impl TryFrom<String> for Rate {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<Rate> for String {
    fn from(rate: Rate) -> Self {
        rate.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_a_positive_number_with_an_optional_unit() {
        let micros = |text: &str| text.parse::<Rate>().ok().map(|rate| rate.interval().as_micros());
        assert_eq!(["300/s", "50", "6 / min", "3600/h"].map(micros), [3334, 20_000, 10_000_000, 1_000_000].map(Some));
        assert_eq!(micros("500/d"), Some(172_800_000));
        assert_eq!(["0/s", "-1", "1/w", "", "1.5/s"].map(micros), [None; 5]);
    }
}
