//! Admission check: decides whether a process may use a database, or whether that database may be a copy of another.
//!
//! A copy, such as a restored dump, contains the timers and webhook targets of the original database. A process that
//! mistook the copy for its own database would fire those timers, and send webhooks to real customers.
//!
//! Processes run the check at startup: `database_status` classifies the database, and `refusal` turns an unusable
//! status into an error. An installation is one deployment of waljet, with its tables in schema `waljet`.

mod database_status;

use waljet_config::Config;
use waljet_fault::hint::command;
use waljet_fault::{Action, Check, Fault, Hint, Remedy, hint};
use waljet_job::{Reporter, halt};
use waljet_pipeline::diagnosis::other_cluster;
use waljet_postgres::error::PRIVILEGE;
use waljet_postgres::installation::Installation;

use self::database_status::AdmissionFacts;
pub use self::database_status::{Applicant, DatabaseStatus};
use crate::consumers::database_name;
use crate::error::{DATABASE_IN_USE, MAY_BE_COPY, OTHER_INSTALLATION};
use crate::servers::{Choice, OtherSlots, UnnamedSlot, follow_slot};

/// Returns the status of the configured database, or fails if `applicant` must not use it.
///
/// # Errors
///
/// The [`refusal`], or any fault of the connection.
pub async fn admit(config: &Config, applicant: Applicant) -> Result<DatabaseStatus, Fault> {
    let installation = Installation::inspect(&config.relay.source).await?;
    if applicant == Applicant::Serve {
        warn_of_other_slots(&installation, config).await;
    }
    admit_to_installation(&installation, config, applicant).await
}

/// Like [`admit`], for a dispatcher or a deliverer. These would not notice by themselves that the checkpoint of the
/// configured slot is from another cluster.
///
/// # Errors
///
/// As for [`admit`].
pub async fn admit_reader(config: &Config) -> Result<DatabaseStatus, Fault> {
    let installation = Installation::inspect(&config.relay.source).await?;
    let status = admit_to_installation(&installation, config, Applicant::Other).await?;
    let foreign = installation.foreign_checkpoints().await?;
    foreign.first().map_or(Ok(status), |checkpoint| Err(restored_dump(config, &checkpoint.slot)))
}

/// Admits the relay of `waljet run`, and records the admission in the database, so that the relay needs no confirmation
/// after a failover. If no slot is configured, the relay may adopt the slot of an earlier run.
///
/// The relay reports a checkpoint of its own from another cluster as a gap. But a dispatcher or deliverer beside it
/// starts earlier, and a flag for gaps would pass it without saying that the database is the original. So
/// `stops_in_dump` reports that gap here.
///
/// # Errors
///
/// As for [`admit`].
pub async fn admit_run(
    choice: &mut Choice,
    stops_in_dump: bool,
    reporter: &dyn Reporter,
) -> Result<DatabaseStatus, Fault> {
    let mut installation = Installation::inspect(&choice.config.relay.source).await?;
    // `true`: the configuration now names another slot, so the installation is inspected again.
    match Box::pin(follow_slot(choice, &installation, UnnamedSlot::OfOnlyRun, reporter)).await {
        Ok(true) => installation = Installation::inspect(&choice.config.relay.source).await?,
        Ok(false) => {}
        Err(fault) if fault.action == Action::Retry => return Err(fault),
        Err(fault) => tracing::warn!(code = %fault.code, error = fault.summary(), "could not check for other slots"),
    }
    let database_status = admit_to_installation(&installation, &choice.config, Applicant::Other).await?;
    if stops_in_dump && let Some(own) = installation.foreign_checkpoints().await?.first() {
        return Err(other_cluster(own.system_id, own.present_id));
    }
    // Once the admission is recorded, it survives a crash, so `OwnForNow` becomes `Own`. If it cannot be recorded, the
    // relay still runs, and the unchanged status lets the caller warn about that.
    Ok(match (installation.note_run().await, database_status) {
        (Ok(()), DatabaseStatus::OwnForNow(_)) => DatabaseStatus::Own,
        (_, database_status) => database_status,
    })
}

