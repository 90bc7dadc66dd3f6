//! Lets `waljet dev` carry on when the developer drops, migrates or resets the database.
//!
//! The supervisor runs the parts (relay, dispatcher and webhook sender) in *cycles*, and calls this module at three
//! points. `set_up` prepares the database and the stream. `watch` shows the events while the parts run, and ends the
//! cycle when the database has changed or `waljet reset` asks for it. `recover` waits until the next cycle can begin.
//!
//! A *gap* means that events may be missing from the stream. The relay first tries to close it with a *catch-up*, which
//! publishes those events from the outbox table. If that fails, the next cycle accepts the gap.

use std::cell::OnceCell;
use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use tokio::time::sleep;
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};
use waljet_job::{Exit, Failure, Job, Shutdown, Silent, Trigger};
use waljet_ops::Redaction;
use waljet_ops::admission::DatabaseStatus;
use waljet_ops::dev_locks::{LOCK_POLL_INTERVAL, Lock, Locks};
use waljet_ops::tail::Begin;
use waljet_ops::tail::{TailRequest, TailedEvent, tail};
use waljet_relay::service::{OnGap, RelayService};

use super::admission::{admit, until_used_by_another};
use super::database::{self, DevDatabase, Identity};
use super::notices::{Notice, Watch, leftovers};
use super::{Dev, Host};
use crate::plan::{Cycle, CycleConfig, Installation};
use crate::process::CompanionHandles;

/// How many of a new database's existing events are shown.
const FIRST_EVENTS: u64 = 100;

/// State that carries over from one cycle to the next.
pub(super) struct DevCycles<'a> {
    dev: &'a Dev,
    host: &'a dyn Host,
    database: DevDatabase<'a>,
    /// The object ids of the database and its tables as last seen. They show whether it was recreated.
    known_identity: RefCell<Identity>,
    /// Whether the project's migrations create the outbox.
    migrations_create_outbox: bool,
    /// Why the current or the next cycle starts.
    cause: Cell<CycleCause>,
}

/// Why a cycle starts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CycleCause {
    /// The process has started, or the database is back.
    NewDatabase,
    /// `waljet reset` has asked the parts to stop.
    Reset,
    /// A catch-up cannot close a gap, so the parts accept it.
    Gap,
}

/// One cycle, from the end of its setup until its parts have stopped.
struct DevCycle<'a> {
    cycles: &'a DevCycles<'a>,
    prepared: CycleConfig,
    /// The first event that is shown.
    begin: Begin,
    /// Advisory locks that make a reset wait until this cycle has ended.
    _locks: Locks,
}

impl Installation for DevCycles<'_> {
    fn set_up(&self) -> Job<'_, Box<dyn Cycle + '_>> {
        Box::pin(async move {
            let follows_reset = self.cause.get() == CycleCause::Reset;
            if follows_reset {
                self.cause.set(CycleCause::NewDatabase);
            }
            let (database::PreparedDatabase { identity, status, is_stream_new, .. }, locks) =
                Box::pin(self.prepare()).await?;
            self.known_identity.replace(identity);
            if status.is_declared_copy() {
                // In a table without a time column, a catch-up cannot tell the original database's rows from new ones.
                // So accept the gap instead of catching up.
                self.cause.set(CycleCause::Gap);
            }
            if !follows_reset {
                Box::pin(self.greet(&status)).await;
            } else if is_stream_new && !self.host.is_quiet() {
                self.host.remark("reset: all events, timers and dead letters are forgotten");
            }
            let on_gap = if self.cause.get() == CycleCause::Gap { OnGap::Accept } else { OnGap::CatchUp };
            let prepared = CycleConfig::new(Arc::clone(&self.dev.config), self.dev.inputs.clone(), on_gap);
            let begin = if is_stream_new { Begin::Last(FIRST_EVENTS) } else { Begin::Since(waljet_job::now()) };
            Ok(Box::new(DevCycle { cycles: self, prepared, begin, _locks: locks }) as Box<dyn Cycle>)
        })
    }

    fn recover(&self, ended: Result<(), Failure>) -> Job<'_, ()> {
        Box::pin(async move {
            if self.cause.get() == CycleCause::Reset {
                return Ok(());
            }
            let is_same_database =
                self.database.identity().await.is_ok_and(|now| now.continues(&self.known_identity.borrow()));
            // A failure counts only if the database is still the same. Otherwise wait until it is back.
            match ended.err().filter(|_| is_same_database) {
                // The first gap is accepted by the next cycle. Any other failure, or a second gap, ends the process.
                Some(failure) if failure.exit != Exit::Gap || self.cause.get() == CycleCause::Gap => {
                    return Err(failure);
                }
                Some(failure) => {
                    let gaps = failure.faults.iter().map(Fault::summary).collect::<Vec<_>>().join("; ");
                    self.host.remark(&format!("warning: continuing, though events may be missing: {gaps}"));
                    self.cause.set(CycleCause::Gap);
                }
                None => {
                    self.known_identity.replace(self.database.wait(self.migrations_create_outbox, self.host).await);
                    self.cause.set(CycleCause::NewDatabase);
                }
            }
            Ok(())
        })
    }
}

