//! `waljet init`: checks that everything can be created, and then creates what is missing. It can be repeated safely.
//!
//! It creates the stream, then the tables and the publication, and only then the replication slot, because a slot would
//! skip rows that are written before the publication exists. A polling relay has no slot: its checkpoint (the record of
//! its progress) takes that place. Grants and the tables of the other parts (timers, dispatcher, webhook deliverer)
//! follow.
//!
//! A slot sends only the rows that are committed after its creation. `existing_rows` decides about the earlier
//! ones. Only a backfill, which reads the table directly, publishes them.

mod added_tables;
mod backfill;
mod can_start;
mod changes;
mod condition;
mod excluded_rows;
mod existing_rows;
pub mod first_start;
mod outbox;
mod parts;
pub(crate) mod relay_alone;
mod roles;
mod slot;
pub mod subscribers;
mod timers;
mod upgrade;
mod warnings;

use std::fmt;
use std::time::Duration;

use waljet_config::Config;
use waljet_config::error::CONFIG_CONFLICT;
use waljet_fault::{Action, Fault, hint, shell_option};
use waljet_job::{Exit, Failure, Job, Reporter, halt};
use waljet_pipeline::{Columns, OutboxTable};
use waljet_postgres::error::{PUBLICATION_MISSING, TABLE_MISSING};
use waljet_postgres::installation::coverage::list_first_tables;
use waljet_postgres::installation::patterns::{MAX_TABLES, too_many};
use waljet_postgres::installation::{is_complete, remove_mark};
use waljet_postgres::provision::TableForm;
use waljet_postgres::slot::{DEFAULT_CREATE_TIMEOUT, LONG_CREATE_TIMEOUT};
use waljet_postgres::{
    Failover, Grant, ProvisionOptions, ProvisionTable, StepOutcome, StepResult, TableName, relay_grants, standby,
};
use waljet_relay::retention::cleans_up;
use waljet_relay::{CheckpointStore, DeadLetterStore, RelayOptions, observe, patterns, second_relay};

pub use self::added_tables::AddedRows;
pub use self::backfill::{backfill, publish_existing};
pub use self::can_start::has_invalidated_slot;
pub use self::changes::{ChangesOnlyReporter, Warnings};
pub use self::existing_rows::{Start, check_before_slot, record_for_serve};
pub use self::outbox::{create_stream, is_stream_built_in};
pub use self::parts::{Parts, consumer, consumer_sql, webhook_tables, webhooks, webhooks_sql};
pub use self::roles::Roles;
pub use self::upgrade::{unless_outdated, upgrade, upgrade_own_database};
use crate::proposed_columns::{self, Proposal};

/// How the outbox is set up.
#[derive(Clone, Debug, Default)]
pub struct InitRequest {
    /// A new table is partitioned by `created_at`.
    pub partitioned: bool,
    /// Standbys synchronize the slot, so that it survives a failover.
    pub failover: bool,
    /// Existing rows are published by [`backfill()`], which then creates the slot.
    pub backfill: bool,
    /// The backfill publishes only the rows that meet this SQL condition.
    pub condition: Option<String>,
    /// Existing rows are never published.
    pub skip_existing: bool,
    /// An open question about existing rows is no failure: everything except the slot is created, so that workers can
    /// start, and [`init`] returns the question.
    pub waits_for_decision: bool,
    /// The slot is created later, because of the existing rows. [`init`] sets this by itself.
    pub postpones_slot: bool,
    /// The roles get the privileges for timers, even without `outbox.timers = true`.
    pub timers: bool,
    /// A relay has run before. If its slot is lost, the relay creates a new one when it catches up from the table.
    pub keeps_position: bool,
    /// Do not create an index on a polled table, because a migration tool would try to drop it.
    pub without_index: bool,
    /// `waljet serve` has the stream in its built-in server, so only the database is set up.
    pub without_stream: bool,
    /// The request comes from the `waljet init` command, which has a shorter slot creation timeout than a service.
    pub is_command: bool,
    /// The parts that are set up besides the relay.
    pub with: Parts,
    /// The roles that are granted privileges.
    pub roles: Roles,
}

