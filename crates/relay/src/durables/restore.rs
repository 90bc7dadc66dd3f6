//! Recreates the recorded durable consumers on a new stream before the refill (which stores the messages that NATS has
//! lost at their old sequences), so that no consumer receives a message that it has already acknowledged.
//!
//! The steps are `prepare`, `position_consumers`, and then `finish`, or `abandon` if the refill has stopped.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use tracing::{info, warn};
use waljet_fault::{Fault, Hint};
use waljet_jetstream::error::{PERMISSION, RESOURCES, STREAM_FULL};
use waljet_jetstream::{ConsumerAdmin, ConsumerListing, ConsumerRecord, ConsumerReport, RecordedConsumer};
use waljet_pipeline::error::REFILL;
use waljet_pipeline::journal::{Cache, StreamState};
use waljet_pipeline::log_fault;
use waljet_postgres::sql::quote_literal;

use crate::RelayOptions;

/// How many consumers are restored at once. In a cluster, each has to wait for the election of its leader.
const BATCH_SIZE: usize = 32;

/// Where a consumer has been put, with the reason if that is not its recorded position.
enum Placement {
    Positioned,
    AtBeginning(String),
    Impossible(String),
}

/// The consumers of a stream that is being rebuilt.
pub(crate) struct ConsumerRestore<'a> {
    stream: &'a str,
    /// Whether the stream is in the built-in store of `waljet serve`, which is rebuilt at each start.
    is_built_in: bool,
    admin: ConsumerAdmin,
    /// The consumers of the lost stream, as recorded in PostgreSQL.
    record: ConsumerRecord,
    /// The consumers that are at their recorded position.
    positioned: Vec<String>,
    /// The consumers that NATS cannot move, and that begin where the built-in store begins, each with the reason.
    at_beginning: Vec<(String, String)>,
    /// The consumers that could not be restored, each with the reason.
    skipped: Vec<ConsumerReport>,
}

impl<'a> ConsumerRestore<'a> {
    /// Reads the record. Returns `None` if there is no consumer to restore.
    pub(crate) async fn prepare(config: &'a RelayOptions) -> Result<Option<Self>, Fault> {
        let stream = &*config.stream.stream;
        let Some(record) = super::recorded_if_any(config).await? else {
            // The built-in store is rebuilt at each start, usually without any such consumer.
            if !config.has_own_broker {
                warn!(code = %REFILL, stream, "there is no record of durable consumers, so none is restored");
            }
            return Ok(None);
        };
        if record.consumers.is_empty() {
            return Ok(None);
        }
        let admin = ConsumerAdmin::connect(&config.nats, stream).await?;
        let (positioned, at_beginning, skipped) = Default::default();
        Ok(Some(Self { stream, is_built_in: config.has_own_broker, admin, record, positioned, at_beginning, skipped }))
    }

    /// Creates the missing consumers, and moves each to its recorded position. Idempotent.
    ///
    /// # Errors
    ///
    /// NATS is unavailable. A consumer that NATS rejects is only reported, since the events matter more.
    pub(crate) async fn position_consumers(&mut self) -> Result<(), Fault> {
        let lost = Vec::from_iter(&self.record.consumers);
        let skip = |name, lost, why| ConsumerReport::needs_start_sequence(self.stream, name, lost, why);
        let present = match self.admin.list(usize::MAX).await {
            Ok(present) => present,
            Err(fault) if fault.code == PERMISSION => {
                self.skipped.extend(lost.iter().map(|(name, lost)| skip(name, lost, fault.summary())));
                return Ok(());
            }
            Err(fault) => return Err(fault),
        };
        let (mut rest, mut batch_size) = (&lost[..], BATCH_SIZE);
        while !rest.is_empty() {
            let (batch, later) = rest.split_at(batch_size.min(rest.len()));
            let placements = join_all(batch.iter().map(|(name, lost)| self.position(name, lost, &present))).await;
            // Of several denied requests, only one may learn the reason, while the others time out.
            if batch.len() > 1 && placements.iter().any(|one| one.as_ref().is_err_and(|fault| fault.code == PERMISSION))
            {
                batch_size = 1;
                continue;
            }
            for (&(name, lost), placement) in batch.iter().zip(placements) {
                match placement {
                    Ok(Placement::Positioned) => self.positioned.push(name.clone()),
                    Ok(Placement::AtBeginning(reason)) => self.at_beginning.push((name.clone(), reason)),
                    Ok(Placement::Impossible(reason)) => self.skipped.push(skip(name, lost, reason)),
                    Err(fault) if fault.code.is_outage() => return Err(fault),
                    Err(fault) => self.skipped.push(skip(name, lost, fault.summary())),
                }
            }
            rest = later;
        }
        Ok(())
    }

