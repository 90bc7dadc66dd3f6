//! Reads the [`Facts`] from which [`diagnose`] decides what is damaged. It changes nothing, and decides nothing.

use std::sync::Arc;

use waljet_event::Position;
use waljet_fault::{Action, Fault, Remedy};
use waljet_jetstream::error::STREAM_MISSING;
use waljet_pipeline::diagnosis::{
    Cause, Fact, Facts, HoleFacts, Restoration, ServerFacts, Settings, SlotFacts, diagnose, gap, sample_stream,
};
use waljet_pipeline::error::{CHECKPOINT_MISSING, STREAM_AHEAD, STREAM_WENT_BACK};
use waljet_pipeline::journal::Holes;
use waljet_pipeline::restore::Sequences;
use waljet_pipeline::{Checkpoints, DeadLetters};
use waljet_postgres::installation::{Relays, backfill};
use waljet_postgres::{FoundTables, SharedControlConnection, SqlSession, continues_from, publication, slot};

use crate::broker::NatsStreamView;
use crate::checkpoint::{self, RelayCheckpointStore};
use crate::dead_letters::RelayDeadLetters;
use crate::journal::{self, Restore};
use crate::{Call, CheckpointStore, RelayOptions, durables};

/// How much is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    /// The positions of the slot, the checkpoint and the stream. They may show a loss in the stream that is none. This
    /// works before `waljet init`, and runs no code of the tables' owner.
    Positions,
    /// Also everything that shows whether the stream has lost its newest messages.
    Losses,
}

/// Reads the facts in their order, apart from the holes and the restoration.
pub fn observe(config: &RelayOptions, depth: Depth) -> Call<'_, Facts> {
    Box::pin(async move {
        let source = &config.source;
        let mut facts = Facts { settings: settings(config), ..Facts::default() };
        facts.backfill = backfill::block_reason(source, &SharedControlConnection::default(), None).await.into();
        // Each further request to a server that is down would wait for its own timeout.
        if let Some(fault) = facts.backfill.fault().filter(|fault| fault.action == Action::Retry) {
            let (slot, checkpoint, stream, server) = (unread(fault), unread(fault), unread(fault), unread(fault));
            return Facts { slot, checkpoint, stream, server, ..facts };
        }
        if !config.polls() {
            let slot = slot::show(&source.connect, &source.slot).await;
            let to_facts = |slot: waljet_postgres::SlotState| SlotFacts {
                invalidated: slot.invalidated(),
                confirmed: slot.confirmed_flush,
            };
            facts.slot = slot.map(|slot| slot.map(to_facts)).into();
            facts.publication = publication::fingerprint(source).await.into();
        }
        facts.checkpoint = match checkpoint::load_as_owner(config).await {
            Err(fault) if fault.code == CHECKPOINT_MISSING && fault.remedy != Remedy::Grant => Fact::Absent,
            loaded => loaded.into(),
        };
        // Tables that come and go, or that are replaced, are no change of the publication.
        if let (Fact::Known(now), Some(Some(stored))) =
            (&mut facts.publication, facts.checkpoint.known().map(|stored| &stored.publication))
            && now != stored
            && (config.tables_may_change() && publication::has_same_covered_tables(source, stored, now)
                || Box::pin(continues_after_replacement(config, stored)).await)
        {
            now.clone_from(stored);
        }
        if let Some(fault) = facts.checkpoint.fault().filter(|fault| fault.action == Action::Retry) {
            return Facts { stream: unread(fault), server: unread(fault), ..facts };
        }
        // `Relays` knows only the checkpoints in PostgreSQL.
        if matches!((&facts.slot, &facts.checkpoint), (Fact::Absent, Fact::Absent))
            && facts.settings.in_database
            && !config.polls()
        {
            let relays = Relays::read(source, &config.stream.stream).await;
            facts.other_slot = relays.map(|relays| relays.others.first().map(|other| other.slot.clone())).into();
        }
        if !config.has_own_broker {
            Box::pin(add_stream(config, depth, &mut facts)).await;
        }
        facts.server = Box::pin(server(config, &facts)).await.map(Some).into();
        if let Some(tail) = facts.last_event().filter(|_| depth == Depth::Losses) {
            facts.lacks_last_event = match config.polls() {
                true => lacks_round(config, tail).await.map(Some).into(),
                false => Box::pin(lacks_commit(config, &facts, tail)).await.into(),
            };
        }
        facts
    })
}

