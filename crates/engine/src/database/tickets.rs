//! What the owner needs from the database if it gives its events to workers.

use std::collections::HashSet;
use std::fmt::Display;
use std::time::Duration;

use waljet_fault::hint::command;
use waljet_fault::{INSUFFICIENT_PRIVILEGE, hint};
use waljet_schema::LOCK;
use waljet_stream::Event;

use super::{NO_FULL_SCAN, Owned};
use crate::LOG;
use crate::rules::{EventLocation, IdHash, Position, Work};
use crate::sql::{Connection, SqlError};

/// The server's limit for a statement is this much longer than the handler's, so that the handler's is reported.
const SERVER_MARGIN: Duration = Duration::from_secs(1);

/// An owner whose connection holds a lock on a random number. `waljet.claim` accepts its tickets only while it does.
///
/// The tickets for events of the stream come in *series*, each with a lock of its own. So the owner can make old ones
/// invalid, and delete the marks that have guarded against them. A ticket for stored events needs no mark, and may
/// belong to a long job, so it names the random number itself.
#[derive(Clone, Copy, Debug)]
pub struct Issuer {
    /// Proves that this process is the owner.
    pub owned: Owned,
    /// The random number.
    pub token: i64,
    /// The series of new tickets, counted from 1. The one before it is still valid, too.
    series: u32,
}

/// The series of tickets before the present one, when no open task needs its lock any more.
#[derive(Debug)]
pub struct FormerSeries {
    /// Its last task.
    pub last_task: u64,
    /// The tasks that are open.
    pub open: Vec<u64>,
    /// The sequences whose rows in `waljet.consumer_done` guard only against its tickets and older ones.
    pub kept: Vec<u64>,
}

impl Issuer {
    /// Takes the locks, and deletes the rows that former owners had to keep.
    pub(crate) async fn begin(owned: Owned, tx: &mut dyn Connection, position: Position) -> Result<Self, SqlError> {
        let consumer = owned.consumer;
        let sequence = position.sequence;
        // The positive numbers of 60 bits: these digits of a UUID are random.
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
        let statement = format!("SELECT '' WHERE pg_try_advisory_lock({})", self.lock_of(series));
        tx.rows(&statement, &[]).await?.pop().map(|_| Self { series, ..self }).ok_or_else(SqlError::no_answer)
    }

    /// Makes the tickets of the former series invalid. Returns whether it could also delete the rows that were kept.
    pub(crate) async fn end_series(self, tx: &mut dyn Connection, former: &FormerSeries) -> Result<bool, SqlError> {
        if self.series > 1 {
            tx.rows(&format!("SELECT pg_advisory_unlock({})", self.lock_of(self.series - 1)), &[]).await?;
        }
        // A claim may have tested that lock just before, and still be about to insert its mark. It holds the consumer's
        // lock by then. So each holder of that has to show the label of a harmless task.
        let (consumer, labels, last) = (self.owned.consumer, self.token >> 32, former.last_task);
        let (open, kept) = (list(former.open.iter()), list(former.kept.iter()));
        let late_claims = format!(
            "SELECT '' FROM pg_locks
            WHERE locktype = 'advisory' AND objsubid = 2 AND pid IS DISTINCT FROM pg_backend_pid()
                AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
            GROUP BY virtualtransaction HAVING bool_or(classid = {LOCK} AND objid = {consumer})
                AND NOT bool_or(classid = {labels} AND (objid > {last} OR objid = ANY ('{{{open}}}')))"
        );
        if !tx.rows(&late_claims, &[]).await?.is_empty() {
            return Ok(false);
        }
        let statement =
            format!("DELETE FROM waljet.consumer_done WHERE consumer = {consumer} AND sequence = ANY ('{{{kept}}}')");
        tx.rows(&statement, &[]).await.map(|_| true)
    }

    /// The upper half is the same for all series, because the labels of tasks are made of it.
    fn lock_of(self, series: u32) -> i64 {
        self.token ^ i64::from(series)
    }

