//! When a failed event is tried again.

use std::time::Duration;

use super::Time;

/// The first pause. Each failure doubles it.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
/// The longest pause in memory.
pub(super) const LONGEST_PAUSE: Duration = Duration::from_secs(10);
/// The longest pause of a stored event.
const LONGEST_WAIT: Duration = Duration::from_secs(3600);
/// After so many failures in a row that look like the server's, while other events succeed, the event is at fault.
const DOUBTFUL: u32 = 3;
/// After so many failures in a row that do not count, an event is stuck. If others succeed, one has counted before.
const STUCK: u32 = DOUBTFUL + 2;

/// How often an event is tried.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retries {
    /// After this time it is stored, so that the stream's position can move on.
    pub(crate) in_memory: Duration,
    /// After so many attempts it is a dead letter.
    pub(crate) attempts: u32,
}

impl Retries {
    /// Returns how many attempts take about `in_memory`, with pauses that double.
    fn attempts_in_memory(self) -> u32 {
        (self.in_memory.as_millis() / FIRST_PAUSE.as_millis()).max(1).ilog2()
    }
}

impl Default for Retries {
    fn default() -> Self {
        Self { in_memory: Duration::from_secs(30), attempts: 15 }
    }
}

/// What kind of failure it was.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The event could not be processed.
    Event,
    /// The database was unavailable, or refused the transaction because of others. This says nothing about the event.
    Server,
    /// The worker could not begin, or may be at fault itself. This never counts.
    Worker,
    /// The handler has used up its time. Another attempt in memory would hold back the position for as long again.
    TimedOut,
    /// The handler says that the event can never be processed.
    Rejected,
}

/// What becomes of a failed event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// It is tried again after this pause.
    Again(Duration),
    /// It is stored, and tried again after this pause.
    Store(Duration),
    /// It is a dead letter.
    Dead,
}

/// What is stored about the attempts at an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Tried {
    /// How many count.
    pub(crate) attempts: u32,
    /// The pause before the next one; `None` for a dead letter.
    pub(crate) next: Option<Duration>,
    /// Why the last one failed.
    pub(crate) reason: String,
}

/// The attempts at one event.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tries {
    /// The attempts that count.
    pub(crate) attempts: u32,
    /// Whether the event is in the database already.
    stored: bool,
    /// The first failure that counts.
    since: Option<Time>,
    /// The failures that do not count, in a row.
    uncounted: u32,
    doubtful: u32,
    /// How many events had succeeded at the last failure.
    succeeded: Option<u64>,
}

impl Tries {
    /// The attempts at an event that comes from the database.
    pub(crate) fn stored(attempts: u32) -> Self {
        Self { attempts, stored: true, ..Self::default() }
    }

    /// Decides about a failed event. `succeeded` is the number of events that have succeeded so far.
    pub(crate) fn failed(&mut self, failure: Failure, now: Time, succeeded: u64, retries: Retries) -> Next {
        let others_succeed = self.succeeded.replace(succeeded).is_some_and(|before| before < succeeded);
        if matches!(failure, Failure::Server | Failure::Worker) {
            self.doubtful += u32::from(others_succeed && failure == Failure::Server);
            if self.doubtful < DOUBTFUL {
                self.uncounted += 1;
                return Next::Again(pause(FIRST_PAUSE, self.uncounted, LONGEST_PAUSE));
            }
        }
        (self.uncounted, self.doubtful) = (0, 0);
        self.attempts += 1;
        if failure == Failure::Rejected || self.attempts >= retries.attempts {
            return Next::Dead;
        }
        let since = *self.since.get_or_insert(now);
        if self.stored || failure == Failure::TimedOut {
            // It may have had no attempts in memory: it has waited for a worker, or its handler takes long.
            let is_early = self.attempts <= retries.attempts_in_memory();
            return Next::Store(if is_early {
                pause(FIRST_PAUSE, self.attempts, LONGEST_WAIT)
            } else {
                self.wait(retries)
            });
        }
        if now.saturating_sub(since) >= retries.in_memory {
            return Next::Store(self.wait(retries));
        }
        Next::Again(pause(FIRST_PAUSE, self.attempts, LONGEST_PAUSE.min(retries.in_memory)))
    }

