//! `waljet wait`: returns once every event committed before the call has been fully processed.
//!
//! It polls only what the relay, the consumers and the webhook targets have stored, so it works wherever they run. One
//! *round* follows the path of an event:
//!
//! 1. The timers that were due at its beginning have become rows of the outbox.
//! 2. The relay has stored everything that was committed by then. That gives the end of the stream.
//! 3. Each consumer and each target has finished everything up to that end.
//!
//! Handlers commit their own events and timers together with their effects, so the next round finds these. The wait is
//! over when a round has found the same end as the one before.

mod consumers;
mod relay;
mod report;
mod targets;
mod without_workers;

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use waljet_config::Config;
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, hint};
use waljet_jetstream::error::UNREACHABLE;
use waljet_job::{Job, Progress, Reporter};
use waljet_postgres::SqlSession;

use self::consumers::ConsumerProgress;
use self::relay::RelayProgress;
pub use self::report::Waited;
pub(crate) use self::report::{Unfinished, UnfinishedState};
use self::targets::TargetProgress;
use crate::overview::SystemPart;
use crate::streams::Streams;
use crate::{OperationOutcome, served};

/// The polling interval is the elapsed time divided by this number, clamped to the limits below.
const BACKOFF_DIVISOR: u32 = 40;
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// What to wait for.
#[derive(Clone, Copy, Debug)]
pub struct WaitRequest {
    /// After this time, what still waits is reported.
    pub timeout: Duration,
    /// Whether to also wait for events that are committed during the wait, by handlers or by anyone else.
    pub follows: bool,
}

/// The last sequence of each stream, by its name.
type Ends = BTreeMap<String, u64>;

/// Why a wait ends before everything is finished.
enum WaitError {
    TimedOut(Vec<Unfinished>),
    Failed(Fault),
}

/// Polls with a growing interval until the timeout expires.
struct Poller {
    began: Instant,
    timeout: Duration,
    progress: Box<dyn Progress>,
}

/// Waits, then reports the dead letters and anything that is still pending at the timeout.
pub fn wait<'a>(
    config: &'a Config,
    request: WaitRequest,
    reporter: &'a dyn Reporter,
) -> Job<'a, OperationOutcome<Waited>> {
    Box::pin(async move {
        if let Some(fault) = served::unseen_consumers(config) {
            return Err(fault.into());
        }
        let mut poller = Poller { began: Instant::now(), timeout: request.timeout, progress: reporter.begin("wait") };
        let database = SqlSession::connect(&config.relay.source.connect).await?;
        let streams = Streams::new(config);
        let mut parts = Parts {
            relay: RelayProgress::new(config, &database, &streams),
            consumers: ConsumerProgress::new(config, &streams),
            targets: TargetProgress::new(config, &database, &streams),
        };
        // If the database belongs to a `waljet serve` whose NATS server is unreachable from here, fail at once.
        // Retrying would not help, because that server listens only on its own machine.
        if !config.relay.has_own_broker
            && streams.client().await.is_err_and(|fault| fault.code == UNREACHABLE)
            && served::has_used(config).await.unwrap_or(false)
        {
            return Err(served::not_found().into());
        }
        let mut unfinished = match Box::pin(parts.rounds(request, &mut poller)).await {
            Ok(dead_letters) => dead_letters,
            Err(WaitError::TimedOut(unfinished)) => unfinished,
            Err(WaitError::Failed(fault)) => return Err(fault.into()),
        };
        Box::pin(parts.consumers.list_events(&mut unfinished)).await;
        let done = unfinished.is_empty();
        Ok(OperationOutcome::of(Waited { done, unfinished }).shows_fault(!done))
    })
}

/// The progress of each component that an event passes through.
struct Parts<'a> {
    relay: RelayProgress<'a>,
    consumers: ConsumerProgress<'a>,
    targets: TargetProgress<'a>,
}

impl Parts<'_> {
    /// Repeats rounds until two end at the same sequences. Returns the dead letters, once nothing else is left.
    async fn rounds(&mut self, request: WaitRequest, poller: &mut Poller) -> Result<Vec<Unfinished>, WaitError> {
        let mut previous_ends: Option<Ends> = None;
        loop {
            let (ends, mut dead_letters) = Box::pin(self.round(poller)).await?;
            if !request.follows || previous_ends.as_ref() == Some(&ends) {
                return Ok(dead_letters);
            }
            // The streams have grown. The first round has nothing to compare with, so it never causes this timeout.
            if previous_ends.replace(ends).is_some() && poller.has_timed_out() {
                let what = "the earlier events are finished, but new events keep arriving";
                let hint = hint!(
                    "stop the services that publish, or wait only for earlier events: {}",
                    command("wait --no-follow")
                );
                dead_letters.push(Unfinished::waiting(SystemPart::Outbox, "", what).hint(hint));
                return Err(WaitError::TimedOut(dead_letters));
            }
        }
    }

    /// Waits for the timers, the relay and the readers in turn. Returns the ends of the streams, and the dead letters.
    async fn round(&mut self, poller: &mut Poller) -> Result<(Ends, Vec<Unfinished>), WaitError> {
        let Self { relay, consumers, targets } = self;
        let began = Instant::now();
        poller.until_finished(async || Box::pin(relay.waiting_tables()).await).await?;
        poller.until_finished(async || Box::pin(relay.due_timers(began)).await).await?;

        // The watermark is taken once, at the first successful poll. `end` becomes the stream's last sequence.
        let (mut mark, mut end) = (None, 0);
        let poll_relay = async || {
            let mark = match &mut mark {
                Some(mark) => mark,
                none => none.insert(Box::pin(relay.mark()).await?),
            };
            Box::pin(relay.unfinished(mark, &mut end)).await
        };
        let mut dead_letters = poller.until_finished(poll_relay).await?;

        let mut ends = Ends::from([(relay.stream_name().to_owned(), end)]);
        let poll_readers = async || {
            let mut unfinished = dead_letters.clone();
            unfinished.extend(Box::pin(consumers.unfinished(&mut ends)).await?);
            unfinished.extend(Box::pin(targets.unfinished(end)).await?);
            Ok(unfinished)
        };
        dead_letters = poller.until_finished(poll_readers).await?;
        Ok((ends, dead_letters))
    }
}

impl Poller {
    /// Polls until only dead letters are left, and returns them. Transient errors are retried until the timeout.
    async fn until_finished(
        &mut self,
        mut poll: impl AsyncFnMut() -> Result<Vec<Unfinished>, Fault>,
    ) -> Result<Vec<Unfinished>, WaitError> {
        loop {
            let (reason, final_error) = match poll().await {
                Ok(found) => match found.iter().find(|one| one.state == UnfinishedState::Waiting) {
                    Some(first) => (first.line(), WaitError::TimedOut(found)),
                    None => return Ok(found),
                },
                Err(fault) if fault.action == Action::Retry => (fault.summary().into(), WaitError::Failed(fault)),
                Err(fault) => return Err(WaitError::Failed(fault)),
            };
            if self.has_timed_out() {
                return Err(final_error);
            }
            self.progress.waits_for(Some(reason));
            sleep((self.began.elapsed() / BACKOFF_DIVISOR).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
        }
    }

    fn has_timed_out(&self) -> bool {
        self.began.elapsed() >= self.timeout
    }
}