/// Receives each step as soon as it is done, because the next step may block or fail.
pub trait StepReporter: Reporter {
    /// Shows a step.
    fn step(&self, step: InitStep<'_>);
}

/// One step, with its object: for example "table public.outbox".
#[derive(Clone, Copy, Debug)]
pub enum InitStep<'a> {
    /// The object was missing, and has been created.
    Created(&'a str),
    /// The object already exists.
    Exists(&'a str),
    /// The object was from an earlier release, and has been replaced.
    Replaced(&'a str),
    /// A privilege was granted to a role.
    Granted(&'a str),
    /// A privilege was revoked from a role.
    Revoked(&'a str),
}

impl<'a> From<&'a StepResult> for InitStep<'a> {
    fn from(done: &'a StepResult) -> Self {
        match &done.outcome {
            StepOutcome::Created => Self::Created(&done.what),
            StepOutcome::Existed => Self::Exists(&done.what),
            StepOutcome::Replaced => Self::Replaced(&done.what),
        }
    }
}

impl fmt::Display for InitStep<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Created(what) => write!(f, "created  {what}"),
            Self::Exists(what) => write!(f, "exists   {what}"),
            Self::Replaced(what) => write!(f, "replaced  {what}"),
            Self::Granted(what) => write!(f, "granted  {what}"),
            Self::Revoked(what) => write!(f, "revoked  {what}"),
        }
    }
}

/// Creates the tables, publication, slot and stream, and the objects for any other requested or configured parts. An
/// existing installation needs its [`upgrade()`] first. If it returns [`Start::Publish`], [`publish_existing`] has to
/// follow.
pub fn init<'a>(config: &'a Config, request: &'a InitRequest, reporter: &'a dyn StepReporter) -> Job<'a, Start> {
    Box::pin(async move {
        let relay = &config.relay;
        Box::pin(condition::check(relay, request.condition.as_deref())).await?;
        let start = Box::pin(existing_rows::decide(relay, request)).await;
        let postpones_slot = matches!(start, Ok(Start::Publish | Start::Undecided(_)));
        let request = &InitRequest { postpones_slot, ..request.clone() };
        let checked = Box::pin(check(config, request, start, reporter)).await.inspect_err(|_| {
            reporter.remark("nothing was created; fix this first, then repeat the command:");
        })?;
        let (start, is_new_slot) = Box::pin(create(config, request, checked, reporter)).await?;
        // A process that waits repeats all this, and would repeat the warnings.
        if matches!(start, Start::Undecided(_)) {
            return Ok(start);
        }
        warnings::warn_of_risks(relay, reporter).await;
        let options = &request.options_for_now(relay)?;
        let warnings = if relay.polls() {
            Box::pin(warnings::of_polling(relay, options, request, is_new_slot, reporter)).await?
        } else {
            warnings::of_slot(relay, options, is_new_slot).await?
        };
        warnings.iter().for_each(|warning| reporter.warn(warning));
        if !request.backfill && !matches!(start, Start::Publish) {
            request.advise_check(relay, reporter);
        }
        Ok(start)
    })
}

/// The result of [`check`].
struct Checked {
    start: Start,
    slot: slot::SlotCheckResult,
    /// The gap of a stream whose last event is from another database.
    foreign_events: Option<Fault>,
}

