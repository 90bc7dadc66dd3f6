//! Stores what a customer gives us, already encrypted.

use waljet_fault::Fault;
use waljet_postgres::sql::quote_literal;

use super::rows::TargetRow;
use super::targets::Targets;
use crate::credentials::NewCredentials;
use crate::registry::Prepared;

impl Targets {
    /// Changes the credentials of a target, and lets it send at once unless it is paused. `false` if the row has
    /// changed since it was read.
    pub async fn set_credentials(
        &self,
        row: &TargetRow,
        prepared: &Prepared,
        new: &NewCredentials,
    ) -> Result<bool, Fault> {
        let sealed = prepared.seal(row, new)?;
        let literal = |text: &Option<String>| text.as_deref().map_or_else(|| "NULL".to_owned(), quote_literal);
        let sql = format!(
            "WITH changed AS (
                UPDATE waljet.target SET credentials = {}, secret_version = {}
                WHERE id = {} AND secret_version = {} AND credentials IS NOT DISTINCT FROM {} RETURNING id, paused),
            resumed AS (
                INSERT INTO waljet.target_change (target, kind) SELECT id, 'resume' FROM changed WHERE NOT paused)
            SELECT 1 FROM changed",
            literal(&sealed.text),
            sealed.secret_version,
            row.id,
            row.secret_version,
            literal(&row.credentials),
        );
        self.0.run("store the credentials", &sql).await
    }
}
