//! The flags of the `waljet dead-letters` subcommands, and their conversion into requests for `waljet_ops`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use waljet_event::Timestamp;
use waljet_job::{Failure, halt};
use waljet_ops::Caller;
use waljet_ops::dead_letters::{self, EditRequest, Filter, NewPayload, is_open};
use waljet_ops::error::DEAD_LETTER;
use waljet_pipeline::DeadLetterState;
use waljet_pipeline::dead_letter::{COLUMN_FIELD, TEXT_FIELDS};

use crate::cli::{duration, effect, time};

/// Lists dead letters.
#[derive(Debug, Args)]
pub(super) struct List {
    #[command(flatten)]
    pub(super) which: FilterArgs,
    /// Only dead letters with this error code, and the events that they block
    #[arg(long, value_name = "CODE")]
    pub(super) code: Option<String>,
    /// Only events in this state: dead, parked (blocked by a dead letter), retry, stored (published) or discarded
    #[arg(long, value_name = "STATE", value_parser = state)]
    pub(super) state: Option<DeadLetterState>,
    /// Include dead letters that have already been published or discarded
    #[arg(long)]
    pub(super) all: bool,
    /// The maximum number of events to list
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub(super) limit: usize,
    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
}

/// Retries dead letters.
#[derive(Debug, Args)]
pub(super) struct Retry {
    #[command(flatten)]
    pub(super) which: SelectionArgs,
    /// The reason to record in the dead letter's history
    #[arg(long, value_name = "TEXT")]
    pub(super) reason: Option<String>,
    #[command(flatten)]
    pub(super) who: AuthorArgs,
    /// Wait up to this long for the events to be published, and exit with code 1 if any is not
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(super) wait: Option<Duration>,
}

/// Discards dead letters.
#[derive(Debug, Args)]
pub(super) struct Discard {
    #[command(flatten)]
    which: SelectionArgs,
    /// Let `--all` and the filters also select events that are still being retried
    #[arg(long)]
    include_retrying: bool,
    /// Fail if a NUMBER belongs to an event that is not a dead letter
    #[arg(long, conflicts_with = "include_retrying")]
    only_dead: bool,
    /// The reason to record in the dead letter's history
    #[arg(long, value_name = "TEXT", required = true)]
    pub(super) reason: String,
    #[command(flatten)]
    pub(super) who: AuthorArgs,
}

/// The person who makes a change, for the dead letter's history.
#[derive(Debug, Args)]
pub(super) struct AuthorArgs {
    /// The name to record in the dead letter's history [default: your login name]
    #[arg(long, value_name = "NAME")]
    pub(super) by: Option<String>,
}

/// Shows a dead letter.
#[derive(Debug, Args)]
pub(super) struct Show {
    /// The dead letter's number
    #[arg(value_name = "NUMBER", value_parser = number)]
    pub(super) number: u64,
    /// Include the payload and the values of headers and template columns, except for values that `dead_letter.redact`
    /// hides
    #[arg(long)]
    pub(super) payload: bool,
    /// Write the exact payload to this file, without redaction
    #[arg(long, value_name = "FILE")]
    pub(super) save: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
}

/// Corrects a dead letter.
#[derive(Debug, Args)]
pub(super) struct EditDeadLetter {
    /// The dead letter's number
    #[arg(value_name = "NUMBER", value_parser = number)]
    pub(super) number: u64,
    /// Set a field of the event: id, aggregate_type, aggregate_id, event_type, headers (a JSON object), tenant_id,
    /// schema_version, or column.NAME for another column that a template uses
    #[arg(long, value_name = "FIELD=VALUE", value_parser = field)]
    pub(super) set: Vec<(String, Option<String>)>,
    /// Set a field to NULL
    #[arg(long, value_name = "FIELD", value_parser = field_name)]
    pub(super) null: Vec<String>,
    /// Replace the payload with the exact contents of this file; - means standard input
    #[arg(long, value_name = "FILE")]
    pub(super) payload: Option<PathBuf>,
    /// Accept a new payload that is not JSON, although the old payload was JSON
    #[arg(long, requires = "payload")]
    pub(super) not_json: bool,
    /// Set the payload to NULL, which publishes an empty message
    #[arg(long, conflicts_with = "payload")]
    pub(super) no_payload: bool,
    /// Publish the event to this subject instead of the configured subject. An empty value restores the configured
    /// subject
    #[arg(long, value_name = "SUBJECT")]
    pub(super) subject: Option<String>,
    /// The reason to record in the dead letter's history
    #[arg(long, value_name = "TEXT", required = true)]
    pub(super) reason: String,
    #[command(flatten)]
    pub(super) who: AuthorArgs,
}

/// Conditions that select dead letters.
#[derive(Clone, Debug, Args)]
pub(super) struct FilterArgs {
    /// Only the event with this id
    #[arg(long, value_name = "ID")]
    pub(super) id: Option<String>,
    /// Only events of this aggregate, such as order/42, or 42 for aggregates of all types
    #[arg(long, value_name = "TYPE/ID")]
    pub(super) aggregate: Option<String>,
    /// Only events of this type, such as order.created or just created, or of the types that match a pattern such as
    /// 'order.*'
    #[arg(long = "type", value_name = "TYPE")]
    pub(super) event_type: Option<String>,
    /// Only events of this tenant
    #[arg(long, value_name = "TENANT")]
    pub(super) tenant: Option<String>,
    /// Only events that became dead letters at this time or later: RFC 3339, or how long ago, such as 2h
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub(super) since: Option<Timestamp>,
    /// Only events that became dead letters before this time
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub(super) until: Option<Timestamp>,
}

