//! Finds the events that are absent from the stream for a good reason: they wait in the slot or for a polling relay,
//! are dead letters, or are from before the relay. Each is added to the comparison of `waljet verify`, so that its row
//! does not count as missing. The checkpoint is the relay's saved position.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use waljet_event::{Lsn, Timestamp};
use waljet_fault::{Fault, counted};
use waljet_job::Reporter;
use waljet_pipeline::ColumnZone;
use waljet_pipeline::dead_letter::{DeadLetterRecord, Scope};
use waljet_pipeline::diagnosis::check_polling;
use waljet_pipeline::error::DEAD_LETTERS_MISSING;
use waljet_pipeline::poll::{LeaseStore, Tables};
use waljet_pipeline::{Checkpoint, Checkpoints, DeadLetterState, ReplaySelection, SurveyedEvent, survey};
use waljet_postgres::error::PRIVILEGE;
use waljet_postgres::installation::earlier_rows::EarlierRows;
use waljet_postgres::{
    PolledDatabase, ReplaySource, RowOptions, RowSession, SharedControlConnection, identify, rows_not_stored, slot,
};
use waljet_relay::RelayOptions;
use waljet_relay::checkpoint::{self, RelayCheckpointStore};
use waljet_relay::dead_letters::RelayDeadLetters;

use super::collect::Collector;
use super::entry::EntryKind;

/// How often the relay's position is read.
const POSITION_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits for the relay to reach `end`. If it does not, adds the events that it has yet to publish.
pub(super) async fn in_slot(
    config: &RelayOptions,
    end: Lsn,
    wait: Duration,
    collector: &mut Collector,
    reporter: &dyn Reporter,
) -> Result<(), Fault> {
    let Some(from) = position_if_behind(config, end, wait).await? else { return Ok(()) };
    let mut source = ReplaySource::new(config.source.clone(), None, end);
    // The callback cannot fail, so its first error is kept here, and returned at the end.
    let mut add_result = Ok(());
    let each = |found: SurveyedEvent<'_>| {
        if let (SurveyedEvent::Event(event), Ok(())) = (found, &add_result) {
            add_result = collector.reason(EntryKind::InSlot, &event.id, event.commit_time);
        }
    };
    let mut progress = reporter.begin("reading the WAL that the relay has not published (bytes)");
    let show = |lsn: Lsn| progress.show(lsn.bytes_since(from), end.bytes_since(from));
    let selection = ReplaySelection { from, to: end, ..ReplaySelection::default() };
    let refusal = match Box::pin(survey(&mut source, config.message_options(), &selection, each, show)).await {
        Err(fault) if fault.code == PRIVILEGE => fault,
        surveyed => return surveyed.and(add_result),
    };
    // A read-only role may not read the WAL. Fall back to the checkpoint's snapshot, which is slightly older than the
    // relay's position.
    let has_xids = config.with_existing_columns().await?.tables().all(|(table, _)| table.columns.xid.is_some());
    match checkpoint::load(config).await?.filter(|stored| has_xids && stored.visible.is_some()) {
        Some(stored) => Box::pin(add_rows_after_snapshot(config, &stored, collector)).await,
        None => Err(refusal.hint(
            "only the WAL shows which events are pending: use a longer --wait, or connect with the relay's role",
        )),
    }
}

/// Waits up to `wait` for the relay to reach `end`. Returns its position if it is still behind. `None` if it has got
/// there, or will never publish the events before `end` because its slot is lost or it has recorded a gap.
async fn position_if_behind(config: &RelayOptions, end: Lsn, wait: Duration) -> Result<Option<Lsn>, Fault> {
    let connect = &config.source.connect;
    let began = Instant::now();
    let store = RelayCheckpointStore::new(config, SharedControlConnection::default());
    let history = Box::pin(identify(connect)).await?;
    loop {
        let slot = slot::show(connect, &config.source.slot).await?;
        let Some(slot) = slot.filter(|slot| slot.invalidated().is_none()) else { return Ok(None) };
        // With `replay.window`, the slot stays far behind on purpose, so the checkpoint may be the later position.
        let checkpoint = store.load().await?.filter(|checkpoint| checkpoint.confirmed.history == history);
        // A relay that has recorded a gap (a possible loss of events) does not continue from this position.
        if checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.gap.is_some()) {
            return Ok(None);
        }
        let position =
            slot.confirmed_flush.max(checkpoint.map(|checkpoint| checkpoint.confirmed.lsn)).unwrap_or(Lsn::ZERO);
        if position >= end {
            return Ok(None);
        }
        if slot.active_pid.is_none() || began.elapsed() >= wait {
            return Ok(Some(position));
        }
        sleep(POSITION_POLL_INTERVAL).await;
    }
}

