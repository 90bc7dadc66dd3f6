//! The SQL for leader election and fencing: it decides which process owns a consumer, and stores the owner's position.
//!
//! A takeover locks the consumer exclusively and increments its *epoch*, which fences off the previous owner. The owner
//! then renews its lease with heartbeats, which also store its *position*: the stream sequence up to which all events
//! are finished. In the statements, `c` is the row of `waljet.consumer`, and `p` that of `waljet.consumer_position`.
//!
//! Before a handler runs, its transaction *claims* the event, so that the event takes effect once. For an event in the
//! stream, the claim inserts a *mark*, a row of `waljet.consumer_done`, which is needed until the position passes it.
//! For a *stored* event, which waits in `waljet.consumer_event`, the claim deletes that row.
//!
//! [`ownership`](crate::ownership) explains the states, and who writes which column.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use waljet_event::filter::covers;
use waljet_fault::hint::command;
use waljet_fault::{Fault, LOCK_NOT_AVAILABLE, hint, process_name};
use waljet_schema::{CONSUMERS, LOCK, State};

use super::termination::end_former;
use super::{NO_FULL_SCAN, list};
use crate::LOG;
use crate::error::DATABASE;
use crate::rules::{EventLocation, IdHash, LEASE, Opened, Position};
use crate::sql::{Connection, Row, SqlError, Transaction, base64};

/// How long a new owner waits for the previous owner's open transactions before it terminates the old ones.
const WAIT_FOR_LOCK: &str = "SET LOCAL lock_timeout = '1s'";

/// How many keys with stored events a new owner reads at once.
const KEY_FETCH_SIZE: usize = 10_000;

/// An SQL condition: nobody owns the consumer, because the owner has closed its connections or has sent no heartbeat
/// for longer than the lease ($2).
const HAS_NO_OWNER: &str = "(p.seen_at < now() - $2::float8 * interval '1 s'
    OR NOT EXISTS (SELECT FROM pg_stat_activity a WHERE a.pid = p.backend))";

/// Terminates the transactions of a process that is frozen or has lost its network. They need not be idle: the process
/// may have sent half of a statement.
const END_ABANDONED: &str = "
    SELECT count(pg_terminate_backend(l.pid))::text FROM pg_locks l JOIN pg_stat_activity a USING (pid)
    WHERE l.locktype = 'advisory' AND l.classid = $1::oid AND l.objid = $2::oid AND l.objsubid = 2 AND l.granted
      AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
      AND a.xact_start < clock_timestamp() - interval '5 s'";

/// Which open transactions of the previous owner a new owner terminates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Abandoned {
    /// The transactions that are older than 5 s.
    Old,
    /// All transactions. Workers can use another role, and PostgreSQL then hides the age of their transactions.
    All,
}

/// A consumer as found in the database.
#[derive(Clone, Copy, Debug)]
pub struct ConsumerListing {
    pub(crate) consumer: i32,
    /// Whether the consumer has no owner.
    pub(crate) free: bool,
}

/// The owner's fencing token: the consumer's id and the epoch of the takeover. The database rejects writes with an
/// older epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnerToken {
    pub(crate) consumer: i32,
    pub(crate) epoch: i64,
}

/// The result of claiming an event, which decides whether its handler runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimResult {
    /// The event is claimed, and its handler may run.
    New,
    /// The event was already processed.
    Done,
    /// Another process is the owner now.
    TakenOver,
}

/// Returns the statement that claims an event. It runs at the beginning of the transaction in which the handler makes
/// its changes. `id` is the event's id, and `limit` is the time limit that is passed to `waljet.begin_event`.
pub fn begin_statement(owned: OwnerToken, (location, id): (EventLocation, &str), limit: Option<Duration>) -> String {
    let event = match location {
        EventLocation::Stream(position) => format!("{}, {}", position.sequence, position.stored_at),
        EventLocation::Stored(number) => format!("{number}, NULL"),
    };
    let limit = limit.map_or_else(|| "NULL".to_owned(), |limit| limit.as_millis().to_string());
    // By the further arguments, the mark still matches its event after the stream was rebuilt.
    let identity = match location {
        EventLocation::Stream(position) => format!(", {}, {}", position.fingerprint, IdHash::of(id).0),
        EventLocation::Stored(_) => String::new(),
    };
    // All values are numbers. Without parameters, every driver needs one round trip only.
    format!("SELECT waljet.begin_event({}, {}, {event}, {limit}{identity})", owned.consumer, owned.epoch)
}

