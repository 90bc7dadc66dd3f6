//! How far the consumers and the targets of a database have come in a stream.

use tokio_postgres::SimpleQueryRow;
use waljet_fault::Fault;
use waljet_pipeline::journal::ReaderPosition;

use crate::connect::control::{Control, flag, parsed, text};
use crate::connect::options::ConnectOptions;
use crate::sql::quote_literal;

/// A target needs the stream from its own position on, and for each event that waits without a copy of its payload.
/// After a restore, the deliverer returns to the position in `journaled`, a column that older tables lack.
const OF_TARGETS: &str = "SELECT 'target' AS kind, t.name, least(
        d.head, (s.behind ->> 'after')::bigint, (s.behind #>> '{resend,others,after}')::bigint,
        CASE WHEN to_jsonb(d) #>> '{journaled,head}' = d.head::text THEN (to_jsonb(d) #>> '{journaled,sequence}')::bigint END,
        CASE WHEN s.target IS NULL THEN t.start_after END,
        (SELECT min(sequence) - 1 FROM waljet.target_event e WHERE e.target = t.id AND state <> 'discarded' AND payload IS NULL)
    ) AS done_to
    FROM waljet.target t CROSS JOIN waljet.delivery d LEFT JOIN waljet.target_state s ON s.target = t.id";

/// A backfill needs the part of the stream that it has not searched yet.
const WITH_BACKFILLS: &str = "least(done_to, (SELECT min(coalesce((backfill ->> 'after')::bigint, 0))
    FROM waljet.consumer_type t WHERE t.name = c.name AND backfill IS NOT NULL)) AS done_to";

/// Reads the positions of a stream's consumers. In the relay's own database, the slowest target counts, too, and accepts
/// `target_replays`.
///
/// # Errors
///
/// The role may not read their tables, or any fault of the connection.
pub async fn reader_positions(
    database: &ConnectOptions,
    stream: &str,
    target_replays: Option<&[String]>,
) -> Result<Vec<ReaderPosition>, Fault> {
    let control = database.turn().await?;
    let all = positions_in(&control, stream, target_replays).await?;
    control.keep();
    Ok(all)
}

pub(super) async fn positions_in(
    control: &Control,
    stream: &str,
    target_replays: Option<&[String]>,
) -> Result<Vec<ReaderPosition>, Fault> {
    const CONTEXT: &str = "read the positions of consumers and targets";
    let has = |table| format!("EXISTS (SELECT FROM pg_tables WHERE schemaname = 'waljet' AND tablename = '{table}')");
    let sql = format!(
        "SELECT {} AS has_consumers, {} AS has_targets, EXISTS (
            SELECT FROM pg_class c JOIN pg_attribute a ON attrelid = c.oid AND attname = 'stream_marks'
            WHERE relname = 'consumer_declaration' AND relnamespace = to_regnamespace('waljet')
                AND has_table_privilege(c.oid, 'SELECT')) AS has_declarations, EXISTS (
            SELECT FROM pg_class c JOIN pg_attribute a ON attrelid = c.oid AND attname = 'backfill'
            WHERE relname = 'consumer_type' AND relnamespace = to_regnamespace('waljet')
                AND has_table_privilege(c.oid, 'SELECT')) AS has_backfills",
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
    // A dispatcher may be giving a declared consumer its first position right now, and that can be any kept sequence.
    let of_declared = format!(
        "SELECT 'consumer' AS kind, name, 0 AS done_to FROM waljet.consumer_declaration d
        WHERE name NOT IN (SELECT name FROM waljet.consumer) AND coalesce(to_jsonb(d) ->> 'stream', {stream}) = {stream}",
        stream = quote_literal(stream)
    );
    // A crate without a dispatcher declares nothing.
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
    if let Some(replays) = target_replays.filter(|_| flag(tables, "has_targets"))
        && let Some(row) = control.cached(CONTEXT, "", &format!("{OF_TARGETS} ORDER BY done_to LIMIT 1")).await?.first()
    {
        all.push(position(row, replays.to_vec())?);
    }
    Ok(all)
}

fn position(row: &SimpleQueryRow, replays: Vec<String>) -> Result<ReaderPosition, Fault> {
    let (kind, name) = (text(row, "kind").to_owned(), text(row, "name").to_owned());
    Ok(ReaderPosition { done_to: parsed(row, "done_to")?, kind, name, reads_only_stream: false, replays })
}
