//! Moves due timers into the outbox, while this relay reads the source and is not paused. A timer is a row in
//! PostgreSQL with an event that is to be published at a later time.
//!
//! The database does the work, and not on the connection of the source. Two relays that move timers at once do no
//! harm, since each skips the rows that the other one has locked.

mod last_events;

use std::convert::Infallible;
use std::future::pending;
use std::time::{Duration, Instant};

use tokio::time::sleep;
use tracing::info;
use waljet_fault::hint::command;
use waljet_fault::{Fault, LOCK_NOT_AVAILABLE, Repeats, hint};
use waljet_job::Shutdown;
use waljet_pipeline::log_fault;
use waljet_postgres::error::TIMER_REFUSED;
use waljet_postgres::timers::{MoveStatement, TimerPlan, Timers};
use waljet_postgres::{ServerError, SharedControlConnection};

use self::last_events::LastEvents;
use crate::RelayOptions;
use crate::assemble::StatusViews;
use crate::live_tables::CurrentOptions;

/// The maximum interval between two polls for timers. A timer that is seen before it is due fires without this delay.
const TIMER_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The pause after a batch that was not full. Timers that come due one after the other then share transactions.
const BATCHING_DELAY: Duration = Duration::from_millis(25);
/// The poll interval while no timer has ever been set, and after a fault.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The retry delay while timers cannot be moved until an operator acts.
const BLOCKED_RETRY_DELAY: Duration = Duration::from_secs(2);
/// After this time, the columns of the outbox are read again.
const REPLAN_INTERVAL: Duration = Duration::from_secs(60);

/// Backpressure limit: how many moved timers may be waiting to be published. Other events queue behind them.
const MAX_UNPUBLISHED_TIMERS: u64 = 3000;
/// The longest wait for the stream before a batch. A rule may drop events, and these are never stored.
const BACKPRESSURE_TIMEOUT: Duration = Duration::from_secs(1);
/// How often to poll the count of stored events during that wait.
const BACKPRESSURE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Moves timers until the relay has to stop, and returns when their events are stored.
pub(crate) async fn until_stop(
    options: CurrentOptions,
    shared: &SharedControlConnection,
    views: &StatusViews,
    mut shutdown: Shutdown,
) {
    let last_events = &LastEvents::default();
    let outbox_differs = |before: &RelayOptions, now: &RelayOptions| {
        let outbox = |options: &RelayOptions| Some(options.timers()?.outbox.map(|(name, _)| name));
        outbox(before) != outbox(now)
    };
    let moving =
        options.run(outbox_differs, |config| async move { move_timers(&config, shared, views, last_events).await });
    let stopped = async {
        shutdown.draining().await;
        last_events.finish(views).await;
    };
    tokio::select! {
        () = stopped => {}
        never = moving => match never {},
    }
}

/// Runs until it is dropped. No fault of timers stops the relay.
async fn move_timers(
    config: &RelayOptions,
    shared: &SharedControlConnection,
    views: &StatusViews,
    last_events: &LastEvents,
) -> Infallible {
    let Some(options) = config.timers() else { pending().await };
    let mut mover = Mover { views, last_events, repeats: Repeats::default() };
    loop {
        sleep(IDLE_POLL_INTERVAL).await;
        // Connect only if the source's connection sees that timers are used, so that a service without them costs no
        // further connection. A polling relay has no such connection to ask, so it always connects.
        if !views.is_reading() || !(config.polls() || shared.sees_timers().await) {
            continue;
        }
        let served = async { mover.serve(&Timers::connect(&options).await?).await };
        if let Err(fault) = served.await {
            mover.log(&fault);
        }
    }
}

/// Plans and runs the statements that move timers.
struct Mover<'a> {
    views: &'a StatusViews,
    last_events: &'a LastEvents,
    /// Keeps a lasting fault from being logged at each attempt.
    repeats: Repeats,
}

