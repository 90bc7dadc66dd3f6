//! `waljet route`: where the last events would go.

use clap::Args;
use waljet_job::{Exit, Failure};
use waljet_ops::route::sample;

use super::{Global, wait};
use crate::render::{table_of, word};

/// Show which subjects the last events would get, and which stream takes each.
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
    global.print(wait(sample(&config.relay, args.sample))?, args.json, |events| {
        table_of(["event", "type", "outcome", "subject", "stream", ""], events, |of| {
            let (event_type, subject) =
                of.message.as_ref().map(|message| (&message.event_type, &message.subject)).unzip();
            let why = of.why.clone().unwrap_or_default();
            [word(&of.id), word(&event_type), of.outcome.to_owned(), word(&subject), word(&of.stream), why]
        })
    })
}
