//! Checks the preconditions under which polling a table neither loses nor reorders events. A polling relay has no slot:
//! it selects the rows whose transactions have ended since its last snapshot. That requires the following:
//!
//! - The relay can read all rows, and no other role can delete them.
//! - An `xid8` column has the inserting transaction. A trigger enforces that.
//! - A sequence column has the order of the inserts, so its sequence must ascend and have no cache.
//! - A second trigger notes the order of the commits.
//!
//! One catalog query reads the facts about all tables, and each method interprets some of its columns.

use futures_util::future::BoxFuture;
use tokio_postgres::SimpleQueryRow;
use waljet_fault::Remedy::Init;
use waljet_fault::hint::command;
use waljet_fault::{Check, Fault, Hint, hint};

use super::commit_order;
use super::sequence::SequenceColumn;
use crate::connect::control_connection::ControlConnection;
use crate::connect::row::{flag, optional, text};
use crate::connect::settings::see_all_rows;
use crate::error::{POLL_DELETE, POLL_SEQUENCE, POLL_XID, PRIVILEGE, ROW_SECURITY, TABLE_KIND};
use crate::options::{Patterns, PolledTable, TableName};
use crate::setup::findings::result;
use crate::sql::{quote_ident, quote_literal};

/// The trigger that corrects transaction ids.
pub(crate) const TRIGGER: &str = "waljet_xid";

/// The name of the check that only the relay may delete from a table that matches a pattern.
///
/// Its fault stops no relay. The owner of a new tenant's table may delete from it until someone revokes that. A stop
/// would hold up all other tenants, and only give the owner more time to delete unread rows.
pub const TENANT_DELETING: &str = "tenant's rows";

/// Checks all tables that exist, for a relay with this role; the default is the connected one.
pub(crate) fn check_all<'a>(
    control: &'a ControlConnection,
    tables: &'a [PolledTable],
    patterns: &'a Patterns,
    role: Option<&'a str>,
) -> BoxFuture<'a, Result<Vec<Check>, Fault>> {
    Box::pin(async move {
        let mut checks = Vec::new();
        for found in Conditions::read_all(control, tables, role).await?.into_iter().flatten() {
            checks.extend(found.checks(patterns));
            if let Some(column) = &found.sequence {
                let may_read = found.has_index() && found.read_access_fault().is_none();
                checks.extend(Box::pin(column.check_order(control, may_read)).await?);
            }
            checks.extend(found.moves());
            checks.extend(found.cascades());
        }
        Ok(checks)
    })
}

/// What the catalog says about a table.
pub(crate) struct Conditions<'a> {
    pub(super) table: &'a PolledTable,
    row: SimpleQueryRow,
    /// The sequence column, if it is usable.
    pub(super) sequence: Option<SequenceColumn<'a>>,
}

impl<'a> Conditions<'a> {
    /// Returns an entry for each table, which is `None` if the table does not exist.
    pub(crate) async fn read_all(
        control: &ControlConnection,
        tables: &'a [PolledTable],
        role: Option<&str>,
    ) -> Result<Vec<Option<Self>>, Fault> {
        let listed: Vec<_> = tables.iter().map(|table| (&table.name, [&*table.xid, &*table.sequence])).collect();
        let context = "check that the outbox can be polled";
        let rows = control.rows_of_each(context, ["xid", "sequence"], listed, &select(role)).await?;
        let mut all = Vec::new();
        for (table, rows) in tables.iter().zip(rows) {
            all.push(rows.into_iter().next().map(|row| Self { table, row, sequence: None }));
        }
        let usable: Vec<&mut Self> = all.iter_mut().flatten().filter(|found| flag(&found.row, "ascends")).collect();
        let sequences: Vec<_> = usable.iter().map(|found| (found.table, text(&found.row, "sequence_oid"))).collect();
        let columns = SequenceColumn::read_all(control, &sequences).await?;
        for (found, column) in usable.into_iter().zip(columns) {
            found.sequence = column;
        }
        Ok(all)
    }

    /// Returns whether the table has partitions or child tables.
    pub(super) fn has_children(&self) -> bool {
        flag(&self.row, "has_children")
    }

    pub(crate) fn has_index(&self) -> bool {
        flag(&self.row, "indexed")
    }

    /// Returns whether the connected role may alter the table.
    pub(super) fn is_owned(&self) -> bool {
        flag(&self.row, "owns")
    }

    /// Returns a table or partition without a working trigger, as SQL.
    pub(crate) fn without_trigger(&self) -> Option<String> {
        optional(&self.row, "unguarded")
    }

    /// Returns whether the table has the trigger for the [order of commits](commit_order).
    pub(super) fn notes_commits(&self) -> bool {
        flag(&self.row, "notes_commits")
    }

