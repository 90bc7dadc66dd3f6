//! Reads the stream positions of a database's *readers*: its consumers and webhook targets. A position, `done_to`, is
//! the sequence up to which the reader needs no more events. The slowest one is a low watermark for the cleanup of the
//! outbox, and for eviction from the built-in NATS server of `waljet serve`.
//!
//! A consumer has a *declaration* if the *dispatcher* passes its events to workers; otherwise a service reads the
//! stream itself, with the `waljet-consumer` crate. The *deliverer* sends events to the webhook targets. It stores the
//! events that have to wait in `waljet.target_event`, with or without a copy of their payloads.

use std::time::Duration;

use tokio_postgres::SimpleQueryRow;
use waljet_fault::Fault;
use waljet_pipeline::journal::ReaderPosition;
use waljet_schema::{CONSUMERS, WEBHOOKS};

use crate::connect::control_connection::ControlConnection;
use crate::connect::options::ConnectOptions;
use crate::connect::row::{flag, parsed, text};
use crate::connect::server_error::ServerError;
use crate::options::TableName;
use crate::setup::install::reject_outdated;
use crate::sql::quote_literal;

/// The query for the targets whose stored copies of payloads have reached their quota. All targets share 1 GiB. Beyond
/// that, each still gets 16 MiB, so that one target cannot use up the capacity of all others.
pub const FULL_TARGETS: &str = "SELECT target FROM (
        SELECT target, sum(length(payload)) AS own, sum(sum(length(payload))) OVER () AS total
        FROM waljet.target_event GROUP BY target) copies
    WHERE total >= 1 << 30 AND own >= 16 << 20";

/// How many of the slowest readers are named if they hold the cleanup back.
pub const NAMED_READERS: usize = 20;

/// After the deliverer has paused a target, none of its events expires for this long, or for `retention.keep` if that
/// is shorter. After a long outage, they would otherwise expire together with the warning.
const PAUSED_GRACE_PERIOD: Duration = Duration::from_secs(24 * 3600);

/// What the positions of targets are read for.
#[derive(Clone, Copy, Debug)]
pub enum ReadTargets<'a> {
    /// To evict messages from the built-in store. The targets accept these replays.
    ForEviction(&'a [String]),
    /// To remove the events that are older than this.
    ForCleanUp(Duration),
}

/// The column `done_to`, lowered to the position of any running backfill. A backfill passes old events to a new
/// handler, and still needs those that it has not reached.
const WITH_BACKFILLS: &str = "least(done_to, (SELECT min(coalesce((backfill ->> 'after')::bigint, 0))
    FROM waljet.consumer_type t WHERE t.name = c.name AND backfill IS NOT NULL)) AS done_to";

/// Reads the positions of a stream's consumers. In the relay's own database, the slowest `targets` count, too.
///
/// # Errors
///
/// Their tables are outdated, the role may not read them, or any fault of the connection.
pub async fn reader_positions(
    database: &ConnectOptions,
    stream: &str,
    targets: Option<ReadTargets<'_>>,
) -> Result<Vec<ReaderPosition>, Fault> {
    let control = database.acquire().await?;
    let all = positions_in(&control, stream, targets).await;
    if all.is_ok() {
        control.keep_open();
    } else if all.as_ref().is_err_and(|fault| ServerError::has_sqlstate(fault, "42703")) {
        // The versions are read only now, because an idle process repeats this query.
        drop(control);
        reject_outdated(&*database.acquire().await?, database, &[CONSUMERS, WEBHOOKS]).await?;
    }
    all
}

