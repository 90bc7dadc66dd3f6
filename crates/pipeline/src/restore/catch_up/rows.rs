//! Decides which rows of the outbox tables count as stored, so that a *catch-up* (publishing missing events from the
//! tables) skips them.
//!
//! A row counts as stored if the PostgreSQL snapshot in the relay's checkpoint (`stored` below) shows it, or if the
//! stream has its id. Both can be wrong: a database that was restored uses transaction ids and serial numbers again,
//! and a table may have the same id twice. The functions here detect these cases before the catch-up publishes
//! anything. They query PostgreSQL and NATS through the [`Rows`] trait, so that they also run in the simulation.
//!
//! The *journal* is the index of published events, and a *history* is a cluster and timeline.

use std::collections::HashSet;
use std::future::Future;

use serde::Serialize;
use tracing::warn;
use waljet_event::{Lsn, Position, Timestamp};
use waljet_fault::Remedy::{AcceptGap, CatchUp};
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, Hint, hint};

use super::KeptSlot;
use crate::diagnosis::catch_up::DatabaseHistory;
use crate::error::{CATCH_UP_BLIND, DROP_SLOT_WARNING, PUBLICATION_MISSING, SAME_ID};
use crate::id_map::IdMap;
use crate::journal::{Head, TableLimits};
use crate::{BrokerView, Checkpoint, IdDigest, IdSet, Identity, Visible};

/// How many microseconds the clock of a service that sets the time of its rows may be ahead of the database's. A
/// restore takes longer.
const MAX_CLOCK_SKEW_MICROS: i64 = 100_000;

/// The hint for rows that seem to reuse the ids of lost events. A wrong or missing timestamp can also make a stored row
/// look like such a row.
const COMPARE: &str = "compare these rows with the messages of the same ids (waljet tail); delete a row that is the \
                       same event, and give the others new ids";

/// Returns the hint for what to do after the ids were corrected.
fn repeat() -> Hint {
    hint!("then repeat: {}; or continue without them: {}", CatchUp, AcceptGap)
}

/// The id of a row, for messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowId {
    /// The name of its table.
    pub table: String,
    /// The id as text.
    pub id: String,
}

/// A row whose id is in the stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownId {
    /// The row.
    pub row: RowId,
    /// When it was inserted, if the table has a column for that.
    pub created_at: Option<Timestamp>,
    /// The position of the event that has this id.
    pub position: Position,
    /// When that event was committed.
    pub committed_at: Timestamp,
}

/// What a stream has after the last message that it removed.
#[derive(Clone, Debug, Default)]
pub struct RetainedRange {
    /// The events. Dead letters that an operator has retried are left out: their rows may be far older.
    pub events: RetainedEvents,
    /// The ids of the dead letters that were published after the last removed message, and that the stream lacks.
    pub lost_dead_letters: HashSet<IdDigest>,
}

/// The ids of events, each with its place in the order of the stream.
#[derive(Clone, Debug, Default)]
pub struct RetainedEvents {
    /// The first and the last place of each id, counted from 0.
    places: IdMap<2>,
    count: u64,
}

impl RetainedEvents {
    /// Adds the next event.
    pub fn push(&mut self, id: IdDigest) {
        let first = self.places(&id).map_or(self.count, |[first, _]| first);
        self.places.insert(id, [first, self.count]);
        self.count += 1;
    }

    /// Returns the number of events.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns the first and the last place of an id.
    #[must_use]
    pub fn places(&self, id: &IdDigest) -> Option<[u64; 2]> {
        self.places.get(id)
    }
}

