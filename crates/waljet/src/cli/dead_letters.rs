//! `waljet dead-letters`: events that the relay cannot publish, that a consumer cannot process, or that a target (a
//! webhook endpoint) does not accept. Later events that wait behind a dead letter are *parked*.

mod arguments;

use clap::{Args, Subcommand};
use serde_json::json;
use waljet_job::units::human_bytes;
use waljet_job::{Exit, Failure, halt};
use waljet_ops::dead_letters::{
    self, DeadLetterListing, DeadLetterOwner, Decisions, ExplainedDeadLetter, FailedTry, LetterResult, ShowRequest,
    Summary,
};
use waljet_ops::error::DEAD_LETTER;
use waljet_ops::servers::ServerAccess;
use waljet_ops::{ExactJson, overview};
use waljet_pipeline::DeadLetterState;
use waljet_pipeline::dead_letter::{Decision, FieldChange, HistoryEntry};

use self::arguments::{Discard, EditDeadLetter, List, Retry, Show};
use super::{Global, block_on, consumers};
use crate::render::{labelled_lines, list_of, plain_text, printed, value_text};

/// List, show, retry, edit or discard events that cannot be published.
#[derive(Debug, Args)]
pub(crate) struct DeadLetters {
    /// Use the dead letters of this consumer instead of the relay's
    #[arg(long, global = true, value_name = "NAME")]
    consumer: Option<String>,
    /// The URL of the consumer's database. Without this flag, the command searches `consumers.databases` and
    /// `dispatch.databases`, using `postgres.url` if `dispatch.databases` is not set [default: from the configuration]
    #[arg(long, global = true, value_name = "URL")]
    database: Option<String>,
    /// Use the dead letters of this webhook target instead of the relay's
    #[arg(long, global = true, value_name = "NAME")]
    target: Option<String>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List dead letters and the later events that they block, without payloads
    List(List),
    /// Show one dead letter, its error and its history
    Show(Show),
    /// Retry dead letters, followed by the later events that they block.
    ///
    /// With `--consumer`, also retries failed events that have not become dead letters.
    Retry(Retry),
    /// Edit a dead letter; the previous values are kept in its history
    Edit(EditDeadLetter),
    /// Discard dead letters, so that they are never published and the events that they block can proceed
    Discard(Discard),
}

impl DeadLetters {
    /// Returns whether the subcommand reads, writes or deletes data.
    pub(super) fn access(&self) -> ServerAccess {
        match &self.command {
            Command::List(_) | Command::Show(_) => ServerAccess::Reads,
            Command::Discard(_) => ServerAccess::Deletes,
            _ => ServerAccess::Writes,
        }
    }
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &DeadLetters) -> Result<Exit, Failure> {
    // clap cannot check this for global flags, which may come before or after the subcommand.
    if args.database.is_some() && args.consumer.is_none() {
        let fault = halt(DEAD_LETTER, "--database can only be used with --consumer").hint("add --consumer NAME");
        return Err(Failure::usage([fault]));
    }
    let (config, consumers) = consumers::load(global, args.database.as_deref())?;
    let owner = match (&args.consumer, &args.target) {
        (Some(_), Some(_)) => {
            return Err(Failure::usage([halt(DEAD_LETTER, "expected --consumer or --target, found both")]));
        }
        (Some(name), None) => DeadLetterOwner::Consumer(&consumers, name),
        (None, Some(name)) => DeadLetterOwner::Target(name),
        (None, None) => DeadLetterOwner::Relay,
    };
    block_on(async {
        let letters = dead_letters::DeadLetters::of(&config, owner).await?.report;
        match &args.command {
            Command::List(args) => {
                let filter = args.which.filter(args.code.as_ref());
                let mut listed =
                    letters.list(filter, args.states(), args.limit).await?.map(DeadLetterListing::into_array);
                if matches!(owner, DeadLetterOwner::Relay) {
                    // Also mention the failed events of consumers and targets, so that the user does not overlook them.
                    let problems = overview::problems(&config).await?.report;
                    let failed = problems.iter().filter(|problem| problem.has_events);
                    listed.remarks.extend(failed.map(overview::Problem::line));
                }
                global.print(listed, args.json, |all| format_list(all, owner))
            }
            Command::Show(Show { number, payload, save, json }) => {
                let request = ShowRequest { number: *number, values: *payload, save: save.clone() };
                global.print(letters.explain(request).await?, *json, format_details)
            }
            Command::Retry(Retry { which, reason, who, wait }) => {
                let decided =
                    letters.decide(Decision::Retry, which.selection(false)?, who.caller(reason.as_ref())).await?;
                let pending = decided.report.pending.clone();
                let exit = global.print(decided, false, format_results)?;
                let Some(limit) = wait else { return Ok(exit) };
                global.print(letters.wait(pending, *limit).await?, false, format_results)
            }
            Command::Edit(args) => global.print(letters.edit(args.request()).await?, false, format_result),
            Command::Discard(args) => {
                let caller = args.who.caller(Some(&args.reason));
                let decided = letters.decide(Decision::Discard, args.selection()?, caller).await?;
                global.print(decided, false, format_results)
            }
        }
    })
}

