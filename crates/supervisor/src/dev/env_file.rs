//! Reads a project's dotenv files, `.env` and `.env.local`, without changing the environment of the process.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use dotenv::{EnvLoader, EnvMap, EnvSequence, Error, ParseErrorKind};
use waljet_config::error::CONFIG_FILE;
use waljet_fault::Fault;
use waljet_job::halt;

/// A later file has priority, as in Next.js and Vite.
pub(super) const ENV_FILES: [&str; 2] = [".env", ".env.local"];

/// Stands in for a variable that is not set, to find the values that refer to one. It is a private-use character.
const UNSET: char = '\u{f8f0}';

/// The variables that the files assign.
#[derive(Default)]
pub(super) struct EnvFile {
    /// Each variable with the file of its last assignment, and its value.
    variables: BTreeMap<String, (&'static str, String)>,
    /// The variables whose values refer to one that is not set.
    incomplete: BTreeSet<String>,
}

impl EnvFile {
    /// Reads the files in the current directory. Each may be missing, or be a directory (a Python virtual environment).
    pub(super) fn read() -> Result<Self, Fault> {
        let mut files = Vec::new();
        for file in ENV_FILES {
            match waljet_tls::read_lines(Path::new(file)) {
                Ok(text) => files.push((file, text)),
                Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::IsADirectory) => {}
                Err(error) => return Err(unreadable(file, &error.to_string())),
            }
        }
        Self::parse(&files)
    }

