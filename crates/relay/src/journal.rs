//! Connects the journal to PostgreSQL and NATS. The journal is the relay's record, in PostgreSQL, of the events it has
//! published and their stream sequences. If NATS loses messages, a refill uses it to store them again at the same
//! sequences. The logic itself is in [`waljet_pipeline::journal`].
//!
//! The journal's entries are stored in pages. Its head is a summary with the range of sequences: from the floor, below
//! which events have expired or were removed on purpose, to the end. The checkpoint is the relay's record of how far it
//! has published, and a gap means that events may be missing.
//!
//! Most functions here are entry points for commands and for the cleanup. They open their own connections, and return
//! an empty result if the journal is turned off.

mod archive;
mod cache;
mod checks;
mod expiry;
mod loss;
mod originals;
pub(crate) mod refill;
mod retained;
mod rows;
mod spare;

use std::sync::Arc;
use std::time::Duration;

use waljet_event::Timestamp;
use waljet_fault::{Action, Fault};
use waljet_jetstream::error::STREAM_MISSING;
use waljet_jetstream::{InheritedSettings, RefillNote, StreamOfJournal};
use waljet_pipeline::journal::{
    EntryOrigin, Head, Holes, IdRule, Journal, JournalChange, JournalReader, OutboxRows, Recorder, find_holes,
};
use waljet_pipeline::restore::can_refill;
use waljet_postgres::{JournalTable, SharedConnection};

pub use self::archive::{archive, kept_events};
pub(crate) use self::cache::capacity;
pub(crate) use self::checks::check_access;
pub use self::checks::checks;
pub use self::expiry::Expiry;
pub use self::loss::{Restore, floor, foreign_messages, how_to_restore, is_stream_replaced};
pub(crate) use self::loss::{count_lost_events, detect_lost_tail};
pub(crate) use self::originals::OriginalMessages;
pub use self::refill::accept_lost_messages;
use self::retained::RetainedWal;
pub(crate) use self::rows::Tables;
pub use self::spare::{Filled, StandbyStream};
use crate::live_tables::LiveTables;
use crate::{Call, RelayOptions, RetentionMode, checkpoint};

/// How long a transaction may take from a row's insert to its commit. Up to this, the row is sure to be kept as long as
/// its event.
const MAX_TRANSACTION_AGE: Duration = Duration::from_secs(60);

/// Returns the journal table, unless the configuration disables the journal.
pub(crate) fn table(config: &RelayOptions, shared: Option<SharedConnection>) -> Option<JournalTable> {
    let (connect, slot) = (&config.source.connect, &config.source.slot);
    config
        .why_no_journal()
        .is_none()
        .then(|| JournalTable::new(connect.clone(), slot, shared).swept(deletes_expired_rows(config)))
}

/// Returns whether the relay deletes the rows of the events that expire.
pub(crate) fn deletes_expired_rows(config: &RelayOptions) -> bool {
    config.retention.stream && config.retention.mode == Some(RetentionMode::Delete)
}

/// Returns the journal writer for a stream, unless the configuration disables the journal.
pub(crate) fn recorder(
    (config, tables): (&RelayOptions, Option<&Arc<LiveTables>>),
    shared: Option<SharedConnection>,
    stream: StreamOfJournal,
) -> Option<Recorder> {
    let recorder = Recorder::new(table(config, shared)?, stream).with_id_rule(IdRule::of(&config.outbox));
    Some(match cache::cache(config, tables) {
        Some(cache) => recorder.with_cache(cache),
        None => recorder,
    })
}

/// Reads the head of the journal. `None` if there is none, or if this role cannot use it.
pub(crate) async fn usable_head(journal: &JournalTable) -> Result<Option<Head>, Fault> {
    journal.head().await.or_else(|fault| if fault.action == Action::Halt { Ok(None) } else { Err(fault) })
}

/// Returns whether the journal only records published events, and cannot be used for a refill.
pub fn is_record_only(config: &RelayOptions) -> Call<'_, Result<bool, Fault>> {
    Box::pin(async move {
        let Some(journal) = table(config, None) else { return Ok(false) };
        Ok(usable_head(&journal).await?.is_some_and(|head| head.is_record_only))
    })
}

/// Reads the rules by which the journal's event ids were derived from the ids of their rows.
async fn id_rules(config: &RelayOptions) -> Result<Vec<IdRule>, Fault> {
    let Some(journal) = table(config, None) else { return Ok(Vec::new()) };
    Ok(usable_head(&journal).await?.unwrap_or_default().id_rules)
}

