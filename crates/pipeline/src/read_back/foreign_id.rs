//! Finds the event id in a message of another relay, such as the one that waljet replaces.
//!
//! ```text
//! id: 7f3c                                          plain
//! id: "7f3c"                                        Debezium's JSON converter
//! id: {"schema":{"type":"string"},"payload":"7f3c"} the same with schemas, which is its default
//! ```

use std::borrow::Cow;

use waljet_event::headers;

use crate::message::foreign_json::without_schema;

/// The headers that can contain an event id, in order of precedence: those of NATS, Debezium's outbox event router,
/// CloudEvents in NATS and in Kafka, and Watermill.
const ID_HEADERS: [&str; 5] = [headers::MSG_ID, "id", "ce-id", "ce_id", "_watermill_message_uuid"];
/// Debezium sends this header unless `extended.headers.enabled` is off.
const DEBEZIUM_CONNECTOR: &str = "__debezium.context.connectorName";

/// The event id in a message that waljet did not publish.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForeignId<'a> {
    /// The id without quotes or schema.
    pub id: Cow<'a, str>,
    /// Whether it is only a number in a general-purpose header. Such a number may as well identify an order, and equal
    /// the id of an unsent event by chance. Skipping that event would lose it.
    pub is_ambiguous: bool,
}

impl<'a> ForeignId<'a> {
    /// Reads the id of a message; `header` returns a value by its name.
    pub fn find(header: impl Fn(&str) -> Option<&'a str>) -> Option<Self> {
        let (name, sent) = ID_HEADERS.into_iter().find_map(|name| Some((name, header(name)?)))?;
        let value = headers::decoded(sent);
        if let Some(id) = unwrap_json(&value) {
            return Some(Self { id: id.into(), is_ambiguous: false });
        }
        let plain = Self { id: value, is_ambiguous: false };
        let is_ambiguous = plain.is_number() && name != headers::MSG_ID && header(DEBEZIUM_CONNECTOR).is_none();
        Some(Self { is_ambiguous, ..plain })
    }

    pub(crate) fn is_number(&self) -> bool {
        self.id.bytes().all(|byte| byte.is_ascii_digit())
    }
}

/// Returns the content of a JSON string, or the string or number that is wrapped in a schema.
fn unwrap_json(value: &str) -> Option<String> {
    let json = if value.starts_with('"') { value } else { without_schema(value)? };
    match json.bytes().next()? {
        b'-' | b'0'..=b'9' => Some(json.to_owned()),
        _ => serde_json::from_str(json).ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(headers: &[(&str, &'static str)]) -> Option<(String, bool)> {
        let found = ForeignId::find(|name| headers.iter().find(|(found, _)| *found == name).map(|(_, value)| *value));
        found.map(|found| (found.id.into_owned(), found.is_ambiguous))
    }

    #[test]
    fn quotes_and_schemas_are_removed_and_other_values_stay_as_they_are() {
        for (sent, id) in [
            ("a7", "a7"),
            (r#""a\"\u00eb""#, "a\"\u{eb}"),
            (r#""7""#, "7"),
            ("=?UTF-8?Q?\"Zo=C3=AB\"?=", "Zo\u{eb}"),
            (r#"{"schema":{"type":"string","name":"io.debezium.data.Uuid"},"payload":"a7"}"#, "a7"),
            (r#"{"schema":{"type":"int64"},"payload":9007199254740993}"#, "9007199254740993"),
            (r#"{"schema":null,"payload":null}"#, r#"{"schema":null,"payload":null}"#),
            (r#"{"payload":"a7"}"#, r#"{"payload":"a7"}"#),
            ("\"a7", "\"a7"),
        ] {
            for name in ID_HEADERS {
                assert_eq!(find(&[(name, sent)]), Some((id.to_owned(), false)), "{name}: {sent}");
            }
        }
        assert_eq!(find(&[("Id", "a7")]), None);
    }

    #[test]
    fn a_plain_number_is_ambiguous_unless_it_is_the_message_id_or_comes_from_debezium() {
        assert_eq!(find(&[("id", "7")]), Some(("7".to_owned(), true)));
        assert_eq!(find(&[("id", "7"), (DEBEZIUM_CONNECTOR, "postgresql")]), Some(("7".to_owned(), false)));
        assert_eq!(find(&[("id", "7"), (headers::MSG_ID, "8")]), Some(("8".to_owned(), false)));
    }
}
