//! `waljet dead-letters`: events that the relay cannot publish, that a consumer cannot process, or that a target does not accept.
//!
//! The commands only record decisions. The running relay, consumer or deliverer acts on them within about a second.

mod edit;
mod select;
mod show;
mod store;

use std::collections::HashMap;
use std::time::Duration;

use clap::{Args, Subcommand};
use select::{Selection, Which};
use serde_json::json;
use store::Store;
use tokio::time::{Instant, sleep};
use waljet_deliver::Targets;
use waljet_pipeline::DeadLetterState;
use waljet_pipeline::dead_letter::{DeadLetterRecord, Decision, HistoryEntry, Scope};

use super::{Global, confirmed, consumers, runtime};
use crate::consumers::find;
use crate::error::DEAD_LETTER;
use crate::render::{data, note, plain_text};
use waljet_job::halt;
use waljet_job::units::parse_duration;
use waljet_job::{Exit, Failure};
use waljet_relay::dead_letters::{RelayDeadLetters, history_entry, summary};

/// How often `--wait` reads the state of the dead letters.
const POLL: Duration = Duration::from_millis(200);

/// List, show, retry, edit or discard events that cannot be published.
#[derive(Debug, Args)]
pub(crate) struct DeadLetters {
    /// The dead letters of this consumer of the crate waljet-consumer, instead of the relay's
    #[arg(long, global = true, value_name = "NAME")]
    consumer: Option<String>,
    /// The database of that consumer, as a URL [default: consumers.databases, or else postgres.url]
    #[arg(long, global = true, value_name = "URL")]
    database: Option<String>,
    /// The dead letters of this target of webhooks, instead of the relay's
    #[arg(long, global = true, value_name = "NAME")]
    target: Option<String>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List dead letters and the events that wait for them, without payloads
    List(List),
    /// Show one dead letter, its error and its history
    Show(show::Show),
    /// Let the relay publish dead letters, and the later events that wait for them
    Retry(Retry),
    /// Correct a dead letter; what was there before is kept
    Edit(edit::EditDeadLetter),
    /// Discard dead letters: their events are never published, and the later ones are
    Discard(Discard),
}

