//! `waljet trace`: shows how far an event, or each event of an aggregate, has travelled from the outbox.

mod text;

use std::time::Duration;

use clap::{ArgGroup, Args};
use waljet_event::Timestamp;
use waljet_job::{Exit, Failure};
use waljet_ops::trace::{SearchRequest, SearchResult, Wanted, look_up};

use super::{Global, block_on, time};

/// The most events that one call lists.
const MAX_LISTED_EVENTS: usize = 1000;

/// How long to search the stream for an aggregate before printing the results found so far.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(30);

/// Show where an event is, or the events of an aggregate.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("wanted").args(["id", "aggregate"]).required(true)))]
pub(crate) struct Trace {
    /// The event id. If no event has this id, it is treated as an aggregate, such as order/42 or 42
    #[arg(value_name = "ID")]
    id: Option<String>,
    /// List the events and timers of this aggregate, such as order/42. An id without a type, such as 42, matches
    /// aggregates of all types
    #[arg(long, value_name = "TYPE/ID")]
    aggregate: Option<String>,
    /// Search the stream back to this time, and no further: RFC 3339, or how long ago, such as 2h
    #[arg(long, value_name = "TIME", value_parser = time)]
    since: Option<Timestamp>,
    /// Continue an earlier aggregate search from before this stream sequence, which the earlier search printed on its
    /// last line
    #[arg(long, value_name = "SEQUENCE", conflicts_with = "id")]
    before: Option<u64>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Trace) -> Result<Exit, Failure> {
    let config = global.load_quietly()?;
    let wanted = match args.id.clone() {
        Some(text) => Wanted::IdElseAggregate(text),
        None => Wanted::Aggregate(args.aggregate.clone().unwrap_or_default()),
    };
    // `--since` already limits the search, so it needs no timeout.
    let timeout = if args.since.is_some() { Duration::MAX } else { SEARCH_TIMEOUT };
    let request =
        SearchRequest { wanted, since: args.since, before: args.before, limit: MAX_LISTED_EVENTS, patience: timeout };
    global.print(block_on(look_up(&config, &request, &global.terminal()))?, args.json, |found| match found {
        SearchResult::Event(trace) => text::of_event(trace),
        SearchResult::Aggregate(listing) => text::of_aggregate(request.wanted.aggregate().unwrap_or_default(), listing),
    })
}
