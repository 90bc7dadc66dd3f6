//! Reads the output of another relay from a JSON Lines file, such as that of `waljet tail --json` or `kcat -J`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use serde_json::value::RawValue;
use waljet_event::headers;
use waljet_fault::Fault;
use waljet_jetstream::StreamMessage;

use crate::error::{VERIFY, halt};
use crate::progress::Progress;
use crate::render::Failure;

/// The longest line, in MiB.
const MAX_LINE: usize = 16;
/// The headers that may contain the event id.
const ID_HEADERS: [&str; 4] = [headers::MSG_ID, "id", "ce-id", "ce_id"];

/// An open file.
#[derive(Debug)]
pub(crate) struct Dump {
    path: PathBuf,
    reader: BufReader<File>,
}

impl Dump {
    /// Opens a file, and checks its encoding.
    pub(crate) fn open(path: &Path) -> Result<Self, Fault> {
        let mut reader = BufReader::new(File::open(path).map_err(|error| unreadable(path, error))?);
        let (what, hint) = match reader.fill_buf().map_err(|error| unreadable(path, error))? {
            [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [_, 0, ..] | [0, _, ..] => ("UTF-16", "save it as UTF-8"),
            [0x1f, 0x8b, ..] => ("compressed", "unpack it with gunzip"),
            [b'[', ..] => ("a JSON array", "write each message on its own line: jq -c '.[]'"),
            _ => return Ok(Self { path: path.to_owned(), reader }),
        };
        Err(halt(VERIFY, format!("file {path:?} is {what}, expected JSON Lines in UTF-8")).hint(hint))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Passes each line to `take` as a message, whose sequence is the number of the line.
    pub(super) fn read(mut self, take: &mut dyn FnMut(&StreamMessage<'_>) -> Result<(), Fault>) -> Result<(), Failure> {
        let size = self.reader.get_ref().metadata().map_or(0, |metadata| metadata.len());
        let (mut progress, mut done, mut line) = (Progress::new("reading the file (bytes)"), 0, Vec::new());
        for sequence in 1.. {
            line.clear();
            let read = (&mut self.reader).take((MAX_LINE << 20) as u64 + 1).read_until(b'\n', &mut line);
            if read.map_err(|error| unreadable(&self.path, error))? == 0 {
                break;
            }
            let wrong = |what| {
                let fault = halt(VERIFY, format!("line {sequence} of {:?} {what}", self.path));
                Failure::usage([
                    fault.hint(r#"write one message on each line, such as {"id": "17", "payload": {"total": 99.5}}"#)
                ])
            };
            if let Some((headers, payload)) = parse(&line).map_err(wrong)? {
                take(&StreamMessage {
                    sequence,
                    stored_at: None,
                    subject: None,
                    headers: headers.as_bytes(),
                    payload: &payload,
                })?;
            }
            done += line.len() as u64;
            progress.show(done, size);
        }
        Ok(())
    }
}

fn unreadable(path: &Path, error: io::Error) -> Fault {
    halt(VERIFY, format!("file {path:?} cannot be read"))
        .cause(error)
        .hint("check the path; for a stream, write --against stream:NAME")
}

/// Returns the header block and the payload of a line; `None` if it is blank.
fn parse(line: &[u8]) -> Result<Option<(String, Vec<u8>)>, String> {
    if line.len() > MAX_LINE << 20 {
        return Err(format!("is longer than {MAX_LINE} MiB"));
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

    let given = member("headers").and_then(|json| serde_json::from_str(json).ok()).unwrap_or(Value::Null);
    let given = header_pairs(&given);
    let header = |name: &str| given.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| *value);
    let id = member("id").map(text).or_else(|| ID_HEADERS.into_iter().find_map(header).map(str::to_owned));
    let id = id
        .filter(|id| !id.is_empty())
        .ok_or("has no event id: expected a member \"id\", or a header Nats-Msg-Id or id")?;
    let lines = given.iter().copied().chain([(headers::MSG_ID, id.as_str())]);
    let block = lines.map(|(name, value)| format!("{name}: {value}").replace('\n', "\\n") + "\r\n").collect();

    let payload = match member("payload_base64") {
        Some(json) => STANDARD.decode(text(json)).map_err(|_| "has a \"payload_base64\" that is not Base64")?,
        None if members.contains_key("payload") => member("payload").map(text).unwrap_or_default().into_bytes(),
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
        ] {
            let (headers, payload) = parse(format!("\u{feff}{line}\r\n").as_bytes()).unwrap().unwrap();
            assert!(headers.ends_with("Nats-Msg-Id: 7\r\n") && payload == br#"{"a":1}"#, "{line}");
        }
        assert_eq!(parse(b" \r\n"), Ok(None));
    }

    #[test]
    fn a_wrong_line_says_what_is_wrong() {
        let long = " ".repeat((MAX_LINE << 20) + 1);
        for (line, what) in
            [("{", "JSON object"), ("{\"id\": 1}", "payload"), ("{\"payload\": 1}", "event id"), (&long, "longer")]
        {
            assert!(parse(line.as_bytes()).unwrap_err().contains(what), "{what}");
        }
    }
}
