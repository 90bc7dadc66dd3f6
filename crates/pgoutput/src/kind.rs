//! The kinds of messages in `pgoutput` protocol version 1. "The manual" is PostgreSQL's.

use std::fmt;

/// The kind of a [`PgOutputMessage`](crate::PgOutputMessage), with the byte that the message starts with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum MessageKind {
    /// [`Begin`](crate::Begin).
    Begin = b'B',
    /// [`Commit`](crate::Commit).
    Commit = b'C',
    /// [`ReplicationOrigin`](crate::ReplicationOrigin).
    Origin = b'O',
    /// [`Relation`](crate::Relation).
    Relation = b'R',
    /// [`Type`](crate::Type).
    Type = b'Y',
    /// [`Insert`](crate::Insert).
    Insert = b'I',
    /// [`Update`](crate::Update).
    Update = b'U',
    /// [`Delete`](crate::Delete).
    Delete = b'D',
    /// [`Truncate`](crate::Truncate).
    Truncate = b'T',
    /// [`LogicalMessage`](crate::LogicalMessage).
    Message = b'M',
}

impl MessageKind {
    /// All kinds, in the order of the manual.
    pub const ALL: [Self; 10] = [
        Self::Begin,
        Self::Message,
        Self::Commit,
        Self::Origin,
        Self::Relation,
        Self::Type,
        Self::Insert,
        Self::Update,
        Self::Delete,
        Self::Truncate,
    ];

    /// Returns the byte that messages of this kind start with.
    #[must_use]
    pub const fn byte(self) -> u8 {
        self as u8
    }

    /// Returns the kind of messages that start with `byte`.
    #[must_use]
    pub(crate) const fn from_byte(byte: u8) -> Option<Self> {
        Some(match byte {
            b'B' => Self::Begin,
            b'C' => Self::Commit,
            b'O' => Self::Origin,
            b'R' => Self::Relation,
            b'Y' => Self::Type,
            b'I' => Self::Insert,
            b'U' => Self::Update,
            b'D' => Self::Delete,
            b'T' => Self::Truncate,
            b'M' => Self::Message,
            _ => return None,
        })
    }

    /// Returns the name in the manual.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Begin => "Begin",
            Self::Commit => "Commit",
            Self::Origin => "Origin",
            Self::Relation => "Relation",
            Self::Type => "Type",
            Self::Insert => "Insert",
            Self::Update => "Update",
            Self::Delete => "Delete",
            Self::Truncate => "Truncate",
            Self::Message => "Message",
        }
    }
}

impl fmt::Display for MessageKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_is_found_by_its_byte_and_no_other_byte_is_a_kind() {
        for kind in MessageKind::ALL {
            assert_eq!(MessageKind::from_byte(kind.byte()), Some(kind));
        }
        assert_eq!((0..=u8::MAX).filter_map(MessageKind::from_byte).count(), MessageKind::ALL.len());
    }
}