    /// Returns the statement that turns off the cache of the sequence, if it has one.
    pub(crate) fn uncache(&self) -> Option<String> {
        let sequence = optional(&self.row, "sequence").filter(|_| text(&self.row, "cache") != "1")?;
        Some(format!("ALTER SEQUENCE {sequence} CACHE 1;"))
    }

    /// Returns whether the table has its index, its triggers, and a sequence without cache.
    fn is_ready(&self) -> bool {
        self.has_index() && self.without_trigger().is_none() && self.notes_commits() && self.uncache().is_none()
    }

    /// Returns whether `waljet init` would neither change nor reject the table.
    pub(crate) fn is_prepared(&self) -> bool {
        let has_order = self.sequence.as_ref().is_some_and(|column| !column.lacks_trigger());
        has_order && self.is_ready() && self.before_init().is_empty()
    }

    /// Returns the faults that `waljet init` cannot fix.
    pub(crate) fn before_init(&self) -> Vec<Fault> {
        let denied = (!self.is_ready() && !self.is_owned()).then(|| {
            let what = format!("only the owner of table {} may prepare it for polling", self.table.name);
            Fault::new(PRIVILEGE, what)
                .hint(hint!("have the owner or a superuser run {}", command("init --grant-to ROLE")))
        });
        [self.xid_column(), self.sequence_column(), denied].into_iter().flatten().collect()
    }

    fn checks(&self, patterns: &Patterns) -> Vec<Check> {
        let PolledTable { name, xid, sequence, .. } = self.table;
        let index = if self.has_index() {
            Check::good("index", format!("{name} has an index on {xid}"))
        } else {
            let what = format!("{name} has no index on {xid}: each poll reads the whole table");
            Check::warning("index", what, Hint::from(Init)).asking_for(Init)
        };
        vec![
            result("reading", self.read_access_fault(), format!("all rows of {name} can be read")),
            result(
                "xid",
                self.xid_column().or_else(|| self.trigger()),
                format!("{name}.{xid} is always the inserting transaction"),
            ),
            result(
                "sequence",
                self.sequence_column().or_else(|| self.cache()).or_else(|| self.commit_trigger()),
                format!("{name}.{sequence} has a sequence without cache"),
            ),
            result(
                if patterns.matched.contains_key(name) { TENANT_DELETING } else { "deleting" },
                self.delete_access_fault(),
                format!("only the relay and superusers may delete from {name}"),
            ),
            index,
        ]
    }

    /// Warns if rows can move between partitions. A timestamp key is assumed never to be updated.
    fn moves(&self) -> Option<Check> {
        let what = format!(
            "partitioned by {}: a row that an UPDATE moves to another partition arrives as a new \
             insert, and its event is published again",
            optional(&self.row, "partition_key")?
        );
        Some(Check::warning(format!("table {}", self.table.name), what, "never update these columns"))
    }

    /// Warns of a foreign key with `ON DELETE CASCADE`, through which a role can delete rows without a privilege here.
    fn cascades(&self) -> Option<Check> {
        let (name, key) = (&self.table.name, optional(&self.row, "cascading_key")?);
        let what = format!("foreign key {key} deletes its rows: a row that is deleted before it was read is lost");
        Some(Check::warning(
            format!("table {name}"),
            what,
            format!("ALTER TABLE {} DROP CONSTRAINT {key};", name.quoted()),
        ))
    }

    fn read_access_fault(&self) -> Option<Fault> {
        let (name, role) = (&self.table.name, text(&self.row, "role"));
        if let Some(part) = optional(&self.row, "unlogged") {
            let what = format!("{part} is unlogged or foreign: its rows may be gone before they are read");
            return Some(Fault::new(TABLE_KIND, what).hint(format!("ALTER TABLE {part} SET LOGGED; or detach it")));
        }
        if flag(&self.row, "hidden") {
            let what = format!("row-level security may hide rows of {name} from role {role:?}");
            return Some(Fault::new(ROW_SECURITY, what).hint(see_all_rows(role)));
        }
        let (schema, quoted) = (quote_ident(&name.schema), quote_ident(role));
        (!flag(&self.row, "readable")).then(|| {
            Fault::new(PRIVILEGE, format!("role {role:?} may not read table {name}")).hint(format!(
                "GRANT USAGE ON SCHEMA {schema} TO {quoted}; GRANT SELECT ON {} TO {quoted};",
                name.quoted()
            ))
        })
    }