    /// Returns the argument of `waljet.claim`.
    pub fn ticket(self, task: u64, timeout: Duration, events: &[Work<Event>]) -> String {
        let Owned { consumer, epoch, has_fingerprints, has_id_hashes, .. } = self.owned;
        let limit = (timeout + SERVER_MARGIN).as_millis();
        let (streamed, stored) = split(&events.iter().map(|work| work.location).collect::<Vec<_>>());
        let sequences = streamed.iter().map(|position| position.sequence.cast_signed());
        let times = streamed.iter().map(|position| position.stored_at);
        let fingerprints = streamed.iter().filter(|_| has_fingerprints).map(|position| position.fingerprint);
        let with_id = events.iter().filter(|work| has_id_hashes && matches!(work.location, EventLocation::Stream(_)));
        let id_hashes = with_id.map(|work| IdHash::of(work.message.id()).0);
        let events = list(sequences.chain(times).chain(fingerprints).chain(id_hashes).chain(stored));
        let sign = if has_fingerprints && !streamed.is_empty() { "-" } else { "" };
        let lock = if streamed.is_empty() { self.token } else { self.lock_of(self.series) };
        format!("{consumer},{epoch},{lock},{task},{limit},{sign}{},{events}", streamed.len())
    }

    /// Ends the transactions of the tasks up to `last` that are not `open`.
    pub(crate) async fn end_others(self, tx: &mut dyn Connection, open: &[u64], last: u64) -> Result<(), SqlError> {
        let tasks = format!(
            "classid = {} AND objid <= {last} AND objid <> ALL ('{{{}}}')",
            self.token >> 32,
            list(open.iter())
        );
        end_transactions(tx, &tasks).await
    }
}

/// Ends all transactions of the workers of a former owner.
pub(super) async fn end_former(tx: &mut dyn Connection, consumer: i32) -> Result<(), SqlError> {
    end_transactions(tx, &format!("classid = {LOCK} AND objid = {consumer}")).await
}

/// Ends the sessions that hold such a lock. It does not look at their age, which is hidden if they have another role.
pub(super) async fn end_transactions(tx: &mut dyn Connection, locks: &str) -> Result<(), SqlError> {
    let statements = format!(
        "SAVEPOINT running;
        SELECT count(pg_terminate_backend(pid)) FROM pg_locks
        WHERE locktype = 'advisory' AND objsubid = 2 AND mode = 'ShareLock' AND granted AND {locks}
            AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"
    );
    match tx.rows(&statements, &[]).await {
        Ok(mut rows) => {
            let ended: u64 = rows.pop().ok_or_else(SqlError::unexpected)?.get(0)?;
            if ended > 0 {
                tracing::info!(target: LOG, ended, "ended transactions of workers that were given up");
            }
            Ok(())
        }
        Err(error) if error.state.as_deref() == Some(INSUFFICIENT_PRIVILEGE) => {
            let hint = hint!(
                "{}; only a superuser can end a superuser's transaction",
                command("init --consumer --dispatcher ROLE")
            );
            tracing::warn!(
                target: LOG,
                hint = %hint.printed(),
                "may not end a worker's transaction, so its events wait for its time limit"
            );
            tx.rows("ROLLBACK TO running", &[]).await.map(drop)
        }
        Err(error) => Err(error),
    }
}

impl Owned {
    /// Returns those of these events that are done.
    pub(crate) async fn committed(
        self,
        db: &mut dyn Connection,
        events: &[EventLocation],
    ) -> Result<HashSet<EventLocation>, SqlError> {
        let (streamed, stored) = split(events);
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
fn split(events: &[EventLocation]) -> (Vec<Position>, Vec<i64>) {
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

/// Puts commas between numbers.
pub(super) fn list(numbers: impl Iterator<Item = impl Display>) -> String {
    numbers.map(|number| number.to_string()).collect::<Vec<_>>().join(",")
}
