//! Typed accessors for validated configuration values.
//!
//! `Effective` holds the final value of every key, by its dotted path such as `nats.stream`. `text`, `number`, `size`,
//! `duration` and `share` are for keys that have a default, and panic if there is no value. The other accessors return
//! `None`, `false` or an empty list for a key that is not set.

use std::path::PathBuf;
use std::time::Duration;

use waljet_jetstream::Secret;
use waljet_pipeline::{FromColumn, constant};

use super::keys::REDACTED;
use super::origin::ValueOrigin;
use super::resolve::Effective;
use super::token::Token;
use super::value::ConfigValue;

/// The address of the deliverer's or the dispatcher's admin endpoint.
#[derive(Clone, Debug)]
pub struct Listen {
    /// Host and port.
    pub address: String,
    /// Whether the address is the default, and was not set by the user.
    pub is_default: bool,
}

/// Typed access to validated values by path. Asking for the wrong type is a bug, which the test that builds a
/// configuration from the defaults catches.
impl Effective {
    /// Returns the text of a key, unless it is unset or empty.
    pub fn text_if(&self, path: &str) -> Option<String> {
        match self.value(path)? {
            ConfigValue::Text(text) if !text.is_empty() => Some(text.clone()),
            _ => None,
        }
    }

    /// Returns the text of a key that has a default.
    pub(super) fn text(&self, path: &str) -> String {
        self.text_if(path).expect("the key has a default of this kind")
    }

    /// Returns whether a key has exactly this text.
    pub(super) fn is(&self, path: &str, word: &str) -> bool {
        matches!(self.value(path), Some(ConfigValue::Text(text)) if text == word)
    }

    pub(super) fn path(&self, path: &str) -> Option<PathBuf> {
        self.text_if(path).map(PathBuf::from)
    }

    /// Returns a secret for the NATS client. If it comes from a file, the client rereads that file for each login.
    pub(super) fn secret(&self, path: &str) -> Option<Secret> {
        self.file(path).map(Secret::in_file).or_else(|| Some(self.loaded_secret(path)?.expose().into()))
    }

    /// Returns a secret as it was when the configuration was read.
    pub(super) fn loaded_secret(&self, path: &str) -> Option<crate::secret::Secret> {
        if let Some(ConfigValue::Secret(secret)) = self.value(path) { Some(secret.clone()) } else { None }
    }

    /// Returns the plain text of a secret, as it was when the configuration was read.
    pub(super) fn exposed(&self, path: &str) -> Option<String> {
        Some(self.loaded_secret(path)?.expose().to_owned())
    }

    /// Returns the address of an admin endpoint. It defaults to off if `admin.listen` is off.
    pub(super) fn listen(&self, path: &str) -> Option<Listen> {
        let address = self.text(path);
        let is_default = self.entry(path).is_none_or(|entry| entry.origin == ValueOrigin::Default);
        let is_off = address == "off" || is_default && self.text("admin.listen") == "off";
        (!is_off).then_some(Listen { address, is_default })
    }

    /// Returns the file that a secret comes from, which is reread for each connection.
    pub(super) fn file(&self, path: &str) -> Option<PathBuf> {
        self.entry(path)?.secret_file.as_ref().map(PathBuf::from)
    }

    /// Returns the file that a secret comes from, unless it is a pipe, which can be read only once.
    pub(super) fn renewable_file(&self, path: &str) -> Option<PathBuf> {
        self.file(path).filter(|file| file.is_file())
    }

    pub(super) fn token(&self, path: &str) -> Option<Token> {
        self.renewable_file(path).map(Token::InFile).or_else(|| self.loaded_secret(path).map(Token::Fixed))
    }

    /// Reads a key such as `headers.event_type`, which says whether a header is filled from its column. The only text
    /// that such a key accepts is `"auto"`, which means: unless the row has a header with that name (`Unclaimed`).
    pub(super) fn header(&self, path: &str) -> FromColumn {
        match self.value(path) {
            Some(ConfigValue::Bool(true)) => FromColumn::Always,
            Some(ConfigValue::Text(_)) => FromColumn::Unclaimed,
            _ => FromColumn::Never,
        }
    }

    pub(super) fn bool(&self, path: &str) -> bool {
        matches!(self.value(path), Some(ConfigValue::Bool(true)))
    }

    pub(super) fn number(&self, path: &str) -> u64 {
        let (Some(ConfigValue::Integer(number)) | Some(ConfigValue::Bytes(number))) = self.value(path) else {
            unreachable!("{path} has a default of this kind")
        };
        *number
    }

    pub(super) fn size(&self, path: &str) -> usize {
        usize::try_from(self.number(path)).unwrap_or(usize::MAX)
    }

    pub(super) fn duration(&self, path: &str) -> Duration {
        let Some(ConfigValue::Duration(duration)) = self.value(path) else {
            unreachable!("{path} has a default of this kind")
        };
        *duration
    }

    /// A duration, unless the key is unset or its value is invalid.
    pub(super) fn duration_if(&self, path: &str) -> Option<Duration> {
        let ConfigValue::Duration(duration) = self.value(path)? else { return None };
        (!self.faulty.contains(path)).then_some(*duration)
    }

    /// Returns a ratio from 0 to 1.
    pub(super) fn share(&self, path: &str) -> f64 {
        let Some(ConfigValue::Share(millionths)) = self.value(path) else {
            unreachable!("{path} has a default of this kind")
        };
        f64::from(*millionths) / 1e6
    }

    pub(super) fn list(&self, path: &str) -> Vec<String> {
        if let Some(ConfigValue::List(items)) = self.value(path) { items.clone() } else { Vec::new() }
    }

    /// Returns the built-in names whose values are hidden, and those that `dead_letter.redact` adds.
    pub(super) fn redacted_names(&self) -> Vec<String> {
        let mut names = Vec::from_iter(REDACTED.split(", ").map(str::to_owned));
        for name in self.list("dead_letter.redact") {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        names
    }

    /// The items `column` or `column:name` of a list, each with the name under which it is sent.
    pub(super) fn named_columns(&self, path: &str) -> Vec<(String, String)> {
        let named = |item: &String| {
            let (column, name) = item.rsplit_once(':').unwrap_or((item, item));
            (column.trim().to_owned(), name.trim().to_owned())
        };
        self.list(path).iter().map(named).collect()
    }

    /// Returns the URLs of a key, with their logins.
    pub fn urls(&self, path: &str) -> Vec<String> {
        if let Some(ConfigValue::Urls(urls)) = self.value(path) { urls.clone() } else { Vec::new() }
    }
}

/// The names in a column setting. After a column was renamed, the setting has the form `name|earlier name`.
pub(super) struct ColumnNames {
    pub(super) current: String,
    /// A pair (current name, earlier name) for each earlier name.
    pub(super) renames: Vec<(String, String)>,
}

/// Splits a column setting at each `|`. A constant (`=VALUE`) is not split.
pub(super) fn column_names(column: &str) -> ColumnNames {
    if constant(column).is_some() || !column.contains('|') {
        return ColumnNames { current: column.to_owned(), renames: Vec::new() };
    }
    let mut names = column.split('|').map(|name| name.trim().to_owned());
    let current = names.next().unwrap_or_default();
    let renames = names.map(|earlier| (current.clone(), earlier)).collect();
    ColumnNames { current, renames }
}
