//! The grants of `waljet init`: applies or prints the privileges of the relay's role and of the application's role.

use waljet_fault::{Fault, Finding, hint};
use waljet_postgres::sql::quote_ident;
use waljet_postgres::{
    CleansUp, ConnectOptions, Grant, Grantee, ProvisionOptions, RoleKind, TableName, check_clean_up, grant,
    let_replicate, producer_grants, relay_grants,
};
use waljet_relay::RelayOptions;
use waljet_relay::retention::cleans_up;

use super::{InitStep, StepReporter};

/// The roles that get privileges.
#[derive(Clone, Debug, Default)]
pub struct Roles {
    /// The role of the process that uses what is created: the relay, the deliverer or a consumer.
    pub grant_to: Option<String>,
    /// The role of the service, which inserts events and manages targets.
    pub producer: Option<String>,
    /// The role of the dispatcher.
    pub dispatcher: Option<String>,
    /// A role that only reads the state of consumers, such as the role of a relay that does not dispatch.
    pub watcher: Option<String>,
}

impl Roles {
    /// Returns each role with what it needs.
    pub(super) fn grantees(&self, relay: &RelayOptions, options: &ProvisionOptions) -> Vec<Grantee<'_>> {
        let ids: Vec<(TableName, String)> =
            relay.tables().map(|(table, name)| (name.clone(), table.columns.id.clone())).collect();
        let kind = if relay.polls() { RoleKind::PollingRelay } else { RoleKind::WalRelay };
        let grants = relay_grants(options, cleans_up(relay));
        let relay = self.grant_to.as_deref().map(|role| Grantee { role, kind, grants });
        relay.into_iter().chain(service(&self.producer, producer_grants(options, &ids))).collect()
    }

    /// Maps the roles to those for the consumer tables, assuming that the relay dispatches and the service runs
    /// workers.
    pub(super) fn of_workers(&self) -> Self {
        Self { grant_to: self.producer.clone(), dispatcher: self.grant_to.clone(), ..Self::default() }
    }

    /// Writes all grants as SQL.
    pub(super) fn sql(&self, relay: &RelayOptions, options: &ProvisionOptions) -> String {
        self.grantees(relay, options).iter().map(|grantee| statements(grantee, options.connect.dbname())).collect()
    }

    /// Grants the missing privileges, and reports them.
    pub(super) async fn grant(
        &self,
        relay: &RelayOptions,
        options: &ProvisionOptions,
        reporter: &dyn StepReporter,
    ) -> Result<(), Fault> {
        let connect = &options.connect;
        if let Some(role) = &self.grant_to
            && !relay.polls()
            && let_replicate(connect, role).await?
        {
            reporter.step(InitStep::Granted(&format!("REPLICATION to {role}")));
        }
        for grantee in self.grantees(relay, options) {
            grant_missing(connect, &grantee, reporter).await?;
        }
        if let (Some(role), CleansUp::Partitions) = (&self.grant_to, cleans_up(relay)) {
            let tables: Vec<TableName> = relay.tables().map(|(_, name)| name.clone()).collect();
            let check = check_clean_up(connect, Some(role), &tables, CleansUp::Partitions).await;
            if let Some(Finding::Fault(fault)) = check.map(|check| check.finding) {
                reporter.warn(&hint!("{}: {}", fault.summary(), fault.advice.unwrap_or_default()));
            }
        }
        Ok(())
    }
}

/// Returns a role that needs only these grants, if it was named.
pub(super) fn service(role: &Option<String>, grants: Vec<Grant>) -> Option<Grantee<'_>> {
    Some(Grantee { role: role.as_deref()?, kind: RoleKind::Service, grants })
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

/// Grants one role the privileges on objects that it lacks, and reports them.
pub(super) async fn grant_missing(
    connect: &ConnectOptions,
    Grantee { role, grants, .. }: &Grantee<'_>,
    reporter: &dyn StepReporter,
) -> Result<(), Fault> {
    let granted = grant(connect, role, grants).await?;
    for grant in &granted {
        reporter.step(InitStep::Granted(&format!("{grant} to {role}")));
    }
    if granted.is_empty() {
        reporter.step(InitStep::Exists(&format!("privileges of role {role}")));
    }
    Ok(())
}
