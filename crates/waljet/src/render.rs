//! What a person or a script sees: data on standard output, everything else on standard error.
//!
//! Output is made harmless for a terminal here, where it leaves the program, so no command can forget it.

use std::fmt::Write as _;
use std::io::{self, IsTerminal, Write as _};
use std::process::ExitCode;

use serde::Serialize;
pub(crate) use waljet_fault::plain_text;
use waljet_fault::{Fault, Hint, hint, plain_output};
use waljet_job::{Exit, Failure, halt};
use waljet_ops::{ExactJson, Outcome, json_text};

use crate::error::OUTPUT;
use crate::stderr::Stderr;

/// A longer cell moves the rest of its own row, instead of making all rows that long.
const WIDEST_COLUMN: usize = 120;

/// Prints the outcome of an operation: its report as JSON or as `text`, then its remarks.
///
/// The text may have colours. So each text of users in it has to be [plain](plain_text), as the cells of a [`table`]
/// are.
pub(crate) fn print<R: Serialize>(
    outcome: Outcome<R>,
    json: bool,
    text: impl FnOnce(&R) -> String,
) -> Result<Exit, Failure> {
    let Outcome { report, remarks, exit, faults } = outcome;
    match verbatim(&if json { json_text(&report) } else { text(&report) }) {
        Err(failure) if failure.exit != Exit::Done => return Err(failure),
        // A closed pipe must not hide a fault.
        _ => remarks.iter().for_each(|remark| note(&printed(remark))),
    }
    if faults.is_empty() { Ok(exit) } else { Err(Failure { exit, faults }) }
}

/// Writes a hint of the outcome that is being printed.
pub(crate) fn printed(hint: &Hint) -> String {
    hint.printed().to_string()
}

/// Does the same with a command that the text of a report names.
pub(crate) fn command(arguments: impl Into<String>) -> String {
    printed(&hint::command(arguments))
}

/// Writes data to standard output. A closed pipe counts as success.
pub(crate) fn data(text: &str) -> Result<(), Failure> {
    verbatim(&plain_output(text))
}

/// Like [`data`], without escaping anything: for SQL, and for text with colours whose parts are [plain](plain_text).
pub(crate) fn verbatim(text: &str) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
            Err(Failure { exit: Exit::Done, faults: Vec::new() })
        }
        Err(error) => Err(halt(OUTPUT, "could not write the result to standard output").cause(error).into()),
    }
}

/// Writes a remark for a person to standard error.
pub(crate) fn note(text: &str) {
    verbatim_note(&plain_output(text));
}

fn verbatim_note(text: &str) {
    // In one piece, so that a progress bar can make room for it. A failure to write cannot be reported anywhere.
    let _ = Stderr.write_all(format!("{text}\n").as_bytes());
}

/// Prints the outcome of a command and returns how the process ends.
pub(crate) fn outcome(result: Result<ExitCode, Failure>) -> ExitCode {
    let failure = match result {
        Ok(code) => return code,
        Err(failure) => failure,
    };
    let style = Style::of(&io::stderr());
    let texts: Vec<String> = failure.faults.iter().map(|fault| fault_text(fault, style)).collect();
    if !texts.is_empty() {
        verbatim_note(texts.join("\n").trim_end());
    }
    failure.exit.into()
}

/// Writes a fault as `error:`, `cause:` and `hint:` lines.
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

/// Whether what is printed carries colour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Style {
    /// No escape codes.
    Plain,
    /// Escape codes of a terminal.
    Colour,
}

impl Style {
    /// Colour only for a terminal, and only where `NO_COLOR` is not set (no-color.org).
    pub(crate) fn of(stream: &impl IsTerminal) -> Self {
        let refused = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        if stream.is_terminal() && !refused { Self::Colour } else { Self::Plain }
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

/// Aligns rows of cells into columns with two spaces between them. The cells may be text of users.
pub(crate) fn table(rows: &[Vec<String>]) -> String {
    let rows: Vec<Vec<String>> = rows.iter().map(|row| row.iter().map(|cell| plain_text(cell)).collect()).collect();
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column: usize| {
        let lengths = rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count());
        lengths.filter(|length| *length <= WIDEST_COLUMN).max()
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

/// Writes a table with a head and one row for each item.
pub(crate) fn table_of<T, const N: usize>(head: [&str; N], items: &[T], row: impl Fn(&T) -> [String; N]) -> String {
    let rows = items.iter().map(|item| row(item).to_vec());
    table(&[head.map(str::to_owned).to_vec()].into_iter().chain(rows).collect::<Vec<_>>())
}

/// Like [`table_of`], but an empty list has no head.
pub(crate) fn list_of<T, const N: usize>(head: [&str; N], items: &[T], row: impl Fn(&T) -> [String; N]) -> String {
    if items.is_empty() { String::new() } else { table_of(head, items, row) }
}

/// Writes lines of a name and a value, with the values aligned.
pub(crate) fn lines<'a>(lines: impl IntoIterator<Item = (&'a str, String)>) -> String {
    table(&lines.into_iter().map(|(name, value)| vec![name.to_owned(), value]).collect::<Vec<_>>())
}

/// Writes a value as in JSON, but a text without quotes, and a missing value as `-`.
pub(crate) fn word(value: &impl Serialize) -> String {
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
