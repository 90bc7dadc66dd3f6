//! Renames consumers, and resolves their former names (aliases), which the trigger `waljet.keep_aliases` records.

use waljet_fault::{DEADLOCK_DETECTED, Fault};
use waljet_postgres::ServerError;
use waljet_postgres::sql::quote_literal;
use waljet_schema::INBOX;

use super::{ConsumerTables, with_hint};

/// A backfill locks a type and then its consumer, and a rename locks in the opposite order, so they can deadlock.
const RETRIES_AT_DEADLOCK: usize = 10;

impl ConsumerTables {
    /// Returns the name for which an alias stands. Any other name is returned as it is.
    pub async fn present_name(&self, name: &str) -> Result<String, Fault> {
        let sql = "SELECT waljet.present_name($1)";
        Ok(self.query("look for a rename", sql, &[&name], |row| row.try_get::<_, String>(0)).await?.concat())
    }

    /// Fails if the inbox is outdated. Its functions have to follow a rename, or workers would repeat effects.
    pub async fn check_inbox_version(&self) -> Result<(), Fault> {
        self.session.is_installed(INBOX).await.map(drop)
    }

    /// Renames a consumer. Its dispatcher and its running tasks refer to it by id, so they continue.
    ///
    /// # Errors
    ///
    /// The new name is taken, or any error of the connection or the statements. Nothing is changed then.
    pub async fn rename(self, old: &str, new: &str) -> Result<(), Fault> {
        let context = format!("rename consumer {old:?}");
        let (old, new) = (quote_literal(old), quote_literal(new));
        // Taking the locks first waits for workers that are declaring types, and for a dispatcher that is adding the
        // consumer, so the updates see their rows. The updates are one statement, because the types refer to the
        // declaration by its name. There is no BEGIN: after an error, the implicit transaction is rolled back, so the
        // statements can simply be sent again.
        let sql = format!(
            "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SET LOCAL lock_timeout = '5s';
            SELECT FROM waljet.consumer WHERE name = {old} FOR UPDATE;
            SELECT FROM waljet.consumer_declaration WHERE name = {old} FOR UPDATE;
            WITH declaration AS (UPDATE waljet.consumer_declaration SET name = {new} WHERE name = {old}),
                types AS (UPDATE waljet.consumer_type SET name = {new} WHERE name = {old})
            UPDATE waljet.consumer SET name = {new} WHERE name = {old}"
        );
        let mut done = self.session.execute(&context, &sql).await;
        for _ in 0..RETRIES_AT_DEADLOCK {
            if !done.as_ref().is_err_and(|fault| ServerError::has_sqlstate(fault, DEADLOCK_DETECTED)) {
                break;
            }
            done = self.session.execute(&context, &sql).await;
        }
        done.map_err(|fault| with_hint(fault, self.session.role()))
    }
}
