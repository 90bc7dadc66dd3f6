//! The first half of a recovery, which publishes missing events from the outbox tables. In order, it:
//!
//! 1. reads the slot, the checkpoint (the relay's saved position) and the stream, and makes a plan;
//! 2. finds the rows that need no publishing: those in the `known` snapshot, and the `settled` ids, which mostly come
//!    from the *journal* (the index of published events);
//! 3. checks that the ids are unique and that the order is certain;
//! 4. stores a *gap* (a note that events may be missing) in the checkpoint, so that a crash repeats the recovery, and
//!    takes the snapshot of the tables.
//!
//! `known` is an earlier PostgreSQL snapshot whose rows all count as published. A *move* means that the database was
//! restored into another cluster, together with its checkpoint. The second half is [`Recovery::run`].

use tracing::{info, warn};
use waljet_event::{Lsn, Timestamp};
use waljet_fault::{Fault, Remedy};

use super::loss::StreamLoss;
use super::settled::{ClassifiedRows, JournalEvidence};
use super::{
    Compare, KeptSlot, Missing, PassStore, Policy, Recovery, RecoveryBackend, RecoveryOptions, ServerState,
    retained_range, rows,
};
use crate::diagnosis::catch_up::{DatabaseHistory, RecoveryPlan, StoredCheckpoint, plan};
use crate::diagnosis::{BrokerComparison, Cause, StoredGap, gap};
use crate::error::CATCH_UP;
use crate::journal::Recorder;
use crate::poll::POLLED;
use crate::{
    BrokerView, Checkpoint, Checkpoints, Confirmed, DeadLetters, IdSet, KnownRows, Replace, StoredEvent, StreamMark,
    Visible,
};

/// The state of PostgreSQL and NATS at the start of a recovery.
struct InitialState {
    options: RecoveryOptions,
    /// The server and its slot.
    server_state: ServerState,
    /// The checkpoint as it is in its store.
    stored: Option<Checkpoint>,
    /// The part of the stored checkpoint that is valid on this server.
    start: Option<Checkpoint>,
    /// The last known state of the stream, according to the checkpoint and the dead-letter store.
    last_known_stream: Option<StreamMark>,
    /// How NATS differs from its last known state. `None` if NATS does not respond; without a journal, a lost slot is
    /// then recreated anyway.
    comparison: Option<BrokerComparison>,
}

/// The parameters of a [plan](RecoveryPlan::Tables) that publishes from the tables.
struct TableCatchUp {
    /// The part of the stored checkpoint that is still valid.
    still_valid: Option<Box<Checkpoint>>,
    /// The existing slot, if the relay continues with it.
    kept: Option<KeptSlot>,
    history: DatabaseHistory,
}

impl Recovery {
    /// Determines what is missing, stores that a recovery has begun, and takes a snapshot of the tables. `None` if the
    /// relay can continue without a recovery.
    ///
    /// # Errors
    ///
    /// Any fault of the backend, or a gap that the tables cannot close.
    pub async fn prepare<S: RecoveryBackend>(backend: &mut S, options: RecoveryOptions) -> Result<Option<Self>, Fault> {
        let initial = InitialState::read(backend, options).await?;
        let (catch_up, may_be_nothing) = match initial.plan(backend)? {
            RecoveryPlan::Nothing => return Ok(None),
            RecoveryPlan::Slot(checkpoint) => {
                rows::check_ids_in_slot(backend, &initial.server_state.server, checkpoint.visible.as_ref()).await?;
                let checkpoint = Checkpoint { at: backend.now(), ..*checkpoint };
                backend.store().save(&checkpoint, Replace::Anything).await?;
                info!(from = %checkpoint.confirmed.lsn, "the slot contains all missing events: continuing at its position");
                return Ok(None);
            }
            RecoveryPlan::Tables { still_valid, kept, may_be_nothing, history } => {
                (TableCatchUp { still_valid, kept, history }, may_be_nothing)
            }
        };
        if let Some((before, now)) = initial.only_change_of_publication(&catch_up) {
            backend.leave_out_unchanged_tables(before, now);
        }
        let recorder = backend.recorder().await?;
        let evidence = Box::pin(initial.journal_evidence(recorder.as_ref(), backend.now())).await?;
        let known = initial.snapshot_of_published_rows(backend, &catch_up, evidence.as_ref()).await?;
        rows::check_unique_ids(backend, known.as_ref()).await?;
        let may_be_nothing = may_be_nothing && !backend.may_have_withheld_rows();
        if may_be_nothing && initial.close_if_complete(backend, &catch_up, known.as_ref()).await? {
            return Ok(None);
        }
        // The slot would have to be replaced, which this policy does not permit.
        if options.policy == Policy::Publication && !initial.continues(&catch_up) {
            return Err(gap::publication_changed(initial.stored.map_or(Lsn::ZERO, |stored| stored.confirmed.lsn)));
        }
        initial.reused_ids(&catch_up).check(backend, known.as_ref()).await?;
        let has_evidence = evidence.is_some();
        let settled = match evidence {
            Some(evidence) => Box::pin(initial.settled_by_journal(backend, evidence, known.as_ref())).await?,
            None => Box::pin(initial.settled_without_journal(backend, &catch_up, known.as_ref())).await?,
        };
        if !options.is_attended {
            initial.check_order(backend, known.as_ref(), &settled).await?;
        }
        let mut without_row = 0;
        if !has_evidence {
            without_row = initial.report_loss(backend, &catch_up, known.as_ref()).await?;
            if let Some(recorder) = &recorder {
                recorder.remove_boundary().await?;
            }
        }
        let recovery = Box::pin(initial.begin(backend, &catch_up, known.as_ref(), settled)).await?;
        Ok(Some(Self { without_row, ..recovery }))
    }
}

