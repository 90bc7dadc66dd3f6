//! The core of `waljet init`: checks and creates the relay's objects in PostgreSQL and NATS.
//!
//! `create` makes the stream and any buckets, then the tables, the publication and the slot, and then the grants. If
//! the journal (the relay's index of published events) describes a lost stream, the new stream is marked as its
//! successor, so that a refill can store the lost events again at their old sequences.

use futures_util::future::OptionFuture;
use waljet_fault::Remedy::CatchUp;
use waljet_fault::{Fault, Runner, hint};
use waljet_job::Failure;
use waljet_postgres::installation::Installation;
use waljet_postgres::{ProvisionOptions, SharedControlConnection, StepOutcome, StepResult, TableName};
use waljet_relay::checkpoint::RelayCheckpointStore;
use waljet_relay::dead_letters::RelayDeadLetters;
use waljet_relay::new_slot::BeforeNewSlot;
use waljet_relay::{RelayOptions, journal, observe};

use super::warnings::warn_of;
use super::{InitRequest, InitStep, Start, StepReporter, can_start, existing_rows};

/// Checks that everything can be created, and changes nothing.
pub(super) async fn check(
    relay: &RelayOptions,
    options: &ProvisionOptions,
    request: &InitRequest,
    flags: &str,
) -> Result<(), Failure> {
    let grantees = request.roles.grantees(relay, options);
    // Check both servers concurrently, and collect the faults of both.
    let nats = (!request.without_stream).then(|| Box::pin(waljet_jetstream::check_init(&relay.nats, &relay.stream)));
    let (postgres, nats) =
        tokio::join!(Box::pin(waljet_postgres::check_init(options, &grantees, flags)), OptionFuture::from(nats));
    let mut faults = postgres.err().unwrap_or_default();
    faults.extend(nats.and_then(Result::err));
    if faults.is_empty() { Ok(()) } else { Err(can_start::failure(faults)) }
}

/// Creates the stream unless it exists. If the journal describes a lost stream, the new one is marked as its successor.
pub async fn create_stream(relay: &RelayOptions) -> Result<Vec<waljet_jetstream::InitResult>, Fault> {
    let inherited = journal::for_new_stream(relay).await?;
    let created = waljet_jetstream::init(&relay.nats, &relay.stream, inherited.as_ref()).await?;
    restore_interest(relay, inherited.as_ref()).await?;
    Ok(created)
}

/// Recreates the consumers of a lost stream that keeps only the events for which a consumer waits.
async fn restore_interest(
    relay: &RelayOptions,
    lost: Option<&waljet_jetstream::InheritedSettings>,
) -> Result<(), Fault> {
    if lost.is_some_and(|lost| waljet_jetstream::removes_consumed(&lost.settings)) {
        waljet_relay::durables::create_interest(relay).await?;
    }
    Ok(())
}

/// Returns whether the stream is in the built-in server of `waljet serve`. Returns `false` if the database is
/// unreachable, which `init` itself reports.
pub async fn is_stream_built_in(relay: &RelayOptions) -> bool {
    let all = Box::pin(async { Installation::inspect(&relay.source).await?.built_in().await }).await;
    all.is_ok_and(|all| all.iter().any(|found| found.slot == relay.source.slot))
}

