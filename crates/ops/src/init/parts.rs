//! The parts of the schema that are installed without the outbox: those of a consumer, and of webhooks.

use waljet_config::Config;
use waljet_deliver::Targets;
use waljet_fault::Fault;
use waljet_job::Job;
use waljet_postgres::error::PRIVILEGE;
use waljet_postgres::{
    ConnectOptions, DELIVER_SQL, Grantee, consumer_grants, deliverer_grants, dispatcher_grants, init_consumer,
    init_deliver, ownership_warning, signal_grant, target_grants,
};
use waljet_schema::{OWN_RELATIONS, private_statement};

use super::StepReporter;
use super::roles::{Roles, grant_missing, service, statements};

/// The parts that run in the process of the relay.
#[derive(Clone, Copy, Debug, Default)]
pub struct Parts {
    /// The dispatcher, for workers in the relay's database.
    pub dispatch: bool,
    /// The deliverer of webhooks.
    pub deliver: bool,
}

impl Parts {
    /// Returns the flag that names them, if there are any.
    pub(super) fn flag(self) -> Option<String> {
        let names = [self.dispatch.then_some("dispatch"), self.deliver.then_some("deliver")];
        let names: Vec<&str> = names.into_iter().flatten().collect();
        (!names.is_empty()).then(|| format!("--with {}", names.join(",")))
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
        let Some(dispatcher) = service(&roles.dispatcher, vec![signal_grant()]) else { return Ok(()) };
        match grant_missing(database, &dispatcher, reporter).await {
            // The owner of a database cannot grant it, and a dispatcher works without it.
            Err(fault) if fault.code == PRIVILEGE => {
                let (what, hint) = (fault.message, fault.hint.unwrap_or_default());
                reporter.remark(&format!("warning: {what}, so it cannot end transactions of frozen workers; {hint}"));
            }
            granted => granted?,
        }
        Ok(())
    })
}

/// Writes the same as SQL.
pub fn consumer_sql(roles: &Roles) -> String {
    // None of these grants names the database.
    let grantees = consumer_grantees(roles).into_iter().chain(service(&roles.dispatcher, vec![signal_grant()]));
    let grants = grantees.map(|grantee| format!("\n{}", statements(&grantee, "")));
    crate::schema::of_consumer() + &grants.collect::<String>()
}

/// Creates the tables of webhooks, and the rows of the configured targets.
pub fn webhooks<'a>(config: &'a Config, roles: &'a Roles, reporter: &'a dyn StepReporter) -> Job<'a, ()> {
    Box::pin(async move {
        let (database, grantees) = (&config.relay.source.connect, webhook_grantees(roles));
        reporter.step((&init_deliver(database, &grantees).await?).into());
        grant(database, &grantees, roles.producer.as_deref(), reporter).await?;
        Ok(Targets::new(database).register(&config.deliver.options).await?)
    })
}

/// Writes the tables of webhooks as SQL.
pub fn webhooks_sql(config: &Config, roles: &Roles) -> String {
    let database = config.relay.source.connect.dbname();
    let grants: String = webhook_grantees(roles).iter().map(|grantee| statements(grantee, database)).collect();
    format!("{}\n\n{grants}", private_statement(OWN_RELATIONS, DELIVER_SQL))
}

fn consumer_grantees(roles: &Roles) -> Vec<Grantee<'_>> {
    let named = [service(&roles.grant_to, consumer_grants()), service(&roles.dispatcher, dispatcher_grants())];
    named.into_iter().flatten().collect()
}

fn webhook_grantees(roles: &Roles) -> Vec<Grantee<'_>> {
    let named = [service(&roles.grant_to, deliverer_grants()), service(&roles.producer, target_grants())];
    named.into_iter().flatten().collect()
}

/// Grants what is missing. It warns if the service's role owns the schema: then nothing can limit that role.
async fn grant(
    database: &ConnectOptions,
    grantees: &[Grantee<'_>],
    of_service: Option<&str>,
    reporter: &dyn StepReporter,
) -> Result<(), Fault> {
    for grantee in grantees {
        grant_missing(database, grantee, reporter).await?;
    }
    if let Some(role) = of_service
        && let Some(warning) = ownership_warning(database, role).await?
    {
        reporter.remark(&warning);
    }
    Ok(())
}
