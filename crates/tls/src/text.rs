//! Reads user-supplied files, with a size limit, and decodes them. Text is UTF-8, unless a byte-order mark says that it
//! is UTF-16.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use encoding_rs::UTF_8;

/// The largest file that is read whole, in bytes: the configuration, a secret, a key, certificates, a password file or
/// a schema.
pub const MAX_FILE_BYTES: usize = 16 << 20;

/// Reads an input to its end. It may be a pipe or a device, so its size is not known before.
///
/// # Errors
///
/// It cannot be read, or has more than `limit` bytes.
pub fn read_limited(input: impl Read, limit: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > limit {
        let why = format!("it is larger than {} MiB, which is the limit", limit >> 20);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
    }
    Ok(bytes)
}

/// Reads a file byte for byte.
///
/// # Errors
///
/// It cannot be read, or has more than [`MAX_FILE_BYTES`].
pub fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    read_limited(File::open(path)?, MAX_FILE_BYTES)
}

/// Reads a text file.
///
/// # Errors
///
/// As for [`read_bytes`] and [`decode`].
pub fn read_text(path: &Path) -> io::Result<String> {
    decode(&read_bytes(path)?).map(Cow::into_owned)
}

/// Reads a text file of which only some lines count, such as PEM. The others may be comments in any encoding.
///
/// # Errors
///
/// As for [`read_bytes`].
pub fn read_lines(path: &Path) -> io::Result<String> {
    Ok(decode_lossy(&read_bytes(path)?).into_owned())
}

/// Returns the text in the bytes of a file, without its byte-order mark.
///
/// # Errors
///
/// Some bytes are invalid in the file's encoding.
pub fn decode(bytes: &[u8]) -> io::Result<Cow<'_, str>> {
    match UTF_8.decode(bytes) {
        (text, _, false) => Ok(text),
        (_, encoding, true) => {
            let why = format!("it is not {}: save it as UTF-8", encoding.name());
            Err(io::Error::new(io::ErrorKind::InvalidData, why))
        }
    }
}

/// Like [`decode`], but replaces invalid bytes with U+FFFD.
pub fn decode_lossy(bytes: &[u8]) -> Cow<'_, str> {
    UTF_8.decode(bytes).0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_selects_the_encoding_and_invalid_bytes_are_an_error() {
        for bytes in
            [&b"\xc3\xa4\r\n"[..], b"\xef\xbb\xbf\xc3\xa4\r\n", b"\xff\xfe\xe4\0\r\0\n\0", b"\xfe\xff\0\xe4\0\r\0\n"]
        {
            assert_eq!(decode(bytes).unwrap(), "ä\r\n", "{bytes:?}");
        }
        assert!(decode(b"\xe4\n").unwrap_err().to_string().contains("not UTF-8"));
    }

    #[test]
    fn an_input_is_read_up_to_its_limit_and_an_endless_one_is_refused() {
        assert_eq!(read_limited(io::repeat(7).take(1 << 20), 1 << 20).unwrap().len(), 1 << 20);
        assert!(read_limited(io::repeat(7), 1 << 20).unwrap_err().to_string().contains("larger than 1 MiB"));
    }
}
