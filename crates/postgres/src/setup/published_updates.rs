//! Lets waljet's own publication send updates, from which the relay learns the committed values of a row that its
//! transaction changes after the insert.
//!
//! PostgreSQL rejects every `UPDATE` of a table without a replica identity once a publication sends its updates. It
//! does the same for most row filters and column lists. So updates are published only if no table has such a problem.

use tokio_postgres::SimpleQueryRow;
use waljet_fault::Remedy::Init;
use waljet_fault::{Check, Fault, hint};

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::flag;
use crate::options::SourceOptions;
use crate::setup::publication::{Published, has_identity};
use crate::setup::slot_order;
use crate::sql::{quote_ident, quote_literal};
use crate::store::checkpoint::CHECKPOINT_TABLE;

/// Returns the condition that publication `p` can send updates: it names its tables, and no schema.
fn is_safe() -> String {
    // Row filters and column lists are read as JSON, because PostgreSQL 14 lacks their columns.
    format!(
        "(NOT EXISTS (SELECT FROM pg_depend WHERE refclassid = 'pg_publication'::regclass AND refobjid = p.oid \
           AND classid <> 'pg_publication_rel'::regclass) \
         AND (SELECT coalesce(bool_and(to_jsonb(r) ->> 'prqual' IS NULL AND to_jsonb(r) ->> 'prattrs' IS NULL \
           AND {}), false) FROM pg_publication_rel r WHERE r.prpubid = p.oid))",
        has_identity("r.prrelid")
    )
}

fn set_statement(publication: &str, has_updates: bool) -> String {
    let publish = if has_updates { "insert, update" } else { "insert" };
    format!("ALTER PUBLICATION {} SET (publish = '{publish}');", quote_ident(publication))
}

/// Returns the statement that adds updates to a new publication, if that is safe.
pub(crate) fn add_statement(publication: &str) -> String {
    let body = format!(
        "BEGIN IF (SELECT {} FROM pg_publication p WHERE p.pubname = {}) THEN {} END IF; END",
        is_safe(),
        quote_literal(publication),
        set_statement(publication, true)
    );
    format!("DO {};", waljet_schema::dollar_quoted(&body))
}

/// Returns a row if `init` has created the publication, and it sends updates although that is not safe, or the reverse.
async fn read_outdated(control: &ControlConnection, source: &SourceOptions) -> Result<Option<SimpleQueryRow>, Fault> {
    let sql = format!(
        "SELECT p.pubupdate, pg_has_role(p.pubowner, 'USAGE') AND NOT pg_is_in_recovery() AS may_alter \
         FROM pg_publication p WHERE p.pubname = {} AND EXISTS (SELECT {}) AND p.pubupdate <> {}",
        quote_literal(&source.publication),
        slot_order::own_comment(&source.slot),
        if source.patterns.is_empty() { is_safe() } else { "false".to_owned() }
    );
    Ok(control.rows("check what the publication may send", &sql).await?.pop())
}

/// Returns a warning if [`adjust`] has yet to add updates.
pub(crate) async fn postponed(control: &ControlConnection, source: &SourceOptions) -> Result<Option<Check>, Fault> {
    let publication = &source.publication;
    Ok(read_outdated(control, source).await?.filter(|row| !flag(row, "pubupdate")).map(|_| {
        let what = format!(
            "publication {publication:?} does not publish updates, so a row that its own transaction updates is \
             published with its inserted values"
        );
        let hint = hint!(
            "stop the relay, and run {} as the publication's owner; or, at the cost of a catch-up, and always if the \
             checkpoint is not in PostgreSQL: {}",
            Init,
            set_statement(publication, true)
        );
        Check::warning(format!("publication {publication:?}"), what, hint)
    }))
}

/// Adds or removes updates, if `init` has created the publication and nobody has changed its options since. Returns
/// whether it was changed. `before` is its present state.
///
/// To a relay, any change looks as if rows may have been skipped, which takes a catch-up to rule out, and not every
/// relay can catch up. So the checkpoints get the new fingerprint, and updates are added only while no relay reads the
/// publication. They are removed at any time, because the user's `UPDATE` fails until then.
pub(crate) async fn adjust(
    control: &ControlConnection,
    source: &SourceOptions,
    before: &Published,
    has_checkpoint_table: bool,
) -> Result<bool, Fault> {
    let (publication, context) = (&source.publication, "change what the publication sends");
    let Some(row) = read_outdated(control, source).await?.filter(|row| flag(row, "may_alter")) else {
        return Ok(false);
    };
    let adds = !flag(&row, "pubupdate");
    if adds {
        // Other readers, such as Debezium, do not mind the change.
        let is_read = format!(
            "SELECT 1 FROM pg_replication_slots WHERE active AND (slot_name = {} \
             OR slot_name IN (SELECT slot FROM {CHECKPOINT_TABLE} WHERE publication = {}))",
            quote_literal(&source.slot),
            quote_literal(&before.fingerprint())
        );
        if !has_checkpoint_table
            || before.is_uncertain()
            || control.value_as_owner(context, &["checkpoint"], &is_read).await?.is_some()
        {
            return Ok(false);
        }
    }
    let sql = set_statement(publication, adds) + &slot_order::comment_statement(publication, &source.slot);
    control.rows(context, &sql).await?;
    if has_checkpoint_table {
        let sql = format!(
            "UPDATE {CHECKPOINT_TABLE} SET publication = {} WHERE publication = {} RETURNING slot",
            quote_literal(&Published::read(control, source).await?.fingerprint()),
            quote_literal(&before.fingerprint())
        );
        control.value_as_owner(context, &["checkpoint"], &sql).await?;
    }
    Ok(true)
}