/// Runs statements that end with a [`begin_statement`]. None of the others may return rows.
pub async fn begin(tx: &mut dyn Transaction, statements: &str) -> Result<ClaimResult, SqlError> {
    Ok(match first_row(tx.rows(statements, &[]).await?)?.get::<i32>(0)? {
        1 => ClaimResult::New,
        0 => ClaimResult::Done,
        _ => ClaimResult::TakenOver,
    })
}

/// Creates or upgrades the tables. Returns a fault if this binary must not use them.
pub(crate) async fn prepare(tx: &mut dyn Connection) -> Result<Option<Fault>, SqlError> {
    // Two processes may start at once.
    tx.rows(&format!("SELECT pg_advisory_xact_lock({LOCK}, 0)"), &[]).await?;
    let found: String = first_row(tx.rows(&CONSUMERS.query(), &[]).await?)?.get(0)?;
    let state = State::read(CONSUMERS, &found).ok_or_else(SqlError::unexpected)?;
    if state.version >= CONSUMERS.latest() {
        return Ok(state.refusal());
    }
    let Some(script) = state.upgrade() else { return Ok(Some(needs_owner(&state))) };
    // While the upgrade waits for a lock, it blocks the processes that are using the tables.
    tx.rows(&format!("SET LOCAL lock_timeout = '300ms'; {script}"), &[]).await.map(|_| None)
}

/// Returns the fault for tables that only another role may create or upgrade.
fn needs_owner(state: &State) -> Fault {
    let missing =
        || Fault::new(DATABASE, "the database has no tables for consumers, and this role may not create them");
    let owner = state.owner().unwrap_or_default();
    state.too_old().unwrap_or_else(missing).hint(hint!(
        "as role {owner}, run {} or the script waljet_consumer::SCHEMA; the comments of that script list the grants \
         for this service's role",
        command("init --consumer --database URL")
    ))
}

/// Looks for a consumer that has this name, or had it before a rename.
pub(crate) async fn find_consumer(tx: &mut dyn Connection, name: &str) -> Result<Option<ConsumerListing>, SqlError> {
    let found = find_consumer_by(tx, "$1", name).await?;
    if found.is_some() {
        return Ok(found);
    }
    find_consumer_by(tx, "waljet.present_name($1)", name).await
}

/// `expression` is SQL for the consumer's name, in which `$1` stands for `name`.
async fn find_consumer_by(
    tx: &mut dyn Connection,
    expression: &str,
    name: &str,
) -> Result<Option<ConsumerListing>, SqlError> {
    let statement = format!(
        "SELECT c.id::text, {HAS_NO_OWNER}::text
        FROM waljet.consumer c JOIN waljet.consumer_position p ON p.consumer = c.id WHERE c.name = {expression}"
    );
    let row = tx.rows(&statement, &[name.to_owned(), LEASE.as_secs().to_string()]).await?.pop();
    row.map(|row| Ok(ConsumerListing { consumer: row.get(0)?, free: row.get(1)? })).transpose()
}

/// Inserts a consumer that starts after `position`, unless it exists. A declared consumer is inserted only while its
/// declaration exists, so that a concurrent removal leaves no row behind.
pub(crate) async fn add_consumer(
    tx: &mut dyn Connection,
    name: &str,
    stream: &str,
    created: i64,
    position: Position,
    is_declared: bool,
) -> Result<(), SqlError> {
    let Position { sequence, stored_at, .. } = position;
    let declaration = if is_declared { "FROM waljet.consumer_declaration WHERE name = $1 FOR KEY SHARE" } else { "" };
    // While a dump is being restored, `name` has no unique index yet. `ON CONFLICT (name)` then fails, whereas a bare
    // `ON CONFLICT` would insert a duplicate.
    let statement = format!(
        "WITH added AS (
            INSERT INTO waljet.consumer (name, stream, stream_created) SELECT $1::text, $2::text, {created} {declaration}
            ON CONFLICT (name) DO NOTHING RETURNING id)
        INSERT INTO waljet.consumer_position (consumer, done_to, stored_at, seen_at)
        SELECT id, {sequence}, {stored_at}, now() FROM added"
    );
    tx.rows(&statement, &[name.to_owned(), stream.to_owned()]).await.map(drop)
}

