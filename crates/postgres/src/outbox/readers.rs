//! How far the consumers and the targets of a database have come in a stream.

use waljet_fault::Fault;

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

/// The reader that is furthest behind.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SlowestReader {
    /// It needs no message up to this sequence.
    pub done_to: u64,
    /// `consumer` or `target`.
    pub kind: String,
    /// Its name.
    pub name: String,
}

/// Finds the slowest consumer of a stream. In the relay's own database, the targets count, too.
///
/// # Errors
///
/// The role may not read their tables, or any fault of the connection.
pub async fn slowest_reader(
    database: &ConnectOptions,
    stream: &str,
    with_targets: bool,
) -> Result<Option<SlowestReader>, Fault> {
    const CONTEXT: &str = "read the positions of consumers and targets";
    let control = Control::connect(database).await?;
    let has = |table| format!("EXISTS (SELECT FROM pg_tables WHERE schemaname = 'waljet' AND tablename = '{table}')");
    let sql = format!(
        "SELECT {} AS has_consumers, {} AS has_targets, EXISTS (
            SELECT FROM pg_class c JOIN pg_attribute a ON attrelid = c.oid AND attname = 'stream_marks'
            WHERE relname = 'consumer_declaration' AND relnamespace = to_regnamespace('waljet')
                AND has_table_privilege(c.oid, 'SELECT')) AS has_declarations",
        has("consumer"),
        has("target")
    );
    let tables = control.row(CONTEXT, &sql).await?;
    let of_consumers = format!(
        "SELECT 'consumer' AS kind, name, done_to FROM waljet.consumer c JOIN waljet.consumer_position p ON p.consumer = c.id
        WHERE stream = {}",
        quote_literal(stream)
    );
    // Until its first dispatcher, a consumer needs what the stream has stored since its declaration.
    let of_declared = format!(
        "SELECT 'consumer' AS kind, name, coalesce((SELECT max((mark ->> 'sequence')::bigint)
            FROM jsonb_array_elements(stream_marks) mark WHERE mark ->> 'stream' = {stream}), 0) AS done_to
        FROM waljet.consumer_declaration d
        WHERE name NOT IN (SELECT name FROM waljet.consumer) AND coalesce(to_jsonb(d) ->> 'stream', {stream}) = {stream}",
        stream = quote_literal(stream)
    );
    let mut slowest = Vec::new();
    for (query, is_used) in [
        (&*of_declared, flag(&tables, "has_declarations")),
        (&*of_consumers, flag(&tables, "has_consumers")),
        (OF_TARGETS, with_targets && flag(&tables, "has_targets")),
    ] {
        if is_used && let Some(row) = control.rows(CONTEXT, &format!("{query} ORDER BY done_to LIMIT 1")).await?.first()
        {
            let (kind, name) = (text(row, "kind").to_owned(), text(row, "name").to_owned());
            slowest.push(SlowestReader { done_to: parsed(row, "done_to")?, kind, name });
        }
    }
    Ok(slowest.into_iter().min())
}
