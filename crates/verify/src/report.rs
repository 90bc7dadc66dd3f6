//! The result of `waljet verify`, which compares the outbox rows with the messages of a stream, as text and as JSON.
//!
//! A report has three kinds of findings. A *difference*, such as a missing or duplicated event, makes the command fail.
//! So does a *doubt*: a reason why the comparison is inconclusive. So does a row that is a dead letter. A *note* only
//! says what was not checked. With `--against`, the messages come from *another relay*, such as one that waljet
//! is to replace.

use serde::Serialize;
use serde_json::{Value, json};
use waljet_event::{Timestamp, headers};
use waljet_fault::hint::command;
use waljet_fault::{Hint, counted, hint};

use super::entry::SortEntry;
use super::metadata::MetadataChanges;
use super::schemas::MAX_LEVELS;

/// A kind of difference.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Difference {
    /// A row has no message, and nothing explains that.
    Missing,
    /// An id has more messages than rows.
    Duplicated,
    /// A message differs from its row.
    Changed,
    /// An event is stored after a later one of its aggregate.
    Reordered,
    /// A message of another relay has no row.
    Unexpected,
    /// A payload violates its schema.
    Invalid,
    /// A message has no row, because a failover or a restore has lost its transaction.
    LostCommit,
}

impl Difference {
    pub(super) const ALL: [Self; 7] = [
        Self::Missing,
        Self::Duplicated,
        Self::Changed,
        Self::Reordered,
        Self::Unexpected,
        Self::Invalid,
        Self::LostCommit,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Missing => "missing",
            Self::Duplicated => "duplicated",
            Self::Changed => "changed",
            Self::Reordered => "reordered",
            Self::Unexpected => "unexpected",
            Self::Invalid => "invalid",
            Self::LostCommit => "lost_commit",
        }
    }
}

/// What was compared and found. The names of the members are a contract.
#[derive(Debug, Default, Serialize)]
pub struct VerifyReport {
    pub(super) tables: Vec<String>,
    pub(super) against: String,
    /// The time span that was requested.
    pub(super) since: Option<Timestamp>,
    pub(super) until: Timestamp,
    /// The time span that the rows cover.
    first_row_at: Option<Timestamp>,
    last_row_at: Option<Timestamp>,
    pub(super) rows: RowCounts,
    pub(super) messages_without_row: u64,
    pub(super) messages_without_id: u64,
    /// The messages without a row that were stored during the comparison.
    #[serde(skip)]
    pub(super) new_messages: u64,
    /// The published events that the built-in NATS server of `waljet serve` has evicted, and whose rows are gone.
    pub(super) events_not_compared: u64,
    pub(super) schemas: Option<SchemaCounts>,
    /// What the comparison could not check.
    pub(super) notes: Vec<String>,
    /// Reasons why the comparison is inconclusive, even if it found no difference.
    pub(super) doubts: Vec<Hint>,
    /// A new table whose first rows the relay has yet to publish.
    #[serde(skip)]
    pub(super) new_table: Option<String>,
    /// For each kind of difference, in the order of `Difference::ALL`: how many there are, and the first `limit` of
    /// them.
    #[serde(skip)]
    found: [(u64, Vec<EventDifference>); Difference::ALL.len()],
    /// How the subjects and headers of another relay differ from those of waljet.
    #[serde(skip)]
    pub(super) metadata: MetadataChanges,
    /// How many differences of each kind are listed.
    #[serde(skip)]
    pub(super) limit: u64,
    /// How many of the missing events are still in the slot.
    #[serde(skip)]
    pub(super) overdue: u64,
    /// Whether the messages come from another relay.
    #[serde(skip)]
    pub(super) other_relay: bool,
    /// Whether any message has an id, also outside the time span.
    #[serde(skip)]
    pub(super) has_ids: bool,
    /// Whether any message has the id of a row.
    #[serde(skip)]
    pub(super) has_common_id: bool,
}

