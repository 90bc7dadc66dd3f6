//! Checks the SQL condition of `waljet init --backfill --where`, before anything is changed.
//!
//! A backfill publishes the rows that an outbox table had before the relay's slot was created, and the condition
//! selects among those rows. It must be valid SQL for each table. No relay may have started yet, because a relay
//! publishes every new row, regardless of the condition.

use waljet_config::error::{CONFIG_CONFLICT, CONFIG_VALUE};
use waljet_fault::Remedy::StartRelay;
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, hint};
use waljet_job::{Failure, halt};
use waljet_pipeline::error::DROP_SLOT_WARNING;
use waljet_postgres::error::{CATCH_UP, PRIVILEGE, SLOT_ACTIVE, TABLE_MISSING};
use waljet_postgres::installation::Installation;
use waljet_postgres::installation::backfill::{backfill_command, block_reason, check_condition, unfinished};
use waljet_postgres::{RepairLock, ServerError, SharedControlConnection};
use waljet_relay::{CheckpointStore, DeadLetterStore, RelayOptions, takeover};

use super::backfill::has_finished_slot;

/// Validates the condition. Also rejects any `init` that would not continue an unfinished backfill.
pub(super) async fn check(relay: &RelayOptions, condition: Option<&str>) -> Result<(), Failure> {
    let source = &relay.source;
    let control = &SharedControlConnection::default();
    let Some(condition) = condition else {
        return takeover::unfinished_backfill(relay).await.map_or(Ok(()), |fault| Err(fault.into()));
    };
    // The excluded rows are recorded in schema `waljet`, so the configuration must use that schema for something.
    let uses_schema = match relay.checkpoint.store {
        CheckpointStore::Postgres => true,
        CheckpointStore::Nats => relay.dead_letter_store == DeadLetterStore::Postgres,
        CheckpointStore::None => false,
    };
    if !uses_schema || relay.outbox.tables.is_empty() {
        let what = "--where needs an outbox table, a checkpoint, and schema waljet to record the excluded \
             rows, but the configuration has no outbox table, or keeps no checkpoint or dead letters in PostgreSQL";
        return Err(Failure::usage([halt(CONFIG_CONFLICT, what)
            .hint("check that outbox.table is not empty, and set checkpoint.store = \"postgres\"")]));
    }
    // Something, such as another unfinished backfill, may block this one.
    if let Some(fault) = block_reason(source, control, Some(condition)).await? {
        return Err(fault.into());
    }
    // A backfill that is being continued has created its own slot, which must not be mistaken for that of a relay.
    if unfinished(source, control).await?.is_none() {
        ensure_no_relay(relay, condition).await?;
    }
    check_sql(relay, condition).await
}

/// Checks that the condition is valid for each table.
pub(super) async fn check_sql(relay: &RelayOptions, condition: &str) -> Result<(), Failure> {
    for (_, table) in relay.tables() {
        check_condition(&relay.source, table, condition).await.map_err(|fault| {
            // Only an SQL error from the server means that the condition itself is wrong.
            if fault.code == PRIVILEGE || ServerError::of(&fault).is_none() {
                return Failure::from(fault);
            }
            let advice = if fault.code == TABLE_MISSING {
                hint!("check outbox.table and the condition; {} looks for your outbox", command("config detect"))
            } else {
                "write a single SQL condition, such as 'published_at IS NULL'".into()
            };
            let fault = Fault { code: CONFIG_VALUE, action: Action::Halt, ..fault };
            Failure::usage([fault.hint(hint!("nothing was changed; {}", advice))])
        })?;
    }
    Ok(())
}

/// Fails if a relay already has a position: that relay would publish every new row, regardless of the condition.
async fn ensure_no_relay(relay: &RelayOptions, condition: &str) -> Result<(), Fault> {
    // `waljet serve` starts its own relay, and records the earlier rows that it leaves unsent.
    let installation = Installation::inspect(&relay.source).await?;
    let unsent = installation.unsent_rows().await?;
    if relay.has_own_broker && installation.has_checkpoint().await?
        || unsent.is_some_and(|unsent| unsent.condition.is_some())
    {
        return Err(halt(CATCH_UP, "--where cannot select among the rows that waljet serve has left unpublished")
            .hint(hint!("delete the rows that must not be published, then run: {}", backfill_command(None))));
    }
    if has_finished_slot(relay).await? {
        let what = format!(
            "nothing was changed: slot {:?} exists, and sends each row since its position, so a \
             backfill cannot exclude rows with --where",
            relay.source.slot
        );
        return Err(halt(CATCH_UP, what).hint(hint!(
            "if the backfill has finished: {}; if it has never run, or your poller has run since \
             ({DROP_SLOT_WARNING}): {}, then {}",
            StartRelay,
            command("slot drop --yes"),
            backfill_command(Some(condition))
        )));
    }
    // Ignore errors: before the first `init`, the table with the relay's lease does not exist.
    if let Ok(Some(process)) = RepairLock::reader(&relay.source).await {
        return Err(halt(SLOT_ACTIVE, format!("nothing was changed: a relay is running: {process}"))
            .hint("stop it first: it would publish every new row, regardless of --where"));
    }
    Ok(())
}
