//! Output formatting: results go to standard output, and everything else goes to standard error.
//!
//! Terminal control characters are escaped here, at the point of output, so that no command can forget to do it.

use std::fmt::Write as _;
use std::io::{self, IsTerminal, Write as _};
use std::process::ExitCode;

use serde::Serialize;
pub(crate) use waljet_fault::plain_text;
use waljet_fault::{Fault, Hint, hint, plain_output};
use waljet_job::{Exit, Failure, halt};
use waljet_ops::{ExactJson, OperationOutcome, json_text};

use crate::error::OUTPUT;
use crate::stderr::Stderr;

/// The maximum column width. A longer cell shifts only the rest of its own row, instead of widening the whole column.
const MAX_COLUMN_WIDTH: usize = 120;

/// Prints the outcome of an operation: its report as JSON or as `text`, then its remarks.
///
/// The text may contain colour codes, so it is not escaped here. Any user data in it must already be
/// [escaped](plain_text), as the cells of a [`table`] are.
pub(crate) fn print<R: Serialize>(
    outcome: OperationOutcome<R>,
    json: bool,
    text: impl FnOnce(&R) -> String,
) -> Result<Exit, Failure> {
    let OperationOutcome { report, remarks, exit, faults } = outcome;
    match print_verbatim(&if json { json_text(&report) } else { text(&report) }) {
        Err(failure) if failure.exit != Exit::Done => return Err(failure),
        // Printing has succeeded, or the pipe is closed. A closed pipe must not hide the remarks and faults.
        _ => remarks.iter().for_each(|remark| print_note(&printed(remark))),
    }
    if faults.is_empty() { Ok(exit) } else { Err(Failure { exit, faults }) }
}

/// Formats a hint (advice for the user), adding the current invocation's flags to the commands in it.
pub(crate) fn printed(hint: &Hint) -> String {
    hint.printed().to_string()
}

/// Formats a waljet command for use in a report, with the current invocation's flags.
pub(crate) fn command(arguments: impl Into<String>) -> String {
    printed(&hint::command(arguments))
}

/// Writes data to standard output. A closed pipe gives a `Failure` without faults, which ends the command successfully.
pub(crate) fn print_data(text: &str) -> Result<(), Failure> {
    print_verbatim(&plain_output(text))
}

/// Like [`print_data`], without escaping anything: for SQL, and for text with colours whose parts are
/// [plain](plain_text).
pub(crate) fn print_verbatim(text: &str) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
            Err(Failure { exit: Exit::Done, faults: Vec::new() })
        }
        Err(error) => Err(halt(OUTPUT, "could not write the result to standard output").cause(error).into()),
    }
}

/// Writes a human-readable remark to standard error.
pub(crate) fn print_note(text: &str) {
    print_note_verbatim(&plain_output(text));
}

fn print_note_verbatim(text: &str) {
    // Write it in one call, so that the progress bar is hidden only once. A write error cannot be reported anywhere.
    let _ = Stderr.write_all(format!("{text}\n").as_bytes());
}

/// Prints the errors of a failed command, and returns the process's exit code.
pub(crate) fn outcome(result: Result<ExitCode, Failure>) -> ExitCode {
    let failure = match result {
        Ok(code) => return code,
        Err(failure) => failure,
    };
    let style = Style::of(&io::stderr());
    let texts: Vec<String> = failure.faults.iter().map(|fault| fault_text(fault, style)).collect();
    if !texts.is_empty() {
        print_note_verbatim(texts.join("\n").trim_end());
    }
    failure.exit.into()
}

/// Formats a fault as `error:`, `cause:` and `hint:` lines.
pub(crate) fn fault_text(fault: &Fault, style: Style) -> String {
    let mut text = format!("{} {} [{}]\n", style.red("error:"), plain_text(&fault.message), fault.code);
    for cause in fault.causes() {
        let _ = writeln!(text, "{} {}", style.bold("cause:"), plain_text(&cause));
    }
    if let Some(hint) = &fault.advice {
        let _ = writeln!(text, "{} {}", style.green("hint:"), plain_text(&printed(hint)));
    }
    text
}

/// Whether output is coloured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Style {
    /// No escape codes.
    Plain,
    /// ANSI escape codes.
    Colour,
}

impl Style {
    /// Colour only for a terminal, and only where `NO_COLOR` is not set (no-color.org).
    pub(crate) fn of(stream: &impl IsTerminal) -> Self {
        let no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        if stream.is_terminal() && !no_color { Self::Colour } else { Self::Plain }
    }

