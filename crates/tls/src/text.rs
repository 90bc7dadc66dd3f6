//! Reads user-supplied files, with a size limit, and with support for the byte-order marks that editors add.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The largest file that is read whole, in bytes: the configuration, a secret, a key, certificates, a password file or
/// a schema.
pub const MAX_FILE_BYTES: usize = 16 << 20;

/// The byte-order mark, which Windows programs add to UTF-8 texts.
const MARK: &[u8] = "\u{feff}".as_bytes();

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

/// Reads a text file, without a byte-order mark.
///
/// # Errors
///
/// As for [`read_bytes`] and [`as_text`].
pub fn read_text(path: &Path) -> io::Result<String> {
    as_text(&read_bytes(path)?).map(str::to_owned)
}

/// Reads a text file of which only some lines count, such as PEM. The others may be comments in an old encoding. Any
/// line may have a byte-order mark, because such files are often joined.
///
/// # Errors
///
/// As for [`read_bytes`], or it is UTF-16.
pub fn read_lines(path: &Path) -> io::Result<String> {
    let bytes = read_bytes(path)?;
    let text = String::from_utf8_lossy(without_mark(&bytes)?);
    Ok(text.replace("\n\u{feff}", "\n"))
}

/// Returns the text in the bytes of a file, without a byte-order mark.
///
/// # Errors
///
/// It is not UTF-8; the error names UTF-16 if it was saved as that.
pub fn as_text(bytes: &[u8]) -> io::Result<&str> {
    std::str::from_utf8(without_mark(bytes)?).map_err(|_| invalid("it is not UTF-8: save it as UTF-8"))
}

/// Returns the beginning of a text file without a byte-order mark.
///
/// # Errors
///
/// It is UTF-16.
pub fn without_mark(bytes: &[u8]) -> io::Result<&[u8]> {
    // UTF-16 begins with its own byte-order mark, or has a zero byte in its first ASCII character.
    if matches!(bytes, [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [_, 0, ..] | [0, _, ..]) {
        return Err(invalid("it is UTF-16, as PowerShell and Notepad may write it: save it as UTF-8"));
    }
    Ok(bytes.strip_prefix(MARK).unwrap_or(bytes))
}

fn invalid(why: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_is_ignored_and_another_encoding_is_reported() {
        let read = |bytes: &[u8]| as_text(bytes).map(str::to_owned).map_err(|error| error.to_string());
        assert_eq!(read(b"\xef\xbb\xbfa\r\n").as_deref(), Ok("a\r\n"));
        assert_eq!(read("ä".as_bytes()).as_deref(), Ok("ä"));
        assert_eq!(read(b"").as_deref(), Ok(""));
        for utf16 in [&b"\xff\xfea\0"[..], b"\xfe\xff\0a", b"a\0b\0", b"\0a\0b"] {
            assert!(read(utf16).is_err_and(|why| why.contains("UTF-16")), "{utf16:?}");
        }
        assert!(read(b"\xe4\x0a").is_err_and(|why| why.contains("not UTF-8")));
    }

    #[test]
    fn an_input_is_read_up_to_its_limit_and_an_endless_one_is_refused() {
        assert_eq!(read_limited(io::repeat(7).take(1 << 20), 1 << 20).unwrap().len(), 1 << 20);
        assert!(read_limited(io::repeat(7), 1 << 20).unwrap_err().to_string().contains("larger than 1 MiB"));
    }

    #[test]
    fn joined_files_may_have_marks_and_comments_in_another_encoding() {
        let file = std::env::temp_dir().join(format!("waljet-lines-{}", std::process::id()));
        std::fs::write(&file, b"\xef\xbb\xbfa\r\n\xef\xbb\xbfb\r\n# \xe4").unwrap();
        assert_eq!(read_lines(&file).unwrap(), "a\r\nb\r\n# \u{fffd}");
        std::fs::remove_file(file).unwrap();
    }
}
