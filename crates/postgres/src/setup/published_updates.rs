//! Lets waljet's own publication send updates, from which the relay learns the committed values of a row that its
//! transaction changes after the insert.
//!
//! PostgreSQL rejects every `UPDATE` of a table without a replica identity once a publication sends its updates. It
//! does the same for most row filters and column lists. So updates are published only if no table has such a problem.
//!
//! To a relay, any change of the publication looks as if rows may have been skipped, which takes a catch-up to rule out.
//! Adding or removing updates skips none, so the relay is spared that in one of two ways:
//!
//! - While a relay reads, the transaction of the change appends a note to the publication's comment: "xmin 9 stands for
//!   7". The fingerprint then uses the earlier `xmin`, and stays the same. Any other change gives the publication an
//!   `xmin` that the note does not name.
//! - While none reads, the checkpoints get the new fingerprint, and a note is removed. The previous release knows no
//!   notes, so this is also what prepares a rollback.

use waljet_fault::Remedy::Init;
use waljet_fault::{Check, Fault, hint};

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::{flag, text};
use crate::options::SourceOptions;
use crate::setup::publication::{Published, SETTLED_XMIN, has_identity};
use crate::setup::slot_order;
use crate::sql::{NO_JIT, array_literal, quote_ident, quote_literal};
use crate::store::checkpoint::CHECKPOINT_TABLE;

const CONTEXT: &str = "change what the publication sends";

/// The name of the check that PostgreSQL accepts updates of the published tables.
pub const REPLICA_IDENTITY: &str = "replica identity";

/// The first key of the advisory lock of [`announce`].
const KNOWS_NOTES: i32 = i32::from_be_bytes(*b"wjup");

/// Returns the SQL expression with which a replication session shows that its relay understands a note.
pub(crate) fn announce() -> String {
    format!("pg_catalog.pg_try_advisory_lock_shared({KNOWS_NOTES}, 0)")
}

/// Returns the condition that publication `p` can send updates: it names its tables, and no schema. Without a table,
/// updates are useful only if a pattern may bring one.
fn is_safe(has_patterns: bool) -> String {
    // Row filters and column lists are read as JSON, because PostgreSQL 14 lacks their columns.
    format!(
        "(NOT EXISTS (SELECT FROM pg_depend WHERE refclassid = 'pg_publication'::regclass AND refobjid = p.oid \
           AND classid <> 'pg_publication_rel'::regclass) \
         AND (SELECT coalesce(bool_and(to_jsonb(r) ->> 'prqual' IS NULL AND to_jsonb(r) ->> 'prattrs' IS NULL \
           AND {}), {has_patterns}) FROM pg_publication_rel r WHERE r.prpubid = p.oid))",
        has_identity("r.prrelid")
    )
}

fn set_statement(publication: &str, has_updates: bool) -> String {
    let publish = if has_updates { "insert, update" } else { "insert" };
    format!("ALTER PUBLICATION {} SET (publish = '{publish}');", quote_ident(publication))
}

/// Returns the statement that adds updates to a new publication, if that is safe.
pub(crate) fn add_statement(publication: &str, has_patterns: bool) -> String {
    let body = format!(
        "BEGIN IF (SELECT {} FROM pg_publication p WHERE p.pubname = {}) THEN {} END IF; END",
        is_safe(has_patterns),
        quote_literal(publication),
        set_statement(publication, true)
    );
    format!("DO {};", waljet_schema::dollar_quoted(&body))
}

/// Returns the condition that `init` has created publication `p`, and that nobody else has changed its options since. The
/// manual recommends another owner, so that change does not count. It leaves its `xmin` in `pg_shdepend`.
fn is_own(slot: &str) -> String {
    format!(
        "(EXISTS (SELECT {}) OR {} AND p.pubinsert AND NOT p.pubdelete AND NOT p.pubtruncate AND EXISTS (SELECT FROM pg_shdepend s \
           WHERE (s.classid, s.objid, s.deptype) = ('pg_publication'::regclass::oid, p.oid, 'o') AND s.xmin = p.xmin))",
        slot_order::own_comment(slot),
        slot_order::is_own("obj_description(p.oid, 'pg_publication')", slot)
    )
}

/// A publication that is [waljet's own](is_own).
struct OwnPublication {
    has_updates: bool,
    permits_updates: bool,
    has_note: bool,
    may_alter: bool,
}

