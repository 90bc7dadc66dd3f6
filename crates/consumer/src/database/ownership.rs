//! Which process is the owner of a consumer, and up to where it is.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error, IsolationLevel, Transaction};

use super::SCHEMA;
use crate::rules::{LEASE, Opened, Position, Ticket};

/// The number of the locks, WALJ in ASCII. The second half is the consumer's id.
const LOCK: i32 = 1_463_897_418;

/// How long a new owner waits for open transactions of the last one, before it ends those that do nothing.
const PATIENCE: &str = "SET LOCAL lock_timeout = '1s'";

/// Whether nobody owns a consumer: its owner has closed its connections, or was not heard of for longer than the lease ($2).
const FREE: &str = "(p.seen_at < now() - $2 * interval '1 s'
    OR NOT EXISTS (SELECT FROM pg_stat_activity a WHERE a.pid = p.backend))";

/// Transactions of a process that is frozen, or has lost its network.
const END_ABANDONED: &str = "
    SELECT count(pg_terminate_backend(l.pid)) FROM pg_locks l JOIN pg_stat_activity a USING (pid)
    WHERE l.locktype = 'advisory' AND l.classid = $1 AND l.objid = $2 AND l.objsubid = 2 AND l.granted
      AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
      AND a.state LIKE 'idle in transaction%' AND a.state_change < clock_timestamp() - interval '5 s'";

/// What there is of a consumer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Looked {
    pub(crate) consumer: i32,
    /// Whether nobody owns it.
    pub(crate) free: bool,
}

/// Proves to the database who the owner is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Owned {
    pub(crate) consumer: i32,
    pub(crate) epoch: i64,
}

/// Whether an event is to be processed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Begun {
    New,
    Done,
    TakenOver,
}

/// Claims an event, as the first statement of the transaction that has its effect.
pub(crate) async fn begin(tx: &Transaction<'_>, owned: Owned, ticket: Ticket) -> Result<Begun, Error> {
    let (sequence, stored_at) = match ticket {
        Ticket::Stream(position) => (position.sequence.cast_signed(), Some(position.stored_at)),
        Ticket::Stored(number) => (number, None),
    };
    let begun = tx
        .query_typed_one(
            "SELECT waljet.begin_event($1, $2, $3, $4)",
            &[
                (&owned.consumer, Type::INT4),
                (&owned.epoch, Type::INT8),
                (&sequence, Type::INT8),
                (&stored_at, Type::INT8),
            ],
        )
        .await?;
    Ok(match begun.try_get::<_, i32>(0)? {
        1 => Begun::New,
        0 => Begun::Done,
        _ => Begun::TakenOver,
    })
}

/// Whether the function is there. Read from the tables, since `to_regprocedure` may remember that it was not.
const EXISTS: &str = "SELECT EXISTS (SELECT FROM pg_proc p JOIN pg_namespace n ON n.oid = p.pronamespace
    WHERE n.nspname = 'waljet' AND p.proname = 'begin_event')";

/// Creates what is missing in the database.
pub(crate) async fn prepare(client: &mut Client) -> Result<(), Error> {
    if client.query_typed_one(EXISTS, &[]).await?.try_get(0)? {
        return Ok(());
    }
    let tx = read_committed(client).await?;
    // Two processes may start at once.
    tx.query_typed("SELECT pg_advisory_xact_lock($1, 0)", &[(&LOCK, Type::INT4)]).await?;
    if !tx.query_typed_one(EXISTS, &[]).await?.try_get::<_, bool>(0)? {
        tx.batch_execute(SCHEMA).await?;
    }
    tx.commit().await
}

/// Looks for a consumer.
pub(crate) async fn look(client: &Client, name: &str) -> Result<Option<Looked>, Error> {
    let statement = format!(
        "SELECT c.id, {FREE} FROM waljet.consumer c JOIN waljet.consumer_position p ON p.consumer = c.id WHERE c.name = $1"
    );
    let row = client.query_typed_opt(&statement, &[(&name, Type::TEXT), (&LEASE.as_secs_f64(), Type::FLOAT8)]).await?;
    row.map(|row| Ok(Looked { consumer: row.try_get(0)?, free: row.try_get(1)? })).transpose()
}

