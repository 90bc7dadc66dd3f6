//! `waljet dead-letters edit`.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::Args;
use waljet_pipeline::DeadLetterState;
use waljet_pipeline::dead_letter::{Edit, TEXT_FIELDS};

use super::store::Store;
use super::{Who, show};
use crate::config::Config;
use crate::error::{DEAD_LETTER, halt};
use crate::render::{Exit, Failure, data, note};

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
        Some(file) => Some(Some(read(file)?)),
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
            data(&format!("{}  can be published now, to {subject}\n", args.number))?;
            note(&retry);
        }
        Err(error) => data(&format!("{}  is changed, and still cannot be published: {error}\n", args.number))?,
    }
    Ok(Exit::Done)
}

fn read(file: &Path) -> Result<Bytes, Failure> {
    let read = if file == Path::new("-") {
        let mut payload = Vec::new();
        io::stdin().lock().read_to_end(&mut payload).map(|_| payload)
    } else {
        std::fs::read(file)
    };
    let unread = |error| Failure::usage([halt(DEAD_LETTER, format!("read the payload from {file:?}")).cause(error)]);
    read.map(Bytes::from).map_err(unread)
}
