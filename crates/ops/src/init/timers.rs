//! The timer step of `waljet init`: installs the tables for delayed events, and grants the privileges for them. The
//! producer (the service) sets timers; the relay is their "mover", which moves each due one into the outbox.
//!
//! The privileges are granted only on request: with them, a service that owns the outbox can run its triggers as the
//! relay's role, which can read the whole WAL.
//!
//! A relay works without timers. If the role may not create or grant them, `init` reports that and continues.

use waljet_fault::{Fault, Hint, hint};
use waljet_postgres::error::{PRIVILEGE, STANDBY};
use waljet_postgres::timers::Timers;
use waljet_postgres::{Grantee, TableName, grant, has_insert_policy, init_timers, mover_grants, timer_grants};
use waljet_relay::{RelayOptions, TimerMode};

use super::roles::{Roles, service, statements};
use super::{InitRequest, InitStep, StepReporter};
use crate::timers::are_wanted;

/// Creates the timer tables, and grants the missing privileges if they are requested.
pub(super) async fn create(
    relay: &RelayOptions,
    request: &InitRequest,
    reporter: &dyn StepReporter,
) -> Result<(), Fault> {
    let roles = &grantees(relay, request);
    let Some(outbox) = outbox(relay) else { return Ok(()) };
    match Box::pin(create_and_grant(relay, &outbox, roles, reporter)).await {
        Err(fault) if fault.code == STANDBY => {
            reporter.remark("timers are not set up, because a relay that reads a standby cannot fire them");
            Ok(())
        }
        Err(fault) if fault.code == PRIVILEGE && !request.timers => {
            let hint =
                fault.advice.clone().unwrap_or_else(|| "let the owner of the database repeat the command".into());
            let text = hint!("timers are not set up: {}; to use them: {}", fault.summary(), hint);
            Box::pin(report_blocker(relay, &text, reporter)).await;
            Ok(())
        }
        done => done,
    }
}

/// Returns the timer schema as one SQL step. Empty lines are removed, because they separate steps in the output.
pub(super) fn part_sql(relay: &RelayOptions) -> String {
    outbox(relay)
        .map(|_| format!("-- timers{}\n", crate::schema::of_timers().replace("\n\n", "\n")))
        .unwrap_or_default()
}

/// Returns the grants for timers as SQL.
pub(super) fn grants_sql(relay: &RelayOptions, request: &InitRequest) -> String {
    let roles = grantees(relay, request);
    let Some(outbox) = outbox(relay) else { return String::new() };
    let grantees = [service(&roles.grant_to, mover_grants(&outbox)), service(&roles.producer, timer_grants())];
    grantees.iter().flatten().map(|grantee| statements(grantee, relay.source.connect.dbname())).collect()
}

/// Returns the roles that get the privileges for timers.
fn grantees(relay: &RelayOptions, request: &InitRequest) -> Roles {
    if request.timers || relay.timer_mode == TimerMode::On { request.roles.clone() } else { Roles::default() }
}

async fn create_and_grant(
    relay: &RelayOptions,
    outbox: &TableName,
    roles: &Roles,
    reporter: &dyn StepReporter,
) -> Result<(), Fault> {
    let connect = &relay.source.connect;
    reporter.step((&init_timers(connect).await?).into());
    let mut producer = service(&roles.producer, timer_grants());
    if let Some(Grantee { role, grants, .. }) = &producer
        && has_insert_policy(connect, outbox, role).await?
    {
        let statements: Vec<_> = grants.iter().map(|grant| grant.statement(connect.dbname(), role)).collect();
        let text = hint!(
            "role {role:?} gets no privileges for timers, because the row-level security of table {outbox} \
             would not apply to them; to allow them anyway: {}",
            statements.join(" ")
        );
        Box::pin(report_blocker(relay, &text, reporter)).await;
        producer = None;
    }
    for Grantee { role, grants, .. } in service(&roles.grant_to, mover_grants(outbox)).iter().chain(&producer) {
        for granted in grant(connect, role, grants).await? {
            reporter.step(InitStep::Granted(&format!("{granted} to {role}")));
        }
    }
    Ok(())
}

/// Reports why timers cannot work. It is a warning only if the relay uses timers.
async fn report_blocker(relay: &RelayOptions, text: &Hint, reporter: &dyn StepReporter) {
    if let Some(options) = relay.timers()
        && let Ok(timers) = Timers::connect(&options).await
        && !are_wanted(relay, &timers).await
    {
        reporter.advise(text);
    } else {
        reporter.warn(text);
    }
}

/// Returns the table into which this relay moves timers.
pub(super) fn outbox(relay: &RelayOptions) -> Option<TableName> {
    relay.timers()?.outbox.map(|(name, _)| name)
}