/// How many rows have each outcome. Rows in `total` that no other field counts are missing.
#[derive(Debug, Default, Serialize)]
pub(super) struct RowCounts {
    pub(super) total: u64,
    pub(super) stored: u64,
    pub(super) replayed: u64,
    pub(super) in_flight: u64,
    pub(super) dead_letters: u64,
    pub(super) discarded: u64,
    pub(super) dropped: u64,
    pub(super) expired: u64,
    /// Rows that another relay may have published, in messages that cannot be recognized.
    pub(super) unknown: u64,
}

/// The stored events that violate no schema.
#[derive(Debug, Default, Serialize)]
pub(super) struct SchemaCounts {
    pub(super) valid: u64,
    pub(super) without_schema: u64,
    /// The number of events whose payload could not be validated. `example` has the id of one of them.
    beyond_limits: u64,
    #[serde(skip)]
    example: Option<String>,
}

impl SchemaCounts {
    pub(super) fn add_beyond_limits(&mut self, id: &str) {
        self.beyond_limits += 1;
        self.example.get_or_insert_with(|| id.to_owned());
    }

    /// Returns a warning if some payloads were not validated.
    pub(super) fn doubt(&self) -> Option<String> {
        let (count, id) = (self.beyond_limits, self.example.as_ref()?);
        Some(format!(
            "payloads beyond the limits of --schemas were not validated ({count}, such as that of event {id:?}): \
             expected at most {MAX_LEVELS} levels of nesting, numbers below 1e308, and whole characters"
        ))
    }
}

/// One difference.
#[derive(Debug, Serialize)]
pub struct EventDifference {
    /// The kind of difference, such as "missing".
    pub kind: &'static str,
    /// The id of the event.
    pub id: String,
    /// The table of the event's row, if there are several tables.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub table: Option<String>,
    /// The sequence of the message, or the line of the file.
    pub sequence: Option<i64>,
    /// What differs.
    pub detail: String,
}

impl VerifyReport {
    /// Returns whether everything could be compared, no row is a dead letter, and there is no difference that can be
    /// repaired. Events of lost commits are ignored: they stay in the stream, and would fail every comparison until they
    /// expire.
    pub fn is_ok(&self) -> bool {
        self.differences() == self.count(Difference::LostCommit)
            && self.doubts.is_empty()
            && self.rows.dead_letters == 0
    }

    /// Returns the number of differences.
    pub fn differences(&self) -> u64 {
        self.found.iter().map(|(count, _)| count).sum()
    }

    /// Returns the number of differences of one kind.
    pub(super) fn count(&self, kind: Difference) -> u64 {
        self.found[kind as usize].0
    }

    /// Counts a row that was written at this time.
    pub(super) fn count_row(&mut self, written: Option<Timestamp>) {
        self.rows.total += 1;
        self.first_row_at = self.first_row_at.into_iter().chain(written).min();
        self.last_row_at = self.last_row_at.max(written);
    }

    /// Counts a difference, and lists it unless the limit is reached.
    pub(super) fn add(&mut self, kind: Difference, id: &str, sequence: Option<i64>, detail: impl FnOnce() -> String) {
        self.add_in(None, kind, id, sequence, detail);
    }

    /// Like [`add`](Self::add), for an event whose row is known.
    pub(super) fn add_of(
        &mut self,
        kind: Difference,
        row: &SortEntry,
        sequence: Option<i64>,
        detail: impl FnOnce() -> String,
    ) {
        self.add_in(Some(row.table), kind, &row.id, sequence, detail);
    }

    fn add_in(
        &mut self,
        table: Option<u32>,
        kind: Difference,
        id: &str,
        sequence: Option<i64>,
        detail: impl FnOnce() -> String,
    ) {
        let (count, listed) = &mut self.found[kind as usize];
        *count += 1;
        if *count <= self.limit {
            let table =
                table.filter(|_| self.tables.len() > 1).and_then(|index| self.tables.get(index as usize)).cloned();
            listed.push(EventDifference { kind: kind.name(), id: id.to_owned(), table, sequence, detail: detail() });
        }
    }

    /// Adds a row that has no message, and no reason for that.
    pub(super) fn add_missing(&mut self, row: &SortEntry) {
        self.add_of(Difference::Missing, row, None, || match row.time {
            Some(written) => format!("its row was written at {}", time_text(Timestamp(written))),
            None => "has a row, but no message".to_owned(),
        });
    }