/// What a row shows about its age. A value is `None` if the table has no such column.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RowAge {
    /// The row's number in insertion order.
    pub sequence: Option<i64>,
    /// The value of its time column, in microseconds since 1970. A local time is read as UTC, so this can be compared
    /// only with other values of that column.
    pub created_at: Option<i64>,
    /// When it was inserted, for a comparison with a clock. Also `None` if the column's time zone is not known.
    pub inserted_at: Option<i64>,
    /// The transaction that inserted it, in whichever cluster.
    pub xid: Option<u64>,
    /// Whether this cluster wrote it before the `snapshot` that was passed to `Rows::ages`.
    pub is_before_snapshot: bool,
    /// Whether its table is new to the relay, so that its event cannot have expired, however old the row is.
    pub is_of_new_table: bool,
}

/// What a catch-up has to publish. Scripts rely on the member names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Missing {
    /// The rows whose events the stream lacks. A dry run leaves out those that a rule will drop.
    pub rows: u64,
    /// The aggregates with several such rows, if no column shows their order.
    pub uncertain_aggregates: u64,
    /// Additional rows that may or may not have been published. The catch-up stops until `postgres.in_doubt` is set.
    pub rows_in_doubt: u64,
    /// The maximum number of lost messages that are first restored from the journal of published events.
    pub refill: u64,
}

/// Queries about the rows of the tables and the events of the stream. Where a method takes the snapshot `stored`, it
/// leaves out the rows that are visible in it.
pub trait Rows {
    /// Returns the name of the stream, for messages.
    fn stream_name(&self) -> &str;

    /// Returns the names of the tables, for messages.
    fn table_names(&self) -> String;

    /// Returns whether each table has a column with the order of its rows.
    fn has_order(&self) -> bool;

    /// Counts the rows for whose event `is_missing` holds.
    fn count_missing(
        &self,
        stored: Option<&Visible>,
        is_missing: impl Fn(IdDigest) -> bool,
    ) -> impl Future<Output = Result<Missing, Fault>>;

    /// Returns whether the stream has removed no event of this relay.
    fn stream_has_all(&self) -> impl Future<Output = Result<bool, Fault>> {
        async { self.broker().is_whole().await }
    }

    /// Returns the last sequence that the stream of a journal had before the relay began; 0 if that is not known.
    fn sequence_before_relay(&self, _journal: &Head) -> u64 {
        0
    }

    /// Converts stored limits (the high watermarks of published rows) to those that apply to the configured columns.
    fn fit(&self, limits: TableLimits) -> TableLimits {
        limits
    }

    /// Returns a view of the stream and the dead letters.
    fn broker(&self) -> impl BrokerView;

    /// Reads what the stream has after the last message that it removed.
    fn remains(&self) -> impl Future<Output = Result<RetainedRange, Fault>>;

    /// Reads the id of each row, with the transaction that wrote it.
    fn transactions_of_rows(&self, each: impl FnMut(IdDigest, u64)) -> impl Future<Output = Result<(), Fault>>;

    /// Excludes the rows within these limits from all later results and from the snapshot. This is only an
    /// optimization.
    fn leave_out(&mut self, limits: &TableLimits);

    /// Passes each row to `each`: the key of its table in [`TableLimits`], its id and its age. `snapshot` is the one
    /// that `RowAge::is_before_snapshot` refers to.
    fn ages(
        &self,
        stored: Option<&Visible>,
        snapshot: Option<&Visible>,
        each: impl FnMut(&str, IdDigest, RowAge),
    ) -> impl Future<Output = Result<(), Fault>>;

    /// Reads the ids of the rows whose events are open dead letters.
    fn open_dead_letters(&self, stored: Option<&Visible>) -> impl Future<Output = Result<HashSet<IdDigest>, Fault>>;

    /// Returns whether the server may have reused transaction ids that `snapshot` shows as ended, after the time `at`.
    fn may_reuse_xids(&self, snapshot: &Visible, at: Timestamp) -> impl Future<Output = Result<bool, Fault>>;

    /// Returns whether rows that a snapshot shows were updated after it, or came from another cluster. These two cases
    /// look the same.
    fn has_copied_rows(&self, snapshot: &Visible) -> impl Future<Output = Result<bool, Fault>>;

