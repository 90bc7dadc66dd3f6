//! The process: it stands by until it gets the lease, and then delivers until it is stopped or loses the lease.

mod attempt_lines;
mod maintenance;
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
use tokio::time::{Instant, sleep};
use tracing::{info, warn};
use waljet_fault::{Action, Fault};
use waljet_postgres::ConnectOptions;
use waljet_stream::reader::{Gap, Stream};

pub use self::observer::{Ended, Observer, State};
use self::restore::RestoreDetector;
use self::session::{End, Session};
use crate::registry::Prepared;
use crate::rules::Time;
use crate::store::{Database, Lease};
use crate::stream::{Source, stream_fault};

/// How often a standby asks for the lease, and how soon an unavailable server is tried again.
const ASK_AGAIN: Duration = Duration::from_millis(500);
/// The first start reads from this long before the oldest target, since the clocks of the two servers may differ.
const CLOCKS_MAY_DIFFER: Duration = Duration::from_secs(3600);

/// What happens if the stream has lost events that were not read, or the database was restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnGap {
    /// The deliverer ends.
    Stop,
    /// It continues, if it finds the gap at its start.
    Accept,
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
    /// Becomes true when the process has to end.
    pub stop: watch::Receiver<bool>,
    /// How long it then waits for requests in flight.
    pub drain_timeout: Duration,
}

impl Deliverer {
    /// Delivers or stands by, until it is stopped.
    ///
    /// # Errors
    ///
    /// A fault that an operator has to fix. Servers that are unavailable are tried again without limit.
    pub fn run(self) -> BoxFuture<'static, Result<(), Fault>> {
        Box::pin(self.serve())
    }

    async fn serve(mut self) -> Result<(), Fault> {
        let (database, mut stop) = (Database::new(&self.database), self.stop.clone());
        let mut logged = None;
        loop {
            let begun = tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => return Ok(()),
                begun = Box::pin(self.begin(&database)) => begun,
            };
            let state = match begun {
                Ok(Some(session)) => match Box::pin(session.run(&mut self)).await? {
                    End::Stopped => return Ok(()),
                    // A scan knows the stream only by its creation time, which a server may change. The saved position
                    // decides.
                    End::Gap(Gap::Recreated) if self.source.check().await.is_ok() => continue,
                    End::Gap(gap) => return Err(self.source.gap_fault(gap)),
                    End::LeaseLost => {
                        warn!(
                            "the lease is lost: another deliverer has taken over, or the database has lost its last \
                             transactions"
                        );
                        State::Standby
                    }
                },
                Ok(None) => State::Standby,
                Err(fault) if fault.action == Action::Retry => State::from(&fault),
                Err(fault) => return Err(fault),
            };
            if logged.as_ref() != Some(&state) {
                state.log();
            }
            self.observer.state(logged.insert(state));
            sleep(ASK_AGAIN).await;
        }
    }

    /// Takes over, unless another process delivers.
    async fn begin(&mut self, database: &Database) -> Result<Option<Session>, Fault> {
        // First, so that a process without NATS does not keep the lease from one that has it.
        let stream = self.source.open().await?;
        let Some(mut lease) = Lease::take(database, &self.owner).await? else { return Ok(None) };
        let taken = Instant::now();
        // This process may have stood by for long.
        database.check_policies_again().await;
        let session = async {
            let restore_detector = RestoreDetector::new(&self.source, &lease);
            if let Some(fault) = restore_detector.find_restore(&stream, database, &lease).await {
                self.accept(fault, "rotations of secrets and deletions of targets may be undone")?;
            }
            self.find_position(&stream, database, &mut lease).await?;
            if self.on_gap == OnGap::Accept {
                restore_detector.write(lease.progress()).await;
            }
            Session::load(self, database, stream, (lease.clone(), taken)).await
        };
        let session = session.await;
        if session.is_ok() {
            self.on_gap = OnGap::Stop;
            info!(owner = self.owner, sequence = lease.head().sequence, "delivering");
        } else {
            // If this fails, too, the lease ends by itself.
            let _ = lease.give_up(database).await;
        }
        session.map(Some)
    }

    /// Returns a gap as the error, unless the operator has accepted it.
    fn accept(&self, gap: Fault, consequence: &str) -> Result<(), Fault> {
        if self.on_gap == OnGap::Stop {
            return Err(gap);
        }
        warn!(code = %gap.code, error = gap.message, "continuing because of --accept-gap; {consequence}");
        Ok(())
    }

    /// Proves that the stream continues where the last owner has stopped, or sets a new position.
    async fn find_position(&self, stream: &Stream, database: &Database, lease: &mut Lease) -> Result<(), Fault> {
        let since = match lease.stream_created {
            None => lease.first_target_at.unwrap_or(lease.now).before(CLOCKS_MAY_DIFFER),
            Some(created) => {
                let Some(gap) = stream.gap(created.0, lease.head()).await.map_err(stream_fault)? else { return Ok(()) };
                self.accept(self.source.gap_fault(gap), "targets may miss events")?;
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
