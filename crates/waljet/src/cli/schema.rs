//! `waljet schema`: prints SQL for a migration tool.

use clap::{Args, ValueEnum};
use waljet_job::{Exit, Failure};
use waljet_ops::schema::{Purposes, script};

use crate::render::print_verbatim;

/// Print SQL for a migration tool.
#[derive(Debug, Args)]
pub(crate) struct Schema {
    /// The parts of the schema to print [default: all]
    #[arg(value_name = "PART")]
    parts: Vec<SchemaPart>,
    /// Print only what has changed since this release, given as MAJOR.MINOR.PATCH
    #[arg(long, value_name = "VERSION")]
    since: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum SchemaPart {
    /// The public.outbox table, for publishing events
    Outbox,
    /// The table and functions for timers, which also need an outbox table
    Timers,
    /// The tables and functions for workers and other consumers
    Consumer,
    /// The waljet.target table and the other tables for webhooks
    Webhooks,
}

/// Runs the command.
pub(crate) fn run(args: &Schema) -> Result<Exit, Failure> {
    let wants = |part| args.parts.is_empty() || args.parts.contains(&part);
    let purposes = Purposes {
        outbox: wants(SchemaPart::Outbox),
        timers: wants(SchemaPart::Timers),
        consumer: wants(SchemaPart::Consumer),
        webhooks: wants(SchemaPart::Webhooks),
    };
    print_verbatim(&script(purposes, args.since.as_deref())?).map(|()| Exit::Done)
}