/// Returns the [`refusal`] for [`Applicant::Other`], if there is one. Also returns `None` if the database cannot be
/// read: the caller's next step then reports that, together with other errors.
pub async fn objection(config: &Config) -> Option<Fault> {
    refusal(&read_status(config, Applicant::Other).await.ok()?, config)
}

/// Like [`objection`], for `waljet init`, which also leaves a dump with the configured slot's checkpoint unchanged.
pub async fn objection_to_init(config: &Config) -> Option<Fault> {
    if let Some(refusal) = Box::pin(objection(config)).await {
        return Some(refusal);
    }
    let installation = Installation::inspect(&config.relay.source).await.ok()?;
    // The record of `waljet serve` has passed its own check for a dump, and its next start replaces the checkpoint.
    if installation.location().await.is_ok_and(|record| record.is_some_and(|record| !record.is_used_by_run)) {
        return None;
    }
    installation.foreign_checkpoints().await.ok()?.first().map(|own| restored_dump(config, &own.slot))
}

/// Returns whether the database has an older schema, and a checkpoint from another cluster that nobody has confirmed.
pub async fn is_outdated_dump(config: &Config) -> bool {
    let Ok(installation) = Installation::inspect(&config.relay.source).await else { return false };
    installation.require_schema().is_err()
        && installation.foreign_checkpoints().await.is_ok_and(|foreign| !foreign.is_empty())
}

/// Reads the facts that matter for `applicant`, and derives the status of the database from them.
pub async fn database_status(
    installation: &Installation,
    config: &Config,
    applicant: Applicant,
) -> Result<DatabaseStatus, Fault> {
    let mut facts = AdmissionFacts {
        address: database_name(&config.relay.source.connect),
        name: config.serve_name.clone(),
        is_set_up: installation.has("checkpoint"),
        is_declared_copy: installation.is_copy,
        is_being_restored: installation.is_being_restored,
        ..AdmissionFacts::default()
    };
    let read_facts = async {
        if applicant == Applicant::Dev {
            facts.foreign_use = installation.trace_of_another().await?;
            facts.is_set_up = installation.has_checkpoint().await?;
        } else {
            facts.foreign_checkpoint = installation.foreign_checkpoints().await?.into_iter().next();
            facts.serve_record = installation.location().await?;
            if applicant == Applicant::Other && facts.name.is_some() && facts.doubt().is_some() {
                facts.is_unused_since_start = installation.is_unused_since_start().await?;
            }
        }
        Ok::<_, Fault>(())
    };
    match Box::pin(read_facts).await {
        // The role of a dispatcher or deliverer can read only its own tables, and a restore applies the grants last.
        // In both cases, a missing privilege is expected, so decide with the facts that were read so far.
        Err(fault) if fault.code == PRIVILEGE && (applicant != Applicant::Serve || facts.is_being_restored) => {
            facts.foreign_use = Some("this role may not read the tables of schema waljet".to_owned());
        }
        result => result?,
    }
    Ok(DatabaseStatus::of(&facts, applicant))
}

/// Returns the error for a database that must not be used. All but an unfinished restore need an operator's decision.
pub fn refusal(database_status: &DatabaseStatus, config: &Config) -> Option<Fault> {
    let name = database_name(&config.relay.source.connect);
    Some(match database_status {
        DatabaseStatus::New
        | DatabaseStatus::Own
        | DatabaseStatus::OwnForNow(_)
        | DatabaseStatus::DeclaredCopy { .. } => return None,
        DatabaseStatus::BeingRestored => unfinished_restore(&name),
        DatabaseStatus::MayBeCopy(why) => {
            let [copy, original] = ["copy --yes", "serve --is-original"].map(command);
            halt(MAY_BE_COPY, format!("{name} may be a copy: {why}"))
                .hint(hint!(
                    "if it is a copy, such as for staging, run {}; if it is the original, and no other database \
                     has taken over from it, run {}",
                    copy,
                    original
                ))
                .asking_for(Remedy::ConfirmOriginal)
        }
        DatabaseStatus::OfOtherCluster(slot) => restored_dump(config, slot),
        DatabaseStatus::OfAnother(foreign_use) => {
            halt(OTHER_INSTALLATION, format!("another installation has used {name}: {foreign_use}"))
                .hint(hint_for_dev())
        }
    })
}

