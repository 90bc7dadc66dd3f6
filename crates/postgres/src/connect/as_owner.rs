//! Accesses tables in schema `waljet` as their owner. This prevents privilege escalation: code that the owner has
//! attached to a table, such as a trigger, must not run with the privileges of a superuser who calls waljet.
//!
//! [`confined`] wraps a PL/pgSQL block so that it runs as the owner, but such a block cannot return a value. So the
//! block raises an error whose message is the result. That error rolls the statement back, and the statement is then
//! run a second time for its effects.

use futures_util::future::BoxFuture;
use tokio_postgres::SimpleQueryRow;
use waljet_fault::Fault;
use waljet_schema::{confined, dollar_quoted};

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::text;
use crate::connect::server_error::ServerError;
use crate::sql::quote_literal;

/// The SQLSTATE of the error that carries a result.
const RESULT_SQLSTATE: &str = "WJ001";

impl ControlConnection {
    /// Runs one statement that uses these tables of schema `waljet`, and returns the first column of its first row.
    ///
    /// If the tables belong to a role with fewer privileges than the caller, the statement runs [as that
    /// role](confined), and runs twice unless its result is NULL.
    pub(crate) fn value_as_owner<'a>(
        &'a self,
        context: &'a str,
        tables: &'a [&'a str],
        statement: &'a str,
    ) -> BoxFuture<'a, Result<Option<String>, Fault>> {
        Box::pin(async move {
            let Some(owner) = self.less_privileged_owner(context, tables).await? else {
                let rows = self.rows(context, statement).await?;
                return Ok(rows.first().and_then(|row| row.try_get(0).ok().flatten()).map(str::to_owned));
            };
            // Fire deferred triggers at once. At the commit, they would run with the caller's privileges again.
            let run = format!("SET CONSTRAINTS ALL IMMEDIATE; EXECUTE {}", dollar_quoted(statement));
            let first = format!(
                "DECLARE result text; BEGIN {run} INTO result; \
                 IF result IS NOT NULL THEN RAISE SQLSTATE '{RESULT_SQLSTATE}' USING MESSAGE = result; END IF; END;"
            );
            // Without an error, the result was NULL and the changes are committed.
            let Err(fault) = self.rows(context, &confined(&owner, &first)).await else { return Ok(None) };
            let result = ServerError::of(&fault).filter(|error| error.sqlstate == RESULT_SQLSTATE);
            let Some(result) = result.map(|error| error.message.clone()) else { return Err(fault) };
            // The error that carried the result has rolled the statement back, so run it again for its effects.
            self.rows(context, &confined(&owner, &format!("{run};"))).await?;
            Ok(Some(result))
        })
    }

    /// Like [`value_as_owner`](Self::value_as_owner), but returns the whole first row of a query. `columns` lists the
    /// names and types, such as `a text, b boolean`.
    pub(crate) async fn row_as_owner(
        &self,
        context: &str,
        tables: &[&str],
        (query, columns): (&str, &str),
    ) -> Result<Option<SimpleQueryRow>, Fault> {
        if self.less_privileged_owner(context, tables).await?.is_none() {
            return Ok(self.rows(context, query).await?.into_iter().next());
        }
        let packed = format!("SELECT to_json(found) FROM ({query}) found");
        let Some(json) = self.value_as_owner(context, tables, &packed).await? else { return Ok(None) };
        let unpacked = format!("SELECT * FROM json_to_record({}) AS found ({columns})", quote_literal(&json));
        self.row(context, &unpacked).await.map(Some)
    }

    /// Returns, as SQL, an owner of the tables that is less privileged than the caller: another role that is not a
    /// superuser, and whose privileges the caller inherits.
    async fn less_privileged_owner(&self, context: &str, tables: &[&str]) -> Result<Option<String>, Fault> {
        let sql = format!(
            "SELECT quote_ident(rolname) AS owner FROM pg_class JOIN pg_roles r ON r.oid = relowner \
             WHERE relnamespace = to_regnamespace('waljet') AND relname = ANY ('{{{}}}') \
             AND NOT rolsuper AND rolname <> current_user AND pg_has_role(r.oid, 'USAGE') \
             AND pg_has_role(r.oid, '{}') ORDER BY relname",
            tables.join(","),
            if self.version < 160_000 { "MEMBER" } else { "SET" }
        );
        Ok(self.rows(context, &sql).await?.first().map(|row| text(row, "owner").to_owned()))
    }
}