    /// Colours an error.
    pub(crate) fn red(self, text: &str) -> String {
        self.paint("1;31", text)
    }

    /// Colours a warning.
    pub(crate) fn yellow(self, text: &str) -> String {
        self.paint("1;33", text)
    }

    /// Colours a success or a hint.
    pub(crate) fn green(self, text: &str) -> String {
        self.paint("1;32", text)
    }

    /// Makes text stand out.
    pub(crate) fn bold(self, text: &str) -> String {
        self.paint("1", text)
    }

    fn paint(self, code: &str, text: &str) -> String {
        match self {
            Self::Plain => text.to_owned(),
            Self::Colour => format!("\u{1b}[{code}m{text}\u{1b}[0m"),
        }
    }
}

/// Aligns rows of cells into columns separated by two spaces. Cells are escaped, so they may contain user data.
pub(crate) fn table(rows: &[Vec<String>]) -> String {
    let rows: Vec<Vec<String>> = rows.iter().map(|row| row.iter().map(|cell| plain_text(cell)).collect()).collect();
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column: usize| {
        let lengths = rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count());
        lengths.filter(|length| *length <= MAX_COLUMN_WIDTH).max()
    };
    let widths: Vec<usize> = (0..columns).map(|column| width(column).unwrap_or(0)).collect();
    let mut text = String::new();
    for row in &rows {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}"));
        text.push_str(cells.collect::<Vec<_>>().join("  ").trim_end());
        text.push('\n');
    }
    text
}

/// Formats a table with a header and one row for each item.
pub(crate) fn table_of<T, const N: usize>(header: [&str; N], items: &[T], row: impl Fn(&T) -> [String; N]) -> String {
    let rows = items.iter().map(|item| row(item).to_vec());
    table(&[header.map(str::to_owned).to_vec()].into_iter().chain(rows).collect::<Vec<_>>())
}

/// Like [`table_of`], but returns an empty string if there are no items.
pub(crate) fn list_of<T, const N: usize>(header: [&str; N], items: &[T], row: impl Fn(&T) -> [String; N]) -> String {
    if items.is_empty() { String::new() } else { table_of(header, items, row) }
}

/// Formats lines of a label and a value, with the values aligned.
pub(crate) fn labelled_lines<'a>(lines: impl IntoIterator<Item = (&'a str, String)>) -> String {
    table(&lines.into_iter().map(|(name, value)| vec![name.to_owned(), value]).collect::<Vec<_>>())
}

/// Formats a value as JSON, except that a string has no quotes and a missing value is `-`.
pub(crate) fn value_text(value: &impl Serialize) -> String {
    match ExactJson::of(value) {
        ExactJson::Null => "-".to_owned(),
        ExactJson::Text(text) => text,
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use waljet_fault::{Action, Code};

    use super::*;

    fn fault() -> Fault {
        Fault::acting(Code::halt("slot-active"), Action::Halt, "slot \"waljet\" is in use by PID 12")
            .cause(io::Error::other("ERROR 55006"))
            .hint("stop the other relay")
    }

    #[test]
    fn a_fault_prints_error_cause_and_hint() {
        let text = "error: slot \"waljet\" is in use by PID 12 [slot-active]\ncause: ERROR 55006\nhint: stop the other \
                    relay\n";
        assert_eq!(fault_text(&fault(), Style::Plain), text);
        assert!(fault_text(&fault(), Style::Colour).starts_with("\u{1b}[1;31merror:\u{1b}[0m slot"));
    }

    #[test]
    fn the_action_of_a_fault_decides_how_the_process_ends() {
        assert_eq!(Failure::from(fault()).exit, Exit::Failed);
        assert_eq!(Failure::from(Fault::acting(Code::halt("x"), Action::Gap, "x")).exit, Exit::Gap);
    }

    #[test]
    fn columns_are_aligned_and_lines_have_no_trailing_blanks() {
        let rows = [
            vec!["a".to_owned(), "bb".to_owned(), String::new()],
            vec!["äaa".to_owned(), "b".to_owned(), "c".to_owned()],
        ];
        assert_eq!(table(&rows), "a    bb\näaa  b   c\n");
        assert_eq!(table(&[]), "");
    }

    #[test]
    fn a_long_cell_makes_only_its_own_row_long() {
        let long = "x".repeat(70_000);
        let rows = [[long.as_str(), "1"], ["a\nb", "2"], ["c", "3"]].map(|row| row.map(str::to_owned).to_vec());
        assert_eq!(table(&rows), format!("{long}  1\na\\nb  2\nc     3\n"));
    }
}
