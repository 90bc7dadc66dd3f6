//! Reads which events consumers get (their *subscriptions*), and changes their types and backfills, for operators'
//! commands.
//!
//! Each row of `waljet.consumer_type` declares a type or pattern, which applies to the events committed since its start
//! time (`since`). A *backfill* delivers the earlier events of a type: a command writes the request into the `backfill`
//! column, and the dispatcher finds the events and copies them to `waljet.consumer_event`.
//!
//! A backfill must not deliver an event a second time, even if its type was dropped and declared again. So the
//! declaration's `former_types` column records which events each dropped type has covered.

use serde_json::json;
use tokio_postgres::Row;
use waljet_engine::database::{Backfill, BackfilledRows, Skip, Subscription, TypeRange};
use waljet_event::matches_pattern;
use waljet_fault::Fault;
use waljet_postgres::sql::quote_literal;
use waljet_schema::LOCK;

use super::{ConsumerRow, ConsumerTables, subjects, unreadable, with_hint};

impl ConsumerTables {
    /// Reads which events a consumer gets. `row` is `None` if no dispatcher has served the consumer yet.
    pub async fn subscription(&self, name: &str, row: Option<&ConsumerRow>) -> Result<Subscription, Fault> {
        // A service that uses `waljet-consumer` directly gets all types. Its role may not be able to read the workers'
        // tables.
        let is_readable = self.readable_columns().await?.has("consumer_declaration", &["name"]);
        let is_named = format!("d.name = {}", quote_literal(name));
        if is_readable && let Some((_, declared)) = self.subscriptions_in(|_| true, &is_named).await?.pop() {
            return Ok(declared);
        }
        Ok(Subscription {
            subjects: row.map(|row| row.subjects.clone()).unwrap_or_default(),
            ..Subscription::of_types(["*"])
        })
    }

    /// Reads the name and subscription of every consumer of workers, as far as a monitoring role may read them.
    pub async fn watched_subscriptions(&self) -> Result<Vec<(String, Subscription)>, Fault> {
        let readable = self.readable_columns().await?;
        self.subscriptions_in(|column| readable.has("consumer_declaration", &[column]), "true").await
    }

    async fn subscriptions_in(
        &self,
        is_readable: impl Fn(&str) -> bool,
        matches: &str,
    ) -> Result<Vec<(String, Subscription)>, Fault> {
        let sql = format!(
            "SELECT d.name, coalesce(c.subjects, '>') AS subjects, {} AS subscription
            FROM waljet.consumer_declaration d LEFT JOIN waljet.consumer c USING (name)
                LEFT JOIN waljet.consumer_position p ON p.consumer = c.id
            WHERE {matches} ORDER BY d.name",
            Subscription::expression(is_readable, "true")
        );
        let read = |row: &Row| Ok((row.try_get("name")?, subjects(row)?, row.try_get::<_, String>("subscription")?));
        let mut all = Vec::new();
        for (name, subjects, json) in self.cached("read the declared types", &sql, read).await? {
            all.push((name, Subscription { subjects, ..Subscription::decode(&json).map_err(unreadable)? }));
        }
        Ok(all)
    }

    /// Asks the dispatcher for backfills. Each request is a declared pattern, and a backfill of a type that this
    /// pattern includes. If that type is narrower than the pattern, it is declared too, with the pattern's start time.
    /// Returns the number of requests that were added: a type that already has a backfill gets no second one.
    pub async fn request_backfills(&self, name: &str, requests: &[(&str, Backfill)]) -> Result<usize, Fault> {
        // Each `request` is the JSON array `[declared pattern, backfill]`. The new row copies the declared pattern's
        // row. If the backfill's type already has a row, the conflict clause adds the backfill to that row instead.
        let sql = "
            INSERT INTO waljet.consumer_type AS t
                (name, pattern, since, original_since, counts_after, oldest_transaction, backfill)
            SELECT name, request -> 1 ->> 'pattern', since, original_since, counts_after, oldest_transaction, request -> 1
            FROM waljet.consumer_type, jsonb_array_elements($2::text::jsonb) request
            WHERE name = $1 AND pattern = request ->> 0
            ON CONFLICT (name, pattern) DO UPDATE SET backfill = excluded.backfill, needs_check = false, skipped = NULL
            WHERE t.backfill IS NULL RETURNING 1";
        Ok(self.query("request the backfill", sql, &[&name, &json!(requests).to_string()], |_| Ok(())).await?.len())
    }

    /// Keeps the unfinished backfills from delivering the events that a skip covers.
    pub(super) async fn skip_in_backfills(&self, consumer: &ConsumerRow, skip: &Skip) -> Result<(), Fault> {
        let subscription = self.subscription(&consumer.name, Some(consumer)).await?;
        if subscription.backfills().next().is_none() {
            return Ok(());
        }
        // `$2` becomes an exception of each unfinished backfill. `$3` is added to the former types, so that later
        // backfills leave the skipped events out too.
        let sql = "
            WITH noted AS (
                UPDATE waljet.consumer_declaration SET former_types = former_types || $3::text::jsonb
                WHERE name = $1 RETURNING name)
            UPDATE waljet.consumer_type
            SET backfill = jsonb_set(backfill, '{except}', coalesce(backfill -> 'except', '[]') || $2::text::jsonb)
            WHERE name = (TABLE noted) AND backfill IS NOT NULL";
        let all = json!(TypeRange { tenant: skip.tenant.clone(), ..TypeRange::new(&skip.pattern, None) }).to_string();
        let skipped_ranges = json!(subscription.skipped_in_backfills(skip)).to_string();
        self.query("record the skip", sql, &[&consumer.name, &all, &skipped_ranges], |_| Ok(())).await.map(drop)
    }

