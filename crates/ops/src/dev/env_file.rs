//! The file `.env` of a project.
//!
//! It has no standard, and other programs read it, too. So a line that we do not understand is passed over, and only
//! the variables that we ask for can cause an error.

use std::io;
use std::path::Path;

use waljet_config::error::{CONFIG_FILE, CONFIG_VALUE};
use waljet_fault::Fault;
use waljet_job::halt;

pub(super) const ENV_FILE: &str = ".env";

/// The limits for one value, in bytes and in references to other variables. References can double a text with each line.
const MAX_BYTES: usize = 16 << 10;
const MAX_REFERENCES: usize = 100;

/// Returns a variable of the process.
type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The assignments, in the order of the file.
#[derive(Default)]
pub(super) struct EnvFile(Vec<Assignment>);

struct Assignment {
    line: usize,
    name: String,
    /// The text without its quotes, or `None` if the closing quote is missing.
    text: Option<String>,
    /// Whether the text was in single quotes, in which `$` has no meaning.
    is_literal: bool,
}

impl EnvFile {
    /// Reads the file of the current folder. It may be missing, or be a folder with a virtual environment of Python.
    pub(super) fn read() -> Result<Self, Fault> {
        match waljet_tls::read_lines(Path::new(ENV_FILE)) {
            Ok(text) => Ok(Self::parse(&text)),
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::IsADirectory) => {
                Ok(Self::default())
            }
            Err(error) => Err(halt(CONFIG_FILE, format!("file {ENV_FILE:?} cannot be read"))
                .cause(error)
                .hint("correct the file, or export DATABASE_URL")),
        }
    }

    fn parse(text: &str) -> Self {
        let text = text.replace("\r\n", "\n").replace('\r', "\n");
        let (mut assignments, mut rest, mut line) = (Vec::new(), text.as_str(), 1);
        while !rest.is_empty() {
            let mut end = line_end(rest);
            if let Some((name, value)) = name_and_value(&rest[..end]) {
                let start = end - value.len();
                let (text, length) = unquote(&rest[start..]);
                let (name, text) = (name.to_owned(), text.map(str::to_owned));
                assignments.push(Assignment { line, name, text, is_literal: value.starts_with(['\'', '‘']) });
                end = start + length;
            }
            line += 1 + rest[..end].matches('\n').count();
            rest = rest.get(end + 1..).unwrap_or_default();
        }
        Self(assignments)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|assignment| assignment.name.as_str())
    }

    /// Returns the last value of a variable, unless it is empty.
    pub(super) fn get(&self, name: &str, environment: Environment<'_>) -> Result<Option<String>, Fault> {
        let value = Expansion { environment, references: 0 }.last_value(name, &self.0)?;
        Ok(value.filter(|value| !value.trim().is_empty()))
    }
}

fn line_end(text: &str) -> usize {
    text.find('\n').unwrap_or(text.len())
}

/// Splits `NAME=value`, `export NAME = value` or `NAME: value`.
fn name_and_value(line: &str) -> Option<(&str, &str)> {
    let (left, value) = line.split_once(['=', ':'])?;
    match left.split_whitespace().collect::<Vec<_>>()[..] {
        [name] | ["export", name] if name.chars().all(is_in_name) => Some((name, value.trim_start())),
        _ => None,
    }
}

fn is_in_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// Returns the value at the start of `text`, and where its last line ends. A value in quotes can have several lines.
fn unquote(text: &str) -> (Option<&str>, usize) {
    let line = &text[..line_end(text)];
    let (opening, closing, room) = match text.chars().next() {
        Some(quote @ ('"' | '\'' | '`')) => (quote, quote, text),
        // Editors for prose replace quotes while people type.
        Some('“') => ('“', '”', line),
        Some('‘') => ('‘', '’', line),
        _ => return (Some(without_comment(line)), line.len()),
    };
    let inner = &room[opening.len_utf8()..];
    let is_escaped = |at: usize| opening == '"' && inner[..at].ends_with('\\');
    let closed = inner.match_indices(closing).map(|(at, _)| at).find(|at| !is_escaped(*at)).and_then(|at| {
        let after = opening.len_utf8() + at + closing.len_utf8();
        let end = after + line_end(&text[after..]);
        // With more text after it, the quote is the opening one of a later variable.
        without_comment(&text[after..end]).is_empty().then_some((Some(&inner[..at]), end))
    });
    closed.unwrap_or((None, line.len()))
}

/// A `#` inside of a word begins no comment, since passwords have it.
fn without_comment(text: &str) -> &str {
    let begins_word = |at: &usize| text[..*at].chars().next_back().is_none_or(char::is_whitespace);
    text[..text.match_indices('#').map(|(at, _)| at).find(begins_word).unwrap_or(text.len())].trim()
}

/// Replaces `${NAME}`, `${NAME:-default}` and `$NAME`, with the process's variable or with an earlier assignment.
struct Expansion<'a> {
    environment: Environment<'a>,
    references: usize,
}

