//! `waljet init --grant-to` and `--producer`: privileges for the role of the relay, and for that of a service.

use clap::Args;
use waljet_fault::Finding;
use waljet_postgres::sql::quote_ident;
use waljet_postgres::{
    CleansUp, ConnectOptions, Grantee, ProvisionOptions, RoleKind, TableName, check_clean_up, grant, let_replicate,
    producer_grants, relay_grants,
};

use crate::render::{data, note};
use waljet_config::Config;
use waljet_job::Failure;
use waljet_relay::retention::cleans_up;

/// The roles that get privileges.
#[derive(Debug, Default, Args)]
pub(super) struct Roles {
    /// Grant this role the privileges that a relay with this configuration needs, and no others; with `--consumer`, those for its functions; with `--deliver`, the deliverer's
    #[arg(long, value_name = "ROLE")]
    pub(super) grant_to: Option<String>,
    /// Allow this role to insert events, and to manage the targets of webhooks; use it for the role of your service
    #[arg(long, value_name = "ROLE")]
    pub(super) producer: Option<String>,
}

impl Roles {
    /// Returns each role with what it needs.
    pub(super) fn grantees(&self, config: &Config, options: &ProvisionOptions) -> Vec<Grantee<'_>> {
        let ids: Vec<(TableName, String)> =
            config.tables().map(|(table, name)| (name.clone(), table.columns.id.clone())).collect();
        let relay = self.grant_to.as_deref().map(|role| Grantee {
            role,
            kind: if config.polls() { RoleKind::PollingRelay } else { RoleKind::WalRelay },
            grants: relay_grants(options, cleans_up(config)),
        });
        let producer = self.producer.as_deref().map(|role| Grantee {
            role,
            kind: RoleKind::Service,
            grants: producer_grants(options, &ids),
        });
        relay.into_iter().chain(producer).collect()
    }

    /// Writes all grants as SQL.
    pub(super) fn sql(&self, config: &Config, options: &ProvisionOptions) -> String {
        self.grantees(config, options).iter().map(|grantee| statements(grantee, options.connect.dbname())).collect()
    }

    /// Grants the missing privileges, and prints them.
    pub(super) async fn grant(&self, config: &Config, options: &ProvisionOptions) -> Result<(), Failure> {
        let connect = &options.connect;
        if let Some(role) = &self.grant_to
            && !config.polls()
            && let_replicate(connect, role).await?
        {
            data(&format!("granted  REPLICATION to {role}\n"))?;
        }
        for grantee in self.grantees(config, options) {
            grant_missing(connect, &grantee).await?;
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

/// Writes the grants of one role as SQL.
pub(super) fn statements(Grantee { role, kind, grants }: &Grantee<'_>, database: &str) -> String {
    let mut text = format!("-- privileges of role {role:?}\n");
    if *kind == RoleKind::WalRelay {
        text.push_str(&format!("ALTER ROLE {} REPLICATION;\n", quote_ident(role)));
    }
    for grant in grants {
        text.push_str(&format!("{}\n", grant.statement(database, role)));
    }
    text + "\n"
}

/// Grants one role the privileges on objects that it lacks, and prints them.
pub(super) async fn grant_missing(
    connect: &ConnectOptions,
    Grantee { role, grants, .. }: &Grantee<'_>,
) -> Result<(), Failure> {
    let granted = grant(connect, role, grants).await?;
    for grant in &granted {
        data(&format!("granted  {grant} to {role}\n"))?;
    }
    if granted.is_empty() {
        data(&format!("exists   privileges of role {role}\n"))?;
    }
    Ok(())
}
