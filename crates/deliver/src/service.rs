//! The process: it stands by until it gets the lease, and then delivers until it is stopped or loses the lease.

mod attempt_lines;
mod attempt_table;
mod journal_watch;
mod maintenance;
mod mark;
mod notices;
mod observer;
mod restore;
mod saver;
mod sender;
mod session;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tracing::{info, warn};
use waljet_fault::{Action, Fault};
use waljet_postgres::ConnectOptions;
use waljet_stream::reader::{Gap, Stream};

use self::mark::Marks;
pub use self::observer::{Ended, Observer, State};
use self::restore::Restore;
use self::session::{End, Session};
use crate::registry::Prepared;
use crate::rules::Time;
use crate::store::{Database, LEASE, Lease, Progress};
use crate::stream::{Source, stream_fault};

/// How often a standby asks for the lease, and how soon an unavailable server is tried again.
const ASK_AGAIN: Duration = Duration::from_millis(500);
/// The pause after a fault that has to be corrected, such as a refused login.
const TRY_AGAIN: Duration = Duration::from_secs(2);
/// The first start reads from this long before the oldest target, since the clocks of the two servers may differ.
const CLOCKS_MAY_DIFFER: Duration = Duration::from_secs(3600);

/// How long a new store of `waljet serve` may end before the head. The last messages need not come back at all: they may
/// be copies of a replay.
const REFILL_OF_THE_END: Duration = Duration::from_secs(5);

/// What happens if the stream has lost events that were not read, or the database was restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnGap {
    /// The deliverer stops.
    Stop,
    /// It continues, if it finds the gap at its start.
    Accept,
}

/// What else runs in the deliverer's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Company {
    /// Nothing. So the deliverer ends at a gap, and at a fault of its first start, and the exit code tells of it.
    Alone,
    /// A relay, which has to continue. Nobody would start the deliverer again, so it never ends by itself.
    Relay,
    /// A relay that publishes the events which the stream lacks. The deliverer continues after the gaps that this
    /// closes.
    RelayThatCatchesUp,
}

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
                        End::Gap(gap) if self.catch_up_closes(gap) => State::from(&self.source.gap_fault(gap)),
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
            let known = memory.restore.filter(|(_, then)| *then == saved).map(|(restore, _)| restore);
            let found = Restore::find(marks.take_over(saved).await, &lease, &stream, database).await?.or(known);
            memory.restore = found.filter(|found| matches!(found, Restore::Event(_))).map(|lost| (lost, saved));
            if let Some(restore) = found {
                // A catch-up cannot repeat a change of a target.
                let is_closed = self.company == Company::RelayThatCatchesUp && !matches!(restore, Restore::Targets);
                self.pass(restore.fault(), is_closed, "rotations of secrets and deletions of targets may be undone")?;
                memory.restore = None;
            }
            self.return_to_journal(&stream, database, &mut lease, memory).await?;
            self.find_position(&stream, database, &mut lease).await?;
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

    /// Returns whether the relay of this process publishes again what the stream has lost. It leaves out what expired.
    fn catch_up_closes(&self, gap: Gap) -> bool {
        self.company == Company::RelayThatCatchesUp && matches!(gap, Gap::Recreated | Gap::WentBack)
    }

    /// Returns a gap as the error, unless a catch-up closes it or the operator has accepted it.
    fn pass(&self, gap: Fault, is_closed: bool, consequence: &str) -> Result<(), Fault> {
        let (code, error) = (gap.code, &gap.message);
        if is_closed {
            warn!(%code, error, "continuing because the relay catches up; targets may get events again");
        } else if self.on_gap == OnGap::Accept {
            warn!(%code, error, "continuing because of --accept-gap; {consequence}");
        } else {
            return Err(gap);
        }
        Ok(())
    }

    /// Goes back to the last position that the journal covered, if the stream differs only after that.
    async fn return_to_journal(
        &self,
        stream: &Stream,
        database: &Database,
        lease: &mut Lease,
        memory: &mut Memory,
    ) -> Result<(), Fault> {
        let Some((created, journaled)) = lease.stream_created.zip(lease.journaled()) else { return Ok(()) };
        if stream.gap(created.0, journaled).await.map_err(stream_fault)?.is_some() {
            return Ok(());
        }
        let head = lease.head();
        match stream.gap(created.0, head).await {
            Ok(Some(Gap::WentBack)) => {}
            Ok(_) => return Ok(()),
            Err(fault) => {
                let is_overdue = memory.short_since.get_or_insert_with(Instant::now).elapsed() >= REFILL_OF_THE_END;
                if !is_overdue || !database.journal_end(&self.source.stream).await?.is_some_and(|end| end.is_built_in) {
                    return Err(stream_fault(fault));
                }
            }
        }
        info!(
            after = journaled.sequence,
            messages = head.sequence - journaled.sequence,
            "the last messages have other sequences now; their events are sent again, with the same ids"
        );
        lease.return_to(database, created, journaled).await
    }

    /// Proves that the stream continues where the last owner has stopped, or sets a new position.
    async fn find_position(&self, stream: &Stream, database: &Database, lease: &mut Lease) -> Result<(), Fault> {
        let since = match lease.stream_created {
            None => lease.first_target_at.unwrap_or(lease.now).before(CLOCKS_MAY_DIFFER),
            Some(created) => {
                let Some(gap) = stream.gap(created.0, lease.head()).await.map_err(stream_fault)? else {
                    lease.identify_head(stream.identified(lease.head()).await.map_err(stream_fault)?);
                    return Ok(());
                };
                // The clean-up waits only for the targets that exist, and a later one misses none of those events.
                let is_harmless = match (gap, lease.first_target_at) {
                    (Gap::Expired { .. }, None) => true,
                    (Gap::Expired { to, .. }, Some(added)) => {
                        database.expired_are_older(&self.source.stream, to, added).await?
                    }
                    _ => false,
                };
                if !is_harmless {
                    self.pass(self.source.gap_fault(gap), self.catch_up_closes(gap), "targets may miss events")?;
                    if !self.catch_up_closes(gap) {
                        lease.note_given_up(database, gap).await?;
                    }
                }
                Time(lease.head().stored_at)
            }
        };
        let position = stream.position_at(since.0).await.map_err(stream_fault)?;
        if let (None, Some(Time(added))) = (lease.stream_created, lease.first_target_at) {
            let then = stream.position_at(added).await.map_err(stream_fault)?;
            // The position has exactly this time if the message before it is gone.
            if then.sequence > 0 && then.stored_at == added {
                warn!(code = %crate::error::EXPIRED, up_to = then.sequence, "events of the first targets may have left the stream before a deliverer ran");
            }
        }
        lease.begin_at(database, Time(stream.created), position).await
    }
}
