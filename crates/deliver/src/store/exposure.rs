//! Finds the targets (webhook endpoints) that get less or more than their operator may expect: those that wait for a
//! public event type, those that lack a tenant, and those that are exempt from these two rules.

use serde::Deserialize;
use waljet_fault::Fault;
use waljet_postgres::error::PRIVILEGE;

use super::targets::TargetStore;

/// A target in the table that gets private event types, or the events of all tenants.
#[derive(Clone, Debug, Deserialize)]
pub struct ExemptTarget {
    /// The target's name.
    pub name: String,
    /// Whether it gets types that are not public.
    pub private_types: bool,
    /// Whether it gets the events of all tenants.
    pub all_tenants: bool,
}

impl TargetStore {
    /// Counts the targets whose events wait because no type is public.
    ///
    /// # Errors
    ///
    /// Any fault of the connection or of the statement.
    pub async fn awaiting_public_types(&self) -> Result<u64, Fault> {
        let sql = "SELECT to_json(count(*)) FROM waljet.target
            WHERE NOT configured AND NOT private_types AND NOT EXISTS (SELECT FROM waljet.public_event_type)";
        Ok(self.0.cached("read the public event types", sql).await?.pop().unwrap_or_default())
    }

    /// Returns the ids and names of at most `count` targets that have missed events for lack of a tenant. A role that
    /// may read only the views gets none.
    ///
    /// # Errors
    ///
    /// Any fault of the connection or of the statement.
    pub async fn lacking_tenant(&self, count: usize) -> Result<Vec<(i64, String)>, Fault> {
        let sql = format!(
            "SELECT json_build_array(id, name) FROM waljet.target JOIN waljet.target_state ON target = id
            WHERE passed_over_tenants AND tenant_id IS NULL AND NOT all_tenants ORDER BY name LIMIT {count}"
        );
        match self.0.cached("read which targets lack a tenant", &sql).await {
            Err(fault) if fault.code == PRIVILEGE => Ok(Vec::new()),
            found => found,
        }
    }

    /// Lists the exempt targets, beginning with those of all tenants.
    ///
    /// # Errors
    ///
    /// Any fault of the connection or of the statement.
    pub async fn exempt(&self) -> Result<Vec<ExemptTarget>, Fault> {
        if !self.has_had_targets().await? {
            return Ok(Vec::new());
        }
        let sql = "SELECT coalesce(json_agg(found ORDER BY NOT all_tenants, name), '[]') FROM (
                SELECT name, private_types, all_tenants AND tenant_id IS NULL AS all_tenants
                FROM waljet.target WHERE NOT configured) found
            WHERE private_types OR all_tenants";
        Ok(self.0.row_as_owner("read the targets", sql).await?.unwrap_or_default())
    }
}
