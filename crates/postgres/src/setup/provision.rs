//! `waljet init`: creates the missing objects of a relay.
//!
//! `plan` lists the steps as SQL, and `init` runs those that are needed, under a lock. The order is: outbox tables, the
//! relay's own tables, publication, slot. With another order, the server could skip rows. A polling relay gets
//! triggers, an index and its first checkpoint (its stored position) instead of publication and slot.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use waljet_event::Position;
use waljet_fault::Remedy::Init;
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};
use waljet_schema::{MARK_OUTBOX, OWN_RELATIONS, RELAY, dollar_quoted, private_statement, relations_of};

use crate::connect::control_connection::ControlConnection;
use crate::connect::options::ConnectOptions;
use crate::connect::row::{flag, text};
use crate::error::{MESSAGE_PREFIX, PRIVILEGE, hint_for};
use crate::options::{Patterns, PolledTable, SourceOptions, SourceTable, TableName};
use crate::setup::init_lock::acquire_init_lock;
pub use crate::setup::init_lock::set_up_alone;
use crate::setup::install::{StepOutcome, StepResult};
use crate::setup::polling::conditions::Conditions;
use crate::setup::polling::objects::{self, ROUND_TABLE};
use crate::setup::publication::{Membership, Published};
use crate::setup::slot::{DEFAULT_CREATE_TIMEOUT, Failover};
use crate::setup::{install, matching_tables, publication, published_updates, slot, slot_order};
use crate::sql::{quote_ident, quote_literal, suffixed};
use crate::store::checkpoint::CHECKPOINT_TABLE;
use crate::store::dead_letter::DEAD_LETTER_TABLE;

const OUTBOX: &str = include_str!("../../../../migrations/0001_outbox.up.sql");
const OUTBOX_PARTITIONED: &str = include_str!("../../../../migrations/alternatives/0001_outbox_partitioned.up.sql");

const CHECKPOINT: &str = include_str!("../../../../migrations/0003_checkpoint.up.sql");
/// Adds the column `stream_event`, which [`CHECKPOINT`] does not create.
const CHECKPOINT_EVENT: &str = include_str!("../../../../migrations/0006_checkpoint_event.up.sql");
const EMIT: &str = include_str!("../../../../migrations/0005_emit.up.sql");
const DEAD_LETTER: &str = include_str!("../../../../migrations/0004_dead_letter.up.sql");

/// The table name in the migrations. The names of their other relations start with it.
const MIGRATION_TABLE: &str = "public.outbox";

/// The part of the migration that defines the prefix of messages.
const MIGRATION_PREFIX: &str = "RETURN 'outbox'::text;";

/// The objects to create.
#[derive(Clone, Debug)]
pub struct ProvisionOptions {
    /// The database. The role must be allowed to create the objects.
    pub connect: ConnectOptions,
    /// The outbox tables.
    pub tables: Vec<ProvisionTable>,
    /// The patterns, and which of the tables match them.
    pub patterns: Patterns,
    /// The prefix of logical messages that are events. If it is set, functions that write such messages are created.
    pub message_prefix: Option<String>,
    /// The publication's name.
    pub publication: String,
    /// The slot's name.
    pub slot: String,
    /// Whether standbys copy the slot.
    pub failover: Failover,
    /// How long to wait for older transactions when the slot is created.
    pub create_wait: Duration,
    /// Whether to create the table for the checkpoint.
    pub checkpoint: bool,
    /// Whether to create the tables for dead letters.
    pub dead_letters: bool,
    /// Whether to create the slot, or the first checkpoint of a polling relay. A backfill creates it itself.
    pub create_slot: bool,
    /// Whether the printed plan creates the slot or the first checkpoint only if the outbox tables are empty.
    pub only_if_empty: bool,
    /// Whether to create only the tables, so that the source can be chosen later.
    pub tables_only: bool,
    /// The outbox tables, if they are polled. In that case, there is neither a publication nor a slot.
    pub polled: Option<Vec<PolledTable>>,
    /// Whether polled tables get their index. Small ones work without it.
    pub index: bool,
    /// The last event in the stream. If there is one, a polling relay starts with a gap: events may be missing.
    pub last_stored: Option<Position>,
}

