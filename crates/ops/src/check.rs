//! `waljet check`: verifies the configuration against PostgreSQL and NATS, and changes nothing.
//!
//! It starts with the relay's preflight checks. It then adds those for webhooks, timers, database roles, the dispatcher
//! and the stream's readers, and asks a running relay whether it is publishing. A fault that merely follows from
//! another one is left out. A part is a component of waljet: the relay, the dispatcher or the webhook deliverer.

mod deliverer;
mod dispatcher;
mod publishing;
mod roles;
mod second_slot;
mod standby;
mod streams;

use serde::Serialize;
use waljet_config::Config;
use waljet_deliver::error::SETTINGS;
use waljet_fault::Remedy::StartRelay;
use waljet_fault::{Action, Check, Code, Finding, Hint};
use waljet_postgres::error::{COLUMN_MISSING, SLOT_MISSING};
use waljet_postgres::{Duty, SharedControlConnection, risks};
use waljet_relay::preflight::Preflight;
use waljet_tls::Weakness;

pub use self::standby::StandbyChecks;
use crate::consumers::causes::DEAD_LETTERS;
use crate::init::Parts;
use crate::overview::{self, durable_consumers};
use crate::servers::OtherTables;
use crate::{Operation, OperationOutcome, admission, copy, durable, proposed_columns, running_relay, served, timers};

/// The result of the NATS check when the built-in server of `waljet serve` cannot be reached from here.
const BUILT_IN: &str = "built in; to check its stream, run this command in the directory of the running process";

/// The results of all checks.
#[derive(Debug, Serialize)]
#[serde(transparent)]
pub struct Checks {
    /// The result of each check.
    pub results: Vec<CheckResult>,
    /// The number of faults, and the command to run next.
    #[serde(skip)]
    pub summary: Hint,
}

/// The result of one check.
#[derive(Debug, Serialize)]
pub struct CheckResult {
    /// The component that was checked: `postgres`, `nats` or `deliver`.
    pub end: &'static str,
    /// The name of the check.
    pub check: String,
    /// What was found.
    pub message: Hint,
    /// Whether the check passed.
    #[serde(flatten)]
    pub verdict: CheckOutcome,
    /// For a table that lacks configured columns: a section of the configuration, guessed from the columns that it has.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proposal: Option<String>,
}

/// Whether a check passed, and what to do if it did not.
#[derive(Debug, Serialize)]
#[serde(tag = "result", rename_all = "lowercase")]
#[allow(missing_docs, reason = "the members are those of a finding")]
pub enum CheckOutcome {
    Ok,
    Warning { hint: Hint },
    Fault { code: Code, action: Action, causes: Vec<String>, hint: Option<Hint> },
}

impl CheckResult {
    /// Describes a check of one server or part.
    pub fn new(end: &'static str, check: &Check) -> Self {
        let (message, verdict) = match &check.finding {
            Finding::Good(found) => (found.into(), CheckOutcome::Ok),
            Finding::Warning { message, .. } => {
                (message.into(), CheckOutcome::Warning { hint: check.advice.clone().unwrap_or_default() })
            }
            Finding::Fault(fault) => {
                let (code, action, causes, hint) = (fault.code, fault.action, fault.causes(), fault.advice.clone());
                (Hint::from(&fault.message), CheckOutcome::Fault { code, action, causes, hint })
            }
        };
        Self { end, check: check.name.clone(), message, verdict, proposal: None }
    }
}

