//! Moves due timers into the outbox, while this relay reads the source and is not paused.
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
use waljet_postgres::timers::{MoveStatement, Plan, Timers};
use waljet_postgres::{ServerError, SharedControl};

use self::last_events::LastEvents;
use crate::RelayOptions;
use crate::assemble::Views;

/// The longest pause between two looks at the timers. A timer that was seen before its time fires without this delay.
const LOOK: Duration = Duration::from_millis(200);
/// The pause after a batch that was not full. Timers that come due one after the other then share transactions.
const GATHER: Duration = Duration::from_millis(25);
/// The pause between two looks while no timer was ever set, and after a fault.
const WAIT: Duration = Duration::from_millis(500);
/// The pause while the timers cannot be moved until a person acts.
const BLOCKED: Duration = Duration::from_secs(2);
/// After this time, the columns of the outbox are read again.
const REPLAN: Duration = Duration::from_secs(60);

/// How many moved timers may wait for the stream. Other events wait behind them.
const AHEAD: u64 = 3000;
/// The longest wait for the stream before a batch. A rule may drop events, and these are never stored.
const CATCH_UP: Duration = Duration::from_secs(1);
/// The pause between two looks at the count of stored events.
const CATCH_UP_LOOK: Duration = Duration::from_millis(5);

/// Moves timers until the relay has to stop, and returns when their events are stored.
pub(crate) async fn until_stop(config: &RelayOptions, shared: &SharedControl, views: &Views, mut shutdown: Shutdown) {
    let last_events = LastEvents::default();
    let stopped = async {
        shutdown.draining().await;
        last_events.finish(views).await;
    };
    tokio::select! {
        () = stopped => {}
        never = keep(config, shared, views, &last_events) => match never {},
    }
}

/// Runs until it is dropped. No fault of timers stops the relay.
async fn keep(config: &RelayOptions, shared: &SharedControl, views: &Views, last_events: &LastEvents) -> Infallible {
    let Some(options) = config.timers() else { return pending().await };
    let mut mover = Mover { views, last_events, repeats: Repeats::default() };
    loop {
        sleep(WAIT).await;
        // A service without timers gets no further connection. A polling relay has none that it could share.
        if !views.is_reading() || !(config.polls() || shared.sees_timers().await) {
            continue;
        }
        let served = async { mover.serve(&Timers::connect(&options).await?).await };
        if let Err(fault) = served.await {
            mover.log(&fault);
        }
    }
}

struct Mover<'a> {
    views: &'a Views,
    last_events: &'a LastEvents,
    repeats: Repeats,
}

impl Mover<'_> {
    /// Uses one connection, for as long as the relay reads the source.
    async fn serve(&mut self, timers: &Timers) -> Result<(), Fault> {
        while self.views.is_reading() {
            if !timers.are_used().await? {
                sleep(WAIT).await;
                continue;
            }
            self.views.note_timers();
            match timers.plan().await? {
                Plan::Move(statement) => self.follow(timers, &statement).await?,
                Plan::Yield => sleep(REPLAN).await,
                Plan::Blocked(fault) => {
                    self.log(&fault);
                    sleep(BLOCKED).await;
                }
            }
        }
        Ok(())
    }

    /// Moves timers as they come due, until the statement may be outdated.
    async fn follow(&mut self, timers: &Timers, statement: &MoveStatement) -> Result<(), Fault> {
        let (planned, lasts) = (Instant::now(), if statement.awaits_upgrade() { BLOCKED } else { REPLAN });
        while self.views.is_reading() && planned.elapsed() < lasts {
            let pause = if self.may_move() { timers.next_due(statement, LOOK).await? } else { LOOK };
            sleep(pause).await;
            if pause == LOOK {
                continue;
            }
            match self.drain(timers, statement).await {
                // The table may have changed.
                Ok(Drained { refused: 1.., .. }) => {
                    let hint = hint!("{} names one, and {} shows the error", command("status"), command("trace ID"));
                    self.log(&Fault::new(TIMER_REFUSED, "the outbox has refused timers").hint(hint));
                    break;
                }
                // Open transactions hold the due timers.
                Ok(Drained { moved: 0, .. }) => sleep(LOOK / 2).await,
                Ok(_) => {
                    if self.repeats.is_over() {
                        info!("timers are moved again");
                    }
                    sleep(GATHER).await;
                }
                Err(fault) if ServerError::is_behind(&fault, LOCK_NOT_AVAILABLE) => self.log(&fault),
                Err(fault) => return Err(fault),
            }
        }
        Ok(())
    }

    /// Moves all timers that are due, but not faster than the stream stores their events.
    async fn drain(&self, timers: &Timers, statement: &MoveStatement) -> Result<Drained, Fault> {
        let (mut all, settled) = (Drained::default(), self.views.settled());
        while self.may_move() {
            let moving = timers.move_due(statement);
            let batch = self
                .last_events
                .note(self.views, moving, |batch| batch.as_ref().map_or(0, |batch| batch.moved))
                .await?;
            all.moved += batch.moved;
            all.refused += batch.refused;
            if !batch.is_full || batch.moved == 0 {
                break;
            }
            // The look lets the next batch begin after the timers of this one, if passing those has become slow.
            timers.next_due(statement, LOOK).await?;
            let began = Instant::now();
            while self.views.settled() + AHEAD < settled + all.moved && began.elapsed() < CATCH_UP {
                sleep(CATCH_UP_LOOK).await;
            }
        }
        Ok(all)
    }

    fn may_move(&self) -> bool {
        self.views.is_reading() && self.views.process.pause.current().is_none() && !self.last_events.is_stopping()
    }

    fn log(&mut self, fault: &Fault) {
        if self.repeats.should_log(fault.code, Instant::now()) {
            log_fault!(warn, fault, "timers are not moved");
        }
    }
}

/// The sums of several batches.
#[derive(Default)]
struct Drained {
    moved: u64,
    refused: u64,
}