/// An outbox table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProvisionTable {
    /// The table's name.
    pub name: TableName,
    /// The form of a new table. `None` if another program creates the table, so that it must already exist.
    pub form: Option<TableForm>,
}

/// The form of a new table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TableForm {
    /// An ordinary table.
    #[default]
    Plain,
    /// Partitioned by `created_at`.
    Partitioned,
}

impl ProvisionOptions {
    /// Creates options with the defaults.
    #[must_use]
    pub fn new(
        connect: ConnectOptions,
        tables: Vec<ProvisionTable>,
        publication: impl Into<String>,
        slot: impl Into<String>,
    ) -> Self {
        Self {
            connect,
            tables,
            patterns: Patterns::default(),
            message_prefix: None,
            publication: publication.into(),
            slot: slot.into(),
            failover: Failover::Off,
            create_wait: DEFAULT_CREATE_TIMEOUT,
            checkpoint: true,
            dead_letters: true,
            create_slot: true,
            only_if_empty: false,
            tables_only: false,
            polled: None,
            index: true,
            last_stored: None,
        }
    }

    /// Returns the source options of a relay that reads these tables, as far as they concern the publication.
    pub(crate) fn source(&self) -> SourceOptions {
        let table = |table: &ProvisionTable| SourceTable {
            name: table.name.clone(),
            columns: Arc::default(),
            assumed: Arc::default(),
            further: Arc::default(),
            earlier: [].into(),
            plain_ids: true,
        };
        let tables = self.tables.iter().map(table).collect();
        SourceOptions {
            polled: self.polled.clone(),
            patterns: self.patterns.clone(),
            ..SourceOptions::new(self.connect.clone(), &self.slot, &self.publication, tables)
        }
    }
}

/// One step of the plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Statement {
    kind: StepKind,
    /// The object that it creates, for example `table public.outbox`.
    pub what: String,
    /// One or more statements, each ending with a semicolon.
    pub sql: String,
}

/// The kind of object that a step creates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StepKind {
    /// The schema of the table with this index.
    Schema(usize),
    Table(usize),
    /// The functions that write events as logical messages.
    Emit,
    Checkpoint,
    DeadLetters,
    /// The migrations after version 1. Only the printed plan needs them, since each step that runs includes them.
    Upgrades,
    Publication,
    Slot,
    /// The tables of a polling relay.
    Rounds,
    /// Index and trigger of the polled table with this index.
    Polled(usize),
    FirstCheckpoint,
}

