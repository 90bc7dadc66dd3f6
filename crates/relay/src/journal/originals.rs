//! Rebuilds published messages from outbox rows and dead letters, for example after NATS has lost them. The journal
//! (PostgreSQL's index of published events) has no payloads: each entry only identifies its event.
//!
//! `look_up` starts the query for a batch of entries, and `message` then rebuilds them one by one.

use std::collections::{HashMap, HashSet};

use tokio::task::JoinSet;
use waljet_fault::Fault;
use waljet_pipeline::dead_letter::{DeadLetterRecord, EventIdentity, Scope};
use waljet_pipeline::journal::{EntryOrigin, IdRule, JournalEntry, Originals};
use waljet_pipeline::{OutboundMessage, Restorer};
use waljet_postgres::RowLookup;
use waljet_stream::Part;

use super::retained::RetainedWal;
use crate::dead_letters::RelayDeadLetters;
use crate::{RelayOptions, coverage, patterns};

/// Rebuilds messages from the outbox tables and the store of dead letters.
pub(crate) struct OriginalMessages<'a> {
    config: &'a RelayOptions,
    /// Which part of a message is needed. With only the headers, no payload of a row is read, and the messages get a
    /// placeholder.
    pub(super) part: Part,
    /// How the journal's event ids were made from row ids, if the caller has already read that.
    pub(super) id_rules: Option<Vec<IdRule>>,
    /// The row lookup, and what turns its rows into messages. Opened for the first lost event, since many refills have
    /// nothing to do and need no access to the tables.
    tables: Option<(RowLookup, Restorer)>,
    /// The task that `open_ahead` has started to open `tables` in the background, if any.
    opening: JoinSet<Result<(RowLookup, Restorer), Fault>>,
    dead_letters: RelayDeadLetters,
    /// The dead letters of the entries that the last `look_up` was given.
    letters: HashMap<EventIdentity, DeadLetterRecord>,
    /// The WAL from which a repair takes the events that have no row.
    wal: Option<RetainedWal<'a>>,
}

impl<'a> OriginalMessages<'a> {
    pub(crate) fn new(config: &'a RelayOptions) -> Self {
        let dead_letters = RelayDeadLetters::new(config);
        Self {
            config,
            part: Part::Whole,
            id_rules: None,
            tables: None,
            opening: JoinSet::new(),
            dead_letters,
            letters: HashMap::new(),
            wal: None,
        }
    }

    /// Like [`new`](Self::new), but also uses the retained WAL, so that a repair gives up no event that it still has.
    pub(super) async fn for_repair(config: &'a RelayOptions) -> Result<Self, Fault> {
        Ok(Self { wal: RetainedWal::find(config).await?, ..Self::new(config) })
    }

    /// Starts connecting in the background while the caller is still reading the journal.
    pub(super) fn open_ahead(&mut self, rules: Vec<IdRule>) {
        let config = self.config.clone();
        self.opening.spawn(async move { OriginalMessages::open(&config, Some(rules)).await });
    }

    async fn open(config: &RelayOptions, rules: Option<Vec<IdRule>>) -> Result<(RowLookup, Restorer), Fault> {
        let config = &Box::new(readable(config).await?);
        let rules = if let Some(rules) = rules { rules } else { super::id_rules(config).await? };
        let rows = RowLookup::open(&config.source, &config.outbox).await?.with_id_rules(&rules, &config.outbox);
        let restorer = Restorer::new(config.message_options(), &rows.layouts())?;
        Ok((rows, restorer))
    }
}

impl Originals for OriginalMessages<'_> {
    async fn look_up(&mut self, entries: &[JournalEntry]) -> Result<(), Fault> {
        self.letters.clear();
        // Some events were published by the retry of a dead letter (an event that had failed). Load those records too.
        let wanted: HashSet<EventIdentity> =
            entries.iter().filter(|entry| entry.origin != EntryOrigin::Row).map(dead_letter_key).collect();
        if !wanted.is_empty() {
            let keep = |record: DeadLetterRecord| {
                let key = record.letter.event_identity();
                self.letters.extend(wanted.contains(&key).then_some((key, record)));
            };
            self.dead_letters.list(&Scope::All, keep).await?;
        }
        // Use the connection from `open_ahead` if there is one, and otherwise open it on first use.
        if let Some(Ok(opened)) = self.opening.join_next().await {
            self.tables = Some(opened?);
        }
        // The row of a table that has appeared since would look deleted.
        if let Some((rows, _)) = &self.tables
            && self.config.outbox.has_patterns()
            && !rows.has_tables(&Box::pin(readable(self.config)).await?.source)
        {
            self.tables = None;
        }
        let (rows, _) = match &mut self.tables {
            Some(tables) => tables,
            None => self.tables.insert(Self::open(self.config, self.id_rules.take()).await?),
        };
        rows.reads_payloads = self.part == Part::Whole;
        rows.begin(entries).await
    }

    async fn message(&mut self, index: usize, entry: &JournalEntry) -> Result<Option<OutboundMessage>, Fault> {
        let Some((rows, restorer)) = &mut self.tables else { return Ok(None) };
        let record = if entry.origin == EntryOrigin::Row { None } else { self.letters.remove(&dead_letter_key(entry)) };
        // Prefer the row unless an operator has edited the event, so that data erased from the row stays erased.
        if !record.as_ref().is_some_and(DeadLetterRecord::is_edited)
            && let Some((table, row)) = rows.row(index).await?
            && let Some(ids) = rows.ids_of(entry, table)
        {
            restorer.use_ids(table, ids);
            return Ok(restorer.of_row(table, &row, entry));
        }
        let Some(mut record) = record else {
            let Some(wal) = &mut self.wal else { return Ok(None) };
            return Box::pin(wal.message(entry)).await;
        };
        record.letter.event.payload = self.dead_letters.payload(record.number).await?;
        // A dead letter that had a payload, but no longer has it, cannot be rebuilt.
        let is_whole = record.letter.event.payload.is_some() || record.payload_bytes.is_none();
        Ok(restorer.of_dead_letter(&record.letter, entry).filter(|_| is_whole))
    }
}

/// Returns the options for the tables that can be read now. A reader of the archive keeps its options while tables come
/// and go, and its role may not see their records.
async fn readable(config: &RelayOptions) -> Result<RelayOptions, Fault> {
    let config = patterns::expand(config).await?;
    Ok(match coverage::read(&config).await {
        Ok(changes) => coverage::narrowed(&config, changes),
        Err(_) => config,
    })
}

/// Returns the key by which an entry's dead letter is found: its WAL position and commit time.
fn dead_letter_key(entry: &JournalEntry) -> EventIdentity {
    (entry.position.commit_lsn, entry.position.ordinal, entry.commit_time)
}
