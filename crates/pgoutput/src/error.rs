//! The errors of decoding and encoding.
//!
//! Both are safe to log: they contain lengths and offsets, but no row data. The only byte that they quote is a tag byte
//! with an unknown value.

/// The bytes are not a valid message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message} message: {field} at byte {offset}: {fault}")]
pub struct DecodeError {
    /// The message, as the manual names it.
    pub message: &'static str,
    /// The field of the message.
    pub field: &'static str,
    /// Where the field starts, counted from 0.
    pub offset: usize,
    /// What was expected, and what was found.
    pub fault: DecodeFault,
}

/// What was expected, and what was found.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeFault {
    /// The message ends before the field does.
    #[error("expected {expected} bytes, found {found}")]
    TooShort {
        /// The length of the field, or the smallest length that its items can have.
        expected: usize,
        /// The number of bytes that are left.
        found: usize,
    },
    /// The zero byte at the end of a string is missing.
    #[error("expected a string with a zero byte at its end, found no zero byte in {found} bytes")]
    Unterminated {
        /// The number of bytes that are left.
        found: usize,
    },
    /// A tag byte has an unknown value.
    #[error("expected {expected}, found byte {found:#04x}")]
    Unknown {
        /// The known values.
        expected: &'static str,
        /// The byte.
        found: u8,
    },
    /// A length or a count is negative.
    #[error("expected a number that is not negative, found {found}")]
    Negative {
        /// The number.
        found: i32,
    },
    /// There are more bytes after the last field.
    #[error("expected the end of the message, found {found} more bytes")]
    Trailing {
        /// The number of bytes that are left.
        found: usize,
    },
}

/// The message cannot be encoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message} message: {field}: {fault}")]
pub struct EncodeError {
    /// The message, as the manual names it.
    pub message: &'static str,
    /// The field of the message.
    pub field: &'static str,
    /// What was expected, and what was found.
    pub fault: EncodeFault,
}

/// What was expected, and what was found.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncodeFault {
    /// A string contains a zero byte, which marks the end of a string.
    #[error("expected a string without zero bytes, found one at byte {found}")]
    ZeroByte {
        /// Where the zero byte is.
        found: usize,
    },
    /// A length or a count is too large for its field.
    #[error("expected at most {limit}, found {found}")]
    TooMany {
        /// The largest possible value.
        limit: usize,
        /// The length or count.
        found: usize,
    },
}
