//! Splits the bytes between a NATS client and its server into protocol lines and messages, without changing them.

use bytes::{Bytes, BytesMut};

/// The maximum length of a protocol line. A client's credentials and a server's list of its cluster are much shorter.
const MAX_LINE_BYTES: usize = 1 << 20;
/// The largest payload that a server can be configured for.
const MAX_PAYLOAD_BYTES: usize = 64 << 20;

/// The received bytes of one direction that are not a complete frame yet.
#[derive(Debug, Default)]
pub(super) struct Frames {
    pub(super) buffer: BytesMut,
}

/// One protocol line, with the message that belongs to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Frame {
    /// All bytes, the line included.
    pub(super) bytes: Bytes,
    /// The length of the line, without its line break.
    line: usize,
}

/// The bytes are not the NATS protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NotNats;

impl Frames {
    /// Returns the next frame, if it is complete.
    pub(super) fn next(&mut self) -> Result<Option<Frame>, NotNats> {
        let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') else {
            return if self.buffer.len() > MAX_LINE_BYTES { Err(NotNats) } else { Ok(None) };
        };
        let line = self.buffer[..end].trim_ascii_end();
        let line = std::str::from_utf8(line).map_err(|_| NotNats)?;
        let length = match payload(line)? {
            // The line break after the payload belongs to the frame.
            Some(size) => end + 1 + size + 2,
            None => end + 1,
        };
        let line = line.len();
        if self.buffer.len() < length {
            self.buffer.reserve(length - self.buffer.len());
            return Ok(None);
        }
        Ok(Some(Frame { bytes: self.buffer.split_to(length).freeze(), line }))
    }
}

/// Splits a line into its operation and its other words, if the operation is one that has a payload.
fn words(line: &str) -> Option<(&str, std::str::SplitAsciiWhitespace<'_>)> {
    let mut words = line.split_ascii_whitespace();
    let operation = words.next()?;
    let known = ["PUB", "HPUB", "MSG", "HMSG"].into_iter().find(|name| operation.eq_ignore_ascii_case(name))?;
    Some((known, words))
}

/// Returns the size of the payload that follows a line, or `None` if none does.
fn payload(line: &str) -> Result<Option<usize>, NotNats> {
    let Some((_, mut words)) = words(line) else { return Ok(None) };
    let size = words.next_back().and_then(|size| size.parse().ok());
    size.filter(|size| *size <= MAX_PAYLOAD_BYTES).map(Some).ok_or(NotNats)
}

impl Frame {
    /// Returns what a client publishes: its subject and its payload.
    pub(super) fn published(&self) -> Option<(&str, &[u8])> {
        let (operation, mut words) = words(self.line()?)?;
        operation.ends_with("PUB").then_some((words.next()?, self.payload()?))
    }

    /// Returns the reply subject of a message that a client publishes.
    pub(super) fn publish_reply_subject(&self) -> Option<&str> {
        let (operation, words) = words(self.line()?)?;
        let words: Vec<&str> = words.collect();
        (operation == "PUB" && words.len() == 3).then(|| words[1])
    }

    /// Returns the reply subject of a message that goes to a client.
    pub(super) fn reply(&self) -> Option<&str> {
        let (operation, words) = words(self.line()?)?;
        let sizes = match operation {
            "MSG" => 1,
            "HMSG" => 2,
            _ => return None,
        };
        // The words are the subject, the subscription id, an optional reply subject, and the sizes.
        let words: Vec<&str> = words.collect();
        (words.len() == 3 + sizes).then(|| words[2])
    }

    /// Returns the JSON of an `INFO` line, with which a server describes itself.
    pub(super) fn info(&self) -> Option<&str> {
        let line = self.line()?;
        line.get(..5).filter(|operation| operation.eq_ignore_ascii_case("INFO ")).and(line.get(5..))
    }

