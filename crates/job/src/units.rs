//! Durations and sizes as configuration writes them: `"1m30s"`, `"8MiB"`.

use std::time::Duration;

use bytesize::ByteSize;
use jiff::SpanRelativeTo;
use jiff::fmt::friendly::SpanParser;
use waljet_event::Timestamp;

/// The units that durations are printed in, largest first, in milliseconds.
const TIME: [(&str, u64); 5] = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)];

/// The units that sizes are printed in, largest first.
const SIZE: [(&str, u64); 4] = [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];

/// Reads one or more numbers with units, such as `5s`, `250ms` or `1h30m`. A day has 24 hours.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let span = SpanParser::new().parse_span(text.trim()).ok()?;
    span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?.try_into().ok()
}

/// Prints a duration so that [`parse_duration`] reads it back; parts below a millisecond are dropped.
pub fn format_duration(duration: Duration) -> String {
    let mut millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    if millis == 0 {
        return "0s".to_owned();
    }
    let mut text = String::new();
    for (unit, factor) in TIME {
        if millis / factor > 0 {
            text.push_str(&format!("{}{unit}", millis / factor));
            millis %= factor;
        }
    }
    text
}

/// Reads a number of bytes as tools print it: `8MiB`, `512Mi`, `1gb`, `1.5 GiB`, `1048576`. A unit with an `i` is a
/// power of 1024, and any other a power of 1000.
pub fn parse_bytes(text: &str) -> Option<u64> {
    // `500.000` is no number of bytes, and is probably meant as 500000. A size that is too large saturates.
    let is_fraction = text.contains('.') && !text.contains(char::is_alphabetic);
    text.trim().parse::<ByteSize>().ok().map(|size| size.as_u64()).filter(|bytes| !is_fraction && *bytes < u64::MAX)
}

/// Prints a size in the largest binary unit that divides it, so that [`parse_bytes`] reads it back.
pub fn format_bytes(bytes: u64) -> String {
    let unit = SIZE.iter().find(|(_, factor)| bytes >= *factor && bytes.is_multiple_of(*factor));
    unit.map_or_else(|| format!("{bytes}B"), |(name, factor)| format!("{}{name}", bytes / factor))
}

/// Prints a size for a person to read: one decimal, rounded, `1.4 GiB`.
pub fn human_bytes(bytes: u64) -> String {
    ByteSize(bytes).display().iec().to_string()
}

/// Reads a time: RFC 3339, or how long ago it was.
///
/// # Errors
///
/// The text is neither a time nor a duration.
pub fn parse_time(text: &str) -> Result<Timestamp, String> {
    if let Ok(time) = text.trim().parse::<jiff::Timestamp>() {
        return Ok(Timestamp::from_unix_micros(time.as_microsecond()));
    }
    let ago = text.strip_suffix("ago").map_or(text, str::trim_end);
    let ago =
        parse_duration(ago).ok_or("expected a time such as 2026-01-31T12:00:00Z, or how long ago, such as 10m")?;
    Ok(Timestamp(crate::now().0.saturating_sub(i64::try_from(ago.as_micros()).unwrap_or(i64::MAX))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_and_printed_back() {
        for (text, millis, shown) in [
            ("5s", 5000, "5s"),
            ("250ms", 250, "250ms"),
            ("90s", 90_000, "1m30s"),
            ("1h30m", 5_400_000, "1h30m"),
            ("1500ms", 1500, "1s500ms"),
            ("0s", 0, "0s"),
            ("1.5s", 1500, "1s500ms"),
            ("2d", 172_800_000, "2d"),
        ] {
            let duration = parse_duration(text).unwrap_or_default();
            assert_eq!(duration, Duration::from_millis(millis), "{text}");
            assert_eq!(format_duration(duration), shown);
            assert_eq!(parse_duration(shown), Some(duration));
        }
    }

    #[test]
    fn text_that_is_no_duration_is_refused() {
        for text in
            ["", "5", "s", "-5s", "5 parsecs", "1M", "1 month", "99999999999999999999s", "18446744073709551615d"]
        {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }

    #[test]
    fn sizes_are_read_and_printed_back() {
        for (text, bytes, shown) in [
            ("8MiB", 8 << 20, "8MiB"),
            ("1MB", 1_000_000, "1000000B"),
            ("512", 512, "512B"),
            ("64 KiB", 65_536, "64KiB"),
            ("0", 0, "0B"),
            ("512Mi", 512 << 20, "512MiB"),
            ("8mib\r", 8 << 20, "8MiB"),
            ("1gb", 1_000_000_000, "1000000000B"),
            ("2M", 2_000_000, "2000000B"),
            ("1.5 GiB", 3 << 29, "1536MiB"),
            ("1.05kB", 1050, "1050B"),
        ] {
            assert_eq!(parse_bytes(text), Some(bytes), "{text}");
            assert_eq!(format_bytes(bytes), shown);
            assert_eq!(parse_bytes(shown), Some(bytes));
        }
        for text in ["500.000", "1.5", "-1", "MiB", "99999999999TiB"] {
            assert_eq!(parse_bytes(text), None, "{text}");
        }
        assert_eq!(human_bytes(1_503_238_553), "1.4 GiB");
        assert_eq!(human_bytes(12), "12 B");
    }

    #[test]
    fn text_that_is_no_size_is_refused() {
        for text in ["", "MiB", "-1", "8 apples", "8iB", "1.2.3GB", "1,5GB"] {
            assert_eq!(parse_bytes(text), None, "{text}");
        }
    }
}