/// Becomes the owner, unless another process was faster. Waits until no transaction of the last owner is open.
/// If that takes too long, it terminates those that `abandoned` selects and returns `None`, so that the caller
/// tries again.
pub(crate) async fn take_over(
    tx: &mut dyn Connection,
    consumer: i32,
    subjects: &[String],
    abandoned: Abandoned,
) -> Result<Option<Takeover>, SqlError> {
    // `Abandoned::All` means that this process is a dispatcher, and only a dispatcher adopts the long jobs of the
    // previous owner. The `pass_jobs_on` trigger reads this setting.
    let adopt_jobs_setting = if abandoned == Abandoned::All { "SET LOCAL waljet.adopts_jobs = on;" } else { "" };
    let lock = format!(
        "{adopt_jobs_setting}{WAIT_FOR_LOCK}; SAVEPOINT unlocked; SELECT pg_advisory_xact_lock({LOCK}, {consumer})"
    );
    if let Err(error) = tx.rows(&lock, &[]).await {
        if error.state.as_deref() != Some(LOCK_NOT_AVAILABLE) {
            return Err(error);
        }
        tx.rows("ROLLBACK TO unlocked", &[]).await?;
        end_abandoned_transactions(tx, consumer, abandoned).await?;
        return Ok(None);
    }
    // Check again, now under the lock, that there is no owner. If another process was faster, no row is updated.
    let statement = format!(
        "UPDATE waljet.consumer c SET epoch = c.epoch + 1, owner = $1, subjects = decode($3, 'base64')
        FROM waljet.consumer_position p
        WHERE c.id = {consumer} AND p.consumer = c.id AND {HAS_NO_OWNER}
        RETURNING c.epoch::text, c.stream, c.stream_created::text, p.done_to::text, p.stored_at::text,
            coalesce(p.fingerprint, 0)::text, (SELECT encode(subjects, 'base64') FROM waljet.consumer WHERE id = c.id)"
    );
    let parameters = [process_name(), LEASE.as_secs().to_string(), base64(subjects.join(" "))];
    let Some(row) = tx.rows(&statement, &parameters).await?.pop() else { return Ok(None) };
    let lease_renewal = format!(
        "UPDATE waljet.consumer_position SET seen_at = clock_timestamp(), backend = pg_backend_pid()
        WHERE consumer = {consumer}"
    );
    tx.rows(&lease_renewal, &[]).await?;
    let position = Position { sequence: row.get(3)?, stored_at: row.get(4)?, fingerprint: row.get(5)? };
    let owned = OwnerToken { consumer, epoch: row.get(0)? };
    owned.note_takeover(tx, abandoned == Abandoned::All).await?;
    // The subquery in RETURNING sees the row as it was before the UPDATE, so column 6 has the old subjects.
    let former_subjects = String::from_utf8_lossy(&row.bytes(6)?).into_owned();
    let is_added = |subject: &&String| !former_subjects.split(' ').any(|former| covers(former, subject));
    let added_subjects = subjects.iter().filter(is_added).cloned().collect();
    Ok(Some(Takeover { owned, stream: row.get(1)?, created: row.get(2)?, position, added_subjects }))
}

/// Terminates the previous owner's transactions, which have kept a takeover from getting the consumer's lock.
async fn end_abandoned_transactions(
    tx: &mut dyn Connection,
    consumer: i32,
    abandoned: Abandoned,
) -> Result<(), SqlError> {
    if abandoned == Abandoned::All {
        // Another process may have taken over first, in which case these transactions belong to its workers.
        let no_owner_query =
            format!("SELECT '' FROM waljet.consumer_position p WHERE consumer = $1::integer AND {HAS_NO_OWNER}");
        if !tx.rows(&no_owner_query, &[consumer.to_string(), LEASE.as_secs().to_string()]).await?.is_empty() {
            end_former(tx, consumer).await?;
        }
        return Ok(());
    }
    let ended: u64 = first_row(tx.rows(END_ABANDONED, &[LOCK.to_string(), consumer.to_string()]).await?)?.get(0)?;
    tracing::info!(
        target: LOG,
        ended,
        "the last owner has open transactions; those that are older than 5 s were ended"
    );
    Ok(())
}

