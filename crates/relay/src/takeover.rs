//! Takes over an existing outbox: decides which rows this relay must publish, and records all others as
//! [earlier rows](EarlierRows), which are never published.
//!
//! `waljet init` does this. With an existing slot, the relay's own rows are those that the slot will send. Otherwise
//! the operator chooses: none of the existing rows, or those that match a condition, such as the ones that the
//! service's old poller has not sent.
//!
//! The record matters later, when a relay repairs a loss from the table (a catch-up). That publishes the rows that the
//! stream lacks, and would otherwise include all rows from before waljet was installed.

use std::collections::HashSet;
use std::time::Duration;

use tokio::time::timeout;
use waljet_event::headers;
use waljet_fault::{Fault, Hint, hint};
use waljet_jetstream::StreamOfJournal;
use waljet_job::halt;
use waljet_pipeline::journal::{JournaledStream, StreamState};
use waljet_pipeline::{BrokerView, Checkpoint, ReplaySelection, SurveyedEvent, survey};
use waljet_postgres::error::CATCH_UP;
use waljet_postgres::installation::earlier_rows::{EarlierRows, OwnRows, Recording, StreamBefore};
use waljet_postgres::installation::{backfill, coverage};
use waljet_postgres::sql::quote_literal;
use waljet_postgres::time_zone::instant_sql;
use waljet_postgres::{ReplaySource, SharedControlConnection, SqlSession, TableName, end_of_wal};

use crate::broker::NatsStreamView;
use crate::{Call, CheckpointStore, RelayOptions, checkpoint};

/// How long `waljet init` reads the unread WAL of a slot.
const SLOT_READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Records the rows that neither the slot nor polling will find, unless a relay has run. Returns their number.
pub fn record_existing(config: &RelayOptions, is_new_slot: bool) -> Call<'_, Result<u64, Fault>> {
    Box::pin(async move {
        let tables = Vec::from_iter(config.tables());
        // NATS can lose a checkpoint together with all events. Only the slot then shows that a relay has run.
        let may_be_first = is_new_slot || config.checkpoint.store == CheckpointStore::Postgres;
        if !may_be_first || !EarlierRows::can_be_recorded(&config.source, &tables).await? {
            return Ok(0);
        }
        // Continue only if no relay has published yet. With a slot, there is then no checkpoint (the relay's saved
        // position). With polling, there is one that has only the snapshot after which polling begins.
        let first_snapshot = match checkpoint::load_as_owner(config).await? {
            None if !config.polls() => None,
            Some(Checkpoint { stream: None, gap: None, visible: Some(first), .. }) if config.polls() => Some(first),
            _ => return Ok(0),
        };
        // Ignore a failure to read the stream: the NATS user of `init` need not be allowed to read messages.
        if NatsStreamView::new(config, None).stream().await.is_ok_and(|stream| stream.event.is_some()) {
            let what = format!(
                "stream {:?} already has events from waljet, so the existing rows may be events that a relay has \
                 missed",
                config.stream.stream
            );
            return Err(
                halt(CATCH_UP, what).hint("a repair without --yes is a dry run that counts the rows it would publish")
            );
        }
        let stream = stream_before_relay(stream_state(config).await?);
        // Take the snapshot first and read the slot afterwards. Otherwise a row that is committed in between would be
        // in the snapshot but not among the slot's ids, and would be recorded as an earlier row.
        loop {
            let recording = Recording::begin(&config.source, &[]).await?;
            let work = async {
                let in_slot = if config.polls() { Vec::new() } else { ids_in_slot(config).await? };
                let mut rows = 0;
                for &(table, name) in &tables {
                    let ids = config.outbox.event_ids(table);
                    let own = match &first_snapshot {
                        Some(first) => OwnRows::After(first),
                        None => OwnRows::InSlot(in_slot.iter().filter_map(|id| ids.row_id(id)).collect()),
                    };
                    rows += recording.add((table, name), own, &stream).await?;
                }
                if rows > 0 {
                    recording.commit().await?;
                }
                Ok::<_, Fault>(rows)
            };
            if let Some(rows) = recording.unless_interrupted(work).await? {
                return Ok(rows);
            }
        }
    })
}

