//! `waljet docs`: generates reference pages for `docs/`, man pages and shell completions. They come from the clap
//! definitions and the tables of error codes, so they always match the binary.

use std::path::{Path, PathBuf};

use clap::{Arg, ArgAction, CommandFactory, Subcommand};
use clap_complete::Shell;
use waljet_config::error::CONFIG_VALUE;
use waljet_fault::{Action, Code};
use waljet_jetstream::error::JETSTREAM_ERRORS;
use waljet_job::{Exit, Failure, halt};
use waljet_pipeline::error::{CATCH_UP, NOT_DRAINED};

use super::{Cli, EXIT_CODES, help};
use crate::error::{OUTPUT, codes};
use crate::render::print_data;

/// Print documentation.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Print the reference of all commands as Markdown (docs/reference/cli.md)
    Cli,
    /// Explain one error code, or print all codes as Markdown (docs/reference/errors.md)
    Errors {
        /// Explain only this code. It appears in brackets after an error message, and in the `code` field of the log
        code: Option<String>,
    },
    /// Write a man page for each command: waljet.1, waljet-run.1 and so on
    Man {
        /// An existing directory to write the pages to
        folder: PathBuf,
    },
    /// Print a script that completes commands and arguments in a shell
    Completions {
        /// The shell
        shell: Shell,
    },
}

/// Runs the command.
pub(crate) fn run(command: &Command) -> Result<Exit, Failure> {
    match command {
        Command::Cli => print_data(&cli_page())?,
        Command::Errors { code: None } => print_data(&errors_page())?,
        Command::Errors { code: Some(code) } => print_data(&meaning(code)?)?,
        Command::Man { folder } => man_pages(folder)?,
        Command::Completions { shell } => print_data(&completions(*shell))?,
    }
    Ok(Exit::Done)
}

/// Returns the explanation of one code.
fn meaning(name: &str) -> Result<String, Failure> {
    let name = name.trim_matches(['[', ']']);
    let known = codes().into_iter().flat_map(|(_, codes)| codes).find(|(code, _)| code.name() == name);
    let unknown =
        || halt(CONFIG_VALUE, format!("{name:?} is not an error code")).hint("waljet docs errors lists all codes");
    let text = |(code, meaning): (Code, &str)| {
        let effect = effect(code).map(|effect| format!("\n{effect}\n")).unwrap_or_default();
        format!("{meaning}\n{effect}")
    };
    known.map(text).ok_or_else(|| Failure::usage([unknown()]))
}

/// Writes all man pages.
fn man_pages(folder: &Path) -> Result<(), Failure> {
    let written = clap_mangen::generate_to(Cli::command(), folder);
    written
        .map_err(|error| halt(OUTPUT, format!("could not write man pages to {}", folder.display())).cause(error).into())
}

/// Generates the completion script for a shell.
fn completions(shell: Shell) -> String {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "waljet", &mut script);
    String::from_utf8_lossy(&script).into_owned()
}

/// The text before the sections of the codes.
const ERRORS_INTRO: &str = "# Errors

Each error message ends with a code in brackets:

```text
error: configuration file \"shop.toml\" cannot be read [config-file]
cause: No such file or directory (os error 2)
hint: check the path that --config names
```