/// Returns whether the source would continue with the successors of replaced tables. Only a relay whose checkpoint is in
/// PostgreSQL does that.
async fn continues_after_replacement(config: &RelayOptions, stored: &str) -> bool {
    let found = FoundTables { source: Arc::new(config.source.clone()), outbox: Arc::new(config.outbox.clone()) };
    config.checkpoint.store == CheckpointStore::Postgres
        && !config.polls()
        && continues_from(stored, &found).await.unwrap_or(false)
}

fn unread<T>(fault: &Fault) -> Fact<T> {
    Fact::Unreadable(gap::copy(fault))
}

fn settings(config: &RelayOptions) -> Settings {
    let store = RelayCheckpointStore::new(config, SharedControlConnection::default());
    Settings {
        slot: config.source.slot.clone(),
        stream: config.stream.stream.clone(),
        subjects: config.stream.subject_space.to_string(),
        polls: config.polls(),
        own_wal: store.own_wal(),
        in_database: store.in_database(),
        has_own_broker: config.has_own_broker,
        catches_up: config.catches_up,
    }
}

async fn add_stream(config: &RelayOptions, depth: Depth, facts: &mut Facts) {
    if depth == Depth::Losses {
        let dead_letters = RelayDeadLetters::new(config);
        facts.dead_letter_mark = dead_letters.published().await.into();
        facts.has_lost_dead_letters = dead_letters.went_back().await.map(Some).into();
    }
    let known = facts.last_known_stream().filter(|_| depth == Depth::Losses);
    // A relay that has recorded the loss has already waited for a newly elected leader.
    let waits = !facts.checkpoint.known().is_some_and(|stored| stored.has_gap(Cause::StreamWentBack));
    facts.stream = match sample_stream(&NatsStreamView::new(config, None), known.as_ref(), waits).await {
        Err(fault) if fault.code == STREAM_MISSING => Fact::Absent,
        sampled => sampled.map(Some).into(),
    };
    if let (Some(known), Some(sample)) = (&known, facts.stream.known()) {
        facts.lost_end = journal::detect_lost_tail(config, known, &sample.now).await.into();
    }
}

async fn server(config: &RelayOptions, facts: &Facts) -> Result<ServerFacts, Fault> {
    let connect = &config.source.connect;
    let history = waljet_postgres::identify_preferring_sql(connect).await?;
    if config.polls() {
        return Ok(ServerFacts { history, wal_end: None, switch_points: None });
    }
    let of_checkpoint = facts.checkpoint.known().map(|stored| stored.confirmed.history);
    let mut histories = of_checkpoint.into_iter().chain(facts.last_event().map(|tail| tail.history));
    let has_other_timeline = histories.any(|other| other.system_id == history.system_id && other != history);
    // A role without `REPLICATION` cannot read them, and then learns nothing about other timelines.
    let switch_points =
        if has_other_timeline { waljet_postgres::switch_points(connect, history.timeline).await.ok() } else { None };
    let wal_end = waljet_postgres::primary_wal_end(connect).await.ok().flatten();
    Ok(ServerFacts { history, wal_end, switch_points })
}

/// Returns whether the slot passes the commit of an event without sending it. `None` unless the slot has yet to send that
/// commit, and the database may have been restored since the checkpoint.
async fn lacks_commit(config: &RelayOptions, facts: &Facts, tail: Position) -> Result<Option<bool>, Fault> {
    let (Some(stored), Some(server)) = (facts.checkpoint.known(), facts.server.known()) else { return Ok(None) };
    let slot = facts.slot.known().and_then(|slot| slot.confirmed);
    let is_unsent = slot
        .zip(server.wal_end)
        .is_some_and(|(slot, end)| (stored.confirmed.lsn.max(slot)..end).contains(&tail.commit_lsn));
    let is_from_slot = tail.history == server.history && !tail.is_from_table() && !tail.is_polled();
    // Another publication may not have sent that commit in the first place.
    let is_same_publication = stored.publication.as_ref() == facts.publication.known();
    if !(is_unsent && is_from_slot && is_same_publication && facts.settings.in_database) {
        return Ok(None);
    }
    waljet_postgres::lacks_commit(&config.source, tail.commit_lsn).await
}

