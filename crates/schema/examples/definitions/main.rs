//! Writes the folder `schema` from the migrations: `cargo run -p waljet-schema --example definitions`.
//!
//! It works on the text of the migrations, because a dump of a database has none of their comments. It knows only the
//! kinds of statements that they use, and stops at any other. That the result means the same as the migrations is
//! tested on real servers, in `integration/tests/init/definitions.rs`.

#![allow(clippy::panic, clippy::unwrap_used, reason = "a tool for contributors stops at what it does not understand")]

mod definitions;
mod notes;
mod statement;
mod table;
mod text;
mod upgrade;

use std::fs;
use std::path::{Path, PathBuf};

use waljet_schema::{PARTS, RELAY};

use crate::definitions::Definitions;
use crate::notes::Notes;

/// Version 1 of the relay. [`RELAY`] does not list these, because `waljet init` chooses among them.
const FIRST_OF_RELAY: [&str; 5] = [
    include_str!("../../../../migrations/0003_checkpoint.up.sql"),
    include_str!("../../../../migrations/0004_dead_letter.up.sql"),
    include_str!("../../../../migrations/0005_emit.up.sql"),
    include_str!("../../../../migrations/0006_checkpoint_event.up.sql"),
    include_str!("../../../../migrations/0009_poll.up.sql"),
];

struct File {
    path: PathBuf,
    text: String,
}

fn main() -> std::io::Result<()> {
    generate().into_iter().try_for_each(|file| fs::write(file.path, file.text))
}

fn generate() -> Vec<File> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../schema");
    let mut notes = Notes::parse(&fs::read_to_string(folder.join("notes.txt")).unwrap());
    let mut files = Vec::new();
    for part in PARTS {
        let (name, is_relay) = (format!("{}.sql", part.name), part.name == RELAY.name);
        let mut definitions = Definitions::new(part.name);
        if is_relay {
            FIRST_OF_RELAY.into_iter().for_each(|sql| definitions.apply(sql));
        }
        part.migrations().for_each(|(_, sql)| definitions.apply(sql));
        files.push(File { path: folder.join(&name), text: definitions.write(&mut notes) });
        // `waljet schema` does not print the relay's part.
        if !is_relay {
            files.push(File { path: folder.join("upgrades").join(&name), text: upgrade::write(part) });
        }
    }
    notes.check_all_used();
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_in_the_folder_schema_are_those_of_the_migrations() {
        for File { path, text } in generate() {
            let is_current = fs::read_to_string(&path).is_ok_and(|found| found == text);
            assert!(is_current, "{} is stale; run: cargo run -p waljet-schema --example definitions", path.display());
        }
    }
}
