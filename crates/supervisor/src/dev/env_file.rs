//! Parses a project's dotenv files, `.env` and `.env.local`.
//!
//! The format has no standard, and other programs read the same files. So unrecognized lines are skipped, and only the
//! variables that we ask for can cause an error. That happens if a shell or another parser would interpret the value
//! differently, since we would then connect to a different server than the project does. Inside the password of a URL,
//! such syntax causes only a warning: a password can contain any characters, and does not select a server.

use std::io;
use std::ops::Range;
use std::path::Path;

use waljet_config::error::{CONFIG_FILE, CONFIG_VALUE};
use waljet_fault::Fault;
use waljet_job::halt;

/// A later file has priority, as in Next.js and Vite.
pub(super) const ENV_FILES: [&str; 2] = [".env", ".env.local"];

/// The limits for one value, in bytes and in references to other variables. Without them, lines such as `B=$A$A` could
/// make a value grow exponentially.
const MAX_BYTES: usize = 16 << 10;
const MAX_REFERENCES: usize = 100;

/// What shells and other programs write before a name, to set or remove the variable.
const OTHER_COMMANDS: [&str; 9] = ["declare", "env", "local", "readonly", "set", "setenv", "setx", "typeset", "unset"];

const WRITE_PLAINLY: &str =
    "write NAME='value' with the whole value, since nothing between single quotes is replaced; or export the variable";

/// Returns a variable of the process.
type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The assignments, in the order of the files.
#[derive(Default)]
pub(super) struct EnvFile(Vec<Assignment>);

/// One assignment of a variable, with its place for error messages.
struct Assignment {
    file: &'static str,
    line: usize,
    name: String,
    /// The text without its quotes, or why it cannot be read.
    text: Result<String, &'static str>,
    /// Whether the text was in single quotes, in which `$` has no meaning.
    is_literal: bool,
    /// Whether other parsers would interpret the text differently.
    is_ambiguous: bool,
}

