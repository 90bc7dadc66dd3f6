//! `waljet dead-letters edit`.

mod payload;

use std::path::PathBuf;

use clap::Args;
use waljet_pipeline::DeadLetterState;
use waljet_pipeline::dead_letter::{Edit, TEXT_FIELDS};

use super::store::Store;
use super::{Who, show};
use crate::error::DEAD_LETTER;
use crate::render::{data, note};
use waljet_config::Config;
use waljet_job::halt;
use waljet_job::{Exit, Failure};

/// More than the headers that the relay adds to a message, in bytes.
const OWN_HEADERS: usize = 1024;

/// Corrects a dead letter.
#[derive(Debug, Args)]
pub(crate) struct EditDeadLetter {
    /// The dead letter's number
    #[arg(value_name = "NUMBER")]
    number: u64,
    /// Set a field of the event: id, aggregate_type, aggregate_id, event_type, headers (a JSON object), tenant_id or schema_version
    #[arg(long, value_name = "FIELD=VALUE", value_parser = field)]
    set: Vec<(String, Option<String>)>,
    /// Set a field to NULL
    #[arg(long, value_name = "FIELD", value_parser = known)]
    null: Vec<String>,
    /// Take the payload from this file, byte for byte; - is standard input
    #[arg(long, value_name = "FILE")]
    payload: Option<PathBuf>,
    /// Accept a payload that is not JSON in place of one that was
    #[arg(long, requires = "payload")]
    not_json: bool,
    /// Set the payload to NULL: an empty message
    #[arg(long, conflicts_with = "payload")]
    no_payload: bool,
    /// Publish to this subject instead of the route's; an empty one leaves it to the route again
    #[arg(long, value_name = "SUBJECT")]
    subject: Option<String>,
    /// Why, for the history
    #[arg(long, value_name = "TEXT", required = true)]
    reason: String,
    #[command(flatten)]
    who: Who,
}

fn known(name: &str) -> Result<String, String> {
    let known = TEXT_FIELDS.contains(&name);
    if known { Ok(name.to_owned()) } else { Err(format!("expected one of {}", TEXT_FIELDS.join(", "))) }
}

fn field(text: &str) -> Result<(String, Option<String>), String> {
    let (name, value) = text.split_once('=').ok_or("expected a field, = and the value")?;
    Ok((known(name)?, Some(value.to_owned())))
}

/// Runs the command.
pub(super) async fn run(config: &Config, store: &Store, args: &EditDeadLetter) -> Result<Exit, Failure> {
    let payload = match &args.payload {
        Some(file) => {
            let usage = |fault| Failure::usage([fault]);
            let content = payload::read(file).map_err(usage)?;
            let is_checked = !args.not_json
                && !payload::is_json(&content)
                && store.payload(args.number).await?.is_some_and(|before| payload::is_meant_as_json(&before));
            Some(Some(if is_checked { payload::json(file, &content).map_err(usage)? } else { content }))
        }
        None => args.no_payload.then_some(None),
    };
    let nulls = args.null.iter().map(|name| (name.clone(), None));
    let edit = Edit { fields: args.set.iter().cloned().chain(nulls).collect(), subject: args.subject.clone(), payload };
    if edit == Edit::default() {
        let fault = halt(DEAD_LETTER, "no change is given").hint("--set, --null, --payload, --no-payload or --subject");
        return Err(Failure::usage([fault]));
    }
    let record = store.one(args.number).await?;
    if record.letter.state != DeadLetterState::Dead
        || !store.edit(args.number, &edit, args.who.history_entry("edit", Some(&args.reason))).await?
    {
        let what = format!("dead letter {} cannot be edited: it {}", args.number, store.why_not(&record));
        return Err(halt(DEAD_LETTER, what).into());
    }
    let retry = store.hint(&format!("waljet dead-letters retry {}", args.number));
    if let Store::Consumer(..) | Store::Target(..) = store {
        data(&format!("{}  is changed\n", args.number))?;
        note(&retry);
        return Ok(Exit::Done);
    }
    let record = store.one(args.number).await?;
    match show::preview(config, store, &record).await? {
        Ok(subject) => {
            let size = store.payload(args.number).await?.map_or(0, |payload| payload.len());
            let headers = record.letter.event.headers.as_ref().map_or(0, |headers| headers.len()) + OWN_HEADERS;
            let limit = waljet_jetstream::largest_message(&config.nats, &config.stream.stream).await;
            let sizes =
                |limit| format!("its payload has {size} bytes, and the broker accepts {limit} with the headers");
            let state = match limit {
                Some(limit) if size >= limit => format!("is changed, and still cannot be published: {}", sizes(limit)),
                Some(limit) if size + headers > limit => format!("is changed, and may be too large: {}", sizes(limit)),
                Some(_) => format!("can be published now, to {subject}"),
                None => {
                    format!("can be published now, to {subject}, unless it is too large: the broker did not answer")
                }
            };
            data(&format!("{}  {state}\n", args.number))?;
            if limit.is_none_or(|limit| size < limit) {
                note(&retry);
            }
        }
        Err(error) => data(&format!("{}  is changed, and still cannot be published: {error}\n", args.number))?,
    }
    Ok(Exit::Done)
}
