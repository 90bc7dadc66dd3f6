//! `waljet dead-letters`: what cannot be published, and what is to become of it.
//!
//! Everything here can be done while the relay runs: it is what publishes and lets go, within a second or so.

mod edit;
mod select;
mod show;

use std::time::Duration;

use clap::{Args, Subcommand};
use select::{Selection, Which};
use serde_json::json;
use tokio::time::{Instant, sleep};
use waljet_fault::Fault;
use waljet_pipeline::DeadLetterState;
use waljet_pipeline::dead_letter::{DeadLetterRecord, Decision, HistoryEntry, Scope};

use super::{Global, confirmed, runtime};
use crate::config::units::parse_duration;
use crate::error::{DEAD_LETTER, halt};
use crate::relay::dead_letters::{Letters, history_entry, summary, why_not};
use crate::render::{Exit, Failure, data, note};

/// How often it is looked what became of a letter.
const LOOK_AGAIN: Duration = Duration::from_millis(200);

/// List, show, retry, edit or discard events that cannot be published.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List dead letters and the events that wait for them, without payloads
    List(List),
    /// Show one dead letter, its error and its history
    Show(show::Show),
    /// Let the relay publish dead letters, and the later events that wait for them
    Retry(Retry),
    /// Correct a dead letter; what was there before is kept
    Edit(edit::EditLetter),
    /// Discard dead letters: their events are never published, and the later ones are
    Discard(Discard),
}