impl EnvFile {
    /// Reads the files in the current directory. Each may be missing, or be a directory (a Python virtual environment).
    pub(super) fn read() -> Result<Self, Fault> {
        let mut all = Self::default();
        for file in ENV_FILES {
            match waljet_tls::read_lines(Path::new(file)) {
                Ok(text) => all.0.extend(Self::parse(file, &text).0),
                Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::IsADirectory) => {}
                Err(error) => {
                    let fault = halt(CONFIG_FILE, format!("file {file:?} cannot be read")).cause(error);
                    return Err(fault.hint("correct the file, or export DATABASE_URL"));
                }
            }
        }
        Ok(all)
    }

    /// Collects the assignments in a file. A value that cannot be read is recorded as such, and fails only when it is
    /// used.
    fn parse(file: &'static str, text: &str) -> Self {
        let text = text.replace("\r\n", "\n").replace('\r', "\n");
        let mut assignments = Vec::new();
        let mut rest = text.as_str();
        let mut line = 1;
        while !rest.is_empty() {
            let mut end = line_end(rest);
            if let Some(name) = name_in_other_form(&rest[..end]) {
                let text = Err("is set or removed in a form that waljet does not read");
                assignments.push(Assignment {
                    file,
                    line,
                    name: name.to_owned(),
                    text,
                    is_literal: false,
                    is_ambiguous: false,
                });
            } else if let Some((name, value)) = name_and_value(&rest[..end]) {
                let start = end - value.len();
                let (text, length) = unquote(&rest[start..]);
                let text = text.ok_or("has no closing quote at the end of its value");
                let is_ambiguous = text.is_ok_and(|text| ambiguous_syntax(value, text).is_some());
                // Ambiguous syntax is an error only outside the password of a URL.
                let text = text.and_then(|text| {
                    let Range { start, end } = password(text).unwrap_or_default();
                    let without_password = [&text[..start], &text[end..]].concat();
                    ambiguous_syntax(value, &without_password).map_or(Ok(text.to_owned()), Err)
                });
                let is_literal = value.starts_with(['\'', '‘']);
                assignments.push(Assignment { file, line, name: name.to_owned(), text, is_literal, is_ambiguous });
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

    /// Returns the file that contains the last assignment of a variable.
    pub(super) fn file_of(&self, name: &str) -> &'static str {
        self.0.iter().rfind(|assignment| assignment.name == name).map_or(ENV_FILES[0], |assignment| assignment.file)
    }

    /// Returns the last value of a variable, unless it is empty.
    pub(super) fn get(
        &self,
        name: &str,
        environment: Environment<'_>,
        warnings: &mut Vec<String>,
    ) -> Result<Option<String>, Fault> {
        let value = Expansion { environment, file: self, references: 0, warnings }.last_value(name, &self.0)?;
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
        [name] | ["export", name] if name.chars().all(is_name_char) => Some((name, value.trim_start())),
        _ => None,
    }
}

/// Returns the name in a line such as `NAME+=value`, `set NAME=value`, `$env:NAME = value` or `unset NAME`.
fn name_in_other_form(line: &str) -> Option<&str> {
    let (left, _) = line.split_once('=').unwrap_or((line, ""));
    let mut words = left.split_whitespace().filter(|word| *word != "export" && !word.starts_with('-'));
    let first = words.next()?;
    let name = if OTHER_COMMANDS.iter().any(|command| command.eq_ignore_ascii_case(first)) {
        words.next()?.trim_start_matches('"')
    } else if let Some(name) = first.strip_prefix("$env:") {
        name
    } else {
        // Look for `+=`, `?=` or `:=`. The operator must be all that lies between the name and the `=`, or the
        // supported form `NAME: a://b?c=d` would be mistaken for one.
        let name = first.trim_end_matches(['+', '?', ':']);
        let operator = [&first[name.len()..], &words.collect::<String>()].concat();
        let is_operator = line.contains('=') && ["+", "?", ":"].contains(&operator.as_str());
        is_operator.then_some(name)?
    };
    (!name.is_empty() && name.chars().all(is_name_char)).then_some(name)
}

/// Returns where the password of a URL is.
fn password(url: &str) -> Option<Range<usize>> {
    let user_start = url.find("://")? + "://".len();
    let end = url.rfind('@')?;
    let colon = user_start + url.get(user_start..end)?.find(':')?;
    Some(colon + 1..end)
}

/// Describes syntax that other parsers would interpret differently. `written` is the raw value with its opening quote,
/// and `text` is the value without quotes.
fn ambiguous_syntax(written: &str, text: &str) -> Option<&'static str> {
    let has_command = text.match_indices("$(").any(|(at, _)| !text[..at].ends_with('\\') && text[at..].contains(')'));
    let is_next_statement = |word: &str| {
        matches!(word, "export" | "&&") || word.split_once('=').is_some_and(|(name, _)| is_upper_case_name(name))
    };
    match written.chars().next()? {
        '\'' | '‘' => None,
        _ if has_command || text.matches('`').count() > 1 => Some("has a command, which waljet does not run"),
        '"' | '“' | '`' => {
            let has_escape = ["\\\"", "\\\\", "\\n", "\\r", "\\t", "\\\n"].iter().any(|escape| text.contains(escape));
            has_escape.then_some("has an escape with a backslash, which programs read in different ways")
        }
        _ if text.ends_with('\\') => Some("continues on the next line"),
        _ if text.contains("\"$") => Some("has quotes around a part of its value"),
        _ if text.ends_with(';') || text.split_whitespace().skip(1).any(is_next_statement) => {
            Some("has a semicolon or another statement after its value")
        }
        _ => None,
    }
}

/// Returns whether a word is written as the names of variables usually are.
fn is_upper_case_name(word: &str) -> bool {
    word.starts_with(|c: char| c.is_ascii_uppercase())
        && word.chars().all(|c| is_name_char(c) && !c.is_ascii_lowercase())
}

fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// Returns the value at the start of `text` without its quotes, and the offset at which its last line ends. A value in
/// quotes can have several lines. It is `None` if the closing quote is missing.
fn unquote(text: &str) -> (Option<&str>, usize) {
    let line = &text[..line_end(text)];
    let (opening, closing, scope) = match text.chars().next() {
        Some(quote @ ('"' | '\'' | '`')) => (quote, quote, text),
        // Word processors replace straight quotes with typographic ones.
        Some('“') => ('“', '”', line),
        Some('‘') => ('‘', '’', line),
        _ => return (Some(without_comment(line)), line.len()),
    };
    let inner = &scope[opening.len_utf8()..];
    let is_escaped = |at: usize| opening == '"' && inner[..at].ends_with('\\');
    let Some(at) = inner.match_indices(closing).map(|(at, _)| at).find(|at| !is_escaped(*at)) else {
        return (None, line.len());
    };
    let after = opening.len_utf8() + at + closing.len_utf8();
    let end = after + line_end(&text[after..]);
    // If more text follows the quote, it does not close this value, but opens that of a later variable.
    if without_comment(&text[after..end]).is_empty() { (Some(&inner[..at]), end) } else { (None, line.len()) }
}

/// Strips a trailing comment. A `#` inside a word does not start one, since passwords may contain it.
fn without_comment(text: &str) -> &str {
    let begins_word = |at: &usize| text[..*at].chars().next_back().is_none_or(char::is_whitespace);
    let comment_start = text.match_indices('#').map(|(at, _)| at).find(begins_word);
    text[..comment_start.unwrap_or(text.len())].trim()
}

/// Replaces `${NAME}`, `${NAME:-default}` and `$NAME`, with the process's variable or with an earlier assignment.
struct Expansion<'a> {
    environment: Environment<'a>,
    file: &'a EnvFile,
    /// How many references were replaced so far.
    references: usize,
    warnings: &'a mut Vec<String>,
}

