//! Formats the two headers that say where and when an event was committed:
//!
//! ```text
//! Waljet-Position: 7431000000000000001:1:16/B374D848:0
//! Waljet-Commit-Time: 2026-11-18T11:06:40.120000Z
//! ```
//!
//! The position consists of the *history* (system identifier and timeline), the commit LSN, and the *ordinal* of the
//! change within its transaction. Every event has these headers, so their text is cached, and only the part that
//! differs from the previous event is formatted again.

use std::fmt::Write as _;

use waljet_event::headers::{COMMIT_TIME, POSITION, commit_time};
use waljet_event::{History, Lsn, Position, Timestamp};

use super::line;

/// Writes the headers of position and commit time. It reuses as much as possible of the last event's headers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stamp {
    /// The history, commit LSN and commit time of the transaction whose headers are cached.
    transaction: Option<(History, Lsn, Timestamp)>,
    /// The line of the position header, up to the ordinal.
    position: String,
    /// The length of the position header up to the LSN.
    history_len: usize,
    /// The line of the commit-time header; empty if the time cannot be formatted.
    time: String,
    /// The second of `time`, and the length of the header up to the fraction of the second.
    second: Option<(i64, usize)>,
}

/// The length of what follows the second in a commit time: `123456Z` and the end of the line.
const FRACTION_LEN: usize = "123456Z\r\n".len();

impl Stamp {
    /// Writes both headers, and returns how many there are.
    pub(crate) fn write(&mut self, position: &Position, time: Timestamp, text: &mut String) -> usize {
        let transaction = Some((position.history, position.commit_lsn, time));
        if self.transaction != transaction {
            if self.transaction.is_none_or(|(history, ..)| history != position.history) {
                self.position.clear();
                // Writing to a String cannot fail.
                let _ = write!(self.position, "{POSITION}: {}:", position.history);
                self.history_len = self.position.len();
            }
            self.transaction = transaction;
            self.begin(position, time);
        }
        text.push_str(&self.position);
        text.push_str(itoa::Buffer::new().format(position.ordinal));
        text.push_str("\r\n");
        text.push_str(&self.time);
        1 + usize::from(!self.time.is_empty())
    }

    /// Formats the cached parts for another transaction. Within the same second, only the fraction is rewritten.
    fn begin(&mut self, position: &Position, time: Timestamp) {
        self.position.truncate(self.history_len);
        let Lsn(lsn) = position.commit_lsn;
        push_hex(&mut self.position, lsn >> 32);
        self.position.push('/');
        push_hex(&mut self.position, lsn & 0xFFFF_FFFF);
        self.position.push(':');
        let micros = time.unix_micros();
        let (second, fraction) = (micros.div_euclid(1_000_000), micros.rem_euclid(1_000_000));
        if let Some((_, len)) = self.second.filter(|(known, _)| *known == second) {
            self.time.truncate(len);
            // The added million keeps the leading zeros.
            self.time.push_str(&itoa::Buffer::new().format(1_000_000 + fraction)[1..]);
            self.time.push_str("Z\r\n");
            return;
        }
        self.time.clear();
        self.second = commit_time(time).map(|time| {
            line(&mut self.time, COMMIT_TIME, &time);
            (second, self.time.len() - FRACTION_LEN)
        });
    }
}

/// Writes a number as `{:X}` does, but ten times faster: each transaction has one.
fn push_hex(text: &mut String, number: u64) {
    let digits = (u64::BITS - number.leading_zeros()).div_ceil(4).max(1);
    let digit = |index| char::from(b"0123456789ABCDEF"[(number >> (4 * index)) as usize % 16]);
    text.extend((0..digits).rev().map(digit));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_headers_are_equal_to_newly_written_ones() {
        let mut stamp = Stamp::default();
        let day = 1_795_000_000_000_000;
        for (lsn, ordinal, micros) in [
            (1, 0, day),
            (1, 1, day),
            (2, 0, day + 7),
            (3, 0, day + 999_999),
            (3, 0, day + 1_000_000),
            (4, 12, -1),
            (5, 0, i64::MAX - 1_000_000_000_000_000),
            (6, 0, day),
            (0x16_B374_D848, 0, day),
            (0xA000_0000_0000_0FF0, 0, day),
            (u64::MAX, 0, day),
            (0, 0, day),
        ] {
            let position = Position { history: History { system_id: 7, timeline: 1 }, commit_lsn: Lsn(lsn), ordinal };
            let (time, mut text, mut expected) = (Timestamp::from_unix_micros(micros), String::new(), String::new());
            let lines = stamp.write(&position, time, &mut text);
            line(&mut expected, POSITION, &position.to_string());
            if let Some(time) = commit_time(time) {
                line(&mut expected, COMMIT_TIME, &time);
            }
            assert_eq!((text.as_str(), lines), (expected.as_str(), expected.lines().count()));
        }
    }
}