/// Lists letters.
#[derive(Debug, Args)]
pub(crate) struct List {
    #[command(flatten)]
    which: Selection,
    /// Only those with this error code, and the events that wait behind them
    #[arg(long, alias = "reason", value_name = "CODE")]
    code: Option<String>,
    /// Only those in this state: dead, parked, retry, stored or discarded
    #[arg(long, value_name = "STATE", value_parser = state)]
    state: Option<DeadLetterState>,
    /// Also list those that were published or discarded
    #[arg(long)]
    all: bool,
    /// Print at most this many
    #[arg(long, value_name = "LETTERS", default_value_t = 100)]
    limit: usize,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Retries letters.
#[derive(Debug, Args)]
pub(crate) struct Retry {
    #[command(flatten)]
    which: Which,
    /// Why, for the history
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    #[command(flatten)]
    who: Who,
    /// Wait up to this long until they are published; exit code 1 if one is not
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    wait: Option<Duration>,
}

/// Discards letters.
#[derive(Debug, Args)]
pub(crate) struct Discard {
    #[command(flatten)]
    which: Which,
    /// Why, for the history
    #[arg(long, value_name = "TEXT", required = true)]
    reason: String,
    #[command(flatten)]
    who: Who,
}

/// Who does it.
#[derive(Debug, Args)]
struct Who {
    /// Who does it, for the history [default: the user of the system]
    #[arg(long, value_name = "NAME")]
    by: Option<String>,
}

impl Who {
    fn history_entry(&self, did: &str, reason: Option<&str>) -> HistoryEntry {
        let user = || ["USER", "LOGNAME", "USERNAME"].iter().find_map(|name| std::env::var(name).ok());
        let by = self.by.clone().or_else(user).unwrap_or_else(|| "somebody".to_owned());
        history_entry(by, did, reason)
    }
}

fn state(text: &str) -> Result<DeadLetterState, String> {
    DeadLetterState::named(text).ok_or_else(|| "expected dead, parked, retry, stored or discarded".to_owned())
}

fn duration(text: &str) -> Result<Duration, String> {
    parse_duration(text).ok_or_else(|| "expected a duration such as 30s".to_owned())
}

/// Does what was typed.
pub(crate) fn run(global: &Global, command: &Command) -> Result<Exit, Failure> {
    let config = global.load_quietly()?;
    let letters = Letters::new(&config);
    runtime()?.block_on(async {
        match command {
            Command::List(args) => list(&letters, args).await,
            Command::Show(args) => show::run(&config, &letters, args).await,
            Command::Retry(args) => {
                let entry = args.who.history_entry(Decision::Retry.name(), args.reason.as_deref());
                let asked = decide(&letters, &args.which, Decision::Retry, &entry).await?;
                match args.wait {
                    Some(limit) => wait(&letters, asked, limit).await,
                    None => Ok(Exit::Done),
                }
            }
            Command::Edit(args) => edit::run(&config, &letters, args).await,
            Command::Discard(args) => {
                let entry = args.who.history_entry(Decision::Discard.name(), Some(&args.reason));
                decide(&letters, &args.which, Decision::Discard, &entry).await.map(|_| Exit::Done)
            }
        }
    })
}

async fn list(letters: &Letters, args: &List) -> Result<Exit, Failure> {
    let settled = args.all || matches!(args.state, Some(DeadLetterState::Stored | DeadLetterState::Discarded));
    let scope = if settled { Scope::All } else { Scope::Open };
    let (mut found, mut more) = (Vec::new(), 0_usize);
    let wanted = |record: &DeadLetterRecord| {
        args.which.takes(record)
            && args.code.as_ref().is_none_or(|code| record.letter.reason == *code)
            && args.state.is_none_or(|state| record.letter.state == state)
    };
    letters
        .list(&scope, |record| match wanted(&record) {
            true if found.len() < args.limit => found.push(record),
            wanted => more += usize::from(wanted),
        })
        .await?;
    if args.json {
        let all: Vec<_> = found.iter().map(summary).collect();
        data(&format!("{:#}\n", json!(all)))?;
    } else {
        data(&show::table_of(&found))?;
    }
    if more > 0 {
        note(&format!("{more} more; --limit {} shows them, too", found.len() + more));
    } else if found.is_empty() {
        note("there are none");
    }
    Ok(Exit::Done)
}

/// Asks the relay to retry or to forget letters, and says of each what came of that. Returns those that it is about.
async fn decide(
    letters: &Letters,
    which: &Which,
    decision: Decision,
    entry: &HistoryEntry,
) -> Result<Vec<u64>, Failure> {
    let found = which.find(letters, |state| decision.from(state).is_some()).await?;
    let count = found.iter().filter(|record| decision.from(record.letter.state).is_some()).count();
    if which.is_open() && count > 0 {
        let verb = if decision == Decision::Retry { "retried" } else { "discarded" };
        confirmed(which.yes, &format!("{count} letters would be {verb}"))?;
    }
    let mut asked = Vec::new();
    for record in &found {
        let (number, (done, what)) = (record.number, letters.ask(record, decision, entry).await?);
        if done || record.letter.state == DeadLetterState::Retry {
            asked.push(number);
        }
        data(&format!("{number}  {what}\n"))?;
    }
    if found.is_empty() {
        note("there are none");
    }
    Ok(asked)
}

/// Waits until letters are published, or refused again.
async fn wait(letters: &Letters, mut asked: Vec<u64>, limit: Duration) -> Result<Exit, Failure> {
    let deadline = Instant::now() + limit;
    let mut refused = false;
    loop {
        let mut left = Vec::new();
        let mut said = Vec::new();
        letters
            .list(&Scope::These(asked), |record| match record.letter.state {
                DeadLetterState::Retry | DeadLetterState::Parked => left.push(record.number),
                DeadLetterState::Dead => {
                    refused = true;
                    said.push(format!("{}  was refused again: {}", record.number, record.letter.error));
                }
                DeadLetterState::Stored | DeadLetterState::Discarded => {
                    said.push(format!("{}  {}", record.number, why_not(&record)));
                }
            })
            .await?;
        for line in said {
            data(&format!("{line}\n"))?;
        }
        if left.is_empty() {
            return Ok(if refused { Exit::Failed } else { Exit::Done });
        }
        if Instant::now() >= deadline {
            let what = format!("{} letters were not published within {} s", left.len(), limit.as_secs());
            return Err(halt(DEAD_LETTER, what)
                .hint("waljet status says whether the relay runs, and what it waits for")
                .into());
        }
        asked = left;
        sleep(LOOK_AGAIN).await;
    }
}

/// Finds one letter by its number.
async fn one(letters: &Letters, number: u64) -> Result<DeadLetterRecord, Fault> {
    let mut found = None;
    letters.list(&Scope::These(vec![number]), |record| found = Some(record)).await?;
    found
        .ok_or_else(|| halt(DEAD_LETTER, format!("there is no letter {number}")).hint("waljet dead-letters list --all"))
}
