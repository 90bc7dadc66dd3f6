//! Keeps the record of the stream's durable consumers (settings and ack floors) up to date while the relay publishes.
//! The record is in PostgreSQL, so that a refill (the restoring of messages that NATS has lost) can recreate them.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use tracing::warn;
use waljet_fault::{Action, Fault};
use waljet_jetstream::error::PERMISSION;
use waljet_jetstream::{ConsumerAdmin, ConsumerListing, ConsumerRecord, MAX_RECORDED_CONSUMERS};
use waljet_pipeline::error::JOURNAL;
use waljet_pipeline::journal::Journal;
use waljet_pipeline::{log_fault, next_aligned_tick};
use waljet_postgres::{JournalTable, SharedConnection};

use crate::{Call, RelayOptions, checkpoint};

const RECORD_INTERVAL: Duration = Duration::from_secs(5);
/// How often an unchanged record is written while the stream changes, so that its time shows that it is still right.
const REFRESH_INTERVAL: Duration = Duration::from_secs(20);
/// How often to check whether the relay has started publishing. This check is in memory and sends no request.
const STARTUP_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a missing permission, since the server logs each rejected request.
const DENIED_INTERVAL: Duration = Duration::from_secs(60);

/// Records the consumers until it is dropped. No fault stops the relay. `checkpoint_sequence` returns how far the stream
/// is known to be complete, or `None` while nothing may be recorded.
pub(crate) async fn run(
    config: &RelayOptions,
    shared: SharedConnection,
    checkpoint_sequence: impl Fn() -> Option<u64>,
) -> Infallible {
    let Some(journal) = super::table(config, Some(shared)) else { pending().await };
    let mut recorder = ConsumerRecorder::new(config, journal);
    let (mut interval, mut has_warned) = (STARTUP_INTERVAL, false);
    loop {
        sleep_until(next_aligned_tick(interval)).await;
        let Some(checkpoint_sequence) = checkpoint_sequence() else {
            // This relay is not publishing, so another one may write the record. Forget the cached copy.
            (recorder.admin, recorder.stored, interval) = (None, None, STARTUP_INTERVAL);
            continue;
        };
        interval = RECORD_INTERVAL;
        let Err(fault) = recorder.record(checkpoint_sequence).await else { continue };
        (recorder.admin, recorder.stored) = (None, None);
        if fault.code == PERMISSION || fault.action == Action::Halt {
            interval = DENIED_INTERVAL;
        }
        // The pipeline reports unreachable servers, and the checks at startup report an unusable journal.
        if fault.code == PERMISSION && !std::mem::replace(&mut has_warned, true) {
            log_fault!(warn, fault, "durable consumers are not recorded, so a repair cannot restore them");
        } else {
            log_fault!(debug, fault, "durable consumers were not recorded this time");
        }
    }
}

/// Records the consumers now: after one was moved, or before their stream is discarded.
pub fn record_once(config: &RelayOptions) -> Call<'_, Result<(), Fault>> {
    Box::pin(async move {
        let Some(journal) = super::table(config, None) else { return Ok(()) };
        let Some(mark) = checkpoint::load(config).await?.and_then(|stored| stored.stream) else { return Ok(()) };
        // The repair of a hole needs the positions from before the consumers skipped it.
        if journal.head().await?.is_none_or(|head| !head.holes.is_empty()) {
            return Ok(());
        }
        ConsumerRecorder::new(config, journal).record(mark.last_sequence).await
    })
}

/// Lists the consumers in NATS, and writes them to PostgreSQL.
struct ConsumerRecorder<'a> {
    config: &'a RelayOptions,
    journal: JournalTable,
    /// The connection to NATS. It is opened on demand, and dropped after a fault.
    admin: Option<ConsumerAdmin>,
    /// The record that is currently in the database, if known.
    stored: Option<ConsumerRecord>,
    /// When this recorder last wrote, and the first and the last sequence of the stream then.
    written: Option<(Instant, [u64; 2])>,
}

impl<'a> ConsumerRecorder<'a> {
    fn new(config: &'a RelayOptions, journal: JournalTable) -> Self {
        Self { config, journal, admin: None, stored: None, written: None }
    }

