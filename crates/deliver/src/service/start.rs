//! Decides where a deliverer that has just taken the lease begins in the stream, and which gaps it may pass.
//!
//! A *gap* means that events may be missing. The *head* is the last position that a deliverer has read and saved. The
//! *journal* is the relay's index of published events, from which it restores lost messages at their old sequences.
//!
//! A takeover calls three steps in order. `pass_restore` decides whether to continue after a restore of the database,
//! `return_to_journal` rewinds if the newest messages have changed their sequences, and `find_position` checks that the
//! stream still continues at the head.

use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};
use waljet_fault::Fault;
use waljet_stream::reader::{Gap, Stream};

use super::restore::Restore;
use crate::rules::Time;
use crate::store::{DeliveryLease, WebhookDatabase};
use crate::stream::{EventSource, stream_fault};

/// The first start reads from this long before the oldest target, since the clocks of the two servers may differ.
const CLOCK_SKEW_WINDOW: Duration = Duration::from_secs(3600);

/// How long to wait for the stream to reach the saved head, while the relay refills the built-in NATS server of
/// `waljet serve` from the outbox. It may never get there: the last messages may have been copies from a replay, which
/// a refill does not restore.
const REFILL_TIMEOUT: Duration = Duration::from_secs(5);

/// What happens if the stream has lost events that were not read, or the database was restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnGap {
    /// The deliverer stops.
    Stop,
    /// The deliverer continues, if it finds the gap at startup.
    Accept,
}

/// The other components that run in the deliverer's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ColocatedComponents {
    /// None. The deliverer exits at a gap, or at a fault during its first start, and the exit code reports the cause.
    Alone,
    /// A relay, which must keep running. Nothing would restart the deliverer, so it never exits by itself.
    Relay,
    /// A relay that republishes the events missing from the stream (a catch-up). The deliverer continues after the gaps
    /// that a catch-up closes.
    RelayThatCatchesUp,
}

/// What the start of a deliverer, or a repair, is allowed to do.
pub(super) struct StartupPolicy<'a> {
    pub(super) source: &'a EventSource,
    pub(super) on_gap: OnGap,
    pub(super) company: ColocatedComponents,
}