/// Runs all checks. The role must be able to run the parts in `with`, and the parts that a running relay hosts.
///
/// The results are collected in the lists of a [`Preflight`], which has one each for PostgreSQL, NATS and webhooks.
pub fn check(config: &Config, with: Parts) -> Operation<'_, Checks> {
    Box::pin(async move {
        let duties = Box::pin(roles::Duties::of(config, with)).await;
        let mut preflight = Preflight::make(&config.relay, &SharedControlConnection::default()).await;
        if preflight.needs_upgrade() {
            // Name the separate databases too, since each needs its own command.
            if config.dispatch.names_databases {
                preflight.postgres.extend(Box::pin(dispatcher::check(config, duties.dispatch)).await);
            }
            let results = preflight.checks().map(|(end, check)| CheckResult::new(end, check)).collect();
            let summary = preflight.summary(false, |name| with.command(name));
            return Ok(OperationOutcome::of(Checks { results, summary }).shows_fault(true));
        }
        preflight.add_diagnosis(&config.relay).await;
        // The built-in NATS server of a `waljet serve` that runs elsewhere cannot be checked from here.
        let mut is_running = false;
        if config.servers.is_store_elsewhere {
            is_running = served::leader(config).await.is_ok_and(|leader| leader.is_some_and(|leader| leader.runs));
            preflight.nats = vec![Check::good("server", BUILT_IN)];
        }
        let delivers = config.deliver.is_used() || duties.deliver == Duty::Certain;
        if delivers {
            // If a server check has failed, the deliverer's checks would fail for the same reason. In that case, keep
            // only their faults about the webhook settings, which do not depend on a server.
            let has_server_fault = preflight.has_fault();
            let is_independent = |check: &Check| match &check.finding {
                Finding::Fault(fault) => !has_server_fault || fault.code == SETTINGS,
                _ => true,
            };
            preflight.deliver =
                deliverer::check(config, duties.deliver).await.into_iter().filter(is_independent).collect();
        }
        let second_slot = Box::pin(second_slot::check(&config.relay)).await;
        let lacks_slot = |check: &Check| matches!(&check.finding, Finding::Fault(fault) if fault.code == SLOT_MISSING);
        // The preflight check advises dropping inactive slots. If the configured slot is missing, or a second slot
        // publishes this outbox, an inactive slot may be the one that the user wants. So remove that advice.
        if second_slot.is_some() || preflight.postgres.iter().any(lacks_slot) {
            preflight.postgres.retain(|check| check.name != second_slot::NAME);
        }
        // These checks need the outbox table. If it is missing, the preflight checks have reported that.
        if !preflight.lacks_table() {
            preflight.postgres.extend(Box::pin(timers::check(config)).await);
            preflight.postgres.extend(waljet_relay::catch_up::check_order(&config.relay).await);
            preflight.postgres.extend(waljet_relay::catch_up::check_record(&config.relay).await);
            let is_reported = preflight.is_second_relay();
            preflight.postgres.extend(second_slot.filter(|_| !is_reported));
            preflight.postgres.extend(roles::with_access(&config.relay).await);
        }
        let source = &config.relay.source;
        // The first check is the connection check. Any further result shows that the connection works.
        if preflight.postgres.len() > 1 {
            // If the database is a copy, that explains the other faults, so it is listed first.
            let admission_check = Box::pin(admission::check(config)).await;
            preflight.postgres.splice(1..1, admission_check);
            let other_tables = Box::pin(OtherTables::find(config)).await.ok().flatten();
            preflight.postgres.extend(other_tables.map(|tables| tables.warning()));
            match risks::read(source).await {
                Ok(risks) => preflight.postgres.extend(risks.problems.into_iter().chain(risks.remarks)),
                Err(fault) => preflight.postgres.push(Check::warning("slot", fault.summary(), "repeat the command")),
            }
        }
        let is_read_only = Box::pin(roles::name_the_relays_role(&config.relay, &mut preflight.postgres)).await;
        // A read-only role cannot run the dispatcher or the deliverer either.
        preflight.deliver.retain(|_| !is_read_only);
        let dispatcher_checks =
            if is_read_only { Vec::new() } else { dispatcher::check(config, duties.dispatch).await };
        // The stream's own readers are the dispatcher and the deliverer.
        let has_readers = delivers || !dispatcher_checks.is_empty();
        preflight.postgres.extend(dispatcher_checks);
        if has_readers && !preflight.has_fault() {
            preflight.postgres.extend(dead_letters_of_readers(config).await);
        }
        preflight.postgres.extend(Box::pin(streams::of_consumers(config, duties.dispatch)).await);
        if !preflight.nats.iter().any(|check| matches!(check.finding, Finding::Fault(_))) {
            // A NATS user that may not list consumers gets neither these checks nor a warning about them.
            if let Ok(stream) = durable_consumers(config).await {
                preflight.nats.extend(durable::checks(config, &stream));
            }
            if has_readers {
                preflight.nats.extend(Box::pin(streams::of_own_readers(config, delivers)).await);
            }
            let has_fault = preflight.has_fault();
            Box::pin(publishing::add_to(&mut preflight.nats, config, has_fault)).await;
        }
        preflight.nats.extend(waljet_relay::journal::checks(&config.relay).await);
        preflight.nats.extend(Box::pin(streams::of_other_services(config, duties.dispatch)).await);
        // Some faults are typical of a copied database. Mention `waljet copy` in their hints.
        for check in preflight.postgres.iter_mut().chain(&mut preflight.deliver) {
            if let Finding::Fault(fault) = &mut check.finding {
                copy::add_to_hint(fault);
            }
        }
        warn_of_weak_logins(&mut preflight);
        let is_running = is_running || running_relay::probe(config, "/livez").await.is_ok();
        let mut results: Vec<_> = preflight.checks().map(|(end, check)| CheckResult::new(end, check)).collect();
        Box::pin(propose_columns(config, &mut results)).await;
        let summary = preflight
            .summary(is_running, |name| if name == "run" { Hint::from(StartRelay) } else { with.command(name) });
        Ok(OperationOutcome::of(Checks { results, summary }).shows_fault(preflight.has_fault()))
    })
}

