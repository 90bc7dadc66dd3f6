//! Reads the output of another relay from a JSON Lines file, such as that of `waljet tail --json --raw`, `kcat -J` or
//! the `nats` command. `waljet verify --against FILE` compares these messages with the outbox rows.

mod line;
#[cfg(test)]
mod properties;

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use encoding_rs_io::{DecodeReaderBytes, DecodeReaderBytesBuilder};
use waljet_fault::Fault;
use waljet_jetstream::StreamMessage;
use waljet_job::{Failure, Reporter, halt};

use self::line::{MAX_DUMP_LINE_BYTES, parse};
use crate::error::VERIFY;

/// An open JSON Lines file with another relay's messages.
#[derive(Debug)]
pub struct Dump {
    path: PathBuf,
    /// The size of the file in bytes, for the progress bar.
    size: u64,
    reader: BufReader<Box<DecodeReaderBytes<File, Vec<u8>>>>,
}

impl Dump {
    /// Opens a file, and checks that it begins like JSON Lines.
    pub fn open(path: &Path) -> Result<Self, Fault> {
        if path.is_dir() {
            return Err(halt(VERIFY, format!("{path:?} is a directory, expected a file with JSON Lines")).hint(
                "join the files of `nats sub --stream STREAM --all --dump DIRECTORY` in their order: \
                 ls -v *.json | xargs jq -c . > ../dump.jsonl",
            ));
        }
        let file = File::open(path).map_err(|error| unreadable(path, error))?;
        let size = file.metadata().map_or(0, |metadata| metadata.len());
        let mut reader =
            BufReader::new(Box::new(DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(file)));
        let start = reader.fill_buf().map_err(|error| unreadable(path, error))?;
        let (what, hint) = match start.trim_ascii_start() {
            [0x1f, 0x8b, ..] => ("compressed", "unpack it with gunzip"),
            [b'[', ..] => ("a JSON array", "write each message on its own line: jq -c '.[]'"),
            [b'{', b'\r' | b'\n', ..] => ("JSON with several lines for a message", "join them: jq -c . FILE"),
            _ => return Ok(Self { path: path.to_owned(), size, reader }),
        };
        Err(halt(VERIFY, format!("file {path:?} is {what}, expected JSON Lines")).hint(hint))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Passes each line to `take` as a message, using the line number as its sequence.
    pub(super) fn read(
        mut self,
        reporter: &dyn Reporter,
        take: &mut dyn FnMut(&StreamMessage<'_>) -> Result<(), Fault>,
    ) -> Result<(), Failure> {
        let (mut progress, mut bytes_read, mut line) = (reporter.begin("reading the file (bytes)"), 0, Vec::new());
        for sequence in 1.. {
            line.clear();
            let read = (&mut self.reader).take(MAX_DUMP_LINE_BYTES as u64 + 1).read_until(b'\n', &mut line);
            if read.map_err(|error| unreadable(&self.path, error))? == 0 {
                break;
            }
            let line_failure = |what| {
                let fault = halt(VERIFY, format!("line {sequence} of {:?} {what}", self.path));
                Failure::usage([
                    fault.hint(r#"write one message on each line, such as {"id": "17", "payload": {"total": 99.5}}"#)
                ])
            };
            if let Some((headers, payload)) = parse(&line).map_err(line_failure)? {
                take(&StreamMessage {
                    sequence,
                    stored_at: None,
                    subject: None,
                    headers: headers.as_bytes(),
                    payload: &payload,
                })?;
            }
            bytes_read += line.len() as u64;
            progress.show(bytes_read, self.size);
        }
        Ok(())
    }
}

fn unreadable(path: &Path, error: io::Error) -> Fault {
    halt(VERIFY, format!("file {path:?} cannot be read"))
        .cause(error)
        .hint("check the path; for a stream, write --against stream:NAME")
}