/// Returns all steps as SQL, for people and for other tools. [`init`] runs only those that are needed.
#[must_use]
pub fn plan(options: &ProvisionOptions) -> Vec<Statement> {
    let mut plan = Vec::new();
    let mut add = |kind, what: String, sql: String| plan.push(Statement { kind, what, sql });
    let mut schemas = HashSet::new();
    for (index, ProvisionTable { name, form }) in options.tables.iter().enumerate() {
        let Some(form) = form else { continue };
        if schemas.insert(&name.schema) {
            let sql = format!("CREATE SCHEMA IF NOT EXISTS {};", quote_ident(&name.schema));
            add(StepKind::Schema(index), format!("schema {}", name.schema), sql);
        }
        // If the slot is only created later, services may insert rows before it exists. Mark the table as new, so that
        // those rows are known to have been written here and not loaded from a dump.
        let mark = if options.create_slot { "" } else { MARK_OUTBOX };
        add(StepKind::Table(index), format!("table {name}"), table_sql(name, *form) + mark);
    }
    if options.checkpoint {
        let sql = own_tables_sql(&format!("{CHECKPOINT}\n{CHECKPOINT_EVENT}"));
        add(StepKind::Checkpoint, format!("table {CHECKPOINT_TABLE}"), sql);
    }
    if options.dead_letters {
        add(StepKind::DeadLetters, format!("table {DEAD_LETTER_TABLE}"), own_tables_sql(DEAD_LETTER));
    }
    if let Some(prefix) = &options.message_prefix {
        add(StepKind::Emit, "functions waljet.emit and waljet.emit_bytes".to_owned(), emit_sql(prefix));
    }
    if options.polled.is_some() {
        add(StepKind::Rounds, format!("table {ROUND_TABLE}"), own_tables_sql(objects::MIGRATION));
    }
    if options.checkpoint || options.dead_letters || options.message_prefix.is_some() {
        add(StepKind::Upgrades, "version of the relay's tables".to_owned(), own_tables_sql(RELAY.sql));
    }
    if options.tables_only {
        return plan;
    }
    let is_empty = |table: &ProvisionTable| format!("NOT EXISTS (SELECT FROM {})", table.name.quoted());
    let (mut note, mut guard) = ("", String::new());
    if options.only_if_empty && !options.tables.is_empty() {
        note = "-- This would skip existing rows, so it does nothing if there are any. Run waljet init in that case.\n";
        guard = format!(" WHERE {}", options.tables.iter().map(is_empty).collect::<Vec<_>>().join(" AND "));
    }
    if let Some(tables) = &options.polled {
        let made = if options.index { "index, trigger" } else { "trigger" };
        for (index, table) in tables.iter().enumerate() {
            let what = format!("{made} and sequence without cache of table {}", table.name);
            add(StepKind::Polled(index), what, objects::table_sql(table));
        }
        if options.create_slot {
            let name = &options.slot;
            let sql = format!("{note}{}", objects::start_sql(name, tables, options.last_stored.is_some(), &guard));
            add(StepKind::FirstCheckpoint, format!("checkpoint {name}"), sql);
        }
        return plan;
    }
    let names: Vec<&TableName> = options.tables.iter().map(|table| &table.name).collect();
    let mut sql = publication::create_statement(&options.publication, &names) + ";";
    sql += "\n-- Also publish updates, unless PostgreSQL would then reject them for lack of a replica identity.\n";
    sql += &published_updates::add_statement(&options.publication, !options.patterns.is_empty());
    add(StepKind::Publication, format!("publication {}", options.publication), sql);
    if options.create_slot {
        let mut sql = slot::create_statement(&options.slot, options.failover) + &guard;
        if !guard.is_empty() {
            // Creating a slot waits for open transactions, whose rows the guard has not seen and the slot will not send.
            // Each statement of the block takes a new snapshot.
            let name = quote_literal(&options.slot);
            let block = format!(
                "BEGIN PERFORM FROM ({sql}) created; IF FOUND AND NOT EXISTS (SELECT{guard}) THEN \
                 PERFORM pg_drop_replication_slot({name}); END IF; END"
            );
            sql = format!("DO {}", dollar_quoted(&block));
        }
        let sql = format!("{note}{sql};");
        add(StepKind::Slot, format!("slot {}", options.slot), sql);
    }
    plan
}

/// Returns the tables that [`init`] creates if they are missing. Of each group of tables, only one is named.
#[must_use]
pub fn tables(options: &ProvisionOptions) -> Vec<TableName> {
    plan(options).iter().filter_map(|step| step.table(options)).collect()
}

/// Returns the SQL that creates or upgrades only the tables of the [`plan`]. It can be repeated, and it also runs on a
/// subscriber.
#[must_use]
pub fn tables_sql(options: &ProvisionOptions) -> String {
    let write = |step: &Statement| {
        let sql = match (step.table(options), step.kind) {
            (Some(table), _) => {
                let create =
                    format!("BEGIN IF {} IS NULL THEN EXECUTE {}; END IF; END", table.oid(), dollar_quoted(&step.sql));
                format!("DO {};", dollar_quoted(&create))
            }
            (None, StepKind::Upgrades) => step.sql.clone(),
            (None, StepKind::Schema(index)) => {
                // `IF NOT EXISTS` needs the privilege even if the schema exists.
                let name = quote_literal(&quote_ident(&options.tables[index].name.schema));
                let create = format!("BEGIN IF to_regnamespace({name}) IS NULL THEN {} END IF; END", step.sql);
                format!("DO {};", dollar_quoted(&create))
            }
            (None, _) => return None,
        };
        Some(format!("-- {}\n{}\n\n", step.what, sql.trim_end()))
    };
    plan(options).iter().filter_map(write).collect()
}

