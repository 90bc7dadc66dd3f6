//! Tests a consumer that keeps its position in the database and never acknowledges, as `waljet-consumer` does.
//!
//! Such a consumer reads far ahead, so the delivered messages do not show what it is working on. The events are
//! therefore published in parts, and each fault is injected at the first *effect* of a part: the first row that the
//! consumer writes for one of its events.

use std::time::{Duration, Instant};

use tokio::time::sleep;
use waljet_fault::Fault;

use super::ConsumerRun;
use crate::{IDLE_TIMEOUT, SETTLE_PERIOD};

/// The interval between queries of the effects while a fault is pending. It must be so short that the consumer cannot
/// finish a whole part between two queries.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The interval between queries of the effects while no fault is pending.
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl ConsumerRun<'_> {
    /// Publishes the events in parts, and injects the faults. Returns how many events were published: all, unless the
    /// effects of some did not appear.
    pub(super) async fn in_parts(&mut self) -> Result<usize, Fault> {
        let (stream, messages) = (&self.test.stream, &self.test.events.messages);
        let faults = self.injector.state().schedule.take_for_parts();
        let mut published = 0;
        for (number, fault) in faults.iter().enumerate() {
            let end = messages.len() * (number + 1) / faults.len();
            // While the part is being published, wait for its first effect, and then inject the fault.
            let is_working = async {
                let Some(fault) = *fault else { return Ok(true) };
                let is_working = self.await_effects(end.min(published + 1), FAST_POLL_INTERVAL).await?;
                if fault.is_database_fault() {
                    self.injector.fail_database(fault);
                } else {
                    self.inject(fault).await?;
                }
                self.await_restart().await?;
                Ok(is_working)
            };
            let ((), is_working) = tokio::try_join!(stream.publish(&messages[published..end]), is_working)?;
            published = end;
            if !is_working || !self.await_effects(end, SLOW_POLL_INTERVAL).await? {
                return Ok(published);
            }
            // The part after a suspension has no fault, and the new process has just finished it. Now resume the old
            // process, and give it time to write stale effects.
            if let (None, Some((_, resume_at))) = (fault, self.suspended) {
                self.supervise(resume_at.saturating_duration_since(Instant::now())).await?;
                self.supervise(SETTLE_PERIOD).await?;
            }
        }
        // Wait a little longer, because a duplicate effect may still appear.
        self.supervise(SETTLE_PERIOD).await?;
        self.await_effects(published, SLOW_POLL_INTERVAL).await?;
        Ok(published)
    }

    /// Waits until this many events of the test have an effect. Returns false if the consumer makes no more progress.
    async fn await_effects(&mut self, expected: usize, pause: Duration) -> Result<bool, Fault> {
        let (mut max_count, mut since) = (0, Instant::now());
        loop {
            self.check_refusal()?;
            let count = self.effects.read().await?;
            if count > max_count || self.suspended.is_some() {
                (max_count, since) = (count, Instant::now());
            }
            if count >= expected || since.elapsed() > IDLE_TIMEOUT {
                return Ok(count >= expected);
            }
            self.supervise(pause).await?;
        }
    }

    /// Waits until the killed processes have ended, a new one is started, and the database is back.
    async fn await_restart(&mut self) -> Result<(), Fault> {
        while self.injector.state().groups.is_empty() || self.test.database.faults.is_down() {
            self.supervise(FAST_POLL_INTERVAL).await?;
        }
        Ok(())
    }

    /// Lets time pass, restarts the consumer if it ends, and continues a stopped process whose time has come.
    async fn supervise(&mut self, time: Duration) -> Result<(), Fault> {
        let mut deadline = std::pin::pin!(sleep(time));
        loop {
            tokio::select! {
                ended = self.processes.ended() => self.ended(ended).await?,
                () = &mut deadline => break,
            }
        }
        if self.suspended.is_some_and(|(_, resume_at)| resume_at <= Instant::now()) {
            self.wake();
        }
        Ok(())
    }
}
