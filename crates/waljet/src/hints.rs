//! Adds `--slot` and `--publication` of this command to each command that its messages name.
//!
//! Without them, a hint would be about another slot. They are added where text leaves the program, since the crates
//! that write hints do not know how a key was set.

use std::borrow::Cow;
use std::sync::OnceLock;

/// The commands that use the slot, the publication, or what is stored under the slot's name.
const COMMANDS: [&str; 14] = [
    "init",
    "check",
    "run",
    "serve",
    "status",
    "slot",
    "replay",
    "seek",
    "wait",
    "dead-letters",
    "retention",
    "verify",
    "trace",
    "copy",
];

const PROGRAM: &str = "waljet ";

static FLAGS: OnceLock<Vec<(&'static str, String)>> = OnceLock::new();

/// Sets the flags, each with its whole text for a shell.
pub(crate) fn carry(flags: Vec<(&'static str, String)>) {
    if !flags.is_empty() {
        FLAGS.get_or_init(|| flags);
    }
}

/// Completes the commands in a text.
pub(crate) fn in_text(text: &str) -> Cow<'_, str> {
    FLAGS.get().map_or(Cow::Borrowed(text), |flags| complete(text, flags, str::to_owned).into())
}

/// Completes the commands in the strings of a JSON text.
pub(crate) fn in_json(text: &str) -> Cow<'_, str> {
    let escape = |flag: &str| flag.replace('\\', "\\\\").replace('"', "\\\"");
    FLAGS.get().map_or(Cow::Borrowed(text), |flags| complete(text, flags, escape).into())
}

fn complete(text: &str, flags: &[(&str, String)], escape: fn(&str) -> String) -> String {
    let mut pieces = text.split(PROGRAM);
    let mut whole = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (command, rest) = piece.split_at(command_length(piece));
        whole.extend([PROGRAM, command]);
        // A hint may name another slot or publication on purpose.
        let line = rest.split([';', '\n']).next().unwrap_or_default();
        for (_, flag) in flags.iter().filter(|(name, _)| !command.is_empty() && !line.contains(name)) {
            whole.extend([" ", &escape(flag)]);
        }
        whole.push_str(rest);
    }
    whole
}

/// Returns the length of the command and its subcommand at the beginning of a text; 0 if it needs no flags.
fn command_length(text: &str) -> usize {
    let word = |text: &str| text.find(|c: char| !c.is_ascii_lowercase() && c != '-').unwrap_or(text.len());
    let (name, rest) = text.split_at(word(text));
    match (name, rest.strip_prefix(' ')) {
        ("slot" | "dead-letters", Some(rest)) if !rest.starts_with('-') => name.len() + 1 + word(rest),
        _ if COMMANDS.contains(&name) => name.len(),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commands_that_use_a_flag_and_lack_it_get_it() {
        let completed = |text: &str| complete(text, &[("--slot", "--slot s".to_owned())], str::to_owned);
        assert_eq!(
            completed("waljet slot drop --yes, then waljet init"),
            "waljet slot drop --slot s --yes, then waljet init --slot s"
        );
        for text in ["waljet init --slot other", "waljet runs", "waljet dev", "schema waljet "] {
            assert_eq!(completed(text), text);
        }
    }
}
