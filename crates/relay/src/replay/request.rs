//! The parameters of a replay (which publishes copies of old events), their validation, and the name that identifies a
//! run.

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use serde::Serialize;
use waljet_event::{Timestamp, headers, pasted};
use waljet_fault::{Fault, shell_option};
use waljet_job::halt;
use waljet_pipeline::ReplaySelection;
use waljet_pipeline::locate::Bound;

use crate::error::REPLAY;

/// The longest name of a run: it is part of each copy's message id.
const MAX_RUN_LENGTH: usize = 64;
/// The length of a generated run name.
const RUN_LETTERS: usize = 8;

/// Where events are read from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum From {
    /// Whichever has the range
    Auto,
    /// The journal (PostgreSQL's index of published events), with the rows of the outbox table
    Journal,
    /// The WAL that the slot holds
    Wal,
    /// The outbox table
    Table,
}

impl From {
    /// Returns the value of `--from`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Journal => "journal",
            Self::Wal => "wal",
            Self::Table => "table",
        }
    }
}

/// Which `Nats-Msg-Id` the copies get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyIds {
    /// `ID:replay:RUN`.
    New,
    /// The id of the event, so that a consumer's inbox recognizes the copy.
    Original,
}

/// What the user requested.
#[derive(Clone, Debug)]
pub struct ReplayRequest {
    /// Commit LSNs from here on.
    pub from_lsn: Option<Bound>,
    /// Commit LSNs before this.
    pub to_lsn: Option<Bound>,
    /// Committed from here on.
    pub since: Option<Timestamp>,
    /// Committed before this.
    pub until: Option<Timestamp>,
    /// Only these events.
    pub ids: Vec<String>,
    /// Only events of these aggregates, such as `order/42` or `42`.
    pub aggregates: Vec<String>,
    /// Where to read the events.
    pub from: From,
    /// A subject template to use instead of the configured one.
    pub subject: Option<String>,
    /// The stream that stores these subjects.
    pub stream: Option<String>,
    /// Events per second.
    pub rate: Option<NonZeroU32>,
    /// The name of an interrupted run to resume.
    pub run: Option<String>,
    /// Whether the events are published, or only counted.
    pub publish: bool,
    /// Whether the replay fails if any event of its range is unavailable.
    pub is_strict: bool,
}

impl ReplayRequest {
    pub(super) fn has_lsns(&self) -> bool {
        self.from_lsn.is_some() || self.to_lsn.is_some()
    }

    /// Returns the number of distinct ids, if the request selects by id only.
    pub(super) fn named_events(&self) -> Option<u64> {
        let has_other_filters = self.has_lsns() || self.since.or(self.until).is_some() || !self.aggregates.is_empty();
        let ids: BTreeSet<_> = self.ids.iter().map(|id| id.to_ascii_lowercase()).collect();
        (!has_other_filters).then_some(ids.len() as u64)
    }

    /// Returns the filters other than the LSN bounds.
    pub(super) fn filters(&self) -> ReplaySelection {
        ReplaySelection {
            since: self.since,
            until: self.until,
            ids: self.ids.iter().flat_map(|id| pasted::spellings(id)).collect(),
            aggregates: self.aggregates.clone(),
            ..ReplaySelection::default()
        }
    }

    /// Checks that the bounds are valid for the chosen source.
    pub(super) fn check(&self) -> Result<(), Fault> {
        if self.has_lsns() && self.from == From::Table {
            let what =
                "rows of the table have no LSN: --from table works only with --since, --until, --id and --aggregate";
            return Err(halt(REPLAY, what).hint("omit --from"));
        }
        if self.to_lsn.is_some() && self.from_lsn.is_none() && self.since.is_none() {
            let what = "--to-lsn alone does not say where to begin";
            return Err(halt(REPLAY, what).hint("add --from-lsn LSN or --since TIME"));
        }
        Ok(())
    }

