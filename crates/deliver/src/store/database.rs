//! The deliverer's PostgreSQL connection. It reconnects after a failure, and exchanges parameters and results as JSON.

use std::borrow::Cow;
use std::iter::once;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, INSUFFICIENT_PRIVILEGE, Remedy, hint, shell_option};
use waljet_postgres::sql::{push_literal, quote_literal};
use waljet_postgres::{ConnectOptions, ServerError, SqlSession};

use crate::error::TABLES;

/// The SQLSTATEs for a missing table or schema.
const UNDEFINED_TABLE_OR_SCHEMA: [&str; 2] = ["42P01", "3F000"];

/// A connection to the database with the webhook tables. Clones share the connection.
#[derive(Clone, Debug)]
pub(crate) struct WebhookDatabase(Arc<SqlSession>);

impl WebhookDatabase {
    pub(crate) fn new(options: &ConnectOptions) -> Self {
        Self(Arc::new(SqlSession::for_webhooks(options)))
    }

    /// Like [`new`](Self::new), but uses the connection that the components of this process share, if there is one.
    pub(crate) fn sharing(options: &ConnectOptions) -> Self {
        Self(Arc::new(SqlSession::for_webhooks(options).sharing()))
    }

    /// Reconnects, so that the next statement fails if row-level security hides rows. A session checks the policies
    /// only when it connects.
    pub(crate) async fn check_policies_again(&self) {
        self.0.disconnect().await;
    }

    /// Runs a statement whose rows have one column of JSON. `context` completes "could not ..." in an error message.
    pub(super) async fn rows<T: DeserializeOwned>(&self, context: &str, sql: &str) -> Result<Vec<T>, Fault> {
        self.parse(context, self.0.first_column(context, sql).await)
    }

    /// Like [`rows`](Self::rows), but [prepares](SqlSession::repeated) the statement once it is repeated.
    pub(super) async fn repeated<T: DeserializeOwned>(&self, context: &str, statement: &str) -> Result<Vec<T>, Fault> {
        self.parse(context, self.0.repeated(context, "", statement).await)
    }

    /// Like [`rows`](Self::rows), for a [cached](SqlSession::cached) query: an unchanged result is not sent again.
    pub(super) async fn cached<T: DeserializeOwned>(&self, context: &str, query: &str) -> Result<Vec<T>, Fault> {
        self.parse(context, self.0.cached(context, query).await)
    }

    /// Like [`select`](Self::select), for a cached query.
    pub(super) async fn select_cached<T: DeserializeOwned>(&self, context: &str, query: &str) -> Result<Vec<T>, Fault> {
        self.cached(context, &format!("SELECT to_json(found) FROM ({query}) found")).await
    }

    pub(super) async fn is_true(&self, context: &str, condition: &str) -> Result<bool, Fault> {
        self.0.holds(context, condition).await.map_err(|fault| with_hint(fault, self.0.role()))
    }

    /// Runs one statement on `waljet.target` as the table's owner, if the role may act as that, and returns its first
    /// row. `waljet init` needs this, since a superuser may run it.
    pub(super) async fn row_as_owner<T: DeserializeOwned>(&self, context: &str, sql: &str) -> Result<Option<T>, Fault> {
        let row = self.0.value_as_owner(context, "target", sql).await;
        row.map_err(|fault| with_hint(fault, self.0.role()))?.map(|row| parsed(context, &row)).transpose()
    }

    /// Runs a query, and returns its rows by the names of their columns.
    pub(super) async fn select<T: DeserializeOwned>(&self, context: &str, query: &str) -> Result<Vec<T>, Fault> {
        // The planner overestimates the views, and compiling them would take longer than running them.
        self.rows(context, &format!("SET LOCAL jit = off; SELECT to_json(found) FROM ({query}) found")).await
    }

    /// Runs a statement, and returns whether it has returned a row.
    pub(super) async fn run(&self, context: &str, sql: &str) -> Result<bool, Fault> {
        Ok(!self.rows::<IgnoredAny>(context, sql).await?.is_empty())
    }

    fn parse<T: DeserializeOwned>(&self, context: &str, rows: Result<Vec<String>, Fault>) -> Result<Vec<T>, Fault> {
        rows.map_err(|fault| with_hint(fault, self.0.role()))?.iter().map(|row| parsed(context, row)).collect()
    }
}

fn parsed<T: DeserializeOwned>(context: &str, row: &str) -> Result<T, Fault> {
    serde_json::from_str(row)
        .map_err(|error| Fault::new(TABLES, format!("could not {context}: a row has an unexpected value")).cause(error))
}

fn with_hint(fault: Fault, role: &str) -> Fault {
    if UNDEFINED_TABLE_OR_SCHEMA.iter().any(|state| ServerError::has_sqlstate(&fault, state)) {
        return Fault::new(TABLES, "the database does not have waljet.target and the other tables of webhooks")
            .hint(command("init --deliver"));
    }
    let has_own_hint = fault.code == waljet_postgres::error::ROW_SECURITY || fault.remedy == Remedy::Grant;
    if ServerError::has_sqlstate(&fault, INSUFFICIENT_PRIVILEGE) && !has_own_hint {
        let grant = shell_option("--grant-to", role);
        return fault.hint(hint!(
            "connect with the role of the deliverer; or let the owner of the tables give role {role:?} the \
             deliverer's privileges: {}",
            command(format!("init --deliver {grant}"))
        ));
    }
    // During a failover, the address may lead to a standby for a while.
    if fault.code == waljet_postgres::error::STANDBY { Fault { action: Action::Retry, ..fault } } else { fault }
}

/// Writes a value as a literal of JSON.
pub(super) fn json(value: &impl Serialize) -> String {
    quote_literal(&json_text(value))
}

/// Appends a list as a literal of JSON, without a copy of the whole.
pub(super) fn push_json(sql: &mut String, values: &[impl Serialize]) {
    let items = values
        .iter()
        .enumerate()
        .flat_map(|(index, value)| [Cow::Borrowed(if index == 0 { "" } else { "," }), Cow::Owned(json_text(value))]);
    push_literal(sql, once("[".into()).chain(items).chain(once("]".into())));
}

fn json_text(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("records have only numbers and texts")
}

/// Writes numbers as a `bigint[]` literal.
pub(super) fn numbers(numbers: impl IntoIterator<Item = i64>) -> String {
    format!("'{{{}}}'::bigint[]", numbers.into_iter().map(|number| number.to_string()).collect::<Vec<_>>().join(","))
}

/// Reads the result of `encode(…, 'base64')`, which has line breaks.
pub(super) fn decoded(text: &str) -> Vec<u8> {
    BASE64_STANDARD.decode(text.replace('\n', "")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_quoted_like_any_other_text() {
        let (texts, mut sql) = (["it's", "plain", "\\'); --", "\"\n"], String::new());
        push_json(&mut sql, &texts);
        assert_eq!(sql, json(&texts));
    }
}
