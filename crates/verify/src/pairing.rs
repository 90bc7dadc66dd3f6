//! Finds the rows of another relay's messages that have no id header. As in `waljet config detect`, a message belongs to
//! a row if it contains the row's id, or a body that no other row has.

use serde_json::Value;
use waljet_fault::Fault;
use waljet_job::Progress;
use waljet_pipeline::OutboundMessage;

use super::digest::header_lines;
use super::entry::{EntryKind, SortEntry};
use super::sort::Sorter;

/// A part of a message.
#[derive(Debug, PartialEq, Eq)]
enum Place {
    Header(String),
    /// A JSON pointer into the body.
    Member(String),
}

/// The parts of a message that may contain its event id.
struct Parts<'a> {
    headers: &'a str,
    body: Value,
}

impl<'a> Parts<'a> {
    fn new(headers: &'a str, body: &[u8]) -> Self {
        Self { headers, body: serde_json::from_slice(body).unwrap_or_default() }
    }

    fn get(&self, place: &Place) -> Option<String> {
        let text = match place {
            Place::Header(name) => header_lines(self.headers).find(|(found, _)| found == name)?.1.to_owned(),
            Place::Member(pointer) => match self.body.pointer(pointer)? {
                Value::String(text) => text.clone(),
                Value::Number(number) => number.to_string(),
                _ => return None,
            },
        };
        (!text.is_empty()).then_some(text)
    }

    fn places(&self) -> Vec<Place> {
        let mut places = Vec::from_iter(header_lines(self.headers).map(|(name, _)| Place::Header(name.to_owned())));
        let mut objects = vec![(String::new(), &self.body)];
        while let Some((parent, object)) = objects.pop() {
            for (name, value) in object.as_object().into_iter().flatten() {
                let pointer = format!("{parent}/{}", name.replace('~', "~0").replace('/', "~1"));
                places.push(Place::Member(pointer.clone()));
                objects.push((pointer, value));
            }
        }
        places
    }
}

/// What is known about the rows, and the messages that wait for theirs.
#[derive(Default)]
pub(super) struct Pairing {
    /// Where the message of every row so far has its id, each with the prefix that the event id has in addition. `None`
    /// before the first row.
    id_places: Option<Vec<(Place, String)>>,
    /// Rows, and messages without an id, by the digest of their body.
    by_body: Sorter,
    has_messages: bool,
}

impl Pairing {
    /// Adds the message that a row should have, with the digest of its body.
    pub(super) fn add_row(&mut self, message: &OutboundMessage, body: u64) -> Result<(), Fault> {
        if self.id_places.as_ref().is_none_or(|places| !places.is_empty()) {
            let parts = Parts::new(message.headers.as_str(), &message.payload);
            let prefix_at = |place: &Place| Some(message.id.strip_suffix(parts.get(place)?.as_str())?.to_owned());
            let places = self.id_places.get_or_insert_with(|| {
                parts.places().into_iter().filter_map(|place| prefix_at(&place).map(|prefix| (place, prefix))).collect()
            });
            places.retain(|(place, prefix)| prefix_at(place).as_ref() == Some(prefix));
        }
        self.by_body.push(u128::from(body) << 64, &SortEntry { id: message.id.to_string(), ..SortEntry::default() })
    }

    /// Returns the event id of a message, if the rows have shown where it is.
    pub(super) fn id_in(&self, headers: &str, body: &[u8]) -> Option<String> {
        let (places, parts) = (self.id_places.as_ref()?, Parts::new(headers, body));
        places.iter().find_map(|(place, prefix)| Some(format!("{prefix}{}", parts.get(place)?)))
    }

    /// Adds a message whose id is not known, with the digest of its body.
    pub(super) fn add_message(&mut self, message: &SortEntry, body: u64) -> Result<(), Fault> {
        self.has_messages = true;
        // The messages of a body follow its rows, in the order of the stream.
        let order = u128::from(message.sequence.unwrap_or(0).unsigned_abs()) + 1;
        self.by_body.push(u128::from(body) << 64 | order, message)
    }

    /// Gives the first message of each body the id of its row, if only one row has that body. Later messages may belong
    /// to rows that were deleted, so they are no proof of a duplicate. Returns the number of messages that are left.
    pub(super) fn finish(
        self,
        progress: &mut dyn Progress,
        mut paired: impl FnMut(SortEntry) -> Result<(), Fault>,
    ) -> Result<u64, Fault> {
        if !self.has_messages {
            return Ok(0);
        }
        let (mut body, mut only_row, mut left) = (None, None, 0);
        self.by_body.drain(progress, |key, entry| {
            let is_first = body.replace(key >> 64) != Some(key >> 64);
            if entry.kind() == EntryKind::Row {
                only_row = is_first.then_some(entry.id);
            } else if let Some(id) = only_row.take().filter(|_| !is_first) {
                paired(SortEntry { id, ..entry })?;
            } else {
                left += 1;
            }
            Ok(())
        })?;
        Ok(left)
    }
}