    /// Returns a fault if the `xid8` column is missing.
    fn xid_column(&self) -> Option<Fault> {
        let PolledTable { name, xid, .. } = self.table;
        (!flag(&self.row, "has_xid")).then(|| {
            let what =
                format!("table {name} has no column {xid:?} of type xid8 for the transaction that inserted a row");
            Fault::new(POLL_XID, what).hint(format!(
                "ALTER TABLE {} ADD COLUMN {} xid8 NOT NULL DEFAULT pg_current_xact_id(); or correct \
                 outbox.columns.xid",
                name.quoted(),
                quote_ident(xid)
            ))
        })
    }

    /// Returns a fault if the trigger that corrects the `xid8` column is missing or not always enabled.
    fn trigger(&self) -> Option<Fault> {
        let what = format!(
            "trigger {TRIGGER} of table {} is missing or not always enabled: a row that is inserted with its \
             own value for \
             column {:?} is never published",
            self.without_trigger()?,
            self.table.xid
        );
        Some(Fault::new(POLL_XID, what).hint(hint!(
            "create it with {}; then find missed rows with {}",
            Init,
            command("verify")
        )))
    }

    /// Returns a fault if the sequence column is missing or unsuitable.
    fn sequence_column(&self) -> Option<Fault> {
        let PolledTable { name, sequence, .. } = self.table;
        (!flag(&self.row, "ascends")).then(|| {
            let what = format!(
                "table {name} has no integer column {sequence:?} that is NOT NULL and gets its values from an \
                 ascending sequence without CYCLE"
            );
            Fault::new(POLL_SEQUENCE, what).hint(format!(
                "set outbox.columns.sequence to such a column; to add one: ALTER TABLE {} ADD COLUMN seq bigint \
                 GENERATED ALWAYS AS IDENTITY;",
                name.quoted()
            ))
        })
    }

    /// Returns a fault if the sequence has a cache.
    fn cache(&self) -> Option<Fault> {
        let (sequence, cache) = (text(&self.row, "sequence"), text(&self.row, "cache"));
        let what = format!(
            "sequence {sequence}: expected CACHE 1, found CACHE {cache}, with which a later event can get a lower \
             number"
        );
        Some(Fault::new(POLL_SEQUENCE, what).hint(self.uncache()?))
    }

    /// Returns a fault if the trigger for the order of commits is missing.
    fn commit_trigger(&self) -> Option<Fault> {
        (!self.notes_commits()).then(|| commit_order::missing_trigger(&self.table.name))
    }

    fn delete_access_fault(&self) -> Option<Fault> {
        let what = format!(
            "roles other than the relay's may delete rows of {} ({}): a row that is deleted before it was read is lost",
            self.table.name,
            optional(&self.row, "deleters")?
        );
        Some(Fault::new(POLL_DELETE, what).hint(text(&self.row, "revoke")))
    }
}

