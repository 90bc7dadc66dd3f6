//! `waljet init --backfill`: publishes the rows that a table contained before its slot was created.
//!
//! A backfill is a catch-up: a short-lived relay reads the outbox table, and publishes the events that the stream
//! lacks. It also creates the slot that continues from there. With `--where`, the rows that the condition excludes are
//! recorded first, so that no later repair publishes them.

use std::sync::Arc;
use std::time::Duration;

use waljet_fault::Remedy::StartRelay;
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, counted, hint};
use waljet_job::{Exit, Failure, Job, Reporter, Shutdown, halt};
use waljet_pipeline::Checkpoint;
use waljet_pipeline::diagnosis::Cause;
use waljet_pipeline::error::{CHECKPOINT_MISSING, DROP_SLOT_WARNING, ROWS_IN_DOUBT};
use waljet_pipeline::restore::catch_up::{Compare, RecoveryOptions};
use waljet_postgres::error::{CATCH_UP, SLOT_ACTIVE};
use waljet_postgres::installation::backfill::{backfill_command, unmark};
use waljet_postgres::installation::earlier_rows::EarlierRows;
use waljet_postgres::installation::remove_mark;
use waljet_postgres::owner_below_superuser;
use waljet_relay::catch_up::{self, NewSlot, Policy};
use waljet_relay::drive::RunOutcome;
use waljet_relay::process_state::ProcessState;
use waljet_relay::takeover::Unsent;
use waljet_relay::{RelayOptions, checkpoint, takeover};

use super::excluded_rows::warn_of_unsent;
use super::warnings::warn_of_unread_slot;
use super::{InitRequest, InitStep, StepReporter};
use crate::problem::dead_letters;
use crate::slot;

/// How often a command looks whether another one has finished the backfill.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Publishes what is in the table, and creates the slot that continues from there.
pub fn backfill<'a>(
    relay: &'a RelayOptions,
    request: &'a InitRequest,
    shutdown: Shutdown,
    reporter: &'a dyn StepReporter,
) -> Job<'a, Exit> {
    Box::pin(async move {
        warn_of_superuser(relay, reporter).await?;
        let unsent = Unsent::Matching(request.condition.as_deref().unwrap_or("true"));
        if let Some(warning) = takeover::warn_of_unread_history(relay, unsent).await {
            reporter.warn(&warning);
        }
        let Some(condition) = request.condition.as_deref() else {
            ensure_no_slot(relay).await?;
            return Box::pin(publish(relay, request, Compare::All, shutdown, reporter)).await;
        };
        let compare = exclude_unmatched_rows(relay, condition, reporter).await?;
        let mut run_result = Box::pin(publish(relay, request, compare, shutdown, reporter)).await;
        match &mut run_result {
            Ok(Exit::Done | Exit::CheckFault) => {
                unmark(&relay.source).await?;
                reporter.advise(&hint!("next: {}", StartRelay));
            }
            Ok(_) => {}
            Err(failure) => {
                let again = backfill_command(Some(condition));
                failure.faults.iter_mut().for_each(|fault| advise_to_repeat(fault, &again));
                reporter.advise(&hint!("stopped; after the error below, only this command continues: {}", again));
            }
        }
        run_result
    })
}

/// Publishes the rows that [`init`](super::init) has found to be the relay's own, and creates the slot that continues
/// from there. Of several commands that get here together, one does the work, and the others wait for it.
pub fn publish_existing<'a>(
    relay: &'a RelayOptions,
    request: &'a InitRequest,
    mut shutdown: Shutdown,
    reporter: &'a dyn StepReporter,
) -> Job<'a, Exit> {
    Box::pin(async move {
        warn_of_superuser(relay, reporter).await?;
        let exit = loop {
            match Box::pin(publish(relay, request, Compare::Chosen, shutdown.clone(), reporter)).await {
                Err(failure) if failure.faults.iter().any(|fault| fault.code == SLOT_ACTIVE) => {}
                Err(mut failure) => {
                    failure.faults.iter_mut().for_each(|fault| advise_to_repeat(fault, &repeat_command(request)));
                    return Err(failure);
                }
                Ok(exit) => break exit,
            }
            tokio::select! {
                () = tokio::time::sleep(RETRY_INTERVAL) => {}
                () = shutdown.draining() => return Ok(Exit::Failed),
            }
            if matches!(checkpoint::load(relay).await?, Some(Checkpoint { gap: None, stream: Some(_), .. })) {
                break Exit::Done;
            }
        };
        if exit != Exit::Failed {
            request.advise_check(relay, reporter);
        }
        Ok(exit)
    })
}

/// Returns the command that continues an interrupted backfill.
fn repeat_command(request: &InitRequest) -> Hint {
    if request.backfill { backfill_command(request.condition.as_deref()) } else { command("init") }
}

/// Returns whether the slot exists, and was not left by an unfinished catch-up or backfill.
pub(super) async fn has_finished_slot(relay: &RelayOptions) -> Result<bool, Fault> {
    if relay.polls() || slot::own(&relay.source).await?.is_none() {
        return Ok(false);
    }
    // Until a catch-up has finished, the checkpoint (the relay's record of its progress) has a gap with code
    // `CATCH_UP`.
    match checkpoint::load(relay).await {
        Err(fault) if fault.code == CHECKPOINT_MISSING => Ok(true),
        stored => {
            let cause = stored?.and_then(|stored| stored.gap).map(|gap| gap.cause());
            Ok(!matches!(cause, Some(Cause::UnfinishedCatchUp { keeps_slot: false, .. })))
        }
    }
}