    /// Creates or moves one consumer, unless it already continues the lost one.
    async fn position(
        &self,
        name: &str,
        lost: &RecordedConsumer,
        present: &ConsumerListing,
    ) -> Result<Placement, Fault> {
        // A service that has recreated its consumer keeps the settings that it has now.
        let existing = present.record.consumers.get(name);
        // The first message that the consumer has not acknowledged, and that the stream can have.
        let start_sequence = present.first_sequence.max(lost.ack_floor + 1);
        match (existing, self.admin.restore_blocker(existing.unwrap_or(lost))) {
            (Some(existing), _) if existing.continues(lost) => {}
            (Some(existing), None) => self.admin.move_to(name, existing, start_sequence).await?,
            (None, None) => self.admin.create_at(name, lost, start_sequence).await?,
            // No operator attends a restart. In an empty stream, a consumer of any deliver policy skips nothing.
            (Some(_), Some(reason)) if self.is_built_in => return Ok(Placement::AtBeginning(reason)),
            (None, Some(reason)) if self.is_built_in && present.is_empty() => {
                self.admin.create(name, lost).await?;
                return Ok(Placement::AtBeginning(reason));
            }
            (_, Some(reason)) => return Ok(Placement::Impossible(reason)),
        }
        Ok(Placement::Positioned)
    }

    /// Lets a cache begin at the first event that a reader needs, if a consumer will receive all that it contains.
    pub(crate) fn adapt(&self, cache: Option<Cache>) -> Option<Cache> {
        cache.map(|cache| if self.at_beginning.is_empty() { cache } else { cache.without_history() })
    }

    /// Names the slowest consumer in a fault that may mean that the built-in store has no space for its events up to
    /// `end`. Only a leader updates the record, so deleting the consumer in NATS would not help.
    pub(crate) fn explain_failed_fill(&self, fault: Fault, slot: &str, end: u64) -> Fault {
        // When its disk is full, nats-server turns JetStream off.
        let may_be_full = fault.code.is_outage() || [STREAM_FULL, RESOURCES].contains(&fault.code);
        let slowest = self.record.consumers.iter().min_by_key(|(_, consumer)| consumer.ack_floor);
        let Some((name, consumer)) = slowest.filter(|(_, consumer)| may_be_full && consumer.ack_floor < end) else {
            return fault;
        };
        let what = format!(
            "cannot fill the built-in store with sequences {} to {end}, which durable consumer {name:?} needs",
            consumer.ack_floor + 1
        );
        let hint = format!(
            "if the store is out of space, give the temporary directory (TMPDIR) more, and raise nats.max_bytes if it \
             is set; or give up the consumer and its position: UPDATE waljet.journal SET durable_consumers = \
             (durable_consumers::jsonb #- ARRAY['consumers', {}])::text WHERE slot = {}",
            quote_literal(name),
            quote_literal(slot)
        );
        Fault::acting(REFILL, fault.action, what).hint(hint).cause(fault)
    }

    /// Returns whether the stream has its old sequences again, up to the position of each consumer.
    pub(crate) fn is_reached_by(&self, stream: &StreamState) -> bool {
        self.record.consumers.values().all(|consumer| consumer.ack_floor <= stream.last)
    }

    /// Returns whether [`position_consumers`](Self::position_consumers) has run.
    pub(crate) fn has_positioned(&self) -> bool {
        !(self.positioned.is_empty() && self.at_beginning.is_empty() && self.skipped.is_empty())
    }

    /// Logs the result, after the stream was refilled. Returns whether any consumer was restored.
    pub(crate) fn finish(self) -> bool {
        let (stream, consumers) = (self.stream, self.positioned.len());
        if consumers > 0 {
            info!(stream, consumers, "durable consumers were restored at their recorded positions");
        }
        if self.record.is_truncated {
            warn!(code = %REFILL, stream, "some durable consumers were not recorded, and are not restored");
        }
        for (consumer, error) in &self.at_beginning {
            let what = "a durable consumer begins at the first event of the built-in store, and may get events again";
            warn!(code = %REFILL, stream, consumer, error, "{what}");
        }
        self.skipped.iter().for_each(warn_not_restored);
        consumers + self.at_beginning.len() > 0
    }

    /// Abandons the restore because the refill stopped at the current end of `stream`. Later sequences may be assigned
    /// to other events, so any consumer positioned beyond the end is moved back.
    pub(crate) async fn abandon(self, stream: &StreamState) -> Result<(), Fault> {
        let last_sequence = stream.last;
        // An earlier, interrupted attempt may have positioned consumers too, so ask NATS instead of `self.positioned`.
        let present = match self.admin.list_all().await {
            Ok(present) => present.consumers,
            Err(fault) if fault.code == PERMISSION => BTreeMap::new(),
            Err(fault) => return Err(fault),
        };
        for (name, lost) in &self.record.consumers {
            if let Some(ahead) = present.get(name).filter(|consumer| consumer.ack_floor > last_sequence) {
                match self.admin.move_to(name, ahead, last_sequence + 1).await {
                    Err(fault) if fault.code.is_outage() => return Err(fault),
                    Err(fault) => log_fault!(warn, fault, "durable consumer {name:?} may skip events"),
                    Ok(()) => {}
                }
            }
            warn_not_restored(&ConsumerReport::without_position(self.stream, name, lost, stream.removes_consumed));
        }
        Ok(())
    }
}

fn warn_not_restored(consumer: &ConsumerReport) {
    warn!(
        code = %REFILL,
        consumer = consumer.name,
        ack_floor = consumer.ack_floor,
        settings = %consumer.settings,
        error = consumer.obstacle,
        hint = consumer.action.as_ref().map(Hint::printed).map(tracing::field::display),
        "a durable consumer is not restored"
    );
}