    /// Removes a declared type. Narrower types inherit its start time if that is earlier, since their events have been
    /// wanted since then.
    ///
    /// The unprocessed events of the type's backfills are removed, so that a later backfill delivers them again.
    /// `unread` are the events of its backfills after the consumer's position, including finished ones.
    pub async fn drop_type(
        &self,
        (name, subscription): (&str, &Subscription),
        pattern: &str,
        unread: &[u64],
    ) -> Result<(), Fault> {
        let narrower = subscription.patterns().filter(|other| *other != pattern && matches_pattern(pattern, other));
        let rows = BackfilledRows::of(subscription, &[pattern.to_owned()]);
        let name = quote_literal(name);
        let narrower = narrower.map(|other| quote_literal(other)).collect::<Vec<_>>().join(", ");
        let type_row = format!("waljet.consumer_type WHERE name = {name} AND pattern = {}", quote_literal(pattern));
        let original = if rows.types.is_empty() { "" } else { INHERIT_ORIGINAL_SINCE };
        let mut sql = format!(
            "WITH dropped AS (DELETE FROM {type_row} RETURNING *)
            UPDATE waljet.consumer_type t SET since = d.since {original} FROM dropped d
            WHERE t.name = {name} AND t.pattern = ANY (ARRAY[{narrower}]::text[])
                AND (d.since IS NULL OR d.since < t.since)"
        );
        if !rows.types.is_empty() {
            sql = drop_with_backfilled_events(&name, &type_row, &sql, &rows, unread);
        }
        self.session.execute("drop the type", &sql).await.map_err(|fault| with_hint(fault, self.session.role()))
    }
}

/// Makes the events that a narrower type inherits from a backfill still count as backfilled.
const INHERIT_ORIGINAL_SINCE: &str = ", original_since = least(t.original_since, t.since, d.original_since)";

/// Returns a transaction that removes a type together with the unprocessed events of its backfills. `type_row` is the
/// table and condition that select the type's row, and `delete_type` is the statement that deletes it.
///
/// A handler also deletes the row of its event, so an event is either processed or removed, never both.
fn drop_with_backfilled_events(
    name: &str,
    type_row: &str,
    delete_type: &str,
    rows: &BackfilledRows,
    unread: &[u64],
) -> String {
    let id = format!("(SELECT id FROM waljet.consumer WHERE name = {name})");
    let is_backfilled = rows.condition();
    let has_unread = !unread.is_empty();
    // The steps of the transaction:
    // 1. The dispatcher may have the `unread` events in memory. If there are any, fence it off by incrementing the
    //    consumer's epoch, so that its tasks cannot commit.
    // 2. Save the type's unfinished backfill in the setting `waljet.cancelled`. Its exceptions for types that were
    //    dropped earlier are left out: those have their own entries, and copies would double the record with each drop.
    // 3. Delete the type. A trigger appends it to `former_types`.
    // 4. Delete the backfilled events (`gone`) and their rows in `consumer_done` (`unmarked`), and make the remaining
    //    events of their aggregates due (`woken`).
    // 5. Record in the new entry of `former_types` which events have not taken effect: those that the backfill had yet
    //    to find (`cancelled`), and those that were deleted or are still unread (`taken_back`).
    format!(
        "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL lock_timeout = '5s';
        SELECT pg_advisory_xact_lock({LOCK}, {id}) WHERE {has_unread};
        UPDATE waljet.consumer SET epoch = epoch + 1 WHERE id = {id} AND {has_unread};
        UPDATE waljet.consumer_position SET backend = NULL WHERE consumer = {id} AND {has_unread};
        SELECT FROM waljet.consumer_declaration WHERE name = {name} FOR NO KEY UPDATE;
        SELECT set_config('waljet.cancelled', coalesce((
            SELECT coalesce(jsonb_set(backfill, '{{except}}',
                jsonb_path_query_array(backfill, '$.except[*] ? (@.dropped_at == null)')), 'null')::text
            FROM {type_row} FOR UPDATE), ''), true);
        {delete_type};
        WITH unread (sequence) AS (SELECT unnest(ARRAY{unread:?}::bigint[])),
        gone AS (
            DELETE FROM waljet.consumer_event
            WHERE consumer = {id} AND sequence IS NOT NULL AND ({is_backfilled} OR sequence IN (TABLE unread))
            RETURNING number, key, sequence),
        woken AS (
            UPDATE waljet.consumer_event SET due = clock_timestamp() WHERE number = ANY (ARRAY(
                SELECT number FROM waljet.consumer_event
                WHERE consumer = {id} AND key IN (SELECT key FROM gone) AND due IS NULL AND NOT dead
                    AND NOT EXISTS (SELECT FROM gone WHERE gone.number = consumer_event.number)
                FOR UPDATE SKIP LOCKED))),
        unmarked AS (
            DELETE FROM waljet.consumer_done
            WHERE consumer = {id} AND {has_unread} AND sequence IN (SELECT sequence FROM gone))
        UPDATE waljet.consumer_declaration
        SET former_types = jsonb_set(former_types, '{{-1}}', former_types -> -1 || jsonb_build_object(
            'cancelled', current_setting('waljet.cancelled')::jsonb, 'taken_back', ARRAY(SELECT sequence FROM gone UNION (
                SELECT sequence FROM unread, waljet.consumer_position WHERE consumer = {id} AND sequence > done_to
                EXCEPT SELECT sequence FROM waljet.consumer_done WHERE consumer = {id}))))
        WHERE name = {name} AND current_setting('waljet.cancelled') <> '';
        COMMIT"
    )
}
