//! `waljet dead-letters edit`.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::Args;
use waljet_pipeline::DeadLetterState;
use waljet_pipeline::dead_letter::{Edit, TEXT_FIELDS};

use super::{Who, one, show, why_not};
use crate::config::Config;
use crate::error::{DEAD_LETTER, halt};
use crate::relay::dead_letters::Letters;
use crate::render::{Exit, Failure, data, note};

/// Corrects a dead letter.
#[derive(Debug, Args)]
pub(crate) struct EditLetter {
    /// The letter's number
    #[arg(value_name = "LETTER")]
    letter: u64,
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

/// Does what was typed.
pub(super) async fn run(config: &Config, letters: &Letters, args: &EditLetter) -> Result<Exit, Failure> {
    let payload = match &args.payload {
        Some(file) => Some(Some(read(file)?)),
        None => args.no_payload.then_some(None),
    };
    let nulls = args.null.iter().map(|name| (name.clone(), None));
    let edit = Edit { fields: args.set.iter().cloned().chain(nulls).collect(), subject: args.subject.clone(), payload };
    if edit == Edit::default() {
        let fault = halt(DEAD_LETTER, "it is not said what to change")
            .hint("--set, --null, --payload, --no-payload or --subject");
        return Err(Failure::usage([fault]));
    }
    let record = one(letters, args.letter).await?;
    if record.letter.state != DeadLetterState::Dead
        || !letters.edit(args.letter, &edit, args.who.history_entry("edit", Some(&args.reason))).await?
    {
        let what = format!("letter {} cannot be edited: it {}", args.letter, why_not(&record));
        return Err(halt(DEAD_LETTER, what).into());
    }
    let record = one(letters, args.letter).await?;
    match show::preview(config, letters, &record).await? {
        Ok(subject) => {
            data(&format!("{}  can be published now, to {subject}\n", args.letter))?;
            note(&format!("waljet dead-letters retry {}", args.letter));
        }
        Err(error) => data(&format!("{}  is changed, and still cannot be published: {error}\n", args.letter))?,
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
