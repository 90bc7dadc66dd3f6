//! Hand-written help texts. The list of commands that clap derives would fill several screens.

use super::demo;

/// Returns the top-level help: one line for each command that a new user needs, and the names of all other commands.
pub(super) fn overview() -> String {
    let demo = if demo::is_installed() { ", demo" } else { "" };
    format!(
        "\
A transactional outbox relay: from PostgreSQL to NATS, workers and webhooks

Usage: waljet [--config FILE] COMMAND [OPTIONS]

Relay (needs DATABASE_URL and NATS_URL):
  init    Create what is missing: outbox, replication slot and stream
  run     Run only the relay
  replay  Publish past events again
  seek    Move a NATS consumer to an LSN or a time
Workers, timers and webhooks (need only DATABASE_URL):
  dev     Run everything on your own machine
  serve   Run waljet and your worker in production
Troubleshoot:
  status  Show whether events are flowing, and what is blocking them
  check   Check the servers, and print how to fix each problem
  trace   Follow an event to each consumer and webhook

Inspect:    tail, verify, route, config, docs, version
Manage:     consumers, targets, timers, dead-letters, slot, retention, copy
Develop:    schema, wait, reset, test-consumer{demo}
Operate:    repair, dispatch, deliver

Add --help to any command. `waljet docs cli` lists all commands and exit codes."
    )
}

/// Shown after the flags of `waljet run`.
pub(super) const RUN_EXAMPLE: &str = "\
Example:
  export DATABASE_URL=postgres://postgres:PASSWORD@localhost:5432/shop
  export NATS_URL=nats://localhost:4222
  export WALJET_POSTGRES__SLOT=my_slot
  waljet init
  waljet run";