    /// Reads the ids of the rows, once the transactions that are writing to the tables have ended.
    fn ids_in_tables(&self, stored: &Visible) -> impl Future<Output = Result<IdSet, Fault>>;

    /// Reads the ids of the stream's events and of the dead letters that were not published, from a position on.
    fn ids_stored(&self, from: &Position) -> impl Future<Output = Result<IdSet, Fault>>;

    /// Reads the original row ids of dead letters whose ids were edited. The journal has only the new id of such an
    /// event.
    fn ids_before_edits(&self) -> impl Future<Output = Result<Vec<IdDigest>, Fault>> {
        async { Ok(Vec::new()) }
    }

    /// Reads the ids of the events that the slot will send.
    fn ids_in_slot(&self, slot: &KeptSlot, each: impl FnMut(IdDigest)) -> impl Future<Output = Result<(), Fault>>;

    /// Finds a row whose id another row of its table has, too.
    fn repeated_id(&self, stored: Option<&Visible>) -> impl Future<Output = Result<Option<RowId>, Fault>>;

    /// Reads the rows whose ids are in the stream, oldest first. Uuids are left out: they are never used again.
    fn rows_with_ids_in_stream(
        &self,
        stored: Option<&Visible>,
        each: impl FnMut(KnownId),
    ) -> impl Future<Output = Result<(), Fault>>;
}

/// Returns the snapshot of a checkpoint, if every row that it shows is stored. With `None`, the caller must compare all
/// rows with the ids in the stream.
pub(super) async fn certainly_stored(
    backend: &impl Rows,
    checkpoint: &Checkpoint,
    may_be_of_another_history: bool,
) -> Result<Option<Visible>, Fault> {
    let Some(snapshot) = &checkpoint.visible else { return Ok(None) };
    // A snapshot from before a restore may show transaction ids that new rows have reused. Comparing all rows by id
    // avoids that risk, and is safe as long as the stream has removed no message.
    if may_be_of_another_history
        && (backend.broker().is_whole().await? || backend.may_reuse_xids(snapshot, checkpoint.at).await?)
    {
        return Ok(None);
    }
    if backend.has_copied_rows(snapshot).await? {
        if backend.broker().is_whole().await? {
            return Ok(None);
        }
        warn!(
            table = backend.table_names(),
            "rows were updated or copied from another cluster, and the stream no longer holds all events: rows whose \
             transaction id is covered by the checkpoint are treated as stored"
        );
    }
    Ok(Some(snapshot.clone()))
}

/// Returns the snapshot of a checkpoint, unless rows or transaction ids look like those of another cluster. Comparing
/// system identifiers is not enough, since clusters from one disk image share theirs. If the relay's slot still exists
/// (`kept`), the transaction ids are those of the same cluster, and only the rows are checked.
pub(super) async fn of_this_cluster(
    backend: &impl Rows,
    checkpoint: &Checkpoint,
    kept: Option<&KeptSlot>,
) -> Result<Option<Visible>, Fault> {
    let Some(snapshot) = &checkpoint.visible else { return Ok(None) };
    let is_foreign = kept.is_none() && backend.may_reuse_xids(snapshot, checkpoint.at).await?
        || backend.has_copied_rows(snapshot).await?;
    Ok((!is_foreign).then(|| snapshot.clone()))
}

/// Returns whether each row is stored, or will be sent by the slot.
pub(super) async fn nothing_is_missing(
    backend: &impl Rows,
    server: &Identity,
    slot: &KeptSlot,
    stored: &Visible,
) -> Result<bool, Fault> {
    let rows = backend.ids_in_tables(stored).await?;
    let found = backend.ids_stored(&Position { history: server.history, commit_lsn: stored.after, ordinal: 0 }).await?;
    let missing: IdSet = rows.iter().filter(|id| !found.contains(id)).collect();
    if missing.is_empty() {
        return Ok(true);
    }
    let mut in_slot = IdSet::default();
    match backend.ids_in_slot(slot, |id| in_slot.insert(id)).await {
        Ok(()) => Ok(missing.iter().all(|id| in_slot.contains(&id))),
        Err(fault) if fault.code == PUBLICATION_MISSING && slot.goes_past => Ok(false),
        Err(fault) => Err(fault),
    }
}