/// Renews the leases of the owners that still have their epoch and their connection. Returns their indexes in `owners`.
///
/// The whole transaction is sent at once. Otherwise, a stall of this one connection would keep the rows of all owners
/// locked against their heartbeats.
pub(crate) async fn renew(db: &mut dyn Connection, owners: &[OwnerToken]) -> Result<Vec<usize>, SqlError> {
    let consumers = list(owners.iter().map(|owned| owned.consumer));
    let epochs = list(owners.iter().map(|owned| owned.epoch));
    // As in a heartbeat, the shared lock blocks a takeover until the commit. A takeover or a rewind can still commit
    // between this statement's snapshot and the lock. Both change `backend`, and the UPDATE rechecks `backend` in the
    // newest version of the row, so it then renews nothing.
    //
    // `IS TRUE` keeps the planner from turning `IN` into a join, which might compare each owner with each backend.
    let statements = format!(
        "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL lock_timeout = '100ms';
        WITH alive AS MATERIALIZED (
            SELECT given.number, c.id, p.backend
            FROM unnest('{{{consumers}}}'::integer[], '{{{epochs}}}'::bigint[])
                    WITH ORDINALITY given (id, epoch, number)
                JOIN waljet.consumer c USING (id, epoch) JOIN waljet.consumer_position p ON p.consumer = c.id
            WHERE (p.backend IN (SELECT pid FROM pg_stat_activity)) IS TRUE
                AND pg_try_advisory_xact_lock_shared({LOCK}, given.id))
        UPDATE waljet.consumer_position p SET seen_at = clock_timestamp() FROM alive
        WHERE p.consumer = alive.id AND p.backend = alive.backend RETURNING alive.number - 1;
        COMMIT"
    );
    db.rows(&statements, &[]).await?.iter().map(|row| row.get(0)).collect()
}

/// The state that a new owner takes over.
#[derive(Debug)]
pub struct Takeover {
    /// The fencing token of this owner.
    pub owned: OwnerToken,
    pub(crate) stream: String,
    /// When the consumer's stream was created, in microseconds since 2000.
    pub created: i64,
    /// Everything up to here is finished.
    pub position: Position,
    /// The subjects that the last owner did not read.
    pub added_subjects: Vec<String>,
}

impl OwnerToken {
    /// Runs `begin`, and checks the fencing token. Returns whether this process is the owner; if so, it stays the owner
    /// until the transaction ends. The other methods rely on this check, and on the [`NO_FULL_SCAN`] settings that it
    /// applies.
    pub(crate) async fn lock(self, tx: &mut dyn Connection, begin: &str) -> Result<bool, SqlError> {
        let Self { consumer, epoch } = self;
        // The epoch is read by a separate statement, whose snapshot is taken after the lock is granted. It therefore
        // sees a takeover that committed while this transaction waited for the lock.
        let statements = format!(
            "{begin}; {NO_FULL_SCAN}; SELECT pg_advisory_xact_lock_shared({LOCK}, {consumer});
            SELECT 1 FROM waljet.consumer WHERE id = {consumer} AND epoch = {epoch}"
        );
        Ok(tx.rows(&statements, &[]).await?.iter().any(|row| row.text(0) == Some("1")))
    }

    /// Reads the marks after a position, and the keys (aggregates) that have stored events.
    pub(crate) async fn open(self, tx: &mut dyn Connection, position: Position) -> Result<Opened, SqlError> {
        let consumer = self.consumer;
        let statement = format!(
            "SELECT sequence, stored_at, coalesce(fingerprint, 0) FROM waljet.consumer_done WHERE consumer = {consumer}"
        );
        let mut done = HashSet::new();
        for row in tx.rows(&statement, &[]).await? {
            done.insert(Position { sequence: row.get(0)?, stored_at: row.get(1)?, fingerprint: row.get(2)? });
        }
        let done_ids = self.done_ids(tx, position).await?;
        // The keys are read through a cursor, because one large result would need several times their own memory. The
        // DECLARE is sent together with the first FETCH.
        let keys = format!("SELECT DISTINCT key FROM waljet.consumer_event WHERE consumer = {consumer}");
        let mut declare = format!("DECLARE held NO SCROLL CURSOR FOR {keys};");
        let mut held = Vec::new();
        loop {
            let rows =
                tx.rows(&format!("{}FETCH {KEY_FETCH_SIZE} FROM held", std::mem::take(&mut declare)), &[]).await?;
            let is_last = rows.len() < KEY_FETCH_SIZE;
            held.extend(rows.iter().filter_map(|row| row.text(0)).map(Arc::from));
            if is_last {
                return Ok(Opened { done_to: position, done, done_ids, held });
            }
        }
    }