    fn line(&self) -> Option<&str> {
        std::str::from_utf8(self.bytes.get(..self.line)?).ok()
    }

    /// Returns the payload of a message, without its headers.
    pub(super) fn payload(&self) -> Option<&[u8]> {
        let (operation, mut words) = words(self.line()?)?;
        let total: usize = words.next_back()?.parse().ok()?;
        let headers = if operation.starts_with('H') { words.next_back()?.parse().ok()? } else { 0 };
        // The frame ends with the payload and a line break of two bytes.
        let end = self.bytes.len().checked_sub(2)?;
        self.bytes.get(end.checked_sub(total.checked_sub(headers)?)?..end)
    }
}

/// Creates the frame with which a client publishes.
pub(super) fn publish(subject: &str, payload: &str) -> Bytes {
    format!("PUB {subject} {}\r\n{payload}\r\n", payload.len()).into()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TALK: &str = "INFO {\"a\": 1}\r\nCONNECT {}\r\nPING\r\npub a.b 2\r\n\r\n\r\nPUB $JS.ACK.x inbox 4\r\n+ACK\r\n\
                        HPUB c 12 14\r\nNATS/1.0\r\n\r\nhi\r\nMSG s 1 2\r\nhi\r\n\
                        MSG s 1 r 0\r\n\r\nHMSG s 1 r.2 12 12\r\nNATS/1.0\r\n\r\n\r\n";

    fn frames(pieces: impl IntoIterator<Item = Vec<u8>>) -> Vec<Frame> {
        let mut frames = Frames::default();
        let mut found = Vec::new();
        for piece in pieces {
            frames.buffer.extend_from_slice(&piece);
            while let Some(frame) = frames.next().unwrap() {
                found.push(frame);
            }
        }
        assert!(frames.buffer.is_empty());
        found
    }

    #[test]
    fn each_frame_says_what_it_is_about() {
        let found = frames([TALK.as_bytes().to_vec()]);
        let published: Vec<_> = found.iter().filter_map(Frame::published).collect();
        assert_eq!(published, [("a.b", &b"\r\n"[..]), ("$JS.ACK.x", b"+ACK"), ("c", b"hi")]);
        assert_eq!(found.iter().filter_map(Frame::reply).collect::<Vec<_>>(), ["r", "r.2"]);
        assert_eq!(found.iter().filter_map(Frame::info).collect::<Vec<_>>(), ["{\"a\": 1}"]);
        assert_eq!(frames([publish("a", "-NAK").to_vec()])[0].published(), Some(("a", &b"-NAK"[..])));
    }

    #[test]
    fn what_is_no_nats_is_refused() {
        for text in ["PUB a\r\n", "PUB a -1\r\n", "MSG a 1 99999999999\r\n", "\u{fffd}\n"] {
            let mut frames = Frames::default();
            frames.buffer.extend_from_slice(&text.as_bytes()[usize::from(text.starts_with('\u{fffd}'))..]);
            assert_eq!(frames.next(), Err(NotNats), "{text:?}");
        }
        let mut frames = Frames::default();
        frames.buffer.resize(MAX_LINE_BYTES + 1, b'x');
        assert_eq!(frames.next(), Err(NotNats));
    }

    proptest! {
        #[test]
        fn frames_are_the_same_however_the_bytes_arrive(cuts in prop::collection::vec(1..20_usize, 1..200)) {
            let mut rest = TALK.as_bytes();
            let mut pieces = Vec::new();
            for cut in cuts {
                let (piece, after) = rest.split_at(cut.min(rest.len()));
                pieces.push(piece.to_vec());
                rest = after;
            }
            pieces.push(rest.to_vec());
            let found = frames(pieces);
            prop_assert_eq!(&found, &frames([TALK.as_bytes().to_vec()]));
            prop_assert_eq!(found.iter().flat_map(|frame| frame.bytes.to_vec()).collect::<Vec<u8>>(), TALK.as_bytes());
        }
    }
}