/// Selects dead letters either by number or by filter.
#[derive(Debug, Args)]
pub(super) struct SelectionArgs {
    /// The numbers of the dead letters, as `waljet dead-letters list` shows them
    #[arg(value_name = "NUMBER", value_parser = number)]
    pub(super) numbers: Vec<u64>,
    #[command(flatten)]
    pub(super) like: FilterArgs,
    /// Only dead letters with this error code
    #[arg(long, value_name = "CODE")]
    pub(super) code: Option<String>,
    /// Select all dead letters. `retry` also selects failed and postponed events that are waiting for their next attempt
    #[arg(long, conflicts_with = "numbers")]
    pub(super) all: bool,
    /// Confirm the change; required if you select dead letters with a filter or `--all` instead of by number
    #[arg(long)]
    pub(super) yes: bool,
}

impl AuthorArgs {
    pub(super) fn caller(&self, reason: Option<&String>) -> Caller {
        Caller { name: self.by.clone().unwrap_or_else(|| crate::cli::caller().name), reason: reason.cloned() }
    }
}

impl FilterArgs {
    pub(super) fn filter(&self, code: Option<&String>) -> Filter {
        let Self { id, aggregate, event_type, tenant, since, until } = self.clone();
        Filter { id, aggregate, event_type, tenant, code: code.cloned(), since, until, only_dead: false }
    }
}

impl List {
    /// Returns the states to list: that of `--state`, all with `--all`, and otherwise the open ones.
    pub(super) fn states(&self) -> Vec<DeadLetterState> {
        use DeadLetterState::{Dead, Discarded, Parked, Retry, Stored};
        let is_wanted = |state: &_| self.state.map_or(self.all || is_open(*state), |wanted| wanted == *state);
        [Dead, Parked, Retry, Stored, Discarded].into_iter().filter(is_wanted).collect()
    }
}

impl SelectionArgs {
    /// Converts the flags into a selection. Fails if they select nothing, so that `--all` is never implied.
    pub(super) fn selection(&self, only_dead: bool) -> Result<dead_letters::DeadLetterSelection, Failure> {
        let filter = Filter { only_dead, ..self.like.filter(self.code.as_ref()) };
        if !self.numbers.is_empty() {
            return Ok(dead_letters::DeadLetterSelection::Exactly(self.numbers.clone(), filter));
        }
        if !self.all && filter == Filter::default() {
            let hint = "specify their numbers, select them with a filter such as --code or --type, or add --all";
            return Err(Failure::usage([halt(DEAD_LETTER, "no dead letters are selected").hint(hint)]));
        }
        Ok(dead_letters::DeadLetterSelection::Matching(filter, effect(self.yes)))
    }
}

impl Discard {
    pub(super) fn selection(&self) -> Result<dead_letters::DeadLetterSelection, Failure> {
        let mut selection = self.which.selection(self.only_dead)?;
        if let dead_letters::DeadLetterSelection::Matching(filter, _) = &mut selection {
            filter.only_dead = !self.include_retrying;
        }
        Ok(selection)
    }
}

impl EditDeadLetter {
    pub(super) fn request(&self) -> EditRequest {
        let nulls = self.null.iter().map(|name| (name.clone(), None));
        EditRequest {
            number: self.number,
            fields: self.set.iter().cloned().chain(nulls).collect(),
            subject: self.subject.clone(),
            payload: match self.payload.clone() {
                Some(file) if self.not_json => NewPayload::Unchecked(file),
                Some(file) => NewPayload::Checked(file),
                None if self.no_payload => NewPayload::Null,
                None => NewPayload::Unchanged,
            },
            caller: self.who.caller(Some(&self.reason)),
        }
    }
}

fn state(text: &str) -> Result<DeadLetterState, String> {
    DeadLetterState::named(text).ok_or_else(|| "expected dead, parked, retry, stored or discarded".to_owned())
}

fn field_name(name: &str) -> Result<String, String> {
    match name {
        _ if TEXT_FIELDS.contains(&name) => Ok(name.to_owned()),
        _ if name.strip_prefix(COLUMN_FIELD).is_some_and(|column| !column.is_empty()) => Ok(name.to_owned()),
        "payload" => Err("the payload has its own options: --payload FILE, or --no-payload".to_owned()),
        _ => Err(format!("expected one of {}, or column.NAME", TEXT_FIELDS.join(", "))),
    }
}

fn field(text: &str) -> Result<(String, Option<String>), String> {
    let (name, value) = text.split_once('=').ok_or("expected FIELD=VALUE")?;
    Ok((field_name(name)?, Some(value.to_owned())))
}

/// Parses a dead letter's number. Users often paste an event id or an aggregate instead, so the error explains that.
fn number(text: &str) -> Result<u64, &'static str> {
    text.parse().map_err(|_| {
        "expected the number of a dead letter; to look it up, pass this value to waljet trace, or to --id or \
         --aggregate of waljet dead-letters list"
    })
}
