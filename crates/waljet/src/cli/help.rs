//! Hand-written help texts, and what they add to the clap definitions: examples, and which common flags each command
//! shows. The top-level help is written by hand, because the list of commands that clap derives would fill several
//! screens.

use clap::{Arg, Args, Command};

use super::{Global, demo};

/// The heading of the flags that every command accepts.
pub(super) const COMMON: &str = "Common options";

/// The text before a command's example, which is the last part of its help.
const EXAMPLE_HEADING: &str = "Example:\n  ";

/// The commands that read no configuration, so that none of the common flags has an effect.
const WITHOUT_CONFIGURATION: &[&str] = &["schema", "demo", "version", "docs", "config reference"];

/// The commands that use the slot and the publication, or the checkpoint, the journal or the dead letters that are
/// stored under the slot's name. Some other commands need `--slot` if several `waljet serve` installations share a
/// database, and their message then asks for it.
const WITH_SLOT: &[&str] = &[
    "wait",
    "serve",
    "run",
    "init",
    "copy",
    "check",
    "status",
    "repair",
    "slot",
    "replay",
    "dead-letters",
    "route",
    "retention",
    "trace",
    "verify",
    "seek",
    "consumers accept-gap",
    "config detect",
    "config show",
];

/// One example for each command that changes something. `waljet run` has [`RUN_EXAMPLE`].
const EXAMPLES: &[&str] = &[
    "waljet dev --quiet -- npm test",
    "waljet reset --yes",
    "waljet serve -- python worker.py",
    "waljet init --grant-to relay --producer shop",
    "waljet copy --config staging.toml --yes",
    "waljet repair --yes",
    "waljet slot create --slot shop",
    "waljet slot drop --slot old_relay --yes",
    "waljet slot advance --to 16/B374D848 --yes",
    "waljet replay --aggregate order/42 --since 2h --yes",
    "waljet dead-letters retry 7 --consumer billing",
    "waljet dead-letters edit 7 --payload fixed.json --reason 'add the currency'",
    "waljet dead-letters discard 7 --reason 'test order'",
    "waljet retention --yes",
    "waljet seek --time 2h --consumer billing --yes",
    "waljet consumers pause billing order.created",
    "waljet consumers resume billing order.created",
    "waljet consumers backfill billing order.refunded --yes",
    "waljet consumers rewind billing --since 2h --yes",
    "waljet consumers move billing --stream ORDERS --yes",
    "waljet consumers bind billing billing_service",
    "waljet consumers rename billing invoicing --yes",
    "waljet consumers remove billing --yes",
    "waljet consumers accept-gap billing --yes",
    "waljet consumers skip mail 'newsletter.*' --reason 'sent by mistake' --yes",
    "waljet consumers drop-type billing order.viewed --yes",
    "waljet test-consumer --effects 'SELECT event_id FROM invoice ORDER BY n' -- python billing.py",
    "waljet dispatch --config /etc/waljet/waljet.toml",
    "waljet deliver --config /etc/waljet/waljet.toml",
    "waljet targets secret acme --rotate",
    "waljet targets test acme",
    "waljet targets pause acme",
    "waljet targets resume acme",
    "waljet targets credentials acme --from credentials.json",
    "waljet targets resend acme --since 24h",
    "waljet targets accept-key --yes",
    "waljet targets accept-gap --yes",
    "waljet targets remove acme --yes",
    "waljet timers resume 'order.*'",
    "waljet docs man /usr/local/share/man/man1",
];

/// Shown after the flags of `waljet run`.
pub(super) const RUN_EXAMPLE: &str = "\
Example:
  export DATABASE_URL=postgres://postgres:PASSWORD@localhost:5432/shop
  export NATS_URL=nats://localhost:4222
  export WALJET_POSTGRES__SLOT=my_slot
  waljet init
  waljet run";

/// Returns the top-level help: one line for each command that a new user needs, and the names of all other commands.
pub(super) fn overview() -> String {
    let demo = if demo::is_installed() { ", demo" } else { "" };
    format!(
        "\
A transactional outbox relay: from PostgreSQL to NATS, workers and webhooks

Usage: waljet [--config FILE] COMMAND [OPTIONS]

Relay (needs DATABASE_URL and NATS_URL):
  init          Create what is missing: outbox, replication slot and stream
  run           Run only the relay
  replay        Publish past events again
  seek          Move a NATS consumer to an LSN or a time
Workers, timers and webhooks (need only DATABASE_URL):
  dev           Run everything on your own machine
  serve         Run waljet and your worker in production
Troubleshoot:
  status        Show whether events are flowing, and what is blocking them
  check         Check the servers, and print how to fix each problem
  trace         Follow an event to each consumer and webhook
  repair        Recover from a lost stream or slot, or a database restore
  dead-letters  List, retry, edit or discard events that have failed
Inspect:  tail, verify, route, config, docs, version
Operate:  consumers, targets, timers, slot, retention, copy, dispatch, deliver
Develop:  schema, wait, reset, test-consumer{demo}

See `waljet help COMMAND`. `waljet docs cli` lists all commands and exit codes."
    )
}

