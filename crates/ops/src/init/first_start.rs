//! The first start of `waljet serve`: clears what a reset has left, and runs the backfill that `existing_rows` has
//! decided on.
//!
//! Some rows are "unsent": those that were loaded into a recreated outbox, and those that a first start of release
//! 0.7.0 has left out. `waljet status` mentions them until the user deletes them, or publishes them with
//! `waljet init --backfill`.
//!
//! `has_own_broker` means that the stream is in the built-in NATS server of `waljet serve`.

use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, Hint, counted, hint};
use waljet_job::{Failure, Job, Reporter, Trigger};
use waljet_pipeline::Columns;
use waljet_postgres::error::CATCH_UP;
use waljet_postgres::installation::{Installation, UnsentCount};
use waljet_postgres::timers::TimerOptions;
use waljet_relay::RelayOptions;

use super::backfill::{publish_existing, warn_of_superuser};
use super::{InitRequest, StepReporter};
use crate::problem::{Condition, Problem, SystemPart};

/// Returns whether the only outbox is the table that `waljet init` and `waljet schema` create.
pub fn has_own_outbox(relay: &RelayOptions) -> bool {
    !relay.outbox.has_patterns()
        && relay
            .tables()
            .all(|(table, name)| *name == TimerOptions::default_outbox() && *table.columns == Columns::waljet())
}

/// Removes the slot and the publication left over after a database reset. Does so only with the built-in NATS server:
/// with a shared one, other services may still need the events in that slot.
pub async fn clear_after_reset(relay: &RelayOptions, reporter: &dyn Reporter) -> Result<(), Fault> {
    if !relay.has_own_broker || relay.outbox.tables.is_empty() || !has_own_outbox(relay) {
        return Ok(());
    }
    if Installation::inspect(&relay.source).await?.forget_dropped_outbox(&relay.source.publication).await? {
        let slot = &relay.source.slot;
        reporter.warn(&hint!(
            "the former table public.outbox was dropped, so slot {slot:?} is replaced; events of that table that were \
             not published yet are lost"
        ));
    }
    Ok(())
}

/// Publishes the existing rows, and creates the slot or checkpoint that continues after them.
///
/// If it is interrupted, it leaves either no checkpoint, or that of an unfinished catch-up, which the relay completes.
pub async fn begin(relay: &RelayOptions, reporter: &dyn StepReporter) -> Result<(), Failure> {
    // The shutdown signal is a dummy, because the supervisor cancels the setup by dropping this future.
    if let Err(mut failure) = publish_existing(relay, &InitRequest::default(), Trigger::new().1, reporter).await {
        // Let the supervisor retry an interrupted backfill, instead of asking the operator to repeat a command.
        for interruption in failure.faults.iter_mut().filter(|fault| fault.code == CATCH_UP) {
            interruption.action = Action::Retry;
            interruption.set_advice(None);
        }
        return Err(failure);
    }
    Ok(())
}

/// Says how many rows the first start has left out, and how to publish or delete them.
pub async fn remark(relay: &RelayOptions) -> Option<Hint> {
    match count_unsent(relay).await {
        Ok(unsent) => unsent.map(|unsent| hint!("{}; {}", unsent_rows_text(&unsent), remedies(&unsent))),
        Err(fault) => Some(hint!("the outbox may have unpublished rows: {}", fault.summary())),
    }
}

/// Reports unpublished rows as a problem for one week, because they may include events of this installation.
pub async fn problem(relay: &RelayOptions) -> Option<Problem> {
    let unsent = count_unsent(relay).await.ok()?.filter(|unsent| unsent.is_recent)?;
    Some(
        Problem::new(SystemPart::Outbox, "", Condition::Attention, "unsent rows", unsent_rows_text(&unsent))
            .hint(remedies(&unsent)),
    )
}

async fn count_unsent(relay: &RelayOptions) -> Result<Option<UnsentCount>, Fault> {
    Box::pin(async { Installation::inspect(&relay.source).await?.count_unsent_rows().await }).await
}

fn unsent_rows_text(unsent: &UnsentCount) -> Hint {
    hint!("{} of public.outbox from before this installation will not be published", counted(unsent.rows, "row"))
}

fn remedies(UnsentCount { delete, .. }: &UnsentCount) -> Hint {
    hint!(
        "if their events have had their effect, delete them: {delete} if they have had no effect anywhere yet, publish \
         them: {}",
        command("init --backfill")
    )
}

/// Publishes the rows that the first start left out, by inserting them again so that the relay sees them as new rows.
/// Returns `false` if an ordinary [`backfill`](super::backfill()) is needed instead.
pub fn publish_unsent<'a>(relay: &'a RelayOptions, reporter: &'a dyn Reporter) -> Job<'a, bool> {
    Box::pin(async move {
        // `init` reports an unreachable database later, together with all other faults.
        let Ok(installation) = Installation::inspect(&relay.source).await else { return Ok(false) };
        let Some(unsent) = installation.unsent_rows().await? else { return Ok(false) };
        if unsent.condition.is_some() {
            warn_of_superuser(relay, reporter).await?;
        }
        let rows = installation.insert_again(&unsent).await?;
        let is_done = (rows > 0 || unsent.is_built_in) && installation.has_checkpoint().await?;
        if is_done {
            reporter.remark(&format!("{} from before this installation will now be published", counted(rows, "row")));
        }
        Ok(is_done)
    })
}