impl OwnPublication {
    async fn read(control: &ControlConnection, source: &SourceOptions) -> Result<Option<Self>, Fault> {
        let sql = format!(
            "SELECT p.pubupdate, {} AS is_safe, {SETTLED_XMIN} <> p.xmin::text AS has_note, \
             pg_has_role(p.pubowner, 'USAGE') AND NOT pg_is_in_recovery() AS may_alter \
             FROM pg_publication p WHERE p.pubname = {} AND {}",
            is_safe(!source.patterns.is_empty()),
            quote_literal(&source.publication),
            is_own(&source.slot),
        );
        Ok(control.rows("check what the publication may send", &sql).await?.first().map(|row| Self {
            has_updates: flag(row, "pubupdate"),
            permits_updates: flag(row, "is_safe"),
            has_note: flag(row, "has_note"),
            may_alter: flag(row, "may_alter"),
        }))
    }
}

/// Returns whether this role's `init` would remove updates for the sake of a table.
pub(super) async fn may_remove(control: &ControlConnection, source: &SourceOptions) -> Result<bool, Fault> {
    Ok(OwnPublication::read(control, source).await?.is_some_and(|own| own.may_alter))
}

/// Adds or removes updates for `waljet serve`, whose relay reads the publication, once the tables' identities have changed.
///
/// # Errors
///
/// Any fault of the connection.
pub async fn follow_replica_identities(source: &SourceOptions) -> Result<(), Fault> {
    let control = source.connect.acquire().await?;
    let own = OwnPublication::read(&control, source).await?;
    if let Some(own) = own.filter(|own| own.may_alter && own.has_updates != own.permits_updates) {
        set_with_note(&control, source, own.permits_updates).await?;
    }
    control.keep_open();
    Ok(())
}

/// Returns a warning if the publication lacks updates that some table permits: [`adjust`] has yet to add them, or another
/// table has no replica identity.
pub(crate) async fn lacking(control: &ControlConnection, source: &SourceOptions) -> Result<Option<Check>, Fault> {
    let publication = &source.publication;
    let Some(own) = OwnPublication::read(control, source).await?.filter(|own| !own.has_updates) else {
        return Ok(None);
    };
    let hint = if own.permits_updates {
        hint!("once a relay of this release is running, run {} as the publication's owner", Init)
    } else {
        let sql = format!(
            "SELECT min(name) FILTER (WHERE NOT has_identity) AS name FROM (SELECT prrelid::regclass::text AS name, \
               {} AS has_identity FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid WHERE pubname = {}) tables \
             HAVING bool_or(has_identity) AND NOT bool_and(has_identity)",
            has_identity("prrelid"),
            quote_literal(publication)
        );
        let Some(row) = control.rows("check the replica identities", &format!("{NO_JIT} {sql}")).await?.pop() else {
            return Ok(None);
        };
        hint!("table {} has no replica identity; give it a primary key, and then run {}", text(&row, "name"), Init)
    };
    let what = format!(
        "publication {publication:?} does not publish updates, so a row that its own transaction updates is published \
         with its inserted values"
    );
    Ok(Some(Check::warning(format!("publication {publication:?}"), what, hint)))
}