/// Returns the settings and metadata that `waljet init` gives the stream if it has to create it now. If the journal
/// covers a lost stream completely, the metadata marks the new stream as its continuation.
pub fn for_new_stream(config: &RelayOptions) -> Call<'_, Result<Option<InheritedSettings>, Fault>> {
    Box::pin(async move {
        let Some(journal) = table(config, None).map(JournalTable::read_as_owner) else { return Ok(None) };
        let head = usable_head(&journal).await?.filter(|head| head.stream == config.stream.stream);
        let Some(head) = head else { return Ok(Some(InheritedSettings::default())) };
        // The last sequence that the checkpoint counts as stored.
        let until = checkpoint::load_as_owner(config)
            .await?
            .and_then(|stored| stored.stream)
            .map_or(0, |mark| mark.last_sequence);
        let mut inherited = InheritedSettings::default();
        // The new stream inherits the lost one's settings, with two exceptions: the built-in server's settings are not
        // the user's, and a journal that is behind the checkpoint may have outdated ones. But no work queue may
        // come back as an ordinary stream, to which a repair would publish all consumed events.
        if !config.has_own_broker && (head.end >= until || waljet_jetstream::removes_consumed(&head.settings)) {
            inherited.settings = head.settings;
        }
        // If the journal has every sequence up to the checkpoint, a note in the new stream's metadata tells readers
        // that it continues the lost stream, and to wait until the refill has reached `until`.
        if !head.is_record_only && journal.last_missing(until).await?.is_none() {
            (inherited.note, inherited.copies) = (RefillNote { history: Some(head.history), until }, head.copies);
        }
        Ok(Some(inherited))
    })
}

/// Queries both servers for holes: events that are missing from the stream for no known reason.
pub fn holes(config: &RelayOptions) -> Call<'_, Result<Option<Holes>, Fault>> {
    Box::pin(async move {
        let Some(journal) = table(config, None).filter(|_| !config.has_own_broker) else { return Ok(None) };
        if usable_head(&journal).await?.is_none() {
            return Ok(None);
        }
        let client = waljet_jetstream::connect(&config.nats).await?;
        find_holes(&journal, &StreamOfJournal::on_client(&client, &config.nats, &config.stream), waljet_job::now())
            .await
    })
}

/// Accepts the stream's current holes, giving up their events.
pub fn accept_holes(config: &RelayOptions) -> Call<'_, Result<(), Fault>> {
    Box::pin(async move {
        let Some((journal, holes)) = table(config, None).zip(holes(config).await?) else { return Ok(()) };
        waljet_pipeline::journal::accept_holes(&journal, holes).await
    })
}

/// Counts the events after the sequence `after` that neither the outbox nor the retained WAL has, so that a repair
/// could not restore them. `None` if the journal does not cover all published events, so that they cannot be counted.
pub fn without_rows(config: &RelayOptions, after: u64) -> Call<'_, Result<Option<u64>, Fault>> {
    Box::pin(async move {
        let Some(journal) = table(config, None) else { return Ok(None) };
        let last = checkpointed_sequence(config).await?;
        let Some(head) = usable_head(&journal).await? else { return Ok(None) };
        if !reaches(config, &journal, &head, last).await? {
            return Ok(None);
        }
        let mut reader = JournalReader::new(&journal, None, head.floor.max(after + 1)..=head.end);
        let (mut tables, wal, mut count) = (Tables::new(config), RetainedWal::find(config).await?, 0);
        while let Some(mut entries) = reader.next_entries().await? {
            entries.retain(|entry| entry.origin == EntryOrigin::Row && !head.is_deleted(entry.sequence));
            entries.retain(|entry| !wal.as_ref().is_some_and(|wal| wal.has(entry)));
            count += tables.exist(&entries).await?.into_iter().filter(|exists| !exists).count() as u64;
        }
        Ok(Some(count + reader.unknown()))
    })
}

/// Records what `--accept-gap` is about to accept: the `gap` that would stop the relay, or else the holes. Without a
/// journal, it appears only in the log.
pub(crate) async fn note_accepted(config: &RelayOptions, gap: Call<'_, Option<Fault>>) -> Result<(), Fault> {
    let Some(journal) = table(config, None) else { return Ok(()) };
    // `gap` yields `None` both if there is no gap and if a server does not respond. In the second case this query fails
    // too, and its error is returned below.
    let holes = holes(config).await;
    // If there is a gap, the operator is accepting that, and may never have seen the holes.
    let Some(gap) = gap.await else {
        let Some(holes) = holes? else { return Ok(()) };
        return waljet_pipeline::journal::accept_holes(&journal, holes).await;
    };
    if usable_head(&journal).await?.is_none() {
        return Ok(());
    }
    let Some(stored) = checkpoint::load(config).await? else {
        return Ok(());
    };
    // Clear the boundary (the watermark of rows that a catch-up ignores). The next one then covers the rows that are
    // given up here, so no later catch-up publishes them.
    journal.change(JournalChange::Boundary(None)).await?;
    journal.note_given_up(&format!("{}-{}", gap.code, stored.confirmed.lsn), stored.at).await
}

