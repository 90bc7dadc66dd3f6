//! `waljet check`: checks the configuration against PostgreSQL and NATS, and prints how to fix each problem.

use std::io;

use clap::Args;
use waljet_job::{Exit, Failure};
use waljet_ops::check::{CheckOutcome, CheckResult, check};

use super::run::CompanionPart;
use super::{Global, block_on};
use crate::render::{Style, plain_text, printed, table};

/// Check the configuration against both servers.
#[derive(Debug, Args)]
pub(crate) struct Check {
    /// Include the requirements of these `waljet run --with` components. The components of a running relay are always
    /// checked
    #[arg(long, value_name = "PARTS", value_delimiter = ',')]
    pub(super) with: Vec<CompanionPart>,
    /// Print JSON: an array with an object for each check
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub(crate) fn run(global: &Global, args: &Check) -> Result<Exit, Failure> {
    let config = global.load_quietly()?;
    global.print(block_on(check(&config, CompanionPart::all(&args.with)))?, args.json, |checks| {
        text(&checks.results, Style::of(&io::stdout())) + &printed(&checks.summary)
    })
}

/// Writes one line for each check, with its causes and its hint below it.
fn text(results: &[CheckResult], style: Style) -> String {
    let row = |CheckResult { end, check, message, verdict, .. }: &CheckResult| {
        let (word, message) = match verdict {
            CheckOutcome::Ok => ("ok", printed(message)),
            CheckOutcome::Warning { .. } => ("warn", printed(message)),
            CheckOutcome::Fault { code, .. } => ("FAULT", format!("{} [{code}]", message.printed())),
        };
        vec![word.to_owned(), (*end).to_owned(), check.clone(), message]
    };
    let mut text = String::new();
    let aligned = table(&results.iter().map(row).collect::<Vec<_>>());
    for (result, line) in results.iter().zip(aligned.lines()) {
        // The first word is coloured only after the table is aligned, because `table` escapes colour codes.
        let (word, rest) = line.split_once(' ').unwrap_or_default();
        let (word, causes, hint) = match &result.verdict {
            CheckOutcome::Ok => (style.green(word), &[][..], None),
            CheckOutcome::Warning { hint } => (style.yellow(word), &[][..], Some(hint)),
            CheckOutcome::Fault { causes, hint, .. } => (style.red(word), &causes[..], hint.as_ref()),
        };
        text.push_str(&format!("{word} {rest}\n"));
        let cause_lines = causes.iter().map(|cause| ("cause:", cause.clone()));
        let hint_line = hint.map(|hint| ("hint:", printed(hint)));
        for (label, remark) in cause_lines.chain(hint_line) {
            text.push_str(&format!("       {} {}\n", style.bold(label), plain_text(&remark)));
        }
        // A check can propose a section for the configuration file.
        if let Some(section) = &result.proposal {
            let lines: Vec<String> = section.lines().map(plain_text).collect();
            text.push_str(&format!("\n{}\n\n", lines.join("\n")));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use waljet_fault::{Check, Code, Fault};

    use super::*;

    #[test]
    fn each_check_is_a_line_with_its_remedy_below() {
        let fault = |code, message: &str| Fault::new(Code::halt(code), message).hint("fix it");
        let checks = [
            ("postgres", &Check::good("wal_level", "logical")),
            ("postgres", &Check::warning("slot limit", "max_slot_wal_keep_size is not set", "ALTER SYSTEM ...")),
            ("postgres", &Check::fault("slot", fault("slot-active", "slot \"w\" is in use").cause("PID 12"))),
            ("nats", &Check::fault("stream", fault("stream-sealed", "stream \"O\" is sealed"))),
        ]
        .map(|(end, check)| CheckResult::new(end, check));
        let expected = "\
ok     postgres  wal_level   logical
warn   postgres  slot limit  max_slot_wal_keep_size is not set
       hint: ALTER SYSTEM ...
FAULT  postgres  slot        slot \"w\" is in use [slot-active]
       cause: PID 12
       hint: fix it
FAULT  nats      stream      stream \"O\" is sealed [stream-sealed]
       hint: fix it
";
        assert_eq!(text(&checks, Style::Plain), expected);
        assert!(text(&checks, Style::Colour).starts_with("\u{1b}[1;32mok\u{1b}[0m     postgres"));
    }
}
