//! The relay's dead-letter queue, stored as rows of `waljet.dead_letter`.
//!
//! A dead letter is an event that the relay could not publish. It is *open* until it is stored in the stream or
//! discarded. Meanwhile, later events of its ordering key can be *parked* in the same table. An operator *decides* to
//! retry or discard a dead letter. The relay then *takes* it for sending if needed, and *settles* it with the outcome.
//!
//! The store has its own connection, because writing a large payload is slow. Each relay writes a random token when it
//! loads the queue, and checks the token in later transactions. This fences off a relay that has been replaced.

mod operator;
mod row;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join_all};
use futures_util::{TryStreamExt, pin_mut};
use tokio::time::{sleep, timeout};
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Row, Transaction};
use waljet_event::{Lsn, Position, Timestamp};
use waljet_fault::Remedy::Init;
use waljet_fault::{Check, Fault, hint};
use waljet_pipeline::dead_letter::{DeadLetter, DeadLetterOutcome, DeadLetters, KnownDeadLetters, OpenDeadLetter};
use waljet_pipeline::error::{DEAD_LETTERS_MISSING, DEAD_LETTERS_TAKEN, DEAD_LETTERS_UNAVAILABLE};
use waljet_pipeline::{IdDigest, StreamMark, dead_letter_store_check};

use crate::connect::control_connection::ControlConnection;
use crate::connect::lazy_connection::{ConnectionGuard, LazyConnection};
use crate::connect::options::ConnectOptions;
use crate::connect::row::{flag, parsed, text};
use crate::connect::server_error::ServerError;
use crate::connect::shared_connection::SharedControlConnection;
use crate::error::{READ, ROW_SECURITY, not_granted};
use crate::sql::quote_literal;
use crate::store::locked::hint_at_lock;

/// The table, which `migrations/0004` creates.
pub(crate) const DEAD_LETTER_TABLE: &str = "waljet.dead_letter";

/// All tables, and the privileges that a relay needs for them.
const TABLES: &str = "waljet.dead_letter, waljet.dead_letter_payload, waljet.dead_letter_relay";
const PRIVILEGES: [&str; 4] = ["SELECT", "INSERT", "UPDATE", "DELETE"];

/// The columns that [`row::position`] reads.
const POSITION_COLUMNS: &str = "commit_lsn::text, ordinal::text, (extract(epoch FROM commit_time) * 1000000)::bigint";

/// Payloads are stored in parts of this size.
const PART: usize = 8 * 1024 * 1024;

/// How long one step may take, for example one part on a slow disk, or a commit that waits for a standby.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// The number of characters in a relay's token.
const TOKEN_LENGTH: usize = 16;

/// How often to check whether standbys have received a dead letter.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Stores dead letters in the source database.
#[derive(Debug)]
pub struct DeadLetterTable {
    connect: ConnectOptions,
    slot: String,
    /// Identifies this relay.
    token: String,
    connection: LazyConnection,
    /// Whether the relay's startup requests (`load`, `published` and finally `forget`) have been made. Until then the
    /// connection stays open between requests, so that they need only one login.
    has_started: AtomicBool,
}

/// Why a step failed.
#[derive(Debug)]
enum StepError {
    Client(tokio_postgres::Error),
    /// There was no response within [`STEP_TIMEOUT`].
    TimedOut,
    /// Another relay has taken over the slot.
    TakenOver,
}

impl From<tokio_postgres::Error> for StepError {
    fn from(error: tokio_postgres::Error) -> Self {
        Self::Client(error)
    }
}

/// Runs one step with a timeout: the server may hang, or a commit may wait for a standby that is down.
async fn with_timeout<T>(work: impl Future<Output = Result<T, tokio_postgres::Error>>) -> Result<T, StepError> {
    timeout(STEP_TIMEOUT, work).await.map_err(|_| StepError::TimedOut)?.map_err(StepError::Client)
}

