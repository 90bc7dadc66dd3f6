//! Helps a relay take over a slot that another program, such as Debezium, has created: finds a publication with which
//! the slot can send its unread events.
//!
//! The server uses a publication as it was when a row was written. So a publication that is created now is useless for
//! the WAL that a slot already retains, and the stream fails at the first change to any table in that WAL. The relay
//! must either use a publication that is older than the slot's position, or skip that WAL, which is safe only if the
//! outbox has never had a row.

use futures_util::future::BoxFuture;
use waljet_event::Lsn;
use waljet_fault::Fault;

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::{flag, parsed, text};
use crate::options::{SourceOptions, TableName};
use crate::setup::publication::Published;
use crate::setup::{slot, slot_order};
use crate::sql::quote_literal;

/// A usable slot, and the publications of its database.
#[derive(Debug)]
pub struct ExistingSlot {
    /// The pid of the session that reads the slot.
    pub reader: Option<i32>,
    /// Whether the configured publication works with the slot.
    pub configured: Configured,
    /// The other publications that send the outbox. The narrowest and oldest comes first.
    pub others: Vec<OtherPublication>,
    /// The remaining publications. With one of them, the slot may have changes that somebody else needs.
    pub unrelated: Vec<String>,
    /// Whether an outbox table has ever had a row.
    pub has_had_rows: bool,
}

/// The state of the configured publication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Configured {
    /// The publication does not exist.
    Missing,
    /// The publication does not send the outbox.
    Unfit,
    /// The publication may have been created, or its tables added, after the slot's position.
    MaybeNewer,
    /// The publication covers all the WAL that the slot retains.
    Fits,
}

/// A publication that sends the outbox.
#[derive(Debug)]
pub struct OtherPublication {
    /// The publication's name.
    pub name: String,
    /// A hash of the publication's catalog rows. A relay that has read this publication has stored the hash with its
    /// position.
    pub fingerprint: String,
}

/// Reads the catalog. `None` if there is no slot that a relay could read.
pub fn inspect(source: &SourceOptions) -> BoxFuture<'_, Result<Option<ExistingSlot>, Fault>> {
    Box::pin(async move {
        let control = source.connect.acquire().await?;
        let state = slot::read(&control, &source.slot).await?;
        let Some(state) = state.filter(|state| state.unusable(source.connect.dbname()).is_none()) else {
            control.keep_open();
            return Ok(None);
        };
        let sql = format!(
            // `is_newer`: the publication, or its newest entry for an outbox table, was written no earlier than the
            // slot's position. The comparison uses transaction ages, so it is an estimate.
            "SELECT pubname, least(age(p.xmin), (SELECT min(age(xmin)) FROM pg_publication_rel
                WHERE prpubid = p.oid AND prrelid = ANY ({}))) <= {} AS is_newer
            FROM pg_publication p, pg_replication_slots s WHERE slot_name = {} ORDER BY puballtables, p.oid",
            source.oids(),
            slot_order::slot_age(&source.slot),
            quote_literal(&source.slot)
        );
        let (mut configured, mut others, mut unrelated) = (Configured::Missing, Vec::new(), Vec::new());
        for row in control.rows("read the publications", &sql).await? {
            let candidate = SourceOptions { publication: text(&row, "pubname").to_owned(), ..source.clone() };
            let published = Published::read(&control, &candidate).await?;
            match (candidate.publication == source.publication, published.fault(&candidate)) {
                (true, Some(_)) => configured = Configured::Unfit,
                (true, None) if flag(&row, "is_newer") => configured = Configured::MaybeNewer,
                (true, None) => configured = Configured::Fits,
                (false, None) if published.columns_fault(&candidate).is_none() => {
                    others.push(OtherPublication { name: candidate.publication, fingerprint: published.fingerprint() });
                }
                (false, _) => unrelated.push(candidate.publication),
            }
        }
        let has_had_rows = has_had_rows(&control, source).await?;
        control.keep_open();
        Ok(Some(ExistingSlot { reader: state.active_pid, configured, others, unrelated, has_had_rows }))
    })
}

/// If none of the configured tables exists, returns the tables among `others` that the slot's publication sends. They
/// are candidates for the real outbox.
pub fn sent_in_place_of_outbox<'a>(
    source: &'a SourceOptions,
    others: &'a [TableName],
) -> BoxFuture<'a, Result<Vec<TableName>, Fault>> {
    Box::pin(async move {
        let [slot, publication] = [source.slot.as_str(), source.publication.as_str()].map(quote_literal);
        let (control, outbox, mut sent) = (source.connect.acquire().await?, source.oids(), Vec::new());
        for table in others {
            // A publication may list the partitions in place of their table. `num_nonnulls` is zero if none of the
            // configured tables exists.
            let sql = format!(
                "SELECT FROM pg_replication_slots, pg_publication_tables
                JOIN pg_namespace n ON nspname = schemaname JOIN pg_class c ON relnamespace = n.oid AND relname = tablename
                WHERE slot_name = {slot} AND database = current_database() AND pubname = {publication}
                    AND {} IN (c.oid, pg_partition_root(c.oid)::oid) AND num_nonnulls(VARIADIC {outbox}) = 0 LIMIT 1",
                table.oid()
            );
            if !control.rows("read which tables the slot sends", &sql).await?.is_empty() {
                sent.push(table.clone());
            }
        }
        control.keep_open();
        Ok(sent)
    })
}

/// Moves the slot past the WAL from before its publication, unless the outbox has had a row. Returns whether it moved.
pub fn skip_wal_without_events(source: &SourceOptions) -> BoxFuture<'_, Result<bool, Fault>> {
    Box::pin(async move {
        let control = ControlConnection::connect(&source.connect).await?;
        // Read the position before checking for rows. Every row written before that position, even an uncommitted one,
        // has then already made its table grow, so none can be skipped.
        let end: Lsn =
            parsed(&control.row("find the end of the WAL", "SELECT pg_current_wal_flush_lsn() AS lsn").await?, "lsn")?;
        if has_had_rows(&control, source).await? {
            return Ok(false);
        }
        slot::advance_with(&control, &source.slot, end).await.map(|_| true)
    })
}

/// Returns whether the outbox has ever had a row. A vacuum can shrink a table to nothing, so this checks the statistics
/// as well as the size. Neither needs a privilege.
async fn has_had_rows(control: &ControlConnection, source: &SourceOptions) -> Result<bool, Fault> {
    let sql = format!(
        "SELECT bool_or(pg_relation_size(part) > 0 OR pg_stat_get_tuples_inserted(part) > 0) AS is_used
        FROM unnest({}) root, LATERAL (SELECT root UNION SELECT relid::oid FROM pg_partition_tree(root)) parts (part)",
        source.oids()
    );
    Ok(flag(&control.row("read the size of the outbox", &sql).await?, "is_used"))
}