/// Refuses to compare all rows with a stream that has removed messages, because their events would be sent again.
pub(super) async fn check_comparable(backend: &impl Rows, stored: Option<&Visible>) -> Result<(), Fault> {
    if stored.is_some() || backend.stream_has_all().await? {
        return Ok(());
    }
    let (stream, tables) = (backend.stream_name(), backend.table_names());
    let what = format!(
        "stream {stream:?} no longer holds all messages that it received, and the checkpoint does not show which rows \
         of {tables} are stored"
    );
    Err(Fault::new(CATCH_UP_BLIND, what)
        .hint(hint!(
            "find out since when consumers lack events, publish these with {} (webhooks and the consumer crate accept \
             a replay only if you first list its --run in deliver.replays or .replay()), then continue with {}; if the \
             slot is lost, first run {} and {} ({DROP_SLOT_WARNING})",
            command("replay --since TIME --yes"),
            AcceptGap,
            command("slot drop --yes"),
            command("slot create")
        ))
        .asking_for(AcceptGap))
}

/// Rejects two rows with one id: the second one would count as stored.
pub(super) async fn check_unique_ids(backend: &impl Rows, stored: Option<&Visible>) -> Result<(), Fault> {
    let Some(RowId { table, id }) = backend.repeated_id(stored).await? else { return Ok(()) };
    let what = format!("several rows of table {table} have the id {id:?}, and only one of them would be published");
    Err(Fault::acting(SAME_ID, Action::Gap, what)
        .hint(hint!("give these rows different ids, {}", repeat()))
        .asking_for(AcceptGap))
}

/// Refuses to continue with the slot of a database that went back, if new rows have the ids of lost events. Consumers
/// would take them for those events. Changing the rows does not help, because the slot sends them as they were
/// inserted.
pub(super) async fn check_ids_in_slot(
    backend: &impl Rows,
    server: &Identity,
    stored: Option<&Visible>,
) -> Result<(), Fault> {
    // Report only certain reuse. The slot identifies events by position, so an undetected reuse loses no event.
    let ids = ReusedIds { server, history: DatabaseHistory::Unknown, verified_to: Lsn::ZERO };
    ids.find(backend, stored).await?.map_or(Ok(()), |fault| {
        Err(fault.hint(hint!(
            "{COMPARE}; drop the slot, which has the old ids ({DROP_SLOT_WARNING}): {}; then repeat: {}",
            command("slot drop --yes"),
            CatchUp
        )))
    })
}

/// Finds rows that have the ids of events which the database lost. They would count as stored.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReusedIds<'a> {
    pub(super) server: &'a Identity,
    pub(super) history: DatabaseHistory,
    /// The database has lost nothing before this position.
    pub(super) verified_to: Lsn,
}

