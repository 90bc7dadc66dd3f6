//! Detects a change of the master key, from which the signing secrets of all targets (webhook endpoints) are derived,
//! by storing its fingerprint. With another key, receivers would reject every signature.

use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};
use waljet_postgres::sql::quote_literal;

use super::database::WebhookDatabase;
use super::lease::CREATE_ROW;
use super::rows::{TARGETS, TargetRow};
use super::targets::TargetStore;
use crate::error::MASTER_KEY;
use crate::registry::PreparedSettings;

/// If no fingerprint is stored, the key is tested by trying to decrypt the credentials of this many targets.
const SAMPLE: usize = 100;

/// Each method fails with any fault of the connection or of its statement.
impl TargetStore {
    /// Returns a description of the problem, if the targets have their secrets from another master key.
    pub async fn other_key(&self, prepared: &PreparedSettings) -> Result<Option<Fault>, Fault> {
        let known = "SELECT to_json(key_fingerprint) FROM waljet.delivery
            WHERE key_fingerprint <> '' AND EXISTS (SELECT FROM waljet.target)";
        let is_other_key = match self.0.rows::<String>("read the fingerprint of the master key", known).await?.pop() {
            Some(known) => known != prepared.key_fingerprint(),
            None => {
                let query = format!("{TARGETS} WHERE NOT configured AND credentials <> '' LIMIT {SAMPLE}");
                let rows: Vec<TargetRow> = self.0.select("read the credentials of targets", &query).await?;
                !rows.is_empty() && !rows.iter().any(|row| prepared.can_decrypt(row))
            }
        };
        Ok(is_other_key.then(|| {
            let what = "waljet has another master key than before, so the secrets of all targets would differ from \
                        those that receivers have, and stored credentials cannot be decrypted";
            Fault::new(MASTER_KEY, what).hint(hint!(
                "restore the earlier key; if the change is intended: {}",
                command("targets accept-key --yes")
            ))
        }))
    }

    /// Records that the targets have their secrets from this master key.
    pub async fn record_key(&self, prepared: &PreparedSettings) -> Result<(), Fault> {
        let fingerprint = quote_literal(&prepared.key_fingerprint());
        let sql = format!(
            "{CREATE_ROW}; UPDATE waljet.delivery SET key_fingerprint = {fingerprint} WHERE key_fingerprint <> {fingerprint}"
        );
        self.0.run("store the fingerprint of the master key", &sql).await.map(drop)
    }
}

impl WebhookDatabase {
    /// Fails if the targets have their secrets from another master key. Otherwise, records this one.
    pub(crate) async fn require_key(&self, prepared: &PreparedSettings) -> Result<(), Fault> {
        let targets = TargetStore(self.clone());
        match targets.other_key(prepared).await? {
            Some(other_key) => Err(other_key),
            None => targets.record_key(prepared).await,
        }
    }
}
