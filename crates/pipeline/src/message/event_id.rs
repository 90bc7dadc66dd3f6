//! Turns the id of a row into the id of its event.
//!
//! NATS and all consumers identify an event by its id alone, in the whole stream. Tables that number their rows
//! all begin at 1. So the number is prefixed with the name of the table, except for the first table: its ids stay as
//! they are, so that adding a table changes no id.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

/// How the ids of one origin (a table, or the messages of a prefix) become the ids of its events. The names of the
/// variants are stored in PostgreSQL, and must not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum EventIds {
    /// The row ids are used unchanged.
    #[default]
    Plain,
    /// Numbers get this prefix; all other ids are used unchanged.
    Numbers(String),
    /// All ids get this prefix.
    All(String),
}

impl EventIds {
    /// Returns the rule for an origin that is not the first: its numeric ids get the origin's name as a prefix.
    pub(crate) fn of_several(origin: &str) -> Self {
        // An id must not contain control characters, and one without blanks is easier to type.
        let name: String = origin.chars().map(|c| if c.is_control() || c.is_whitespace() { '_' } else { c }).collect();
        Self::Numbers(format!("{name}:"))
    }

    fn prefix(&self, id: &[u8]) -> Option<&str> {
        match self {
            Self::Plain => None,
            Self::Numbers(prefix) => is_number(id.trim_ascii()).then_some(prefix),
            Self::All(prefix) => (!id.trim_ascii().is_empty()).then_some(prefix),
        }
    }

    /// Returns the event id for the id of a row.
    pub(crate) fn of_row<'a>(&self, id: Cow<'a, [u8]>) -> Cow<'a, [u8]> {
        match self.prefix(&id) {
            Some(prefix) => [prefix.as_bytes(), &id].concat().into(),
            None => id,
        }
    }

    /// Returns the event id for the id of a row, as text.
    #[must_use]
    pub fn event_id<'a>(&self, row_id: &'a str) -> Cow<'a, str> {
        match self.prefix(row_id.as_bytes()) {
            Some(prefix) => format!("{prefix}{row_id}").into(),
            None => row_id.into(),
        }
    }

    /// Returns the row id for an event id; `None` if no row of this origin can have that event.
    #[must_use]
    pub fn row_id<'a>(&self, event_id: &'a str) -> Option<&'a str> {
        let row_id = match self {
            Self::Plain => event_id,
            Self::Numbers(prefix) | Self::All(prefix) => event_id.strip_prefix(prefix.as_str()).unwrap_or(event_id),
        };
        (self.event_id(row_id) == event_id).then_some(row_id)
    }
}

fn is_number(id: &[u8]) -> bool {
    let digits = id.strip_prefix(b"-").unwrap_or(id);
    !digits.is_empty() && digits.iter().all(u8::is_ascii_digit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numeric_ids_of_several_tables_get_prefixes_and_all_other_ids_stay() {
        let ids = EventIds::of_several("My App.out\nbox");
        for (row, event) in [
            ("17", "My_App.out_box:17"),
            ("-1", "My_App.out_box:-1"),
            (" 1 ", "My_App.out_box: 1 "),
            ("018f6b1e-0000-7000-8000-000000000001", "018f6b1e-0000-7000-8000-000000000001"),
            ("order-17", "order-17"),
            ("", ""),
        ] {
            assert_eq!(ids.event_id(row), event);
            assert_eq!(ids.of_row(row.as_bytes().into()), event.as_bytes());
            assert_eq!(ids.row_id(event), Some(row));
        }
        assert_eq!((ids.row_id("17"), ids.row_id("My_App.out_box:a")), (None, None));
        assert_eq!(EventIds::of_several("b").row_id("a:17"), Some("a:17"));
    }

    #[test]
    fn a_configured_prefix_is_added_to_every_id() {
        let ids = EventIds::All("eu/".into());
        assert_eq!((&*ids.event_id("a"), ids.row_id("eu/a"), ids.row_id("a")), ("eu/a", Some("a"), None));
        assert_eq!(&*ids.of_row(b" "[..].into()), b" ");
        assert_eq!((&*EventIds::Plain.event_id("7"), EventIds::Plain.row_id("7")), ("7", Some("7")));
    }
}
