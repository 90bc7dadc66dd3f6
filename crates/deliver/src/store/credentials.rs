//! Stores a customer's encrypted credentials in the row of the target (webhook endpoint), with optimistic locking.

use waljet_fault::Fault;
use waljet_postgres::sql::quote_literal;

use super::lock_wait::LockWait;
use super::rows::TargetRow;
use super::targets::TargetStore;
use crate::credentials::NewCredentials;
use crate::registry::PreparedSettings;

impl TargetStore {
    /// Changes the credentials of a target, and lets it send at once unless it is paused. `false` if the row has
    /// changed since it was read.
    pub async fn set_credentials(
        &self,
        row: &TargetRow,
        prepared: &PreparedSettings,
        new: &NewCredentials,
    ) -> Result<bool, Fault> {
        let sealed = prepared.seal(row, new)?;
        let literal = |text: &Option<String>| text.as_deref().map_or_else(|| "NULL".to_owned(), quote_literal);
        let is_unchanged = format!(
            "id = {} AND secret_version = {} AND credentials IS NOT DISTINCT FROM {}",
            row.id,
            row.secret_version,
            literal(&row.credentials)
        );
        // The result is true after the update, and false if someone else has changed the credentials. There is no
        // result row if the target's row is only locked, and the loop then retries.
        let sql = format!(
            "WITH changed AS (
                UPDATE waljet.target SET credentials = {}, secret_version = {}
                WHERE id = (SELECT id FROM waljet.target WHERE {is_unchanged} FOR NO KEY UPDATE SKIP LOCKED)
                RETURNING id, paused),
            resumed AS (
                INSERT INTO waljet.target_change (target, kind) SELECT id, 'resume' FROM changed WHERE NOT paused)
            SELECT to_json(EXISTS (SELECT FROM changed))
            WHERE EXISTS (SELECT FROM changed) OR NOT EXISTS (SELECT FROM waljet.target WHERE {is_unchanged})",
            literal(&sealed.text),
            sealed.secret_version,
        );
        let (context, lock_wait) = (format!("store the credentials of target {:?}", row.name), LockWait::begin());
        loop {
            if let Some(is_changed) = self.0.rows(&context, &sql).await?.pop() {
                return Ok(is_changed);
            }
            let hint = "end the transaction that has locked the row, or check that no row-level security policy hides the row from this role";
            lock_wait.wait(&context).await.map_err(|fault| fault.hint(hint))?;
        }
    }
}
