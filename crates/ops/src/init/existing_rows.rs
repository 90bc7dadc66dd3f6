//! Decides what happens to the rows that the outbox tables have before their relay begins, for `waljet init`,
//! `waljet serve` and `waljet dev` alike.
//!
//! A new slot, or the first checkpoint of a polling relay, covers only later rows. An existing row may be an event that
//! nobody has published, or one that another relay has, so it is never skipped or published by a guess. Each table with
//! rows needs one of these answers:
//!
//! | Answer | Published rows |
//! | --- | --- |
//! | `--backfill` | all, or those that meet `--where` |
//! | `--skip-existing` | none. They are recorded before the slot is created |
//! | the record of an earlier command | all that it does not list |
//! | the mark of `waljet schema outbox` | all |
//!
//! A row that is committed after the question but before the slot is in neither the record nor the slot. [`finish`]
//! looks for such rows, and leaves the slot to a backfill if there are any.

use waljet_config::Config;
use waljet_config::error::CONFIG_CONFLICT;
use waljet_event::Lsn;
use waljet_fault::Remedy::CatchUp;
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, Hint, counted, hint};
use waljet_job::{Failure, Job, halt};
use waljet_pipeline::Checkpoint;
use waljet_pipeline::diagnosis::{Cause, Fact, diagnose};
use waljet_pipeline::error::{CHECKPOINT_MISSING, DROP_SLOT_WARNING, EXISTING_ROWS};
use waljet_postgres::error::{CATCH_UP, STANDBY};
use waljet_postgres::installation::existing_rows::{self, ExistingRows, MANY_ROWS};
use waljet_postgres::installation::{Installation, copied_at};
use waljet_postgres::timers::TimerOptions;
use waljet_postgres::{ProvisionOptions, StepOutcome, StepResult, TableName, owner_below_superuser};
use waljet_relay::observe::Depth;
use waljet_relay::takeover::{self, Unsent};
use waljet_relay::{CheckpointStore, RelayOptions, checkpoint, coverage, observe};

use super::backfill::warn_of_superuser;
use super::{InitRequest, InitStep, StepReporter, condition, first_start, subscribers};
use crate::slot;

/// How the relay begins.
#[derive(Debug)]
pub enum Start {
    /// There is nothing to decide: the relay has a position, or the request itself includes a backfill.
    Continue,
    /// The relay takes over a slot, or begins in a copy. The rows that it does not get are another relay's.
    Takeover,
    /// The tables are empty.
    Empty,
    /// The existing rows are left out.
    Skip,
    /// [`publish_existing`](super::publish_existing) has to publish the rows that no record lists, and create the slot.
    Publish,
    /// An operator has to decide. There is no slot until then.
    Undecided(Fault),
}

/// What a relay has before the setup.
enum Position {
    /// Neither a slot nor a checkpoint.
    None,
    /// A slot or a first checkpoint from `waljet init`, with which no relay has run.
    Unused,
    /// Another program's slot.
    OtherSlot,
    /// The checkpoint of a first backfill that was interrupted.
    Interrupted,
    /// That of a relay that has run. It may be lost.
    Used,
}

/// Decides how the relay begins, and changes nothing.
pub(super) async fn decide(relay: &RelayOptions, request: &InitRequest) -> Result<Start, Failure> {
    if request.skip_existing && request.is_command {
        Box::pin(check_skip(relay)).await?;
    }
    if request.backfill || request.keeps_position {
        return Ok(Start::Continue);
    }
    let tables = existing_rows::find(&relay.source).await?;
    if tables.is_empty() {
        // A backfill needs no second look for late rows, so it cannot be interrupted before that.
        let may_publish =
            request.waits_for_decision && first_start::has_own_outbox(relay) && relay.why_no_journal().is_none();
        return Ok(if may_publish && Box::pin(is_unused(relay)).await? { Start::Publish } else { Start::Empty });
    }
    let mut position = Box::pin(read_position(relay)).await?;
    if matches!(position, Position::None) {
        let start = Box::pin(decide_first(relay, request, &tables)).await?;
        // The relay whose traces leave the question open may be one that a concurrent `init` is setting up.
        if matches!(start, Start::Undecided(_)) {
            position = Box::pin(read_position(relay)).await?;
        }
        if matches!(position, Position::None) {
            return Ok(start);
        }
    }
    Ok(match position {
        Position::OtherSlot => Start::Takeover,
        Position::Unused if request.skip_existing => Start::Takeover,
        Position::Unused if request.is_command => Box::pin(check_unused(relay, request)).await?,
        Position::Interrupted if Box::pin(may_resume(relay, &tables)).await? => Start::Publish,
        _ => Start::Continue,
    })
}