    /// Stores the consumers if they have changed. The stream is known to have all events up to `checkpoint_sequence`.
    async fn record(&mut self, checkpoint_sequence: u64) -> Result<(), Fault> {
        if self.stored.is_none() {
            self.stored = super::read(&self.journal).await?;
        }
        let admin = match self.admin.take().filter(ConsumerAdmin::is_connected) {
            Some(admin) => admin,
            None => ConsumerAdmin::connect(&self.config.nats, &self.config.stream.stream).await?,
        };
        let admin = self.admin.insert(admin);
        let mut listing = admin.list(MAX_RECORDED_CONSUMERS).await?;
        // A repair that was killed, and never finished, has left these consumers behind.
        for (name, consumer) in &mut listing.record.consumers {
            if let Some(ack_floor) = consumer.parked_at().map(|floor| floor.min(listing.last_sequence)) {
                admin.move_to(name, consumer, ack_floor + 1).await?;
                consumer.ack_floor = ack_floor;
            }
        }
        if self.config.has_own_broker {
            if let Some(stored) = &self.stored {
                keep_restored_floors(&mut listing.record, stored, admin);
            }
            // The built-in store is refilled from the lowest ack floor, which a consumer whose filter rarely matches
            // would keep low for no reason.
            for consumer in listing.record.consumers.values_mut() {
                admin.raise_ack_floor(consumer, checkpoint_sequence).await?;
            }
        }
        let bounds = [listing.first_sequence, checkpoint_sequence];
        let Some(mut record) = next_record(listing, self.stored.as_ref(), checkpoint_sequence) else {
            return Ok(());
        };
        record.before_journal = self.stored.as_ref().map_or(0, |stored| stored.before_journal);
        let is_old = self.written.is_none_or(|(at, then)| then != bounds && at.elapsed() >= REFRESH_INTERVAL);
        if self.stored.as_ref() == Some(&record) && !is_old {
            return Ok(());
        }
        record.before_journal = self.journal.head().await?.map_or(0, |head| head.floor.saturating_sub(bounds[0]));
        // The database refuses the record while a pending refill still needs the old one.
        if !self.journal.store_durable_consumers(&record.to_json(), &record.stream_created).await? {
            return Ok(());
        }
        self.written = Some((Instant::now(), bounds));
        if record.is_truncated && !self.stored.as_ref().is_some_and(|stored| stored.is_truncated) {
            warn!(
                code = %JOURNAL,
                "some durable consumers are not recorded: those after the first {MAX_RECORDED_CONSUMERS} by name, and \
                 new ones that NATS cannot describe"
            );
        }
        self.stored = Some(record);
        Ok(())
    }
}

/// Keeps the ack floors of the consumers that were positioned by muting them. Until such a consumer has acknowledged a
/// message, NATS may report 0.
fn keep_restored_floors(listed: &mut ConsumerRecord, stored: &ConsumerRecord, admin: &ConsumerAdmin) {
    let is_new_store = listed.stream_created != stored.stream_created;
    for (name, consumer) in &mut listed.consumers {
        if let Some(before) = stored.consumers.get(name)
            && (is_new_store || before.created == consumer.created)
            && admin.restore_blocker(consumer).is_some()
        {
            consumer.ack_floor = consumer.ack_floor.max(before.ack_floor);
        }
    }
}

/// Returns the record to store, or `None` if the stream has lost messages.
fn next_record(
    listing: ConsumerListing,
    stored: Option<&ConsumerRecord>,
    checkpoint_sequence: u64,
) -> Option<ConsumerRecord> {
    let ConsumerListing { mut record, unavailable, last_sequence, .. } = listing;
    if last_sequence < checkpoint_sequence {
        return None;
    }
    for consumer in record.consumers.values_mut() {
        // A refill guarantees the old sequences only up to the checkpoint.
        consumer.ack_floor = consumer.ack_floor.min(checkpoint_sequence);
    }
    // A consumer that NATS cannot describe right now keeps its previous record.
    for name in unavailable {
        match stored.and_then(|stored| stored.consumers.get(&name)) {
            Some(last_seen) => drop(record.consumers.insert(name, last_seen.clone())),
            None => record.is_truncated = true,
        }
    }
    record.truncate(MAX_RECORDED_CONSUMERS);
    Some(record)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn record(floors: &[(&str, u64)]) -> ConsumerRecord {
        let consumers: Value =
            floors.iter().map(|(name, floor)| (*name, json!({ "ack_floor": floor, "config": {} }))).collect();
        let record = json!({ "stream_created": "then", "is_truncated": false, "consumers": consumers });
        ConsumerRecord::from_json(&record.to_string()).unwrap()
    }

    #[test]
    fn a_record_ends_at_the_checkpoint_and_keeps_unavailable_consumers() {
        let stored = record(&[("deleted", 1), ("leaderless", 2)]);
        let listing = |last_sequence| ConsumerListing {
            record: record(&[("ahead", 12), ("behind", 3)]),
            unavailable: vec!["leaderless".to_owned(), "unknown".to_owned()],
            first_sequence: 1,
            last_sequence,
        };
        let expected =
            ConsumerRecord { is_truncated: true, ..record(&[("ahead", 10), ("behind", 3), ("leaderless", 2)]) };
        assert_eq!(next_record(listing(12), Some(&stored), 10), Some(expected));
        assert_eq!(next_record(listing(9), Some(&stored), 10), None);
    }
}