/// Runs all checks, and changes nothing. A fault of `start` comes last, because the others may explain it.
async fn check(
    config: &Config,
    request: &InitRequest,
    start: Result<Start, Failure>,
    reporter: &dyn StepReporter,
) -> Result<Checked, Failure> {
    let relay = &config.relay;
    let options = &request.options_for_now(relay)?;
    let flags = request.superuser_flags(options.connect.user());
    let matching = relay.outbox.tables.iter().filter(|table| relay.outbox.is_matched(table)).count();
    if matching > MAX_TABLES {
        return Err(Failure::usage([too_many(&format!("{matching} tables match {}", relay.table_names()))]));
    }
    for Proposal { table, section } in Box::pin(proposed_columns::of_unfit_tables(relay)).await {
        reporter.warn(&hint!(
            "the relay will not start, because table {table} lacks configured columns; compare this section with \
             the table, and put it into waljet.toml:\n\n{section}"
        ));
    }
    // A rejected flag is the mistake to report, rather than the lost slot that it was meant for.
    let start = match start {
        Err(failure) if failure.exit == Exit::Usage => return Err(failure),
        start => start,
    };
    if let Some(fault) = second_relay::find(relay, &waljet_postgres::SharedControlConnection::default()).await {
        Box::pin(can_start::stop_or_warn(relay, request, vec![fault], reporter)).await?;
    }
    let (slot_check, outbox_check) =
        tokio::join!(slot::check(config, request), Box::pin(outbox::check(relay, options, request, &flags)));
    let slot = match (slot_check, outbox_check) {
        // The slot does not fit the configured publication or table. Report only that: the other checks have examined
        // the wrong object, so their faults would mislead.
        (Err(fault), _) if [PUBLICATION_MISSING, TABLE_MISSING].contains(&fault.code) => return Err(fault.into()),
        // Gaps (events may be missing) do not block the setup of a relay that has run before: it handles them itself.
        (Ok(slot_check), Err(Failure { faults, .. }))
            if request.keeps_position && faults.iter().all(|fault| fault.action == Action::Gap) =>
        {
            slot_check
        }
        // Otherwise both checks must pass. If both fail, the faults of the outbox check are reported.
        (slot_check, outbox_check) => outbox_check.and_then(|()| Ok(slot_check?))?,
    };
    let foreign_events =
        if request.is_command { Box::pin(can_start::check(relay, request, reporter)).await? } else { None };
    Box::pin(subscribers::check(config, request)).await?;
    match start? {
        // No answer helps with another database's stream. The setup stops at that before it creates a slot.
        Start::Undecided(question) if !request.waits_for_decision && foreign_events.is_none() => {
            Err(Failure::usage([question]))
        }
        start => Ok(Checked { start, slot, foreign_events }),
    }
}

/// Creates what is missing. Returns how the relay begins, and whether the slot is new.
async fn create(
    config: &Config,
    request: &InitRequest,
    Checked { mut start, slot, foreign_events }: Checked,
    reporter: &dyn StepReporter,
) -> Result<(Start, bool), Failure> {
    let relay = &config.relay;
    let options = &request.options_for_now(relay)?;
    if request.is_command {
        Box::pin(upgrade::finish(&options.connect, reporter)).await?;
    }
    let create = async {
        let is_new_slot =
            Box::pin(outbox::create(relay, options, request, &mut start, foreign_events, reporter)).await?;
        slot::finish(relay, &slot, reporter).await;
        let start = Box::pin(existing_rows::finish(relay, start, is_new_slot, reporter)).await?;
        // A migration marks a new outbox, so that its first relay publishes its rows. Once there is a slot, the mark no
        // longer applies. A backfill removes the mark itself, when it has finished.
        if !request.backfill && !matches!(start, Start::Publish | Start::Undecided(_)) {
            remove_mark(&options.connect).await?;
            if is_new_slot && !relay.polls() && relay.outbox.has_patterns() {
                Box::pin(list_first_tables(&relay.source)).await?;
            }
        }
        create_parts(config, request, reporter).await?;
        if !request.without_stream {
            note_message_limit(relay).await?;
        }
        Ok((start, is_new_slot))
    };
    let mut created: Result<_, Failure> = create.await;
    if let Err(failure) = &mut created {
        reporter.remark(
            "stopped: the steps above are done; fix the error below, then repeat the command, which continues \
             from here",
        );
        failure.faults.iter_mut().for_each(standby::explain_refusal);
        if options.create_slot {
            warnings::warn_of_unread_slot(relay, reporter).await;
        }
    }
    created
}

/// Returns whether [`init`] has nothing to do for a relay that has run before, except to create a built-in stream.
///
/// # Errors
///
/// Any fault of a server.
pub async fn is_relay_complete(relay: &RelayOptions) -> Result<bool, Fault> {
    if !relay.has_own_broker {
        waljet_jetstream::check_init(&relay.nats, &relay.stream).await?;
    }
    Ok(relay.checkpoint.store == CheckpointStore::Postgres
        && relay.dead_letter_store == DeadLetterStore::Postgres
        && relay.outbox.message_prefix.is_none()
        && (relay.has_own_broker || observe::last_stored(relay).await.is_ok())
        && is_complete(&relay.source).await?)
}