impl DeadLetterTable {
    /// Creates a store for the dead letters of a slot.
    #[must_use]
    pub fn new(connect: ConnectOptions, slot: impl Into<String>) -> Self {
        let token = std::iter::repeat_with(fastrand::alphanumeric).take(TOKEN_LENGTH).collect();
        let connection = LazyConnection::common_for_reading(&connect);
        Self { connection, connect, slot: slot.into(), token, has_started: AtomicBool::new(false) }
    }

    /// Checks that the tables can be used. Uses the `shared` connection if it is open.
    pub fn check<'a>(&'a self, shared: &'a SharedControlConnection) -> BoxFuture<'a, Check> {
        Box::pin(async move {
            let open = match self.count_open(shared).await {
                Ok(open) => Ok(open),
                Err(fault) => Err(hint_at_lock(self.explain_unused(fault).await, DEAD_LETTER_TABLE)),
            };
            dead_letter_store_check(DEAD_LETTER_TABLE, open)
        })
    }

    /// Returns the numbers of the open dead letters, and of the events that are parked behind them.
    async fn count_open(&self, shared: &SharedControlConnection) -> Result<(usize, usize), Fault> {
        let control = shared.current_or_new(&self.connect).await?;
        if control.standby {
            return Err(read_only());
        }
        let slot = quote_literal(&self.slot);
        let sql = format!(
            "SELECT count(*) FILTER (WHERE state <> 'parked') AS dead, count(*) FILTER (WHERE state = 'parked') AS parked \
             FROM {DEAD_LETTER_TABLE} WHERE open AND slot = {slot}"
        );
        let row = control.row("count the dead letters", &sql).await.map_err(|fault| self.explain(fault))?;
        // The relay needs all privileges on the first two tables, but never deletes from `dead_letter_relay`.
        let granted =
            |table| move |privilege| format!("has_table_privilege('{DEAD_LETTER_TABLE}{table}', '{privilege}')");
        let needed = ["", "_payload"].into_iter().flat_map(|table| PRIVILEGES.map(granted(table)));
        let privileges =
            needed.chain(["SELECT", "INSERT", "UPDATE"].map(granted("_relay"))).collect::<Vec<_>>().join(" AND ");
        let granted = control.row("check the privileges", &format!("SELECT {privileges} AS granted")).await?;
        if !flag(&granted, "granted") {
            return Err(self.not_granted());
        }
        Ok((parsed(&row, "dead")?, parsed(&row, "parked")?))
    }

    /// Turns a server error about the tables into a dead-letter fault, with a hint where one is known.
    fn explain(&self, fault: Fault) -> Fault {
        let state = fault.cause.as_deref().and_then(|cause| cause.downcast_ref::<ServerError>());
        match state.map(|error| error.sqlstate.as_str()) {
            Some("42P01" | "3F000") => {
                Fault::new(DEAD_LETTERS_MISSING, format!("the table {DEAD_LETTER_TABLE} does not exist"))
                    .hint(hint!("create it: {}", Init))
            }
            Some("42501") if fault.code != ROW_SECURITY => self.not_granted(),
            Some("25006") => read_only(),
            _ => Fault { code: DEAD_LETTERS_UNAVAILABLE, action: DEAD_LETTERS_UNAVAILABLE.action(), ..fault },
        }
    }

    /// Returns the fault for missing privileges. The code is not [`DEAD_LETTERS_MISSING`], because there may be open
    /// dead letters, and later events of their ordering keys must not be published.
    fn not_granted(&self) -> Fault {
        let privileges = if self.connect.only_reads { READ } else { &PRIVILEGES };
        not_granted(DEAD_LETTERS_UNAVAILABLE, privileges, TABLES, self.connect.user())
    }

    async fn connect(&self) -> Result<ControlConnection, Fault> {
        let control = ControlConnection::connect(&self.connect).await?;
        if self.connect.only_reads {
            return Ok(control);
        }
        if control.standby {
            return Err(read_only());
        }
        // The dead letter may be the only copy of its event. So its commit must be as durable as all others, and must
        // not be cancelled by a time limit. If a relay hangs in a transaction, it must not block the next relay.
        control
            .set(&[
                ("synchronous_commit", "on"),
                ("statement_timeout", "0"),
                ("idle_in_transaction_session_timeout", "30s"),
            ])
            .await?;
        Ok(control)
    }