/// Decides for a relay without a position, some of whose `tables` have rows.
async fn decide_first(relay: &RelayOptions, request: &InitRequest, tables: &[ExistingRows]) -> Result<Start, Fault> {
    if Box::pin(copied_at(&relay.source.connect)).await?.is_some() {
        return Ok(Start::Takeover);
    }
    if request.skip_existing {
        return Ok(Start::Skip);
    }
    let has_events = has_events(relay).await;
    for rows in tables {
        if has_events || !Box::pin(is_answered(relay, &rows.table)).await? {
            return Ok(Start::Undecided(Box::pin(question(relay, request, rows, has_events)).await?));
        }
    }
    Ok(Start::Publish)
}

/// Returns whether a record or the mark says which rows of a table a new relay publishes.
async fn is_answered(relay: &RelayOptions, table: &TableName) -> Result<bool, Fault> {
    Ok(match relay.checkpoint.store {
        // A backfill needs a checkpoint.
        CheckpointStore::None => false,
        // A record outlasts a checkpoint that was lost with NATS, so it counts only beside one in PostgreSQL.
        CheckpointStore::Postgres if existing_rows::is_decided(&relay.source, table).await? => true,
        _ => is_marked(relay, table).await? && is_unused(relay).await?,
    })
}

async fn is_marked(relay: &RelayOptions, table: &TableName) -> Result<bool, Fault> {
    Ok(*table == TimerOptions::default_outbox() && Installation::inspect(&relay.source).await?.is_marked().await?)
}

/// Returns whether no relay has ever used the database or the stream.
async fn is_unused(relay: &RelayOptions) -> Result<bool, Fault> {
    Ok(has_all_messages(relay).await?
        && !has_events(relay).await
        && Installation::inspect(&relay.source).await?.awaits_first_start(relay.has_own_broker).await?)
}

/// Returns whether the stream has events from waljet. The NATS user of `init` need not be allowed to read messages.
async fn has_events(relay: &RelayOptions) -> bool {
    matches!(observe::last_stored(relay).await, Ok(Some(_)))
}

async fn has_all_messages(relay: &RelayOptions) -> Result<bool, Fault> {
    let client = Box::pin(waljet_jetstream::connect(&relay.nats)).await?;
    waljet_jetstream::has_all_messages(&client, &relay.nats, &relay.stream.stream).await
}

/// Returns whether an interrupted first backfill can continue without a flag. The stream must show what it has done.
async fn may_resume(relay: &RelayOptions, tables: &[ExistingRows]) -> Result<bool, Fault> {
    for ExistingRows { table, .. } in tables {
        if !existing_rows::is_decided(&relay.source, table).await? && !is_marked(relay, table).await? {
            return Ok(false);
        }
    }
    has_all_messages(relay).await
}

async fn read_position(relay: &RelayOptions) -> Result<Position, Fault> {
    let has_slot = slot::own(&relay.source).await?.is_some();
    let stored = match checkpoint::load_as_owner(relay).await {
        Err(fault) if fault.action == Action::Retry && !has_slot => return Err(fault),
        Err(fault) if fault.code != CHECKPOINT_MISSING && has_slot => return Ok(Position::Used),
        loaded => loaded.ok().flatten(),
    };
    Ok(match stored {
        Some(stored) if is_interrupted(&stored) => Position::Interrupted,
        Some(Checkpoint { stream: None, gap: None, .. }) if relay.polls() => Position::Unused,
        Some(_) => Position::Used,
        // Without checkpoints, only the stream shows that a relay has run.
        None if relay.checkpoint.store == CheckpointStore::None && has_events(relay).await => Position::Used,
        None if !has_slot => Position::None,
        None if relay.polls() => Position::Used,
        None if existing_rows::is_own_slot(&relay.source).await? => Position::Unused,
        None => Position::OtherSlot,
    })
}

fn is_interrupted(stored: &Checkpoint) -> bool {
    let is_unfinished = stored.gap.as_ref().is_some_and(|gap| {
        matches!(gap.cause(), Cause::UnfinishedCatchUp { .. }) || gap.ends_with(&format!("[{CATCH_UP}]"))
    });
    is_unfinished && stored.stream.is_none() && stored.confirmed.lsn == Lsn::ZERO
}