impl<'a> DevCycles<'a> {
    pub(super) async fn connect(dev: &'a Dev, host: &'a dyn Host) -> Result<Self, Fault> {
        let database = DevDatabase::connect(&dev.config).await?;
        let known_identity = database.identity().await?;
        let migrations_create_outbox = known_identity.has_outbox();
        let cause = Cell::new(CycleCause::NewDatabase);
        Ok(Self { dev, host, database, known_identity: RefCell::new(known_identity), migrations_create_outbox, cause })
    }

    /// Takes the advisory locks, and sets up the database. Changes nothing until it is known that no other installation
    /// has the database.
    async fn prepare(&self) -> Result<(database::PreparedDatabase, Locks), Failure> {
        let (Self { dev, database, .. }, host) = (self, self.host);
        let locks = Locks::connect(&dev.config.relay.source.connect).await?;
        let status = loop {
            while database.is_reset_wanted().await? {
                sleep(LOCK_POLL_INTERVAL).await;
            }
            // Check admission even without the lock. If a `waljet dev` in another directory holds it, admission then
            // rejects the database, instead of this loop waiting forever.
            let has_lock = locks.try_take(Lock::Work).await?;
            let status = Box::pin(admit(&dev.config, host)).await?;
            if has_lock {
                break status;
            }
            sleep(LOCK_POLL_INTERVAL).await;
        };
        let prepared = Box::pin(database.prepare(status, dev.starts_nats(), no_shutdown(), host)).await?;
        // These two locks are signals to `waljet reset`: it must not delete the stream, and the setup has finished.
        if !prepared.is_stream_own {
            locks.take(Lock::ForeignStream).await?;
        }
        locks.take(Lock::Ready).await?;
        Ok((prepared, locks))
    }

    /// Tells the developer about the state of the database, and that the parts are starting.
    async fn greet(&self, status: &DatabaseStatus) {
        if status.is_declared_copy() {
            self.host.advise(&hint!(
                "this database is a copy: {} shows what is paused, and how to resume it",
                command("status")
            ));
        }
        self.report_leftovers().await;
        self.host.ready(&self.dev.config);
    }

    async fn report_leftovers(&self) {
        Box::pin(leftovers(&self.dev.config)).await.iter().for_each(|text| self.host.advise(text));
    }
}

impl Cycle for DevCycle<'_> {
    fn prepared(&self) -> &CycleConfig {
        &self.prepared
    }

    fn watch<'a>(&'a self, _: &'a RelayService<'a>, _: &'a OnceCell<CompanionHandles>) -> LocalBoxFuture<'a, ()> {
        Box::pin(async move {
            let DevCycles { dev, host, database, cause, .. } = self.cycles;
            let known_identity = self.cycles.known_identity.borrow().clone();
            let reason = tokio::select! {
                () = database.reset_wanted() => return cause.set(CycleCause::Reset),
                () = database.changed(&known_identity) => "the database is unreachable, or its tables were dropped",
                () = Box::pin(until_used_by_another(&dev.config)) => "another installation has begun to use the database",
                never = Box::pin(self.show_events()), if !host.is_quiet() => match never {},
            };
            host.remark(&format!("{reason}; the parts stop"));
        })
    }
}

impl DevCycle<'_> {
    /// Runs three tasks: one prints each event, one explains events that have had no effect, and one reports the dead
    /// letters and timers that remain after the outbox table was truncated.
    async fn show_events(&self) -> Infallible {
        let DevCycles { host, database, .. } = self.cycles;
        let config = &self.prepared.config;
        let watch = Watch::default();
        let (begin, redaction) = (self.begin, Some(Redaction::of(config)));
        let request = TailRequest { begin, subject: None, aggregate: None, event_type: None, count: None, redaction };
        let mut show = |events: &[TailedEvent]| {
            for event in events {
                host.event(event);
                watch.add(event.sequence);
            }
            Ok(())
        };
        let events = async {
            if let Err(failure) = tail(&config.relay, request, no_shutdown(), &Silent, &mut show).await {
                failure.faults.iter().for_each(|fault| host.remark(&format!("warning: {}", fault.summary())));
            }
        };
        let truncations = async {
            loop {
                database.truncated().await;
                self.cycles.report_leftovers().await;
            }
        };
        let notice = |notice: &Notice<'_>| host.notice(notice);
        tokio::join!(Box::pin(watch.run(config, &notice)), events, truncations).0
    }
}

/// Returns a shutdown signal that never fires. The supervisor cancels a cycle's work by dropping it.
fn no_shutdown() -> Shutdown {
    Trigger::new().1
}
