//! `waljet consumers rename`: gives a consumer another name. The old one stays as an alias, so running workers go on.

use serde::Serialize;
use waljet_dispatch::store::ConsumerTables;
use waljet_event::is_space;
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint, shell_operand};
use waljet_job::halt;

use super::Consumers;
use super::location::{Location, locate_unless, succeed_unchanged};
use crate::error::CONSUMER;
use crate::{Effect, Operation, OperationOutcome};

/// The maximum length of a name, as enforced by `waljet.add_consumer`.
const MAX_NAME_BYTES: usize = 200;

/// The result of a rename.
#[derive(Debug, Serialize)]
pub struct Rename {
    /// The old name, which remains as an alias.
    pub from: String,
    /// The new name.
    pub to: String,
    /// `false` in a dry run (unless the consumer is already renamed), and if no consumer ever had the old name.
    pub renamed: bool,
}

impl Consumers {
    /// Renames a consumer. Its workers can keep running.
    pub fn rename<'a>(&'a self, old: &'a str, new: &'a str, effect: Effect) -> Operation<'a, Rename> {
        Box::pin(async move {
            validate_new_name(old, new)?;
            let report = |renamed| Rename { from: old.to_owned(), to: new.to_owned(), renamed };
            // The old name may be missing in a new environment, which has no consumers yet or uses the new name.
            let Location { name, tables, .. } =
                match locate_unless(&self.databases, old, |all| all.is_empty() || all.contains(new)).await? {
                    Ok(location) => location,
                    Err(why) => return succeed_unchanged(why, effect, report(false)),
                };
            // A deployment script may run more than once.
            if name == new {
                return Ok(
                    OperationOutcome::of(report(true)).remark("it has this name already, so nothing was changed")
                );
            }
            tables.check_inbox_version().await?;
            ensure_name_is_free(&tables, &name, new).await?;
            if effect.is_confirmed() {
                tables.rename(&name, new).await?;
            }
            let what = format!("consumer {name:?} would be renamed to {new:?}");
            Ok(OperationOutcome::of(report(effect.is_confirmed())).and(effect.confirm(&what)))
        })
    }
}

/// Rejects the removal of a former name. The operator wants to tidy up, not to remove the renamed consumer.
pub(super) fn refuse_removal_of_alias(given: &str, present: &str) -> Result<(), Fault> {
    if given == present {
        return Ok(());
    }
    let what = format!("{given:?} is a former name of consumer {present:?}, expected its current name");
    let remove = command(format!("consumers remove {}", shell_operand(present)));
    Err(halt(CONSUMER, what).hint(hint!("an alias needs no removal; to remove the consumer itself: {}", remove)))
}

/// Fails if the new name is the old one, is empty or too long, or has control characters or outer white space.
fn validate_new_name(old: &str, new: &str) -> Result<(), Fault> {
    let expected = if new == old {
        "a name that differs from the old one".to_owned()
    } else if !(1..=MAX_NAME_BYTES).contains(&new.len()) {
        format!("1 to {MAX_NAME_BYTES} bytes")
    } else if new.contains(char::is_control) || new.trim_matches(is_space) != new {
        "a name without control characters, and without leading or trailing white space".to_owned()
    } else {
        return Ok(());
    };
    let what = format!("the new name is {new:?}, expected {expected}");
    Err(halt(CONSUMER, what).hint("write the name exactly as the new workers specify it"))
}

/// Fails if the new name is in use. A consumer may reuse one of its own former names.
async fn ensure_name_is_free(tables: &ConsumerTables, name: &str, new: &str) -> Result<(), Fault> {
    let holder = tables.present_name(new).await?;
    if holder != new && holder != name {
        let what = format!("{new:?} is a former name of consumer {holder:?}, expected a free name");
        return Err(halt(CONSUMER, what).hint("choose another name"));
    }
    let has_position = tables.consumers().await?.iter().any(|row| row.name == new);
    if has_position || tables.declarations().await?.iter().any(|row| row.name == new) {
        let remove = command(format!("consumers remove --yes {}", shell_operand(new)));
        let hint = hint!(
            "choose another name. If its workers have already taken over from {name:?}, keep it: a rename would repeat \
             their effects. If they have processed nothing, stop them, and run: {}",
            remove
        );
        return Err(halt(
            CONSUMER,
            format!("cannot rename the consumer: consumer {new:?} exists, expected a free name"),
        )
        .hint(hint));
    }
    Ok(())
}