impl InitialState {
    async fn read(backend: &mut impl RecoveryBackend, options: RecoveryOptions) -> Result<Self, Fault> {
        // The slot comes first: a running relay stores a position before it moves the slot.
        let mut server_state = backend.read_server().await?;
        let stored = backend.store().load().await?;
        let start = stored.clone().map(|stored| options.start(stored, &server_state.server));
        // On a promoted standby, the slot may be ahead of the checkpoint. The events in between are only in the old
        // primary's built-in NATS, which is gone. So such a slot is not usable.
        if let (Some(slot), Some(start), true) = (&mut server_state.slot, &start, options.has_own_broker) {
            slot.usable &= slot.confirmed.bytes_since(start.confirmed.lsn) <= backend.store().own_wal();
        }
        let broker = backend.broker();
        let published = broker.dead_letters().published().await;
        let checkpoint_stream = stored.as_ref().and_then(|stored| stored.stream.as_ref());
        let last_known_stream = StreamMark::latest(checkpoint_stream, published.as_ref().ok().and_then(Option::as_ref));
        let comparison = match BrokerComparison::of(&broker, last_known_stream.as_ref()).await {
            Ok(comparison) => published.map(|_| Some(comparison))?,
            Err(fault) => {
                warn!(code = %fault.code, error = fault.summary(), "the stream could not be read");
                None
            }
        };
        Ok(Self { options, server_state, stored, start, last_known_stream, comparison })
    }

    /// Returns the comparison with NATS if it shows a loss. Lost dead letters count like lost messages.
    fn loss(&self) -> Option<&BrokerComparison> {
        self.comparison.as_ref().filter(|comparison| comparison.loss.is_some())
    }

    fn has_lost_letters(&self) -> bool {
        self.loss().is_some_and(|lost| lost.letters_lost)
    }

    /// Returns whether NATS has lost something, now or according to an earlier run.
    fn went_back(&self) -> bool {
        self.loss().is_some() || self.stored.as_ref().is_some_and(|stored| stored.has_gap(Cause::StreamWentBack))
    }

    /// Returns whether the database was moved to another cluster, together with its checkpoint.
    fn has_moved(&self) -> bool {
        self.stored.as_ref().is_some_and(|stored| self.options.is_move(stored, self.server_state.server.history))
    }

    /// Returns whether the relay has lost no position: it keeps its slot, or it polls, and only its tables have changed.
    fn continues(&self, catch_up: &TableCatchUp) -> bool {
        let server = &self.server_state.server;
        let has_only_other_tables = |stored: &Checkpoint| {
            let cause = stored.gap.as_ref().map(StoredGap::cause);
            [&stored.publication, &server.publication].iter().all(|source| source.as_deref() == Some(POLLED))
                && stored.confirmed.history == server.history
                && catch_up.history != DatabaseHistory::Lost
                && matches!(cause, Some(Cause::PublicationChanged | Cause::UnfinishedCatchUp { keeps_slot: true, .. }))
        };
        catch_up.kept.is_some() || self.stored.as_ref().is_some_and(has_only_other_tables)
    }