    /// Renews the lease, advances the stored position, and deletes discarded events whose retention has expired.
    ///
    /// The marks that the position passes are deleted, except for the sequences in `keep`.
    pub(crate) async fn heartbeat(
        self,
        tx: &mut dyn Connection,
        (from, to): (Position, Position),
        keep: &[u64],
    ) -> Result<(), SqlError> {
        let keep = list(keep.iter());
        let consumer = self.consumer;
        let from = from.sequence;
        let Position { sequence, stored_at, fingerprint } = to;
        // The lower bound avoids rereading rows that are deleted but not yet vacuumed.
        let delete_passed_marks = (sequence > from).then(|| {
            format!(
                "DELETE FROM waljet.consumer_done WHERE consumer = {consumer} AND sequence > {from} \
                 AND sequence <= {sequence} AND sequence <> ALL ('{{{keep}}}');"
            )
        });
        let statements = format!(
            "UPDATE waljet.consumer_position SET done_to = {sequence}, stored_at = {stored_at}, \
                fingerprint = {fingerprint}, seen_at = clock_timestamp(), backend = pg_backend_pid() \
            WHERE consumer = {consumer}; {}\
            DO $$ BEGIN \
                IF has_table_privilege('waljet.consumer_discarded', 'DELETE') \
                    AND has_column_privilege('waljet.consumer_discarded', 'due', 'SELECT') \
                THEN \
                    DELETE FROM waljet.consumer_discarded WHERE consumer = {consumer} AND due < now(); \
                END IF; \
            END $$",
            delete_passed_marks.unwrap_or_default()
        );
        tx.rows(&statements, &[]).await.map(drop)
    }

    /// Stores the data by which the position can be found again after a refill: the stream's current creation time, and
    /// the fingerprints of the position and of the finished events after it.
    pub(crate) async fn identify(
        self,
        tx: &mut dyn Connection,
        (created, position): (i64, Position),
        done: &[Position],
    ) -> Result<(), SqlError> {
        let consumer = self.consumer;
        let statement = format!(
            "UPDATE waljet.consumer SET stream_created = {created} WHERE id = {consumer} AND stream_created <> {created}"
        );
        tx.rows(&statement, &[]).await?;
        if !done.is_empty() {
            let statement = format!(
                "UPDATE waljet.consumer_done d SET fingerprint = found.fingerprint
                FROM unnest('{{{}}}'::bigint[], '{{{}}}'::bigint[], '{{{}}}'::bigint[]) found (sequence, stored_at, fingerprint)
                WHERE (d.consumer, d.sequence, d.stored_at) = ({consumer}, found.sequence, found.stored_at)",
                list(done.iter().map(|done| done.sequence)),
                list(done.iter().map(|done| done.stored_at)),
                list(done.iter().map(|done| done.fingerprint)),
            );
            tx.rows(&statement, &[]).await?;
        }
        self.heartbeat(tx, (position, position), &[]).await
    }

    /// Moves the position to `to`, in the stream that was created at `created`, which may be a new one of that name.
    pub(crate) async fn move_to(self, tx: &mut dyn Connection, created: i64, to: Position) -> Result<(), SqlError> {
        let consumer = self.consumer;
        let sequence = to.sequence;
        // If the stream is a new one, its outbox may be new too, and reuse ids. So marks must not match by id any more.
        let statement = format!(
            "UPDATE waljet.consumer_done d SET id_hash = NULL FROM waljet.consumer c
            WHERE c.id = {consumer} AND d.consumer = c.id AND c.stream_created <> {created}"
        );
        tx.rows(&statement, &[]).await?;
        // The sequences of these stored events now belong to other messages. A rewind must not expect to read the
        // events from the stream again.
        let statements = format!(
            "UPDATE waljet.consumer_event e SET sequence = NULL FROM waljet.consumer c
            WHERE c.id = {consumer} AND e.consumer = c.id
                AND (c.stream_created <> {created} OR e.sequence > {sequence});
            UPDATE waljet.consumer SET stream_created = {created} WHERE id = {consumer}"
        );
        tx.rows(&statements, &[]).await?;
        self.heartbeat(tx, (Position::default(), to), &[]).await
    }

    /// Lets another process become the owner at once.
    pub(crate) async fn release(self, tx: &mut dyn Connection) -> Result<(), SqlError> {
        let statement =
            format!("UPDATE waljet.consumer_position SET backend = NULL WHERE consumer = {}", self.consumer);
        tx.rows(&statement, &[]).await.map(drop)
    }
}

fn first_row(rows: Vec<Row>) -> Result<Row, SqlError> {
    rows.into_iter().next().ok_or_else(SqlError::unexpected)
}

/// How often a standby checks whether it can take over.
pub(crate) const STANDBY_POLL_INTERVAL: Duration = Duration::from_secs(1);