Read the `hint:` line first, because it is specific to your situation. Then look up the code on this page, in this example
[config-file](#config-file). `waljet docs errors config-file` prints the same section in a terminal. The code also appears in the `code`
field of the log and of `/status`, and in the `reason` label of metrics.

## How to read a section

Each section says what happened, the usual cause, and what to do.

The *relay* is the `waljet run` process, which publishes events from the outbox table to a NATS JetStream stream. The relay *confirms* a
WAL position when it tells PostgreSQL that all events up to that position are stored in the stream. In a *catch-up*, the relay reads the
outbox table and publishes the events that are missing from the stream. The [glossary](glossary.md) explains the other terms.

Many sections end with one of the following lines, which says how the relay handles the error. If the section describes an exception, the
section takes precedence. An error in another command, such as `waljet seek`, does not stop the relay.

- **The relay retries automatically.** It never gives up and never skips an event. The delay between retries grows up to `retry.max`. You
  may still need to fix the cause. The relay then resumes without a restart, unless you change the configuration or the section says to
  restart it.
- **The event becomes a dead letter.** The error affects one event, which is set aside until you fix the event or the cause.
  [Dead letters](recovery.md#dead-letters-of-the-relay) explains how to fix the event, and what happens to later events.
- **An operator must fix this.** `waljet run` does not start until the cause is fixed. A relay that is already running either waits or
  exits with code 1. It exits with code 4 if the section says so.
- **The relay exits with code 4.** Events may be missing from the stream, and a restart alone usually does not help.
  [Recovery](recovery.md) explains how to continue, and when `postgres.on_gap` lets the relay recover automatically.

The numbers after *JetStream* in these lines are the JetStream error codes that cause the error. If a server responds with an error that
waljet does not recognize, the relay retries.

This page is generated by `waljet docs errors`.
";

/// Writes all codes as Markdown, each with a section of its own.
fn errors_page() -> String {
    let mut text = ERRORS_INTRO.to_owned();
    for (title, codes) in codes() {
        text.push_str(&format!("\n## {title}\n"));
        let mut codes = codes.to_vec();
        codes.sort_unstable();
        for (code, meaning) in codes {
            text.push_str(&format!("\n### {code}\n\n{meaning}\n"));
            text.push_str(&effect(code).map(|effect| format!("\n*{effect}*\n")).unwrap_or_default());
        }
    }
    text
}

/// Returns how a running relay handles this code, and which JetStream error codes map to it. Returns `None` if the
/// relay does not act on the code: errors of other commands, and errors of a relay that is already shutting down.
fn effect(code: Code) -> Option<String> {
    // The code's own action is a retry, but only the process that started the catch-up (publishing missing events from
    // the table) retries it. The next process treats an unfinished catch-up as a gap, so the page describes that.
    let action = if code == CATCH_UP { Action::Gap } else { code.action() };
    // `codes` returns the sections of the page. The first and the last two contain no errors of the relay.
    let [(_, command_codes), .., (_, worker_codes), (_, webhook_codes)] = codes();
    if code == NOT_DRAINED || [command_codes, worker_codes, webhook_codes].concat().iter().any(|(own, _)| *own == code)
    {
        return None;
    }
    let effect = match action {
        Action::Retry => "The relay retries automatically.",
        Action::DeadLetter if code.name() == "parked" => "The event waits.",
        Action::DeadLetter => "The event becomes a dead letter.",
        Action::Halt => "An operator must fix this.",
        Action::Gap => "The relay exits with code 4.",
    };
    let jetstream_codes =
        JETSTREAM_ERRORS.iter().filter(|(_, of)| *of == code).flat_map(|(jetstream_codes, _)| *jetstream_codes);
    let jetstream_codes: Vec<String> = jetstream_codes.map(ToString::to_string).collect();
    let jetstream_codes =
        if jetstream_codes.is_empty() { String::new() } else { format!(" JetStream: {}.", jetstream_codes.join(", ")) };
    Some(format!("{effect}{jetstream_codes}"))
}

/// The text before the sections of the commands.
const COMMANDS_INTRO: &str = "\
To read a section of this page in a terminal, run `waljet help COMMAND`, or add `--help` to the command.

| task | commands |
| --- | --- |
| develop a service | [dev](#waljet-dev), [schema](#waljet-schema), [tail](#waljet-tail), [test-consumer](#waljet-test-consumer) |
| set up a server | [init](#waljet-init), [check](#waljet-check), [config](#waljet-config) |
| test a service | [dev](#waljet-dev), [wait](#waljet-wait), [reset](#waljet-reset) |
| run on a server | [serve](#waljet-serve), [run](#waljet-run), [dispatch](#waljet-dispatch), [deliver](#waljet-deliver) |
| inspect | [status](#waljet-status), [trace](#waljet-trace), [verify](#waljet-verify), [route](#waljet-route) |
| manage workers and webhooks | [consumers](#waljet-consumers), [targets](#waljet-targets) |
| repair | [repair](#waljet-repair), [dead-letters](#waljet-dead-letters), [replay](#waljet-replay), [seek](#waljet-seek) |
| maintain | [slot](#waljet-slot), [retention](#waljet-retention), [copy](#waljet-copy), [timers](#waljet-timers) |

Commands read the addresses of PostgreSQL and NATS from the [configuration](config.md).

In a usage line, `<NAME>` is required, `[NAME]` is optional, `...` means that the argument can be repeated, and `|` separates alternatives.
`waljet replay` requires at least one of its alternatives, and accepts several.

A `TIME` is either an RFC 3339 timestamp, such as `2026-01-31T12:00:00Z`, or a duration before now, such as `10m`. An `LSN` is a position in
PostgreSQL's write-ahead log (WAL), such as `16/B374D848`.

This page is generated by `waljet docs cli`.
";

/// Writes all commands as Markdown.
fn cli_page() -> String {
    let mut root = Cli::command().disable_help_subcommand(true);
    root.build();
    let mut text = format!(
        "# Command line\n\n{COMMANDS_INTRO}\n## All commands\n\n{}\n\n{EXIT_CODES}\n\n\
         Results go to standard output, and everything else goes to standard error. An error is printed as an\n\
         `error:` line with its [code](errors.md), then `cause:` and `hint:` lines. Colours are used only on a\n\
         terminal, and only if `NO_COLOR` is not set.\n\n\
         Every command accepts these arguments, but its help lists only those that have an effect:\n\n",
        about(&root)
    );
    text.push_str(&arguments(root.get_arguments().filter(|arg| arg.is_global_set())));
    for command in root.get_subcommands().filter(|command| !command.is_hide_set()) {
        section(&mut text, command, &root, "waljet", 2);
    }
    text
}

/// Appends the section of a command and its subcommands. Global arguments are described only where they are defined.
fn section(text: &mut String, command: &clap::Command, parent: &clap::Command, path: &str, level: usize) {
    let name = format!("{path} {}", command.get_name());
    text.push_str(&format!("\n{} `{name}`\n\n{}\n", "#".repeat(level), about(command)));
    let usage = command.clone().render_usage().to_string();
    if !command.has_subcommands() && !usage.ends_with("[OPTIONS]") {
        text.push_str(&format!("\n```text\n{}\n```\n", usage.trim_start_matches("Usage: ")));
    }
    let inherits = |arg: &Arg| {
        parent.get_arguments().any(|inherited| inherited.is_global_set() && inherited.get_id() == arg.get_id())
    };
    let is_own = |arg: &&Arg| arg.get_id() != "help" && !inherits(arg);
    let own = arguments(command.get_arguments().filter(is_own));
    if !own.is_empty() {
        let scope_note =
            if command.has_subcommands() { "\nThese arguments also apply to its subcommands:\n" } else { "" };
        text.push_str(&format!("{scope_note}\n{own}"));
    }
    // A longer example is a whole setup, which the guides show.
    if let Some(example) = help::example_of(command).filter(|example| !example.contains('\n')) {
        text.push_str(&format!("\nExample: `{example}`\n"));
    }
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        section(text, subcommand, command, &name, level + 1);
    }
}

/// Returns the description of a command with a full stop at its end: the long form if there is one.
fn about(command: &clap::Command) -> String {
    let text = command.get_long_about().or_else(|| command.get_about()).map(ToString::to_string).unwrap_or_default();
    sentence(&text)
}

/// Formats arguments as a Markdown table, or returns an empty string if there are none.
fn arguments<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let rows: Vec<String> = arguments.filter(|arg| !arg.is_hide_set()).map(row).collect();
    if rows.is_empty() { String::new() } else { format!("| argument | meaning |\n| --- | --- |\n{}", rows.concat()) }
}

/// Formats one argument as a table row.
fn row(arg: &Arg) -> String {
    let value = arg.get_value_names().and_then(|names| names.first()).map(ToString::to_string);
    let takes_value = matches!(arg.get_action(), ArgAction::Set | ArgAction::Append);
    let name = match (arg.get_long(), value.filter(|_| takes_value)) {
        (Some(long), Some(value)) => format!("--{long} {value}"),
        (Some(long), None) => format!("--{long}"),
        (None, value) => value.unwrap_or_else(|| arg.get_id().to_string()),
    };
    let help = arg.get_long_help().or_else(|| arg.get_help()).map(ToString::to_string).unwrap_or_default();
    let words: Vec<String> = arg.get_possible_values().iter().map(|word| format!("`{}`", word.get_name())).collect();
    let words = if words.is_empty() { String::new() } else { format!(" One of {}.", words.join(", ")) };
    let defaults: Vec<_> = arg.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
    // A default that is not a constant is written at the end of the help text.
    let (help, from_help) = match help.strip_suffix(']').and_then(|help| help.rsplit_once(" [default: ")) {
        Some((help, from_help)) => (help, from_help.to_owned()),
        None => (help.as_str(), String::new()),
    };
    let default = if takes_value && !defaults.is_empty() { format!("`{}`", defaults.join(",")) } else { from_help };
    let help = sentence(help).replace('|', "\\|").replace('\n', " ");
    let default = if default.is_empty() { default } else { format!(" Default: {default}.") };
    format!("| `{name}` | {help}{words}{default} |\n")
}

/// Ends a text with a full stop.
fn sentence(text: &str) -> String {
    let text = text.trim();
    if text.is_empty() || text.ends_with('.') { text.to_owned() } else { format!("{text}.") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_in_docs_is_what_the_command_prints() {
        let page = include_str!("../../../../docs/reference/cli.md");
        assert!(page == cli_page(), "run `waljet docs cli > docs/reference/cli.md`");
    }

    #[test]
    fn the_page_of_errors_in_docs_is_what_the_command_prints() {
        let page = include_str!("../../../../docs/reference/errors.md");
        assert!(page == errors_page(), "run `waljet docs errors > docs/reference/errors.md`");
    }

    #[test]
    fn a_code_leads_to_what_it_means() {
        assert!(meaning("[stream-full]").is_ok_and(|text| text.starts_with("The stream rejects new messages")));
        assert!(meaning("stream-empty").is_err_and(|failure| failure.exit == Exit::Usage));
    }

    #[test]
    fn codes_that_end_the_relay_do_not_promise_a_retry() {
        for code in ["catch-up-blind", "catch-up-unfinished"] {
            assert!(meaning(code).is_ok_and(|text| text.ends_with("exits with code 4.\n")), "{code}");
        }
        assert!(meaning("not-drained").is_ok_and(|text| !text.contains("retries automatically")));
    }

    #[test]
    fn every_code_is_in_one_list_only() {
        let mut all: Vec<Code> = codes().iter().flat_map(|(_, codes)| codes.iter().map(|(code, _)| *code)).collect();
        let count = all.len();
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), count);
    }

    #[test]
    fn every_command_and_argument_says_what_it_does() {
        fn assert_documented(command: &clap::Command) {
            assert!(command.get_about().is_some(), "{}", command.get_name());
            for arg in command.get_arguments() {
                assert!(arg.get_help().is_some(), "{} {}", command.get_name(), arg.get_id());
            }
            command.get_subcommands().for_each(assert_documented);
        }
        assert_documented(&Cli::command());
    }
}