/// Warns of the open dead letters of workers and webhook targets.
async fn dead_letters_of_readers(config: &Config) -> Vec<Check> {
    let problems = overview::problems(config).await.map(|found| found.report).unwrap_or_default();
    let warning = |problem: overview::Problem| {
        let what = problem.part.line(&problem.name, &problem.what, None).plain();
        Check::warning(DEAD_LETTERS, what, problem.hint.unwrap_or_default())
    };
    problems.into_iter().filter(|problem| problem.state == DEAD_LETTERS).map(warning).collect()
}

/// Warns about insecure connections. Runs last, because the connections of the other checks detect the weaknesses.
fn warn_of_weak_logins(preflight: &mut Preflight) {
    for (message, hint) in Config::ignored_protections() {
        preflight.postgres.push(Check::warning("login", message, hint));
    }
    for Weakness { end, message, hint } in Weakness::recorded() {
        let checks = if end == "nats" { &mut preflight.nats } else { &mut preflight.postgres };
        checks.push(Check::warning("encryption", message, hint));
    }
}

/// Adds a proposed configuration to the fault of each table that lacks columns. Faults and proposals are both in the
/// order of the configured tables, so they are paired by position.
async fn propose_columns(config: &Config, results: &mut [CheckResult]) {
    let lacks_columns =
        |check: &&mut CheckResult| matches!(check.verdict, CheckOutcome::Fault { code, .. } if code == COLUMN_MISSING);
    let faults: Vec<_> = results.iter_mut().filter(lacks_columns).collect();
    if faults.is_empty() {
        return;
    }
    for (fault, proposal) in faults.into_iter().zip(proposed_columns::of_unfit_tables(&config.relay).await) {
        fault.proposal = Some(proposal.section);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use waljet_fault::Fault;

    use super::*;

    #[test]
    fn json_names_result_code_and_remedy() {
        assert_eq!(
            json!(CheckResult::new("postgres", &Check::good("wal_level", "logical"))),
            json!({ "end": "postgres", "check": "wal_level", "result": "ok", "message": "logical" })
        );
        let fault = Fault::new(Code::retry("slot-active"), "slot \"w\" is in use").cause("PID 12").hint("fix it");
        assert_eq!(
            json!(CheckResult::new("postgres", &Check::fault("slot", fault))),
            json!({
                "end": "postgres", "check": "slot", "result": "fault", "message": "slot \"w\" is in use",
                "code": "slot-active", "action": "retry", "causes": ["PID 12"], "hint": "fix it",
            })
        );
    }
}
