//! The steps of `waljet init` that do not depend on the outbox: the tables and grants for consumers and for webhooks.
//! Each exists twice: as a function that runs it, and as one that returns its SQL.

use waljet_config::Config;
use waljet_deliver::TargetStore;
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint};
use waljet_job::Job;
use waljet_postgres::error::{PRIVILEGE, SCHEMA_OLDER};
use waljet_postgres::{
    ConnectOptions, DELIVER_SQL, Grant, Grantee, attempt_grant, connect_grant, connect_grant_sql, consumer_grants,
    deliverer_grants, dispatcher_grants, init_consumer, init_deliver, journal_grants, journal_grants_sql,
    long_job_grant, ownership_warning, signal_grant, target_grants, wait_log_grant, watcher_grants,
};
use waljet_schema::{OWN_RELATIONS, private_statement};

use super::roles::{Roles, grant_missing, service, statements};
use super::{InitStep, StepReporter};

/// The optional components that run in the process of the relay.
#[derive(Clone, Copy, Debug, Default)]
pub struct Parts {
    /// The dispatcher, for workers in the relay's database.
    pub dispatch: bool,
    /// The deliverer of webhooks.
    pub deliver: bool,
}

impl Parts {
    /// Returns the `--with` flag for these parts, if there are any.
    pub(super) fn flag(self) -> Option<String> {
        let names = [self.dispatch.then_some("dispatch"), self.deliver.then_some("deliver")];
        let names: Vec<&str> = names.into_iter().flatten().collect();
        (!names.is_empty()).then(|| format!("--with {}", names.join(",")))
    }

    /// Returns the command line for these parts, such as `waljet run --with dispatch`.
    pub(crate) fn command(self, name: &str) -> Hint {
        command(format!("{name} {}", self.flag().unwrap_or_default()))
    }
}

/// Creates what a service needs in its own database, so that each event takes effect once.
pub fn consumer<'a>(database: &'a ConnectOptions, roles: &'a Roles, reporter: &'a dyn StepReporter) -> Job<'a, ()> {
    Box::pin(async move {
        let grantees = consumer_grantees(roles);
        for done in init_consumer(database, &grantees).await? {
            reporter.step((&done).into());
        }
        grant(database, &grantees, roles.grant_to.as_deref(), reporter).await?;
        for Grantee { role, .. } in &grantees {
            grant_if_allowed(database, role, connect_grant(), "connect", reporter).await?;
        }
        if let Some(role) = &roles.dispatcher {
            grant_if_allowed(database, role, signal_grant(), "end transactions of frozen workers", reporter).await?;
            let_read_journal(database, role, reporter).await?;
        }
        Ok(())
    })
}

/// Returns the steps of [`consumer`] as SQL.
pub fn consumer_sql(roles: &Roles) -> String {
    // The database name is unknown here, so pass an empty one. `connect_grant_sql` does not need it.
    let grants = |grantee: Grantee<'_>| statements(&grantee, "");
    let with_connect = |grantee: Grantee<'_>| {
        let connect = connect_grant_sql(grantee.role);
        format!("\n{}\n{connect}\n", grants(grantee).trim_end())
    };
    let signal = service(&roles.dispatcher, vec![signal_grant()]).map(|grantee| format!("\n{}", grants(grantee)));
    crate::schema::of_consumer()
        + &consumer_grantees(roles).into_iter().map(with_connect).chain(signal).collect::<String>()
        + &roles.dispatcher.as_deref().map(journal_grants_sql).unwrap_or_default()
}

/// Creates the tables of webhooks, and the rows of the configured targets.
pub fn webhooks<'a>(config: &'a Config, roles: &'a Roles, reporter: &'a dyn StepReporter) -> Job<'a, ()> {
    Box::pin(async move {
        let (database, grantees) = (&config.relay.source.connect, webhook_grantees(roles));
        reporter.step((&init_deliver(database, &grantees).await?).into());
        grant(database, &grantees, roles.producer.as_deref(), reporter).await?;
        if let Some(role) = &roles.grant_to {
            let_read_journal(database, role, reporter).await?;
        }
        Ok(TargetStore::new(database).register(&config.deliver.options).await?)
    })
}

/// Creates only the webhook tables, so that a service can add targets before a deliverer runs. An installation without
/// webhooks does not need them, so a missing privilege is not an error.
pub async fn webhook_tables(database: &ConnectOptions, reporter: &dyn StepReporter) -> Result<(), Fault> {
    match init_deliver(database, &[]).await {
        Err(fault) if [PRIVILEGE, SCHEMA_OLDER].contains(&fault.code) => Ok(()),
        done => done.map(|done| reporter.step((&done).into())),
    }
}

/// Writes the tables of webhooks as SQL.
pub fn webhooks_sql(config: &Config, roles: &Roles) -> String {
    let database = config.relay.source.connect.dbname();
    let grants: String = webhook_grantees(roles).iter().map(|grantee| statements(grantee, database)).collect();
    let journal = roles.grant_to.as_deref().map(journal_grants_sql).unwrap_or_default();
    format!("{}\n\n{grants}{journal}", private_statement(OWN_RELATIONS, DELIVER_SQL))
}

fn consumer_grantees(roles: &Roles) -> Vec<Grantee<'_>> {
    let named = [
        service(&roles.grant_to, consumer_grants()),
        service(&roles.dispatcher, [dispatcher_grants(), vec![long_job_grant(), wait_log_grant()]].concat()),
        service(&roles.watcher, watcher_grants()),
    ];
    named.into_iter().flatten().collect()
}

fn webhook_grantees(roles: &Roles) -> Vec<Grantee<'_>> {
    let named = [
        service(&roles.grant_to, [deliverer_grants(), vec![attempt_grant()]].concat()),
        service(&roles.producer, target_grants()),
    ];
    named.into_iter().flatten().collect()
}

/// Lets a role read the journal (the relay's index of published events), if that can be granted.
async fn let_read_journal(database: &ConnectOptions, role: &str, reporter: &dyn StepReporter) -> Result<(), Fault> {
    for grant in journal_grants(database).await? {
        grant_if_allowed(database, role, grant, "follow the journal", reporter).await?;
    }
    Ok(())
}

/// Grants a privilege that the table owner may be unable to grant. The rest of the setup is useful without it, so a
/// rejection is only a warning, which says what the role `cannot` do.
async fn grant_if_allowed(
    database: &ConnectOptions,
    role: &str,
    grant: Grant,
    cannot: &str,
    reporter: &dyn StepReporter,
) -> Result<(), Fault> {
    match waljet_postgres::grant(database, role, &[grant]).await {
        Ok(granted) => granted.iter().for_each(|grant| reporter.step(InitStep::Granted(&format!("{grant} to {role}")))),
        Err(fault) if fault.code == PRIVILEGE => {
            let (what, hint) = (fault.message, fault.advice.unwrap_or_default());
            reporter.warn(&hint!("{what}, so it cannot {cannot}; {}", hint));
        }
        Err(fault) => return Err(fault),
    }
    Ok(())
}

/// Grants what is missing. Warns if `service_role` owns the schema, because privileges cannot restrict an owner.
async fn grant(
    database: &ConnectOptions,
    grantees: &[Grantee<'_>],
    service_role: Option<&str>,
    reporter: &dyn StepReporter,
) -> Result<(), Fault> {
    for grantee in grantees {
        grant_missing(database, grantee, reporter).await?;
    }
    if let Some(role) = service_role
        && let Some(warning) = ownership_warning(database, role).await?
    {
        reporter.warn(&warning.into());
    }
    Ok(())
}
