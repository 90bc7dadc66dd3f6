//! `waljet targets`: lists, tests and changes targets, which are the HTTP endpoints that receive webhooks.
//!
//! This file has only the flags and the text output. The operations are in `waljet_ops::targets`.

use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args, Subcommand};
use waljet_deliver::{Attempt, Cursor, PauseCause, Time};
use waljet_event::Timestamp;
use waljet_fault::{Fault, counted};
use waljet_job::{Exit, Failure};
use waljet_ops::servers::ServerAccess;
use waljet_ops::targets::{
    self, AttemptQuery, AttemptReport, CREDENTIALS, KeyAcceptance, NewCredentials, Pause, Removal, Resend,
    TargetDetails, TargetReport, TargetState,
};

use super::{Global, block_on, caller, effect, time};
use crate::render::{labelled_lines, list_of, plain_text, table_of, value_text};

/// Lists targets, unless a subcommand follows.
#[derive(Debug, Args)]
pub(crate) struct TargetsArgs {
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List all targets with their state, pending events and dead letters
    List,
    /// Show one target and its recent delivery attempts, with time, status, latency and reason
    Show {
        #[command(flatten)]
        target: TargetName,
        /// Print at most this many attempts
        #[arg(long, value_name = "N", default_value_t = 20)]
        limit: usize,
    },
    /// Print what the receiver needs to verify requests: the secret, or the public key
    Secret {
        #[command(flatten)]
        target: TargetName,
        /// Rotate the secret first. For 24 hours, requests are signed with both the new and the previous secret
        #[arg(long)]
        rotate: bool,
    },
    /// Send one signed waljet.test event and show the response; exits with code 1 if the delivery fails
    Test(TargetName),
    /// Stop sending webhooks to a target; its events wait until you resume it
    Pause(TargetName),
    /// Resume a paused target, or retry an unhealthy target immediately
    Resume(TargetName),
    /// List a target's recent delivery attempts, newest first
    Attempts {
        #[command(flatten)]
        target: TargetName,
        /// Only the attempts for the event with this id
        #[arg(long, value_name = "ID")]
        event: Option<String>,
        /// The maximum number of attempts to list
        #[arg(long, value_name = "N", default_value_t = 50)]
        limit: usize,
        /// Print the next page. Pass the `cursor` value from the previous page's `--json` output
        #[arg(long)]
        cursor: Option<Cursor>,
    },
    /// Store a customer-supplied secret or headers, encrypted.
    ///
    /// Reads JSON of this form: `{"secret": "whsec_...", "headers": {"NAME": "VALUE"}}`.
    Credentials {
        #[command(flatten)]
        target: TargetName,
        /// Read the JSON from this file, instead of standard input
        #[arg(long, value_name = "FILE")]
        from: Option<PathBuf>,
    },
    /// Resend events to a target with their original ids; new events are not delayed by them
    #[command(group = ArgGroup::new("which").required(true))]
    Resend {
        #[command(flatten)]
        target: TargetName,
        /// Send the events that the stream has stored since this time: RFC 3339, or how long ago, such as 24h
        #[arg(long, value_name = "TIME", value_parser = time, group = "which")]
        since: Option<Timestamp>,
        /// Send the event with this id, regardless of its state
        #[arg(long, value_name = "ID", group = "which")]
        event: Option<String>,
        /// Send all dead letters of the target
        #[arg(long, group = "which")]
        dead: bool,
        /// Has no effect, since receivers ignore duplicate ids; accepted for consistency with other commands that
        /// resend
        #[arg(long = "yes", hide = true)]
        _yes: bool,
    },
    /// Confirm that you changed the master key intentionally; until then, the deliverer sends no webhooks
    AcceptKey {
        /// Make the change; without this flag, the command is a dry run
        #[arg(long)]
        yes: bool,
    },
    /// Acknowledge that targets missed events that were deleted before delivery; until then, `waljet status` reports
    /// the loss
    AcceptGap {
        /// Make the change; without this flag, the command is a dry run
        #[arg(long)]
        yes: bool,
    },
    /// Remove a target, including its pending events and dead letters
    Remove {
        #[command(flatten)]
        target: TargetName,
        /// Make the change; without this flag, the command is a dry run
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
struct TargetName {
    /// The name of the target
    #[arg(value_name = "NAME")]
    name: String,
}

impl TargetsArgs {
    /// Returns whether the subcommand reads, writes or deletes data.
    pub(super) fn access(&self) -> ServerAccess {
        match &self.command {
            None | Some(Command::List | Command::Show { .. } | Command::Attempts { .. }) => ServerAccess::Reads,
            Some(Command::Remove { yes: true, .. }) => ServerAccess::Deletes,
            _ => ServerAccess::Writes,
        }
    }
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &TargetsArgs) -> Result<Exit, Failure> {
    let config = global.load_quietly()?;
    let (targets, json) = (targets::TargetOperations::new(&config), args.json);
    match args.command.as_ref().unwrap_or(&Command::List) {
        Command::List => global.print(block_on(targets.list())?, json, |all| format_list(all)),
        Command::Show { target, limit } => {
            global.print(block_on(targets.show(&target.name, *limit))?, json, format_details)
        }
        Command::Secret { target, rotate } => {
            let secret = if *rotate { targets.rotate(&target.name) } else { targets.secret(&target.name) };
            global.print(block_on(secret)?, json, |report| format!("{}\n", report.secret))
        }
        Command::Test(target) => global.print(block_on(targets.test(&target.name))?, json, format_attempt),
        Command::Pause(target) => global.print(block_on(targets.pause(&target.name, None))?, json, format_pause),
        Command::Resume(target) => global.print(block_on(targets.resume(&target.name))?, json, format_pause),
        Command::Attempts { target, event, limit, cursor } => {
            let query = AttemptQuery { event: event.clone(), limit: *limit, cursor: *cursor };
            global.print(block_on(targets.attempts(&target.name, query))?, json, |page| attempt_table(&page.attempts))
        }
        Command::Credentials { target, from } => {
            let new = read_credentials(from.as_deref()).map_err(|fault| Failure::usage([fault]))?;
            global.print(block_on(targets.set_credentials(&target.name, &new))?, json, format_credentials)
        }
        Command::Resend { target, since: Some(since), .. } => {
            global.print(block_on(targets.resend(&target.name, *since))?, json, format_resend)
        }
        Command::Resend { target, event: Some(id), .. } => {
            global.print(block_on(targets.resend_event(&target.name, id, caller()))?, json, |resent| {
                format!("{} gets event {} again\n", plain_text(&resent.name), plain_text(&resent.event_id))
            })
        }
        Command::Resend { target, .. } => {
            global.print(block_on(targets.resend_dead(&target.name, caller()))?, json, |resent| {
                format!("{} gets its {} again\n", plain_text(&resent.name), counted(resent.dead_letters, "dead letter"))
            })
        }
        Command::AcceptKey { yes } => {
            global.print(block_on(targets.accept_key(effect(*yes)))?, json, format_key_acceptance)
        }
        Command::AcceptGap { yes } => global.print(block_on(targets.accept_gap(effect(*yes)))?, json, |acceptance| {
            let open = if acceptance.events_lost { "not accepted yet" } else { "none" };
            labelled_lines([("lost events", if acceptance.accepted { "accepted" } else { open }.to_owned())])
        }),
        Command::Remove { target, yes } => {
            global.print(block_on(targets.remove(&target.name, effect(*yes)))?, json, format_removal)
        }
    }
}

/// Reads credentials from a file or standard input, never from arguments, which other users of the machine can see.
fn read_credentials(file: Option<&Path>) -> Result<NewCredentials, Fault> {
    let json = match file {
        Some(file) => waljet_tls::read_bytes(file),
        None => waljet_tls::read_limited(std::io::stdin(), waljet_tls::MAX_FILE_BYTES),
    };
    let read_error =
        |error| Fault::new(CREDENTIALS, "could not read the credentials of the webhook target").cause(error);
    NewCredentials::from_json(waljet_tls::decode(&json.map_err(read_error)?).map_err(read_error)?.as_bytes())
}

/// How many characters of a response fit in a table.
const MAX_RESPONSE_CHARS: usize = 60;

fn format_list(targets: &[TargetReport]) -> String {
    list_of(["target", "host", "state", "delivered", "waiting", "dead letters", "last failure"], targets, |target| {
        let status = &target.status;
        let [delivered, waiting, dead] =
            [status.delivered, status.waiting, status.dead_letters].map(|count| count.to_string());
        let failure = status
            .last_status
            .map(|code| format!("status {code}"))
            .or(status.last_reason.map(|reason| reason.to_string()));
        let failure = failure.map(|what| format!("{} {what}", time_text(status.last_failure_at)));
        [
            status.name.clone(),
            value_text(&target.host),
            state(target).to_owned(),
            delivered,
            waiting,
            dead,
            value_text(&failure),
        ]
    })
}

fn format_details(TargetDetails { target, attempts, .. }: &TargetDetails) -> String {
    let (options, status) = (&target.options, &target.status);
    let failure = status
        .last_reason
        .map(|reason| format!("{}, {}", time_text(status.last_failure_at), reason.explain(status.last_status)));
    let since = status.waiting_since.map(|since| format!(", the oldest since {}", time_text(Some(since))));
    let rate = options.rate.as_ref().map_or_else(|| "none".to_owned(), value_text);
    let text = labelled_lines([
        ("target", status.name.clone()),
        ("host", value_text(&target.host)),
        ("events", options.events.join(", ")),
        (
            "tenant",
            options.tenant_id.as_deref().unwrap_or(if options.all_tenants { "(all)" } else { "(none)" }).to_owned(),
        ),
        ("private types", if options.private_types { "yes" } else { "no" }.to_owned()),
        (
            "requests",
            format!("order {}, concurrency {}, rate limit {rate}", value_text(&options.order), options.concurrency),
        ),
        ("signature", format!("{}, secret version {}", value_text(&options.signature), target.secret_version)),
        ("state", state(target).to_owned()),
        ("delivered", status.delivered.to_string()),
        ("waiting", format!("{}{}", status.waiting, since.unwrap_or_default())),
        ("dead letters", status.dead_letters.to_string()),
        ("expired", status.expired.to_string()),
        ("last success", time_text(status.last_success_at)),
        ("last failure", value_text(&failure)),
        ("waits until", time_text(status.next_request_at)),
    ]);
    if attempts.is_empty() {
        return text;
    }
    let attempts: Vec<_> = attempts.iter().cloned().map(Into::into).collect();
    format!("{text}\n{}", attempt_table(&attempts))
}

fn attempt_table(attempts: &[AttemptReport]) -> String {
    table_of(["time", "event", "type", "try", "status", "latency", "reason", "response"], attempts, |attempt| {
        [
            time_text(Some(attempt.at)),
            attempt.event_id.to_string(),
            attempt.event_type.to_string(),
            attempt.attempt.to_string(),
            value_text(&attempt.status),
            format!("{:.0} ms", attempt.latency_seconds * 1000.0),
            value_text(&attempt.reason),
            attempt.response.iter().flat_map(|text| text.trim().chars().take(MAX_RESPONSE_CHARS)).collect(),
        ]
    })
}

fn format_credentials(TargetState { target, credentials }: &TargetState) -> String {
    let origin = if credentials.imported_secret { "imported" } else { "derived" };
    labelled_lines([
        ("target", target.status.name.clone()),
        ("secret", format!("{origin}, version {}", target.secret_version)),
        ("headers", value_text(&Some(credentials.headers.join(", ")).filter(|names| !names.is_empty()))),
    ])
}

/// Returns the target's state for display, with the cause if it was paused automatically.
fn state(target: &TargetReport) -> &str {
    match target.status.pause_cause.filter(|_| target.paused) {
        _ if target.options.url.is_none() => "not in this configuration",
        Some(PauseCause::Gone) => "paused: it responded with 410",
        Some(PauseCause::Outage) => "paused: it failed for too long",
        None => &target.status.state,
    }
}

fn format_attempt(attempt: &Attempt) -> String {
    labelled_lines([
        ("webhook-id", attempt.event_id.to_string()),
        ("status", value_text(&attempt.status)),
        ("latency", format!("{:.0} ms", attempt.latency_ms)),
        ("response", value_text(&attempt.response.as_deref().map(str::trim))),
    ])
}

fn format_pause(Pause { name, waiting, .. }: &Pause) -> String {
    match waiting {
        None => format!("paused  {}\n", plain_text(name)),
        Some(waiting) => format!("resumed  {}, with at least {waiting} waiting events\n", plain_text(name)),
    }
}

fn format_resend(Resend { name, messages, partial, .. }: &Resend) -> String {
    let partial = if *partial { "partial: some of these events may no longer be in the stream\n" } else { "" };
    format!(
        "{} gets its events among the last {} of the stream again\n{partial}",
        plain_text(name),
        counted(messages, "message")
    )
}

fn format_key_acceptance(acceptance: &KeyAcceptance) -> String {
    let state = match acceptance {
        KeyAcceptance { accepted: true, .. } => "accepted",
        KeyAcceptance { key_changed: true, .. } => "changed",
        _ => "not changed",
    };
    labelled_lines([("master key", state.to_owned())])
}

fn format_removal(removal: &Removal) -> String {
    labelled_lines([
        (if removal.removed { "removed" } else { "target" }, removal.name.clone()),
        ("waiting", (removal.waiting + removal.unread.unwrap_or_default()).to_string()),
        ("dead letters", removal.dead_letters.to_string()),
    ])
}

/// Formats a time without its microseconds.
fn time_text(time: Option<Time>) -> String {
    value_text(&time.and_then(|time| Some(format!("{}Z", time.to_string().split_once('.')?.0))))
}