/// Lists dead letters.
#[derive(Debug, Args)]
pub(crate) struct List {
    #[command(flatten)]
    which: Selection,
    /// Only those with this error code, and the events that wait for them
    #[arg(long, alias = "reason", value_name = "CODE")]
    code: Option<String>,
    /// Only those in this state: dead, parked, retry, stored or discarded
    #[arg(long, value_name = "STATE", value_parser = state)]
    state: Option<DeadLetterState>,
    /// Also list those that were published or discarded
    #[arg(long)]
    all: bool,
    /// Print at most this many
    #[arg(long, value_name = "N", default_value_t = 100)]
    limit: usize,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Retries dead letters.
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

/// Discards dead letters.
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

/// Runs the command.
pub(crate) fn run(global: &Global, args: &DeadLetters) -> Result<Exit, Failure> {
    // clap does not check this for flags that can stand before or after the subcommand.
    if args.database.is_some() && args.consumer.is_none() {
        let fault = halt(DEAD_LETTER, "--database names the database of a consumer").hint("add --consumer NAME");
        return Err(Failure::usage([fault]));
    }
    let (config, databases) = consumers::load(global, args.database.as_deref())?;
    runtime()?.block_on(async {
        let store = match (&args.consumer, &args.target) {
            (Some(_), Some(_)) => {
                return Err(Failure::usage([halt(DEAD_LETTER, "expected --consumer or --target, found both")]));
            }
            (None, Some(name)) => {
                let targets = Targets::new(&config.source.connect);
                Store::Target(targets.clone(), targets.named(name).await?.0)
            }
            (Some(name), None) => {
                let (tables, consumer) = find(&databases, name).await?;
                Store::Consumer(tables.keeping(config.dead_letters.keep), consumer)
            }
            (None, None) => Store::Relay(RelayDeadLetters::new(&config)),
        };
        match &args.command {
            Command::List(args) => list(&store, args).await,
            Command::Show(args) => show::run(&config, &store, args).await,
            Command::Retry(args) => {
                let entry = args.who.history_entry(Decision::Retry.name(), args.reason.as_deref());
                let pending = decide(&store, &args.which, Decision::Retry, &entry).await?;
                match args.wait {
                    Some(limit) => wait(&store, pending, limit).await,
                    None => Ok(Exit::Done),
                }
            }
            Command::Edit(args) => edit::run(&config, &store, args).await,
            Command::Discard(args) => {
                let entry = args.who.history_entry(Decision::Discard.name(), Some(&args.reason));
                decide(&store, &args.which, Decision::Discard, &entry).await.map(|_| Exit::Done)
            }
        }
    })
}

async fn list(store: &Store, args: &List) -> Result<Exit, Failure> {
    let settled = args.all || matches!(args.state, Some(DeadLetterState::Stored | DeadLetterState::Discarded));
    let scope = if settled { Scope::All } else { Scope::Open };
    let (mut found, mut more) = (Vec::new(), 0_usize);
    let wanted = |record: &DeadLetterRecord| {
        args.which.takes(record)
            && args.code.as_ref().is_none_or(|code| record.letter.reason == *code)
            && args.state.is_none_or(|state| record.letter.state == state)
    };
    store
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

/// Records a decision about dead letters, and prints the result for each. Returns those that `--wait` waits for.
async fn decide(store: &Store, which: &Which, decision: Decision, entry: &HistoryEntry) -> Result<Vec<u64>, Failure> {
    let found = which.find(store, |state| decision.from(state).is_some()).await?;
    let count = found.iter().filter(|record| decision.from(record.letter.state).is_some()).count();
    if which.is_open() && count > 0 {
        let verb = if decision == Decision::Retry { "retried" } else { "discarded" };
        confirmed(which.yes, &format!("{count} dead letters would be {verb}"))?;
    }
    let mut pending = Vec::new();
    for record in &found {
        let (number, (done, what)) = (record.number, store.decide(record, decision, entry).await?);
        if done || record.letter.state == DeadLetterState::Retry {
            pending.push(number);
        }
        data(&format!("{number}  {what}\n"))?;
    }
    if found.is_empty() {
        note("there are none");
    }
    Ok(pending)
}

/// Waits until dead letters have succeeded, or failed again.
async fn wait(store: &Store, mut pending: Vec<u64>, limit: Duration) -> Result<Exit, Failure> {
    let deadline = Instant::now() + limit;
    let (succeeded, failed, hint) = match store {
        Store::Relay(_) => {
            ("published", "was refused", "waljet status says whether the relay runs, and what it waits for")
        }
        Store::Consumer(..) => ("processed", "failed", "check that the consumer runs: waljet consumers"),
        Store::Target(..) => {
            ("delivered", "failed", "check that the deliverer runs and the target is healthy: waljet targets")
        }
    };
    let mut exit = Exit::Done;
    loop {
        let mut records = HashMap::new();
        store.list(&Scope::These(pending.clone()), |record| drop(records.insert(record.number, record))).await?;
        for number in std::mem::take(&mut pending) {
            let result = match records.get(&number).map(|record| (record.letter.state, record)) {
                Some((DeadLetterState::Retry | DeadLetterState::Parked, _)) => {
                    pending.push(number);
                    continue;
                }
                Some((DeadLetterState::Dead, record)) => {
                    exit = Exit::Failed;
                    format!("{failed} again: {}", plain_text(&record.letter.error))
                }
                Some((DeadLetterState::Stored | DeadLetterState::Discarded, record)) => store.why_not(record),
                // Consumers and the deliverer remove the row of an event that has succeeded.
                None => format!("was {succeeded}"),
            };
            data(&format!("{number}  {result}\n"))?;
        }
        if pending.is_empty() {
            return Ok(exit);
        }
        if Instant::now() >= deadline {
            let what = format!("{} dead letters were not {succeeded} within {} s", pending.len(), limit.as_secs());
            return Err(halt(DEAD_LETTER, what).hint(hint).into());
        }
        sleep(POLL).await;
    }
}
