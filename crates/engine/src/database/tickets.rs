//! Tickets (fencing tokens) for workers. The owner (the dispatcher that runs the consumer) sends a ticket with each
//! task. The worker passes it to `waljet.claim` at the start of its transaction, which *claims* the events: it marks
//! them as done in that transaction. The database rejects the tickets of a former owner.
//!
//! This module issues and invalidates tickets, and checks which events workers have committed.

use std::collections::HashSet;
use std::time::Duration;

use waljet_schema::LOCK;
use waljet_stream::Event;

use super::termination::end_transactions;
use super::{NO_FULL_SCAN, OwnerToken, list};
use crate::rules::{EventLocation, IdHash, Position, Work};
use crate::sql::{Connection, SqlError};

/// The server's statement timeout is this much longer than the handler's timeout, so that the handler's is the one
/// reported.
const STATEMENT_TIMEOUT_MARGIN: Duration = Duration::from_secs(1);

/// Issues tickets. The owner's connection holds an advisory lock on a random number, and `waljet.claim` accepts the
/// owner's tickets only while that lock is held.
///
/// Tickets for events in the stream are issued in *series* (generations), each with its own lock. So the owner can
/// invalidate an old series, and then delete the rows of `consumer_done` that prevented its tickets from being claimed
/// twice. A ticket for stored events needs no such row, and may belong to a long job, so it names the random number
/// itself.
#[derive(Clone, Copy, Debug)]
pub struct Issuer {
    /// The fencing token of this owner.
    pub owned: OwnerToken,
    /// The random number on which the owner holds the lock.
    pub token: i64,
    /// The series of new tickets, counted from 1. The previous series is still valid too.
    series: u32,
}

/// The previous series of tickets, once no open task needs its lock.
#[derive(Debug)]
pub struct FormerSeries {
    /// The number of the last task in the series.
    pub last_task: u64,
    /// The tasks that are open.
    pub open: Vec<u64>,
    /// The sequences whose rows in `waljet.consumer_done` are needed only to reject tickets of this series and older
    /// ones.
    pub kept: Vec<u64>,
}

impl Issuer {
    /// Locks a new random number and the first series. Also deletes the rows of `consumer_done` up to `position`, which
    /// former owners had to keep.
    pub(crate) async fn begin(
        owned: OwnerToken,
        tx: &mut dyn Connection,
        position: Position,
    ) -> Result<Self, SqlError> {
        let consumer = owned.consumer;
        let sequence = position.sequence;
        // The token is the last 15 hex digits of a UUID, which are all random. So it is a positive number of 60 bits.
        let statements = format!(
            "DELETE FROM waljet.consumer_done WHERE consumer = {consumer} AND sequence <= {sequence};
            WITH random AS MATERIALIZED (
                SELECT ('x' || right(replace(gen_random_uuid()::text, '-', ''), 15))::bit(60)::bigint AS token)
            SELECT token FROM random WHERE pg_try_advisory_lock(token)"
        );
        let token = tx.rows(&statements, &[]).await?.pop().ok_or_else(SqlError::no_answer)?.get(0)?;
        Self { owned, token, series: 0 }.begin_series(tx).await
    }

    /// Locks the next series.
    pub(crate) async fn begin_series(self, tx: &mut dyn Connection) -> Result<Self, SqlError> {
        let series = self.series + 1;
        let statement = format!("SELECT '' WHERE pg_try_advisory_lock({})", self.lock_key_of(series));
        tx.rows(&statement, &[]).await?.pop().map(|_| Self { series, ..self }).ok_or_else(SqlError::no_answer)
    }

    /// Makes the tickets of the former series invalid, and deletes the rows in `former.kept`. Returns false if those
    /// rows must stay for now, because a claim with such a ticket may still be running.
    pub(crate) async fn end_series(self, tx: &mut dyn Connection, former: &FormerSeries) -> Result<bool, SqlError> {
        if self.series > 1 {
            tx.rows(&format!("SELECT pg_advisory_unlock({})", self.lock_key_of(self.series - 1)), &[]).await?;
        }
        // A claim may have checked the series' lock just before the unlock, and still be about to insert its row. If
        // the kept row were deleted now, that insert would succeed, and the event would be processed twice. Such a
        // claim already holds the consumer's lock. So look for a holder of that lock without the label (an advisory
        // lock that names its task) of a task that is newer or still open.
        //
        // `pg_locks` shows the two keys of a label as `classid` (the upper half of the token) and `objid` (the task).
        let consumer = self.owned.consumer;
        let label_class = self.token >> 32;
        let last = former.last_task;
        let open = list(former.open.iter());
        let kept = list(former.kept.iter());
        let late_claims = format!(
            "SELECT '' FROM pg_locks
            WHERE locktype = 'advisory' AND objsubid = 2 AND pid IS DISTINCT FROM pg_backend_pid()
                AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
            GROUP BY virtualtransaction HAVING bool_or(classid = {LOCK} AND objid = {consumer})
                AND NOT bool_or(classid = {label_class} AND (objid > {last} OR objid = ANY ('{{{open}}}')))"
        );
        if !tx.rows(&late_claims, &[]).await?.is_empty() {
            return Ok(false);
        }
        let statement =
            format!("DELETE FROM waljet.consumer_done WHERE consumer = {consumer} AND sequence = ANY ('{{{kept}}}')");
        tx.rows(&statement, &[]).await.map(|_| true)
    }

