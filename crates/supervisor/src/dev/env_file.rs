//! Reads a project's dotenv files, `.env` and `.env.local`, without changing the environment of the process.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use dotenv::{EnvLoader, EnvMap, EnvSequence, Error, ParseErrorKind};
use waljet_config::error::CONFIG_FILE;
use waljet_fault::Fault;
use waljet_job::halt;

/// A later file has priority, as in Next.js and Vite.
pub(super) const ENV_FILES: [&str; 2] = [".env", ".env.local"];

/// The variables that the files assign, each with the file of its last assignment and its value.
#[derive(Default)]
pub(super) struct EnvFile(BTreeMap<String, (&'static str, String)>);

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
        Ok(Self(variables))
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Returns the file that contains the last assignment of a variable.
    pub(super) fn file_of(&self, name: &str) -> &'static str {
        self.0.get(name).map_or(ENV_FILES[0], |(file, _)| *file)
    }

    /// Returns the value of a variable, unless it is blank.
    pub(super) fn get(&self, name: &str) -> Option<String> {
        self.0.get(name).map(|(_, value)| value.clone()).filter(|value| !value.trim().is_empty())
    }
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
