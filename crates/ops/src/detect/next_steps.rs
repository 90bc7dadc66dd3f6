//! The last part of the output of `waljet config detect`: the steps for migrating from the user's present relay, and
//! warnings about events that could be lost or sent early.
//!
//! That relay either reads a replication slot, which waljet can take over, or is a poller. A poller leaves unsent rows,
//! which its "sent mark" (a column such as `published_at`) identifies, and `waljet init --backfill` publishes.

use waljet_config::detected::table_text;
use waljet_fault::hint::command;
use waljet_fault::{Hint, Remedy, counted, hint, shell_option, shell_word};
use waljet_postgres::{ConnectOptions, SqlSession, TableName, TableSample};

use super::mark::{self, SIDE_BY_SIDE};

/// The replication slots that matter for the migration.
#[derive(Debug)]
pub(super) enum Slots {
    /// The user has named an existing slot, which waljet takes over.
    Named,
    /// waljet creates its own slot. These other ones exist, and may belong to the present relay or to another program.
    Others(Vec<String>),
}

/// The state that waljet inherits from the current relay.
#[derive(Debug)]
pub(super) struct Handover {
    slots: Slots,
    /// The `--table` options with which the user has run `detect`.
    table_options: String,
    /// One entry for each table that has a sent mark: the condition for its unsent rows, if that is known.
    marks: Vec<Option<String>>,
    table_count: usize,
    /// Whether a poller holds back rows until a future time, which waljet would not do.
    has_rows_due_later: bool,
    due_warnings: Vec<String>,
}

impl Handover {
    /// Finds the sent marks, and counts the unsent rows that are due later.
    pub(super) async fn inspect(
        connect: &ConnectOptions,
        tables: &[TableSample],
        named: &[TableName],
        slots: Slots,
    ) -> Self {
        let mut marks = Vec::new();
        let mut due_warnings = Vec::new();
        let mut has_rows_due_later = false;
        for table in tables {
            let mark = mark::find(&table.columns).map(|mark| mark.unsent);
            // The SQL condition for unsent rows. If it is unknown, every row counts as unsent.
            let unsent = mark.as_ref().and_then(Option::as_deref).unwrap_or("true");
            for column in mark::due_times(&table.columns) {
                // Count in the database: the sample could miss the few scheduled rows of a large table.
                let (name, due) = (&table.name, &column.sql_name);
                let query = format!("SELECT count(*) FROM {} WHERE ({unsent}) AND {due} > now()", name.quoted());
                let count = async { SqlSession::read_only(connect).await?.first_column("count rows", &query).await };
                match count.await.map(|row| row.first().and_then(|count| count.parse().ok()).unwrap_or(0)) {
                    Ok(0) => {}
                    Ok(count) => {
                        has_rows_due_later = true;
                        due_warnings.push(format!(
                            "warning: {name} has {} with a future time in {:?}; waljet does not wait for that time, \
                             so keep your poller for such rows; see {SIDE_BY_SIDE}",
                            counted(count, "unsent row"),
                            column.name
                        ));
                    }
                    Err(fault) => due_warnings.push(format!(
                        "warning: unsent rows of {name} may be due later ({}); see {SIDE_BY_SIDE} unless this \
                         returns 0: {query}",
                        fault.summary()
                    )),
                }
            }
            marks.extend(mark);
        }
        let table_options = named.iter().map(|name| format!(" {}", shell_option("--table", &table_text(name))));
        let (table_options, table_count) = (table_options.collect(), tables.len());
        Self { slots, table_options, marks, table_count, has_rows_due_later, due_warnings }
    }

    /// Returns the notes and warnings that come before the steps.
    pub(super) fn lines(&self) -> Vec<String> {
        let inserts_only = "note: waljet publishes a row only when it is inserted: an UPDATE publishes nothing, and \
                            neither does an upsert of an existing row";
        let slots = self.other_slots().iter().map(|slot| {
            format!(
                "warning: slot {slot:?} may hold the only copy of unsent events; if it belongs to your present relay, \
                 take it over with --slot {slot}; never take the slot of another program, which would lose its changes"
            )
        });
        [inserts_only.to_owned()].into_iter().chain(self.due_warnings.iter().cloned()).chain(slots).collect()
    }

    /// Returns the migration commands, with comments between them. `stream` is the existing stream to verify.
    pub(super) fn next_steps(&self, stream: Option<&str>) -> Vec<Hint> {
        let detect = command(format!("config detect{}", self.table_options));
        let mut steps: Vec<_> = self.other_slots().iter().map(|slot| detect.clone().with_slot(slot, None)).collect();
        if !steps.is_empty() {
            steps.push("# continue below only if your present relay reads no slot".into());
        }
        if let Some(stream) = stream {
            steps.push("# see whether your present relay loses events, or sends other bodies (changed)".into());
            steps.push(command(format!("verify --since 24h --until 1m --against stream:{}", shell_word(stream))));
        }
        if matches!(self.slots, Slots::Named) {
            steps.push("# stop your present relay, but keep its slot and its publication".into());
            steps.push("# the slot has the events that it has not sent, even if their rows were deleted".into());
            steps.extend([command("init"), Remedy::StartRelay.into()]);
        } else if self.has_rows_due_later {
            steps.push(format!("# keep your poller for the rows that are due later: follow {SIDE_BY_SIDE}").into());
        } else {
            let (advice, init) = self.init_after_poller();
            steps.extend(["# stop your present relay".into(), hint!("# {}", advice), init, Remedy::StartRelay.into()]);
        }
        steps
    }

    fn other_slots(&self) -> &[String] {
        match &self.slots {
            Slots::Named => &[],
            Slots::Others(names) => names,
        }
    }

    /// Returns an explanation, and the `init` that publishes the rows that a poller has left.
    fn init_after_poller(&self) -> (Hint, Hint) {
        let backfill = |condition: &str| command(format!("init --backfill {}", shell_option("--where", condition)));
        // `--where` applies to all tables, so suggest a condition only if every table has the same one.
        let is_in_all_tables = |first| self.marks.iter().filter(|other| *other == first).count() == self.table_count;
        match self.marks.first() {
            Some(first @ Some(condition)) if is_in_all_tables(first) => (
                hint!("publish the rows that it has not sent; compare the condition with its query"),
                backfill(condition),
            ),
            Some(_) => (
                hint!("replace CONDITION with an SQL condition for the rows that it has not sent, in each table"),
                backfill("CONDITION"),
            ),
            None => (
                hint!(
                    "this publishes no existing row; if that relay deletes the rows that it has sent, run {}",
                    backfill("true")
                ),
                command("init --skip-existing"),
            ),
        }
    }
}
