//! Gathers the facts from which [`place`] decides where each recorded consumer continues after a loss. It changes
//! nothing, so the dry run and the repair share it.

use std::collections::BTreeMap;

use waljet_fault::Fault;
use waljet_jetstream::error::{PERMISSION, STREAM_MISSING};
use waljet_jetstream::{ConsumerAdmin, ConsumerRecord, ConsumerReport, RecordedConsumer, StreamOfJournal};
use waljet_pipeline::Checkpoint;
use waljet_pipeline::diagnosis::Cause;
use waljet_pipeline::journal::{Head, Journal, JournaledStream, StreamState};
use waljet_pipeline::restore::{ConsumerFacts, Placement, Remains, Sequences, StreamLoss, foreign_subjects, place};

use crate::{RelayOptions, checkpoint};

/// What is going to happen to the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outlook {
    /// Whether the lost events are expected to get their old sequences.
    pub keeps_sequences: bool,
    /// Whether the stream is deleted first.
    pub deletes_stream: bool,
}

impl Outlook {
    /// Returns the outlook for the stream as it is.
    #[must_use]
    pub fn of_stream(keeps_sequences: bool) -> Self {
        Self { keeps_sequences, deletes_stream: false }
    }
}

/// The recorded consumers of a stream that has lost messages.
pub(super) struct Survey<'a> {
    pub(super) config: &'a RelayOptions,
    pub(super) admin: ConsumerAdmin,
    pub(super) stream: StreamOfJournal,
    pub(super) record: ConsumerRecord,
    /// The consumers that NATS has now.
    pub(super) present: BTreeMap<String, RecordedConsumer>,
    /// The stream; empty if it has yet to be created.
    pub(super) state: StreamState,
    pub(super) loss: StreamLoss,
    is_replaced: bool,
    /// Why the relay may not list the consumers.
    denial: Option<String>,
    /// The subjects that other publishers have used since the last intact event, each with its first sequence.
    pub(super) foreign: BTreeMap<String, u64>,
}

impl<'a> Survey<'a> {
    /// Returns `None` if no consumer is recorded, or if the stream has lost nothing.
    pub(super) async fn take(config: &'a RelayOptions, outlook: Outlook) -> Result<Option<Self>, Fault> {
        let record = super::recorded_if_any(config).await?.filter(|record| !record.consumers.is_empty());
        let Some((record, journal)) = record.zip(super::table(config, None)) else { return Ok(None) };
        let Some(head) = journal.head().await? else { return Ok(None) };
        let checkpoint = checkpoint::load(config).await?;
        let known = checkpoint.as_ref().and_then(|checkpoint| checkpoint.stream.as_ref());
        let stream = StreamOfJournal::connect(&config.nats, &config.stream).await?;
        let found = match stream.state().await {
            Err(fault) if fault.code == STREAM_MISSING => None,
            state => (!outlook.deletes_stream).then_some(state?),
        };
        let exists = found.is_some();
        // A new stream gets the settings of the lost one.
        let removes_consumed = waljet_jetstream::removes_consumed(&head.settings);
        let state = found.unwrap_or_else(|| StreamState { first: 1, removes_consumed, ..StreamState::default() });
        let is_replaced = known.map_or(&record.stream_created, |known| &known.created) != &state.created;
        // Reading a work queue would need a consumer, which it does not allow.
        let remains = match state.removes_consumed {
            true => Remains::default(),
            false => Box::pin(Remains::read((&journal, &head), (&stream, &state), is_replaced)).await?,
        };
        if !is_replaced && !checkpoint.as_ref().is_some_and(|stored| has_lost_end(stored, &head, &state, remains)) {
            return Ok(None);
        }
        let last = known.map_or(0, |known| known.last_sequence);
        let is_covered =
            remains.is_exact && (last == 0 || head.end >= last && journal.last_missing(last).await?.is_none());
        let sequences = match (is_covered, outlook.keeps_sequences) {
            _ if state.removes_consumed => Sequences::Consumed,
            (false, _) => Sequences::Unknown,
            (true, true) => Sequences::Old,
            (true, false) => Sequences::New,
        };
        let loss =
            StreamLoss { sequences, floor: if is_covered { head.floor } else { 1 }, intact_to: remains.intact_to };
        let after_intact = state.first.max(loss.intact_to + 1)..=if state.removes_consumed { 0 } else { state.last };
        let foreign = Box::pin(foreign_subjects(&stream, after_intact)).await?;
        let admin = ConsumerAdmin::connect(&config.nats, &config.stream.stream).await?;
        let (present, denial) = match if exists { Some(admin.list(usize::MAX).await) } else { None } {
            None => (BTreeMap::new(), None),
            Some(Err(fault)) if fault.code == PERMISSION => (BTreeMap::new(), Some(fault.summary())),
            Some(listing) => (listing?.record.consumers, None),
        };
        Ok(Some(Self { config, admin, stream, record, present, state, loss, is_replaced, denial, foreign }))
    }

