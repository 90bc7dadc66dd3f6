//! The webhook part of `waljet repair`: finds the gaps at which a deliverer would stop, and moves its stored position
//! past them without sending a webhook. A *gap* means that the stream has lost unread events, or that the database was
//! restored. A *catch-up*, in which the relay republishes missing events from the outbox, closes some gaps.

use tokio::time::{Instant, sleep};
use waljet_fault::Remedy::CatchUp;
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, hint};
use waljet_postgres::ConnectOptions;
use waljet_stream::reader::Gap;

use super::mark::SaveMarkerStore;
use super::restore::Restore;
use super::start::{StartupPolicy, is_harmless};
use super::{ColocatedComponents, LEASE_POLL_INTERVAL, OnGap};
use crate::error::{GAP, STREAM, TABLES};
use crate::store::{DeliveryLease, LEASE, WebhookDatabase};
use crate::stream::{EventSource, stream_fault};

/// The webhooks of an installation, for `waljet repair`.
#[derive(Debug)]
pub struct WebhookRepair<'a> {
    /// The database with the targets.
    pub database: &'a ConnectOptions,
    /// The events.
    pub source: EventSource,
    /// `deliver.replays`.
    pub replays: &'a [String],
    /// Whether the configuration includes a deliverer. If not, the deliverer of this database may read another stream.
    pub is_configured: bool,
}

/// Each method fails with any fault of a server.
impl WebhookRepair<'_> {
    /// Returns the gaps, each with the remedy that gets past it. It changes nothing.
    pub async fn gaps(&self) -> Result<Vec<Fault>, Fault> {
        let database = WebhookDatabase::new(self.database);
        let lease = match DeliveryLease::read(&database).await {
            Err(fault) if fault.code == TABLES => None,
            read => read?,
        };
        let Some(lease) = lease else { return Ok(Vec::new()) };
        let Some(created) = lease.stream_created else { return Ok(Vec::new()) };
        let stream = self.source.open().await?.waiting_at_holes(self.replays);
        // A deliverer goes back to the end of the journal (the relay's index of published events) by itself. So there
        // is a gap only if the stream continues neither there nor at the head, the last position read.
        let mut gap = stream.gap(created.0, lease.journaled().unwrap_or(lease.head())).await.map_err(stream_fault)?;
        if gap.is_some() {
            gap = stream.gap(created.0, lease.head()).await.map_err(stream_fault)?;
        }
        if gap == Some(Gap::Recreated) && !self.is_configured {
            let what = format!(
                "could not check webhooks for missed events: the deliverer has not read this stream {:?}; it reads \
                 another one, or the stream was recreated",
                self.source.stream
            );
            return Err(Fault::acting(STREAM, Action::Halt, what)
                .hint("run this command again with the deliverer's configuration, including its deliver.master_key"));
        }
        let mark = SaveMarkerStore::new(&self.source, &lease).take_over(lease.progress()).await;
        // A running deliverer may have written the marker since the lease was first read.
        let saved = DeliveryLease::read(&database).await?;
        let (start, mut gaps) = (self.start(OnGap::Stop), Vec::new());
        let mut add = |fault: Fault, catch_up_closes_it| {
            gaps.push(if catch_up_closes_it { fault.asking_for(CatchUp) } else { fault });
        };
        if let Some(restore) = Restore::find(mark, saved.as_ref().unwrap_or(&lease), &stream, &database).await? {
            add(restore.fault(), start.catch_up_follows(restore));
        }
        if let Some(gap) = gap
            && !is_harmless(gap, &self.source, &database, &lease).await?
        {
            add(self.source.gap_fault(gap), start.catch_up_closes(gap));
        }
        Ok(gaps)
    }

    /// Stores the position at which a deliverer would resume if it ran with a relay that republishes the missing
    /// events.
    pub async fn continue_after_gaps(&self, on_gap: OnGap) -> Result<(), Fault> {
        let (database, start) = (WebhookDatabase::new(self.database), self.start(on_gap));
        let stream = self.source.open().await?.waiting_at_holes(self.replays);
        // A deliverer that is stopped at the gap holds the lease only briefly for each retry, so keep trying. One that
        // holds it until the deadline is probably running normally. Then only check that no gap remains.
        let deadline = Instant::now() + 2 * LEASE;
        let mut lease = loop {
            match DeliveryLease::take(&database, &waljet_fault::process_name()).await? {
                Some(lease) => break lease,
                None if Instant::now() < deadline => sleep(LEASE_POLL_INTERVAL).await,
                None => {
                    let first_gap = Box::pin(self.gaps()).await?.into_iter().next();
                    return first_gap.map_or(Ok(()), Err);
                }
            }
        };
        // The steps of a deliverer's start, followed by a save marker in NATS that records the repair.
        let moved = async {
            let mut marks = SaveMarkerStore::new(&self.source, &lease);
            let mark = marks.take_over(lease.progress()).await;
            let restore = Restore::find(mark, &lease, &stream, &database).await?;
            if let Some(restore) = restore {
                start.pass_restore(restore)?;
            }
            start.return_to_journal(&stream, &database, &mut lease, &mut None).await?;
            start.find_position(&stream, &database, &mut lease).await?;
            marks.repaired_to = Some(stream.last().await.map_err(stream_fault)?.sequence);
            marks.write(lease.progress()).await;
            // `write` ignores errors, so read the marker back. Without it, the deliverer would stop at the restore.
            if restore.is_some() && marks.take_over(lease.progress()).await.is_none() {
                let what = "could not record in NATS that webhooks may continue after the database restore";
                let hint =
                    hint!("to continue anyway, start the deliverer once with: {}", command("deliver --accept-gap"));
                return Err(Fault::new(GAP, what).hint(hint));
            }
            Ok(())
        };
        let moved = moved.await;
        moved.and(lease.give_up(&database).await)
    }

    fn start(&self, on_gap: OnGap) -> StartupPolicy<'_> {
        StartupPolicy { source: &self.source, on_gap, company: ColocatedComponents::RelayThatCatchesUp }
    }
}