impl Mover<'_> {
    /// Uses one connection, for as long as the relay reads the source.
    async fn serve(&mut self, timers: &Timers) -> Result<(), Fault> {
        while self.views.is_reading() {
            if !timers.are_used().await? {
                sleep(IDLE_POLL_INTERVAL).await;
                continue;
            }
            self.views.note_timers();
            match timers.plan().await? {
                TimerPlan::Move(statement) => self.move_as_due(timers, &statement).await?,
                // Another relay moves the timers of this database.
                TimerPlan::Yield => sleep(REPLAN_INTERVAL).await,
                TimerPlan::Blocked(fault) => {
                    self.log(&fault);
                    sleep(BLOCKED_RETRY_DELAY).await;
                }
            }
        }
        Ok(())
    }

    /// Moves timers as they come due, until the statement may be outdated.
    async fn move_as_due(&mut self, timers: &Timers, statement: &MoveStatement) -> Result<(), Fault> {
        let planned_at = Instant::now();
        while self.views.is_reading() && planned_at.elapsed() < REPLAN_INTERVAL {
            let pause = if self.may_move() { timers.next_due(TIMER_POLL_INTERVAL).await? } else { TIMER_POLL_INTERVAL };
            sleep(pause).await;
            // `next_due` returns its limit if no timer is due before that.
            if pause == TIMER_POLL_INTERVAL {
                continue;
            }
            match self.drain(timers, statement).await {
                // The outbox table has rejected rows. Its columns may have changed, so leave the loop and plan anew.
                Ok(Drained { refused: 1.., .. }) => {
                    let hint = hint!(
                        "{} names a rejected timer, and {} shows its error",
                        command("status"),
                        command("trace ID")
                    );
                    self.log(
                        &Fault::new(TIMER_REFUSED, "the outbox table has rejected the rows of due timers").hint(hint),
                    );
                    break;
                }
                // Nothing was moved, because open transactions have locked the due timers.
                Ok(Drained { moved: 0, .. }) => sleep(TIMER_POLL_INTERVAL / 2).await,
                Ok(_) => {
                    if self.repeats.is_over() {
                        info!("timers are moved again");
                    }
                    sleep(BATCHING_DELAY).await;
                }
                Err(fault) if ServerError::has_sqlstate(&fault, LOCK_NOT_AVAILABLE) => self.log(&fault),
                Err(fault) => return Err(fault),
            }
        }
        Ok(())
    }

    /// Moves all timers that are due, but not faster than the stream stores their events.
    async fn drain(&self, timers: &Timers, statement: &MoveStatement) -> Result<Drained, Fault> {
        let mut totals = Drained::default();
        let stored_at_start = self.views.settled();
        while self.may_move() {
            let moving = timers.move_due(statement);
            let batch = self
                .last_events
                .track_move(self.views, moving, |batch| batch.as_ref().map_or(0, |batch| batch.moved))
                .await?;
            totals.moved += batch.moved;
            totals.refused += batch.refused;
            if !batch.is_full || batch.moved == 0 {
                break;
            }
            // The result is not needed. As a side effect, this query lets the next batch start after the timers just
            // moved, instead of skipping over their dead rows again.
            timers.next_due(TIMER_POLL_INTERVAL).await?;
            // Backpressure: wait while too many of the moved timers are not yet stored in the stream.
            let began = Instant::now();
            while self.views.settled() + MAX_UNPUBLISHED_TIMERS < stored_at_start + totals.moved
                && began.elapsed() < BACKPRESSURE_TIMEOUT
            {
                sleep(BACKPRESSURE_POLL_INTERVAL).await;
            }
        }
        Ok(totals)
    }

    fn may_move(&self) -> bool {
        self.views.is_reading() && self.views.process.pause.current().is_none() && !self.last_events.is_stopping()
    }

    fn log(&mut self, fault: &Fault) {
        if self.repeats.should_log(fault.code, Instant::now()) {
            log_fault!(warn, fault, "timers are not moved to the outbox");
        }
    }
}

/// The sums of several batches.
#[derive(Default)]
struct Drained {
    moved: u64,
    refused: u64,
}
