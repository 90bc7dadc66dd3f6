//! `waljet timers`: lists pending timers (events that are scheduled for later), and resumes the timers that
//! `waljet copy` paused.

use clap::Subcommand;
use waljet_job::{Exit, Failure};
use waljet_ops::timers::{self, Filter, TimerEntry, TimerListing};

use super::{Global, block_on};
use crate::render::{labelled_lines, table_of, value_text};

/// Read or change the timers.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List pending timers, earliest first
    List {
        /// Only timers of this event type, or of the types that match a pattern such as 'order.*'
        #[arg(long = "type", value_name = "TYPE")]
        pattern: Option<String>,
        /// Only timers of this aggregate, as TYPE/ID or ID
        #[arg(long)]
        aggregate: Option<String>,
        /// Only timers of this tenant
        #[arg(long)]
        tenant: Option<String>,
        /// Only repeating timers
        #[arg(long)]
        repeating: bool,
        /// Only timers that are due
        #[arg(long)]
        due: bool,
        /// The maximum number of timers to list
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
        limit: u32,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Resume the timers that `waljet copy` paused; timers that are already due fire immediately
    Resume {
        /// Only timers of this event type, or of the types that match a pattern such as 'order.*'
        #[arg(value_name = "TYPE")]
        pattern: Option<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

/// Runs the command.
pub(crate) fn run(global: &Global, command: &Command) -> Result<Exit, Failure> {
    let config = global.load_quietly()?;
    match command {
        Command::List { pattern, aggregate, tenant, repeating, due, limit, json } => {
            let (pattern, aggregate, tenant) = (pattern.as_deref(), aggregate.as_deref(), tenant.as_deref());
            let filter = Filter { pattern, aggregate, tenant, repeating: *repeating, due: *due };
            global.print(block_on(timers::list(&config, filter, *limit as usize))?, *json, listing)
        }
        Command::Resume { pattern, json } => {
            let resumed = block_on(timers::resume(&config.relay, pattern.as_deref()))?;
            global.print(resumed, *json, |report| {
                labelled_lines([("type", report.pattern.clone()), ("resumed", report.resumed.to_string())])
            })
        }
    }
}

fn listing(TimerListing { timers, .. }: &TimerListing) -> String {
    if timers.is_empty() {
        return "no pending timers were found\n".to_owned();
    }
    let head = ["DUE", "TYPE", "AGGREGATE", "KEY", "TENANT", "EVERY", "STATE", "ID"];
    table_of(head, timers, |TimerEntry { id, event_type, aggregate_id, tenant_id, timer }| {
        let or_dash = |text: Option<String>| text.filter(|text| !text.is_empty()).unwrap_or_else(|| "-".to_owned());
        let every = timer.every.as_ref().zip(timer.zone.as_ref()).map(|(every, zone)| format!("{every} in {zone}"));
        let state = match (timer.paused, &timer.refusal) {
            (true, _) => "paused",
            (_, Some(_)) => "refused",
            _ => "waiting",
        };
        [
            or_dash(timer.due_at.map(|at| value_text(&at))),
            event_type.clone(),
            aggregate_id.clone(),
            or_dash(Some(timer.key.clone())),
            or_dash(tenant_id.clone()),
            or_dash(every),
            state.to_owned(),
            id.clone(),
        ]
    })
}
