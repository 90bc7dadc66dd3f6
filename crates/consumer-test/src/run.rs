//! Runs the consumer under test, and injects the faults of the schedule.
//!
//! It starts the consumer behind a proxy, waits until it reads the stream, and publishes the events. Meanwhile it
//! kills, suspends and restarts the consumer's processes. At the end, it compares the *effects* (the rows that the
//! consumer wrote) with the events.

mod without_acks;

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio::time::{interval, sleep, sleep_until};
use waljet_fault::Fault;
use waljet_job::halt;

use crate::database::Variables;
use crate::effects::{Differences, Effects};
use crate::error::CONSUMER_TEST;
use crate::findings::findings;
use crate::injector::Injector;
use crate::processes::{ProcessGroup, Processes};
use crate::report::{FaultCounts, Report};
use crate::schedule::{FaultSchedule, Injection};
use crate::{IDLE_TIMEOUT, SETTLE_PERIOD, Test, proxy};

/// How often the progress of the consumer is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a process stays suspended after JetStream has redelivered its message to another process.
const EXTRA_STOP_DURATION: Duration = Duration::from_secs(2);
/// How long a process is suspended if it never acknowledges. It may hold a lease of its own, which has to expire.
const STOP_DURATION_WITHOUT_ACKS: Duration = Duration::from_secs(20);
/// How long NATS may take to notice that the connection of a killed process is closed.
const DISCONNECT_DELAY: Duration = Duration::from_millis(50);

/// What a consumer has to do to be tested.
const READ_STREAM_HINT: &str = "the consumer has to connect to the address in the environment variable NATS_URL, and \
    read the stream in NATS_STREAM";

/// How the test of one process ends.
pub(crate) enum RunOutcome {
    Report(Report),
    /// The program is a worker, which asks for events at this subject. Nothing was tested.
    Worker {
        subject: String,
    },
}

/// A running test of a consumer that reads the stream itself.
struct ConsumerRun<'a> {
    test: &'a Test<'a>,
    environment: Variables,
    injector: Arc<Injector>,
    processes: Processes,
    /// The suspended process, and when it is resumed.
    suspended: Option<(ProcessGroup, Instant)>,
    /// For how long a process was suspended, for the report.
    stopped: Option<Duration>,
    /// Notified when the second part of the events may be published.
    publish_rest: Arc<Notify>,
    effects: Effects<'a>,
    /// When the consumer was last at work, or its effects changed. The test ends `SETTLE_PERIOD` after this.
    last_activity: Instant,
}

/// Runs the consumer until it has processed all events, or stops working.
pub(crate) async fn test(test: &Test<'_>) -> Result<RunOutcome, Fault> {
    let mut random = fastrand::Rng::with_seed(test.seed);
    let schedule = FaultSchedule::new(test.request.events.into(), test.request.kills, &mut random);
    let injector = Arc::new(Injector::new(schedule, random.f64(), test.stream.name(), test.database.faults.clone()));
    let proxy = proxy::start(test.stream.address(), injector.clone()).await?;
    let mut run = ConsumerRun {
        test,
        environment: test.environment(proxy.port),
        injector,
        processes: Processes::default(),
        suspended: None,
        stopped: None,
        publish_rest: Arc::new(Notify::new()),
        effects: Effects::new(test),
        last_activity: Instant::now(),
    };
    run.start()?;
    if let Some(subject) = run.await_reader().await? {
        return Ok(RunOutcome::Worker { subject });
    }
    let (generated, unprocessed) = if test.stream.progress().await?.acknowledges {
        (&test.events.generated[..], run.until_idle().await?)
    } else {
        (&test.events.generated[..run.in_parts().await?], 0)
    };
    let differences = Differences::between(generated, &run.effects.ids);
    let state = run.injector.state();
    let findings = findings(&differences, generated, &state.injected, unprocessed);
    let faults = FaultCounts { stopped_seconds: run.stopped.map(|time| time.as_secs()), ..state.counts };
    Ok(RunOutcome::Report(Report { unprocessed, ..Report::new(test, faults, differences, findings) }))
}