impl Expansion<'_> {
    fn last_value(&mut self, name: &str, assignments: &[Assignment]) -> Result<Option<String>, Fault> {
        let index = assignments.iter().rposition(|assignment| assignment.name == name);
        index.map(|index| self.value(&assignments[index], &assignments[..index])).transpose()
    }

    /// Returns the value of an assignment with its references replaced. They can refer only to the `earlier`
    /// assignments.
    fn value(&mut self, assignment: &Assignment, earlier: &[Assignment]) -> Result<String, Fault> {
        // Messages never include the value, which may be a password.
        let Assignment { file, line, name, text, is_literal, is_ambiguous } = assignment;
        let value_fault = |what: &str| halt(CONFIG_VALUE, format!("{name} ({file}:{line}) {what}"));
        let mut rest = text.as_deref().map_err(|why| value_fault(why).hint(WRITE_PLAINLY))?;
        let length = rest.len();
        let password = password(rest).unwrap_or_default();
        let mut value = String::new();
        let mut is_ambiguous = *is_ambiguous;
        while !is_literal && let Some((before, after)) = rest.split_once('$') {
            self.references += 1;
            if self.references > MAX_REFERENCES {
                return Err(value_fault(&format!("has more than {MAX_REFERENCES} references to variables")));
            }
            let is_escaped = before.ends_with('\\');
            let reference = Reference::at(after);
            value.push_str(before.strip_suffix('\\').unwrap_or(before));
            if reference.operator == Operator::Unknown && !is_escaped {
                return Err(value_fault("has a form of ${…} that waljet does not read").hint(WRITE_PLAINLY));
            }
            let found = if is_escaped { None } else { self.resolve(&reference, earlier)? };
            // The variable is not set. That is an error for `${NAME}`, and for a `$NAME` that looks like a real
            // reference. Inside a URL's password, the latter only causes a warning.
            if found.is_none() && !is_escaped {
                let hint = "set that variable in an earlier line, or export it";
                if reference.has_braces {
                    return Err(value_fault(&format!("refers to ${{{}}}, which is not set", reference.name)).hint(hint));
                } else if reference.is_part_of_url(before) || self.file.names().any(|name| name == reference.name) {
                    let dollar_offset = length - after.len() - 1;
                    if !password.contains(&dollar_offset) {
                        // The message omits the name, since it may be a part of a password after all.
                        let hint = format!("{hint}; if the $ is a part of the value, write \\$");
                        return Err(value_fault("refers with $ to a variable that is not set").hint(hint));
                    }
                    is_ambiguous = true;
                }
            }
            // A `$` that names no variable is a part of the text, as in many passwords.
            rest = if found.is_some() { reference.rest } else { after };
            value.push_str(found.as_deref().unwrap_or("$"));
        }
        value.push_str(rest);
        if is_ambiguous {
            self.warnings.push(format!(
                "warning: the password in {name} ({file}:{line}) is taken as it is written, but a shell would replace \
                 a part of it; {WRITE_PLAINLY}"
            ));
        }
        if value.len() > MAX_BYTES {
            return Err(value_fault(&format!("has more than {MAX_BYTES} bytes")));
        }
        Ok(value)
    }

    fn resolve(&mut self, reference: &Reference<'_>, earlier: &[Assignment]) -> Result<Option<String>, Fault> {
        let value = match (self.environment)(reference.name) {
            Some(value) => Some(value),
            None => self.last_value(reference.name, earlier)?,
        };
        let value = value.filter(|value| !(reference.has_colon && value.is_empty()));
        Ok(match reference.operator {
            // References in a default are not replaced.
            Operator::Default(default) if !default.contains('$') => value.or_else(|| Some(default.to_owned())),
            _ => value,
        })
    }
}

/// What follows a `$`.
struct Reference<'a> {
    name: &'a str,
    operator: Operator<'a>,
    /// Whether the operator treats an empty variable as unset.
    has_colon: bool,
    has_braces: bool,
    /// The text after the reference.
    rest: &'a str,
}

/// What follows the name between the braces.
#[derive(PartialEq, Eq)]
enum Operator<'a> {
    /// Nothing, or `?message`: the variable has to be set.
    Required,
    /// `-default` or `=default`.
    Default(&'a str),
    /// Any other, such as `+other`, `#prefix`, or a default with braces of its own.
    Unknown,
}

impl<'a> Reference<'a> {
    /// Returns whether `$NAME` is a whole part of a URL, as the host is in `@$HOST/`, and not some letters of a
    /// password.
    fn is_part_of_url(&self, before: &str) -> bool {
        let is_border = |c: Option<char>| c.is_none_or(|c| "/:@?=&,".contains(c));
        is_upper_case_name(self.name) && is_border(before.chars().next_back()) && is_border(self.rest.chars().next())
    }