/// Records the operator's decision before there is a slot: only the rows that meet the checked condition `published`
/// are the relay's own. Returns the number of the other rows, or `None` if the role or the settings allow no record.
pub fn record_decision<'a>(
    config: &'a RelayOptions,
    published: Option<&'a str>,
    has_stream: bool,
) -> Call<'a, Result<Option<u64>, Fault>> {
    Box::pin(async move {
        let (source, tables) = (&config.source, Vec::from_iter(config.tables()));
        if !EarlierRows::can_be_recorded(source, &tables).await? {
            return Ok(None);
        }
        let stream =
            if has_stream { stream_before_relay(stream_state(config).await?) } else { StreamBefore::default() };
        // The old poller's last transaction may still be marking rows as sent.
        let awaited = Vec::from_iter(tables.iter().map(|(_, name)| *name).filter(|_| published.is_some()));
        loop {
            let recording = Recording::begin(source, &awaited).await?;
            let work = async {
                let mut rows = 0;
                for &table in &tables {
                    rows += recording.add(table, published.map_or(OwnRows::None, OwnRows::Matching), &stream).await?;
                }
                recording.commit().await.map(|()| rows)
            };
            if let Some(rows) = recording.unless_interrupted(work).await? {
                return Ok(Some(rows));
            }
        }
    })
}

/// Returns a table with rows that are not recorded, and that neither the slot nor polling will find. That can be told
/// only until a relay has run.
pub fn find_uncovered_rows(config: &RelayOptions) -> Call<'_, Result<Option<TableName>, Fault>> {
    Box::pin(async move {
        let (source, tables) = (&config.source, Vec::from_iter(config.tables()));
        let mut first = None;
        if config.polls() {
            let Some(Checkpoint { stream: None, gap: None, visible, .. }) = checkpoint::load_as_owner(config).await?
            else {
                return Ok(None);
            };
            first = visible;
        }
        // Read the rows first and the slot afterwards, so that the slot has every new row among them.
        let earlier = EarlierRows::read(source, &tables).await?;
        let mut open = Vec::new();
        for (table, is_earlier) in tables.into_iter().zip(earlier.conditions) {
            let ids = EarlierRows::other_ids(source, table, is_earlier.as_deref(), first.as_ref()).await?;
            open.extend((!ids.is_empty()).then_some((table, ids)));
        }
        if open.is_empty() || config.polls() {
            return Ok(open.first().map(|((_, name), _)| (*name).clone()));
        }
        let in_slot = ids_in_slot(config).await;
        // A relay has moved the slot, or this is a replacement for its lost slot.
        if matches!(checkpoint::load_as_owner(config).await, Ok(Some(_))) {
            return Ok(None);
        }
        let in_slot = in_slot?;
        for ((table, name), ids) in open {
            let event_ids = config.outbox.event_ids(table);
            let sent: HashSet<&str> = in_slot.iter().filter_map(|id| event_ids.row_id(id)).collect();
            if ids.iter().any(|id| !sent.contains(id.as_str())) {
                return Ok(Some(name.clone()));
            }
        }
        Ok(None)
    })
}