/// Returns the query for the tables and partitions whose `UPDATE` PostgreSQL rejects because of the publication. Unlike
/// [`has_identity`], it does not look ahead to later partitions.
///
/// A publication that also sends deletes is another program's, and `waljet check` has a warning for it.
fn select_rejected(version: u32, publication: &str) -> String {
    let (filter, list) =
        if version >= 150_000 { ("r.prqual::text", "r.prattrs::int2[]") } else { ("''", "NULL::int2[]") };
    // PostgreSQL 18 also rejects an identity with a generated column that is not sent.
    let is_unsent = if version >= 180_000 {
        "a.attgenerated::text NOT IN ('', translate(p.pubgencols::text, 'n', ''))"
    } else {
        "false"
    };
    format!(
        "SELECT DISTINCT format('%I.%I', n.nspname, c.relname) AS name, listed.names IS NULL AND NOT own.has_unsent AS takes_full \
         FROM pg_publication p JOIN pg_publication_rel r ON r.prpubid = p.oid, \
         LATERAL (WITH RECURSIVE tree(relid) AS (SELECT r.prrelid UNION ALL SELECT inhrelid FROM tree, pg_inherits, pg_class \
           WHERE inhparent = relid AND oid = inhrelid AND relispartition) TABLE tree) tree \
         JOIN pg_class c ON c.oid = tree.relid AND c.relkind = 'r' JOIN pg_namespace n ON n.oid = c.relnamespace, \
         LATERAL (SELECT array_agg(attname) FILTER (WHERE attnum = ANY ({list})) AS names, \
           array_agg(attname) FILTER (WHERE strpos({filter}, ':varattno ' || attnum || ' ') > 0) AS in_filter \
           FROM pg_attribute WHERE attrelid = r.prrelid AND attnum > 0) listed, \
         LATERAL (SELECT array_agg(attname) FILTER (WHERE is_key) AS key, bool_or(is_unsent) AS has_unsent, \
           bool_or(is_key AND is_unsent) AS has_unsent_key FROM (SELECT a.attname, {is_unsent} AS is_unsent, \
             c.relreplident = 'f' OR EXISTS (SELECT FROM pg_index i WHERE i.indrelid = c.oid AND i.indisvalid \
               AND i.indimmediate AND a.attnum = ANY ((i.indkey::int2[])[:i.indnkeyatts - 1]) \
               AND CASE c.relreplident WHEN 'd' THEN i.indisprimary WHEN 'i' THEN i.indisreplident END) AS is_key \
           FROM pg_attribute a WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped) columns) own \
         WHERE p.pubname = {} AND p.pubupdate AND NOT p.pubdelete AND (own.key IS NULL OR NOT listed.in_filter <@ own.key \
           OR CASE WHEN listed.names IS NULL THEN own.has_unsent_key \
             ELSE c.relreplident = 'f' OR NOT own.key <@ listed.names END) ORDER BY 1",
        quote_literal(publication)
    )
}

/// Returns a warning if PostgreSQL rejects an `UPDATE` of a table because the publication sends updates.
pub(crate) async fn rejected(control: &ControlConnection, source: &SourceOptions) -> Result<Option<Check>, Fault> {
    let publication = &source.publication;
    let sql = format!("{NO_JIT} {}", select_rejected(control.version, publication));
    let rows = control.rows("check the replica identities", &sql).await?;
    let Some(first) = rows.first() else { return Ok(None) };
    let others = if rows.len() > 1 { format!(" and {} more", rows.len() - 1) } else { String::new() };
    let what = format!(
        "PostgreSQL rejects every UPDATE of table {}{others}: publication {publication:?} publishes updates, and the \
         table has no replica identity that fits it",
        text(first, "name")
    );
    let identity = match rows.iter().find(|row| !flag(row, "takes_full")) {
        Some(row) => format!(
            "give {0} a primary key that has only published columns, and all columns of a row filter, and run ALTER TABLE \
             {0} REPLICA IDENTITY DEFAULT;",
            text(row, "name")
        ),
        None => {
            let full = rows.iter().map(|row| format!("ALTER TABLE {} REPLICA IDENTITY FULL;", text(row, "name")));
            Vec::from_iter(full).join(" ")
        }
    };
    let hint = match OwnPublication::read(control, source).await? {
        Some(_) => hint!("{identity} or, to publish rows with their inserted values: {}", Init),
        None => {
            hint!("{identity} or, to publish rows with their inserted values: {}", set_statement(publication, false))
        }
    };
    Ok(Some(Check::warning(REPLICA_IDENTITY, what, hint)))
}

/// Adds or removes updates, and leaves the fingerprint as it is. Does nothing if somebody else has changed the options.
pub(super) async fn set_with_note(
    control: &ControlConnection,
    source: &SourceOptions,
    has_updates: bool,
) -> Result<(), Fault> {
    let (name, publication) = (quote_literal(&source.publication), &source.publication);
    let body = format!(
        "DECLARE earlier text := (SELECT {SETTLED_XMIN} FROM pg_publication p WHERE p.pubname = {name} AND {}); \
         BEGIN IF earlier IS NULL THEN RETURN; END IF; {} \
         EXECUTE (SELECT format('COMMENT ON PUBLICATION %I IS %L', pubname, concat({}, '; xmin ', xmin, ' stands for ', earlier)) \
           FROM pg_publication WHERE pubname = {name}); END",
        is_own(&source.slot),
        set_statement(publication, has_updates),
        slot_order::comment(&source.slot)
    );
    control.rows(CONTEXT, &format!("DO {}", waljet_schema::dollar_quoted(&body))).await?;
    if !has_updates {
        let what = "a table lacks a replica identity, so the publication no longer sends updates: a row that its own \
            transaction updates is published with its inserted values";
        tracing::warn!(publication, "{what}");
    }
    Ok(())
}