    /// Returns the stored and the present fingerprint if nothing else has happened. The slot then has all events of the
    /// tables for which the publication is the same. A polling relay can leave the new rows of all tables to its rounds.
    fn only_change_of_publication(&self, catch_up: &TableCatchUp) -> Option<(&str, &str)> {
        let stored = self.stored.as_ref()?;
        let has_slot_all = (stored.gap.is_none() || stored.has_gap(Cause::PublicationChanged))
            && catch_up.history == DatabaseHistory::Whole;
        let is_intact = self.continues(catch_up) && (catch_up.kept.is_none() || has_slot_all) && !self.went_back();
        let fingerprints = stored.publication.as_deref().zip(self.server_state.server.publication.as_deref());
        fingerprints.filter(|_| is_intact && !self.has_moved() && self.options.compare == Compare::Unconfirmed)
    }

    fn plan(&self, backend: &impl RecoveryBackend) -> Result<RecoveryPlan, Fault> {
        let server = &self.server_state.server;
        let stored_checkpoint = self.start.as_ref().map(|checkpoint| StoredCheckpoint {
            checkpoint,
            own_wal: backend.store().own_wal(),
            in_database: backend.store().in_database(),
            same_tables: backend.same_tables(checkpoint.publication.as_deref(), server.publication.as_deref()),
        });
        let mut stream = self.comparison.as_ref().map(|comparison| comparison.now.clone());
        // An event from before the database was moved does not mean that the stream belongs to another database.
        if let Some(StreamMark { created, event, .. }) = &mut stream {
            event.take_if(|last| {
                last.position.history.system_id != server.history.system_id && self.is_own_event(created, *last)
            });
        }
        plan(&self.server_state, stream.as_ref(), self.loss().is_some(), stored_checkpoint, self.options.policy)
    }

    /// Returns whether this installation has published `event` to the stream that was `created` at this time.
    fn is_own_event(&self, created: &str, event: StoredEvent) -> bool {
        match (&self.last_known_stream, &self.stored) {
            _ if self.options.has_own_broker => true,
            // Either the database has moved and this is still its stream, or the known state covers the event.
            (Some(last_known_stream), _) => {
                self.has_moved() && last_known_stream.created == created || last_known_stream.includes(created, event)
            }
            // The first checkpoint of an installation does not know the stream yet.
            (None, Some(first)) => {
                self.has_moved() && first.confirmed.history.system_id == event.position.history.system_id
            }
            (None, None) => false,
        }
    }

