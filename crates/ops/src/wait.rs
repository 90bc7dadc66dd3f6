//! `waljet wait`: returns when each event that was committed before has had its effects.
//!
//! It reads only what the parts have stored, so it works wherever they run. One *round* follows the way of an event:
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

use self::consumers::Consumers;
use self::relay::Relay;
pub use self::report::{State, Unfinished, Waited};
use self::targets::Targets;
use crate::overview::Part;
use crate::streams::Streams;
use crate::{Outcome, served};

/// The pause between two looks is this fraction of the time since the start, within these limits.
const SLOW_DOWN: u32 = 40;
const SHORTEST_PAUSE: Duration = Duration::from_millis(20);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// What to wait for.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    /// After this time, what still waits is reported.
    pub timeout: Duration,
    /// Whether the events count that are committed meanwhile. Those of handlers cannot be told from others.
    pub follows: bool,
}

/// The last sequence of each stream, by its name.
type Ends = BTreeMap<String, u64>;

/// Why a wait ends before everything is finished.
enum Ended {
    TimedOut(Vec<Unfinished>),
    Failed(Fault),
}

/// Repeats looks until the time is over.
struct Patience {
    began: Instant,
    timeout: Duration,
    progress: Box<dyn Progress>,
}

/// Waits, and reports the dead letters, and whatever still waits when the time is over.
pub fn wait<'a>(config: &'a Config, request: Request, reporter: &'a dyn Reporter) -> Job<'a, Outcome<Waited>> {
    Box::pin(async move {
        if let Some(fault) = served::unseen_consumers(config) {
            return Err(fault.into());
        }
        let mut patience =
            Patience { began: Instant::now(), timeout: request.timeout, progress: reporter.begin("wait") };
        let database = SqlSession::connect(&config.relay.source.connect).await?;
        let streams = Streams::new(config);
        let mut parts = Parts {
            relay: Relay::new(config, &database, &streams),
            consumers: Consumers::new(config, &streams),
            targets: Targets::new(config, &database, &streams),
        };
        // The NATS server of `waljet serve` is only on its machine, so waiting for it would not help.
        if !config.relay.has_own_broker
            && streams.client().await.is_err_and(|fault| fault.code == UNREACHABLE)
            && served::has_used(config).await.unwrap_or(false)
        {
            return Err(served::not_found().into());
        }
        let mut unfinished = match Box::pin(parts.rounds(request, &mut patience)).await {
            Ok(dead_letters) => dead_letters,
            Err(Ended::TimedOut(unfinished)) => unfinished,
            Err(Ended::Failed(fault)) => return Err(fault.into()),
        };
        Box::pin(parts.consumers.list_events(&mut unfinished)).await;
        let done = unfinished.is_empty();
        Ok(Outcome::of(Waited { done, unfinished }).shows_fault(!done))
    })
}

struct Parts<'a> {
    relay: Relay<'a>,
    consumers: Consumers<'a>,
    targets: Targets<'a>,
}

impl Parts<'_> {
    /// Returns the dead letters, once nothing else is left.
    async fn rounds(&mut self, request: Request, patience: &mut Patience) -> Result<Vec<Unfinished>, Ended> {
        let mut before: Option<Ends> = None;
        loop {
            let (ends, mut dead_letters) = Box::pin(self.round(patience)).await?;
            if !request.follows || before.as_ref() == Some(&ends) {
                return Ok(dead_letters);
            }
            if before.replace(ends).is_some() && patience.is_over() {
                let what = "the earlier events are finished, but new events keep arriving";
                let hint = hint!(
                    "stop the services that publish, or wait only for earlier events: {}",
                    command("wait --no-follow")
                );
                dead_letters.push(Unfinished::waiting(Part::Outbox, "", what).hint(hint));
                return Err(Ended::TimedOut(dead_letters));
            }
        }
    }

    async fn round(&mut self, patience: &mut Patience) -> Result<(Ends, Vec<Unfinished>), Ended> {
        let Self { relay, consumers, targets } = self;
        let began = Instant::now();
        patience.until_finished(async || Box::pin(relay.due_timers(began)).await).await?;

        let (mut mark, mut end) = (None, 0);
        let of_relay = async || {
            let mark = match &mut mark {
                Some(mark) => mark,
                none => none.insert(Box::pin(relay.mark()).await?),
            };
            Box::pin(relay.unfinished(mark, &mut end)).await
        };
        let mut dead_letters = patience.until_finished(of_relay).await?;

        let mut ends = Ends::from([(relay.stream_name().to_owned(), end)]);
        let of_readers = async || {
            let mut unfinished = dead_letters.clone();
            unfinished.extend(Box::pin(consumers.unfinished(&mut ends)).await?);
            unfinished.extend(Box::pin(targets.unfinished(end)).await?);
            Ok(unfinished)
        };
        dead_letters = patience.until_finished(of_readers).await?;
        Ok((ends, dead_letters))
    }
}

impl Patience {
    /// Looks until only dead letters are left, and returns these. A server that is away may come back in time.
    async fn until_finished(
        &mut self,
        mut look: impl AsyncFnMut() -> Result<Vec<Unfinished>, Fault>,
    ) -> Result<Vec<Unfinished>, Ended> {
        loop {
            let (reason, ended) = match look().await {
                Ok(found) => match found.iter().find(|one| one.state == State::Waiting) {
                    Some(first) => (first.line(), Ended::TimedOut(found)),
                    None => return Ok(found),
                },
                Err(fault) if fault.action == Action::Retry => (fault.summary().into(), Ended::Failed(fault)),
                Err(fault) => return Err(Ended::Failed(fault)),
            };
            if self.is_over() {
                return Err(ended);
            }
            self.progress.waits_for(Some(reason));
            sleep((self.began.elapsed() / SLOW_DOWN).clamp(SHORTEST_PAUSE, LONGEST_PAUSE)).await;
        }
    }

    fn is_over(&self) -> bool {
        self.began.elapsed() >= self.timeout
    }
}
