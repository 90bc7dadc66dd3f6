//! Puts the recorded durable consumers where [`place`] wants them, so that none receives an event that it has already
//! acknowledged when the lost events are stored again.
//!
//! `position` comes before the first event is stored. It [parks](PARKED) the consumers whose sequence is not known yet,
//! or that would receive a refill's placeholders. Afterwards, `release` or `move_to_new_sequences` lets them continue,
//! and `abandon` does so if the repair has failed.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::{join_all, try_join_all};
use tracing::{info, warn};
use waljet_fault::{Fault, Hint};
use waljet_jetstream::error::{PERMISSION, RESOURCES, STREAM_FULL};
use waljet_jetstream::{ConsumerReport, PARKED, RecordedConsumer};
use waljet_job::now;
use waljet_pipeline::diagnosis::would_repeat;
use waljet_pipeline::error::REFILL;
use waljet_pipeline::journal::{Originals, StreamState};
use waljet_pipeline::restore::{
    Obstacle, Placement, Refill, RefillProgress, Republication, Sequences, foreign_subjects, place,
};
use waljet_pipeline::{Sink, log_fault};
use waljet_postgres::sql::quote_literal;

use super::survey::{Outlook, Survey};
use crate::RelayOptions;

/// How many consumers are restored at once. In a cluster, each has to wait for the election of its leader.
const BATCH_SIZE: usize = 32;

/// The consumers of a stream that is being repaired.
pub(crate) struct ConsumerRestore<'a> {
    survey: Survey<'a>,
    /// The consumers that this repair has moved.
    moved: BTreeSet<String>,
    /// The names of the muted consumers of the built-in store, by their ack floors.
    muted: BTreeMap<u64, Vec<String>>,
    /// Why a consumer is not restored, where that has turned out only during the repair.
    failures: BTreeMap<String, String>,
}

/// What [`ConsumerRestore::position`] has done with a consumer.
enum Step {
    Nothing,
    Moved,
    Muted,
}

impl<'a> ConsumerRestore<'a> {
    /// Returns `None` if there is no consumer to restore.
    pub(crate) async fn prepare(config: &'a RelayOptions, keeps_sequences: bool) -> Result<Option<Self>, Fault> {
        let survey = Box::pin(Survey::take(config, Outlook::of_stream(keeps_sequences))).await?;
        let (moved, muted, failures) = Default::default();
        Ok(survey.map(|survey| Self { survey, moved, muted, failures }))
    }

    pub(crate) fn sequences(&self) -> Sequences {
        self.survey.loss.sequences
    }

    /// Plans for the old sequences although the journal lacks pages. Their events may have expired.
    pub(crate) fn expect_old_sequences(&mut self) {
        self.survey.loss.sequences = Sequences::Old;
    }

    /// Returns whether a consumer will be muted, during which its service must not declare it.
    pub(crate) fn mutes_any(&self) -> bool {
        self.survey.record.consumers.iter().any(|(name, lost)| self.needs_muting(name, lost))
    }

    /// Only the built-in store is filled in stages: no other publisher interferes there, and no operator attends.
    fn needs_muting(&self, name: &str, lost: &RecordedConsumer) -> bool {
        let Survey { config, loss, .. } = &self.survey;
        config.has_own_broker
            && loss.sequences == Sequences::Old
            && matches!(place(&self.survey.facts(name, lost), loss), Placement::Repeats(_, Obstacle::Immovable(_)))
    }