/// Adds a consumer that begins after this position, unless it is there.
pub(crate) async fn add(
    client: &Client,
    name: &str,
    stream: &str,
    created: i64,
    position: Position,
) -> Result<(), Error> {
    let statement = "
        WITH added AS (
            INSERT INTO waljet.consumer (name, stream, stream_created) VALUES ($1, $2, $3)
            ON CONFLICT DO NOTHING RETURNING id)
        INSERT INTO waljet.consumer_position (consumer, done_to, stored_at, seen_at) SELECT id, $4, $5, now() FROM added";
    client
        .execute_typed(
            statement,
            &[
                (&name, Type::TEXT),
                (&stream, Type::TEXT),
                (&created, Type::INT8),
                (&position.sequence.cast_signed(), Type::INT8),
                (&position.stored_at, Type::INT8),
            ],
        )
        .await
        .map(drop)
}

/// Becomes the owner, unless another process was faster. Waits until no transaction of the last owner is open.
pub(crate) async fn take_over(client: &mut Client, consumer: i32, owner: &str) -> Result<Option<Taken>, Error> {
    let tx = read_committed(client).await?;
    tx.batch_execute(PATIENCE).await?;
    let lock = "SELECT pg_advisory_xact_lock($1, $2)";
    if let Err(error) = tx.query_typed(lock, &[(&LOCK, Type::INT4), (&consumer, Type::INT4)]).await {
        tx.rollback().await?;
        if error.code() != Some(&SqlState::LOCK_NOT_AVAILABLE) {
            return Err(error);
        }
        let ended = client
            .query_typed_one(END_ABANDONED, &[(&i64::from(LOCK), Type::INT8), (&i64::from(consumer), Type::INT8)])
            .await?;
        let ended: i64 = ended.try_get(0)?;
        tracing::info!(ended, "the last owner has open transactions; those that did nothing for 5 s were ended");
        return Ok(None);
    }
    let statement = format!(
        "UPDATE waljet.consumer c SET epoch = c.epoch + 1, owner = $3 FROM waljet.consumer_position p
        WHERE c.id = $1 AND p.consumer = c.id AND {FREE}
        RETURNING c.epoch, c.stream, c.stream_created, p.done_to, p.stored_at"
    );
    let lease = LEASE.as_secs_f64();
    let params = [(&consumer as _, Type::INT4), (&lease as _, Type::FLOAT8), (&owner as _, Type::TEXT)];
    let Some(row) = tx.query_typed_opt(&statement, &params).await? else { return Ok(None) };
    let seen = "UPDATE waljet.consumer_position SET seen_at = clock_timestamp(), backend = pg_backend_pid() WHERE consumer = $1";
    tx.execute_typed(seen, &[(&consumer, Type::INT4)]).await?;
    tx.commit().await?;
    let position = Position { sequence: row.try_get::<_, i64>(3)?.cast_unsigned(), stored_at: row.try_get(4)? };
    let owned = Owned { consumer, epoch: row.try_get(0)? };
    Ok(Some(Taken { owned, stream: row.try_get(1)?, created: row.try_get(2)?, position }))
}

/// What a new owner finds.
#[derive(Debug)]
pub(crate) struct Taken {
    pub(crate) owned: Owned,
    pub(crate) stream: String,
    pub(crate) created: i64,
    pub(crate) position: Position,
}

/// Reads what is finished after a position, and which keys have stored events.
pub(crate) async fn open(client: &Client, owned: Owned, position: Position) -> Result<Opened, Error> {
    let consumer = [(&owned.consumer as _, Type::INT4)];
    let statement = "SELECT sequence, stored_at FROM waljet.consumer_done WHERE consumer = $1";
    let mut done = HashSet::new();
    for row in client.query_typed(statement, &consumer).await? {
        done.insert(Position { sequence: row.try_get::<_, i64>(0)?.cast_unsigned(), stored_at: row.try_get(1)? });
    }
    let statement = "SELECT DISTINCT key FROM waljet.consumer_event WHERE consumer = $1";
    let mut held = Vec::new();
    for row in client.query_typed(statement, &consumer).await? {
        held.push(Arc::from(row.try_get::<_, &str>(0)?));
    }
    Ok(Opened { done_to: position, done, held })
}