impl StartupPolicy<'_> {
    /// Returns whether a catch-up is enough to recover from a restore. A catch-up cannot repeat a lost change to a
    /// target.
    pub(super) fn catch_up_follows(&self, restore: Restore) -> bool {
        self.company == ColocatedComponents::RelayThatCatchesUp && !matches!(restore, Restore::Targets)
    }

    /// Fails with the restore as a gap, unless a catch-up follows or the operator has accepted it.
    pub(super) fn pass_restore(&self, restore: Restore) -> Result<(), Fault> {
        let consequence = "rotations of secrets and deletions of targets may be undone";
        self.pass(restore.fault(), self.catch_up_follows(restore), consequence)
    }

    /// Returns whether the relay in this process republishes what the stream has lost. It does not republish expired
    /// events.
    pub(super) fn catch_up_closes(&self, gap: Gap) -> bool {
        self.company == ColocatedComponents::RelayThatCatchesUp && matches!(gap, Gap::Recreated | Gap::WentBack)
    }

    /// Returns a gap as the error, unless a catch-up closes it or the operator has accepted it.
    fn pass(&self, gap: Fault, catch_up_closes_it: bool, consequence: &str) -> Result<(), Fault> {
        let (code, error) = (gap.code, &gap.message);
        if catch_up_closes_it {
            warn!(%code, error, "continuing because the relay republishes the missing events; targets may get events again");
        } else if self.on_gap == OnGap::Accept {
            warn!(%code, error, "continuing because of --accept-gap; {consequence}");
        } else {
            return Err(gap);
        }
        Ok(())
    }

    /// Rewinds to the last position that the relay's journal covered, if the stream differs only after that position.
    /// The relay has then republished the later events at other sequences, so reading them again misses none.
    ///
    /// `short_since` remembers, across calls, since when the head could not be checked.
    pub(super) async fn return_to_journal(
        &self,
        stream: &Stream,
        database: &WebhookDatabase,
        lease: &mut DeliveryLease,
        short_since: &mut Option<Instant>,
    ) -> Result<(), Fault> {
        let Some((created, journaled)) = lease.stream_created.zip(lease.journaled()) else { return Ok(()) };
        // If the stream differs even at that position, rewinding does not help. `find_position` then finds the gap.
        if stream.gap(created.0, journaled).await.map_err(stream_fault)?.is_some() {
            return Ok(());
        }
        let head = lease.head();
        match stream.gap(created.0, head).await {
            Ok(Some(Gap::WentBack)) => {}
            Ok(_) => return Ok(()),
            // The head cannot be checked, for example during a refill. Fail, so that the caller retries. Only for the
            // built-in NATS server, stop waiting after `REFILL_TIMEOUT` and rewind.
            Err(fault) => {
                let is_overdue = short_since.get_or_insert_with(Instant::now).elapsed() >= REFILL_TIMEOUT;
                if !is_overdue || !database.journal_end(&self.source.stream).await?.is_some_and(|end| end.is_built_in) {
                    return Err(stream_fault(fault));
                }
            }
        }
        info!(
            after = journaled.sequence,
            messages = head.sequence - journaled.sequence,
            "the newest messages in the stream now have other sequence numbers; their events are sent again, with the same ids"
        );
        lease.return_to(database, created, journaled).await
    }

    /// Verifies that the stream continues where the previous owner stopped, or sets a new position.
    pub(super) async fn find_position(
        &self,
        stream: &Stream,
        database: &WebhookDatabase,
        lease: &mut DeliveryLease,
    ) -> Result<(), Fault> {
        // The time from which to read: before the oldest target at the first start, or that of the head after a gap.
        let since = match lease.stream_created {
            None => lease.first_target_at.unwrap_or(lease.now).before(CLOCK_SKEW_WINDOW),
            Some(created) => {
                let Some(gap) = stream.gap(created.0, lease.head()).await.map_err(stream_fault)? else {
                    lease.identify_head(stream.identified(lease.head()).await.map_err(stream_fault)?);
                    return Ok(());
                };
                if !is_harmless(gap, self.source, database, lease).await? {
                    self.pass(self.source.gap_fault(gap), self.catch_up_closes(gap), "targets may miss events")?;
                    if !self.catch_up_closes(gap) {
                        lease.note_given_up(database, gap).await?;
                    }
                }
                Time(lease.head().stored_at)
            }
        };
        let position = stream.position_at(since.0).await.map_err(stream_fault)?;
        // At the very first start, warn if the stream no longer reaches back to the creation of the oldest target.
        if let (None, Some(Time(added))) = (lease.stream_created, lease.first_target_at) {
            let at_first_target = stream.position_at(added).await.map_err(stream_fault)?;
            // `position_at` returns the given time itself if the message before that time was removed. Messages from
            // after the creation of the first target may then be gone too.
            if at_first_target.sequence > 0 && at_first_target.stored_at == added {
                warn!(code = %crate::error::EXPIRED, up_to = at_first_target.sequence, "events of the first targets may have been removed from the stream before a deliverer ran");
            }
        }
        lease.begin_at(database, Time(stream.created), position).await
    }
}

/// Returns whether a gap affects no target. The cleanup waits only for the targets that exist, and a target that was
/// created later does not want the removed events.
pub(super) async fn is_harmless(
    gap: Gap,
    source: &EventSource,
    database: &WebhookDatabase,
    lease: &DeliveryLease,
) -> Result<bool, Fault> {
    match (gap, lease.first_target_at) {
        (Gap::Expired { .. }, None) => Ok(true),
        (Gap::Expired { to, .. }, Some(added)) => database.expired_are_older(&source.stream, to, added).await,
        _ => Ok(false),
    }
}