/// Waits for a polling relay to confirm the rows that are committed now. If it does not, adds those that it has yet to
/// publish.
pub(super) async fn in_tables(config: &RelayOptions, wait: Duration, collector: &mut Collector) -> Result<(), Fault> {
    let database = PolledDatabase::new(config.source.clone());
    let began = Instant::now();
    let history = Box::pin(identify(&config.source.connect)).await?;
    let current_snapshot = database.snapshot().await?;
    let checkpoint = loop {
        let Some(checkpoint) = database.load().await? else { return Ok(()) };
        let Ok(stored) = check_polling(&checkpoint, history) else { return Ok(()) };
        if !database.has_rows_between(stored, &current_snapshot).await? {
            return Ok(());
        }
        if began.elapsed() >= wait || !database.is_owned().await? {
            break checkpoint;
        }
        sleep(POSITION_POLL_INTERVAL).await;
    };
    add_rows_after_snapshot(config, &checkpoint, collector).await
}

/// Adds the rows that the snapshot of a checkpoint does not include.
async fn add_rows_after_snapshot(
    config: &RelayOptions,
    checkpoint: &Checkpoint,
    collector: &mut Collector,
) -> Result<(), Fault> {
    let session = RowSession::new(&config.source.connect);
    for (table, name) in config.with_existing_columns().await?.tables() {
        let rows = RowOptions {
            session: session.clone(),
            table: name.clone(),
            id: table.columns.id.clone(),
            created_at: table.columns.created_at.clone(),
            zone: table.columns.created_at_zone.clone(),
            stored: table.columns.xid.clone().zip(checkpoint.visible.clone()),
        };
        let (ids, mut add_result) = (config.outbox.event_ids(table), Ok(()));
        rows_not_stored(&rows, |id, created_at| {
            if add_result.is_ok() {
                // The commit time is not known. The row was committed after both its insert and the checkpoint, so the
                // later of the two is the best estimate of when it began to wait.
                let since = created_at.map_or(checkpoint.at, |created_at| created_at.max(checkpoint.at));
                add_result = collector.reason(EntryKind::InSlot, &ids.event_id(id), since);
            }
        })
        .await?;
        add_result?;
    }
    Ok(())
}

/// Adds the rows from before the relay, which are not compared. Returns a note about them.
pub(super) async fn earlier_rows(config: &RelayOptions, collector: &mut Collector) -> Result<Option<String>, Fault> {
    let (tables, mut count) = (Vec::from_iter(config.tables()), 0_u64);
    let earlier = match EarlierRows::read(&config.source, &tables).await {
        Err(Fault { code, hint: Some(grant), .. }) if code == PRIVILEGE => {
            return Ok(Some(format!("rows from before waljet init count as missing without this privilege: {grant}")));
        }
        earlier => earlier?,
    };
    let session = RowSession::new(&config.source.connect);
    for ((table, name), condition) in tables.into_iter().zip(earlier.conditions) {
        let Some(condition) = condition else { continue };
        let (session, id) = (session.clone(), table.columns.id.clone());
        let rows =
            RowOptions { session, table: name.clone(), id, created_at: None, zone: ColumnZone::Exact, stored: None };
        let (ids, mut add_result) = (config.outbox.event_ids(table), Ok(()));
        rows.ids(&condition, |id| {
            count += 1;
            if add_result.is_ok() {
                add_result = collector.reason(EntryKind::OtherRow, &ids.event_id(id), Timestamp(0));
            }
        })
        .await?;
        add_result?;
    }
    Ok((count > 0)
        .then(|| format!("not compared: {} from before waljet init, which left them out", counted(count, "row"))))
}

/// Adds the dead letters.
pub(super) async fn dead_letters(config: &RelayOptions, collector: &mut Collector) -> Result<(), Fault> {
    let mut add_result = Ok(());
    let each = |record| {
        if add_result.is_ok() {
            add_result = add_dead_letter_reasons(&record, collector);
        }
    };
    match RelayDeadLetters::new(config).list(&Scope::All, each).await {
        Err(fault) if fault.code != DEAD_LETTERS_MISSING => Err(fault),
        _ => add_result,
    }
}

/// Adds what a dead letter explains: that its event is not in the stream, or differs from its row.
fn add_dead_letter_reasons(record: &DeadLetterRecord, collector: &mut Collector) -> Result<(), Fault> {
    let id = String::from_utf8_lossy(record.letter.event.id.as_deref().unwrap_or_default());
    let at = record.letter.at;
    let is_closed = matches!(record.letter.state, DeadLetterState::Stored | DeadLetterState::Discarded);
    let kind = if is_closed { EntryKind::Discarded } else { EntryKind::DeadLetter };
    if record.letter.state != DeadLetterState::Stored {
        collector.reason(kind, &id, at)?;
    }
    if record.history.iter().any(|entry| entry.did == "edit") {
        collector.reason(EntryKind::Edited, &id, at)?;
    }
    // If an operator has edited the id, the row still has the original id, and no message has that id.
    let first_id_edit = record.history.iter().flat_map(|entry| &entry.changes).find(|change| change.field == "id");
    if let Some(original_id) = first_id_edit.and_then(|change| change.before.as_ref()) {
        collector.reason(kind, original_id, at)?;
    }
    Ok(())
}
