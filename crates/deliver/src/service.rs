//! The process: it stands by until it gets the lease, and then delivers until it is stopped or loses the lease.

mod attempt_lines;
mod attempt_table;
mod journal_watch;
mod maintenance;
mod mark;
mod notices;
mod observer;
mod repair;
mod restore;
mod saver;
mod sender;
mod session;
mod start;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tracing::{info, warn};
use waljet_fault::{Action, Fault};
use waljet_postgres::ConnectOptions;
use waljet_stream::reader::Gap;

use self::mark::Marks;
pub use self::observer::{Ended, Observer, State};
pub use self::repair::WebhookRepair;
use self::restore::Restore;
use self::session::{End, Session};
use self::start::Start;
pub use self::start::{Company, OnGap};
use crate::registry::Prepared;
use crate::store::{Database, LEASE, Lease, Progress};
use crate::stream::Source;

/// How often a standby asks for the lease, and how soon an unavailable server is tried again.
const ASK_AGAIN: Duration = Duration::from_millis(500);
/// The pause after a fault that has to be corrected, such as a refused login.
const TRY_AGAIN: Duration = Duration::from_secs(2);
/// Everything that the deliverer needs.
pub struct Deliverer {
    /// The database with the targets.
    pub database: ConnectOptions,
    /// The events.
    pub source: Source,
    /// The settings. Changes take effect at once, except those of the limits.
    pub settings: watch::Receiver<Arc<Prepared>>,
    /// Who hears of each request and of the state.
    pub observer: Arc<dyn Observer>,
    /// The name of this process for operators.
    pub owner: String,
    /// What happens after a gap.
    pub on_gap: OnGap,
    /// What else runs in its process.
    pub company: Company,
    /// Becomes true when the process has to end.
    pub stop: watch::Receiver<bool>,
    /// How long it then waits for requests in flight.
    pub drain_timeout: Duration,
}

/// What a process remembers between its tries to become the owner.
#[derive(Default)]
struct Memory {
    /// Whether it has ever been the owner or a standby.
    has_started: bool,
    /// Since when another process has had the lease without a break.
    standby_since: Option<Instant>,
    /// A lost event that was not accepted, and what the database had then. The WAL soon grows beyond that event, so
    /// the finding counts until an owner has saved something else.
    restore: Option<(Restore, Progress)>,
    /// Since when the stream has all that the journal covered, but ends before the head.
    short_since: Option<Instant>,
}

impl Deliverer {
    /// Delivers or stands by, until it is stopped.
    ///
    /// # Errors
    ///
    /// The last save has failed. Or the deliverer is [alone](Company::Alone), and has found a gap or cannot start. All
    /// other faults are tried again without limit.
    pub fn run(self) -> BoxFuture<'static, Result<(), Fault>> {
        Box::pin(self.serve())
    }

    async fn serve(mut self) -> Result<(), Fault> {
        let (database, mut stop) = (Database::new(&self.database), self.stop.clone());
        let (mut memory, mut logged) = (Memory::default(), None);
        loop {
            let begun = tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => return Ok(()),
                begun = Box::pin(self.begin(&database, &mut memory)) => begun,
            };
            memory.has_started |= begun.is_ok();
            let state = match begun {
                Ok(Some(session)) => {
                    logged = None;
                    match Box::pin(session.run(&mut self)).await? {
                        End::Stopped => return Ok(()),
                        // A scan knows the stream only by its creation time, which a server may change. The saved
                        // position decides.
                        End::Gap(Gap::Recreated) if self.source.check().await.is_ok() => continue,
                        End::Gap(gap) if self.start().catch_up_closes(gap) => State::from(&self.source.gap_fault(gap)),
                        End::Gap(gap) => self.endure(self.source.gap_fault(gap), &memory)?,
                        End::LeaseLost => {
                            warn!(
                                "the lease is lost: another deliverer has taken over, or the database has lost its \
                                 last transactions"
                            );
                            State::Standby
                        }
                    }
                }
                Ok(None) => State::Standby,
                Err(fault) => self.endure(fault, &memory)?,
            };
            self.watch_standby(&state, &mut memory);
            if state.is_news_after(logged.as_ref()) {
                state.log();
            }
            let pause = if matches!(state, State::Stopped { .. }) { TRY_AGAIN } else { ASK_AGAIN };
            self.observer.state(logged.insert(state));
            let _ = timeout(pause, stop.wait_for(|stop| *stop)).await;
        }
    }

    /// Returns the state in which the deliverer waits for the end of a fault, or the fault if the process has to end.
    fn endure(&self, fault: Fault, memory: &Memory) -> Result<State, Fault> {
        match (self.company, fault.action) {
            (Company::Alone, Action::Gap) => Err(fault),
            (Company::Alone, action) if action != Action::Retry && !memory.has_started => Err(fault),
            _ => Ok(State::hindered_by(&fault)),
        }
    }

    /// Ends the effect of `--accept-gap` once another process keeps the lease. Otherwise, a standby would accept a gap
    /// weeks later, of which the operator knew nothing.
    fn watch_standby(&mut self, state: &State, memory: &mut Memory) {
        memory.standby_since = (*state == State::Standby).then(|| memory.standby_since.unwrap_or_else(Instant::now));
        if self.on_gap == OnGap::Accept && memory.standby_since.is_some_and(|since| since.elapsed() > 2 * LEASE) {
            info!("another deliverer works, so there is no gap for --accept-gap");
            self.on_gap = OnGap::Stop;
        }
    }

    /// Takes over, unless another process delivers.
    async fn begin(&mut self, database: &Database, memory: &mut Memory) -> Result<Option<Session>, Fault> {
        // First, so that a process without NATS does not keep the lease from one that has it.
        let stream = self.source.open().await?.waiting_at_holes(&self.settings.borrow().options.replays);
        let Some(mut lease) = Lease::take(database, &self.owner).await? else { return Ok(None) };
        let taken = Instant::now();
        // This process may have stood by for long.
        database.check_policies_again().await;
        let session = async {
            let (mut marks, saved) = (Marks::new(&self.source, &lease), lease.progress());
            let mark = marks.take_over(saved).await;
            let is_repaired = mark.is_some_and(|mark| mark.repaired_to.is_some());
            let known = memory.restore.filter(|(_, then)| *then == saved && !is_repaired).map(|(restore, _)| restore);
            let found = Restore::find(mark, &lease, &stream, database).await?.or(known);
            memory.restore = found.filter(|found| matches!(found, Restore::Event(_))).map(|lost| (lost, saved));
            if let Some(restore) = found {
                self.start().pass_restore(restore)?;
                memory.restore = None;
            }
            self.start().return_to_journal(&stream, database, &mut lease, &mut memory.short_since).await?;
            self.start().find_position(&stream, database, &mut lease).await?;
            marks.write(lease.progress()).await;
            Session::load(self, database, stream, (lease.clone(), taken), marks).await
        };
        let session = session.await;
        if session.is_ok() {
            self.on_gap = OnGap::Stop;
            memory.short_since = None;
            info!(owner = self.owner, sequence = lease.head().sequence, "delivering");
        } else {
            // If this fails, too, the lease ends by itself.
            let _ = lease.give_up(database).await;
        }
        session.map(Some)
    }

    fn start(&self) -> Start<'_> {
        Start { source: &self.source, on_gap: self.on_gap, company: self.company }
    }
}