impl Owned {
    /// Begins a transaction that only the owner can commit. `None` if there is another one.
    pub(super) async fn begin(self, client: &mut Client) -> Result<Option<Transaction<'_>>, Error> {
        let tx = read_committed(client).await?;
        let lock = "SELECT pg_advisory_xact_lock_shared($1, $2)";
        tx.query_typed(lock, &[(&LOCK, Type::INT4), (&self.consumer, Type::INT4)]).await?;
        // A statement of its own, so that it sees what the last holder of the lock has written.
        let statement = "SELECT 1 FROM waljet.consumer WHERE id = $1 AND epoch = $2";
        let own = tx.query_typed_opt(statement, &[(&self.consumer, Type::INT4), (&self.epoch, Type::INT8)]).await?;
        Ok(own.map(|_| tx))
    }

    /// Tells the database that the owner is alive, and moves its position on. False if there is another owner.
    pub(crate) async fn settle(self, client: &mut Client, from: Position, to: Position) -> Result<bool, Error> {
        let Some(tx) = self.begin(client).await? else { return Ok(false) };
        let position = "
            UPDATE waljet.consumer_position
            SET done_to = $2, stored_at = $3, seen_at = clock_timestamp(), backend = pg_backend_pid() WHERE consumer = $1";
        let (first, last) = (from.sequence.cast_signed(), to.sequence.cast_signed());
        tx.execute_typed(position, &[(&self.consumer, Type::INT4), (&last, Type::INT8), (&to.stored_at, Type::INT8)])
            .await?;
        if last > first {
            // The lower bound keeps it from reading rows again that are deleted, but not vacuumed.
            let done = "DELETE FROM waljet.consumer_done WHERE consumer = $1 AND sequence > $2 AND sequence <= $3";
            tx.execute_typed(done, &[(&self.consumer, Type::INT4), (&first, Type::INT8), (&last, Type::INT8)]).await?;
        }
        tx.commit().await?;
        Ok(true)
    }

    /// Continues in another position, or in another stream of the same name.
    pub(crate) async fn move_to(self, client: &mut Client, created: i64, position: Position) -> Result<bool, Error> {
        let Some(tx) = self.begin(client).await? else { return Ok(false) };
        let stream = "UPDATE waljet.consumer SET stream_created = $2 WHERE id = $1";
        tx.execute_typed(stream, &[(&self.consumer, Type::INT4), (&created, Type::INT8)]).await?;
        let statement = "UPDATE waljet.consumer_position SET done_to = $2, stored_at = $3 WHERE consumer = $1";
        let sequence = position.sequence.cast_signed();
        let params =
            [(&self.consumer as _, Type::INT4), (&sequence as _, Type::INT8), (&position.stored_at as _, Type::INT8)];
        tx.execute_typed(statement, &params).await?;
        tx.commit().await?;
        Ok(true)
    }

    /// Lets another process become the owner at once.
    pub(crate) async fn release(self, client: &mut Client) -> Result<(), Error> {
        let Some(tx) = self.begin(client).await? else { return Ok(()) };
        let statement = "UPDATE waljet.consumer_position SET backend = NULL WHERE consumer = $1";
        tx.execute_typed(statement, &[(&self.consumer, Type::INT4)]).await?;
        tx.commit().await
    }
}

/// Whatever the database's default is: each statement has to see what was committed before it.
async fn read_committed(client: &mut Client) -> Result<Transaction<'_>, Error> {
    client.build_transaction().isolation_level(IsolationLevel::ReadCommitted).start().await
}

/// The pause between two looks of a process that stands by.
pub(crate) const STAND_BY: Duration = Duration::from_secs(1);