/// Runs the rest of [`init`] when [the relay is already set up](is_relay_complete): the other parts, and the warnings.
pub fn beside_relay<'a>(config: &'a Config, request: &'a InitRequest, reporter: &'a dyn StepReporter) -> Job<'a, ()> {
    Box::pin(async move {
        Box::pin(subscribers::check(config, request)).await?;
        remove_mark(&config.relay.source.connect).await?;
        create_parts(config, request, reporter).await?;
        warnings::warn_of_risks(&config.relay, reporter).await;
        Ok(())
    })
}

/// Stores the stream's maximum message size in the database, where the client libraries read it.
///
/// # Errors
///
/// Any fault of the database.
pub async fn note_message_limit(relay: &RelayOptions) -> Result<(), Fault> {
    let Some(bytes) = waljet_jetstream::largest_message(&relay.nats, &relay.stream.stream).await else { return Ok(()) };
    waljet_postgres::note_message_limit(&relay.source, bytes).await
}

/// Creates the objects for timers, and for the dispatcher and webhooks if they are wanted.
async fn create_parts(config: &Config, request: &InitRequest, reporter: &dyn StepReporter) -> Result<(), Failure> {
    let (database, roles) = (&config.relay.source.connect, &request.roles);
    let checked = |result| if request.is_command { result } else { unless_outdated(result) };
    checked(timers::create(&config.relay, request, reporter).await.map_err(Failure::from))?;
    if request.with.dispatch {
        checked(consumer(database, &roles.of_workers(), reporter).await)?;
    }
    if request.with.deliver || config.deliver.is_used() {
        checked(webhooks(config, roles, reporter).await)?;
    }
    Ok(())
}

/// Writes all steps as SQL. The stream's settings are comments, so that psql can run the whole text.
///
/// # Errors
///
/// The request does not fit the configuration.
pub fn sql(config: &Config, request: &InitRequest) -> Result<String, Failure> {
    let relay = &patterns::without_matches(&config.relay);
    let mut text = format!("{}\n\n", waljet_postgres::subscribers::WARNING_SQL);
    // Only the database knows which tables match, and a slot without them would skip their rows.
    let create_slot = !relay.outbox.has_patterns();
    if !create_slot {
        text.push_str(
            "-- Run waljet init afterwards: it adds the tables that match a pattern, and creates the slot.\n\n",
        );
    }
    let options = ProvisionOptions { only_if_empty: !request.skip_existing, create_slot, ..request.options(relay)? };
    for statement in waljet_postgres::plan(&options) {
        text.push_str(&format!("-- {}\n{}\n\n", statement.what, statement.sql.trim_end()));
    }
    text.push_str(&timers::part_sql(relay));
    text.push_str(&request.roles.sql(relay, &options));
    text.push_str(&timers::grants_sql(relay, request));
    let (name, settings) = (&relay.stream.stream, serde_json::json!(waljet_jetstream::plan(&relay.stream, None)));
    text.push_str(&format!(
        "-- stream {}, as a file for nats stream add {name} --config FILE:\n",
        serde_json::json!(name)
    ));
    for line in format!("{settings:#}").lines() {
        text.push_str(&format!("-- {line}\n"));
    }
    if request.with.dispatch {
        text.push_str(&consumer_sql(&request.roles.of_workers()));
    }
    if request.with.deliver || config.deliver.is_used() {
        text.push_str(&webhooks_sql(config, &request.roles));
    }
    Ok(text)
}

/// Returns the grants that the role of `--grant-to` gets for the relay itself.
pub(crate) fn grants_of_relay(relay: &RelayOptions) -> Result<Vec<Grant>, Failure> {
    Ok(relay_grants(&InitRequest::default().options(relay)?, cleans_up(relay)))
}

impl InitRequest {
    fn failover(&self) -> Failover {
        if self.failover { Failover::On } else { Failover::Off }
    }