/// Returns the warning and hint for a process that is admitted now, but may be rejected after a database crash.
pub fn warning(database_status: &DatabaseStatus) -> Option<(String, &'static str)> {
    let DatabaseStatus::OwnForNow(why) = database_status else { return None };
    Some((
        format!("after a PostgreSQL crash or failover, waljet would treat this database as a copy at startup: {why}"),
        "use the same serve.name or database address as waljet serve; starting waljet run once also clears \
         this warning",
    ))
}

/// Returns the result of `waljet check` about the status of the database, if there is a problem.
pub(crate) async fn check(config: &Config) -> Option<Check> {
    const NAME: &str = "installation";
    let database_status = read_status(config, Applicant::Other).await.ok()?;
    let refused = refusal(&database_status, config).map(|fault| Check::fault(NAME, fault));
    refused.or_else(|| warning(&database_status).map(|(what, hint)| Check::warning(NAME, what, hint)))
}

/// Returns the hint for a developer whose database belongs to another installation.
pub fn hint_for_dev() -> Hint {
    hint!("use a database of your own; for a copy, such as a restored dump: {}", command("copy --dev --yes"))
}

/// Returns the error for a database in which the checkpoint of `slot` is from another cluster.
pub(crate) fn restored_dump(config: &Config, slot: &str) -> Fault {
    let name = database_name(&config.relay.source.connect);
    let what =
        format!("{name} may be a copy: the checkpoint of slot {slot:?} was written in another PostgreSQL cluster");
    let [copy, original] = ["copy --yes", "repair --yes --is-original"].map(command);
    halt(MAY_BE_COPY, what)
        .hint(hint!(
            "if it is a copy, such as for staging, run {}; if it has replaced the original, run {}",
            copy,
            original
        ))
        .asking_for(Remedy::ConfirmOriginal)
}

pub(crate) fn unfinished_restore(database: &str) -> Fault {
    let what = format!("the restore of {database} is not finished: primary keys are missing in schema waljet");
    Fault::acting(DATABASE_IN_USE, Action::Retry, what).hint("let the restore finish, or repeat it if it has failed")
}

/// Warns a relay that may be about to create a second slot.
async fn warn_of_other_slots(installation: &Installation, config: &Config) {
    match Box::pin(OtherSlots::find(installation, config)).await {
        Ok(others) => others.iter().for_each(|others| tracing::warn!("{}", others.warning().plain())),
        Err(fault) => tracing::warn!(code = %fault.code, error = fault.summary(), "could not check for other slots"),
    }
}

async fn admit_to_installation(
    installation: &Installation,
    config: &Config,
    applicant: Applicant,
) -> Result<DatabaseStatus, Fault> {
    let database_status = database_status(installation, config, applicant).await;
    if let Some(refusal) = database_status.as_ref().ok().and_then(|status| refusal(status, config)) {
        return Err(refusal);
    }
    // `waljet serve` and `waljet dev` upgrade the schema themselves. Other processes wait for `waljet init`.
    if applicant == Applicant::Other {
        installation.require_schema().map_err(|fault| Fault { action: Action::Retry, ..fault })?;
    }
    database_status
}

async fn read_status(config: &Config, applicant: Applicant) -> Result<DatabaseStatus, Fault> {
    database_status(&Installation::inspect(&config.relay.source).await?, config, applicant).await
}