/// Removes the oldest events from the journal if their rows are gone, up to the sequence `last`.
/// Returns whether this had to scan a whole table for lack of an index.
pub fn trim(config: &RelayOptions, last: u64) -> Call<'_, Result<bool, Fault>> {
    Box::pin(trim_with(config, Tables::new(config), last))
}

/// Like [`trim`], but reuses `tables`, which may already have a connection.
pub(crate) async fn trim_with(config: &RelayOptions, mut tables: Tables<'_>, last: u64) -> Result<bool, Fault> {
    if let Some(journal) = table(config, None)
        && usable_head(&journal).await?.is_some()
    {
        waljet_pipeline::journal::trim(&journal, &mut tables, config.retention.keep, last).await?;
    }
    Ok(tables.were_scanned())
}

/// Removes the pages of expired events up to the sequence `last`. They were kept because the cleanup finds the rows to
/// delete by the ids in them.
///
/// # Errors
///
/// Any database fault. An unusable journal is not an error.
pub async fn release_pages(config: &RelayOptions, last: u64) -> Result<(), Fault> {
    let Some(journal) = table(config, None).filter(|_| deletes_expired_rows(config)) else { return Ok(()) };
    journal.release_pages(last).await.or_else(|fault| if fault.action == Action::Halt { Ok(()) } else { Err(fault) })
}

/// Returns the time from which the cleanup must keep rows, because their events (up to the sequence `last`) have not
/// expired yet. `None` if there is no such event, or without `retention.stream`.
///
/// Rows are not written in the order of their commits. Removing them by their own age would leave holes among the
/// oldest events, at which a new consumer stops.
///
/// # Errors
///
/// The journal cannot be read.
pub async fn before_kept_rows(config: &RelayOptions, last: u64) -> Result<Option<Timestamp>, Fault> {
    let Some(journal) = table(config, None).filter(|_| config.retention.stream) else { return Ok(None) };
    let Some(head) = usable_head(&journal).await?.filter(|head| head.floor <= last) else { return Ok(None) };
    let first = journal.pages(head.floor, 0).await?.first().and_then(|page| page.oldest_row_at.or(page.stored_at));
    let margin = row_margin(config).as_micros() as i64;
    Ok(first.map(|committed| Timestamp(committed.0.saturating_sub(margin))))
}

/// Returns how much longer than its event a row may be kept. See [`before_kept_rows`] for the reason.
pub(crate) fn row_margin(config: &RelayOptions) -> Duration {
    MAX_TRANSACTION_AGE.min(config.retention.keep)
}

/// Adds the last events of a stream that is about to be discarded to the journal, if the database has their rows.
pub fn complete(config: &RelayOptions) -> Call<'_, Result<(), Fault>> {
    Box::pin(async move {
        let Some(journal) = table(config, None) else { return Ok(()) };
        let client = waljet_jetstream::connect(&config.nats).await?;
        let stream = StreamOfJournal::on_client(&client, &config.nats, &config.stream);
        waljet_pipeline::journal::complete(&journal, &stream, &mut Tables::new(config)).await
    })
}

/// Returns whether a refill can restore every message of the stream that the checkpoint refers to.
pub fn covers_stream(config: &RelayOptions) -> Call<'_, Result<bool, Fault>> {
    Box::pin(async move {
        let last = checkpointed_sequence(config).await?;
        let Some(journal) = table(config, None) else { return Ok(last == 0) };
        match usable_head(&journal).await?.filter(|head| !head.is_record_only) {
            Some(head) => reaches(config, &journal, &head, last).await,
            None => Ok(last == 0),
        }
    })
}

/// Returns whether a journal has every event from its floor up to the checkpoint's `last` sequence.
///
/// Read `last` before the `head`. A running relay advances both, so a later checkpoint would be ahead of the head.
async fn reaches(config: &RelayOptions, journal: &JournalTable, head: &Head, last: u64) -> Result<bool, Fault> {
    if last == 0 {
        return Ok(true);
    }
    Ok(head.end >= last && is_of_stream(config, journal, head).await? && journal.last_missing(last).await?.is_none())
}

/// Returns whether a journal belongs to the configured stream. A promoted mirror has another name, but the same events.
async fn is_of_stream(config: &RelayOptions, journal: &JournalTable, head: &Head) -> Result<bool, Fault> {
    if head.stream == config.stream.stream {
        return Ok(true);
    }
    let stream = StreamOfJournal::connect(&config.nats, &config.stream).await?;
    match can_refill(journal, head, &stream, waljet_job::now()).await {
        Err(fault) if fault.code == STREAM_MISSING => Ok(false),
        can_refill => can_refill,
    }
}

/// Returns the last stream sequence that the checkpoint counts as stored, or 0.
async fn checkpointed_sequence(config: &RelayOptions) -> Result<u64, Fault> {
    Ok(checkpoint::load(config).await?.and_then(|checkpoint| checkpoint.stream).map_or(0, |mark| mark.last_sequence))
}