/// Returns whether neither a round of polling nor a checkpoint is recorded after an event.
async fn lacks_round(config: &RelayOptions, tail: Position) -> Result<bool, Fault> {
    let condition = format!(
        "NOT EXISTS (SELECT FROM waljet.round WHERE lsn > '{0}') \
         AND NOT EXISTS (SELECT FROM waljet.checkpoint WHERE confirmed_lsn > '{0}')",
        tail.commit_lsn
    );
    SqlSession::read_only(&config.source.connect).await?.holds("read the rounds", &condition).await
}

/// Scans an existing stream for holes, adds them to the facts, and returns them.
pub fn add_holes<'a>(config: &'a RelayOptions, facts: &'a mut Facts) -> Call<'a, Option<Holes>> {
    Box::pin(async move {
        facts.stream.known()?;
        let holes = journal::holes(config).await.map_err(|fault| facts.holes = Fact::Unreadable(fault)).ok()??;
        let Holes { last_sequence, is_in_shared_stream, .. } = holes;
        facts.holes = Fact::Known(HoleFacts { last_sequence, is_in_shared_stream });
        Some(holes)
    })
}

/// Adds to the facts how the lost events would come back, if the stream has lost any. The built-in server is filled at
/// each start, and keeps its consumers by itself.
pub(crate) async fn add_restoration(config: &RelayOptions, facts: &mut Facts) {
    let has_recorded_loss = facts.checkpoint.known().is_some_and(|stored| stored.has_gap(Cause::StreamWentBack));
    let is_readable = facts.checkpoint.fault().or(facts.stream.fault()).or(facts.lost_end.fault()).is_none();
    // If a fact is unreadable, a loss cannot be ruled out. The queries below then report the fault.
    if config.has_own_broker || is_readable && !has_recorded_loss && !diagnose(facts).has_lost_messages() {
        return;
    }
    let read = async {
        let way = journal::how_to_restore(config).await?;
        // The refill stops by itself, and its fault says what to do.
        if matches!(way, Restore::Undecidable(_)) {
            return Ok::<_, Fault>(None);
        }
        let keeps_sequences = matches!(way, Restore::Refill) && journal::covers_stream(config).await?;
        let sequences = if keeps_sequences { Sequences::Old } else { Sequences::New };
        let unpositioned = durables::unpositioned(config, sequences).await?;
        let unpositioned_by_tables = durables::unpositioned(config, Sequences::Unknown).await?;
        let reached = facts.stream.known().map_or(0, |sample| sample.now.last_sequence);
        let is_new = reached == 0 && (facts.stream.known().is_none() || journal::is_stream_replaced(config).await?);
        let needs_decision = is_new
            || journal::without_rows(config, reached).await? != Some(0)
            || journal::foreign_messages(config, reached).await? > 0;
        Ok(Some(Restoration { keeps_sequences, needs_decision, unpositioned, unpositioned_by_tables }))
    };
    facts.restoration = read.await.into();
}

/// Returns the gap that stops the relay. Also `None` if the servers cannot be queried.
pub fn gap(config: &RelayOptions) -> Call<'_, Option<Fault>> {
    Box::pin(async move { diagnose(&observe(config, Depth::Losses).await).into_gap() })
}

/// Returns the gap of a stream that lacks messages, even if it is the built-in one, and is only being filled.
pub(crate) async fn stream_loss(config: &RelayOptions) -> Option<Fault> {
    let mut facts = observe(config, Depth::Losses).await;
    if std::mem::take(&mut facts.settings.has_own_broker) {
        Box::pin(add_stream(config, Depth::Losses, &mut facts)).await;
    }
    diagnose(&facts).stream.into_fault().filter(|fault| fault.code == STREAM_WENT_BACK)
}

/// Returns the gap of a stream whose last event is from another database. Also `None` if the servers cannot be queried.
pub fn other_databases_events(config: &RelayOptions) -> Call<'_, Option<Fault>> {
    Box::pin(async move {
        let fault = diagnose(&observe(config, Depth::Positions).await).stream.into_fault();
        fault.filter(|fault| fault.code == STREAM_AHEAD && fault.remedy == Remedy::AcceptGap)
    })
}

/// Reads the position of the last event that the stream holds.
pub fn last_stored(config: &RelayOptions) -> Call<'_, Result<Option<Position>, Fault>> {
    Box::pin(async move {
        let client = waljet_jetstream::connect(&config.nats).await?;
        let (stream, space) = (&config.stream.stream, &config.stream.subject_space);
        Ok(waljet_jetstream::read_tail(&client, &config.nats, stream, space).await?.position)
    })
}