impl Statement {
    /// Returns the first table that the step creates.
    fn table(&self, options: &ProvisionOptions) -> Option<TableName> {
        match self.kind {
            StepKind::Table(index) => Some(options.tables[index].name.clone()),
            StepKind::Checkpoint => CHECKPOINT_TABLE.parse().ok(),
            StepKind::DeadLetters => DEAD_LETTER_TABLE.parse().ok(),
            StepKind::Rounds => ROUND_TABLE.parse().ok(),
            _ => None,
        }
    }
}

/// Creates missing objects, and reports each step to `each` as soon as it is done. Existing objects are checked, and
/// only waljet's own are brought up to date. [`check_init`](crate::check_init) finds out beforehand whether all steps are possible.
///
/// # Errors
///
/// A step failed, or an existing object cannot be used. The hint contains the fix. Earlier steps stay done.
pub fn init<'a>(
    options: &'a ProvisionOptions,
    each: &'a mut dyn FnMut(&StepResult),
) -> LocalBoxFuture<'a, Result<(), Fault>> {
    Box::pin(run_steps(options, each))
}

async fn run_steps(options: &ProvisionOptions, mut each: impl FnMut(&StepResult)) -> Result<(), Fault> {
    slot::validate_name(&options.slot)?;
    let _lock = acquire_init_lock(&options.connect, options.create_wait).await?;
    let control = ControlConnection::connect(&options.connect).await?;
    // PostgreSQL rejects a partitioned table if default_tablespace names the default tablespace of the database.
    let tablespace = "SELECT FROM pg_database d JOIN pg_tablespace t ON t.oid = d.dattablespace \
                      WHERE d.datname = current_database() AND t.spcname = current_setting('default_tablespace')";
    if !control.rows("check the default tablespace", tablespace).await?.is_empty() {
        control.set(&[("default_tablespace", "")]).await?;
    }
    install::usable(&control, RELAY).await?;
    let (source, before) = (options.source(), Published::read(&control, &options.source()).await?);
    let created_if = |created| if created { StepOutcome::Created } else { StepOutcome::Existed };
    let mut polled = Vec::new();
    for step in plan(options) {
        let outcome = match step.kind {
            StepKind::Schema(index) => create_schema(&control, &options.tables[index].name.schema, &step).await?,
            StepKind::Table(index) => {
                create_table(&control, &options.tables[index].name, &before.all[index], &step).await?
            }
            StepKind::Emit => create_emit(&control, options, &step).await?,
            StepKind::Checkpoint => create_own(&control, CHECKPOINT_TABLE, "checkpoint.store", &step).await?,
            StepKind::DeadLetters => create_own(&control, DEAD_LETTER_TABLE, "dead_letter.store", &step).await?,
            StepKind::Upgrades => continue,
            StepKind::Publication => create_publication(&control, options, &step).await?,
            StepKind::Slot => create_slot(&control, options).await?,
            StepKind::Rounds if objects::is_migrated(&control).await? => StepOutcome::Existed,
            StepKind::Rounds => create(&control, &step).await?,
            StepKind::Polled(index) => {
                // The earlier steps have created the missing tables.
                if polled.is_empty() {
                    polled = Conditions::read_all(&control, source.polled_tables(), None).await?;
                }
                match &polled[index] {
                    Some(found) => created_if(objects::prepare_table(&control, found, options.index).await?),
                    None => StepOutcome::Existed,
                }
            }
            StepKind::FirstCheckpoint => {
                let stored = control.value_as_owner("store the first checkpoint", &["checkpoint", "round"], &step.sql);
                created_if(stored.await?.is_some())
            }
        };
        let table =
            if let StepKind::Table(index) = step.kind { Some(options.tables[index].name.clone()) } else { None };
        each(&StepResult { what: step.what, outcome, table });
    }
    if options.polled.is_none() && !options.tables_only {
        Box::pin(super::polling::commit_order::drop_triggers(&control, &source)).await?;
    }
    Ok(())
}

