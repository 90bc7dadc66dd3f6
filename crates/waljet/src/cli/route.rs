//! `waljet route`: shows the subject and stream that the newest outbox rows would be published to.

use clap::Args;
use waljet_job::{Exit, Failure};
use waljet_ops::route::sample;

use super::{Global, block_on};
use crate::render::{table_of, value_text};

/// Show the subject and stream that the newest events would be published to.
#[derive(Debug, Args)]
pub(crate) struct RouteSample {
    /// The number of rows to read from each outbox table
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    sample: u32,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &RouteSample) -> Result<Exit, Failure> {
    let config = global.load_quietly()?;
    global.print(block_on(sample(&config.relay, args.sample))?, args.json, |events| {
        table_of(["event", "type", "outcome", "subject", "stream", ""], events, |routed| {
            let (event_type, subject) =
                routed.message.as_ref().map(|message| (&message.event_type, &message.subject)).unzip();
            let why = routed.why.clone().unwrap_or_default();
            [
                value_text(&routed.id),
                value_text(&event_type),
                routed.outcome.to_owned(),
                value_text(&subject),
                value_text(&routed.stream),
                why,
            ]
        })
    })
}
