//! The marker with which a migration records that it has created `public.outbox`.
//!
//! The marker is a text with the time, the cluster, the database and the table's sequence. It is stored as a row of
//! `waljet.outbox_mark`, or else as the comment of the sequence. `waljet init` and `waljet serve` use it to tell rows
//! that were written here from rows that came with a dump.

use waljet_fault::Fault;
use waljet_schema::UNMARK_OUTBOX;

use super::Installation;
use crate::connect::options::ConnectOptions;
use crate::error::PRIVILEGE;
use crate::sql::array_literal;

/// The sequence of the outbox, or NULL.
const SEQUENCE: &str = "(SELECT pg_get_serial_sequence('public.outbox', attname)::regclass::oid FROM pg_attribute
    WHERE attrelid = to_regclass('public.outbox') AND attname = 'seq')";

/// A query that returns a row if `waljet.outbox_mark` exists and the role may read it.
const IS_READABLE: &str = "SELECT 1 FROM pg_class
    WHERE relnamespace = to_regnamespace('waljet') AND relname = 'outbox_mark' AND relkind = 'r'
        AND has_schema_privilege(relnamespace, 'USAGE') AND has_table_privilege(oid, 'SELECT')";

/// Reads the markers, unfiltered. A comparison could invoke a cast that the table's owner has defined, and so run the
/// owner's code as the calling superuser.
const ROWS: &str = "SELECT mark FROM ONLY waljet.outbox_mark";

/// The marks of a database.
pub(super) struct Marks {
    /// Whether there is any marker, even one that came with a dump or a template.
    pub(super) exist: bool,
    /// The time of the marker that was made for this very table.
    pub(super) own_time: Option<String>,
}

impl Installation {
    /// Reads the markers from both places, and finds the one that was made for this cluster, database and table.
    pub(super) async fn marks(&self) -> Result<Marks, Fault> {
        let mut marks = self.texts(&[], &format!("SELECT obj_description({SEQUENCE}, 'pg_class')")).await?;
        if !self.texts(&["outbox_mark"], IS_READABLE).await?.is_empty() {
            marks.extend(self.texts(&[], ROWS).await?);
        }
        marks.retain(|mark| mark.starts_with("[waljet.created: "));
        if marks.is_empty() {
            return Ok(Marks { exist: false, own_time: None });
        }
        // A marker has the form `[waljet.created: TIME SYSTEM_ID/DATABASE_OID/SEQUENCE_OID]`. Servers made from one
        // disk image have the same ids, so several markers may match. Take the latest one, so that no row that was
        // written on the other server is published.
        let own_time = format!(
            "SELECT max(substring(mark
                FROM format('waljet.created: ([0-9T:.+-]+) %s/%s/%s]', system_identifier, d.oid, {SEQUENCE}))::timestamptz)
            FROM unnest({}::text[]) mark, pg_control_system(), pg_database d WHERE datname = current_database()",
            array_literal(marks.iter().map(|mark| Some(mark.as_str())))
        );
        Ok(Marks { exist: true, own_time: self.texts(&[], &own_time).await?.pop() })
    }
}

/// Removes the mark from the outbox, if the role may do that.
pub async fn remove_mark(database: &ConnectOptions) -> Result<(), Fault> {
    const CONTEXT: &str = "remove the mark of the new outbox";
    let control = database.acquire().await?;
    // Remove a marker that is a comment, and then ask whether the role can delete from the table of markers.
    let sql = format!(
        "{UNMARK_OUTBOX}{IS_READABLE} AND has_table_privilege(oid, 'DELETE')
            AND current_setting('transaction_read_only') = 'off'"
    );
    if !control.rows(CONTEXT, &sql).await?.is_empty() && !control.rows(CONTEXT, ROWS).await?.is_empty() {
        let delete = "DELETE FROM waljet.outbox_mark RETURNING NULL";
        if let Err(fault) = control.value_as_owner(CONTEXT, &["outbox_mark"], delete).await {
            return if fault.code == PRIVILEGE { Ok(()) } else { Err(fault) };
        }
    }
    control.keep_open();
    Ok(())
}