    /// Returns the journal if it can serve as evidence that its events were published: the stream has them, or had them
    /// until they were removed. A backfill uses only the stream.
    async fn journal_evidence<'a>(
        &self,
        recorder: Option<&'a Recorder>,
        now: Timestamp,
    ) -> Result<Option<JournalEvidence<'a>>, Fault> {
        // A refill (restoring lost messages from the journal) ran first. If NATS still shows a loss, then either the
        // refill failed, and the journal lists events that the stream lacks; or only dead letters are still lost.
        let may_use_journal = !matches!(self.options.compare, Compare::All | Compare::Chosen)
            && (!self.went_back() || self.has_lost_letters());
        let Some(recorder) = recorder.filter(|_| may_use_journal) else { return Ok(None) };
        let confirmed = self.stored.as_ref().map_or(Lsn::ZERO, |stored| stored.confirmed.lsn);
        match recorder.continued((self.last_known_stream.as_ref(), confirmed), now).await? {
            Some((journal, head)) => JournalEvidence::read(journal, head).await.map(Some),
            None => Ok(None),
        }
    }

    /// Returns a snapshot whose rows all count as published, or `None` if no snapshot can be trusted.
    async fn snapshot_of_published_rows(
        &self,
        backend: &impl RecoveryBackend,
        catch_up: &TableCatchUp,
        evidence: Option<&JournalEvidence<'_>>,
    ) -> Result<Option<Visible>, Fault> {
        let Some(still_valid) = catch_up.still_valid.as_deref().filter(|_| self.server_state.rows_have_xid) else {
            return Ok(None);
        };
        if evidence.is_some() {
            rows::of_this_cluster(backend, still_valid, catch_up.kept.as_ref()).await
        } else if self.went_back() && catch_up.history != DatabaseHistory::Lost {
            retained_range::rows_that_count_as_published(backend, self.visible(), self.has_lost_letters()).await
        } else {
            // A checkpoint outside the database survives a restore, so its snapshot may describe lost transactions.
            let may_be_of_another_history =
                catch_up.history == DatabaseHistory::Unknown && !backend.store().in_database();
            rows::certainly_stored(backend, still_valid, may_be_of_another_history).await
        }
    }

    /// Returns the checkpoint's snapshot, if it is valid on this server.
    fn visible(&self) -> Option<&Visible> {
        self.start.as_ref()?.visible.as_ref()
    }

    /// Closes the gap of a changed publication if no row is missing, and returns whether that is so.
    async fn close_if_complete(
        &self,
        backend: &impl RecoveryBackend,
        catch_up: &TableCatchUp,
        known: Option<&Visible>,
    ) -> Result<bool, Fault> {
        let (Some(kept), Some(still_valid), Some(known)) = (&catch_up.kept, &catch_up.still_valid, known) else {
            return Ok(false);
        };
        let has_all = rows::nothing_is_missing(backend, &self.server_state.server, kept, known).await?;
        // Comparing the rows may have taken long, so check that no other recovery has begun meanwhile.
        backend.check_alone().await?;
        if backend.store().load().await? != self.stored {
            let what = "the catch-up did not start: the checkpoint was changed while the relay determined which events \
                        are missing";
            return Err(Fault::new(CATCH_UP, what));
        }
        if has_all {
            let publication = self.server_state.server.publication.clone();
            let closed = Checkpoint { publication, gap: None, at: backend.now(), ..(**still_valid).clone() };
            backend.store().save(&closed, Replace::Anything).await?;
            info!("the publication was changed, and no row is missing");
        }
        Ok(has_all)
    }

    /// Returns the check for rows that reuse the ids of events which the database has lost.
    fn reused_ids(&self, catch_up: &TableCatchUp) -> rows::ReusedIds<'_> {
        let verified_to = catch_up.still_valid.as_ref().map_or(Lsn::ZERO, |still_valid| still_valid.confirmed.lsn);
        let history = if self.options.has_own_broker { DatabaseHistory::Whole } else { catch_up.history };
        rows::ReusedIds { server: &self.server_state.server, history, verified_to }
    }

    /// Returns the ids of the rows to skip, according to the journal.
    async fn settled_by_journal(
        &self,
        backend: &mut impl RecoveryBackend,
        mut evidence: JournalEvidence<'_>,
        known: Option<&Visible>,
    ) -> Result<IdSet, Fault> {
        // After a move, use the checkpoint as it was stored, because `start` has dropped its snapshot.
        let snapshot_source = if self.has_moved() { &self.stored } else { &self.start };
        if self.has_lost_letters() {
            // The snapshot also shows the rows of the lost dead letters, which must be published again. So drop it.
            evidence.disinherit().await?;
        } else if let (Some(stored), None) = (snapshot_source, known) {
            evidence.inherit(stored).await?;
        }
        let repeat = if self.has_moved() { Remedy::ConfirmOriginal } else { Remedy::CatchUp };
        let classified = evidence.classify_rows(backend, known, self.server_state.server.history).await?;
        classified.decide(&backend.table_names(), self.options.in_doubt, repeat)
    }

    /// Returns the ids of the rows to skip if there is no journal. Fails if the stream cannot show what is missing.
    async fn settled_without_journal(
        &self,
        backend: &impl RecoveryBackend,
        catch_up: &TableCatchUp,
        known: Option<&Visible>,
    ) -> Result<IdSet, Fault> {
        match self.options.compare {
            Compare::Chosen => Ok(IdSet::default()),
            // Failing as below would block the relay, because nothing else may run until this backfill has ended. So
            // treat the rows outside the snapshot as in doubt, which lets the operator decide about them.
            Compare::ChosenAfterExpiry if known.is_none() => {
                let snapshot = catch_up.still_valid.as_ref().and_then(|still_valid| still_valid.visible.as_ref());
                let classified =
                    ClassifiedRows::by_snapshot(backend, snapshot, self.server_state.server.history).await?;
                classified.decide(&backend.table_names(), self.options.in_doubt, Remedy::CatchUp)
            }
            _ => rows::check_comparable(backend, known).await.map(|()| IdSet::default()),
        }
    }

    /// Returns a warning if the order of the missing events is uncertain. In an unattended recovery, that is an error.
    async fn check_order(
        &self,
        backend: &impl RecoveryBackend,
        known: Option<&Visible>,
        settled: &IdSet,
    ) -> Result<Option<String>, Fault> {
        if backend.has_order() {
            return Ok(None);
        }
        let missing = Box::pin(Missing::count(backend, self.server_state.server.history, known, settled)).await?;
        if !self.options.is_attended {
            missing.require_order()?;
        }
        Ok(missing.uncertainty())
    }

    /// Logs what the stream has lost, and returns how many of these messages have no row. Saving the recovery's
    /// checkpoint overwrites the evidence, so this comes first.
    async fn report_loss(
        &self,
        backend: &impl RecoveryBackend,
        catch_up: &TableCatchUp,
        known: Option<&Visible>,
    ) -> Result<u64, Fault> {
        let (Some(last_known_stream), Some(BrokerComparison { now, .. })) = (&self.last_known_stream, self.loss())
        else {
            return Ok(0);
        };
        StreamLoss { last_known_stream, visible: self.visible(), now }
            .report(backend, &self.server_state, (catch_up.kept.as_ref(), known))
            .await
    }

    /// Stores that a recovery has begun, and takes its snapshot.
    async fn begin(
        &self,
        backend: &mut impl RecoveryBackend,
        catch_up: &TableCatchUp,
        known: Option<&Visible>,
        settled: IdSet,
    ) -> Result<Recovery, Fault> {
        let (server, kept) = (&self.server_state.server, catch_up.kept);
        let stream =
            self.comparison.as_ref().map(|comparison| &comparison.now).or(self.last_known_stream.as_ref()).cloned();
        let empty_checkpoint = || Checkpoint::new(Confirmed { history: server.history, lsn: Lsn::ZERO }, backend.now());
        // The pending checkpoint keeps the old time, since events may be missing from then on however often the
        // recovery is repeated. It drops the last commit, which proves nothing about events from the tables.
        let still_valid = catch_up.still_valid.as_deref().map_or_else(empty_checkpoint, Checkpoint::clone);
        // After a loss or a move, the operator has accepted the stream as it is now. Save that state, so that a
        // repeated recovery can tell this stream from another one.
        let is_accepted = self.loss().is_some() || self.has_moved();
        let pending = Checkpoint {
            last_commit: None,
            stream: if is_accepted { stream.clone() } else { still_valid.stream.clone() },
            low_watermark: None,
            visible: known.cloned(),
            gap: Some(StoredGap::unfinished_catch_up(
                self.continues(catch_up),
                catch_up.history == DatabaseHistory::Lost,
            )),
            ..still_valid
        };
        backend.store().save(&pending, Replace::Anything).await?;
        if self.has_lost_letters() {
            backend.broker().dead_letters().accept_loss().await?;
        }
        if kept.is_none() {
            backend.drop_slot().await?;
        }
        let snapshot = backend.snapshot(kept.is_some(), known).await?;
        // Repeat the checks, because services may have written more rows before the snapshot was taken.
        rows::check_unique_ids(backend, known).await?;
        self.reused_ids(catch_up).check(backend, known).await?;
        let uncertainty = self.check_order(backend, known, &settled).await?;
        let confirmed = Confirmed { lsn: Lsn::ZERO, ..pending.confirmed };
        // If the last relay has sent nothing after its checkpoint, the first pass knows whose id a duplicate has.
        let watermark = self.stored.as_ref().and_then(Checkpoint::watermark).filter(|_| !is_accepted);
        let start = Checkpoint { confirmed, gap: None, stream, ..pending.clone() }.with_watermark(watermark);
        let pass_store = PassStore::new(backend.store().name(), start);
        let rows = KnownRows { settled, dead_letters: backend.open_dead_letters(known).await? };
        Ok(Recovery {
            snapshot,
            kept,
            pending,
            pass_store,
            publication: server.publication.clone(),
            rows,
            uncertainty,
            without_row: 0,
        })
    }
}
