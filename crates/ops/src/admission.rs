//! The one check of whether a process may use a database.
//!
//! A copy has the timers and the targets of its original. A process that took it for its own would fire those timers,
//! and send webhooks to real customers.

mod standing;

use waljet_config::Config;
use waljet_fault::hint::command;
use waljet_fault::{Action, Check, Fault, Hint, Remedy, hint};
use waljet_job::{Reporter, halt};
use waljet_postgres::error::PRIVILEGE;
use waljet_postgres::installation::Installation;

use self::standing::Facts;
pub use self::standing::{Applicant, Standing};
use crate::consumers::database_name;
use crate::error::{DATABASE_IN_USE, MAY_BE_COPY, OTHER_INSTALLATION};
use crate::servers::{Choice, OtherSlots, UnnamedSlot, follow_slot};

/// Returns what the configured database is to an applicant who may use it.
///
/// # Errors
///
/// The [`refusal`], or any fault of the connection.
pub async fn admit(config: &Config, applicant: Applicant) -> Result<Standing, Fault> {
    let installation = Installation::inspect(&config.relay.source).await?;
    if applicant == Applicant::Serve {
        name_other_slots(&installation, config).await;
    }
    admit_to(&installation, config, applicant).await
}

/// Admits the relay of `waljet run`, and notes that in the database, so that a failover cannot make it ask. If no
/// slot is named, the relay may get that of an earlier run.
///
/// # Errors
///
/// As for [`admit`].
pub async fn admit_run(choice: &mut Choice, reporter: &dyn Reporter) -> Result<Standing, Fault> {
    let mut installation = Installation::inspect(&choice.config.relay.source).await?;
    match Box::pin(follow_slot(choice, &installation, UnnamedSlot::OfOnlyRun, reporter)).await {
        Ok(true) => installation = Installation::inspect(&choice.config.relay.source).await?,
        Ok(false) => {}
        Err(fault) if fault.action == Action::Retry => return Err(fault),
        Err(fault) => tracing::warn!(code = %fault.code, error = fault.summary(), "could not look for other slots"),
    }
    let standing = admit_to(&installation, &choice.config, Applicant::Other).await?;
    // A relay that cannot write the note works nevertheless, and gets the warning.
    Ok(match (installation.note_run().await, standing) {
        (Ok(()), Standing::OwnForNow(_)) => Standing::Own,
        (_, standing) => standing,
    })
}

/// Returns the [`refusal`] for [`Applicant::Other`]. A fault of the connection is left to the caller's next step, which
/// reports it together with others.
pub async fn objection(config: &Config) -> Option<Fault> {
    refusal(&read(config, Applicant::Other).await.ok()?, config)
}

/// Reads the facts that matter for an applicant, and judges them.
pub async fn standing(installation: &Installation, config: &Config, applicant: Applicant) -> Result<Standing, Fault> {
    let mut facts = Facts {
        address: database_name(&config.relay.source.connect),
        name: config.serve_name.clone(),
        is_set_up: installation.has("checkpoint"),
        is_declared_copy: installation.is_copy,
        is_being_restored: installation.is_being_restored,
        ..Facts::default()
    };
    let read = async {
        if applicant == Applicant::Dev {
            facts.trace = installation.trace_of_another().await?;
            facts.is_set_up = installation.has_checkpoint().await?;
        } else {
            facts.place = installation.place().await?;
            if applicant == Applicant::Other && facts.name.is_some() && facts.doubt().is_some() {
                facts.is_unused_since_start = installation.is_unused_since_start().await?;
            }
        }
        Ok::<_, Fault>(())
    };
    match Box::pin(read).await {
        // The role of a dispatcher or a deliverer needs no more than its own tables, and a restore grants last.
        Err(fault) if fault.code == PRIVILEGE && (applicant != Applicant::Serve || facts.is_being_restored) => {
            facts.trace = Some("this role may not read the tables of schema waljet".to_owned());
        }
        read => read?,
    }
    Ok(Standing::of(&facts, applicant))
}

/// Returns why a database of this standing must not be used. Only the end of a restore comes without a person.
pub fn refusal(standing: &Standing, config: &Config) -> Option<Fault> {
    let name = database_name(&config.relay.source.connect);
    Some(match standing {
        Standing::New | Standing::Own | Standing::OwnForNow(_) | Standing::DeclaredCopy { .. } => return None,
        Standing::BeingRestored => unfinished_restore(&name),
        Standing::MayBeCopy(why) => {
            let [copy, original] = ["copy --yes", "serve --is-original"].map(command);
            halt(MAY_BE_COPY, format!("{name} may be a copy: {why}"))
                .hint(hint!(
                    "if it is a copy, such as for staging: {}; if it is the original, and no other database \
                     continues it: {}",
                    copy,
                    original
                ))
                .asking_for(Remedy::ConfirmOriginal)
        }
        Standing::OfAnother(trace) => {
            halt(OTHER_INSTALLATION, format!("another installation has used {name}: {trace}")).hint(hint_for_dev())
        }
    })
}

/// Returns the message and the hint for a process that is admitted now, but may be refused in an outage.
pub fn warning(standing: &Standing) -> Option<(String, &'static str)> {
    let Standing::OwnForNow(why) = standing else { return None };
    Some((
        format!("after a crash or a failover of PostgreSQL, a start would take this database for a copy: {why}"),
        "use the serve.name or the address that waljet serve has; a start of waljet run also ends this",
    ))
}

/// Returns what `waljet check` says about the standing, if anything.
pub(crate) async fn check(config: &Config) -> Option<Check> {
    const NAME: &str = "installation";
    let standing = read(config, Applicant::Other).await.ok()?;
    let refused = refusal(&standing, config).map(|fault| Check::fault(NAME, fault));
    refused.or_else(|| warning(&standing).map(|(what, hint)| Check::warning(NAME, what, hint)))
}

/// Says what a developer can do whose database is that of another installation.
pub fn hint_for_dev() -> Hint {
    hint!("use a database of your own; for a copy, such as a restored dump: {}", command("copy --dev --yes"))
}

pub(crate) fn unfinished_restore(database: &str) -> Fault {
    let what = format!("the restore of {database} is not finished: primary keys are missing in schema waljet");
    Fault::acting(DATABASE_IN_USE, Action::Retry, what).hint("let the restore finish, or repeat it if it has failed")
}

/// Warns a relay that may be about to create a second slot.
async fn name_other_slots(installation: &Installation, config: &Config) {
    match Box::pin(OtherSlots::find(installation, config)).await {
        Ok(others) => others.iter().for_each(|others| tracing::warn!("{}", others.warning().plain())),
        Err(fault) => tracing::warn!(code = %fault.code, error = fault.summary(), "could not look for other slots"),
    }
}

async fn admit_to(installation: &Installation, config: &Config, applicant: Applicant) -> Result<Standing, Fault> {
    let standing = standing(installation, config, applicant).await?;
    refusal(&standing, config).map_or(Ok(standing), Err)
}

async fn read(config: &Config, applicant: Applicant) -> Result<Standing, Fault> {
    standing(&Installation::inspect(&config.relay.source).await?, config, applicant).await
}