    /// Returns the advisory lock key of a series. The upper 32 bits are the same for all series, because the labels of
    /// tasks are built from them.
    fn lock_key_of(self, series: u32) -> i64 {
        self.token ^ i64::from(series)
    }

    /// Returns the ticket for a task, which is the argument of `waljet.claim`.
    ///
    /// It is a list of numbers: consumer, epoch, lock, task, timeout in ms, the count of events from the stream
    /// (negated, to say that they have fingerprints), their sequences, times, fingerprints and id hashes, and the row
    /// numbers of stored events.
    pub fn ticket(self, task: u64, timeout: Duration, events: &[Work<Event>]) -> String {
        let OwnerToken { consumer, epoch } = self.owned;
        let limit = (timeout + STATEMENT_TIMEOUT_MARGIN).as_millis();
        let (streamed, stored) = split_by_location(&events.iter().map(|work| work.location).collect::<Vec<_>>());
        let sequences = streamed.iter().map(|position| position.sequence.cast_signed());
        let times = streamed.iter().map(|position| position.stored_at);
        let fingerprints = streamed.iter().map(|position| position.fingerprint);
        let events_with_id_hash = events.iter().filter(|work| matches!(work.location, EventLocation::Stream(_)));
        let id_hashes = events_with_id_hash.map(|work| IdHash::of(work.message.id()).0);
        let events = list(sequences.chain(times).chain(fingerprints).chain(id_hashes).chain(stored));
        let sign = if streamed.is_empty() { "" } else { "-" };
        let lock = if streamed.is_empty() { self.token } else { self.lock_key_of(self.series) };
        format!("{consumer},{epoch},{lock},{task},{limit},{sign}{},{events}", streamed.len())
    }

    /// Terminates the workers' transactions for the tasks numbered up to `last`, except for the tasks in `open`.
    pub(crate) async fn end_others(self, tx: &mut dyn Connection, open: &[u64], last: u64) -> Result<(), SqlError> {
        let tasks = format!(
            "classid = {} AND objid <= {last} AND objid <> ALL ('{{{}}}')",
            self.token >> 32,
            list(open.iter())
        );
        end_transactions(tx, &tasks).await
    }
}

impl OwnerToken {
    /// Returns the subset of `events` whose transactions have committed.
    pub(crate) async fn committed(
        self,
        db: &mut dyn Connection,
        events: &[EventLocation],
    ) -> Result<HashSet<EventLocation>, SqlError> {
        let (streamed, stored) = split_by_location(events);
        let mut committed = HashSet::new();
        if !streamed.is_empty() {
            let statement = format!(
                "{NO_FULL_SCAN}; SELECT sequence, stored_at FROM waljet.consumer_done
                WHERE consumer = {} AND sequence = ANY ('{{{}}}')",
                self.consumer,
                list(streamed.iter().map(|position| position.sequence))
            );
            let mut marks = HashSet::new();
            for row in db.rows(&statement, &[]).await? {
                marks.insert((row.get(0)?, row.get(1)?));
            }
            let marked =
                streamed.into_iter().filter(|position| marks.contains(&(position.sequence, position.stored_at)));
            committed.extend(marked.map(EventLocation::Stream));
        }
        // A stored event has committed if its row is gone.
        if !stored.is_empty() {
            let numbers = list(stored.iter());
            committed.extend(stored.into_iter().map(EventLocation::Stored));
            let statement = format!(
                "{NO_FULL_SCAN}; SELECT number FROM waljet.consumer_event WHERE number = ANY ('{{{numbers}}}')"
            );
            for row in db.rows(&statement, &[]).await? {
                committed.remove(&EventLocation::Stored(row.get(0)?));
            }
        }
        Ok(committed)
    }
}

/// Returns the positions of the events of the stream, and the rows of the stored ones.
fn split_by_location(events: &[EventLocation]) -> (Vec<Position>, Vec<i64>) {
    let mut streamed = Vec::new();
    let mut stored = Vec::new();
    for event in events {
        match *event {
            EventLocation::Stream(position) => streamed.push(position),
            EventLocation::Stored(row) => stored.push(row),
        }
    }
    (streamed, stored)
}
