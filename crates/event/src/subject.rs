//! Subjects that an event can be published to.

use std::fmt;

use bytestring::ByteString;

/// A valid subject for an event, without wildcards.
///
/// It has non-empty tokens without white space, control characters or wildcards, and is not longer than
/// `Subject::MAX_LEN`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Subject(ByteString);

impl Subject {
    /// The maximum length in bytes. It is far below the server's limit of 4,096 bytes for a protocol line, which also
    /// contains the reply subject: for a longer line, the server closes the connection.
    pub(crate) const MAX_LEN: usize = 1024;

    /// Checks `text`, and converts it to a subject.
    ///
    /// # Errors
    ///
    /// What is wrong, without the text, which may contain values of a row.
    pub fn new(text: impl Into<ByteString>) -> Result<Self, InvalidSubject> {
        let text = text.into();
        Self::check(&text)?;
        Ok(Self(text))
    }

    /// Takes a text whose parts were already checked, like those of a template.
    #[must_use]
    pub const fn from_checked(text: ByteString) -> Self {
        Self(text)
    }

    /// Checks only that a length does not exceed `Subject::MAX_LEN`.
    pub const fn check_len(len: usize) -> Result<(), InvalidSubject> {
        if len > Self::MAX_LEN { Err(InvalidSubject::TooLong(len)) } else { Ok(()) }
    }

    /// Checks a text like [`new`](Self::new), without taking it.
    pub fn check(text: &str) -> Result<(), InvalidSubject> {
        Self::check_len(text.len())?;
        if text.split('.').any(str::is_empty) {
            return Err(InvalidSubject::EmptyToken);
        }
        if text.chars().any(|c| c.is_whitespace() || c.is_control() || matches!(c, '*' | '>')) {
            return Err(InvalidSubject::Character);
        }
        if text.starts_with('$') || text.starts_with("_INBOX.") {
            return Err(InvalidSubject::Reserved);
        }
        Ok(())
    }

    /// Returns the subject as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Why a text is not a subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidSubject {
    /// Longer than `Subject::MAX_LEN`.
    #[error("the subject has {0} bytes, at most {max} are allowed", max = Subject::MAX_LEN)]
    TooLong(usize),
    /// Two dots in a row, or a dot at the beginning or the end.
    #[error("the subject has an empty token")]
    EmptyToken,
    /// White space, a control character or a wildcard.
    #[error("the subject has white space, a control character or a wildcard")]
    Character,
    /// A subject that is reserved by NATS.
    #[error("the subject starts with $ or _INBOX, which NATS reserves")]
    Reserved,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_or_too_long_subject_is_refused() {
        let why = |text: &str| Subject::new(text).map(|_| ());
        assert_eq!(why("outbox.order.created"), Ok(()));
        assert_eq!(why("outbox.ünï.日本"), Ok(()));
        assert_eq!(why("outbox..created"), Err(InvalidSubject::EmptyToken));
        assert_eq!(why(".x"), Err(InvalidSubject::EmptyToken));
        assert_eq!(why("x."), Err(InvalidSubject::EmptyToken));
        assert_eq!(why(""), Err(InvalidSubject::EmptyToken));
        for text in ["a b", "a\tb", "a.*", "a.>", "a\u{0}b", "a\r\nb", "a\u{a0}b"] {
            assert_eq!(why(text), Err(InvalidSubject::Character), "{text:?}");
        }
        assert_eq!(why("$JS.API.x"), Err(InvalidSubject::Reserved));
        assert_eq!(why(&"x".repeat(1025)), Err(InvalidSubject::TooLong(1025)));
    }
}
