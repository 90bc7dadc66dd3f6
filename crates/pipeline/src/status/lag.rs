//! Estimates the replication lag: how far the stream is behind the database, in bytes and in seconds.
//!
//! ```text
//!  commits ──────────────────────────────────────────────► now
//!     stored     │ in the window │ not received, or unknown
//!                ▲ oldest        ▲ complete
//! ```
//!
//! The *window* holds the events that were received and are not yet acknowledged by NATS. The lag in seconds is the age
//! of its oldest event. If the window is empty, the relay may still be behind, but the commit times of transactions
//! that it has not received are unknown. So the end of the server's WAL is sampled with the time of day. Once the relay
//! has received the position of a sample, it has everything that was committed before the sample's time, and the lag
//! counts from that time (`complete`).

use std::collections::VecDeque;

use waljet_event::{Lsn, Timestamp};

/// How long, in microseconds, a recent transaction may be in transit without counting as lag. Some delay is normal,
/// because the source reports a position only after checking that the server skipped no rows before it.
const IN_TRANSIT_GRACE_MICROS: i64 = 10_000_000;

/// Two samples are at least 1/64 of the sampled period apart, so that a few hundred samples cover months.
const SAMPLE_SPACING_DIVISOR: i64 = 64;

/// The data that the lag is computed from.
#[derive(Debug, Default)]
pub(super) struct Lag {
    connection: CatchUpState,
    /// Everything that was committed before this time was received, or stored by another process.
    complete: Option<Timestamp>,
    /// Samples of where the WAL ended at which time, oldest first. A sample is dropped once its position is received.
    ends: VecDeque<(Timestamp, Lsn)>,
    received: Lsn,
    /// When the oldest event of the window was committed.
    oldest: Option<Timestamp>,
}

/// The state of the connection to the database.
#[derive(Debug, Default, PartialEq, Eq)]
enum CatchUpState {
    /// No connection was made yet.
    #[default]
    Never,
    Lost,
    /// The connection has not yet received everything that existed when it was made.
    Behind,
    /// The connection has caught up, and receives changes as they are written.
    CaughtUp,
}

impl Lag {
    /// Sets the time at which the loaded checkpoint was saved, by the previous process or by another relay.
    pub(super) fn loaded(&mut self, at: Timestamp) {
        self.complete = self.complete.max(Some(at));
    }

    /// Notes a connection that resumes at `start`, to a server whose WAL ends at `end`.
    pub(super) fn connected(&mut self, start: Lsn, end: Lsn, now: Timestamp) {
        self.complete.get_or_insert(now);
        self.connection = CatchUpState::Behind;
        self.ends = VecDeque::from([(now, end)]);
        self.received = start;
        self.drop_received_samples();
    }

    /// Notes that the connection was lost.
    pub(super) fn lost(&mut self) {
        if self.connection != CatchUpState::Never {
            self.connection = CatchUpState::Lost;
        }
    }

    /// Notes the current end of the WAL.
    pub(super) fn ends(&mut self, end: Lsn, now: Timestamp) {
        if matches!(self.connection, CatchUpState::Never | CatchUpState::Lost) {
            return;
        }
        let end = end.max(self.ends.back().map_or(Lsn::ZERO, |(_, end)| *end));
        let age = |at: &Timestamp| now.0.saturating_sub(at.0);
        // Thin out the samples: replace the newest one while the one before it is still too recent.
        if let (Some((first, _)), Some((before, _))) = (self.ends.front(), self.ends.iter().rev().nth(1))
            && age(before) < age(first) / SAMPLE_SPACING_DIVISOR
        {
            self.ends.pop_back();
        }
        self.ends.push_back((now, end));
        self.drop_received_samples();
    }

    /// Notes up to where everything was received.
    pub(super) fn received(&mut self, lsn: Lsn) {
        self.received = self.received.max(lsn);
        self.drop_received_samples();
    }

    /// Drops the samples that were received, and advances `complete` to their time.
    fn drop_received_samples(&mut self) {
        while let Some((at, _)) = self.ends.front().copied().filter(|(_, end)| *end <= self.received) {
            self.ends.pop_front();
            self.complete = self.complete.max(Some(at));
            if self.ends.is_empty() {
                self.connection = CatchUpState::CaughtUp;
            }
        }
    }

    /// Notes when the oldest event of the window was committed: earlier events are stored.
    pub(super) fn window(&mut self, oldest: Option<Timestamp>) {
        self.oldest = oldest;
        self.complete = self.complete.max(oldest);
    }

    /// Returns how much WAL the server has written past a position, as far as that is known.
    pub(super) fn bytes(&self, received: Lsn, confirmed: Lsn) -> u64 {
        received.max(self.ends.back().map_or(Lsn::ZERO, |(_, end)| *end)).bytes_since(confirmed)
    }