/// Fails if the slot exists already, unless an unfinished backfill or catch-up has left it.
async fn ensure_no_slot(relay: &RelayOptions) -> Result<(), Fault> {
    if has_finished_slot(relay).await? {
        let what = format!(
            "slot {:?} exists: it sends what was committed since it was created, and a backfill must \
             start without a slot",
            relay.source.slot
        );
        let hint = hint!(
            "if no relay has ever read from it ({DROP_SLOT_WARNING}): {}, then {}",
            command("slot drop --yes"),
            backfill_command(None)
        );
        return Err(halt(CATCH_UP, what).hint(hint));
    }
    Ok(())
}

/// Records the rows that `condition` excludes, and chooses how the others are compared with the stream.
async fn exclude_unmatched_rows(
    relay: &RelayOptions,
    condition: &str,
    reporter: &dyn Reporter,
) -> Result<Compare, Fault> {
    let excluded = takeover::record_excluded(relay, condition).await?;
    reporter.remark(&format!("--where excludes {}, which will never be published", counted(excluded.rows, "row")));
    if excluded.rows > 0 {
        Box::pin(warn_of_unsent(relay, condition, reporter)).await;
    }
    if excluded.stream_has_all {
        return Ok(Compare::Chosen);
    }
    let stream = &relay.stream.stream;
    reporter.warn(&hint!(
        "stream {stream:?} has removed messages since the relay began, so all rows from before its last checkpoint \
         count as published"
    ));
    Ok(Compare::ChosenAfterExpiry)
}

/// Prepares and runs the catch-up, and reports its result. `compare` selects the rows that it looks for in the stream.
async fn publish(
    relay: &RelayOptions,
    request: &InitRequest,
    compare: Compare,
    mut shutdown: Shutdown,
    reporter: &dyn StepReporter,
) -> Result<Exit, Failure> {
    // The operator has chosen these rows, including those for which a poller has scheduled a retry. Without
    // `--backfill`, they may be new rows instead.
    let outbox = if request.backfill { relay.outbox.clone().without_due_times() } else { relay.outbox.clone() };
    let relay = &RelayOptions { outbox, ..relay.clone() };
    let process = ProcessState::default();
    // What to do with rows for which it cannot be told whether they were published.
    let in_doubt = relay.in_doubt;
    let recovery_options =
        RecoveryOptions { compare, in_doubt, accepts_move: relay.polls(), is_attended: true, ..Policy::Any.into() };
    let stopped = || {
        reporter.advise(&hint!("stopped; {} continues, and publishes nothing twice", repeat_command(request)));
        Exit::Failed
    };
    let new_slot = NewSlot { failover: request.failover(), wait: request.create_wait() };
    let prepared = tokio::select! {
        prepared = catch_up::prepare(relay, new_slot, recovery_options, &process) => prepared?,
        () = shutdown.draining() => return Ok(stopped()),
    };
    let Some(prepared) = prepared else {
        reporter.remark("nothing is missing in the stream");
        return Ok(Exit::Done);
    };
    // `waljet init` records the rows that predate a slot, so that no repair publishes them. A full backfill does
    // publish them, so release that record. Do it only now, so that a rejected backfill leaves the record intact.
    if compare == Compare::All && !Box::pin(EarlierRows::release(&relay.source)).await? {
        reporter.warn(&"the rows that --where has excluded stay unpublished; only --where true includes them".into());
    }
    if let Some(uncertainty) = prepared.uncertainty() {
        reporter.warn(&uncertainty.into());
    }
    let views = Arc::clone(prepared.views());
    let prepared = if request.is_command { prepared.stopping_at_configuration_errors() } else { prepared };
    let run_result = prepared.run(&mut shutdown, reporter.begin("backfill")).await;
    if !matches!(run_result, Ok(RunOutcome::Done)) {
        warn_of_unread_slot(relay, reporter).await;
    }
    if run_result? == RunOutcome::Stopped {
        return Ok(stopped());
    }
    let letters = views.snapshot().pipeline.dead_letters;
    if letters.dead > 0 {
        let count = dead_letters(letters.dead as u64, letters.parked as u64);
        reporter.warn(&hint!("not all rows are published: {count}; for the reasons: {}", command("dead-letters list")));
    }
    remove_mark(&relay.source.connect).await?;
    let kind = if relay.polls() { "checkpoint" } else { "slot" };
    reporter.step(InitStep::Created(&format!("{kind} {}", relay.source.slot)));
    Ok(if letters.dead > 0 { Exit::CheckFault } else { Exit::Done })
}

/// Makes a hint suggest the command `again`. The default hints of a catch-up suggest `waljet repair`, which does not
/// continue a backfill with a condition.
fn advise_to_repeat(fault: &mut Fault, again: &Hint) {
    if fault.code == ROWS_IN_DOUBT {
        fault.set_advice(Some(hint!(
            "to publish them, perhaps for a second time: WALJET_POSTGRES__IN_DOUBT=publish {0}; to leave them out: \
             WALJET_POSTGRES__IN_DOUBT=skip {0}",
            again
        )));
    } else if fault.code == CATCH_UP {
        fault.set_advice(Some(again.clone()));
    }
}

/// Warns if a superuser runs the backfill. Other `init` steps switch to the schema owner's role, but a backfill cannot,
/// because its transactions span several requests.
pub(super) async fn warn_of_superuser(relay: &RelayOptions, reporter: &dyn Reporter) -> Result<(), Fault> {
    if let Some(owner) = owner_below_superuser(&relay.source.connect).await? {
        reporter.warn(&hint!(
            "role {owner} owns schema waljet, or its tables, so it can run code as the superuser who runs a backfill \
             or a relay; put the relay's role into postgres.url"
        ));
    }
    Ok(())
}