    /// Creates the missing consumers, and moves, parks or mutes them. Idempotent.
    ///
    /// # Errors
    ///
    /// NATS is unavailable. A consumer that a shared server rejects is only reported, since the events matter more.
    pub(crate) async fn position(&mut self) -> Result<(), Fault> {
        let lost = Vec::from_iter(&self.survey.record.consumers);
        let (mut rest, mut batch_size) = (&lost[..], BATCH_SIZE);
        while !rest.is_empty() {
            let (batch, later) = rest.split_at(batch_size.min(rest.len()));
            let steps = join_all(batch.iter().map(|(name, lost)| self.position_one(name, lost))).await;
            // Of several denied requests, only one may learn the reason, while the others time out.
            if batch.len() > 1 && steps.iter().any(|one| one.as_ref().is_err_and(|fault| fault.code == PERMISSION)) {
                batch_size = 1;
                continue;
            }
            for (&(name, lost), step) in batch.iter().zip(steps) {
                match step {
                    Ok(Step::Nothing) => {}
                    Ok(Step::Moved) => drop(self.moved.insert(name.clone())),
                    Ok(Step::Muted) => self.muted.entry(lost.ack_floor).or_default().push(name.clone()),
                    Err(fault) if fault.code.is_outage() => return Err(fault),
                    Err(fault) if self.needs_muting(name, lost) => return Err(self.cannot_position(name, fault)),
                    Err(fault) => drop(self.failures.insert(name.clone(), fault.summary())),
                }
            }
            rest = later;
        }
        Ok(())
    }

    /// Returns why no event may be published again without an operator: NATS has refused to position a consumer, which
    /// no plan can foresee.
    pub(crate) fn refusal(&self) -> Option<Fault> {
        let Survey { record, loss, .. } = &self.survey;
        let needs_position =
            |name: &str| place(&self.survey.facts(name, &record.consumers[name]), loss) != Placement::AsItIs;
        let (name, why) = self.failures.iter().find(|(name, _)| needs_position(name))?;
        Some(would_repeat(name, 0).cause(why.clone()))
    }

    async fn position_one(&self, name: &str, lost: &RecordedConsumer) -> Result<Step, Fault> {
        let Survey { admin, present, state, loss, .. } = &self.survey;
        let (existing, current, facts) =
            (present.get(name), self.survey.current(name, lost), self.survey.facts(name, lost));
        let move_after = async |ack_floor: u64| {
            let next = state.first.max(ack_floor + 1);
            match existing {
                Some(existing) => admin.move_to(name, existing, next).await?,
                None => admin.create_at(name, lost, next).await?,
            }
            Ok(Step::Moved)
        };
        // The refill of a shared stream stores a placeholder for each message of another publisher.
        let hides_placeholders =
            state.sharing.stores_foreign_messages && loss.sequences == Sequences::Old && facts.immovable.is_none();
        match place(&facts, loss) {
            Placement::AsItIs => {
                if hides_placeholders && move_after(PARKED + facts.reached).await.is_ok() {
                    return Ok(Step::Moved);
                }
                if existing.is_none() {
                    let is_renumbered = loss.sequences == Sequences::Consumed;
                    admin
                        .create(name, &if is_renumbered { lost.without_start_sequence() } else { lost.clone() })
                        .await?;
                }
                Ok(Step::Nothing)
            }
            Placement::AtOldSequence if hides_placeholders => move_after(PARKED + lost.ack_floor).await,
            Placement::AtOldSequence => move_after(lost.ack_floor).await,
            Placement::AtNewSequence => move_after(PARKED + loss.intact_to).await,
            Placement::Repeats(..) if !self.needs_muting(name, lost) => Ok(Step::Nothing),
            // An earlier pass over this store has positioned it.
            Placement::Repeats(..) if state.last >= lost.ack_floor && existing.is_some_and(|it| !it.is_muted()) => {
                Ok(Step::Nothing)
            }
            Placement::Repeats(_, obstacle) if state.last > lost.ack_floor.max(loss.floor - 1) => {
                Err(Fault::new(REFILL, format!("the store already has later events, and {obstacle}")))
            }
            Placement::Repeats(..) => admin.mute(name, current).await.map(|()| Step::Muted),
        }
    }

    /// Fills the built-in store up to the ack floor of each muted consumer in turn, and lets it continue there.
    pub(crate) async fn fill_for_muted<K: Sink, O: Originals>(
        &self,
        refill: &mut Refill<'_, K, O>,
        on_progress: &mut (dyn FnMut(RefillProgress) + Send),
    ) -> Result<(), Fault> {
        let Survey { admin, record, .. } = &self.survey;
        for (ack_floor, names) in &self.muted {
            // If the refill is blocked, so is the one that follows, which reports why.
            let _ = Box::pin(refill.fill_spare((*ack_floor, now()), on_progress)).await?;
            let last = refill.stream.state().await?.last;
            let unmute = async |name: &String| {
                let consumer = self.survey.current(name, &record.consumers[name]);
                admin.unmute(name, consumer, last).await.map_err(|fault| self.cannot_position(name, fault))
            };
            for batch in names.chunks(BATCH_SIZE) {
                try_join_all(batch.iter().map(&unmute)).await?;
            }
        }
        Ok(())
    }

