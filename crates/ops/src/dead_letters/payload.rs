//! Reads and validates the file that contains the new payload of a dead letter.

use std::fs::File;
use std::io;
use std::path::Path;

use bytes::Bytes;
use serde::de::IgnoredAny;
use waljet_fault::Fault;
use waljet_job::halt;
use waljet_tls::{decode, decode_lossy, read_limited};

use crate::error::DEAD_LETTER;

/// The maximum size of an edited payload. A stream with file storage cannot store a larger message.
const MAX_EDITED_PAYLOAD_BYTES: usize = 32 << 20;

/// Reads a file, or standard input for `-`.
pub(super) fn read(file: &Path) -> Result<Bytes, Fault> {
    let read = if file == Path::new("-") {
        read_limited(io::stdin().lock(), MAX_EDITED_PAYLOAD_BYTES)
    } else {
        File::open(file).and_then(|file| read_limited(file, MAX_EDITED_PAYLOAD_BYTES))
    };
    read.map(Bytes::from)
        .map_err(|error| halt(DEAD_LETTER, format!("could not read the payload from {file:?}")).cause(error))
}

pub(super) fn is_json(payload: &[u8]) -> bool {
    std::str::from_utf8(payload).is_ok_and(|text| serde_json::from_str::<IgnoredAny>(text).is_ok())
}

/// Returns whether a payload was meant to be JSON. It may have become a dead letter because its JSON is malformed.
pub(super) fn is_meant_as_json(payload: &[u8]) -> bool {
    let text = decode_lossy(payload);
    text.trim_ascii_start().starts_with(['{', '[']) || is_json(text.as_bytes())
}

/// Validates the content of a file as JSON, and returns it in UTF-8 without a byte-order mark.
pub(super) fn json(file: &Path, content: &[u8]) -> Result<Bytes, Fault> {
    let fault = || {
        halt(
            DEAD_LETTER,
            format!("the payload in {file:?} is not JSON, expected JSON like the original; nothing is changed"),
        )
        .hint("correct the file, or add --not-json if the consumers can read it as it is")
    };
    let text = decode(content).map_err(|error| fault().cause(error))?;
    serde_json::from_str::<IgnoredAny>(&text).map_err(|error| fault().cause(error))?;
    Ok(text.into_owned().into())
}
