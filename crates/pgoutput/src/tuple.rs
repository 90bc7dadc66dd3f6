//! Row data as `pgoutput` sends it (PostgreSQL manual, section 54.9, `TupleData`).

use std::fmt;
use std::ops::Range;

use bytes::Bytes;

/// The values of one row, in the column order of the last [`Relation`](crate::Relation) message.
///
/// It consists of the received bytes and the range of each value in them. No value is copied.
#[derive(Clone, Default)]
pub struct Tuple {
    data: Bytes,
    ranges: Vec<ValueRange>,
}

/// One column's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ColumnValue<'a> {
    /// SQL NULL.
    Null,
    /// A TOASTed value that did not change. PostgreSQL does not send it again.
    UnchangedToast,
    /// The text form, in the client encoding.
    Text(&'a [u8]),
    /// The binary form.
    Binary(&'a [u8]),
}

/// The range of a value in the data of its row.
#[derive(Clone, Debug)]
pub(crate) enum ValueRange {
    Null,
    UnchangedToast,
    Text(Range<usize>),
    Binary(Range<usize>),
}

impl Tuple {
    /// Makes a row of the ranges of its values in `data`.
    pub(crate) fn new(data: Bytes, ranges: Vec<ValueRange>) -> Self {
        Self { data, ranges }
    }

    /// Returns the value of the column with this index, counted from 0 among the published columns.
    #[must_use]
    #[inline]
    pub fn get(&self, index: usize) -> Option<ColumnValue<'_>> {
        self.ranges.get(index).map(|range| self.value(range))
    }

    /// Returns the number of columns.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.ranges.len()
    }

    /// Returns whether there are no columns.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns the values in column order.
    pub fn iter(&self) -> impl Iterator<Item = ColumnValue<'_>> {
        self.ranges.iter().map(|range| self.value(range))
    }

    /// Returns the bytes that the values are slices of: the message that contained the row.
    #[must_use]
    pub const fn data(&self) -> &Bytes {
        &self.data
    }

    #[inline]
    fn value(&self, range: &ValueRange) -> ColumnValue<'_> {
        // Each range is inside the data.
        let bytes = |range: &Range<usize>| self.data.get(range.clone()).unwrap_or_default();
        match range {
            ValueRange::Null => ColumnValue::Null,
            ValueRange::UnchangedToast => ColumnValue::UnchangedToast,
            ValueRange::Text(range) => ColumnValue::Text(bytes(range)),
            ValueRange::Binary(range) => ColumnValue::Binary(bytes(range)),
        }
    }
}

impl fmt::Debug for Tuple {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl PartialEq for Tuple {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for Tuple {}

impl<'a> FromIterator<ColumnValue<'a>> for Tuple {
    /// Copies the values.
    fn from_iter<I: IntoIterator<Item = ColumnValue<'a>>>(values: I) -> Self {
        let mut data = Vec::new();
        let mut copy = |bytes| {
            let at = data.len();
            data.extend_from_slice(bytes);
            at..data.len()
        };
        let range = |value| match value {
            ColumnValue::Null => ValueRange::Null,
            ColumnValue::UnchangedToast => ValueRange::UnchangedToast,
            ColumnValue::Text(text) => ValueRange::Text(copy(text)),
            ColumnValue::Binary(binary) => ValueRange::Binary(copy(binary)),
        };
        let ranges = values.into_iter().map(range).collect();
        Self { data: data.into(), ranges }
    }
}

impl<'a> ColumnValue<'a> {
    /// Returns the bytes of the text or binary form, or `None` if there are none.
    #[must_use]
    pub const fn as_bytes(self) -> Option<&'a [u8]> {
        match self {
            Self::Text(bytes) | Self::Binary(bytes) => Some(bytes),
            Self::Null | Self::UnchangedToast => None,
        }
    }

    /// Returns the text form, or `None` if it was not sent.
    #[must_use]
    pub const fn as_text(self) -> Option<&'a [u8]> {
        match self {
            Self::Text(bytes) => Some(bytes),
            Self::Binary(_) | Self::Null | Self::UnchangedToast => None,
        }
    }

    /// Returns whether the value is SQL NULL. An unchanged TOASTed value is not.
    #[must_use]
    pub const fn is_null(self) -> bool {
        matches!(self, Self::Null)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sent_values_have_bytes() {
        let tuple = Tuple::from_iter([
            ColumnValue::Null,
            ColumnValue::UnchangedToast,
            ColumnValue::Text(b"1"),
            ColumnValue::Binary(b"2"),
        ]);
        let all = [None, None, Some(&b"1"[..]), Some(b"2")];
        assert_eq!(tuple.iter().map(ColumnValue::as_bytes).collect::<Vec<_>>(), all);
        let text = [None, None, Some(&b"1"[..]), None];
        assert_eq!(tuple.iter().map(ColumnValue::as_text).collect::<Vec<_>>(), text);
        assert_eq!(tuple.iter().map(ColumnValue::is_null).collect::<Vec<_>>(), [true, false, false, false]);
    }

    #[test]
    fn a_column_past_the_last_is_none() {
        let tuple = Tuple::from_iter([ColumnValue::Null]);
        assert_eq!(tuple.get(0), Some(ColumnValue::Null));
        assert_eq!(tuple.get(1), None);
    }

    #[test]
    fn rows_with_equal_values_are_equal() {
        let row = |first, second| Tuple::from_iter([ColumnValue::Text(first), ColumnValue::Text(second)]);
        assert_eq!(row(b"ab", b"c"), row(b"ab", b"c"));
        assert_ne!(row(b"ab", b"c"), row(b"a", b"bc"));
    }
}
