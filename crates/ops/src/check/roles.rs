//! The role checks of `waljet check`: which part (relay, dispatcher or webhook deliverer) a PostgreSQL role runs.
//!
//! The parts may share a role, or have one each. A missing privilege is a fault only for a role that needs it.

use waljet_config::Config;
use waljet_fault::{Check, Code, Fault, Finding, Remedy};
use waljet_pipeline::error::{CHECKPOINT_MISSING, DEAD_LETTERS_UNAVAILABLE};
use waljet_postgres::error::PRIVILEGE;
use waljet_postgres::{Duty, Holders, SqlSession, check_access, deliverer_grants, dispatcher_grants};
use waljet_relay::RelayOptions;

use crate::init::{Parts, grants_of_relay};
use crate::running_relay;

/// The codes with which the checks of a relay report that its role lacks a privilege.
const NOT_GRANTED: [Code; 3] = [PRIVILEGE, CHECKPOINT_MISSING, DEAD_LETTERS_UNAVAILABLE];

/// The checks whose hints only make sense for the relay's role: to grant the privileges for timers, or to poll.
const ADVICE_FOR_A_RELAY: [&str; 2] = ["timers", "source"];

/// An SQL condition: the role can read the relay's checkpoint, but has none of the other privileges of a relay.
const ONLY_READS: &str = "has_table_privilege('waljet.checkpoint', 'SELECT') \
    AND NOT has_table_privilege('waljet.checkpoint', 'INSERT, UPDATE') \
    AND NOT (SELECT rolreplication FROM pg_roles WHERE rolname = current_user)";

/// Whether the role of `postgres.url` runs the other parts.
pub(super) struct Duties {
    pub(super) dispatch: Duty,
    pub(super) deliver: Duty,
}

impl Duties {
    /// Determines which parts the role runs: those in `with`, and those that a running relay hosts in its process.
    pub(super) async fn of(config: &Config, with: Parts) -> Self {
        // The relay on this machine may belong to another service.
        let running = running_relay::status(config).await.ok().map(|(relay, _)| relay.details);
        let parts = running.filter(|relay| relay.nats.stream == config.relay.stream.stream).unwrap_or_default().parts;
        let duty = |is_named: bool, name: &str| {
            if is_named || parts.iter().any(|part| part.name == name) { Duty::Certain } else { Duty::Unknown }
        };
        Self { dispatch: duty(with.dispatch, "dispatch"), deliver: duty(with.deliver, "deliver") }
    }
}

/// Rewrites `checks` if the connected role is not meant to run the relay: it is read-only, or belongs to a separate
/// dispatcher or deliverer. Hints to grant it the relay's privileges would be wrong, so they are replaced with one
/// fault that asks for the relay's role. Returns whether the role is read-only.
pub(super) async fn name_the_relays_role(relay: &RelayOptions, checks: &mut Vec<Check>) -> bool {
    let is_refusal =
        |check: &Check| matches!(&check.finding, Finding::Fault(fault) if NOT_GRANTED.contains(&fault.code));
    let Some(first_refusal) = checks.iter().position(is_refusal) else { return false };
    let connect = &relay.source.connect;
    let relay_role = other_role_of_relay(relay).await;
    let only_reads = async { SqlSession::connect(connect).await?.holds("read the privileges", ONLY_READS).await };
    let (purpose, name) = match &relay_role {
        Some(name) => ("belongs to a dispatcher or a deliverer", format!(" {name:?}")),
        None if only_reads.await.unwrap_or(false) => ("may only read", String::new()),
        None => return false,
    };
    // Put the new fault where the first refusal was, and drop the later checks that only apply to a relay's role.
    let remaining_checks = checks.split_off(first_refusal);
    let what = format!("role {:?} {purpose}, so the relay cannot be checked with it", connect.user());
    let hint = format!("to check the relay, connect with its role{name}");
    checks.push(Check::fault("role", Fault::new(PRIVILEGE, what).hint(hint)));
    let is_for_a_relay = |check: &Check| {
        is_refusal(check) || check.remedy == Remedy::Grant || ADVICE_FOR_A_RELAY.contains(&&*check.name)
    };
    checks.extend(remaining_checks.into_iter().filter(|check| !is_for_a_relay(check)));
    relay_role.is_none()
}

/// Returns the role that can run the relay, if the connected role cannot and is set up for another part.
async fn other_role_of_relay(relay: &RelayOptions) -> Option<String> {
    let connect = &relay.source.connect;
    let Holders { lacking, others, .. } = Holders::of(connect, &grants_of_relay(relay).ok()?).await.ok()?;
    // `lacking` is a relay privilege that the connected role lacks, and `others` are the roles that have them all.
    let relay_role = lacking.and(others.into_iter().next())?;
    for grants in [dispatcher_grants(), deliverer_grants()] {
        let holders = Holders::of(connect, &grants).await.ok()?;
        if holders.is_installed && holders.lacking.is_none() {
            return Some(relay_role);
        }
    }
    None
}

/// Lists the roles that can read or write events. An unreachable database is reported by the other checks.
pub(super) async fn with_access(relay: &RelayOptions) -> Vec<Check> {
    let outboxes: Vec<_> = relay.tables().map(|(table, name)| (name.clone(), table.columns.payload.clone())).collect();
    check_access(&relay.source, &outboxes).await.unwrap_or_default()
}