impl Expansion<'_> {
    fn last_value(&mut self, name: &str, assignments: &[Assignment]) -> Result<Option<String>, Fault> {
        let place = assignments.iter().rposition(|assignment| assignment.name == name);
        place.map(|place| self.value(&assignments[place], &assignments[..place])).transpose()
    }

    fn value(&mut self, assignment: &Assignment, earlier: &[Assignment]) -> Result<String, Fault> {
        // No message has the value, which may be a password.
        let Assignment { line, name, text, is_literal } = assignment;
        let wrong = |what: &str| halt(CONFIG_VALUE, format!("{name} ({ENV_FILE}:{line}) {what}"));
        let mut rest = text.as_deref().ok_or_else(|| wrong("has no closing quote at the end of its value"))?;
        let mut value = String::new();
        while let Some((before, after)) = rest.split_once('$').filter(|_| !is_literal) {
            self.references += 1;
            if self.references > MAX_REFERENCES {
                return Err(wrong(&format!("has more than {MAX_REFERENCES} references to variables")));
            }
            let (is_escaped, reference) = (before.ends_with('\\'), Reference::at(after));
            value.push_str(before.strip_suffix('\\').unwrap_or(before));
            let found = if is_escaped { None } else { self.resolve(&reference, earlier)? };
            if found.is_none() && reference.has_braces && !is_escaped {
                let hint = "set that variable in an earlier line, or export it";
                return Err(wrong(&format!("refers to ${{{}}}, which is not set", reference.name)).hint(hint));
            }
            // A `$` that names no variable is a part of the text, as in many passwords.
            rest = if found.is_some() { reference.rest } else { after };
            value.push_str(found.as_deref().unwrap_or("$"));
        }
        value.push_str(rest);
        if value.len() > MAX_BYTES {
            return Err(wrong(&format!("has more than {MAX_BYTES} bytes")));
        }
        Ok(value)
    }

    fn resolve(&mut self, reference: &Reference<'_>, earlier: &[Assignment]) -> Result<Option<String>, Fault> {
        let value = match (self.environment)(reference.name) {
            Some(value) => Some(value),
            None => self.last_value(reference.name, earlier)?,
        };
        Ok(match reference.default {
            Some(default) if value.as_deref().is_none_or(str::is_empty) => Some(default.to_owned()),
            _ => value,
        })
    }
}

/// What follows a `$`.
struct Reference<'a> {
    name: &'a str,
    default: Option<&'a str>,
    has_braces: bool,
    /// The text after the reference.
    rest: &'a str,
}

impl<'a> Reference<'a> {
    fn at(text: &'a str) -> Self {
        let split = |text: &'a str| text.split_at(text.find(|c| !is_in_name(c)).unwrap_or(text.len()));
        if let Some((inner, rest)) = text.strip_prefix('{').and_then(|text| text.split_once('}')) {
            let (name, tail) = split(inner);
            let default = tail.strip_prefix(":-").or_else(|| tail.strip_prefix('-'));
            return Self { name, default, has_braces: true, rest };
        }
        let (name, rest) = split(text);
        Self { name, default: None, has_braces: false, rest }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url_in(text: &str) -> Result<Option<String>, String> {
        let environment = |name: &str| (name == "EXPORTED").then(|| "outer".to_owned());
        EnvFile::parse(text).get("URL", &environment).map_err(|fault| fault.summary())
    }

    #[test]
    fn a_value_is_found_in_all_forms_in_which_people_write_it() {
        for text in [
            "URL=a://b#c",
            "A=1\r\nURL=a://b#c\r\n",
            "A=1\rURL=a://b#c\r",
            "\t export  URL = \u{a0}a://b#c \t# the database",
            "URL: a://b#c",
            "URL=\"a://b#c\"# \"old\"",
            "URL='a://b#c' \r\n",
            "URL=`a://b#c`",
            "URL=“a://b#c”",
            "URL=old\nURL=a://b#c\n# URL=commented\n#URL=commented\nMY_URL=other\nurl=other",
            "a title\n=\n[section]\nEMPTY=\nÄ=ö\nURL=a://b#c",
            "URL=a://b#c\nKEY=\"first \\\" line\nURL=inside\nlast line\"\n",
            "OPEN=\"no end\nBROKEN=${MISSING}\nURL=\"a://b#c\"",
        ] {
            assert_eq!(url_in(text), Ok(Some("a://b#c".to_owned())), "{text:?}");
        }
        for text in ["", "URL=\nA=1", "URL=\"\"", "URL= # later", "URL"] {
            assert_eq!(url_in(text), Ok(None), "{text:?}");
        }
    }

    #[test]
    fn references_are_replaced_and_other_dollar_signs_stay() {
        for (text, expected) in [
            ("A=1\nB=${A}2\nURL=\"${B}/$A/${C:-3}/${A-4}\"\nA=5", "12/1/3/1"),
            ("EXPORTED=inner\nURL=${EXPORTED}", "outer"),
            ("EMPTY=\nURL=${URL:-a}${EMPTY}${EMPTY:-b}", "ab"),
            ("A=1\nURL=pa$$word\\$A\\${B}$", "pa$$word$A${B}$"),
            ("A=1\nURL='${A}'", "${A}"),
        ] {
            assert_eq!(url_in(text), Ok(Some(expected.to_owned())), "{text:?}");
        }
    }

    #[test]
    fn an_error_names_the_line_and_never_the_value() {
        let doubled = format!("A=hunter2\n{}URL=$A", "A=$A$A\n".repeat(60));
        for (text, expected) in [
            ("KEY='a\nb'\r\nURL=\"hunter2\nA=\"b\"", "URL (.env:3) has no closing quote"),
            ("URL=hunter2${HOST}", "URL (.env:1) refers to ${HOST}, which is not set"),
            (&doubled, "more than 100 references"),
            (&format!("URL={}", "hunter2".repeat(3000)), "more than 16384 bytes"),
        ] {
            let error = url_in(text).unwrap_err();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
        }
    }
}
