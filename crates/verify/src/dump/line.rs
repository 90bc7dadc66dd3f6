//! Parses one line of a dump file: another relay's messages as JSON Lines, which `waljet verify` compares with rows.
//!
//! Tools name the members differently. These forms are accepted:
//!
//! | written by | headers | payload |
//! | --- | --- | --- |
//! | `nats sub --dump` | `Header` | `Data`, in Base64 |
//! | `nats stream get --json` | `hdrs`, a header block in Base64 | `data`, in Base64 |
//! | other tools | `headers` | `payload` or `payload_base64` |

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use serde_json::value::RawValue;
use waljet_event::headers;

/// The longest line, in bytes.
pub(super) const MAX_DUMP_LINE_BYTES: usize = 16 << 20;
/// The headers that may contain the event id.
const ID_HEADERS: [&str; 4] = [headers::MSG_ID, "id", "ce-id", "ce_id"];

/// Returns the header block and the payload of a line; `None` if it is blank.
pub(super) fn parse(line: &[u8]) -> Result<Option<(String, Vec<u8>)>, String> {
    if line.len() > MAX_DUMP_LINE_BYTES {
        return Err(format!("is longer than {} MiB", MAX_DUMP_LINE_BYTES >> 20));
    }
    let line = line.trim_ascii();
    if line.is_empty() {
        return Ok(None);
    }
    let members = Members(
        serde_json::from_slice(line).map_err(|error| format!("is not a JSON object (column {})", error.column()))?,
    );

    let header_json = members.json("headers").or_else(|| members.json("Header"));
    let header_json = header_json.and_then(|json| serde_json::from_str(json).ok()).unwrap_or(Value::Null);
    let raw_block = members.base64("hdrs")?.unwrap_or_default();
    let raw_block = String::from_utf8_lossy(&raw_block);
    let mut header_list = header_pairs(&header_json);
    header_list.extend(
        // The first line of a stored header block is `NATS/1.0`.
        raw_block.lines().skip(1).filter_map(|line| line.split_once(':')).map(|(name, value)| (name, value.trim())),
    );

    let header =
        |name: &str| header_list.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| *value);
    let id = members.text("id").or_else(|| ID_HEADERS.into_iter().find_map(header).map(str::to_owned));
    let id = id
        .filter(|id| !id.is_empty())
        .ok_or("has no event id: expected a member \"id\", or a header Nats-Msg-Id or id")?;
    // The id is appended as `Nats-Msg-Id`, wherever it was found.
    let lines = header_list.iter().copied().chain([(headers::MSG_ID, id.as_str())]);
    let block = lines.map(|(name, value)| format!("{name}: {value}").replace('\n', "\\n") + "\r\n").collect();
    Ok(Some((block, members.payload()?)))
}

/// The members of a line's JSON object.
struct Members<'a>(BTreeMap<String, &'a RawValue>);

impl Members<'_> {
    /// Returns the JSON of a member, or `None` if the member is absent or null.
    fn json(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(|value| value.get()).filter(|json| *json != "null")
    }

    /// Returns the content of a string, or the JSON of any other value.
    fn text(&self, name: &str) -> Option<String> {
        self.json(name).map(|json| serde_json::from_str::<String>(json).unwrap_or_else(|_| json.to_owned()))
    }

    fn base64(&self, name: &str) -> Result<Option<Vec<u8>>, String> {
        let bytes = self.text(name).map(|text| STANDARD.decode(text)).transpose();
        bytes.map_err(|_| format!("has a {name:?} that is not Base64"))
    }

    fn payload(&self) -> Result<Vec<u8>, String> {
        Ok(match self.base64("payload_base64")? {
            Some(payload) => payload,
            None if self.0.contains_key("payload") => self.text("payload").unwrap_or_default().into_bytes(),
            None if self.0.contains_key("Data") => self.base64("Data")?.unwrap_or_default(),
            // `nats stream get --json` omits "data" if it is empty, so recognize that form by "hdrs". "data" alone is
            // not enough: in other forms, such as a CloudEvent, it is not Base64.
            None if self.0.contains_key("hdrs") => self.base64("data")?.unwrap_or_default(),
            None => return Err("has no member \"payload\"".to_owned()),
        })
    }
}

/// Reads headers from an object, or from an array in which names and values alternate.
fn header_pairs(headers: &Value) -> Vec<(&str, &str)> {
    match headers {
        // Go's clients write a list of values for each name.
        Value::Object(members) => members
            .iter()
            .filter_map(|(name, value)| Some((name.as_str(), value.get(0).unwrap_or(value).as_str()?)))
            .collect(),
        Value::Array(items) => {
            items.chunks(2).filter_map(|pair| Some((pair.first()?.as_str()?, pair.get(1)?.as_str()?))).collect()
        }
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_and_payload_are_found_in_the_forms_of_common_tools() {
        for line in [
            r#"{"id": 7, "payload": {"a":1}}"#,
            r#"{"headers": ["x", null, "id", "7"], "payload": "{\"a\":1}", "payload_base64": null}"#,
            r#"{"headers": {"nats-msg-id": ["7"]}, "payload": null, "payload_base64": "eyJhIjoxfQ=="}"#,
            r#"{"Subject": "a", "Header": {"Nats-Msg-Id": ["7"]}, "Data": "eyJhIjoxfQ==", "Sub": null}"#,
            r#"{"seq": 1, "hdrs": "TkFUUy8xLjANCk5hdHMtTXNnLUlkOiA3DQoNCg==", "data": "eyJhIjoxfQ=="}"#,
        ] {
            let (headers, payload) = parse(format!("{line}\r\n").as_bytes()).unwrap().unwrap();
            assert!(headers.ends_with("Nats-Msg-Id: 7\r\n") && payload == br#"{"a":1}"#, "{line}");
        }
        assert_eq!(parse(b" \r\n"), Ok(None));
    }

    #[test]
    fn a_wrong_line_says_what_is_wrong() {
        let long = " ".repeat(MAX_DUMP_LINE_BYTES + 1);
        for (line, what) in
            [("{", "JSON object"), ("{\"id\": 1}", "payload"), ("{\"payload\": 1}", "event id"), (&long, "longer")]
        {
            assert!(parse(line.as_bytes()).unwrap_err().contains(what), "{what}");
        }
    }
}