/// Returns whether all relays that read the publication understand a note; `None` if no relay reads it.
async fn do_readers_know_notes(
    control: &ControlConnection,
    source: &SourceOptions,
    entries: Option<&str>,
) -> Result<Option<bool>, Fault> {
    // Other readers, such as Debezium, do not mind the change.
    let others = entries.map(|entries| {
        format!(
            "OR slot_name IN (SELECT slot FROM {CHECKPOINT_TABLE} WHERE string_to_array(publication, ' ') && {entries})"
        )
    });
    let sql = format!(
        "SELECT every(active_pid IN (SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND classid = {KNOWS_NOTES} \
           AND pid IS NOT NULL))::text FROM pg_replication_slots WHERE active AND (slot_name = {} {})",
        quote_literal(&source.slot),
        others.unwrap_or_default()
    );
    let tables: &[&str] = if entries.is_some() { &["checkpoint"] } else { &[] };
    Ok(control.value_as_owner(CONTEXT, tables, &sql).await?.map(|all| all == "true"))
}

/// Returns the fingerprint of each table, as an SQL array.
fn entries(published: &Published) -> String {
    format!("{}::text[]", array_literal(published.all.iter().map(|table| Some(&*table.fingerprint))))
}

/// Adds or removes updates in waljet's own publication, and returns whether it has done so. `before` is its present
/// state. `has_unfit_table` says that a table without a replica identity is about to be added.
///
/// Updates are added only if that costs no relay a catch-up. They are removed at any time, because the user's `UPDATE`
/// fails until then.
pub(crate) async fn adjust(
    control: &ControlConnection,
    source: &SourceOptions,
    before: &Published,
    has_unfit_table: bool,
    has_checkpoint_table: bool,
) -> Result<bool, Fault> {
    let Some(own) = OwnPublication::read(control, source).await?.filter(|own| own.may_alter) else { return Ok(false) };
    let wanted = own.permits_updates && !has_unfit_table;
    let is_outdated = own.has_updates != wanted;
    if !is_outdated && !own.has_note {
        return Ok(false);
    }
    let stored = has_checkpoint_table.then(|| entries(before));
    let readers = do_readers_know_notes(control, source, stored.as_deref()).await?;
    // A checkpoint in another store cannot get the new fingerprint.
    let must_remove = is_outdated && !wanted;
    if is_outdated && readers.unwrap_or(must_remove && !has_checkpoint_table) {
        return set_with_note(control, source, wanted).await.map(|()| true);
    }
    if !must_remove && (readers.is_some() || !has_checkpoint_table || before.is_uncertain()) {
        return Ok(false);
    }
    let publication = &source.publication;
    let sql = set_statement(publication, wanted) + &slot_order::comment_statement(publication, &source.slot);
    // A relay that starts meanwhile must find the publication and its checkpoint both changed, or neither.
    control.rows(CONTEXT, &format!("BEGIN; {sql}")).await?;
    if let Some(old) = stored {
        // A checkpoint may lack a new table, or list a dropped one, so each entry is replaced by itself.
        let sql = format!(
            "UPDATE {CHECKPOINT_TABLE} SET publication = (SELECT string_agg(coalesce(new, entry), ' ' ORDER BY place) \
               FROM unnest(string_to_array(publication, ' ')) WITH ORDINALITY stored (entry, place) \
               LEFT JOIN unnest({old}, {}) change (old, new) ON old = entry) \
             WHERE string_to_array(publication, ' ') && {old} RETURNING NULL",
            entries(&Published::read(control, source).await?)
        );
        control.value_as_owner(CONTEXT, &["checkpoint"], &sql).await?;
    }
    control.rows(CONTEXT, "COMMIT").await?;
    Ok(is_outdated)
}
