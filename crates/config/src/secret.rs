//! Redaction of secrets: a string type that never prints its value, and URLs with their passwords hidden.

#[cfg(test)]
mod properties;
mod url;

use std::fmt;

pub use url::printable_urls;
pub(crate) use url::{Printable, has_split_url};
pub(crate) use url::{has_ambiguous_comma, port_of};

/// What is printed instead of a secret.
pub const HIDDEN: &str = "<hidden>";

/// A text that prints as [`HIDDEN`].
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// Hides `text` from all printing.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Returns the text, so that it can be sent to a server.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(HIDDEN)
    }
}

impl fmt::Display for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(HIDDEN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_prints_as_hidden() {
        let secret = Secret::new("hunter2");
        assert_eq!(format!("{secret} {secret:?}"), "<hidden> <hidden>");
        assert_eq!(secret.expose(), "hunter2");
    }
}
