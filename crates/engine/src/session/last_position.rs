//! Advances the consumer's stored position one last time during a graceful shutdown. It takes the same steps as the
//! event loop: it checks that the stream has lost nothing, waits briefly until the relay's *journal* (its index of
//! published events) has reached the position, and writes the position with a heartbeat.
//!
//! An outdated position is usually harmless: the next *owner* (the process that takes over the consumer) reads the
//! finished events again, and skips them by their rows in `waljet.consumer_done`. But if those messages have expired by
//! then, or their outbox was dropped, the next owner must assume that events were lost. It then stops, although it has
//! missed nothing.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::OwnerSession;
use crate::LOG;
use crate::db_writer::{DbJob, DbReply};
use crate::executor::{Executor, OwnershipEnd};
use crate::service::ConsumerService;

/// How long the owner waits for the stream and the journal together, and for each reply from its database.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the journal is polled. The next owner is waiting, so the interval is short.
const JOURNAL_POLL_INTERVAL: Duration = Duration::from_millis(25);

impl<O: Executor> OwnerSession<O> {
    /// Ends the session of an owner whose executor is drained.
    pub(super) async fn finish(&mut self, service: &ConsumerService) -> OwnershipEnd {
        let progress = self.progress();
        let broker = &service.broker;
        let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
        // If NATS does not respond, continue with the position that was verified earlier.
        let response = Box::pin(broker.inspect_ahead(progress.finished, self.read_state.checked(), progress.read));
        if broker.is_connected()
            && let Ok(seen) = timeout_at(deadline, response).await
            && let Err(end) = self.verify(service, progress, seen)
        {
            return end;
        }
        // A relay that stops at the same moment may not have written the end of its journal yet, so poll for it. The
        // deadline is checked between jobs, because cancelling a job closes the connection that the handover needs.
        while self.store_position(service).await
            && self.journaled.is_behind()
            && self.executor.may_stop_with_relay()
            && Instant::now() < deadline
        {
            sleep(JOURNAL_POLL_INTERVAL).await;
        }
        let stored = self.last_heartbeat.position.sequence;
        let finished = progress.finished.sequence;
        if stored < finished {
            let what = "the stored position is before the last finished event; the next owner reads from there";
            tracing::info!(target: LOG, consumer = service.name, stored, finished, "{what}");
        }
        OwnershipEnd::Stopped
    }

    /// Stores the verified position as far as the journal allows. Returns whether the database has accepted it.
    async fn store_position(&mut self, service: &ConsumerService) -> bool {
        if let Some(DbReply::JournalEnd(end)) = perform(service, self.journal_job(service)).await {
            // Hold the position back to the journal's end only with the built-in NATS server of `waljet serve`. On an
            // external server, the messages after that end may expire before the next start.
            self.journaled.advance(end.filter(|end| end.is_built_in), self.now());
        }
        let Some(DbReply::Heartbeat(position)) = perform(service, self.heartbeat()).await else { return false };
        self.last_heartbeat.position = position;
        true
    }
}

async fn perform(service: &ConsumerService, job: DbJob) -> Option<DbReply> {
    timeout(SHUTDOWN_TIMEOUT, service.keeper.clone().perform(job)).await.ok()?.ok()
}
