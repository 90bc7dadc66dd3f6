//! The places in a message that templates fill with `{commit_time}`.
//!
//! A row does not know the time of its commit, and another relay writes its time of publication there. So
//! `waljet verify` and `waljet config detect` blank these places on both sides before they compare messages.

use std::borrow::Cow;
use std::collections::BTreeSet;

use crate::message::json;
use crate::{HeaderTemplate, MessageOptions};

/// The strings and the headers that contain the commit time.
#[derive(Clone, Debug, Default)]
pub struct CommitTimes {
    /// The JSON paths in the bodies of all tables, because a message does not say which table it is from.
    in_body: BTreeSet<Vec<String>>,
    headers: Vec<HeaderTemplate>,
}

impl CommitTimes {
    /// Finds the places in the configured templates.
    #[must_use]
    pub fn of(options: &MessageOptions) -> Self {
        let bodies = options.outbox.configured().filter_map(|table| table.body.as_ref());
        let headers = options.headers.templates.iter().filter(|header| !header.value.time_paths.is_empty());
        Self { in_body: bodies.flat_map(|body| body.time_paths.clone()).collect(), headers: headers.cloned().collect() }
    }

    /// Returns a body without its commit times. All other bytes stay.
    #[must_use]
    pub fn blank_body<'a>(&self, body: &'a [u8]) -> Cow<'a, [u8]> {
        if self.in_body.is_empty() {
            return body.into();
        }
        std::str::from_utf8(body).map_or(body.into(), |json| blank(json, &self.in_body).into_bytes().into())
    }

    /// Returns the value of a header without its commit times. A text template with one counts as a whole.
    #[must_use]
    pub fn blank_header<'a>(&self, name: &str, value: &'a str) -> Cow<'a, str> {
        match self.headers.iter().find(|header| header.name == name) {
            Some(header) if header.is_text() => "".into(),
            Some(header) => blank(value, &header.value.time_paths).into(),
            None => value.into(),
        }
    }

    /// Returns the lines of a header block without their commit times.
    #[must_use]
    pub fn blank_headers<'a>(&self, block: &'a str) -> Cow<'a, str> {
        if self.headers.is_empty() {
            return block.into();
        }
        let line =
            |(name, value): (&str, &str)| [name, ": ", &self.blank_header(name, value.trim_ascii()), "\r\n"].concat();
        block.lines().filter_map(|line| line.split_once(':')).map(line).collect::<String>().into()
    }
}

/// Empties the strings at these paths. Any other value stays, because waljet would not have sent it.
fn blank<'a>(json: &str, paths: impl IntoIterator<Item = &'a Vec<String>>) -> String {
    let mut json = json.to_owned();
    for path in paths {
        if let Ok(Some(found)) = json::find(&json, path)
            && found.starts_with('"')
        {
            let at = found.as_ptr() as usize - json.as_ptr() as usize;
            let range = at..at + found.len();
            json.replace_range(range, "\"\"");
        }
    }
    json
}