/// Adds the common flags and the examples to a top-level command and its subcommands.
pub(super) fn complete(command: Command) -> Command {
    complete_under("", command, &Global::augment_args(Command::new("common")))
}

/// Like [`complete`], for a subcommand of the command `parent`. `common` has the flags that every command accepts.
fn complete_under(parent: &str, command: Command, common: &Command) -> Command {
    let path = format!("{parent} {}", command.get_name());
    let path = path.trim_start();
    // The flags that a command passes on to its subcommands must not interrupt the flags of a subcommand.
    let command = command.mut_args(|arg| if arg.is_global_set() { arg.display_order(100) } else { arg });
    // A flag without an effect is hidden but still accepted, because scripts and hints pass it to every command. clap
    // uses a command's own copy of a global flag instead of the inherited one.
    let command = command.args(common.get_arguments().map(|flag| flag.clone().hide(!has_effect(flag, path))));
    if command.has_subcommands() {
        return command.mut_subcommands(|subcommand| complete_under(path, subcommand, common));
    }
    let invocation = format!("waljet {path}");
    let Some(example) = EXAMPLES.iter().find(|example| begins_with(example, &invocation)) else { return command };
    let remark = command.get_after_help().map(|remark| format!("{remark}\n\n")).unwrap_or_default();
    command.after_help(format!("{remark}{EXAMPLE_HEADING}{example}"))
}

/// Returns whether a common flag has an effect on the command with this path, such as `slot drop`.
fn has_effect(flag: &Arg, path: &str) -> bool {
    let is_among = |commands: &[&str]| commands.iter().any(|command| begins_with(path, command));
    match flag.get_long() {
        Some("slot" | "publication") => is_among(WITH_SLOT),
        _ => !is_among(WITHOUT_CONFIGURATION),
    }
}

/// Returns whether `line` begins with these whole words.
fn begins_with(line: &str, words: &str) -> bool {
    line.strip_prefix(words).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
}

/// Returns the example in a command's help.
pub(super) fn example_of(command: &Command) -> Option<String> {
    let text = command.get_after_help()?.to_string();
    text.split_once(EXAMPLE_HEADING).map(|(_, example)| example.to_owned())
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;
    use crate::cli::Cli;
    use crate::cli::mentions::words;

    /// The commands that change nothing.
    const READ_ONLY: &str = "wait, schema, check, status, tail, slot show, dead-letters list, dead-letters show, \
        route, trace, verify, consumers list, targets list, targets show, targets attempts, timers list, \
        config detect, config show, config validate, config reference, config nats-permissions, demo, version, \
        docs cli, docs errors, docs completions";

    /// Returns all commands below `parent`, each with its path.
    fn commands(prefix: &str, parent: &Command) -> Vec<(String, Command)> {
        let mut all = Vec::new();
        for command in parent.get_subcommands() {
            let path = format!("{prefix}{}", command.get_name());
            all.extend(commands(&format!("{path} "), command));
            all.push((path, command.clone()));
        }
        all
    }

    #[test]
    fn each_command_that_changes_something_has_an_example() {
        for (path, command) in commands("", &Cli::command()) {
            let changes_something = !command.has_subcommands() && !READ_ONLY.split(", ").any(|name| name == path);
            assert_eq!(example_of(&command).is_some(), changes_something, "{path}");
        }
    }

    #[test]
    fn every_example_is_accepted() {
        let of_run = RUN_EXAMPLE.lines().filter(|line| line.starts_with("  waljet "));
        for example in EXAMPLES.iter().copied().chain(of_run) {
            assert_eq!(Cli::try_parse_from(words(example)).err().map(|error| error.to_string()), None, "{example}");
        }
    }

    #[test]
    fn the_lists_name_only_commands_that_exist() {
        let all = commands("", &Cli::command());
        for name in WITH_SLOT.iter().chain(WITHOUT_CONFIGURATION) {
            assert!(all.iter().any(|(path, _)| path == name), "{name}");
        }
    }

    #[test]
    fn a_hidden_flag_is_accepted_anywhere_in_the_line() {
        for line in ["waljet --slot a timers list", "waljet timers --slot a list", "waljet timers list --slot a"] {
            let slot = Cli::try_parse_from(words(line)).ok().and_then(|cli| cli.global.slot);
            assert_eq!(slot.as_deref(), Some("a"), "{line}");
        }
    }
}