fn format_results(decisions: &Decisions) -> String {
    decisions.letters.iter().map(format_result).collect()
}

fn format_result(LetterResult { letter, what, .. }: &LetterResult) -> String {
    format!("{letter}  {}\n", plain_text(&printed(what)))
}

fn format_list(letters: &[Summary], owner: DeadLetterOwner<'_>) -> String {
    let text = |value: &Option<String>| truncate(&value_text(value));
    list_of(["number", "state", "reason", "since", "aggregate", "event", "id", "payload"], letters, |summary| {
        [
            summary.letter.to_string(),
            value_text(&summary.state),
            match owner {
                // All dead letters of a consumer have the same code, so show the error text instead.
                DeadLetterOwner::Consumer(..) if summary.state == DeadLetterState::Parked => "-".to_owned(),
                DeadLetterOwner::Consumer(..) => truncate(&summary.error),
                DeadLetterOwner::Relay | DeadLetterOwner::Target(_) => truncate(&summary.reason),
            },
            // The date and the time, to the second.
            summary.set_aside_at.chars().take(19).collect(),
            format!("{}/{}{}", text(&summary.aggregate_type), text(&summary.aggregate_id), in_table(summary)),
            text(&summary.event_type),
            text(&summary.id),
            value_text(&summary.payload_bytes.map(human_bytes)),
        ]
    })
}

fn in_table(summary: &Summary) -> String {
    summary.table.as_ref().map(|table| format!(" in {table}")).unwrap_or_default()
}

/// Truncates a value for a table cell, because values from outbox rows can be long.
fn truncate(text: &str) -> String {
    text.char_indices().nth(40).map_or_else(|| text.to_owned(), |(end, _)| format!("{}…", &text[..end]))
}

/// Formats one dead letter for `show`, followed by its payload if that was requested.
fn format_details(ExplainedDeadLetter { details, columns, hint, .. }: &ExplainedDeadLetter) -> String {
    let summary = &details.summary;
    let [kind, aggregate_type, aggregate_id, id] =
        [&summary.event_type, &summary.aggregate_type, &summary.aggregate_id, &summary.id].map(value_text);
    let title = match summary.state {
        DeadLetterState::Retry => "failed event",
        DeadLetterState::Parked => "waiting event",
        _ => "dead letter",
    };
    let mut rows = vec![
        (title, format!("{}, {}", summary.letter, value_text(&summary.state))),
        ("reason", format!("{} [{}]", summary.error, summary.reason)),
        ("event", format!("{kind} of {aggregate_type}/{aggregate_id}{}, id {id}", in_table(summary))),
        ("tenant", value_text(&summary.tenant_id)),
        ("committed", format!("{}, at {}", summary.commit_time, summary.position)),
        ("since", format!("{}, attempts {}", summary.set_aside_at, summary.attempts)),
        ("headers", value_text(&details.headers)),
        ("payload", value_text(&summary.payload_bytes.map(human_bytes))),
    ];
    rows.extend(columns.iter().map(|(name, value)| ("column", format!("{name} = {}", json!(value)))));
    rows.extend(details.subject.clone().map(|subject| ("subject", subject)));
    let published = |subject| ("now", format!("it would be published to {subject}, if NATS accepts it"));
    rows.extend(details.would_go_to.as_ref().map(published));
    rows.extend(details.would_be_refused.as_ref().map(|why| ("now", format!("it would be rejected: {why}"))));
    rows.extend(hint.as_ref().map(|hint| ("hint", printed(hint))));
    rows.extend(summary.sequence.map(|sequence| ("stream", format!("sequence {sequence}"))));
    let failed = |FailedTry { attempt, at, error }: &FailedTry| ("failed", format!("{at} attempt {attempt}: {error}"));
    rows.extend(details.last_tries.iter().map(failed));
    rows.extend(details.history.iter().map(|entry| ("history", format_history(entry))));
    let frames = details.stack.iter().flat_map(|stack| stack.lines()).enumerate();
    rows.extend(frames.map(|(index, line)| (if index == 0 { "stack" } else { "" }, line.replace('\t', "    "))));
    let payload = match &details.payload {
        None | Some(ExactJson::Null) => return labelled_lines(rows),
        Some(ExactJson::Text(text)) => text.clone(),
        Some(json) => format!("{json:#}"),
    };
    format!("{}\n{}\n", labelled_lines(rows), waljet_fault::plain_output(&payload))
}

fn format_history(HistoryEntry { at, by, did, reason, changes }: &HistoryEntry) -> String {
    let change = |FieldChange { field, before, after }: &FieldChange| {
        format!("{field}: {} became {}", json!(before), json!(after))
    };
    let changes = changes.iter().map(change).collect::<Vec<_>>().join("; ");
    let changes = if changes.is_empty() { changes } else { format!(" ({changes})") };
    format!("{at} {did} by {by}: {}{changes}", value_text(reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_text_is_cut_in_the_list() {
        assert_eq!(truncate(&"ä".repeat(40)), "ä".repeat(40));
        assert_eq!(truncate(&"x".repeat(50)).chars().count(), 41);
    }
}