    /// Lets the parked consumers continue after a refill.
    pub(crate) async fn release(&self) -> Result<(), Fault> {
        self.move_present(|_, consumer| consumer.parked_at()).await
    }

    /// Moves each parked consumer to its first unacknowledged event, or to an earlier message of another publisher.
    pub(crate) async fn move_to_new_sequences(&mut self, done: &Republication) -> Result<(), Fault> {
        let Survey { stream, record, loss, state, .. } = &self.survey;
        let new_floor = |lost: &RecordedConsumer| done.new_ack_floor(lost.ack_floor).unwrap_or(loss.intact_to);
        let last = record.consumers.values().map(new_floor).max().unwrap_or(0);
        let foreign = Box::pin(foreign_subjects(stream, state.first.max(loss.intact_to + 1)..=last)).await?;
        let mut floors = BTreeMap::new();
        for (name, lost) in record.consumers.iter().filter(|(name, _)| self.moved.contains(*name)) {
            let (matches, floor) = (self.survey.current(name, lost).matcher(), new_floor(lost));
            let skipped =
                Vec::from_iter(foreign.iter().filter(|(subject, first)| **first <= floor && matches(subject)));
            let first_skipped = skipped.iter().map(|(_, first)| **first).min();
            floors.insert(name.clone(), first_skipped.map_or(floor, |first| first - 1));
            if first_skipped.is_some() {
                let subjects = skipped.into_iter().map(|(subject, _)| subject.clone()).collect();
                self.failures.insert(name.clone(), Obstacle::ForeignMessages(subjects).to_string());
            }
        }
        self.move_present(|name, consumer| consumer.parked_at().map(|at| floors.get(name).copied().unwrap_or(at))).await
    }

    /// Moves back the consumers that are ahead of the last intact event, since other messages may get the sequences
    /// after it.
    pub(crate) async fn abandon(&self) -> Result<(), Fault> {
        let Some(now) = Box::pin(Survey::take(self.survey.config, Outlook::of_stream(false))).await? else {
            return self.release().await;
        };
        let (intact_to, last) = (now.loss.intact_to, now.state.last);
        self.move_present(|name, consumer| {
            // An earlier, interrupted attempt may have moved consumers too.
            let is_ahead = consumer.ack_floor > last || self.moved.contains(name) && consumer.ack_floor > intact_to;
            is_ahead.then(|| consumer.parked_at().unwrap_or(consumer.ack_floor).min(intact_to))
        })
        .await
    }

    /// Moves back the consumers that [`position`](Self::position) has left alone, if they are beyond the stream's end.
    pub(crate) async fn rewind_others(&self) -> Result<(), Fault> {
        let Survey { state, loss, .. } = &self.survey;
        let is_ahead = |name: &str, it: &RecordedConsumer| it.ack_floor > state.last && !self.moved.contains(name);
        self.move_present(|name, consumer| is_ahead(name, consumer).then_some(loss.intact_to)).await
    }

    /// Gives each consumer in NATS the ack floor that `ack_floor` returns for it, if any.
    async fn move_present(
        &self,
        ack_floor: impl Fn(&str, &RecordedConsumer) -> Option<u64> + Send + Sync,
    ) -> Result<(), Fault> {
        let admin = &self.survey.admin;
        // A consumer that NATS cannot describe may be parked, so the repair has to wait for it.
        let present = match admin.list_all().await {
            Err(fault) if fault.code == PERMISSION && self.moved.is_empty() => return Ok(()),
            Err(fault) if self.moved.is_empty() && fault.code.is_outage() => {
                admin.list(usize::MAX).await?.record.consumers
            }
            listing => listing?.consumers,
        };
        let moves: Vec<_> = present.iter().filter_map(|(name, it)| Some((name, it, ack_floor(name, it)?))).collect();
        for batch in moves.chunks(BATCH_SIZE) {
            let moved = join_all(batch.iter().map(|(name, it, floor)| admin.move_to(name, it, floor + 1))).await;
            for ((name, consumer, _), moved) in batch.iter().zip(moved) {
                match moved {
                    Err(fault) if fault.code.is_outage() => return Err(fault),
                    Err(fault) if consumer.parked_at().is_some() => {
                        let what = format!("durable consumer {name:?} still waits for the repair to set its position");
                        return Err(Fault::new(REFILL, what).cause(fault));
                    }
                    Err(fault) => log_fault!(warn, fault, "durable consumer {name:?} may skip events"),
                    Ok(()) => {}
                }
            }
        }
        Ok(())
    }

