//! Finds the gaps at which a deliverer would stop, and moves it past them, without sending a webhook.

use tokio::time::{Instant, sleep};
use waljet_fault::Remedy::CatchUp;
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, hint};
use waljet_postgres::ConnectOptions;
use waljet_stream::reader::Gap;

use super::mark::Marks;
use super::restore::Restore;
use super::start::{Start, is_harmless};
use super::{ASK_AGAIN, Company, OnGap};
use crate::error::{GAP, STREAM, TABLES};
use crate::store::{Database, LEASE, Lease};
use crate::stream::{Source, stream_fault};

/// The webhooks of an installation, for `waljet repair`.
#[derive(Debug)]
pub struct WebhookRepair<'a> {
    /// The database with the targets.
    pub database: &'a ConnectOptions,
    /// The events.
    pub source: Source,
    /// `deliver.replays`.
    pub replays: &'a [String],
    /// Whether the configuration is that of a deliverer. If not, the database's deliverer may read another stream.
    pub is_configured: bool,
}

/// Each method fails with any fault of a server.
impl WebhookRepair<'_> {
    /// Returns the gaps, each with the remedy that gets past it. It changes nothing.
    pub async fn gaps(&self) -> Result<Vec<Fault>, Fault> {
        let database = Database::new(self.database);
        let lease = match Lease::read(&database).await {
            Err(fault) if fault.code == TABLES => None,
            read => read?,
        };
        let Some(lease) = lease else { return Ok(Vec::new()) };
        let Some(created) = lease.stream_created else { return Ok(Vec::new()) };
        let stream = self.source.open().await?.waiting_at_holes(self.replays);
        // A deliverer goes back to the end of the journal by itself.
        let mut gap = stream.gap(created.0, lease.journaled().unwrap_or(lease.head())).await.map_err(stream_fault)?;
        if gap.is_some() {
            gap = stream.gap(created.0, lease.head()).await.map_err(stream_fault)?;
        }
        if gap == Some(Gap::Recreated) && !self.is_configured {
            let what = format!("the deliverer has not read this stream {:?}", self.source.stream);
            return Err(Fault::acting(STREAM, Action::Halt, what).hint("repeat this with its deliver.master_key"));
        }
        let mark = Marks::new(&self.source, &lease).take_over(lease.progress()).await;
        // A running deliverer may have written that mark since the first reading.
        let saved = Lease::read(&database).await?;
        let (start, mut gaps) = (self.start(OnGap::Stop), Vec::new());
        let mut add = |fault: Fault, is_closed| gaps.push(if is_closed { fault.asking_for(CatchUp) } else { fault });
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

    /// Stores the position at which a deliverer beside a relay that catches up would begin.
    pub async fn continue_after_gaps(&self, on_gap: OnGap) -> Result<(), Fault> {
        let (database, start) = (Database::new(self.database), self.start(on_gap));
        let stream = self.source.open().await?.waiting_at_holes(self.replays);
        // A deliverer that waits at the gap takes the lease for each of its tries. If it keeps it, it should have got past.
        let deadline = Instant::now() + 2 * LEASE;
        let mut lease = loop {
            match Lease::take(&database, &waljet_fault::process_name()).await? {
                Some(lease) => break lease,
                None if Instant::now() < deadline => sleep(ASK_AGAIN).await,
                None => return Box::pin(self.gaps()).await?.into_iter().next().map_or(Ok(()), Err),
            }
        };
        let moved = async {
            let mut marks = Marks::new(&self.source, &lease);
            let mark = marks.take_over(lease.progress()).await;
            let restore = Restore::find(mark, &lease, &stream, &database).await?;
            restore.map_or(Ok(()), |restore| start.pass_restore(restore))?;
            start.return_to_journal(&stream, &database, &mut lease, &mut None).await?;
            start.find_position(&stream, &database, &mut lease).await?;
            marks.repaired_to = Some(stream.last().await.map_err(stream_fault)?.sequence);
            marks.write(lease.progress()).await;
            if restore.is_some() && marks.take_over(lease.progress()).await.is_none() {
                let what = "could not note in NATS that the webhooks continue after the restore";
                return Err(Fault::new(GAP, what).hint(hint!("start once: {}", command("deliver --accept-gap"))));
            }
            Ok(())
        };
        let moved = moved.await;
        moved.and(lease.give_up(&database).await)
    }

    fn start(&self, on_gap: OnGap) -> Start<'_> {
        Start { source: &self.source, on_gap, company: Company::RelayThatCatchesUp }
    }
}
