//! The comments of `schema/notes.txt`. A released migration cannot get a better comment, so it is written there.

use std::collections::BTreeMap;

/// The notes that were not used yet, by the name in their heading.
pub(crate) struct Notes(BTreeMap<String, Vec<String>>);

impl Notes {
    pub(crate) fn parse(text: &str) -> Self {
        let notes = text.split("\n[").skip(1).map(|note| {
            let (name, text) = note.split_once("]\n").expect("a heading of notes.txt is not closed");
            (name.to_owned(), text.trim().lines().map(|line| format!("-- {line}").trim_end().to_owned()).collect())
        });
        Self(notes.collect())
    }

    /// Replaces the lines of a comment if there is a note with this name.
    pub(crate) fn replace(&mut self, name: &str, comment: &mut Vec<String>) {
        if let Some(note) = self.0.remove(name) {
            *comment = note;
        }
    }

    pub(crate) fn check_all_used(&self) {
        assert!(self.0.is_empty(), "notes.txt has notes for objects that do not exist: {:?}", self.0.keys());
    }
}