impl ReusedIds<'_> {
    /// Returns an error if there is such a row.
    pub(super) async fn check(&self, backend: &impl Rows, stored: Option<&Visible>) -> Result<(), Fault> {
        self.find(backend, stored)
            .await?
            .map_or(Ok(()), |fault| Err(fault.hint(hint!("{COMPARE}; {}", repeat())).asking_for(AcceptGap)))
    }

    /// Returns the fault that names the first such row, and counts those of its table.
    async fn find(&self, backend: &impl Rows, stored: Option<&Visible>) -> Result<Option<Fault>, Fault> {
        if self.history == DatabaseHistory::Whole {
            return Ok(None);
        }
        let (mut first, mut rows) = (None, 0_u64);
        // Remember the first reused row, and count only the reused rows of the same table.
        let count = |known: KnownId| {
            if self.is_reused(&known) {
                rows += u64::from(first.get_or_insert_with(|| known.row.clone()).table == known.row.table);
            }
        };
        backend.rows_with_ids_in_stream(stored, count).await?;
        Ok(first.map(|RowId { table, id }| {
            let what = format!(
                "{rows} rows of table {table} seem to be other events than those with the same ids in the stream, the \
                 first is {id:?}: the database has lost events, and has probably reused their ids"
            );
            Fault::acting(SAME_ID, Action::Gap, what)
        }))
    }

    /// Returns whether a row seems to be another event than the one with its id in the stream.
    fn is_reused(&self, known: &KnownId) -> bool {
        let KnownId { created_at, position, committed_at, .. } = known;
        // The row of an event that came from the table may be much older than its position, and may have survived.
        let is_of_this_cluster = position.history.system_id == self.server.history.system_id;
        let is_from_wal = is_of_this_cluster && !position.is_from_table() && !position.is_polled();
        // The server no longer has the event's transaction, so the row must have been written after the restore.
        if is_from_wal && !self.server.covers(position) {
            return true;
        }
        match created_at {
            // A row that was inserted after the event was committed cannot be that event's row.
            Some(created_at) => created_at.0 > committed_at.0.saturating_add(MAX_CLOCK_SKEW_MICROS),
            // The row has no timestamp, and its event was polled. The position then belongs to the poll, not to the
            // row's commit, so assume reuse only if the database is known to have lost transactions.
            None if position.is_polled() => {
                self.history == DatabaseHistory::Lost && is_of_this_cluster && position.commit_lsn >= self.verified_to
            }
            // The row has no timestamp. Within one timeline, nothing shows how far the database went back, so assume
            // reuse for all events past the verified position. That is better than losing an event.
            None => {
                let unverified = position.history == self.server.history && position.commit_lsn >= self.verified_to;
                self.history == DatabaseHistory::Lost && is_from_wal && unverified
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use waljet_event::History;

    use super::*;

    /// Judges a row, for a server that was promoted at 3000 and is proven up to 4000. The event was committed in second
    /// 10.
    fn is_reused(history: DatabaseHistory, (timeline, lsn): (u32, u64), created_in_second: Option<i64>) -> bool {
        let server = Identity {
            history: History { system_id: 1, timeline: 2 },
            wal_end: Lsn(9000),
            switch_points: vec![(1, Lsn(3000))],
            slot_confirmed: Lsn::ZERO,
            handed_over: false,
            publication: None,
            skipped: false,
        };
        ReusedIds { server: &server, history, verified_to: Lsn(4000) }.is_reused(&KnownId {
            row: RowId { table: "outbox".into(), id: "7".into() },
            created_at: created_in_second.map(|second| Timestamp(second * 1_000_000)),
            position: Position { history: History { system_id: 1, timeline }, commit_lsn: Lsn(lsn), ordinal: 0 },
            committed_at: Timestamp(10_000_000),
        })
    }

    #[test]
    fn a_row_that_is_younger_than_the_event_with_its_id_is_another_event() {
        assert!(is_reused(DatabaseHistory::Unknown, (2, 4800), Some(11)));
        assert!(!is_reused(DatabaseHistory::Lost, (2, 4800), Some(10)));
    }

    #[test]
    fn no_row_belongs_to_an_event_that_the_promoted_server_never_had() {
        assert!(
            is_reused(DatabaseHistory::Unknown, (1, 3200), None)
                && is_reused(DatabaseHistory::Lost, (1, 3200), Some(9))
        );
        assert!(!is_reused(DatabaseHistory::Lost, (1, 2400), None));
        assert!(!is_reused(DatabaseHistory::Lost, (1, 3199), Some(9)), "it was published from the table");
    }

    #[test]
    fn without_a_time_each_unproven_event_of_a_lost_history_is_in_doubt() {
        assert!(is_reused(DatabaseHistory::Lost, (2, 4800), None));
        assert!(
            !is_reused(DatabaseHistory::Lost, (2, 3200), None) && !is_reused(DatabaseHistory::Unknown, (2, 4800), None)
        );
    }
}
