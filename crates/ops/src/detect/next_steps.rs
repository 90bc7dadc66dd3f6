//! The last part of the output of `waljet config detect`: the steps for migrating from the user's present relay, and
//! warnings about events that could be lost or sent early.
//!
//! That relay either reads a replication slot, which waljet can take over, or is a poller. A poller leaves unsent rows,
//! which its "sent mark" (a column such as `published_at`) identifies, and `waljet init --backfill` publishes.

use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, Remedy, counted, hint, shell_option, shell_word};
use waljet_postgres::{ConnectOptions, SqlSession, TableSample};

use super::mark::{self, SIDE_BY_SIDE};
use super::placement::Placement;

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
    placement: Placement,
    /// The `--table` and `--stream` options with which the user has run `detect`.
    options: String,
    /// The names of the tables that waljet takes over.
    names: String,
    /// One entry for each table that has a sent mark: the condition for its unsent rows, if that is known.
    marks: Vec<Option<String>>,
    table_count: usize,
    /// Whether a poller holds back rows until a future time, which waljet would not do.
    has_rows_due_later: bool,
    due_warnings: Vec<String>,
}

impl Handover {
    /// Finds the sent marks of the tables that waljet takes over, and counts their unsent rows that are due later.
    pub(super) async fn inspect(
        connect: &ConnectOptions,
        tables: &[&TableSample],
        options: String,
        placement: Placement,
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
                let query = |table: &str| format!("SELECT count(*) FROM {table} WHERE ({unsent}) AND {due} > now()");
                let count = async {
                    let (session, mut all) = (SqlSession::read_only(connect).await?, 0);
                    for one in table.tables() {
                        let row = session.first_column("count rows", &query(&one.quoted())).await?;
                        all += row.first().and_then(|count| count.parse::<u64>().ok()).unwrap_or(0);
                    }
                    Ok::<_, Fault>(all)
                };
                match count.await {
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
                         returns 0: {}",
                        fault.summary(),
                        query(&table.tables().first().unwrap_or(name).quoted())
                    )),
                }
            }
            marks.extend(mark);
        }
        let names = Vec::from_iter(tables.iter().map(|table| table.name.to_string())).join(", ");
        Self { slots, placement, options, names, marks, table_count: tables.len(), has_rows_due_later, due_warnings }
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
    /// `other_streams` are the further streams of the present relay.
    pub(super) fn next_steps(&self, stream: Option<&str>, other_streams: &[&str]) -> Vec<Hint> {
        if self.placement == Placement::Existing {
            return self.steps_for_existing_relay();
        }
        let detect = command(format!("config detect{}", self.options));
        let mut steps: Vec<_> = self.other_slots().iter().map(|slot| detect.clone().with_slot(slot, None)).collect();
        if !steps.is_empty() {
            steps.push("# continue below only if your present relay reads no slot".into());
        }
        if self.placement == Placement::Separate {
            steps.push("# this relay runs beside others: save its configuration in a file of its own, and add --config FILE to each command".into());
        }
        if !other_streams.is_empty() {
            steps.push(
                format!(
                    "# before you stop your present relay, also prepare the relays of {}",
                    other_streams.join(", ")
                )
                .into(),
            );
        }
        if let Some(stream) = stream {
            steps.push("# see whether your present relay loses events, or sends other bodies (changed)".into());
            steps.push(command(format!("verify --since 24h --until 1m --against stream:{}", shell_word(stream))));
        }
        if matches!(self.slots, Slots::Named) {
            steps.push("# stop your present relay, but keep its slot and its publication".into());
            steps.push("# the slot has the events that it has not sent, even if their rows were deleted".into());
            if !other_streams.is_empty() {
                steps.push("# only one relay can take that slot: copy it for each other one now, with pg_copy_logical_replication_slot".into());
            }
            steps.extend([command("init"), Remedy::StartRelay.into()]);
        } else if self.has_rows_due_later {
            steps.push(format!("# keep your poller for the rows that are due later: follow {SIDE_BY_SIDE}").into());
        } else {
            let (advice, init) = self.init_after_poller();
            steps.extend([self.stop_poller(), hint!("# {}", advice), init, Remedy::StartRelay.into()]);
        }
        steps
    }

    /// Returns the steps that add the tables to a relay that is set up. `waljet verify` cannot compare them beforehand,
    /// because it takes the stream for waljet's own.
    fn steps_for_existing_relay(&self) -> Vec<Hint> {
        if self.has_rows_due_later {
            return vec![format!("# keep your poller for the rows that are due later: follow {SIDE_BY_SIDE}").into()];
        }
        let mut steps = vec![Hint::from("# replace the configuration of your running relay with this one")];
        if self.table_count > 0 {
            let (advice, init) = self.init_after_poller();
            steps.extend([self.stop_poller(), hint!("# {}", advice)]);
            steps.extend([
                "# if this prints an ALTER PUBLICATION statement, run that, and repeat the command".into(),
                init,
            ]);
        }
        steps.extend(["# stop your running relay, and start it again".into(), Remedy::StartRelay.into()]);
        steps
    }

    fn stop_poller(&self) -> Hint {
        match self.placement {
            Placement::New => "# stop your present relay".into(),
            _ => Hint::from(format!("# stop your present relay of {}", self.names)).escaped(),
        }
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