/// Returns the query for [`Conditions`].
///
/// `c` is the table, `x` its `xid8` column and `s` its sequence column. `part` lists the table with all partitions and
/// child tables. The result columns with less obvious names are:
///
/// - `hidden`: row-level security may hide rows from the relay.
/// - `unlogged`: a partition or child table that is unlogged or foreign.
/// - `partition_key`: a partition key that is not a time, and so may be updated.
/// - `unguarded`: the topmost table in `part` that lacks the trigger for the `xid8` column.
/// - `ascends`: the sequence column is a non-null integer, from an ascending sequence without `CYCLE`.
/// - `deleters` and `revoke`: the other roles that may delete rows, and the statements that revoke their privilege.
fn select(role: Option<&str>) -> String {
    let role = role.map_or_else(|| "current_user".to_owned(), |role| format!("{}::name", quote_literal(role)));
    format!(
        "WITH RECURSIVE tree AS (SELECT listed.oid, 0 AS level \
           UNION SELECT inhrelid, level + 1 FROM pg_inherits JOIN tree ON inhparent = oid), \
         part AS (SELECT oid, level, relkind, relpersistence, coalesce(relacl, acldefault('r', relowner)) AS acl, \
           format('%s.%I', relnamespace::regnamespace, relname) AS name FROM tree JOIN pg_class USING (oid)), \
         deleter AS ({deleters}) \
         SELECT {role} AS role, pg_has_role(c.relowner, 'USAGE') AS owns, has_table_privilege({role}, c.oid, 'SELECT') \
         AND has_schema_privilege({role}, c.relnamespace, 'USAGE') AS readable, \
         row_security_active(c.oid) AND current_setting('row_security') = 'off' AS hidden, \
         (SELECT min(name) FROM part WHERE level > 0 AND (relkind = 'f' OR relpersistence <> 'p')) AS unlogged, \
         (SELECT pg_get_partkeydef(partrelid) FROM part JOIN pg_partitioned_table ON partrelid = part.oid \
           WHERE (SELECT bool_and(atttypid IN ('timestamptz'::regtype, 'timestamp'::regtype, 'date'::regtype)) \
             FROM pg_attribute WHERE attrelid = partrelid AND attnum = ANY (partattrs::int2[])) IS NOT TRUE \
           ORDER BY level LIMIT 1) AS partition_key, x.atttypid = 'xid8'::regtype AS has_xid, \
         EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indkey[0] = x.attnum AND indisvalid \
           AND indpred IS NULL AND pg_index_column_has_property(indexrelid, 1, 'orderable')) AS indexed, \
         (SELECT name FROM part \
           WHERE NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = part.oid AND tgname = '{TRIGGER}' \
             AND tgenabled = 'A' AND tgargs = convert_to(listed.xid, getdatabaseencoding()) || decode('00', 'hex')) \
           ORDER BY level LIMIT 1) AS unguarded, \
         s.attnotnull AND s.atttypid IN ('int2'::regtype, 'int4'::regtype, 'int8'::regtype) \
         AND seqincrement > 0 AND NOT seqcycle AS ascends, \
         (SELECT format('%s.%I', relnamespace::regnamespace, relname) FROM pg_class WHERE oid = seqrelid) AS sequence, \
         (SELECT quote_ident(min(conname)) FROM pg_constraint WHERE conrelid = c.oid AND confdeltype = 'c') \
           AS cascading_key, {notes_commits} AS notes_commits, \
         seqrelid AS sequence_oid, EXISTS (SELECT FROM part WHERE level > 0) AS has_children, \
         seqcache AS cache, (SELECT string_agg(DISTINCT who, ', ') FROM deleter) AS deleters, \
         (SELECT string_agg(fix, ' ') FROM deleter) AS revoke \
         FROM pg_class c LEFT JOIN pg_attribute x ON x.attrelid = c.oid AND x.attname = listed.xid \
         LEFT JOIN pg_attribute s ON s.attrelid = c.oid AND s.attname = listed.sequence \
         LEFT JOIN pg_sequence ON seqrelid = ANY (ARRAY( SELECT objid FROM pg_depend \
             WHERE refclassid = 'pg_class'::regclass AND refobjid = c.oid AND refobjsubid = s.attnum AND deptype = 'i' \
             UNION ALL SELECT refobjid FROM pg_attrdef d JOIN pg_depend ON classid = 'pg_attrdef'::regclass \
             AND objid = d.oid WHERE adrelid = c.oid AND adnum = s.attnum)) \
         WHERE c.oid = listed.oid AND c.relkind IN ('r', 'p')",
        deleters = deleters(&role),
        notes_commits = commit_order::has_trigger("c.oid"),
    )
}

/// Returns the query for the other roles that may delete, each with the statement that prevents it.
///
/// Nothing can be revoked from superusers, nor from the administrators of managed services, who have
/// `pg_write_all_data` through a group. The following roles count as the relay's own role:
///
/// - A group whose only member is the relay's role.
/// - If the owner of `waljet.round` runs the check, the roles that it has allowed to insert into that table.
/// - That owner, if the relay's role inherits its privileges, as alternating logins do during password rotation.
fn deleters(role: &str) -> String {
    let rounds = TableName::new("waljet", "round").oid();
    format!(
        "WITH other AS (SELECT oid, rolcanlogin FROM pg_roles r WHERE NOT rolsuper AND rolname <> {role} \
           AND NOT EXISTS (SELECT FROM pg_class c, pg_roles relay WHERE c.oid = {rounds} AND c.relowner = r.oid \
             AND relay.rolname = {role} AND NOT relay.rolsuper AND pg_has_role(relay.oid, r.oid, 'USAGE')) \
           AND NOT (SELECT coalesce(bool_and(pg_get_userbyid(member) = {role}), false) AND NOT rolcanlogin \
             FROM pg_auth_members WHERE roleid = r.oid) AND NOT EXISTS (SELECT FROM pg_class, aclexplode(relacl) \
             WHERE pg_class.oid = {rounds} AND privilege_type = 'INSERT' \
             AND grantee = r.oid AND grantee <> relowner AND pg_has_role({role}, relowner, 'USAGE'))) \
         SELECT who, format('REVOKE DELETE, TRUNCATE ON %s FROM %s;', string_agg(DISTINCT name, ', '), who) AS fix \
         FROM part, aclexplode(acl), coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC') who \
         WHERE privilege_type IN ('DELETE', 'TRUNCATE') AND (grantee = 0 OR grantee IN (SELECT oid FROM other)) \
         GROUP BY who UNION ALL SELECT member::regrole::text, \
         format('REVOKE pg_write_all_data FROM %s;', member::regrole) FROM pg_auth_members \
         WHERE roleid = 'pg_write_all_data'::regrole AND member IN (SELECT oid FROM other WHERE rolcanlogin)"
    )
}