    /// Adds doubts if the result for another relay is unreliable. Only the id ties such a message to its row, so little
    /// can be concluded if ids are absent or never match.
    pub(super) fn doubt_other_relay(&mut self) {
        if let count @ 1.. = self.rows.unknown {
            self.doubts.push(hint!(
                "{} would be dead letters with this configuration, and their messages may have subjects \
                 that were not read: add those to route.subjects",
                counted(count, "row")
            ));
        }
        let (missing, unexpected) = (self.count(Difference::Missing), self.count(Difference::Unexpected));
        let without_id = self.messages_without_id;
        // No id matches either if waljet's own cleanup has removed all rows. That is normal, and no reason for doubt.
        let are_rows_cleaned_up = missing + unexpected == 0 && self.messages_without_row + self.new_messages > 0;
        // Without a single matching id, "missing" and "unexpected" mean nothing, so they are counted as unknown
        // instead.
        if !self.has_common_id && (self.has_ids && !are_rows_cleaned_up || without_id > 0) {
            let why = if self.has_ids {
                "no message has the id of a row. Either that relay sends other ids than outbox.columns.id, or it \
                 deletes its rows"
            } else {
                "its messages have no ids, and no body identifies a row. Let it send the row's id as Nats-Msg-Id"
            };
            self.doubts.push(hint!("cannot tell whether the other relay loses events: {why}"));
            self.rows.unknown += missing;
            self.messages_without_row += unexpected;
            for kind in [Difference::Missing, Difference::Unexpected] {
                self.found[kind as usize] = (0, Vec::new());
            }
        } else if without_id > 0 && missing > 0 {
            self.doubts.push(hint!(
                "cannot tell whether missing events are among the {} without an id",
                counted(without_id, "message")
            ));
        }
    }

    /// Returns the report as JSON.
    pub fn json(&self) -> Value {
        let mut report = json!(self);
        report["ok"] = json!(self.is_ok());
        report["complete"] = json!(self.is_ok() && self.limitation().is_none());
        report["differences"] = json!(self.listed());
        for kind in Difference::ALL {
            report[kind.name()] = json!(self.count(kind));
        }
        report
    }

    /// Returns the differences that are listed, in the order of the stream.
    pub fn listed(&self) -> Vec<&EventDifference> {
        let mut all: Vec<&EventDifference> = self.found.iter().flat_map(|(_, listed)| listed).collect();
        all.sort_by_key(|finding| (finding.sequence, &finding.detail));
        all
    }

    /// Returns what was compared and found, as lines with a name and a value.
    pub fn summary(&self) -> Vec<(&'static str, String)> {
        let tables = match self.tables.len() {
            0 => "no table".to_owned(),
            1..=5 => self.tables.join(", "),
            many => counted(many as u64, "table"),
        };
        let span = match (self.first_row_at, self.last_row_at) {
            (Some(first), Some(last)) => format!("rows written from {} to {}", time_text(first), time_text(last)),
            _ => {
                let since = self.since.map_or_else(|| "the beginning".to_owned(), time_text);
                format!("from {since} to {}", time_text(self.until))
            }
        };
        let rows = counts([
            (self.rows.stored, "stored"),
            (self.rows.replayed, "stored as replayed copies"),
            (self.rows.in_flight, "in flight"),
            (self.rows.dead_letters, "dead-lettered or parked"),
            (self.rows.discarded, "discarded"),
            (self.rows.dropped, "dropped by a rule"),
            (self.rows.expired, "expired"),
            (self.rows.unknown, "unknown"),
            (self.count(Difference::Missing), "missing"),
        ]);
        let schemas = self.schemas.iter().flat_map(|of| {
            [(of.valid, "valid"), (of.without_schema, "without a schema"), (of.beyond_limits, "beyond the limits")]
        });
        let is_expected =
            self.count(Difference::Unexpected) + self.count(Difference::LostCommit) + self.rows.unknown == 0;
        let without_row_label =
            if is_expected { "without a row (expected, as after a cleanup)" } else { "without a row" };
        let mut lines = vec![
            ("compared", format!("{tables} with {}", self.against)),
            ("time span", span),
            ("rows", if rows.is_empty() { "0".to_owned() } else { format!("{}: {rows}", self.rows.total) }),
            (
                "messages",
                counts([(self.messages_without_row, without_row_label), (self.messages_without_id, "without an id")]),
            ),
            ("payloads", counts(schemas)),
        ];
        lines.extend(self.notes.iter().map(|note| ("note", note.clone())));
        let found = counts(Difference::ALL.map(|kind| (self.count(kind), kind.name())));
        lines.extend(self.doubts.iter().map(|doubt| ("doubt", doubt.printed().to_string())));
        let result = match (found.is_empty(), self.doubts.is_empty()) {
            (false, _) => found,
            (true, false) => "not everything could be compared".to_owned(),
            (true, true) => self.limitation().unwrap_or_else(|| "no differences".to_owned()),
        };
        lines.push(("result", result));
        lines
    }