/// The hint for a missing table that waljet does not create.
pub(crate) const OTHER_PROGRAM: &str = "let the program that writes to the table create it: waljet init creates only \
    tables with the columns of preset \"waljet\"";

/// Runs the statements of a step in one transaction.
async fn create(control: &ControlConnection, step: &Statement) -> Result<StepOutcome, Fault> {
    let created =
        if matches!(step.kind, StepKind::Emit | StepKind::Checkpoint | StepKind::DeadLetters | StepKind::Rounds) {
            install::create_for_relay(control, &step.what, &step.sql).await
        } else {
            control.rows(&format!("create {}", step.what), &step.sql).await.map(drop)
        };
    let hint =
        hint!("have a role with this privilege run the output of {}, then run {} again", command("init --print"), Init);
    created.map(|()| StepOutcome::Created).map_err(|fault| hint_for(PRIVILEGE, fault, hint))
}

async fn create_schema(control: &ControlConnection, schema: &str, step: &Statement) -> Result<StepOutcome, Fault> {
    // Check first, because IF NOT EXISTS needs the privilege even if the schema exists.
    let sql = format!("SELECT EXISTS (SELECT FROM pg_namespace WHERE nspname = {}) AS present", quote_literal(schema));
    if flag(&control.row(&format!("look for schema {schema}"), &sql).await?, "present") {
        return Ok(StepOutcome::Existed);
    }
    create(control, step).await
}

async fn create_table(
    control: &ControlConnection,
    table: &TableName,
    state: &Membership,
    step: &Statement,
) -> Result<StepOutcome, Fault> {
    if state.kind.is_some() {
        return state.table_fault(table).map_or(Ok(StepOutcome::Existed), Err);
    }
    create(control, step).await
}

/// Creates a table that only the relay uses. `key` is the setting that selects another store.
async fn create_own(
    control: &ControlConnection,
    table: &str,
    key: &str,
    step: &Statement,
) -> Result<StepOutcome, Fault> {
    let name: TableName = table.parse()?;
    // A cast to regclass would need a privilege on the schema.
    let sql = format!("SELECT {} IS NOT NULL AS present", name.oid());
    if flag(&control.row(&format!("look for {}", step.what), &sql).await?, "present") {
        return disable_row_security(control).await.map(|()| StepOutcome::Existed);
    }
    let hint =
        hint!("have the owner of the database run the output of {}, or set {key} = \"nats\"", command("init --print"));
    create(control, step).await.map_err(|fault| fault.hint(hint))
}

/// Disables row-level security on the relay's tables if there is no policy. An event trigger may have enabled it.
/// Without a policy, it hides all rows from everybody except the owner.
async fn disable_row_security(control: &ControlConnection) -> Result<(), Fault> {
    let sql = "SELECT format('ALTER TABLE %s DISABLE ROW LEVEL SECURITY', c.oid::regclass) AS sql FROM pg_class c \
               JOIN pg_namespace n ON n.oid = c.relnamespace \
               WHERE n.nspname = 'waljet' AND c.relkind = 'r' AND c.relrowsecurity \
               AND (c.relname IN ('checkpoint', 'round') OR starts_with(c.relname, 'dead_letter')) \
               AND pg_has_role(c.relowner, 'USAGE') AND NOT EXISTS (SELECT FROM pg_policy WHERE polrelid = c.oid)";
    for row in control.rows("check row-level security of the relay's tables", sql).await? {
        control.rows("disable row-level security of the relay's tables", text(&row, "sql")).await?;
    }
    Ok(())
}