/// Records the operator's decision on tables that are added to a relay: only the rows that meet the checked condition
/// `published` are its own. `added` has only these tables. Returns the number of the other rows.
pub fn record_added<'a>(
    config: &'a RelayOptions,
    added: &'a RelayOptions,
    published: Option<&'a str>,
) -> Call<'a, Result<u64, Fault>> {
    Box::pin(async move {
        // The relay has not begun later for having another table.
        let stream = EarlierRows::read(&config.source, &Vec::from_iter(config.tables())).await?.stream;
        let stream = stream.unwrap_or_default();
        loop {
            let recording = Recording::begin_beside_others(&added.source).await?;
            let work = async {
                let mut all = 0;
                for (table, name) in added.tables() {
                    let rows = recording
                        .add((table, name), published.map_or(OwnRows::None, OwnRows::Matching), &stream)
                        .await?;
                    coverage::permit(&recording, name, rows > 0 && !config.polls()).await?;
                    all += rows;
                }
                recording.commit().await.map(|()| all)
            };
            if let Some(rows) = recording.unless_interrupted(work).await? {
                return Ok(rows);
            }
        }
    })
}

/// The rows that a takeover is about to publish.
#[derive(Clone, Copy, Debug)]
pub enum Unsent<'a> {
    /// The rows that match the validated condition of a backfill.
    Matching(&'a str),
    /// The rows that an existing slot will send.
    InSlot,
}

/// Returns a warning if an unsent row may be older than the messages that a takeover reads from the stream. The relay
/// that waljet replaces may have published that row already.
pub fn warn_of_unread_history<'a>(config: &'a RelayOptions, unsent: Unsent<'a>) -> Call<'a, Option<Hint>> {
    Box::pin(async move {
        let (stream, space) = (&config.stream.stream, &config.stream.subject_space);
        let client = waljet_jetstream::connect(&config.nats).await.ok()?;
        let since = waljet_jetstream::read_tail(&client, &config.nats, stream, space).await.ok()?.unread_before()?;
        let time = headers::commit_time(since)?;
        let has_older = match unsent {
            Unsent::Matching(condition) => has_row_before(config, condition, &time).await,
            Unsent::InSlot => {
                let mut has_older = false;
                let each = |found: SurveyedEvent<'_>| {
                    has_older |= matches!(found, SurveyedEvent::Event(message) if message.commit_time.0 < since.0);
                };
                read_slot(config, each).await.map(|()| has_older)
            }
        };
        // If the query has failed, warn to be safe.
        has_older.unwrap_or(true).then(|| {
            hint!(
                "waljet compares unsent rows only with the newest messages of stream {stream:?}, back to {time}; an \
                 unsent row may be older than these, and may be published again if your previous relay has sent it"
            )
        })
    })
}

/// Returns whether a row that meets a condition was written before a time. A row without a time counts.
async fn has_row_before(config: &RelayOptions, condition: &str, time: &str) -> Result<bool, Fault> {
    let (config, mut conditions) = (config.with_existing_columns().await?, Vec::new());
    for (table, name) in config.tables() {
        let instant = |column| instant_sql(column, &table.columns.created_at_zone);
        let written = table.columns.created_at.as_deref().map_or_else(|| "NULL".to_owned(), instant);
        let (table, time) = (name.quoted(), quote_literal(time));
        // The line break ends an SQL comment that the user's condition may end with.
        conditions.push(format!(
            "EXISTS (SELECT FROM {table} WHERE ({condition}\n) AND ({written} >= {time}::timestamptz) IS NOT TRUE)"
        ));
    }
    SqlSession::read_only(&config.source.connect)
        .await?
        .holds("look for old unsent rows", &conditions.join(" OR "))
        .await
}

async fn ids_in_slot(config: &RelayOptions) -> Result<Vec<String>, Fault> {
    let mut ids = Vec::new();
    let each = |found: SurveyedEvent<'_>| match found {
        SurveyedEvent::Event(message) => ids.push(message.id.to_string()),
        SurveyedEvent::Dropped(id) => ids.push(id.to_owned()),
        SurveyedEvent::Refused(event) => {
            ids.extend(event.raw.id.as_deref().map(|id| String::from_utf8_lossy(id).into_owned()));
        }
    };
    read_slot(config, each).await?;
    Ok(ids)
}