/// Rejects `--skip-existing` where the rows are not from before the relay. Repeating it on an intact relay is harmless.
async fn check_skip(relay: &RelayOptions) -> Result<(), Failure> {
    let name = &relay.source.slot;
    let (why, advice): (String, Hint) = match read_position(relay).await? {
        Position::OtherSlot if !has_record(relay).await? => (
            format!("slot {name:?} exists, and sends every row since its position"),
            hint!("to take that slot over, omit the flag: {}", command("init")),
        ),
        Position::Used => {
            let facts = observe::observe(relay, Depth::Positions).await;
            let histories = facts.checkpoint.known().zip(facts.server.known());
            let is_lost = !relay.polls() && matches!(facts.slot, Fact::Absent)
                || histories.is_some_and(|(stored, server)| stored.confirmed.history != server.history)
                || diagnose(&facts).into_gap().is_some();
            if !is_lost {
                return Ok(());
            }
            (
                format!("relay {name:?} has run before and has lost its position, so the rows may be missing events"),
                hint!("to publish the events that the stream lacks: {}", CatchUp),
            )
        }
        _ => return Ok(()),
    };
    let fault = halt(CONFIG_CONFLICT, format!("--skip-existing applies only to a new relay: {why}"));
    Err(Failure::usage([fault.hint(advice)]))
}

