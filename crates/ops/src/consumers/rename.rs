//! Gives a consumer another name, and keeps the old one as an alias.

use serde::Serialize;
use waljet_dispatch::store::ConsumerTables;
use waljet_event::is_space;
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint, shell_operand};
use waljet_job::halt;

use super::Consumers;
use super::location::{Location, locate_unless, nothing_to_do};
use crate::error::CONSUMER;
use crate::{Effect, Operation, Outcome};

/// The limit of `waljet.add_consumer`, in bytes.
const LONGEST_NAME: usize = 200;

/// How the name of a consumer changes.
#[derive(Debug, Serialize)]
pub struct Rename {
    /// The name that remains an alias.
    pub from: String,
    /// The new name.
    pub to: String,
    /// `false` in a dry run, unless it is renamed already, and if no consumer has had the old name.
    pub renamed: bool,
}

impl Consumers {
    /// Renames a consumer. Its workers can keep running.
    pub fn rename<'a>(&'a self, old: &'a str, new: &'a str, effect: Effect) -> Operation<'a, Rename> {
        Box::pin(async move {
            check_form(old, new)?;
            let report = |renamed| Rename { from: old.to_owned(), to: new.to_owned(), renamed };
            // A new environment has never had the old name.
            let Location { name, tables, .. } =
                match locate_unless(&self.databases, old, |all| all.is_empty() || all.contains(new)).await? {
                    Ok(location) => location,
                    Err(why) => return nothing_to_do(why, effect, report(false)),
                };
            // The script of a release may run again.
            if name == new {
                return Ok(Outcome::of(report(true)).remark("it has this name already, so nothing was changed"));
            }
            if !tables.knows_aliases().await? {
                let what = format!("the tables of consumer {name:?} are too old for a rename");
                let init = command("init --consumer");
                let hint = hint!("as the owner of schema waljet: {}, with --database URL if you name it here", init);
                return Err(halt(CONSUMER, what).hint(hint).into());
            }
            check_free(&tables, &name, new).await?;
            if effect.is_confirmed() {
                tables.rename(&name, new).await?;
            }
            let what = format!("consumer {name:?} would be renamed to {new:?}");
            Ok(Outcome::of(report(effect.is_confirmed())).and(effect.confirm(&what)))
        })
    }
}

/// Whoever removes a former name wants to tidy up, and does not mean the consumer that works under the new one.
pub(super) fn refuse_removal_of_alias(given: &str, present: &str) -> Result<(), Fault> {
    if given == present {
        return Ok(());
    }
    let what = format!("{given:?} is a former name of consumer {present:?}, expected its present name");
    let remove = command(format!("consumers remove {}", shell_operand(present)));
    Err(halt(CONSUMER, what).hint(hint!("an alias needs no removal; to remove the consumer itself: {}", remove)))
}

fn check_form(old: &str, new: &str) -> Result<(), Fault> {
    let expected = if new == old {
        "another one than the old name".to_owned()
    } else if !(1..=LONGEST_NAME).contains(&new.len()) {
        format!("1 to {LONGEST_NAME} bytes")
    } else if new.contains(char::is_control) || new.trim_matches(is_space) != new {
        "one without control characters, and without white space at its ends".to_owned()
    } else {
        return Ok(());
    };
    let what = format!("the new name is {new:?}, expected {expected}");
    Err(halt(CONSUMER, what).hint("write it exactly as the new workers have it"))
}

/// A consumer may take one of its own former names back.
async fn check_free(tables: &ConsumerTables, name: &str, new: &str) -> Result<(), Fault> {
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
        return Err(halt(CONSUMER, format!("consumer {new:?} exists, expected a free name")).hint(hint));
    }
    Ok(())
}
