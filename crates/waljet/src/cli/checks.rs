//! The results of checks as text, for `waljet check` and `waljet init`.

use waljet_fault::{Check, Finding};

use crate::render::{Style, plain_text, table};

/// Writes one line for each check, with its hint below it.
pub(super) fn checks_text(checks: &[(&str, &Check)], style: Style) -> String {
    let rows: Vec<Vec<String>> = checks.iter().map(|(end, check)| row(end, check)).collect();
    let mut text = String::new();
    for ((_, check), line) in checks.iter().zip(table(&rows).lines()) {
        text.push_str(&paint(style, &check.finding, line));
        text.push('\n');
        for (label, remark) in remarks(&check.finding) {
            text.push_str(&format!("       {} {}\n", style.bold(label), plain_text(&remark)));
        }
    }
    text
}

/// Returns the cells of one check.
fn row(end: &str, check: &Check) -> Vec<String> {
    let message = match &check.finding {
        Finding::Good(found) => found.clone(),
        Finding::Warning { message, .. } => message.clone(),
        Finding::Fault(fault) => format!("{} [{}]", fault.message, fault.code),
    };
    vec![word(&check.finding).to_owned(), end.to_owned(), check.name.clone(), message]
}

/// Returns the first word of a line.
fn word(finding: &Finding) -> &'static str {
    match finding {
        Finding::Good(_) => "ok",
        Finding::Warning { .. } => "warn",
        Finding::Fault(_) => "FAULT",
    }
}

/// Paints the first word of a line.
fn paint(style: Style, finding: &Finding, line: &str) -> String {
    let (word, rest) = line.split_at(word(finding).len());
    let word = match finding {
        Finding::Good(_) => style.green(word),
        Finding::Warning { .. } => style.yellow(word),
        Finding::Fault(_) => style.red(word),
    };
    format!("{word}{rest}")
}

/// Returns the lines below a check: its causes and its hint.
fn remarks(finding: &Finding) -> Vec<(&'static str, String)> {
    match finding {
        Finding::Good(_) => Vec::new(),
        Finding::Warning { hint, .. } => vec![("hint:", hint.clone())],
        Finding::Fault(fault) => {
            let causes = fault.causes().into_iter().map(|cause| ("cause:", cause));
            causes.chain(fault.hint.clone().map(|hint| ("hint:", hint))).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use waljet_fault::{Code, Fault};

    use super::*;

    #[test]
    fn each_check_is_a_line_with_its_remedy_below() {
        let fault = |code, message: &str| Fault::new(Code::halt(code), message).hint("fix it");
        let checks = [
            ("postgres", &Check::good("wal_level", "logical")),
            ("postgres", &Check::warning("slot limit", "max_slot_wal_keep_size is not set", "ALTER SYSTEM ...")),
            ("postgres", &Check::fault("slot", fault("slot-active", "slot \"w\" is in use").cause("PID 12"))),
            ("nats", &Check::fault("stream", fault("stream-sealed", "stream \"O\" is sealed"))),
        ];
        let text = "\
ok     postgres  wal_level   logical
warn   postgres  slot limit  max_slot_wal_keep_size is not set
       hint: ALTER SYSTEM ...
FAULT  postgres  slot        slot \"w\" is in use [slot-active]
       cause: PID 12
       hint: fix it
FAULT  nats      stream      stream \"O\" is sealed [stream-sealed]
       hint: fix it
";
        assert_eq!(checks_text(&checks, Style::Plain), text);
        assert!(checks_text(&checks, Style::Colour).starts_with("\u{1b}[1;32mok\u{1b}[0m     postgres"));
    }
}