/// Like `reader_positions`, on an open connection. Works with any components that the database has.
pub(super) async fn positions_in(
    control: &ControlConnection,
    stream: &str,
    targets: Option<ReadTargets<'_>>,
) -> Result<Vec<ReaderPosition>, Fault> {
    const CONTEXT: &str = "read the positions of consumers and targets";
    // First find out which tables exist, and which of them the role may read.
    let has = |table| format!("EXISTS (SELECT FROM pg_tables WHERE schemaname = 'waljet' AND tablename = '{table}')");
    let reads = |table| format!("has_table_privilege({}, 'SELECT') IS TRUE", TableName::new("waljet", table).oid());
    let sql = format!(
        "SELECT {} AS has_declarations, {} AS has_backfills, {} AS has_consumers, {} AS has_targets",
        reads("consumer_declaration"),
        reads("consumer_type"),
        has("consumer"),
        has("target")
    );
    let tables = control.cached(CONTEXT, "", &sql).await?;
    let tables = tables.first().ok_or_else(|| crate::error::protocol("it sent no row about the tables of readers"))?;
    let done_to = if flag(tables, "has_backfills") { WITH_BACKFILLS } else { "done_to" };
    let of_consumers = format!(
        "SELECT 'consumer' AS kind, name, {done_to} FROM waljet.consumer c JOIN waljet.consumer_position p ON p.consumer = c.id
        WHERE stream = {}",
        quote_literal(stream)
    );
    // A declared consumer without a position counts as 0. A dispatcher may be giving it its first position right now,
    // which can be any sequence that is still kept.
    let of_declared = format!(
        "SELECT 'consumer' AS kind, name, 0 AS done_to FROM waljet.consumer_declaration d
        WHERE name NOT IN (SELECT name FROM waljet.consumer) AND coalesce(d.stream, {stream}) = {stream}",
        stream = quote_literal(stream)
    );
    // A service that uses the crate without a dispatcher has no declaration.
    let with_declarations = format!(
        "SELECT r.*, d.name IS NOT NULL AS is_declared, array_to_string(d.replays, ' ') AS replays
        FROM ({of_declared} UNION ALL {of_consumers}) r LEFT JOIN waljet.consumer_declaration d USING (name)"
    );
    let without_declarations = format!("SELECT *, false AS is_declared, '' AS replays FROM ({of_consumers}) r");
    let mut all = Vec::new();
    if flag(tables, "has_consumers") {
        let query = if flag(tables, "has_declarations") { with_declarations } else { without_declarations };
        for row in control.cached(CONTEXT, "", &query).await?.iter() {
            let replays = text(row, "replays").split_whitespace().map(str::to_owned).collect();
            all.push(ReaderPosition { reads_only_stream: !flag(row, "is_declared"), ..position(row, replays)? });
        }
    }
    let (query, replays) = match targets.filter(|_| flag(tables, "has_targets")) {
        None => return Ok(all),
        Some(ReadTargets::ForEviction(replays)) => (slowest_targets(1, "false"), replays.to_vec()),
        Some(ReadTargets::ForCleanUp(keep)) => {
            let is_given_up = format!(
                "t.paused AND s.pause_cause IS NOT NULL AND s.last_failure_at < now() - interval '{} s'",
                keep.min(PAUSED_GRACE_PERIOD).as_secs()
            );
            (slowest_targets(NAMED_READERS, &is_given_up), Vec::new())
        }
    };
    for row in control.cached(CONTEXT, "", &query).await?.iter() {
        all.push(position(row, replays.clone())?);
    }
    Ok(all)
}

/// Returns the query for the `count` slowest targets. A target's `done_to` is the least of:
///
/// 1. the deliverer's position, `d.head`;
/// 2. the position in `journaled`, to which the deliverer returns after a restore;
/// 3. the target's `start_after`, if the deliverer has not served it yet;
/// 4. the target's own position (`behind`), and the sequence before each event that waits without a copy of its
///    payload.
///
/// A target that meets the condition `is_given_up` (paused for a long time) needs only the events whose payloads the
/// deliverer will still copy to the database. It copies none for a target that has reached its quota, none after the
/// position of a `blocked` target, and none for a row with an empty `head` (metadata), whose event is already gone.
fn slowest_targets(count: usize, is_given_up: &str) -> String {
    let position = "least((s.behind ->> 'after')::bigint, (s.behind #>> '{resend,others,after}')::bigint)";
    let before_rows = "SELECT min(sequence) - 1 FROM waljet.target_event WHERE target = t.id AND state <> 'discarded'";
    format!(
        "SELECT 'target' AS kind, t.name, least(d.head,
            CASE WHEN d.journaled ->> 'head' = d.head::text THEN (d.journaled ->> 'sequence')::bigint END,
            CASE WHEN s.target IS NULL THEN t.start_after END,
            CASE WHEN ({is_given_up}) IS NOT TRUE THEN least({position}, ({before_rows} AND payload IS NULL))
                WHEN t.id NOT IN ({FULL_TARGETS})
                THEN least(CASE WHEN NOT s.blocked THEN {position} END, ({before_rows} AND head IS NULL)) END
        ) AS done_to
        FROM waljet.target t CROSS JOIN waljet.delivery d LEFT JOIN waljet.target_state s ON s.target = t.id
        ORDER BY done_to, t.name LIMIT {count}"
    )
}

fn position(row: &SimpleQueryRow, replays: Vec<String>) -> Result<ReaderPosition, Fault> {
    let (kind, name) = (text(row, "kind").to_owned(), text(row, "name").to_owned());
    Ok(ReaderPosition { done_to: parsed(row, "done_to")?, kind, name, reads_only_stream: false, replays })
}