    /// Returns the fault that keeps the built-in store from being used, since a consumer would get its history again.
    fn cannot_position(&self, name: &str, cause: Fault) -> Fault {
        if cause.code.is_outage() {
            return cause;
        }
        let what = format!("durable consumer {name:?} would receive acknowledged events again from the built-in store");
        Fault::new(REFILL, what).hint(self.how_to_give_up(name)).cause(cause)
    }

    /// Only a leader updates the record, so deleting the consumer in NATS would not help.
    fn how_to_give_up(&self, name: &str) -> String {
        format!(
            "give up the consumer and its position: UPDATE waljet.journal SET durable_consumers = \
             (durable_consumers::jsonb #- ARRAY['consumers', {}])::text WHERE slot = {}",
            quote_literal(name),
            quote_literal(&self.survey.config.source.slot)
        )
    }

    /// Names the slowest consumer in a fault that may mean that the built-in store has no space for its events up to
    /// `end`.
    pub(crate) fn explain_failed_fill(&self, fault: Fault, end: u64) -> Fault {
        // When its disk is full, nats-server turns JetStream off.
        let may_be_full = fault.code.is_outage() || [STREAM_FULL, RESOURCES].contains(&fault.code);
        let slowest = self.survey.record.consumers.iter().min_by_key(|(_, consumer)| consumer.ack_floor);
        let Some((name, consumer)) = slowest.filter(|(_, consumer)| may_be_full && consumer.ack_floor < end) else {
            return fault;
        };
        let what = format!(
            "cannot fill the built-in store with sequences {} to {end}, which durable consumer {name:?} needs",
            consumer.ack_floor + 1
        );
        let hint = format!(
            "if the store is out of space, give the temporary directory (TMPDIR) more, and raise nats.max_bytes if it \
             is set; or {}",
            self.how_to_give_up(name)
        );
        Fault::acting(REFILL, fault.action, what).hint(hint).cause(fault)
    }

    /// Returns whether the stream has its old sequences again, up to the position of each consumer.
    pub(crate) fn is_reached_by(&self, stream: &StreamState) -> bool {
        self.survey.record.consumers.values().all(|consumer| consumer.ack_floor <= stream.last)
    }

    /// Logs and returns what has become of the consumers, once the events are stored.
    pub(crate) fn finish(self) -> Vec<ConsumerReport> {
        let Self { survey, failures, .. } = &self;
        let reports = survey.record.consumers.iter().filter_map(|(name, lost)| match failures.get(name) {
            Some(why) => Some(survey.unrestored(name, lost, why.clone())),
            None if self.needs_muting(name, lost) => Some(ConsumerReport::restored(name, lost)),
            None => survey.report(name, lost),
        });
        let reports = Vec::from_iter(reports);
        let stream = &survey.config.stream.stream;
        let consumers = reports.iter().filter(|report| report.obstacle.is_none()).count();
        if consumers > 0 {
            info!(stream, consumers, "durable consumers were restored at their recorded positions");
        }
        if survey.record.is_truncated {
            warn!(code = %REFILL, stream, "some durable consumers were not recorded, and are not restored");
        }
        reports.iter().filter(|report| report.obstacle.is_some()).for_each(warn_not_restored);
        reports
    }

    /// Like [`finish`](Self::finish), if only a catch-up from the tables can bring the events back.
    pub(crate) fn finish_without_sequences(mut self) -> Vec<ConsumerReport> {
        if self.sequences() != Sequences::Consumed {
            self.survey.loss.sequences = Sequences::Unknown;
        }
        self.finish()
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