impl ConsumerRun<'_> {
    /// Starts another process of the consumer.
    fn start(&mut self) -> Result<(), Fault> {
        let group = self.processes.start(&self.test.request.command, &self.environment)?;
        let mut state = self.injector.state();
        state.groups.push(group);
        state.schedule.paused = self.suspended.is_some();
        state.last = Instant::now();
        Ok(())
    }

    /// Waits until the consumer reads the stream. A consumer that reads only new events would miss earlier ones.
    /// Returns the subject of its requests if it is a worker.
    async fn await_reader(&mut self) -> Result<Option<String>, Fault> {
        let end = Instant::now() + IDLE_TIMEOUT;
        while self.test.stream.progress().await?.consumers == 0 {
            self.check_refusal()?;
            if let Some(subject) = self.injector.state().work_subject.take() {
                return Ok(Some(subject));
            }
            if Instant::now() > end {
                let name = self.test.stream.name();
                let what = format!("the consumer has not begun to read stream {name:?} within {IDLE_TIMEOUT:?}");
                return Err(halt(CONSUMER_TEST, what).hint(READ_STREAM_HINT));
            }
            tokio::select! {
                ended = self.processes.ended() => self.ended(ended).await?,
                () = sleep(POLL_INTERVAL / 5) => {}
            }
        }
        Ok(None)
    }

    /// Publishes the events, and returns how many messages are left when the consumer stops making progress.
    async fn until_idle(&mut self) -> Result<u64, Fault> {
        let (stream, messages) = (&self.test.stream, &self.test.events.messages);
        let (injector, publish_rest) = (self.injector.clone(), self.publish_rest.clone());
        // The second part waits until the suspended process is resumed, so that events are left for the later faults.
        let (first, second) = messages.split_at(injector.state().schedule.first_part().min(messages.len()));
        let mut publishing = pin!(async {
            stream.publish(first).await?;
            publish_rest.notified().await;
            stream.publish(second).await
        });
        let mut published = false;
        let mut poll = interval(POLL_INTERVAL);
        injector.state().last = Instant::now();
        loop {
            let resume_at = self.suspended.map(|(_, at)| at);
            tokio::select! {
                done = &mut publishing, if !published => {
                    done?;
                    published = true;
                }
                fault = injector.fault() => self.inject(fault).await?,
                ended = self.processes.ended() => self.ended(ended).await?,
                () = sleep_until(resume_at.unwrap_or_else(Instant::now).into()), if resume_at.is_some() => self.wake(),
                _ = poll.tick() => {
                    self.check_refusal()?;
                    if let Some(left) = self.poll(published).await? {
                        return Ok(left);
                    }
                }
            }
        }
    }

    /// Kills the consumer, or suspends it and starts another process.
    async fn inject(&mut self, fault: Injection) -> Result<(), Fault> {
        let group = {
            let mut state = self.injector.state();
            if fault != Injection::Stop {
                state.kill(fault);
                return Ok(());
            }
            state.record_fault(fault);
            state.groups.first().copied()
        };
        let Some(group) = group else { return Ok(()) };
        group.stop();
        let progress = self.test.stream.progress().await?;
        let pause =
            if progress.acknowledges { progress.ack_wait + EXTRA_STOP_DURATION } else { STOP_DURATION_WITHOUT_ACKS };
        self.stopped = Some(pause);
        self.suspended = Some((group, Instant::now() + pause));
        self.start()
    }

    /// Resumes the suspended process, while the other one is still running, and lets the remaining events be published.
    fn wake(&mut self) {
        if let Some((group, _)) = self.suspended.take() {
            group.wake();
            self.injector.state().schedule.paused = false;
            self.publish_rest.notify_one();
        }
    }

    /// Starts the consumer again if no other process of it is running.
    async fn ended(&mut self, (group, how): (ProcessGroup, String)) -> Result<(), Fault> {
        let (has_exited_itself, delivered) = {
            let mut state = self.injector.state();
            let before = state.groups.len();
            state.groups.retain(|other| *other != group);
            // The test removes the processes that it kills from the list. So a listed one has exited on its own.
            (before > state.groups.len(), state.counts.delivered)
        };
        if has_exited_itself {
            self.processes.pause_after_own_exit(delivered, &how).await?;
        }
        if self.processes.count() > 0 {
            return Ok(());
        }
        // Exiting is a correct reaction to a database outage. End the outage, so that the next process can start.
        self.test.database.faults.end_outage();
        self.injector.state().abandon();
        self.redeliver_abandoned().await?;
        self.start()
    }

    /// Asks NATS to redeliver the messages of ended processes at once, instead of after `ack_wait`. This is done only
    /// if each consumer has one message at a time. Otherwise, it could hide that later messages overtake these.
    async fn redeliver_abandoned(&mut self) -> Result<(), Fault> {
        let abandoned = std::mem::take(&mut self.injector.state().abandoned);
        if abandoned.is_empty() || !self.test.stream.progress().await?.one_at_a_time {
            return Ok(());
        }
        sleep(DISCONNECT_DELAY).await;
        for delivery in &abandoned {
            self.test.stream.deliver_again(&delivery.subject).await?;
        }
        Ok(())
    }

    /// Checks the progress of the consumer. Returns how many messages are left once it has been idle, with no new
    /// effects, for `SETTLE_PERIOD`. `published` says whether all events are in the stream.
    async fn poll(&mut self, published: bool) -> Result<Option<u64>, Fault> {
        let progress = self.test.stream.progress().await?;
        let all = self.test.request.events.into();
        let (acknowledged, last) = {
            let state = self.injector.state();
            (state.schedule.done(), state.last)
        };
        let idle_timeout = IDLE_TIMEOUT + progress.ack_wait;
        let is_done = progress.open == 0 && self.suspended.is_none();
        if is_done && !published && last.elapsed() >= SETTLE_PERIOD {
            // Normally, resuming the suspended process releases the remaining events. But the consumer has finished the
            // first part and no process is suspended, so release them here.
            self.publish_rest.notify_one();
        }
        let is_idle = is_done && published || self.suspended.is_none() && last.elapsed() > idle_timeout;
        self.effects.progress.show(acknowledged.min(all), all);
        if !is_idle {
            self.last_activity = Instant::now();
            return Ok(None);
        }
        let before = self.effects.ids.len();
        self.effects.read().await?;
        if self.effects.ids.len() != before {
            self.last_activity = Instant::now();
        }
        Ok((self.last_activity.elapsed() >= SETTLE_PERIOD).then_some(progress.open))
    }

    /// Fails if the consumer wanted to read another stream.
    fn check_refusal(&self) -> Result<(), Fault> {
        let Some(stream) = self.injector.state().refused.clone() else { return Ok(()) };
        let name = self.test.stream.name();
        let what = format!("the consumer wants to read stream {stream:?}, but the stream of this test is {name:?}");
        Err(halt(CONSUMER_TEST, what).hint(READ_STREAM_HINT))
    }
}