/// Creates the functions that write logical messages, or replaces older ones. Existing functions must use the
/// configured prefix.
async fn create_emit(
    control: &ControlConnection,
    options: &ProvisionOptions,
    step: &Statement,
) -> Result<StepOutcome, Fault> {
    let bodies = "SELECT p.proname AS name, p.prosrc AS body, pg_get_function_sqlbody(p.oid) AS expression \
                  FROM pg_proc p JOIN pg_namespace n ON n.oid = p.pronamespace \
                  WHERE n.nspname = 'waljet' AND p.proname IN ('message_prefix', 'check_event', 'emit', 'emit_bytes')";
    let existing = control.rows("look for waljet.emit", bodies).await?;
    let Some(prefix) = existing.iter().find(|function| text(function, "name") == "message_prefix") else {
        return create(control, step).await;
    };
    // Parse the prefix from the function's definition. Calling it would run its owner's code as this role.
    let definition = [text(prefix, "expression"), text(prefix, "body")].concat();
    let literal = definition.split_once('\'').and_then(|(_, rest)| rest.rsplit_once('\''));
    let found = literal.map(|(inner, _)| inner.replace("''", "'")).unwrap_or_default();
    let wanted = options.message_prefix.as_deref().unwrap_or_default();
    if found != wanted {
        let what =
            format!("waljet.emit writes messages with the prefix {found:?}, but outbox.message_prefix is {wanted:?}");
        return Err(Fault::new(MESSAGE_PREFIX, what).hint(prefix_sql(wanted)));
    }
    // The functions are current if the migration contains each of their bodies.
    if existing.iter().all(|function| EMIT.contains(text(function, "body"))) {
        return Ok(StepOutcome::Existed);
    }
    create(control, step).await.map(|_| StepOutcome::Replaced)
}

async fn create_publication(
    control: &ControlConnection,
    options: &ProvisionOptions,
    step: &Statement,
) -> Result<StepOutcome, Fault> {
    let source = options.source();
    let mut published = Published::read(control, &source).await?;
    if published.exists() {
        // Updates go before such a table comes, so that none of its own fails meanwhile.
        let has_unfit_table = matching_tables::has_unfit_table(control, &source, &published).await?;
        let adjust = async |published: &Published| {
            published_updates::adjust(control, &source, published, has_unfit_table, options.checkpoint).await
        };
        if has_unfit_table && adjust(&published).await? {
            published = Published::read(control, &source).await?;
        }
        let has_added = Box::pin(matching_tables::add(control, &source, &published)).await?;
        if has_added {
            published = Published::read(control, &source).await?;
        }
        if let Some(fault) = published.fault(&source) {
            return Err(fault);
        }
        let is_changed = adjust(&published).await?;
        return Ok(if is_changed || has_added { StepOutcome::Replaced } else { StepOutcome::Existed });
    }
    let mut step = step.clone();
    if slot::read(control, &options.slot).await?.is_none() {
        step.sql.push_str(&slot_order::comment_statement(&options.publication, &options.slot));
    }
    create(control, &step).await
}

async fn create_slot(control: &ControlConnection, options: &ProvisionOptions) -> Result<StepOutcome, Fault> {
    if let Some(state) = slot::read_created(control, &options.slot, options.create_wait).await? {
        return state.unusable(options.connect.dbname()).map_or(Ok(StepOutcome::Existed), Err);
    }
    slot::create_with(control, &options.connect, &options.slot, options.failover, options.create_wait).await?;
    Ok(StepOutcome::Created)
}

fn table_sql(table: &TableName, form: TableForm) -> String {
    let migration = match form {
        TableForm::Plain => OUTBOX,
        TableForm::Partitioned => OUTBOX_PARTITIONED,
    };
    private_statement(&relations_of(&table.oid()), &substitute(&as_one_step(migration), table))
}

fn own_tables_sql(migration: &str) -> String {
    private_statement(OWN_RELATIONS, &as_one_step(migration))
}

/// Removes empty lines before comments. In the printed plan, a comment after an empty line begins the next step.
fn as_one_step(migration: &str) -> String {
    migration.replace("\n\n-- ", "\n-- ")
}

/// Returns the statement that defines the prefix of messages.
fn prefix_sql(prefix: &str) -> String {
    format!(
        "CREATE OR REPLACE FUNCTION waljet.message_prefix() RETURNS \
         text LANGUAGE sql IMMUTABLE PARALLEL SAFE RETURN {}::text;",
        quote_literal(prefix)
    )
}