    /// Says why a comparison without differences does not show that the stream has every event, if that is so.
    fn limitation(&self) -> Option<String> {
        let RowCounts { total, stored, replayed, in_flight, dead_letters, discarded, dropped, expired, .. } = self.rows;
        if total == dropped {
            return Some("nothing was compared: no row in this time span needs a message".to_owned());
        }
        let absent = counts([
            (in_flight, "in flight"),
            (dead_letters, "dead-lettered or parked"),
            (discarded, "discarded"),
            (expired, "expired"),
        ]);
        let (matching, expected) = (stored + replayed, total - dropped);
        (!absent.is_empty()).then(|| {
            format!("{matching} of {} match their rows; not in the stream: {absent}", counted(expected, "event"))
        })
    }

    /// Returns what to do about the differences.
    pub fn hints(&self) -> impl Iterator<Item = Hint> {
        let (has_lost_events, is_own_stream) = (self.count(Difference::Missing) > self.overdue, !self.other_relay);
        let hints = [
            (self.overdue > 0, hint!("the relay is stopped or far behind; to see why: {}", command("status"))),
            (
                self.overdue == 0 && self.rows.in_flight > 0,
                hint!("if events stay in flight, the relay is stopped, paused or behind: {}", command("status")),
            ),
            (
                self.rows.dead_letters > 0 && is_own_stream,
                hint!("to see the open dead letters: {}", command("dead-letters list")),
            ),
            // A replay would publish them twice.
            (
                has_lost_events && is_own_stream && self.new_table.is_some(),
                hint!(
                    "the relay has yet to publish the first rows of table {}; compare again after: {}",
                    self.new_table.clone().unwrap_or_default(),
                    command("wait --no-follow")
                ),
            ),
            (
                has_lost_events && is_own_stream && self.new_table.is_none(),
                hint!(
                    "to find the cause: {}; if that finds none, publish a missing event with {}; --since omits rows from \
                     before the relay's first start",
                    command("repair"),
                    command("replay --id ID")
                ),
            ),
            (
                has_lost_events && !is_own_stream,
                "if the other output begins later or ends earlier than the table, set --since and --until".into(),
            ),
            (
                self.count(Difference::Changed) > 0 && is_own_stream,
                "if you changed subjects, headers or templates in the configuration, or replaced another relay, set \
                 --since to the time of that change; a row that was updated after its commit differs, too"
                    .into(),
            ),
            (
                self.count(Difference::Changed) > 0 && !is_own_stream,
                "to send what the other relay sends, adjust route.subject, outbox.body, headers.text or headers.json"
                    .into(),
            ),
            (
                self.count(Difference::LostCommit) > 0,
                "consumers and targets may have acted on the events of lost commits: check their effects".into(),
            ),
        ];
        hints.into_iter().filter_map(|(applies, hint)| applies.then_some(hint))
    }
}

/// Lists the counts that are not 0.
fn counts(all: impl IntoIterator<Item = (u64, &'static str)>) -> String {
    let some = all.into_iter().filter(|(count, _)| *count > 0);
    some.map(|(count, what)| format!("{count} {what}")).collect::<Vec<_>>().join(", ")
}

/// Writes a time in a form that `--since` accepts.
pub(super) fn time_text(time: Timestamp) -> String {
    headers::commit_time(time).unwrap_or_else(|| "-".to_owned())
}
