//! Reports what `waljet repair` does to NATS's durable consumers, which are lost when a stream is recreated.
//!
//! The relay keeps a record of their settings and positions, and restores them after a refill (storing the lost events
//! at their old sequences, from the journal: its index of published events). This file predicts the result from that
//! record before the repair, and verifies it against NATS afterwards.

use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, Hint, hint};
use waljet_jetstream::{ConsumerAdmin, ConsumerRecord, ConsumerReport, MAX_RECORDED_CONSUMERS};
use waljet_relay::journal::Restore;
use waljet_relay::{RelayOptions, durables, journal};

use super::{Repair, StepKind};
use crate::problem::explain_read_failure;

const NOT_RECORDED_TEXT: &str =
    "the relay has not recorded any; it needs the NATS permission for CONSUMER.LIST to do so";
const NOT_RESTORED_TEXT: &str = "it is not at its recorded position; restoring it needs the NATS permissions for \
    CONSUMER.DURABLE.CREATE and CONSUMER.RESET";

impl Repair {
    /// Predicts what happens to the consumers of a stream that has lost messages.
    pub(super) async fn plan_durable_consumers(&mut self, relay: &RelayOptions) -> Result<(), Fault> {
        let creates_stream = self.steps.iter().any(|step| step.kind == StepKind::CreateStream);
        let deletes_stream = self.steps.iter().any(|step| step.kind == StepKind::DeleteStream);
        let stream = &relay.stream.stream;
        if !creates_stream && !journal::is_stream_replaced(relay).await? {
            return Ok(());
        }
        // The relay's record of the consumers, or the reason why there is none.
        let record = match durables::recorded(relay).await {
            Ok(record) => record.ok_or_else(|| NOT_RECORDED_TEXT.into()),
            Err(fault) if fault.action == Action::Halt => Err(explain_read_failure(&fault)),
            Err(fault) => return Err(fault),
        };
        let admin = ConsumerAdmin::connect(&relay.nats, stream).await?;
        // Report the consumers that the record lacks. If the old stream still exists, NATS can list them by name.
        let present = if deletes_stream { admin.list_all().await.ok() } else { None };
        match (&present, &record) {
            (Some(present), _) => {
                let is_recorded = |name: &&String| record.as_ref().is_ok_and(|all| all.consumers.contains_key(*name));
                for name in present.consumers.keys().filter(|name| !is_recorded(name)) {
                    self.lose_consumers(&format!("durable consumer {name:?}, which is not recorded").into());
                }
            }
            (None, Err(why)) => self.lose_consumers(&hint!("any durable consumers of the stream ({})", why)),
            (None, Ok(record)) if record.is_truncated => {
                let which = format!(
                    "the durable consumers after the first {MAX_RECORDED_CONSUMERS}, and any that NATS could not describe"
                );
                self.lose_consumers(&which.into());
            }
            (None, Ok(_)) => {}
        }
        let Ok(record) = record else { return Ok(()) };
        // A recorded position is a sequence, so it stays valid only if the events get their old sequences back.
        let keeps_sequences = !self.uses_new_sequences && journal::covers_stream(relay).await?;
        // Whether the stream's retention policy removes messages once they are consumed.
        let removes_consumed =
            !keeps_sequences && matches!(journal::how_to_restore(relay).await?, Restore::Undecidable(_));
        let reports = record.consumers.iter().map(|(name, lost)| match admin.restore_blocker(lost) {
            _ if !keeps_sequences => ConsumerReport::without_position(stream, name, lost, removes_consumed),
            Some(obstacle) => ConsumerReport::needs_start_sequence(stream, name, lost, obstacle),
            None => ConsumerReport::restored(name, lost),
        });
        self.durable_consumers = reports.collect();
        self.consumer_record = Some(record);
        Ok(())
    }

    /// Checks that the consumers of a rebuilt stream are restored as recorded. This also works in a later run of
    /// `waljet repair`, until a relay has overwritten the record.
    pub(super) async fn verify_durable_consumers(&mut self, relay: &RelayOptions) {
        if let Err(fault) = self.compare_with_record(relay).await {
            self.durable_consumers.retain(|consumer| consumer.obstacle.is_some());
            self.unchecked.push(hint!("whether the durable consumers are restored: {}", explain_read_failure(&fault)));
        }
    }

    /// Reports for each recorded consumer whether NATS has it at its recorded position again.
    async fn compare_with_record(&mut self, relay: &RelayOptions) -> Result<(), Fault> {
        let stream = &relay.stream.stream;
        let stored = durables::recorded_if_any(relay).await?;
        // If the record is gone, the journal has started afresh, and the events have new sequences.
        let keeps_sequences = stored.is_some() && !journal::is_record_only(relay).await?;
        // Prefer the record that this run has read before its steps. A later run has only the stored record.
        let was_planned = self.consumer_record.is_some();
        let record = self.consumer_record.take().or(stored).filter(|record| !record.consumers.is_empty());
        let Some(ConsumerRecord { stream_created, mut consumers, .. }) = record else { return Ok(()) };
        let state = waljet_relay::takeover::stream_state(relay).await?;
        // If the stream is still the one in the record, no consumer was lost.
        if !was_planned && state.created == stream_created {
            return Ok(());
        }
        let admin = ConsumerAdmin::connect(&relay.nats, stream).await?;
        let present = admin.list_all().await?.consumers;
        // A running service may have recreated a consumer that NATS cannot move, and read the refilled stream from the
        // start. Such a consumer needs no restoring any more, so only report that it got its events twice.
        consumers.retain(|name, lost| {
            let has_read_again = present.get(name).is_some_and(|existing| {
                existing.continues(lost)
                    && existing.start_sequence() <= lost.ack_floor
                    && admin.restore_blocker(existing).is_some()
            });
            if has_read_again && was_planned {
                let floor = lost.ack_floor;
                self.repeats.push(
                    format!("durable consumer {name:?} has received its events up to sequence {floor} again").into(),
                );
            }
            !has_read_again
        });
        let reports = consumers.iter().map(|(name, lost)| match present.get(name) {
            _ if !keeps_sequences => ConsumerReport::without_position(stream, name, lost, state.removes_consumed),
            Some(existing) if existing.continues(lost) => ConsumerReport::restored(name, lost),
            existing => {
                let obstacle =
                    admin.restore_blocker(existing.unwrap_or(lost)).unwrap_or_else(|| NOT_RESTORED_TEXT.to_owned());
                ConsumerReport::needs_start_sequence(stream, name, lost, obstacle)
            }
        });
        // A later run reports only the consumers that still need an operator.
        self.durable_consumers = reports.filter(|consumer| was_planned || consumer.obstacle.is_some()).collect();
        Ok(())
    }

    /// Adds consumers that cannot be restored to the losses.
    fn lose_consumers(&mut self, which: &Hint) {
        self.loses_consumers = true;
        self.losses.all.push(hint!(
            "{}: a recreated consumer starts where its deliver policy says; to set its position: {}",
            which,
            command("seek --time TIME --consumer NAME --yes")
        ));
    }
}