    /// Returns the request as command-line arguments.
    pub(super) fn arguments(&self) -> String {
        let mut all = Vec::new();
        let mut add = |name: &str, value: Option<String>| all.extend(value.map(|value| shell_option(name, &value)));
        add("--run", self.run.clone());
        add("--from", Some(self.from.name().to_owned()));
        add("--from-lsn", self.from_lsn.map(|lsn| lsn.to_string()));
        add("--to-lsn", self.to_lsn.map(|lsn| lsn.to_string()));
        add("--since", self.since.and_then(headers::commit_time));
        add("--until", self.until.and_then(headers::commit_time));
        for id in &self.ids {
            add("--id", Some(id.clone()));
        }
        for aggregate in &self.aggregates {
            add("--aggregate", Some(aggregate.clone()));
        }
        add("--subject", self.subject.clone());
        add("--stream", self.stream.clone());
        add("--rate", self.rate.map(|rate| rate.to_string()));
        all.extend(self.is_strict.then(|| "--strict".to_owned()));
        all.join(" ")
    }
}

/// Generates a name for a run.
pub(super) fn new_run() -> String {
    std::iter::repeat_with(fastrand::lowercase).take(RUN_LETTERS).collect()
}

/// Validates a run name that the user has given.
pub(super) fn checked_run(run: String) -> Result<String, Fault> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if !run.is_empty() && run.len() <= MAX_RUN_LENGTH && run.chars().all(is_allowed) {
        return Ok(run);
    }
    let what = format!("--run {run:?}: expected up to {MAX_RUN_LENGTH} letters, digits, '-', '_' and '.'");
    Err(halt(REPLAY, what).hint("use the name that the interrupted replay printed"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use waljet_event::Lsn;

    use super::*;
    use crate::replay::wal::selection;

    fn lsn(lsn: u64) -> Option<Bound> {
        Some(Bound::Lsn(Lsn(lsn)))
    }

    fn request() -> ReplayRequest {
        ReplayRequest {
            from_lsn: None,
            to_lsn: None,
            since: None,
            until: None,
            ids: Vec::new(),
            aggregates: Vec::new(),
            from: From::Auto,
            subject: None,
            stream: None,
            rate: None,
            run: None,
            publish: false,
            is_strict: false,
        }
    }

    #[test]
    fn a_range_of_lsns_needs_a_beginning_and_a_source_that_has_lsns() {
        let to = ReplayRequest { to_lsn: lsn(9), ..request() };
        assert_eq!(to.check().unwrap_err().code, REPLAY);
        assert!(ReplayRequest { since: Some(Timestamp(1)), ..to.clone() }.check().is_ok());
        assert_eq!(ReplayRequest { from_lsn: lsn(1), from: From::Table, ..to }.check().unwrap_err().code, REPLAY);
    }

    #[test]
    fn a_run_is_continued_with_its_resolved_range_and_not_with_what_was_typed() {
        let table = ReplayRequest {
            run: Some("r".to_owned()),
            from: From::Table,
            since: Some(Timestamp::from_unix_micros(0)),
            aggregates: vec!["order/it's 7".to_owned()],
            rate: NonZeroU32::new(5),
            ..request()
        };
        let typed = "--run r --from table --since 1970-01-01T00:00:00.000000Z --aggregate 'order/it'\\''s 7' --rate 5";
        assert_eq!(table.arguments(), typed);
        let wal = ReplayRequest { from: From::Wal, from_lsn: lsn(16), to_lsn: lsn(32), ..request() };
        assert_eq!(wal.arguments(), "--from wal --from-lsn 0/10 --to-lsn 0/20");
    }

    #[test]
    fn nothing_is_asked_for_that_is_committed_after_the_replay_began() {
        assert_eq!(selection(&request(), Lsn(9)).to, Lsn(9));
        assert_eq!(selection(&ReplayRequest { to_lsn: lsn(20), ..request() }, Lsn(9)).to, Lsn(9));
        assert_eq!(selection(&ReplayRequest { to_lsn: lsn(5), ..request() }, Lsn(9)).to, Lsn(5));
    }

    #[test]
    fn a_run_has_a_name_that_fits_into_a_message_id() {
        assert_eq!(checked_run("2026-11_a.b".to_owned()).unwrap(), "2026-11_a.b");
        assert!(checked_run(new_run()).is_ok());
        for run in ["", "a b", "a\r\n", "ä", &"a".repeat(65)] {
            assert_eq!(checked_run(run.to_owned()).unwrap_err().code, REPLAY, "{run:?}");
        }
    }
}
