//! Keeps default privileges away from new tables.
//!
//! `ALTER DEFAULT PRIVILEGES` is written for the tables of an application. Supabase uses it to give each new table to the
//! roles of its public HTTP API. But whoever can read our tables reads the events of all tenants, and whoever can write
//! them publishes events. So each migration is wrapped in a block that revokes such grants in the same transaction.

use crate::dollar_quoted;

/// A query for the tables, views and sequences of schema `waljet`.
pub const OWN_RELATIONS: &str = "SELECT oid FROM pg_catalog.pg_class WHERE relnamespace = to_regnamespace('waljet')";

/// Returns a query for a table with its partitions and sequences. `table` is an expression for its oid, or NULL.
#[must_use]
pub fn relations_of(table: &str) -> String {
    format!(
        "SELECT {table}::oid UNION SELECT objid FROM pg_catalog.pg_depend \
         WHERE (classid, refclassid, refobjid) = ('pg_class'::regclass, 'pg_class'::regclass, {table})"
    )
}

/// Returns a block of PL/pgSQL that runs `statements`, and revokes what default privileges have granted on the
/// relations that they have created. `relations` is a query for oids. Those that it finds beforehand keep their grants.
#[must_use]
pub fn private_block(relations: &str, statements: &str) -> String {
    let statements = statements.trim();
    // The loop pairs each new relation (one that is not in `existing`) with each grantee of the current role's default
    // privileges for tables (`r`) and sequences (`S`). Grantee 0 is PUBLIC, and namespace 0 is any schema.
    format!(
        "DECLARE existing constant oid[] := ARRAY({relations});
    revocation text;
BEGIN
{statements}
-- Default privileges, such as those of anon on Supabase, must not apply to a new table of events.
FOR revocation IN
    SELECT DISTINCT format('REVOKE ALL ON %s FROM %s', c.oid::regclass,
        coalesce(nullif(a.grantee, 0)::regrole::text, 'PUBLIC'))
    FROM pg_catalog.pg_class c, pg_catalog.pg_default_acl d, aclexplode(d.defaclacl) a
    WHERE c.oid IN ({relations})
        AND array_position(existing, c.oid) IS NULL AND c.relacl IS NOT NULL AND a.grantee <> c.relowner
        AND pg_get_userbyid(d.defaclrole) = current_user AND d.defaclnamespace IN (0, c.relnamespace)
        AND d.defaclobjtype IN ('r', 'S')
LOOP
    EXECUTE revocation;
END LOOP;
END;
"
    )
}

/// Like [`private_block`], but takes SQL statements and returns a single `DO` statement.
#[must_use]
pub fn private_statement(relations: &str, sql: &str) -> String {
    let create = format!("EXECUTE {};", dollar_quoted(&format!("\n{}\n", sql.trim())));
    format!("DO {};", dollar_quoted(&private_block(relations, &create)))
}
