//! Writes the values in messages: counts, and text from users, which is escaped for a terminal or a shell.

use std::borrow::Cow;
use std::fmt::{Display, Write as _};

/// Returns whether a terminal interprets a character instead of showing it: a control character, a line separator, or
/// a change of the writing direction.
fn is_interpreted(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes text from a user, so that a terminal shows it on one line and interprets none of it.
///
/// ```
/// assert_eq!(waljet_fault::plain_text("a\n\u{1b}[2J"), r"a\n\u{1b}[2J");
/// ```
#[must_use]
pub fn plain_text(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for character in text.chars() {
        if is_interpreted(character) {
            shown.extend(character.escape_default());
        } else {
            shown.push(character);
        }
    }
    shown
}

/// Escapes finished output like [`plain_text`], but keeps its line breaks and tabs.
///
/// The escapes are those of JSON and TOML, so a program reads the same values from the result.
#[must_use]
pub fn plain_output(output: &str) -> Cow<'_, str> {
    let is_escaped = |character: char| is_interpreted(character) && !matches!(character, '\n' | '\t');
    // Without an early exit, the compiler checks many bytes at once. All output of `waljet tail` passes through here.
    let is_plain_ascii = output.bytes().fold(true, |all, byte| all & matches!(byte, b' '..=b'~' | b'\n'));
    if is_plain_ascii || !output.contains(is_escaped) {
        return output.into();
    }
    let mut shown = String::with_capacity(output.len());
    for character in output.chars() {
        if is_escaped(character) {
            // Writing to a String cannot fail.
            let _ = write!(shown, "\\u{:04x}", u32::from(character));
        } else {
            shown.push(character);
        }
    }
    shown.into()
}

/// Quotes a text as one word for a POSIX shell. The result has no control characters, so it can be printed and
/// copied.
///
/// ```
/// assert_eq!(waljet_fault::shell_word("Bob's $HOME"), r"'Bob'\''s $HOME'");
/// ```
#[must_use]
pub fn shell_word(word: &str) -> String {
    if !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || "-_./:@%+,".contains(c)) {
        return word.to_owned();
    }
    let mut quoted = String::from("'");
    for character in word.chars() {
        match character {
            '\'' => quoted.push_str(r"'\''"),
            // `$(…)` would drop it. Older versions of dash lack `$'…'`, so it is used for nothing else.
            '\n' => quoted.push_str(r"'$'\n''"),
            _ if is_interpreted(character) => {
                quoted.push_str("'\"$(printf '");
                for byte in character.encode_utf8(&mut [0; 4]).bytes() {
                    let _ = write!(quoted, "\\{byte:03o}");
                }
                quoted.push_str("')\"'");
            }
            _ => quoted.push(character),
        }
    }
    quoted.push('\'');
    quoted
}

/// Writes a flag with its value for a shell, also if the value looks like a flag.
#[must_use]
pub fn shell_option(flag: &str, value: &str) -> String {
    let between = if value.starts_with('-') { '=' } else { ' ' };
    format!("{flag}{between}{}", shell_word(value))
}

/// Writes the last argument of a command for a shell, also if it looks like a flag.
#[must_use]
pub fn shell_operand(value: &str) -> String {
    let end_of_flags = if value.starts_with('-') { "-- " } else { "" };
    format!("{end_of_flags}{}", shell_word(value))
}

/// Formats a count with a noun whose plural ends in "s".
///
/// ```
/// assert_eq!([1, 2].map(|count| waljet_fault::counted(count, "lost event")), ["1 lost event", "2 lost events"]);
/// ```
#[must_use]
pub fn counted(count: impl Display, noun: &str) -> String {
    let count = count.to_string();
    format!("{count} {noun}{}", if count == "1" { "" } else { "s" })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn finished_output_keeps_its_lines_and_gets_the_escapes_of_json() {
        assert_eq!(plain_output("ä\tb\n\r\u{7f}\u{9b}\u{202e}"), "ä\tb\n\\u000d\\u007f\\u009b\\u202e");
    }

    #[test]
    fn a_shell_reads_the_same_text_from_a_quoted_word() {
        let read = |shell: &str, word: &str| {
            let quoted = shell_word(word);
            assert_eq!(plain_text(&quoted), quoted);
            let output = Command::new(shell).args(["-c", &format!("printf '<%s>' {quoted}")]).output().unwrap();
            assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("<{word}>"), "{shell}: {quoted}");
        };
        for word in ["", "a", "a b", "it's", "\"$x\" \\n *", "~", "#", "ä", "a\u{202e}1", "\t", "\u{1b}[2J\r"] {
            read("sh", word);
            read("bash", word);
        }
        read("bash", "a\nb\n");
    }

    #[test]
    fn a_value_is_not_taken_for_a_flag() {
        assert_eq!([shell_option("--id", "7"), shell_option("--id", "-7")], ["--id 7", "--id=-7"]);
        assert_eq!([shell_operand("a"), shell_operand("-a b")], ["a", "-- '-a b'"]);
    }
}