async fn has_record(relay: &RelayOptions) -> Result<bool, Fault> {
    for (_, table) in relay.tables() {
        if existing_rows::is_decided(&relay.source, table).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Asks about the rows that an unused position lacks, as when an earlier `init` was killed before its [`finish`].
async fn check_unused(relay: &RelayOptions, request: &InitRequest) -> Result<Start, Fault> {
    // NATS can lose a checkpoint, and reading a record as a superuser could run the code of its owner.
    if relay.checkpoint.store != CheckpointStore::Postgres
        || has_record(relay).await? && owner_below_superuser(&relay.source.connect).await?.is_some()
    {
        return Ok(Start::Continue);
    }
    // A deployment waits for this command, whose role may be unable to read the slot. `waljet verify` still finds them.
    // A table that was added since then has its own question.
    let uncovered = async { takeover::find_uncovered_rows(&Box::new(coverage::narrow(relay).await?)).await };
    let Ok(Some(table)) = Box::pin(uncovered).await else { return Ok(Start::Continue) };
    if has_events(relay).await || Box::pin(copied_at(&relay.source.connect)).await?.is_some() {
        return Ok(Start::Continue);
    }
    let (mut publish, kind) = (with_flags(request, "--backfill"), if relay.polls() { "checkpoint" } else { "slot" });
    if !relay.polls() {
        publish = hint!("replace the slot ({DROP_SLOT_WARNING}): {}, then {}", command("slot drop --yes"), publish);
    }
    let what =
        format!("table {table} has rows from before {kind} {:?}, which nobody has decided on", relay.source.slot);
    let skip = with_flags(request, "--skip-existing");
    Ok(Start::Undecided(halt(EXISTING_ROWS, what).hint(hint!(
        "to publish none of them: {}; to publish all: {}",
        skip,
        publish
    ))))
}

async fn question(
    relay: &RelayOptions,
    request: &InitRequest,
    ExistingRows { table, count }: &ExistingRows,
    has_events: bool,
) -> Result<Fault, Fault> {
    let rows = match *count {
        Some(rows) if rows < MANY_ROWS => format!("has {}", counted(rows, "row")),
        Some(rows) => format!("has {rows} or more rows"),
        None => format!("may have rows that role {:?} cannot read", relay.source.connect.user()),
    };
    let mut what = format!("table {table} {rows}, and waljet cannot tell which events have been published");
    if has_events {
        what.push_str(&format!("; stream {:?} already has events from waljet", relay.stream.stream));
    }
    // Without a condition, a backfill rejects a stream that has removed messages.
    let all = if has_all_messages(relay).await? { "--backfill" } else { "--backfill --where true" };
    Ok(halt(EXISTING_ROWS, what).hint(hint!(
        "to publish all of them: {}; to publish those that your previous relay has not sent: {}; to publish none: {}",
        with_flags(request, all),
        with_flags(request, "--backfill --where CONDITION"),
        with_flags(request, "--skip-existing")
    )))
}

/// Returns the command that repeats the request with an answer. `waljet serve` sets up its parts by itself.
fn with_flags(request: &InitRequest, answer: &str) -> Hint {
    let flags = if request.is_command { request.flags(None) } else { String::new() };
    command(format!("init {}", format!("{flags} {answer}").trim_start()))
}

/// Records the rows that `--skip-existing` leaves out. The tables of the record must exist, and the slot must not.
/// Returns whether there is a record.
pub(super) async fn skip(
    relay: &RelayOptions,
    request: &InitRequest,
    reporter: &dyn StepReporter,
) -> Result<bool, Fault> {
    if !request.is_command {
        for ExistingRows { table, .. } in existing_rows::find(&relay.source).await? {
            reporter.warn(&hint!("the rows that {table} has now count as sent, and will not be published"));
        }
    }
    let recorded = match takeover::record_decision(relay, None, !request.without_stream).await {
        Err(fault) if fault.code == STANDBY => None,
        recorded => recorded?,
    };
    match recorded {
        Some(rows) => {
            warn_of_superuser(relay, reporter).await?;
            report_record(rows, reporter);
        }
        None => reporter.warn(&hint!(
            "the existing rows are not recorded, so a repair may publish them: the record needs SELECT on the outbox, \
             and the checkpoint or the dead letters in PostgreSQL"
        )),
    }
    Ok(recorded.is_some())
}

fn report_record(rows: u64, reporter: &dyn StepReporter) {
    reporter.step(InitStep::Created(&format!("record of {}", counted(rows, "earlier row"))));
}

/// Completes a start once the slot exists. Returns [`Start::Publish`] if rows have come in too early for a new slot.
pub(super) async fn finish(
    relay: &RelayOptions,
    start: Start,
    is_new_slot: bool,
    reporter: &dyn StepReporter,
) -> Result<Start, Fault> {
    match start {
        // If the slot cannot be read for this purpose, a backfill is right in either case.
        Start::Empty | Start::Skip
            if is_new_slot && !matches!(takeover::find_uncovered_rows(relay).await, Ok(None)) =>
        {
            if !relay.polls() {
                waljet_postgres::slot::drop(&relay.source.connect, &relay.source.slot).await?;
            }
            reporter.remark("rows were committed during the setup, so a backfill publishes them first");
            return Ok(Start::Publish);
        }
        Start::Takeover => Box::pin(take_over(relay, is_new_slot, reporter)).await,
        _ => {}
    }
    Ok(start)
}

/// Records the rows that predate the slot. The relay works without this record, so a failure is only a warning.
async fn take_over(relay: &RelayOptions, is_new_slot: bool, reporter: &dyn StepReporter) {
    match takeover::record_existing(relay, is_new_slot).await {
        Ok(0) => {}
        Ok(rows) => report_record(rows, reporter),
        Err(fault) => {
            let again = || hint!("to try again before the first start: {}", command("init"));
            let why = fault.summary();
            let advice = fault.advice.unwrap_or_else(again);
            reporter
                .warn(&hint!("the existing rows are not recorded, so a repair may publish them ({why}); {}", advice));
        }
    }
    if !is_new_slot
        && !relay.polls()
        && let Some(warning) = takeover::warn_of_unread_history(relay, Unsent::InSlot).await
    {
        reporter.warn(&warning);
    }
}

/// Only records the answer of `--backfill` or `--skip-existing` if there is no NATS server to publish to, because
/// `waljet serve` brings its own. Returns whether that is so. The caller has checked that the user names no server.
pub fn record_for_serve<'a>(
    config: &'a Config,
    request: &'a InitRequest,
    reporter: &'a dyn StepReporter,
) -> Job<'a, bool> {
    Box::pin(async move {
        let (relay, source) = (&config.relay, &config.relay.source);
        let is_only_answer = (request.backfill || request.skip_existing)
            && request.roles.grant_to.is_none()
            && request.roles.producer.is_none();
        // The ordinary setup reports what cannot be read, together with all other faults.
        if !is_only_answer
            || relay.checkpoint.store != CheckpointStore::Postgres
            || !matches!(Box::pin(read_position(relay)).await, Ok(Position::None))
            || existing_rows::find(source).await?.is_empty()
        {
            return Ok(false);
        }
        let is_served = existing_rows::is_served(source).await?;
        if !is_served && waljet_jetstream::check_init(&relay.nats, &relay.stream).await.is_ok() {
            return Ok(false);
        }
        Box::pin(condition::check(relay, request.condition.as_deref())).await?;
        if !is_served {
            Box::pin(subscribers::check(config, request)).await?;
            let options = ProvisionOptions { tables_only: true, ..request.options(relay)? };
            let mut each = |done: &StepResult| {
                if done.outcome != StepOutcome::Existed {
                    reporter.step(done.into());
                }
            };
            waljet_postgres::init(&options, &mut each).await?;
        }
        let published = request.backfill.then(|| request.condition.as_deref().unwrap_or("true"));
        let Some(rows) = takeover::record_decision(relay, published, false).await? else { return Ok(false) };
        report_record(rows, reporter);
        reporter.advise(&hint!(
            "only the decision is recorded, because no NATS server is named: waljet serve publishes all other rows, \
             and so does {} with nats.url",
            command("init")
        ));
        Ok(true)
    })
}

/// Fails if a slot that is created now would skip rows that nobody has decided on.
pub fn check_before_slot(relay: &RelayOptions) -> Job<'_, ()> {
    Box::pin(async move {
        if !matches!(decide(relay, &InitRequest::default()).await?, Start::Publish | Start::Undecided(_)) {
            return Ok(());
        }
        let what = "the outbox has rows from before its relay, which a new slot would not send";
        Err(Failure::usage([halt(EXISTING_ROWS, what).hint(hint!("let this create the slot: {}", command("init")))]))
    })
}