    /// Parses the reference at the start of `text`, which follows a `$`.
    fn at(text: &'a str) -> Self {
        let split = |text: &'a str| text.split_at(text.find(|c| !is_name_char(c)).unwrap_or(text.len()));
        if let Some((inner, rest)) = text.strip_prefix('{').and_then(|text| text.split_once('}')) {
            let (name, tail) = split(inner);
            let operator = match tail.strip_prefix(':').unwrap_or(tail).split_at_checked(1) {
                _ if name.is_empty() || tail.contains("${") => Operator::Unknown,
                _ if tail.is_empty() => Operator::Required,
                Some(("?", _)) => Operator::Required,
                Some(("-" | "=", default)) => Operator::Default(default),
                _ => Operator::Unknown,
            };
            return Self { name, operator, has_colon: tail.starts_with(':'), has_braces: true, rest };
        }
        let (name, rest) = split(text);
        Self { name, operator: Operator::Required, has_colon: false, has_braces: false, rest }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url_in(text: &str) -> Result<Option<String>, String> {
        let environment = |name: &str| (name == "EXPORTED").then(|| "outer".to_owned());
        EnvFile::parse(".env", text).get("URL", &environment, &mut Vec::new()).map_err(|fault| fault.summary())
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
            ("A=1\nEMPTY=\nURL=${A:?set it}${EMPTY-b}${C:=2}${A:-$B}", "121"),
            ("URL=a://u:pa$WORD$(x@b\nunset OTHER\n;URL=old\n// URL=old", "a://u:pa$WORD$(x@b"),
            ("URL='a://u:$(x)\\n@$HOST/'", "a://u:$(x)\\n@$HOST/"),
            ("URL=host=a password='b c'", "host=a password='b c'"),
            ("URL: a://b?c=d", "a://b?c=d"),
        ] {
            assert_eq!(url_in(text), Ok(Some(expected.to_owned())), "{text:?}");
        }
    }

    #[test]
    fn a_form_that_means_something_else_to_other_programs_is_refused() {
        for (line, expected) in [
            ("URL=hunter2${A:+x}", "a form of ${…}"),
            ("URL=hunter2${A#x}", "a form of ${…}"),
            ("URL=hunter2${A:0:2}", "a form of ${…}"),
            ("URL=hunter2${A:-${B}}", "a form of ${…}"),
            ("URL=hunter2${{Postgres.URL}}", "a form of ${…}"),
            ("URL=hunter2${B:-$A}", "refers to ${B}"),
            ("URL=hunter2${B:?set it}", "refers to ${B}"),
            ("URL=a://hunter2@$HOST/b", "refers with $"),
            ("URL=hunter2$later\nlater=1", "refers with $"),
            ("URL=\"a://u:hunter2@$(hostname)\"", "has a command"),
            ("URL=a://`whoami`:hunter2@b", "has a command"),
            ("URL=\"hunter2\\\"x\"", "has an escape"),
            ("URL=\"hunter2\\\\x\"", "has an escape"),
            ("URL=hunter2\\\n/b", "continues on the next line"),
            ("URL=a://hunter2@\"$A\"/b", "has quotes around a part"),
            ("export URL=hunter2 OTHER=1", "has a semicolon or another"),
            ("URL=hunter2; export URL", "has a semicolon or another"),
            ("URL+=hunter2", "is set or removed"),
            ("URL := hunter2", "is set or removed"),
            ("export URL ?= hunter2", "is set or removed"),
            ("declare -x URL=hunter2", "is set or removed"),
            ("SET URL=hunter2", "is set or removed"),
            ("$env:URL = 'hunter2'", "is set or removed"),
            ("unset URL", "is set or removed"),
        ] {
            let read = url_in(&format!("A=1\nURL=earlier\n{line}"));
            let is_right = |error: &String| {
                error.starts_with("URL (.env:3) ") && error.contains(expected) && !error.contains("hunter2")
            };
            assert!(read.as_ref().is_err_and(is_right), "{line}: {read:?}");
            // The same syntax is harmless in a variable that is not requested.
            assert_eq!(url_in(&format!("URL=a\n{}", line.replace("URL", "OTHER"))), Ok(Some("a".to_owned())));
        }
    }

    #[test]
    fn such_a_form_in_a_password_causes_a_warning() {
        for (password, expected) in [("$ABC", 1), ("a`b`c", 1), ("a$(b)", 1), ("pa$word", 0)] {
            let (url, mut warnings) = (format!("a://u:{password}@b"), Vec::new());
            let read = EnvFile::parse(".env", &format!("URL={url}")).get("URL", &|_| None, &mut warnings);
            assert_eq!((read.ok().flatten(), warnings.len()), (Some(url), expected));
            assert!(!warnings.concat().contains(password));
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
