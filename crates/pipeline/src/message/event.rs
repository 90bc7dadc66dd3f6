//! An event whose columns are checked. Routes, headers and bodies are made from it.

use crate::message::row_headers::RowHeader;

/// One event with the values of its row: slices of the received data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutboxEvent<'a> {
    /// The event id.
    pub id: &'a str,
    /// The first half of the ordering key. It is empty if the table has none; `event_type` is the whole type then.
    pub aggregate_type: &'a str,
    /// The second half of the ordering key.
    pub aggregate_id: &'a str,
    /// What happened.
    pub event_type: &'a str,
    /// The payload; `None` for SQL NULL.
    pub payload: Option<&'a [u8]>,
    /// The members of the headers column.
    pub row_headers: Vec<RowHeader<'a>>,
    /// The tenant, if there is one.
    pub tenant_id: Option<&'a str>,
    /// The version of the payload's schema, if there is one.
    pub schema_version: Option<&'a str>,
    /// Additional columns that are not NULL, by name.
    pub columns: Vec<(String, String)>,
}

impl OutboxEvent<'_> {
    /// Returns the value of an additional column.
    #[must_use]
    pub fn column(&self, name: &str) -> Option<&str> {
        self.columns.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    /// Returns the value of a header from the row.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        self.row_headers.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| &**value)
    }
}
