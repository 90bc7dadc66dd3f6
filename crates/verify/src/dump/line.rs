//! Parses one line of a dump file (another relay's messages as JSON Lines), in the formats that common tools write.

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
    // In files that were joined, any line may have a byte-order mark.
    let line = line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line).trim_ascii();
    if line.is_empty() {
        return Ok(None);
    }
    let members: BTreeMap<String, &RawValue> =
        serde_json::from_slice(line).map_err(|error| format!("is not a JSON object (column {})", error.column()))?;
    let member = |name: &str| members.get(name).map(|value| value.get()).filter(|json| *json != "null");
    let text = |json: &str| serde_json::from_str::<String>(json).unwrap_or_else(|_| json.to_owned());

    let decoded = |name: &str| {
        let bytes = member(name).map(|json| STANDARD.decode(text(json))).transpose();
        bytes.map_err(|_| format!("has a {name:?} that is not Base64"))
    };

    // `nats sub --dump` writes Header and Data, `nats stream get --json` writes hdrs and data.
    let header_list = member("headers").or_else(|| member("Header"));
    let header_list = header_list.and_then(|json| serde_json::from_str(json).ok()).unwrap_or(Value::Null);
    let raw_block = decoded("hdrs")?.unwrap_or_default();
    let raw_block = String::from_utf8_lossy(&raw_block);
    let mut header_list = header_pairs(&header_list);
    header_list.extend(
        // The first line of a stored header block is `NATS/1.0`.
        raw_block.lines().skip(1).filter_map(|line| line.split_once(':')).map(|(name, value)| (name, value.trim())),
    );
    let header =
        |name: &str| header_list.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| *value);
    let id = member("id").map(text).or_else(|| ID_HEADERS.into_iter().find_map(header).map(str::to_owned));
    let id = id
        .filter(|id| !id.is_empty())
        .ok_or("has no event id: expected a member \"id\", or a header Nats-Msg-Id or id")?;
    // The id is appended as `Nats-Msg-Id`, wherever it was found.
    let lines = header_list.iter().copied().chain([(headers::MSG_ID, id.as_str())]);
    let block = lines.map(|(name, value)| format!("{name}: {value}").replace('\n', "\\n") + "\r\n").collect();

    let payload = match decoded("payload_base64")? {
        Some(payload) => payload,
        None if members.contains_key("payload") => member("payload").map(text).unwrap_or_default().into_bytes(),
        None if members.contains_key("Data") => decoded("Data")?.unwrap_or_default(),
        // `nats stream get --json` omits "data" if it is empty, so recognize that form by "hdrs". "data" alone is
        // not enough: in other forms, such as a CloudEvent, it is not Base64.
        None if members.contains_key("hdrs") => decoded("data")?.unwrap_or_default(),
        None => return Err("has no member \"payload\"".to_owned()),
    };
    Ok(Some((block, payload)))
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
            let (headers, payload) = parse(format!("\u{feff}{line}\r\n").as_bytes()).unwrap().unwrap();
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
