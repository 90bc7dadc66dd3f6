//! Creates and checks what a relay needs to poll the outbox instead of reading a slot.
//!
//! A polling relay takes one MVCC snapshot after another. The rows that became visible between two snapshots are a
//! *round*, which it records in `waljet.round`. Its *checkpoint*, in `waljet.checkpoint`, is the last snapshot whose
//! rows are all published. A row that is deleted before it is polled is lost, so this module also revokes the right to
//! delete from the outbox.

pub(crate) mod commit_order;
pub(crate) mod conditions;
pub(crate) mod objects;
mod sequence;

use futures_util::future::BoxFuture;
use waljet_fault::Remedy::{Grant, Init};
use waljet_fault::hint::command;
use waljet_fault::{Action, Check, Fault, hint};
use waljet_pipeline::error::{CHECKPOINT_MISSING, DROP_SLOT_WARNING};
use waljet_pipeline::poll::never_started;

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::{flag, text};
use crate::connect::server_error::ServerError;
use crate::error::{PRIVILEGE, STANDBY};
use crate::options::{SourceOptions, TableName};
use crate::setup::findings::fault_of;
use crate::setup::init_lock::acquire_init_lock;
use crate::setup::slot::DEFAULT_CREATE_TIMEOUT;
use crate::sql::{quote_ident, quote_literal};

/// Returns the fault for a standby.
pub(crate) fn on_standby() -> Fault {
    let what = "the server is a standby, which cannot be polled: its snapshots do not list the open transactions";
    Fault::new(STANDBY, what).hint("connect to the primary")
}

/// Returns whether a server error is about an undefined table, schema or column.
pub(crate) fn is_undefined(fault: &Fault) -> bool {
    ["42P01", "3F000", "42703"].iter().any(|state| ServerError::has_sqlstate(fault, state))
}

/// Explains a server error that means that the relay's own tables are missing, or that the role lacks privileges on them.
pub(crate) fn explain_own_tables(fault: Fault, role: &str) -> Fault {
    if is_undefined(&fault) {
        let what = "the tables waljet.checkpoint and waljet.round are not set up for polling";
        return Fault::acting(CHECKPOINT_MISSING, Action::Halt, what).hint(Init).cause(fault);
    }
    // A read-only command's fault already has the right hint.
    if fault.code == PRIVILEGE && fault.remedy != Grant { fault.hint(own_grants(role)) } else { fault }
}

fn own_grants(role: &str) -> String {
    let role = quote_ident(role);
    format!(
        "GRANT USAGE ON SCHEMA waljet TO {role}; GRANT SELECT, INSERT, UPDATE ON waljet.checkpoint TO {role}; \
         GRANT SELECT, INSERT, DELETE ON waljet.round TO {role}; GRANT SELECT, DELETE ON waljet.commit_order TO {role};"
    )
}

/// Checks the relay's own tables, and that no slot is left over.
pub(crate) async fn check_own(control: &ControlConnection, options: &SourceOptions) -> Result<Vec<Check>, Fault> {
    let (name, role) = (&options.slot, options.connect.user());
    let sql = format!(
        // Naming `owner` and `waljet.round` makes the query fail if either is missing or may not be read.
        "SELECT EXISTS (SELECT owner FROM waljet.checkpoint WHERE slot = {0}) AS started, \
         (SELECT 1 FROM waljet.round, waljet.commit_order LIMIT 0), \
         has_table_privilege('waljet.checkpoint', 'UPDATE') AND has_table_privilege('waljet.round', 'INSERT') \
         AND has_table_privilege('waljet.round', 'DELETE') AND has_table_privilege('waljet.commit_order', 'DELETE') AS granted, \
         EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = {0} AND database = current_database()) AS has_slot",
        quote_literal(name)
    );
    let row = control.row("read the rounds", &sql).await.map_err(|fault| explain_own_tables(fault, role))?;
    if !flag(&row, "granted") {
        let what = format!("role {role:?} may not write waljet.checkpoint, waljet.round and waljet.commit_order");
        return Err(Fault::new(PRIVILEGE, what).hint(own_grants(role)));
    }
    if !flag(&row, "started") {
        return Err(never_started(name));
    }
    let mut checks = vec![Check::good("source", "the tables are polled; no slot is needed")];
    if flag(&row, "has_slot") {
        checks.push(left_over(name));
    }
    Ok(checks)
}

/// Returns the warning for the slot that remains after a change to polling.
pub(super) fn left_over(slot: &str) -> Check {
    let what = format!("slot {slot:?} exists and keeps WAL, but a polling relay does not read it");
    Check::warning("slot", what, hint!("drop it ({DROP_SLOT_WARNING}): {}", command("slot drop --yes")))
}

/// Returns the faults that would stop a relay with this role from polling the tables.
pub fn polling_faults<'a>(
    options: &'a SourceOptions,
    role: Option<&'a str>,
) -> BoxFuture<'a, Result<Vec<Fault>, Fault>> {
    Box::pin(async move {
        let control = ControlConnection::connect(&options.connect).await?;
        let checks = conditions::check_all(&control, options.polled_tables(), &options.patterns, role).await?;
        Ok(checks.into_iter().filter_map(fault_of).collect())
    })
}

/// Returns the statement that revokes `DELETE` and `TRUNCATE` on a new partition from the roles that lack them on the
/// parent table. A role gets these privileges by owning the partition.
pub(crate) fn restrict_partition_sql(table: &TableName, partition: &TableName) -> String {
    let deleters = |name: &TableName| {
        format!(
            "SELECT grantee FROM pg_class, aclexplode(coalesce(relacl, acldefault('r', relowner))) \
             WHERE oid = {} AND privilege_type IN ('DELETE', 'TRUNCATE')",
            name.oid()
        )
    };
    let body = format!(
        "DECLARE who oid; \
         BEGIN FOR who IN {} EXCEPT {} LOOP EXECUTE format('REVOKE DELETE, TRUNCATE ON %s FROM %s', \
           {}, coalesce(nullif(who, 0)::regrole::text, 'PUBLIC')); \
         END LOOP; \
         END",
        deleters(partition),
        deleters(table),
        quote_literal(&partition.quoted())
    );
    format!("DO {}", quote_literal(&body))
}

/// Revokes the connected role's own right to delete from a table that it has just created for another role's relay.
/// Returns `false` for a superuser, whose rights cannot be revoked.
pub fn give_up_deleting<'a>(options: &'a SourceOptions, table: &'a TableName) -> BoxFuture<'a, Result<bool, Fault>> {
    Box::pin(async move {
        let _lock = acquire_init_lock(&options.connect, DEFAULT_CREATE_TIMEOUT).await?;
        let (control, context) = (options.connect.acquire().await?, format!("revoke DELETE on {table}"));
        let sql = format!(
            "SELECT oid::regclass AS part FROM pg_class \
             WHERE (oid = {0} OR oid IN (SELECT relid FROM pg_partition_tree({0}))) \
             AND current_setting('is_superuser') = 'off'",
            table.oid()
        );
        let parts = control.rows(&context, &sql).await?;
        for part in &parts {
            control
                .rows(&context, &format!("REVOKE DELETE, TRUNCATE ON {} FROM CURRENT_USER", text(part, "part")))
                .await?;
        }
        control.keep_open();
        Ok(!parts.is_empty())
    })
}