    fn parse(files: &[(&'static str, String)]) -> Result<Self, Fault> {
        let variables = Self::expand(files)?;
        // The library expands an unset variable to nothing. So expand again, after giving each variable a mark.
        let marks = files.iter().flat_map(|(_, text)| references(text)).map(|name| format!("{name}={UNSET}\n"));
        let marked = Self::expand(&[&[("", marks.collect())], files].concat()).unwrap_or_default();
        let incomplete = marked.into_iter().filter(|(_, (_, value))| value.contains(UNSET)).map(|(name, _)| name);
        Ok(Self { variables, incomplete: incomplete.collect() })
    }

    fn expand(files: &[(&'static str, String)]) -> Result<BTreeMap<String, (&'static str, String)>, Fault> {
        let mut variables = BTreeMap::new();
        let mut visible = EnvMap::new();
        for (index, (file, text)) in files.iter().enumerate() {
            let load = |loader: EnvLoader<'_>| loader.substitution(true).load().map_err(|error| rejected(file, &error));
            // In a reference, an exported variable wins over an assignment, as it does in the project's own programs.
            visible = load(EnvLoader::with_readers(files[..=index].iter().map(|(_, text)| text.as_bytes())))?;
            // That result includes the environment, so it does not show what this file assigns.
            let loader = EnvLoader::with_reader(text.as_bytes()).sequence(EnvSequence::InputOnly);
            let assigned = load(loader.substitutions(visible.clone()))?;
            variables.extend(assigned.into_iter().map(|(name, value)| (name, (*file, value))));
        }
        for (name, (_, value)) in &mut variables {
            // A variable that is exported as empty counts as unset, so it does not hide the assignment.
            if let Some(resolved) = visible.remove(name).filter(|resolved| !resolved.is_empty()) {
                *value = resolved;
            }
        }
        Ok(variables)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.variables.keys().map(String::as_str)
    }

    /// Returns the file that contains the last assignment of a variable.
    pub(super) fn file_of(&self, name: &str) -> &'static str {
        self.variables.get(name).map_or(ENV_FILES[0], |(file, _)| *file)
    }

    /// Returns the value of a variable, unless it is blank.
    pub(super) fn get(&self, name: &str) -> Option<String> {
        self.variables.get(name).map(|(_, value)| value.clone()).filter(|value| !value.trim().is_empty())
    }

    /// Fails if the value of a variable refers to one that is not set. A URL with such a hole can name another server or
    /// database. The error omits the reference, because it may be a part of a password.
    pub(super) fn ensure_complete(&self, name: &str) -> Result<(), Fault> {
        if !self.incomplete.contains(name) {
            return Ok(());
        }
        let what = format!("{name} in file {:?} refers to a variable that is not set", self.file_of(name));
        Err(halt(CONFIG_FILE, what).hint(
            "set that variable, or write ${NAME:-} if it may be empty; if the $ belongs to a password, put the value in \
             single quotes",
        ))
    }
}

/// Returns the names after each `$` that has no default value.
fn references(text: &str) -> impl Iterator<Item = &str> {
    text.split('$').skip(1).filter_map(|rest| {
        let inner = rest.strip_prefix('{').unwrap_or(rest);
        let end = inner.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(inner.len());
        let (name, after) = inner.split_at(end);
        let is_name = name.starts_with(|c: char| !c.is_ascii_digit());
        (is_name && (!rest.starts_with('{') || after.starts_with('}'))).then_some(name)
    })
}

/// Describes an error without the library's own message, which quotes the line or the value, and so perhaps a password.
fn rejected(file: &str, error: &Error) -> Fault {
    let Error::Parse(error, _) = error else {
        return unreadable(file, "its references cannot be expanded, because an environment variable is not UTF-8");
    };
    let why = match error.kind() {
        ParseErrorKind::RequiredVariable { .. } => "a required variable is not set".to_owned(),
        kind => kind.to_string(),
    };
    unreadable(file, &format!("line {}, column {}: {why}", error.line(), error.column()))
}

fn unreadable(file: &str, why: &str) -> Fault {
    halt(CONFIG_FILE, format!("file {file:?} cannot be read: {why}")).hint("correct the file, or export DATABASE_URL")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(env: &str, local: &str) -> Result<EnvFile, String> {
        EnvFile::parse(&[(".env", env.to_owned()), (".env.local", local.to_owned())]).map_err(|fault| fault.summary())
    }

    #[test]
    fn the_documented_syntax_is_read() {
        for (text, expected) in [
            ("_URL=old\r\nexport _URL=a://b#c # the database\r\n# _URL=commented\r\n", Some("a://b#c")),
            ("_A=1\n_B=${_A}2\n_URL=\"${_B}/$_A/${_C:-3}/$_C\"\n_A=5", Some("12/1/3/")),
            ("_A=1\n_URL='pa$word${_A}'", Some("pa$word${_A}")),
            ("_URL=pa\\$word$(date)", Some("pa$word$(date)")),
            ("_TITLE=My Shop\n_URL=host=a password='b c'", Some("host=a password='b c'")),
            ("_URL= # later", None),
        ] {
            assert_eq!(read(text, "").unwrap().get("_URL").as_deref(), expected, "{text:?}");
        }
    }

    #[test]
    fn a_value_that_refers_to_an_unset_variable_is_rejected_without_showing_it() {
        for (env, local, is_complete) in [
            ("_URL=a://b:pa$hunter2@c", "", false),
            ("_B=${hunter2}", "_URL=a://b/$_B", false),
            ("_URL=a://b/$_B\n_B=late", "", false),
            ("_B=b\n_OTHER=$hunter2", "_URL=$_B/${_C:-}/$PATH", true),
            ("_URL='pa$hunter2'", "", true),
            ("_URL=pa\\$hunter2", "", true),
            ("_URL=$hunter2", "_URL=own", true),
        ] {
            let error = read(env, local).unwrap().ensure_complete("_URL").err().map(|fault| fault.summary());
            assert_eq!(error.is_none(), is_complete, "{env:?} {local:?}");
            assert!(!error.unwrap_or_default().contains("hunter2"));
        }
    }

    #[test]
    fn the_local_file_overrides_the_other_and_an_exported_variable_overrides_both() {
        let files = read("_A=1\n_URL=other\nPATH=inner", "_URL=$_A:$PATH").unwrap();
        assert_eq!(files.get("_URL"), Some(format!("1:{}", std::env::var("PATH").unwrap())));
        assert_eq!((files.file_of("_A"), files.file_of("_URL")), (".env", ".env.local"));
        assert_eq!(Vec::from_iter(files.names()), ["PATH", "_A", "_URL"]);
    }

    #[test]
    fn an_error_names_the_file_and_the_line_and_never_a_value() {
        for line in ["_URL=\"hunter2", "hunter2", "_URL='a'hunter2", "_URL=${hunter2", "_URL=${hunter2:?$_A}"] {
            let error = read("_A=hunter2", &format!("_B=1\r\n{line}")).err().unwrap();
            assert!(error.contains("\".env.local\" cannot be read: line 2") && !error.contains("hunter2"), "{error}");
        }
    }
}