    /// Returns the time since the commit of the oldest event that is not confirmed as stored; `None` before the first
    /// connection.
    pub(super) fn seconds(&self, now: Timestamp) -> Option<f64> {
        let micros = now.0.saturating_sub(self.oldest.or(self.complete)?.0).max(0);
        match self.connection {
            CatchUpState::Never => None,
            CatchUpState::CaughtUp if self.oldest.is_none() && micros < IN_TRANSIT_GRACE_MICROS => Some(0.0),
            _ => Some(micros as f64 / 1e6),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: i64) -> Timestamp {
        Timestamp(seconds * 1_000_000)
    }

    /// A relay that has received everything at 100 s, at position 50.
    fn level() -> Lag {
        let mut lag = Lag::default();
        lag.connected(Lsn(10), Lsn(50), at(100));
        lag.received(Lsn(50));
        lag
    }

    #[test]
    fn the_lag_is_unknown_until_the_slot_was_read() {
        let mut lag = Lag::default();
        lag.loaded(at(5));
        lag.lost();
        lag.ends(Lsn(1), at(7));
        assert_eq!(lag.seconds(at(100)), None);
    }

    #[test]
    fn an_idle_relay_is_not_behind_whatever_others_write() {
        let mut lag = level();
        for second in 101..1000 {
            // It is received two seconds later.
            lag.ends(Lsn(second * 100), at(second as i64));
            lag.received(Lsn((second - 2) * 100));
            assert_eq!(lag.seconds(at(second as i64)), Some(0.0));
        }
    }

    #[test]
    fn a_backlog_is_as_old_as_its_oldest_event() {
        let mut lag = level();
        lag.window(Some(at(200)));
        assert_eq!(lag.seconds(at(230)), Some(30.0));
        // The clocks of two machines may differ.
        assert_eq!(lag.seconds(at(199)), Some(0.0));
        lag.ends(Lsn(50), at(230));
        lag.window(None);
        assert_eq!(lag.seconds(at(230)), Some(0.0));
    }

    #[test]
    fn the_lag_includes_wal_that_the_server_has_not_sent() {
        let mut lag = level();
        for second in 101..=10_100 {
            lag.ends(Lsn(second * 10), at(second as i64));
        }
        assert_eq!(lag.seconds(at(10_100)), Some(10_000.0));
        assert!(lag.ends.len() < 500, "{} readings are kept", lag.ends.len());
        lag.received(Lsn(51_000));
        let seconds = lag.seconds(at(10_100));
        assert!(seconds.is_some_and(|seconds| (5000.0..5300.0).contains(&seconds)), "{seconds:?}");
        lag.received(Lsn(101_000));
        assert_eq!(lag.seconds(at(10_100)), Some(0.0));
    }

    #[test]
    fn the_lag_grows_while_the_server_is_silent() {
        let mut lag = level();
        lag.ends(Lsn(50), at(200));
        assert_eq!(lag.seconds(at(205)), Some(0.0));
        assert_eq!(lag.seconds(at(230)), Some(30.0));
        lag.lost();
        assert_eq!(lag.seconds(at(260)), Some(60.0));
        lag.ends(Lsn(50), at(261));
        lag.connected(Lsn(50), Lsn(90), at(300));
        lag.received(Lsn(60));
        assert_eq!(lag.seconds(at(301)), Some(101.0));
        assert_eq!(lag.bytes(Lsn(60), Lsn(50)), 40);
        lag.received(Lsn(90));
        assert_eq!(lag.seconds(at(301)), Some(0.0));
    }

    #[test]
    fn after_a_restart_the_lag_counts_from_the_stored_position_until_the_first_event() {
        let mut lag = Lag::default();
        lag.loaded(at(100));
        lag.connected(Lsn(10), Lsn(50), at(160));
        assert_eq!((lag.seconds(at(161)), lag.bytes(Lsn::ZERO, Lsn(10))), (Some(61.0), 40));
        // The commit time of an event is more exact, and later events are younger.
        lag.window(Some(at(130)));
        assert_eq!(lag.seconds(at(161)), Some(31.0));
        lag.window(None);
        assert_eq!(lag.seconds(at(161)), Some(31.0));
        lag.received(Lsn(50));
        assert_eq!(lag.seconds(at(161)), Some(0.0));
        // If everything was received before, there is nothing to catch up with.
        let mut idle = Lag::default();
        idle.loaded(at(1));
        idle.connected(Lsn(50), Lsn(50), at(100));
        assert_eq!(idle.seconds(at(101)), Some(0.0));
    }

    #[test]
    fn what_another_relay_stored_meanwhile_is_not_missing() {
        let mut lag = level();
        lag.lost();
        lag.loaded(at(250));
        assert_eq!(lag.seconds(at(260)), Some(10.0));
    }
}
