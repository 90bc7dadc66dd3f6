//! Reports the webhook targets that the rules for event types and tenants hold back, and those that are exempt.

use waljet_deliver::error::PUBLIC_TYPES_HINT;
use waljet_deliver::{ExemptTarget, TargetStore};
use waljet_fault::{Hint, counted, plain_text};
use waljet_postgres::ConnectOptions;

use crate::problem::{Condition, Problem, SystemPart};

/// The state of the problem that [`of_empty_list`] returns.
pub(crate) const NO_PUBLIC_TYPES: &str = "no public types";

/// How many exempt targets are named.
const NAMED: usize = 100;

/// Returns the problem of this many targets that wait for a public type, if there are any.
pub(crate) fn of_empty_list(targets: u64) -> Option<Problem> {
    let what = format!("the events of {} wait, because waljet.public_event_type is empty", counted(targets, "target"));
    let problem = Problem::new(SystemPart::Webhooks, "", Condition::Stuck, NO_PUBLIC_TYPES, what);
    (targets > 0).then(|| problem.hint(PUBLIC_TYPES_HINT))
}

/// Returns the problem of a target that has missed tenants' events.
pub(crate) fn of_missing_tenant(id: i64, name: &str) -> Problem {
    let what = "it has no tenant_id, so it has not got events of its types that have a tenant";
    // Select the row by id, because the name would need SQL quoting.
    let hint = format!(
        "set all_tenants if it may see the events of every tenant, or else its tenant, and then resend its events: \
         UPDATE waljet.target SET tenant_id = 'TENANT' WHERE id = {id}"
    );
    Problem::new(SystemPart::Target, name, Condition::Attention, "no tenant", what).hint(hint)
}

/// Names the targets that get private types or the events of all tenants, as the upgrade leaves those of release 0.7.0.
/// Returns `None` if there are none, or if they cannot be read.
pub async fn exempt_targets(database: &ConnectOptions) -> Option<Hint> {
    let targets = TargetStore::new(database).exempt().await.ok().filter(|targets| !targets.is_empty())?;
    let describe = |ExemptTarget { name, private_types, all_tenants }: &ExemptTarget| {
        let set = [private_types.then_some("private_types"), all_tenants.then_some("all_tenants")];
        format!("{} ({})", plain_text(name), set.into_iter().flatten().collect::<Vec<_>>().join(", "))
    };
    let more = (targets.len() > NAMED).then(|| format!("{} more", targets.len() - NAMED));
    let list: Vec<_> = targets.iter().take(NAMED).map(describe).chain(more).collect();
    Some(Hint::from(format!(
        "these webhook targets also get event types that are not public, or the events of all tenants: {}; if one \
         belongs to a customer, list the customers' types in waljet.public_event_type, give it a tenant_id, and set \
         these columns of waljet.target to false",
        list.join(", ")
    )))
}
