//! `waljet init --grant-to` and `--producer`: privileges for the role of the relay, and for that of a service.

use clap::Args;
use waljet_fault::Finding;
use waljet_postgres::sql::quote_ident;
use waljet_postgres::{
    CleansUp, Grant, Grantees, ProvisionOptions, TableName, check_clean_up, grant, let_replicate, producer_grants,
    relay_grants,
};

use crate::config::Config;
use crate::relay::retention::cleans_up;
use crate::render::{Failure, data, note};

/// The roles that get privileges.
#[derive(Debug, Default, Args)]
pub(super) struct Roles {
    /// Grant this role the privileges that a relay with this configuration needs, and no others
    #[arg(long, value_name = "ROLE")]
    pub(super) grant_to: Option<String>,
    /// Allow this role to insert events; use it for the role of your service
    #[arg(long, value_name = "ROLE")]
    producer: Option<String>,
}

impl Roles {
    /// Returns the roles for the check that `init` runs first.
    pub(super) fn grantees(&self) -> Grantees<'_> {
        Grantees { relay: self.grant_to.as_deref(), producer: self.producer.as_deref() }
    }

    /// Returns each role with what it needs.
    fn wanted(&self, config: &Config, options: &ProvisionOptions) -> Vec<(&str, Vec<Grant>)> {
        let ids: Vec<(TableName, String)> =
            config.tables().map(|(table, name)| (name.clone(), table.columns.id.clone())).collect();
        let relay = self.grant_to.as_deref().map(|role| (role, relay_grants(options, cleans_up(config))));
        let producer = self.producer.as_deref().map(|role| (role, producer_grants(options, &ids)));
        relay.into_iter().chain(producer).collect()
    }

    /// Writes all grants as SQL.
    pub(super) fn sql(&self, config: &Config, options: &ProvisionOptions) -> String {
        let mut text = String::new();
        for (role, grants) in self.wanted(config, options) {
            text.push_str(&format!("-- privileges of role {role:?}\n"));
            if self.grant_to.as_deref() == Some(role) {
                text.push_str(&format!("ALTER ROLE {} REPLICATION;\n", quote_ident(role)));
            }
            for grant in grants {
                text.push_str(&format!("{}\n", grant.statement(options.connect.dbname(), role)));
            }
            text.push('\n');
        }
        text
    }

    /// Grants the missing privileges, and prints them.
    pub(super) async fn grant(&self, config: &Config, options: &ProvisionOptions) -> Result<(), Failure> {
        let connect = &options.connect;
        if let Some(role) = &self.grant_to
            && let_replicate(connect, role).await?
        {
            data(&format!("granted  REPLICATION to {role}\n"))?;
        }
        for (role, grants) in self.wanted(config, options) {
            let granted = grant(connect, role, &grants).await?;
            for grant in &granted {
                data(&format!("granted  {grant} to {role}\n"))?;
            }
            if granted.is_empty() {
                data(&format!("exists   privileges of role {role}\n"))?;
            }
        }
        if let (Some(role), CleansUp::Partitions) = (&self.grant_to, cleans_up(config)) {
            let tables: Vec<TableName> = config.tables().map(|(_, name)| name.clone()).collect();
            let check = check_clean_up(connect, Some(role), &tables, CleansUp::Partitions).await;
            if let Some(Finding::Fault(fault)) = check.map(|check| check.finding) {
                note(&format!("warning: {}: {}", fault.summary(), fault.hint.unwrap_or_default()));
            }
        }
        Ok(())
    }
}
