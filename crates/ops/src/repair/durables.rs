//! Reports what `waljet repair` does to the subscribers of a stream that has lost messages: to NATS's durable
//! consumers, and to the messages that no repair can bring back.
//!
//! The relay keeps a record of the consumers' settings and positions. This file predicts the result from that record
//! before the repair, and reports the actual one afterwards.

use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, Hint, counted, hint};
use waljet_jetstream::{ConsumerAdmin, ConsumerReport, MAX_RECORDED_CONSUMERS};
use waljet_relay::durables::Outlook;
use waljet_relay::process_state::Restored;
use waljet_relay::{RelayOptions, durables, journal, takeover};

use super::{Losses, Repair, StepKind};
use crate::problem::explain_read_failure;

const NOT_RECORDED_TEXT: &str =
    "the relay has not recorded any; it needs the NATS permission for CONSUMER.LIST to do so";
const NOT_RESTORED_TEXT: &str = "it is not at its recorded position; restoring it needs the NATS permissions for \
    CONSUMER.DURABLE.CREATE and CONSUMER.RESET";

impl Losses {
    /// Adds what the steps have found out only while they ran.
    pub fn add_restored(&mut self, restored: Restored) {
        let Restored { without_row, not_stored, evicted, out_of_order, dropped_tables, consumers } = restored;
        // The plan has usually counted these already.
        if without_row > 0 && !self.loses_events {
            self.push_certain(hint!("{} without a row in the outbox", counted(without_row, "event")));
        }
        self.add_dropped(&dropped_tables);
        let replay = || command("replay --since TIME --yes");
        if not_stored > 0 {
            let events = counted(not_stored, "event");
            self.push_certain(hint!("{events} that the stream still lacks; to publish copies: {}", replay()));
        }
        if evicted > 0 {
            let events = counted(evicted, "restored event");
            self.push_certain(hint!("{events} that the stream's limits removed; raise them, then: {}", replay()));
        }
        if out_of_order > 0 {
            self.push_certain(hint!(
                "the order of {} that arrived ahead of the restored ones, and could not be moved behind them",
                counted(out_of_order, "event")
            ));
        }
        self.consumers = consumers;
    }
}

impl Repair {
    /// Counts the lost messages after the sequence `intact_to` that the relay's journal does not have.
    pub(super) async fn count_foreign_messages(&mut self, relay: &RelayOptions, intact_to: u64) -> Result<(), Fault> {
        let (record, floor) = (durables::recorded_if_any(relay).await?, journal::floor(relay).await?);
        if let Some(record) = record.filter(|record| record.before_journal > 0 && intact_to + 1 < floor) {
            let loss = hint!(
                "up to {} from before the journal, such as those of a relay that you used before this one",
                counted(record.before_journal.min(floor - 1 - intact_to), "message")
            );
            // A consumer that had not passed them will never get them.
            self.losses.loses_events |= record.consumers.values().any(|consumer| consumer.ack_floor + 1 < floor);
            self.losses.all.push(loss);
        }
        match journal::foreign_messages(relay, intact_to).await? {
            0 if relay.lane.shared || self.uses_new_sequences => self.losses.all.push(
                "any lost messages of other publishers, including those of a relay that you used before this one"
                    .into(),
            ),
            0 => {}
            count => self.losses.all.push(hint!("at least {} of other publishers", counted(count, "message"))),
        }
        Ok(())
    }

    /// Predicts what happens to the consumers of a stream that has lost messages.
    pub(super) async fn plan_durable_consumers(&mut self, relay: &RelayOptions) -> Result<(), Fault> {
        let creates_stream = self.steps.iter().any(|step| step.kind == StepKind::CreateStream);
        let deletes_stream = self.steps.iter().any(|step| step.kind == StepKind::DeleteStream);
        let stream = &relay.stream.stream;
        let outlook = Outlook { keeps_sequences: !self.uses_new_sequences, deletes_stream };
        self.durable_consumers = durables::forecast(relay, outlook).await?;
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
        // A hole freezes the record. Its age does not matter if it is empty, and NATS has listed any newer consumer.
        if record.is_ok_and(|record| present.is_none() || !record.consumers.is_empty())
            && let Some(seconds) = durables::uncertainty(relay).await?
        {
            self.loses_consumers = true;
            self.losses.all.push(hint!(
                "the record of the durable consumers is uncertain, because it is {seconds} s older than the relay's last \
                 checkpoint: a consumer may repeat the events of that time, and a newer one is missing; to set a \
                 position: {}",
                command("seek --time TIME --consumer NAME --yes")
            ));
        }
        Ok(())
    }

    /// Replaces the prediction by what the steps have done. A later run of `waljet repair` still names the consumers
    /// that are missing, until a relay has overwritten the record.
    pub(super) async fn verify_durable_consumers(&mut self, relay: &RelayOptions) {
        if let Some(reports) = self.losses.consumers.take() {
            self.durable_consumers = reports;
        } else if self.durable_consumers.is_empty()
            && let Err(fault) = self.compare_with_record(relay).await
        {
            self.unchecked.push(hint!("whether the durable consumers are restored: {}", explain_read_failure(&fault)));
        }
    }

    /// Reports the recorded consumers that the stream which has replaced theirs still lacks.
    async fn compare_with_record(&mut self, relay: &RelayOptions) -> Result<(), Fault> {
        let stream = &relay.stream.stream;
        let record = durables::recorded_if_any(relay).await?.filter(|record| !record.consumers.is_empty());
        let Some(record) = record else { return Ok(()) };
        // A recorded position means nothing once the events have new sequences.
        if journal::is_record_only(relay).await?
            || takeover::stream_state(relay).await?.created == record.stream_created
        {
            return Ok(());
        }
        let admin = ConsumerAdmin::connect(&relay.nats, stream).await?;
        let present = admin.list_all().await?.consumers;
        for (name, lost) in record.consumers.iter().filter(|(name, _)| !present.contains_key(*name)) {
            let obstacle = admin.restore_blocker(lost).unwrap_or_else(|| NOT_RESTORED_TEXT.to_owned());
            self.durable_consumers.push(ConsumerReport::needs_start_sequence(stream, name, lost, obstacle));
        }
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
