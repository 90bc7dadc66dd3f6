//! Runs statements and transactions on a control connection (an ordinary SQL session).
//!
//! Behind a pooler (`local` is set), each transaction may get another server session, so the settings are put before
//! its statements. Everywhere, `context` is a verb and its object for error messages, such as "read the slot".

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::timeout;
use tokio_postgres::{SimpleQueryMessage, SimpleQueryRow, SimpleQueryStream, Transaction};
use waljet_fault::Fault;

use super::{CLIENT_TAKEN_MESSAGE, ControlConnection, READ_COMMITTED, RESPONSE_TIMEOUT};
use crate::connect::keepalives::NO_USER_TIMEOUT;
use crate::connect::pooled;
use crate::connect::row::flag;
use crate::connect::server_error::{ServerError, from_client};
use crate::connect::settings::{see_all_rows, undo};
use crate::error::{self, ROW_SECURITY, STANDBY};
use crate::options::TableName;
use crate::sql::quote_literal;

/// The SQLSTATE of a write on a read-only server.
const READ_ONLY: &str = "25006";

impl ControlConnection {
    /// Returns `sql`, preceded by the `SET LOCAL` statements if the session is behind a pooler and `sql` begins a new
    /// transaction.
    fn with_settings<'a>(&self, isolation: &str, sql: &'a str) -> Cow<'a, str> {
        match self.local().filter(|local| !local.in_transaction) {
            Some(local) => Cow::Owned(local.statements(isolation, "") + sql),
            None => Cow::Borrowed(sql),
        }
    }

    /// Changes settings for all later transactions. A plain `SET` would stay in a session of a pooler.
    pub(crate) async fn set(&self, settings: &[(&'static str, &str)]) -> Result<(), Fault> {
        if let Some(mut local) = self.local() {
            self.is_private.store(true, Ordering::Relaxed);
            local.set(settings);
            return Ok(());
        }
        self.changed().extend(settings.iter().map(|(name, _)| *name));
        let sql: String =
            settings.iter().map(|(name, value)| format!("SET {name} = {};", quote_literal(value))).collect();
        self.rows("change the settings of the session", &sql).await.map(drop)
    }

    /// Undoes the changes of `set`. Behind a pooler there is nothing to undo, because `set` sends nothing there.
    pub(crate) async fn reset(&self) -> Result<(), Fault> {
        let sql: String = std::mem::take(&mut *self.changed()).into_iter().map(undo).collect();
        if sql.is_empty() { Ok(()) } else { self.rows("reset the settings of the session", &sql).await.map(drop) }
    }

    fn changed(&self) -> MutexGuard<'_, BTreeSet<&'static str>> {
        self.changed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes an advisory lock until the session ends, unless another session has it. `key` is SQL.
    pub(crate) async fn try_lock(&self, context: &str, key: &str) -> Result<bool, Fault> {
        self.is_private.store(true, Ordering::Relaxed);
        Ok(flag(&self.row(context, &format!("SELECT pg_try_advisory_lock({key}) AS taken")).await?, "taken"))
    }

    /// Makes all later transactions read-only.
    pub(crate) async fn forbid_writes(&self) -> Result<(), Fault> {
        // Never reuse this session. Resetting the setting would restore the role's default, not the value that the
        // login has set.
        self.is_private.store(true, Ordering::Relaxed);
        if let Some(mut local) = self.local() {
            local.writes = false;
        }
        self.set(&[("default_transaction_read_only", "on")]).await
    }

    /// Begins a transaction that lasts for several requests.
    pub(crate) async fn begin(&self, context: &str, isolation: &str) -> Result<(), Fault> {
        self.begin_locked(context, isolation, "").await
    }

    /// Like [`begin`](Self::begin), and runs statements such as `LOCK` before the transaction takes its snapshot.
    pub(crate) async fn begin_locked(&self, context: &str, isolation: &str, locks: &str) -> Result<(), Fault> {
        self.note_begun();
        let first = self.local().map_or_else(|| locks.to_owned(), |local| local.statements(isolation, locks));
        let sql = format!("BEGIN ISOLATION LEVEL {isolation};{first}");
        if let Some(mut local) = self.local() {
            local.in_transaction = true;
        }
        self.rows(context, &sql).await.map(drop)
    }

    /// Commits the transaction of [`begin`](Self::begin).
    pub(crate) async fn commit(&self, context: &str) -> Result<(), Fault> {
        if let Some(mut local) = self.local() {
            local.in_transaction = false;
        }
        self.run_standalone(context, "COMMIT", RESPONSE_TIMEOUT).await.map(|_| self.note_ended())
    }

    /// Begins a transaction for statements with parameters.
    ///
    /// Drop its prepared statements and their rows before it ends: afterwards, a pooler would close them in another
    /// session. After the commit, call [`note_idle`](Self::note_idle), so that the session can be reused.
    pub(crate) async fn transaction(&mut self) -> Result<Transaction<'_>, tokio_postgres::Error> {
        let settings = self.with_settings(READ_COMMITTED, "");
        self.note_begun();
        let transaction = self.client.as_mut().expect(CLIENT_TAKEN_MESSAGE).transaction().await?;
        if !settings.is_empty() {
            transaction.batch_execute(&settings).await?;
        }
        Ok(transaction)
    }

    /// Runs statements without a client-side timeout. The session is not reused until `note_idle` is called.
    pub(crate) async fn execute(&self, sql: &str) -> Result<(), tokio_postgres::Error> {
        self.note_begun();
        self.client().batch_execute(&self.with_settings(READ_COMMITTED, sql)).await
    }

    /// Returns the fault for a failed statement, with a hint that fits this session. Marks the session as outdated if a
    /// new one could succeed.
    pub(crate) fn failed(&self, context: &str, error: tokio_postgres::Error) -> Fault {
        let fault = from_client(context, error);
        if fault.code == ROW_SECURITY {
            self.is_outdated.store(true, Ordering::Relaxed);
            return fault.hint(see_all_rows(&self.role));
        }
        // The table is not known here, so advise a grant on all of them. Callers that know it replace this hint.
        if fault.code == error::PRIVILEGE && self.only_reads {
            return error::hint_own_tables(fault, "SELECT", "ALL TABLES IN SCHEMA waljet", &self.role);
        }
        if ServerError::has_sqlstate(&fault, pooled::SERVER_REPLACED) {
            self.is_outdated.store(true, Ordering::Relaxed);
        }
        if self.standby && ServerError::has_sqlstate(&fault, READ_ONLY) {
            return Fault { code: STANDBY, action: STANDBY.action(), ..fault }.hint("connect to the primary");
        }
        fault
    }

    /// Returns whether a table of schema `waljet` exists and takes up space. This needs no privilege, so a role that
    /// may not read the table can still tell that nobody uses it.
    pub(crate) async fn has_had_rows(&self, table: &str) -> Result<bool, Fault> {
        let sql = format!("SELECT pg_relation_size({}) > 0 AS is_used", TableName::new("waljet", table).oid());
        Ok(flag(&self.row(&format!("read the size of waljet.{table}"), &sql).await?, "is_used"))
    }

    /// Runs statements and returns the rows of all of them. `context` is a verb and its object.
    pub(crate) async fn rows(&self, context: &str, sql: &str) -> Result<Vec<SimpleQueryRow>, Fault> {
        self.rows_within(context, sql, RESPONSE_TIMEOUT).await
    }

    /// Like [`rows`](Self::rows), with a different client-side timeout. For a longer one, the caller must also raise
    /// `statement_timeout`.
    pub(crate) async fn rows_within(
        &self,
        context: &str,
        sql: &str,
        limit: Duration,
    ) -> Result<Vec<SimpleQueryRow>, Fault> {
        self.run_standalone(context, &self.with_settings(READ_COMMITTED, sql), limit).await
    }

    /// Runs a statement that needs no settings or must not be part of a transaction, such as VACUUM.
    pub(crate) fn run_standalone<'a>(
        &'a self,
        context: &'a str,
        sql: &'a str,
        limit: Duration,
    ) -> BoxFuture<'a, Result<Vec<SimpleQueryRow>, Fault>> {
        Box::pin(async move {
            let _request_guard = if self.local.is_some() { Some(self.request.lock().await) } else { None };
            self.note_begun();
            let messages = timeout(limit, self.client().simple_query(sql))
                .await
                .map_err(|_| error::timed_out(context, limit))?
                .map_err(|error| self.failed(context, error));
            // Only a request that has ended cleanly leaves the session reusable. An error of class 42 (a missing object
            // or privilege) counts as clean, unless it has aborted an explicit transaction.
            let is_clean = match &messages {
                Ok(_) => true,
                Err(fault) => ServerError::has_sqlstate(fault, "42") && !sql.contains("BEGIN"),
            };
            if is_clean {
                self.note_ended();
            }
            let row = |message| match message {
                SimpleQueryMessage::Row(row) => Some(row),
                _ => None,
            };
            Ok(messages?.into_iter().filter_map(row).collect())
        })
    }

    /// Runs a query and returns its rows one by one. The server waits while nobody reads them, so the result can be
    /// large.
    pub(crate) async fn stream(&self, context: &str, sql: &str) -> Result<SimpleQueryStream, Fault> {
        // Lift the server's `tcp_user_timeout`, which would end the session if the caller pauses for too long.
        let first = if self.has_keepalives { NO_USER_TIMEOUT } else { "" };
        self.stream_promptly(context, &format!("{first}{sql}")).await
    }

    /// Like [`stream`](Self::stream), but keeps the server's `tcp_user_timeout`, so the caller must not pause.
    pub(crate) async fn stream_promptly(&self, context: &str, sql: &str) -> Result<SimpleQueryStream, Fault> {
        let sql = self.with_settings(READ_COMMITTED, sql);
        self.note_begun();
        self.client().simple_query_raw(&sql).await.map_err(|error| self.failed(context, error))
    }

    /// Runs statements that return at least one row, and returns the first.
    pub(crate) async fn row(&self, context: &str, sql: &str) -> Result<SimpleQueryRow, Fault> {
        let first = self.rows(context, sql).await?.into_iter().next();
        first.ok_or_else(|| error::protocol(format_args!("it sent no row for the request to {context}")))
    }
}