    /// Returns whether it may fail for ever without using up its attempts.
    pub(crate) fn is_stuck(self) -> bool {
        self.uncounted >= STUCK
    }

    /// Returns the pause before a stored event is tried again.
    pub(crate) fn wait(self, retries: Retries) -> Duration {
        let before = retries.attempts_in_memory();
        pause(retries.in_memory.max(FIRST_PAUSE), self.attempts.saturating_sub(before), LONGEST_WAIT)
    }
}

fn pause(first: Duration, attempt: u32, longest: Duration) -> Duration {
    first.saturating_mul(1 << attempt.saturating_sub(1).min(16)).min(longest)
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETRIES: Retries = Retries { in_memory: Duration::from_secs(30), attempts: 15 };

    /// Fails again and again, and returns each decision with the time since the first failure.
    fn fail(mut tries: Tries, failure: Failure, others: u64, times: usize) -> Vec<(Time, Next)> {
        let mut now = Time::ZERO;
        (0..times as u64)
            .map(|n| {
                let next = tries.failed(failure, now, n * others, RETRIES);
                let was = now;
                if let Next::Again(pause) | Next::Store(pause) = next {
                    now += pause;
                }
                (was, next)
            })
            .collect()
    }

    #[test]
    fn an_event_that_fails_for_30_seconds_is_stored() {
        let decisions = fail(Tries::default(), Failure::Event, 0, 15);
        let stored = decisions.iter().position(|(_, next)| matches!(next, Next::Store(_))).unwrap();
        assert!(decisions[stored].0 >= RETRIES.in_memory && decisions[stored - 1].0 < RETRIES.in_memory);
        assert_eq!(decisions.last().unwrap().1, Next::Dead);
    }

    #[test]
    fn a_stored_event_is_tried_for_more_than_half_an_hour() {
        let decisions = fail(Tries::stored(9), Failure::Event, 0, 6);
        assert!(decisions[..5].iter().all(|(_, next)| matches!(next, Next::Store(_))), "{decisions:?}");
        assert!(decisions[5].0 > Duration::from_secs(1800) && decisions[5].1 == Next::Dead, "{decisions:?}");
    }

    #[test]
    fn an_event_that_was_stored_without_attempts_has_the_same_pauses() {
        for (tries, failure) in [(Tries::stored(0), Failure::Event), (Tries::default(), Failure::TimedOut)] {
            let decisions = fail(tries, failure, 0, 15);
            assert_eq!(decisions[0].1, Next::Store(FIRST_PAUSE));
            assert!(decisions[14].0 > Duration::from_secs(1800) && decisions[14].1 == Next::Dead, "{decisions:?}");
        }
    }

    #[test]
    fn an_outage_is_no_attempt_however_long_it_is() {
        let mut tries = Tries::default();
        for n in 0..1000 {
            let next = tries.failed(Failure::Server, Time::from_secs(10 * n), 7, RETRIES);
            assert!(matches!(next, Next::Again(pause) if pause <= LONGEST_PAUSE));
        }
        assert_eq!(tries.attempts, 0);
    }

    #[test]
    fn an_event_that_ends_its_connection_each_time_is_a_dead_letter_in_the_end() {
        let decisions = fail(Tries::default(), Failure::Server, 1, 100);
        assert!(decisions.iter().any(|(_, next)| *next == Next::Dead), "{decisions:?}");
    }

    #[test]
    fn a_rejected_event_is_a_dead_letter_at_once() {
        assert_eq!(Tries::default().failed(Failure::Rejected, Time::ZERO, 0, RETRIES), Next::Dead);
    }
}