/// Creates everything, and returns whether the slot is new.
///
/// The stream is created first: only NATS knows whether that is possible, and an empty stream does no harm. If skipped
/// rows cannot be recorded, `start` is changed, since later rows cannot be told from them.
pub(super) async fn create(
    relay: &RelayOptions,
    options: &ProvisionOptions,
    request @ InitRequest { roles, without_stream, .. }: &InitRequest,
    start: &mut Start,
    foreign_events: Option<Fault>,
    reporter: &dyn StepReporter,
) -> Result<bool, Failure> {
    let inherited = journal::for_new_stream(relay).await?;
    let streams = if *without_stream {
        Vec::new()
    } else {
        let created = waljet_jetstream::init(&relay.nats, &relay.stream, inherited.as_ref()).await?;
        restore_interest(relay, inherited.as_ref()).await?;
        created
    };
    let has_lost_stream = !relay.has_own_broker && inherited.as_ref().is_some_and(|lost| lost.note.until > 0);
    for done in streams {
        let is_new = report_nats_step(&done, reporter);
        // Only a stream that exists shows whether its server supports the publisher mode.
        if is_new && request.is_command {
            Box::pin(can_start::stop_or_warn(relay, request, can_start::stream_conflicts(relay).await, reporter))
                .await?;
        }
        if is_new && has_lost_stream {
            if !relay.catches_up && !matches!(relay.invocation.runner, Runner::Dev) {
                reporter.warn(&hint!(
                    "{} replaces a lost one; to refill it with the lost events: {}",
                    done.what,
                    CatchUp
                ));
            }
            // Warn about the refill's side effects on other streams now, while the operator can still prevent them.
            let checks = waljet_jetstream::check_for_refill(&relay.nats, &relay.stream.stream).await;
            warn_of(&checks.unwrap_or_default(), reporter);
        }
    }

    // The checkpoint (the relay's record of its progress) and the dead letters may be kept in key-value buckets.
    let had_bucket = match RelayCheckpointStore::new(relay, SharedControlConnection::default()) {
        RelayCheckpointStore::Nats(bucket) => !report_nats_step(&bucket.init(&relay.stream).await?, reporter),
        _ => false,
    };
    if let RelayDeadLetters::Nats(bucket) = RelayDeadLetters::new(relay) {
        report_nats_step(&bucket.store().init(&relay.stream).await?, reporter);
    }

    // The tables, the publication and the slot.
    let last_stored = if relay.polls() && !without_stream { observe::last_stored(relay).await? } else { None };
    let options = &ProvisionOptions { last_stored, ..options.clone() };
    let mut is_new_slot = false;
    let skips = matches!(start, Start::Skip);
    let mut new_tables = Vec::new();
    // Some things can be checked, repaired or recorded only once the tables exist. A template may use a column that the
    // user has yet to add to a new table. A database that replaces another one takes over its stream with a repair.
    let has_templates = request.is_command && relay.tables().any(|(table, _)| !table.columns.in_templates.is_empty());
    if skips {
        // Preparing a table for polling can take long, and the rows that are committed meanwhile are not skipped.
        new_tables = create_without_slot(&ProvisionOptions { tables_only: true, ..options.clone() }, reporter).await?;
        if foreign_events.is_none() && !Box::pin(existing_rows::skip(relay, request, reporter)).await? {
            *start = Start::Continue;
        }
    }
    if has_templates || foreign_events.is_some() {
        new_tables.extend(create_without_slot(options, reporter).await?);
        Box::pin(can_start::check_with_tables(relay, request, foreign_events, !new_tables.is_empty(), reporter))
            .await?;
    }
    let mut each = |done: &StepResult| {
        // The slot is the last step, so the value from the last call is the one that counts. It has to be last,
        // because it would skip rows that are written before both the table and the publication exist.
        is_new_slot = options.create_slot && done.outcome == StepOutcome::Created;
        new_tables.extend(done.table.clone().filter(|_| done.outcome == StepOutcome::Created));
        reporter.step(done.into());
    };
    // Read the old checkpoint, to warn if a new slot does not continue it. Skip that for a new bucket: it has no
    // checkpoint, and the NATS user of `init` may lack the permission to read it.
    let before =
        if had_bucket && options.create_slot { Some(Box::pin(BeforeNewSlot::read(relay)).await) } else { None };
    waljet_postgres::init(options, &mut each).await?;
    if let Some(before) = before.filter(|_| is_new_slot)
        && let Some(warning) = Box::pin(before.compare(relay)).await
    {
        reporter.warn(&warning);
    }

    roles.grant(relay, options, reporter).await?;
    let owner = options.connect.user();
    // A polling relay misses a row that is deleted before it is read, so the owner gives up that privilege.
    if relay.polls() && roles.grant_to.as_ref().is_some_and(|role| role != owner) {
        for table in &new_tables {
            if waljet_postgres::give_up_deleting(&relay.source, table).await? {
                reporter.step(InitStep::Revoked(&format!("DELETE, TRUNCATE on table {table} from {owner}")));
            }
        }
    }
    Ok(is_new_slot)
}

/// Creates everything in the database except the slot, and returns the new tables.
async fn create_without_slot(options: &ProvisionOptions, reporter: &dyn StepReporter) -> Result<Vec<TableName>, Fault> {
    let mut new_tables = Vec::new();
    let mut each = |done: &StepResult| {
        if done.outcome != StepOutcome::Existed {
            new_tables.extend(done.table.clone());
            reporter.step(done.into());
        }
    };
    waljet_postgres::init(&ProvisionOptions { create_slot: false, ..options.clone() }, &mut each).await?;
    Ok(new_tables)
}

/// Reports a stream or a bucket, and returns whether it is new.
fn report_nats_step(done: &waljet_jetstream::InitResult, reporter: &dyn StepReporter) -> bool {
    let is_new = done.outcome == waljet_jetstream::InitOutcome::Created;
    reporter.step(if is_new { InitStep::Created(&done.what) } else { InitStep::Exists(&done.what) });
    done.warning.iter().for_each(|warning| reporter.warn(warning));
    is_new
}
