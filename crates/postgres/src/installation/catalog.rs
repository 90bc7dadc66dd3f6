//! Computes a fingerprint of the catalog with one query, to tell whether the database checks need to run again.
//!
//! Any change of a catalog row gives the row a new `xmin`. So the number of the relevant rows and the sum of their
//! `xmin` values change with almost any DDL statement or `GRANT`, without the need to read the definitions themselves.

use waljet_fault::Fault;

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::text;
use crate::options::SourceOptions;
use crate::sql::quote_literal;

/// Logs in, and returns a text that changes with the role, the server's settings, the slot, the publications, and the
/// definitions and privileges of schema `waljet` and of the outbox tables.
///
/// # Errors
///
/// Any fault of the connection.
pub async fn catalog_version(source: &SourceOptions) -> Result<String, Fault> {
    // `ours` is defined in the query below: the relations of schema `waljet`, and the outbox tables.
    let catalogs = [
        "pg_auth_members",
        "pg_db_role_setting",
        "pg_policy",
        "pg_publication",
        "pg_publication_rel",
        "pg_namespace",
        "pg_proc WHERE pronamespace = to_regnamespace('waljet')",
        "pg_class WHERE oid IN (TABLE ours)",
        "pg_attribute WHERE attrelid IN (TABLE ours)",
        "pg_trigger WHERE tgrelid IN (TABLE ours)",
        "pg_sequence WHERE seqcache > 1",
    ];
    let rows = catalogs.map(|catalog| format!("SELECT xmin FROM {catalog}")).join(" UNION ALL ");
    let outboxes = format!(" UNION ALL SELECT unnest({})", source.oids());
    let sql = format!(
        "WITH ours AS (SELECT oid FROM pg_class WHERE relnamespace = to_regnamespace('waljet'){outboxes}) \
         SELECT concat_ws(' ', count(*), sum(xmin::text::bigint), pg_conf_load_time(), pg_is_in_recovery(), \
         (SELECT r FROM pg_roles r WHERE rolname = current_user), \
         (SELECT wal_status FROM pg_replication_slots WHERE slot_name = {})) AS version FROM ({rows}) catalog",
        quote_literal(&source.slot)
    );
    let row = ControlConnection::connect(&source.connect).await?.row("look for changes in the catalog", &sql).await?;
    Ok(text(&row, "version").to_owned())
}