/// Calls `each` for the events that the slot will send.
async fn read_slot(config: &RelayOptions, each: impl FnMut(SurveyedEvent<'_>) + Send) -> Result<(), Fault> {
    let to = end_of_wal(&config.source.connect).await?;
    let mut source = ReplaySource::new(config.source.clone(), None, to);
    let everything = ReplaySelection { to, ..ReplaySelection::default() };
    let read = Box::pin(survey(&mut source, config.message_options(), &everything, each, |_| {}));
    let timeout_fault = || {
        halt(
            CATCH_UP,
            format!(
                "timed out listing the events that the slot has yet to send: slot {:?} has too much unread WAL",
                config.source.slot
            ),
        )
    };
    timeout(SLOT_READ_TIMEOUT, read).await.map_err(|_| timeout_fault())??;
    Ok(())
}

/// What a backfill with a condition has recorded.
#[derive(Clone, Copy, Debug)]
pub struct Excluded {
    /// How many rows do not meet the condition.
    pub rows: u64,
    /// Whether the stream still has all events that this relay has published before.
    pub stream_has_all: bool,
}

/// Marks a backfill as unfinished, and records the rows that do not meet its condition. The caller has checked that
/// condition, and that no relay runs.
///
/// Each attempt applies the condition again: the old poller may have run in between.
pub fn record_excluded<'a>(config: &'a RelayOptions, condition: &'a str) -> Call<'a, Result<Excluded, Fault>> {
    Box::pin(async move {
        let (source, tables) = (&config.source, Vec::from_iter(config.tables()));
        let stored = checkpoint::load(config).await?;
        let current_stream = stream_state(config).await?;
        // Where the messages from before this relay end: as recorded if a relay has run, and otherwise at the stream's
        // end.
        let stream = if stored.is_some_and(|stored| stored.stream.is_some() || stored.gap.is_some()) {
            EarlierRows::read(source, &tables).await?.stream.unwrap_or_default()
        } else {
            stream_before_relay(current_stream.clone())
        };
        // The old poller's last transaction may still be marking rows as sent, so `begin` is given the tables to wait
        // for.
        let names = Vec::from_iter(source.tables.iter().map(|table| &table.name));
        loop {
            let recording = Recording::begin(source, &names).await?;
            let work = async {
                let mut rows = 0;
                for &table in &tables {
                    rows += recording.add(table, OwnRows::Matching(condition), &stream).await?;
                }
                if backfill::unfinished(source, &SharedControlConnection::default()).await?.as_deref()
                    != Some(condition)
                {
                    backfill::mark(source, condition).await?;
                }
                recording.commit().await.map(|()| rows)
            };
            if let Some(rows) = recording.unless_interrupted(work).await? {
                return Ok(Excluded { rows, stream_has_all: has_all_since(&current_stream, &stream) });
            }
        }
    })
}

/// Returns the fault for an unfinished conditional backfill. Also `None` if the database cannot be queried.
pub fn unfinished_backfill(config: &RelayOptions) -> Call<'_, Option<Fault>> {
    Box::pin(
        async move { backfill::block_reason(&config.source, &SharedControlConnection::default(), None).await.ok()? },
    )
}

/// Returns whether a stream has removed only messages from before the relay.
pub(crate) fn has_all_since(current_stream: &StreamState, before: &StreamBefore) -> bool {
    let last_before_relay = if current_stream.created == before.created { before.sequence } else { 0 };
    // Either the relay has added nothing, or its first message is still there and none was deleted.
    current_stream.last <= last_before_relay
        || current_stream.first <= last_before_relay + 1 && current_stream.deleted == 0
}

/// Reads the state of the relay's stream.
pub async fn stream_state(config: &RelayOptions) -> Result<StreamState, Fault> {
    let client = Box::pin(waljet_jetstream::connect(&config.nats)).await?;
    StreamOfJournal::on_client(&client, &config.nats, &config.stream).state().await
}

fn stream_before_relay(stream: StreamState) -> StreamBefore {
    StreamBefore { created: stream.created, sequence: stream.last }
}
