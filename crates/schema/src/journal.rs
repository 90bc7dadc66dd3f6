//! SQL with which a reader of the stream, such as a consumer, uses the journal in its own database.
//!
//! The *journal* is the relay's record of the event at each stream sequence, from the column `floor` on. A reader needs
//! its last sequence, because only positions up to there stay valid if the stream is rebuilt. It also needs to lock out
//! the *cleanup*, which removes the events that all readers have passed. Each query returns one column of JSON, so that
//! it works with any database driver.

/// Returns a row if the role may read the journal. Trying the read itself would log an error on the server each time.
///
/// Reading a table can run code that its owner has attached to it, with the reader's privileges. So for a superuser,
/// the tables count as readable only if their owner gains nothing by that: a role that has the superuser's privileges
/// anyway, or the schema's owner, who could replace the reader's own tables as well.
pub const IS_READABLE: &str = "
    SELECT 'true' FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE nspname = 'waljet' AND relname IN ('journal', 'journal_page', 'store_lease')
        AND has_table_privilege(c.oid, 'SELECT')
        AND (current_setting('is_superuser') = 'off' OR relowner = nspowner
            OR pg_has_role(relowner, current_user, 'USAGE'))
    HAVING count(*) = 3";

/// Runs before [`end_of`] on a connection that must not block, because events may be waiting for it.
pub const WITHOUT_WAITING: &str = "SET LOCAL lock_timeout = '10ms'";

/// Returns the query for the end of the journal, which has no row if there is none. `stream` is an expression for the
/// name of the stream.
///
/// `is_built_in` says that a running `waljet serve` keeps the stream in its built-in NATS server. A killed process
/// leaves its row in `store_lease` behind, so only a recently renewed one counts. An abandoned slot may also have left
/// a journal for the same stream, so the query prefers the journal of a running `serve`, and then the one furthest on.
#[must_use]
pub fn end_of(stream: &str) -> String {
    format!(
        "SELECT to_json(found)::text FROM (
            SELECT greatest(floor - 1, (SELECT max(last_sequence) FROM waljet.journal_page WHERE slot = j.slot), 0)
                    AS sequence,
                EXISTS (SELECT FROM waljet.store_lease
                    WHERE slot = j.slot AND store <> 'shared' AND renewed_at > now() - interval '1 min') AS is_built_in
            FROM waljet.journal j WHERE stream = {stream} ORDER BY is_built_in DESC, sequence DESC LIMIT 1) found"
    )
}

/// Returns the key of the advisory lock that a cleanup round holds in each database that has consumers of a stream.
/// `stream` is an SQL expression for the name of the stream.
///
/// A round reads the consumers' positions only once, so moving a position back requires this lock in shared mode.
#[must_use]
pub fn clean_up_key(stream: &str) -> String {
    format!("hashtextextended('clean-up of stream ' || {stream}, 0)")
}
