//! Waits for a condition, instead of sleeping for a fixed time.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// The interval between the first attempts.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The interval between attempts once a wait has lasted for seconds.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The maximum delay after a slow attempt, such as one that started a program.
const MAX_COOLDOWN: Duration = Duration::from_millis(500);

/// Returns the pause before the next attempt: a tenth of the time that has passed.
///
/// So a wait ends at most a tenth later than it could. With a short, fixed pause, the probes of waiting tests would
/// take the cores from the servers that they wait for.
pub(crate) fn pause_after(waited: Duration) -> Duration {
    (waited / 10).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)
}

/// The result of one attempt of [`wait_for`]: a value, or not yet, perhaps with a reason.
pub trait ProbeResult {
    /// The value that is returned when the condition is true.
    type Value;

    /// Returns the value, or why the condition is not true yet.
    fn settle(self) -> std::result::Result<Self::Value, String>;
}

impl ProbeResult for bool {
    type Value = ();
    fn settle(self) -> std::result::Result<(), String> {
        self.then_some(()).ok_or_else(String::new)
    }
}

impl<T> ProbeResult for Option<T> {
    type Value = T;
    fn settle(self) -> std::result::Result<T, String> {
        self.ok_or_else(String::new)
    }
}

impl<A: ProbeResult, E: std::fmt::Display> ProbeResult for std::result::Result<A, E> {
    type Value = A::Value;
    fn settle(self) -> std::result::Result<A::Value, String> {
        match self {
            Ok(response) => response.settle(),
            // The alternate form shows all causes of an `anyhow::Error`.
            Err(error) => Err(format!("{error:#}")),
        }
    }
}

/// Calls `probe` until it returns `true`, `Some`, or `Ok` with one of these, and returns the value.
///
/// An `Err` counts as "not yet": servers that are being killed refuse connections for a while.
///
/// ```
/// # async fn example() -> anyhow::Result<()> {
/// use std::{fs, time::Duration};
///
/// waljet_testbed::wait_for("the marker file", Duration::from_secs(5), async || fs::exists("/tmp/marker")).await?;
/// # Ok(())
/// # }
/// ```
///
/// # Cancel safety
///
/// As safe as `probe`, whose future is dropped when the time is over.
pub async fn wait_for<A: ProbeResult>(
    what: &str,
    limit: Duration,
    mut probe: impl AsyncFnMut() -> A,
) -> Result<A::Value> {
    let start = tokio::time::Instant::now();
    let end = start + limit;
    let mut reason = String::new();
    loop {
        let attempt = tokio::time::Instant::now();
        match tokio::time::timeout_at(end, probe()).await.map(ProbeResult::settle) {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(why)) => reason = why,
            Err(_) if reason.is_empty() => "no answer to the last attempt".clone_into(&mut reason),
            Err(_) => {}
        }
        // Without a rest, attempts that take long would keep a core busy.
        let pause = pause_after(start.elapsed()).max(attempt.elapsed().min(MAX_COOLDOWN));
        if tokio::time::Instant::now() + pause >= end {
            bail!(overdue(what, limit, &reason));
        }
        tokio::time::sleep(pause).await;
    }
}

/// Like [`wait_for`], for threads that watch a server start or stop; an `Err` ends the wait.
pub(crate) fn poll<T>(what: &str, limit: Duration, mut probe: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let start = Instant::now();
    loop {
        if let Some(value) = probe()? {
            return Ok(value);
        }
        if start.elapsed() >= limit {
            bail!(overdue(what, limit, ""));
        }
        thread::sleep(pause_after(start.elapsed()));
    }
}

fn overdue(what: &str, limit: Duration, reason: &str) -> String {
    let colon = if reason.is_empty() { "" } else { ": " };
    format!("waited {limit:?} for {what}{colon}{reason}")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

    use std::cell::Cell;
    use std::future::pending;

    use super::*;

    #[tokio::test]
    async fn the_value_of_the_first_answer_is_returned() {
        let attempts = Cell::new(0);
        let value = wait_for("three tries", Duration::from_secs(5), async || {
            attempts.set(attempts.get() + 1);
            if attempts.get() < 3 { Err(anyhow::anyhow!("too early")) } else { Ok(Some(attempts.get())) }
        });
        assert_eq!(value.await.unwrap(), 3);
    }

    #[test]
    fn pauses_grow_with_the_wait_up_to_a_limit() {
        let pauses = [0, 300, 60_000].map(|waited| pause_after(Duration::from_millis(waited)).as_millis());
        assert_eq!(pauses, [5, 30, 100]);
    }

    #[tokio::test]
    async fn a_failed_wait_names_the_condition_and_the_reason() {
        let limit = Duration::from_millis(30);
        let error = wait_for("the moon", limit, async || Err::<bool, _>("cloudy")).await.unwrap_err();
        assert_eq!(error.to_string(), "waited 30ms for the moon: cloudy");
    }

    #[tokio::test]
    async fn a_probe_that_hangs_does_not_hang_the_wait() {
        let error = wait_for("an echo", Duration::from_millis(30), async || pending::<bool>().await).await.unwrap_err();
        assert!(error.to_string().contains("no answer to the last attempt"), "{error}");
    }
}