    /// Returns the consumer whose settings count: a service that has recreated its consumer keeps those that it has now.
    pub(super) fn current<'s>(&'s self, name: &str, lost: &'s RecordedConsumer) -> &'s RecordedConsumer {
        self.present.get(name).filter(|existing| !existing.is_muted()).unwrap_or(lost)
    }

    pub(super) fn facts(&self, name: &str, lost: &RecordedConsumer) -> ConsumerFacts {
        let current = self.current(name, lost);
        // A new consumer with a deliver policy such as `new` may have skipped the messages below its ack floor.
        let is_trusted = |existing: &&RecordedConsumer| {
            existing.parked_at().is_none() && (!self.is_replaced || existing.can_be_reset())
        };
        let matches = current.matcher();
        let foreign = self.foreign.iter().filter(|(subject, _)| matches(subject));
        ConsumerFacts {
            acknowledged: lost.ack_floor,
            reached: self.present.get(name).filter(is_trusted).map_or(0, |existing| existing.ack_floor),
            start: current.start_sequence(),
            immovable: self.denial.clone().or_else(|| self.admin.restore_blocker(current)),
            foreign: foreign.map(|(subject, sequence)| (*sequence, subject.clone())).collect(),
        }
    }

    /// Describes a consumer that cannot be positioned.
    pub(super) fn unrestored(&self, name: &str, lost: &RecordedConsumer, obstacle: String) -> ConsumerReport {
        let stream = &self.config.stream.stream;
        match self.loss.sequences {
            Sequences::Consumed => ConsumerReport::needs_its_service(name, lost, obstacle),
            _ if self.loss.keeps(lost.ack_floor) && self.foreign.is_empty() => {
                ConsumerReport::needs_start_sequence(stream, name, lost, obstacle)
            }
            _ => ConsumerReport::without_position(stream, name, lost, obstacle),
        }
    }

    /// Describes what happens to a consumer. `None` if the loss does not concern it.
    pub(super) fn report(&self, name: &str, lost: &RecordedConsumer) -> Option<ConsumerReport> {
        match place(&self.facts(name, lost), &self.loss) {
            Placement::AsItIs if !self.is_replaced && self.present.contains_key(name) => None,
            Placement::Repeats(_, obstacle) => Some(self.unrestored(name, lost, obstacle.to_string())),
            _ => Some(ConsumerReport::restored(name, lost)),
        }
    }
}

/// Returns whether the stream of a checkpoint has lost its newest events. Otherwise, a consumer that is behind its
/// record was moved back on purpose.
fn has_lost_end(checkpoint: &Checkpoint, head: &Head, state: &StreamState, remains: Remains) -> bool {
    let Some(known) = &checkpoint.stream else { return false };
    let is_lost = |sequence: u64| {
        remains.is_exact && sequence > remains.intact_to && sequence >= state.first && !head.is_deleted(sequence)
    };
    checkpoint.has_gap(Cause::StreamWentBack)
        || head.lost_from.is_some()
        || state.last < known.last_sequence
        || known.event.is_some_and(|event| is_lost(event.sequence))
}
