//! Moves the position on once more when the owner stops.
//!
//! The next owner skips finished events by their marks, but only if the stream still has their messages. If those have
//! expired, or their outbox was dropped, an old position is a gap, and the consumer stops although it has missed nothing.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::Session;
use crate::LOG;
use crate::keeper::{Job, Reply};
use crate::outlet::{End, Outlet};
use crate::service::Service;

/// How long the owner waits for the stream and the journal together, and for each answer of its database.
const PATIENCE: Duration = Duration::from_secs(2);
/// The pause between two looks at the journal. The next owner waits meanwhile.
const BETWEEN_LOOKS: Duration = Duration::from_millis(25);

impl<O: Outlet> Session<O> {
    /// Ends the session of an owner whose outlet is drained.
    pub(super) async fn finish(&mut self, service: &Service) -> End {
        let (progress, broker, deadline) = (self.progress(), &service.broker, Instant::now() + PATIENCE);
        let answer = Box::pin(broker.inspect_ahead(progress.finished, self.reading.checked(), progress.read));
        if broker.is_connected()
            && let Ok(seen) = timeout_at(deadline, answer).await
            && let Err(end) = self.verify(service, progress, seen)
        {
            return end;
        }
        // A relay that stops at the same moment may not have written the end of its journal yet. A timeout around this
        // loop would drop a job, and so close the connection that the handover needs.
        while self.store_position(service).await
            && self.journaled.is_behind()
            && self.outlet.may_stop_with_relay()
            && Instant::now() < deadline
        {
            sleep(BETWEEN_LOOKS).await;
        }
        let (stored, finished) = (self.last_heartbeat.position.sequence, progress.finished.sequence);
        if stored < finished {
            let what = "the stored position is before the last finished event; the next owner reads from there";
            tracing::info!(target: LOG, consumer = service.name, stored, finished, "{what}");
        }
        End::Stopped
    }

    /// Stores the verified position as far as the journal allows. Returns whether the database has taken it.
    async fn store_position(&mut self, service: &Service) -> bool {
        if let Some(Reply::JournalEnd(end)) = perform(service, self.journal_job(service)).await {
            // The journal of a shared server is no limit here: messages beyond its end may expire before the next start.
            self.journaled.advance(end.filter(|end| end.is_built_in), self.now());
        }
        let Some(Reply::Heartbeat(position)) = perform(service, self.heartbeat()).await else { return false };
        self.last_heartbeat.position = position;
        true
    }
}

async fn perform(service: &Service, job: Job) -> Option<Reply> {
    timeout(PATIENCE, service.keeper.clone().perform(job)).await.ok()?.ok()
}