    /// Returns what must exist in the database.
    fn options(&self, relay: &RelayOptions) -> Result<ProvisionOptions, Failure> {
        if self.failover && relay.polls() {
            let fault = halt(CONFIG_CONFLICT, "--failover applies only to a slot, and postgres.source is \"poll\"");
            return Err(Failure::usage([fault.hint("omit --failover: standbys get the checkpoint with the tables")]));
        }
        let source = &relay.source;
        let form = if self.partitioned { TableForm::Partitioned } else { TableForm::Plain };
        let standard_columns = Columns::waljet();
        let is_standard = |column: &str| standard_columns.required().any(|name| name == column);
        let table = |(table, name): (&OutboxTable, &TableName)| {
            // Ignore the columns that only templates use: they may be optional columns of waljet's own table.
            let fields = Columns { in_templates: Vec::new(), ..Columns::clone(&table.columns) };
            // `init` can create only a table that has waljet's own columns.
            let can_create =
                !relay.outbox.is_matched(table) && !fields.has_whole_type() && fields.required().all(is_standard);
            ProvisionTable { name: name.clone(), form: can_create.then_some(form) }
        };
        let tables = relay.tables().map(table).collect();
        let options = ProvisionOptions::new(source.connect.clone(), tables, &source.publication, &source.slot);
        Ok(ProvisionOptions {
            patterns: source.patterns.clone(),
            message_prefix: relay.outbox.message_prefix.clone(),
            polled: source.polled.clone(),
            index: !self.without_index,
            failover: self.failover(),
            create_wait: self.create_wait(),
            checkpoint: relay.checkpoint.store == CheckpointStore::Postgres,
            dead_letters: relay.dead_letter_store == DeadLetterStore::Postgres,
            ..options
        })
    }

    fn create_wait(&self) -> Duration {
        if self.is_command { DEFAULT_CREATE_TIMEOUT } else { LONG_CREATE_TIMEOUT }
    }

    /// Like [`options`](Self::options), but leaves the slot out if a backfill or the relay creates it.
    fn options_for_now(&self, relay: &RelayOptions) -> Result<ProvisionOptions, Failure> {
        let create_slot = !self.backfill && !self.postpones_slot && !self.keeps_position;
        Ok(ProvisionOptions { create_slot, ..self.options(relay)? })
    }

    /// Names the command that follows a complete setup.
    fn advise_check(&self, relay: &RelayOptions, reporter: &dyn Reporter) {
        let other = self.roles.grant_to.as_ref().filter(|role| *role != relay.source.connect.user());
        let who = other.map(|role| format!(", as role {role:?}")).unwrap_or_default();
        reporter.advise(&hint!("next{who}: {}", self.with.command("check")));
    }

    /// Returns the flags with which a superuser can repeat this request for the role `caller`. If the request has no
    /// `--grant-to`, they grant the relay's privileges to `caller`.
    fn superuser_flags(&self, caller: &str) -> String {
        self.flags(Some(caller))
    }

    /// Returns the flags that repeat the request. `grant_to` is the role for a request that names none.
    fn flags(&self, grant_to: Option<&str>) -> String {
        let flags = [
            self.partitioned.then(|| "--partitioned".to_owned()),
            self.failover.then(|| "--failover".to_owned()),
            self.backfill.then(|| "--backfill".to_owned()),
            self.condition.as_deref().map(|condition| shell_option("--where", condition)),
            (self.skip_existing && self.is_command).then(|| "--skip-existing".to_owned()),
            self.timers.then(|| "--timers".to_owned()),
            self.with.flag(),
            self.roles.grant_to.as_deref().or(grant_to).map(|role| shell_option("--grant-to", role)),
            self.roles.producer.as_deref().map(|role| shell_option("--producer", role)),
        ];
        flags.into_iter().flatten().collect::<Vec<_>>().join(" ")
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use super::*;
    use waljet_config::parsed;

    #[test]
    fn what_is_printed_is_sql_with_the_stream_in_comments() {
        let config = parsed("[postgres]\nurl = \"postgres://a@b/c\"\n");
        let text = sql(&config, &InitRequest::default()).unwrap();
        let order = [
            "-- schema public\n",
            "-- table public.outbox\n",
            "-- table waljet.checkpoint\n",
            "-- table waljet.dead_letter\n",
            "-- publication waljet\n",
            "-- slot waljet\n",
            "-- stream \"OUTBOX\"",
        ];
        let offsets: Vec<usize> = order.iter().map(|start| text.find(start).unwrap()).collect();
        assert!(offsets.is_sorted(), "{text}");
        let stream = &text[offsets[6]..];
        assert!(stream.lines().all(|line| line.starts_with("-- ")), "{stream}");
        assert!(stream.contains("\"outbox.>\""), "{stream}");
    }
}