    /// Waits for the connection, and opens it if necessary.
    async fn session(&self) -> Result<ConnectionGuard<'_>, Fault> {
        self.connection.acquire(self.connect()).await.map_err(|fault| self.explain(fault))
    }

    /// Runs a request. Keeps the connection, unless something failed.
    async fn request<T>(
        &self,
        what: &str,
        work: impl AsyncFnOnce(&mut ControlConnection) -> Result<T, StepError>,
    ) -> Result<T, Fault> {
        let mut session = self.session().await?;
        let result = work(&mut session).await.map_err(|failed| match failed {
            StepError::Client(cause) => self.explain(session.failed(what, cause)),
            StepError::TakenOver => Fault::new(
                DEAD_LETTERS_TAKEN,
                format!("could not {what}: another relay has taken over slot {:?}", self.slot),
            ),
            StepError::TimedOut => Fault::new(
                DEAD_LETTERS_UNAVAILABLE,
                format!("could not {what}: no response within {STEP_TIMEOUT:?}"),
            )
            .hint(
                "pg_stat_activity shows what the server waits for: a lock, or a standby in synchronous_standby_names",
            ),
        })?;
        session.note_idle();
        session.keep_open();
        Ok(result)
    }

    /// Returns, as SQL, the key of the row that records where in the stream dead letters were last published. That row
    /// is in the same table as the relay's token, so it needs no extra privilege. Slot names cannot contain a slash.
    fn mark_key(&self) -> String {
        quote_literal(&format!("{}/published", self.slot))
    }

    /// Closes the connection until it is needed again, because most relays have no dead letters.
    async fn disconnect(&self) {
        if self.has_started.load(Ordering::Relaxed) {
            self.connection.close().await;
        }
    }

    /// Changes the code of a fault to `DEAD_LETTERS_MISSING` if the table has never had rows. There are then no open
    /// dead letters that events would have to wait for, so the relay can treat the table as missing.
    async fn explain_unused(&self, fault: Fault) -> Fault {
        if fault.code != DEAD_LETTERS_UNAVAILABLE {
            return fault;
        }
        match async { ControlConnection::connect(&self.connect).await?.has_had_rows("dead_letter").await }.await {
            Ok(false) => Fault { code: DEAD_LETTERS_MISSING, ..fault },
            _ => fault,
        }
    }

    /// Waits until the standbys in `synchronized_standby_slots` have received everything that was written so far.
    /// Otherwise a failover could lose the dead letter although the copied slot is already past its event.
    async fn wait_for_standbys(&self) -> Result<(), Fault> {
        let session = self.session().await?;
        let late = || {
            let what = "the standbys in synchronized_standby_slots have not received the dead letter";
            Fault::new(DEAD_LETTERS_UNAVAILABLE, what).hint("start the standbys, or remove them from the setting")
        };
        // A polling relay has no slot, and its server may reject calls of the WAL functions.
        if session.version >= 170_000 && !self.connect.pooled {
            timeout(STEP_TIMEOUT, self.poll_standbys(&session)).await.map_err(|_| late())??;
        }
        session.keep_open();
        Ok(())
    }

    async fn poll_standbys(&self, control: &ControlConnection) -> Result<(), Fault> {
        let name = quote_literal(&self.slot);
        let sql = format!(
            "SELECT pg_current_wal_insert_lsn() AS end, \
             EXISTS (SELECT FROM pg_replication_slots WHERE failover AND slot_name = {name}) \
             AND current_setting('synchronized_standby_slots') <> '' AS waits"
        );
        let row = control.row("check the standbys", &sql).await?;
        if !flag(&row, "waits") {
            return Ok(());
        }
        let sql = format!(
            "SELECT NOT EXISTS (SELECT FROM pg_replication_slots WHERE coalesce(restart_lsn, '0/0') < '{}' \
               AND slot_name = ANY (string_to_array( \
                   translate(current_setting('synchronized_standby_slots'), ' \"', ''), ','))) AS reached",
            text(&row, "end")
        );
        while !flag(&control.row("check the standbys", &sql).await?, "reached") {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Returns the fault for a standby, which accepts no writes.
fn read_only() -> Fault {
    let what = format!("the server is a standby, and {DEAD_LETTER_TABLE} cannot be written there");
    Fault::new(DEAD_LETTERS_MISSING, what).hint("set dead_letter.store = \"nats\"")
}

impl DeadLetters for DeadLetterTable {
    fn name(&self) -> &'static str {
        "postgres"
    }

    async fn load(&self, since: &Position, ids: bool) -> Result<KnownDeadLetters, Fault> {
        let read = async |session: &mut ControlConnection| load(session, &self.slot, &self.token, since, ids).await;
        let known = match self.request("read the dead letters", read).await {
            Ok(known) => known,
            Err(fault) => return Err(self.explain_unused(fault).await),
        };
        if known.open.is_empty() {
            self.disconnect().await;
        }
        Ok(known)
    }

    async fn put(&self, letters: &[DeadLetter]) -> Result<Vec<OpenDeadLetter>, Fault> {
        let store = async |session: &mut ControlConnection| put(session, &self.slot, &self.token, letters).await;
        let open = self.request("store dead letters", store).await?;
        self.wait_for_standbys().await?;
        Ok(open)
    }

    async fn decisions(&self) -> Result<Vec<OpenDeadLetter>, Fault> {
        self.request("read the dead letters", async |session| decisions(session, &self.slot, &self.token).await).await
    }

    async fn take(&self, numbers: &[u64], sequence: u64) -> Result<Vec<(u64, DeadLetter)>, Fault> {
        let read =
            async |session: &mut ControlConnection| take(session, &self.slot, &self.token, numbers, sequence).await;
        self.request("read dead letters", read).await
    }

    async fn settle(&self, outcomes: &[(u64, DeadLetterOutcome)]) -> Result<(), Fault> {
        self.request("store the results of dead letters", async |session| settle(session, outcomes).await).await
    }

    async fn published(&self) -> Result<Option<StreamMark>, Fault> {
        let sql = format!("SELECT token FROM waljet.dead_letter_relay WHERE slot = {}", self.mark_key());
        let mark = match self.session().await {
            Ok(session) => session
                .finish("read where dead letters were published", &sql)
                .await
                .map_err(|fault| self.explain(fault)),
            Err(fault) => Err(fault),
        };
        // Each relay makes this request at startup, even without dead letters, so do not keep the connection for it.
        self.disconnect().await;
        let fault = match mark {
            Ok(rows) => return Ok(rows.first().and_then(|row| row.get(0)?.parse().ok())),
            Err(fault) => self.explain_unused(fault).await,
        };
        if fault.code == DEAD_LETTERS_MISSING { Ok(None) } else { Err(fault) }
    }

    async fn set_published(&self, mark: &StreamMark) -> Result<(), Fault> {
        let sql = store_token(&self.mark_key(), &mark.to_string());
        self.request("store where dead letters were published", async |session| {
            with_timeout(session.execute(&sql)).await
        })
        .await
    }

    async fn forget(&self, keep: Duration, keep_payload: Duration) -> Result<(), Fault> {
        self.has_started.store(true, Ordering::Relaxed);
        self.request("remove old dead letters", async |session| forget(session, &self.slot, keep, keep_payload).await)
            .await?;
        self.disconnect().await;
        Ok(())
    }
}

/// Returns the statement that writes a row of `waljet.dead_letter_relay`. The key is SQL.
fn store_token(key: &str, token: &str) -> String {
    format!(
        "INSERT INTO waljet.dead_letter_relay (slot, token) VALUES ({key}, {}) \
         ON CONFLICT (slot) DO UPDATE SET token = EXCLUDED.token",
        quote_literal(token)
    )
}

/// Takes the queue over by writing `token`. Then reads the open dead letters, and the positions of all dead letters
/// from `since` on. If `ids` is set, it also reads the event ids of those that are not in the stream.
async fn load(
    session: &mut ControlConnection,
    slot: &str,
    token: &str,
    since: &Position,
    ids: bool,
) -> Result<KnownDeadLetters, StepError> {
    let encoding = session.encoding;
    // This waits while another relay stores dead letters. It commits within one request, so that this relay cannot
    // freeze while it holds the row lock.
    with_timeout(session.execute(&store_token(&quote_literal(slot), token))).await?;
    let transaction = with_timeout(session.transaction()).await?;
    let (system, lsn) = (since.history.system_id.to_string(), since.commit_lsn.to_string());
    let sql = format!(
        "SELECT {POSITION_COLUMNS} FROM waljet.dead_letter \
         WHERE slot = $1 AND system_id = $2::text::numeric AND commit_lsn >= $3::text::pg_lsn"
    );
    let positions =
        with_timeout(transaction.query_typed(&sql, &[(&slot, Type::TEXT), (&system, Type::TEXT), (&lsn, Type::TEXT)]))
            .await?;
    let columns = row::open(encoding);
    let event_id = format!("convert_to(event_id, '{encoding}') AS event_id");
    let sql = format!(
        "SELECT {POSITION_COLUMNS}, {event_id}, {columns} FROM waljet.dead_letter WHERE slot = $1 AND \
         open ORDER BY number"
    );
    let mut known = KnownDeadLetters::default();
    let mut open = Box::pin(with_timeout(transaction.query_typed_raw(&sql, [(slot, Type::TEXT)])).await?);
    while let Some(found) = with_timeout(open.try_next()).await? {
        known.open.push(row::open_letter(&found));
        known.events.push((row::position(&found).unwrap_or((Lsn::ZERO, 0, Timestamp(0))), id(&found)));
    }
    let sql = format!("SELECT {event_id} FROM waljet.dead_letter WHERE slot = $1 AND state <> 'stored'");
    let ids = if ids { with_timeout(transaction.query(&sql, &[&slot])).await? } else { Vec::new() };
    known.places = positions.iter().filter_map(row::position).collect();
    known.ids = ids.iter().filter_map(id).collect();
    // Drop everything that refers to prepared statements before the commit, after which a pooler may switch sessions.
    drop((positions, ids, open));
    with_timeout(transaction.commit()).await.map(|()| known)
}

/// Stores dead letters with their payloads in one transaction, and skips those that exist already.
async fn put(
    session: &mut ControlConnection,
    slot: &str,
    token: &str,
    letters: &[DeadLetter],
) -> Result<Vec<OpenDeadLetter>, StepError> {
    let insert = row::insert(session.encoding);
    let transaction = with_timeout(session.transaction()).await?;
    let values = row::values(slot, letters);
    let parameters: Vec<&(dyn ToSql + Sync)> = values.iter().map(|value| &**value as _).collect();
    let rows = with_timeout(transaction.query(&insert, &parameters)).await?;
    let (mut numbers, mut small) = (Vec::new(), Vec::new());
    for (letter, row) in letters.iter().zip(&rows).filter(|(_, row)| row.get("fresh")) {
        let number: i64 = row.get("number");
        match &letter.event.payload {
            Some(payload) if payload.len() > PART => put_payload(&transaction, number, 0, payload).await?,
            Some(payload) if !payload.is_empty() => {
                numbers.push(number);
                small.push(&payload[..]);
            }
            _ => {}
        }
    }
    with_timeout(transaction.execute(row::SMALL_PAYLOADS, &[&numbers, &small])).await?;
    check_owner(&transaction, slot, token, "FOR SHARE").await?;
    let open = rows.iter().map(row::open_letter).collect();
    drop(rows);
    with_timeout(transaction.commit()).await.map(|()| open)
}

/// Fails if another relay has written its token. `lock` is a locking clause or empty. With `FOR SHARE`, no other relay
/// can write its token until the transaction ends.
async fn check_owner(transaction: &Transaction<'_>, slot: &str, token: &str, lock: &str) -> Result<(), StepError> {
    let sql = format!("SELECT FROM waljet.dead_letter_relay WHERE slot = $1 AND token = $2 {lock}");
    with_timeout(transaction.query_opt(&sql, &[&slot, &token])).await?.map(drop).ok_or(StepError::TakenOver)
}

/// Reads the open dead letters that an operator wants retried or discarded.
async fn decisions(session: &mut ControlConnection, slot: &str, token: &str) -> Result<Vec<OpenDeadLetter>, StepError> {
    let sql = format!(
        "SELECT {} FROM waljet.dead_letter \
         WHERE slot = $1 AND open AND state IN ('retry', 'discarded') ORDER BY number",
        row::open(session.encoding)
    );
    let transaction = with_timeout(session.transaction()).await?;
    let open = with_timeout(transaction.query(&sql, &[&slot])).await?.iter().map(row::open_letter).collect();
    // Check without a row lock, which would write WAL at each poll. If another relay takes over meanwhile, it finds
    // these decisions when it loads the queue.
    check_owner(&transaction, slot, token, "").await?;
    with_timeout(transaction.commit()).await.map(|()| open)
}

/// Reads dead letters with their payloads for a retry, and records that they are sent after stream `sequence`.
async fn take(
    session: &mut ControlConnection,
    slot: &str,
    token: &str,
    numbers: &[u64],
    sequence: u64,
) -> Result<Vec<(u64, DeadLetter)>, StepError> {
    let numbers: Vec<i64> = numbers.iter().map(|number| row::signed(*number)).collect();
    let columns = row::all(session.encoding);
    let transaction = with_timeout(session.transaction()).await?;
    let sql = format!("SELECT {columns} FROM waljet.dead_letter WHERE number = ANY ($1) ORDER BY number");
    let rows = with_timeout(transaction.query(&sql, &[&numbers])).await?;
    let sql =
        "UPDATE waljet.dead_letter SET sent_after = $2::text::numeric WHERE number = ANY ($1) AND sent_after IS NULL";
    with_timeout(transaction.execute(sql, &[&numbers, &sequence.to_string()])).await?;
    let mut payloads = payloads(&transaction, &numbers).await?;
    let letters = rows.iter().filter_map(|found| {
        let (number, mut letter) = (found.get::<_, i64>("number"), row::letter(found));
        letter.event.payload = payloads.remove(&number);
        // If somebody deleted the payload, the event is incomplete and must not be published.
        let complete = letter.event.payload.is_some() || found.get::<_, Option<i64>>("payload_bytes").is_none();
        complete.then(|| (row::unsigned(number), letter))
    });
    let letters = letters.collect();
    drop(rows);
    check_owner(&transaction, slot, token, "FOR SHARE").await?;
    with_timeout(transaction.commit()).await?;
    Ok(letters)
}

/// Stores the results of retries and discards.
async fn settle(session: &mut ControlConnection, outcomes: &[(u64, DeadLetterOutcome)]) -> Result<(), StepError> {
    let transaction = with_timeout(session.transaction()).await?;
    let (mut stored, mut sequences, mut discarded, mut refused) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for (number, outcome) in outcomes {
        let number = row::signed(*number);
        match outcome {
            DeadLetterOutcome::Stored(sequence) => {
                stored.push(number);
                sequences.push(sequence.map(|sequence| sequence.to_string()));
            }
            DeadLetterOutcome::Discarded => discarded.push(number),
            DeadLetterOutcome::Refused { code, error } => refused.push((number, code.name(), error)),
        }
    }
    // A dead letter can fail, and then be discarded or stored, but not the other way round.
    let failed = with_timeout(transaction.prepare(row::REFUSED)).await?;
    let store_failure =
        async |(number, code, error): &(i64, &str, &String)| transaction.execute(&failed, &[number, code, error]).await;
    with_timeout(try_join_all(refused.iter().map(store_failure))).await?;
    drop(failed);
    with_timeout(transaction.execute(row::DISCARDED, &[&discarded])).await?;
    with_timeout(transaction.execute(row::STORED, &[&stored, &sequences])).await?;
    with_timeout(transaction.commit()).await
}

/// Deletes closed dead letters after `keep`, and their payloads after `keep_payload`.
async fn forget(
    session: &mut ControlConnection,
    slot: &str,
    keep: Duration,
    keep_payload: Duration,
) -> Result<(), StepError> {
    let transaction = with_timeout(session.transaction()).await?;
    let mut old = "slot = $1 AND NOT open AND last_at < now() - $2::float8 * interval '1 second'".to_owned();
    let reads_journal = "SELECT has_table_privilege(to_regclass('waljet.journal'), 'SELECT') IS TRUE";
    if with_timeout(transaction.query_one(reads_journal, &[])).await?.get(0) {
        // A refill rebuilds a lost stream from the outbox rows, which lack an operator's edit. So keep an edited dead
        // letter while a refill may need it: while its event is at or above the `floor`, the lowest stream sequence
        // that the relay would restore.
        old.push_str(
            " AND NOT (history @> '[{\"did\": \"edit\"}]' \
             AND EXISTS (SELECT FROM waljet.journal j WHERE j.slot = $1 AND j.floor <= stream_sequence))",
        );
    }
    let sql = format!("DELETE FROM waljet.dead_letter WHERE {old}");
    with_timeout(transaction.execute(&sql, &[&slot, &keep.as_secs_f64()])).await?;
    let sql = format!(
        "DELETE FROM waljet.dead_letter_payload WHERE number IN (SELECT number FROM waljet.dead_letter WHERE {old})"
    );
    with_timeout(transaction.execute(&sql, &[&slot, &keep_payload.as_secs_f64()])).await?;
    with_timeout(transaction.commit()).await
}

fn id(row: &Row) -> Option<IdDigest> {
    let id: Option<&[u8]> = row.get("event_id");
    std::str::from_utf8(id?).ok().map(IdDigest::of)
}

/// Stores a payload in parts, one at a time.
async fn put_payload(
    transaction: &Transaction<'_>,
    number: i64,
    version: i32,
    payload: &Bytes,
) -> Result<(), StepError> {
    for (part, data) in (0_i32..).zip(payload.chunks(PART)) {
        with_timeout(transaction.execute(row::PART, &[&number, &version, &part, &data])).await?;
    }
    Ok(())
}

/// Reads the current payloads of dead letters. Payloads that are NULL or were deleted are omitted.
async fn payloads(transaction: &Transaction<'_>, numbers: &[i64]) -> Result<HashMap<i64, Bytes>, StepError> {
    // An empty payload has no parts.
    let sql = "SELECT letter.number, payload_bytes, data FROM waljet.dead_letter AS letter \
               LEFT JOIN waljet.dead_letter_payload AS part \
               ON part.number = letter.number AND version = payload_version \
               WHERE letter.number = ANY ($1) AND payload_bytes IS NOT NULL ORDER BY letter.number, part.part";
    let rows = with_timeout(transaction.query_raw(sql, [numbers])).await?;
    pin_mut!(rows);
    // For each dead letter: the expected size of its payload, and the parts read so far.
    let mut payloads: HashMap<i64, (usize, Vec<u8>)> = HashMap::new();
    while let Some(row) = with_timeout(rows.try_next()).await? {
        let size = usize::try_from(row.get::<_, i64>("payload_bytes")).unwrap_or_default();
        // Reserve all memory at once, because growing would copy a large value many times.
        let (_, payload) = payloads.entry(row.get("number")).or_insert_with(|| (size, Vec::with_capacity(size)));
        payload.extend_from_slice(row.get::<_, Option<&[u8]>>("data").unwrap_or_default());
    }
    let complete = payloads.into_iter().filter(|(_, (size, payload))| payload.len() == *size);
    Ok(complete.map(|(number, (_, payload))| (number, payload.into())).collect())
}