fn emit_sql(prefix: &str) -> String {
    EMIT.replace(MIGRATION_PREFIX, &format!("RETURN {}::text;", quote_literal(prefix)))
}

/// Replaces the table's name in a migration, also in literals.
fn substitute(migration: &str, table: &TableName) -> String {
    let mut sql = String::with_capacity(migration.len());
    let mut rest = migration;
    while let Some((before, after)) = rest.split_once(MIGRATION_TABLE) {
        let end = after.find(|c: char| !(c.is_ascii_alphanumeric() || c == '_')).unwrap_or(after.len());
        let (suffix, tail) = after.split_at(end);
        let name = TableName::new(table.schema.clone(), suffixed(&table.name, suffix)).quoted();
        sql.push_str(before);
        // In a literal, as in nextval('…'), single quotes are doubled.
        if before.ends_with('\'') {
            sql.push_str(&name.replace('\'', "''"));
        } else {
            sql.push_str(&name);
        }
        rest = tail;
    }
    sql.push_str(rest);
    sql
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a failed parse fails the test")]
mod tests {
    use super::*;

    #[test]
    fn another_name_takes_the_place_of_every_relation() {
        let table = TableName::new("My \"App", "it's");
        let sql = substitute("A public.outbox.seq, public.outbox_default; nextval('public.outbox_seq') x", &table);
        assert_eq!(
            sql,
            "A \"My \"\"App\".\"it's\".seq, \"My \"\"App\".\"it's_default\"; nextval('\"My \"\"App\".\"it''s_seq\"') x"
        );
        for form in [TableForm::Plain, TableForm::Partitioned] {
            assert!(!table_sql(&table, form).contains(MIGRATION_TABLE));
        }
    }

    #[test]
    fn a_long_name_has_room_for_what_follows_it() {
        let long = "é".repeat(31) + "x";
        assert_eq!(suffixed(&long, ""), long);
        assert_eq!(suffixed(&long, "_default"), "é".repeat(27) + "_default");
        assert_eq!(suffixed("outbox", "_seq"), "outbox_seq");
    }

    /// A database with another encoding rejects characters that it does not have, even in comments. And a table name
    /// may contain a line break, which would end a comment.
    #[test]
    fn migrations_are_ascii_and_name_the_table_in_statements_only() {
        for migration in
            [OUTBOX, OUTBOX_PARTITIONED, CHECKPOINT, DEAD_LETTER, EMIT, waljet_schema::INBOX.sql, objects::MIGRATION]
        {
            assert!(migration.is_ascii());
            let comments = migration.lines().filter_map(|line| line.split_once("--"));
            assert!(comments.into_iter().all(|(_, comment)| !comment.contains(MIGRATION_TABLE)));
        }
    }

    #[test]
    fn the_plan_creates_the_publication_before_the_slot() {
        let connect = ConnectOptions::parse("host=h user=u").unwrap();
        let table = |name: &str, form| ProvisionTable { name: TableName::new("public", name), form };
        let tables = vec![table("outbox", Some(TableForm::Plain)), table("theirs", None)];
        let mut options = ProvisionOptions::new(connect, tables, "p", "s");
        options.message_prefix = Some("it's".into());
        let what: Vec<_> = plan(&options).into_iter().map(|step| step.what).collect();
        assert_eq!(
            what,
            [
                "schema public",
                "table public.outbox",
                "table waljet.checkpoint",
                "table waljet.dead_letter",
                "functions waljet.emit and waljet.emit_bytes",
                "version of the relay's tables",
                "publication p",
                "slot s"
            ]
        );
        let sql: Vec<String> = plan(&options).into_iter().map(|step| step.sql).collect();
        assert!(sql[4].contains("RETURN 'it''s'::text;") && !sql[4].contains(MIGRATION_PREFIX));
        assert!(sql[6].contains("FOR TABLE \"public\".\"outbox\", \"public\".\"theirs\" WITH"), "{}", sql[6]);
    }
}
