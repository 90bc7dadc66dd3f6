//! Builds the headers that the sink adds to an event, such as the fencing header, and checks the size limits of the
//! message. On the wire, a message looks like this:
//!
//! ```text
//! HPUB <subject> <reply> <header bytes> <total bytes>\r\n      the control line, below 4,096 bytes
//! NATS/1.0\r\n
//! Nats-Expected-Last-Sequence: <n>\r\n                         in chain mode, in fast and in atomic
//! Nats-Msg-Id: <event id>\r\n
//! Waljet-Position: <position>\r\n  ...                         of the message
//! \r\n
//! <payload>\r\n
//! ```

use std::fmt::{Display, Write as _};

use waljet_fault::hint::command;
use waljet_fault::{Action, Code, Fault, hint};
use waljet_pipeline::OutboundMessage;
use waljet_pipeline::error::HEADER_INVALID;

use crate::error;
use crate::publish::limits::SizeLimits;

/// The maximum size of the headers of one message in JetStream.
const MAX_HEADERS: usize = 65_535;
/// The fencing header: the server rejects the message unless the stream's last sequence has this value.
const EXPECTED_LAST: &str = "Nats-Expected-Last-Sequence";
/// The maximum size of the header that [`add_fencing_header`] writes.
pub(crate) const FENCING_HEADER_LEN: usize = EXPECTED_LAST.len() + ": 18446744073709551615\r\n".len();
/// The maximum length of a protocol line. For a longer one, the server closes the connection.
const MAX_CONTROL_LINE: usize = 4096;

/// Appends the fencing header with the expected last sequence of the stream.
pub(crate) fn add_fencing_header(added: &mut String, last_sequence: u64) {
    for part in [EXPECTED_LAST, ": ", itoa::Buffer::new().format(last_sequence), "\r\n"] {
        added.push_str(part);
    }
}

/// Appends one header line.
pub(crate) fn add_header(added: &mut String, name: &str, value: impl Display) {
    // Writing to a String cannot fail.
    let _ = write!(added, "{name}: {value}\r\n");
}

/// Returns an error if NATS can never accept `message`, once the sink has added `added` bytes of headers.
pub(crate) fn validate(
    message: &OutboundMessage,
    added: usize,
    reply_len: usize,
    limits: SizeLimits,
) -> Result<(), Fault> {
    if message.id.is_empty() {
        let fault = Fault::new(HEADER_INVALID, "the event has no id, so NATS could not deduplicate it");
        return Err(fault.hint(hint!(
            "fix the service that writes the row, and correct this event with: {}",
            command("dead-letters edit")
        )));
    }
    check_size(message, "NATS/1.0\r\n\r\n".len() + added + message.headers.as_str().len(), reply_len, limits)
}

/// Compares the sizes with the limits.
fn check_size(message: &OutboundMessage, headers: usize, reply_len: usize, limits: SizeLimits) -> Result<(), Fault> {
    let total = headers + message.payload.len();
    let digits = |n: usize| n.checked_ilog10().unwrap_or(0) as usize + 1;
    let line = "HPUB    \r\n".len() + message.subject.as_str().len() + reply_len + digits(headers) + digits(total);
    if line > MAX_CONTROL_LINE {
        return Err(too_large(
            error::SUBJECT_TOO_LONG,
            "subject and reply subject",
            line,
            "limit for a NATS protocol line",
            MAX_CONTROL_LINE,
        )
        .hint("shorten route.subject or nats.inbox_prefix"));
    }
    if headers > MAX_HEADERS {
        return Err(too_large(error::HEADERS_TOO_LARGE, "the headers", headers, "JetStream limit", MAX_HEADERS)
            .hint("write fewer or shorter headers"));
    }
    if total > limits.max_payload {
        let fault = too_large(
            error::MESSAGE_TOO_LARGE,
            "headers and payload",
            total,
            "server's max_payload",
            limits.max_payload,
        );
        return Err(fault.hint("raise max_payload in the server's configuration, or write smaller events"));
    }
    match limits.max_msg_size {
        Some(limit) if total > limit => {
            let fault =
                too_large(error::MESSAGE_TOO_LARGE, "headers and payload", total, "stream's max_msg_size", limit);
            Err(fault.hint("nats stream edit STREAM --max-msg-size=SIZE, or write smaller events"))
        }
        _ => Ok(()),
    }
}

/// Creates the fault for a size above its limit.
fn too_large(code: Code, what: &str, size: usize, limit_of: &str, limit: usize) -> Fault {
    Fault::acting(code, Action::DeadLetter, format!("{what} have {size} bytes, but the {limit_of} is {limit}"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may stop at the first surprise")]
mod tests {
    use super::*;
    use bytes::Bytes;
    use waljet_pipeline::{Headers, testing};

    const GENEROUS_LIMITS: SizeLimits = SizeLimits { max_payload: 1 << 20, max_msg_size: None };

    fn message(payload: usize, headers: &[(&str, &str)]) -> OutboundMessage {
        OutboundMessage {
            headers: headers.iter().copied().collect::<Headers>(),
            payload: Bytes::from(vec![b'x'; payload]),
            ..testing::message("1:1:0/10:0".parse().unwrap(), "id-1")
        }
    }

    /// Checks a message with a header of 16 bytes, to which the sink adds one of 33.
    fn code(payload: usize, limits: SizeLimits) -> Option<Code> {
        let mut added = String::new();
        add_fencing_header(&mut added, 41);
        validate(&message(payload, &[("traceparent", "0")]), added.len(), 40, limits).err().map(|fault| {
            assert_eq!(fault.action, Action::DeadLetter);
            fault.code
        })
    }

    /// The size of the header block in [`code`], counted by hand.
    const BLOCK: usize = 12 + 16 + 33;

    #[test]
    fn the_size_limit_counts_headers_and_is_exact() {
        for (payload, refused) in [(99, None), (100, None), (101, Some(error::MESSAGE_TOO_LARGE))] {
            let server = SizeLimits { max_payload: BLOCK + 100, max_msg_size: None };
            assert_eq!(code(payload, server), refused, "{payload}");
            let stream = SizeLimits { max_payload: 1 << 20, max_msg_size: Some(BLOCK + 100) };
            assert_eq!(code(payload, stream), refused, "{payload}");
        }
    }

    #[test]
    fn the_header_limit_is_exact() {
        for (over, refused) in [(-1i64, None), (0, None), (1, Some(error::HEADERS_TOO_LARGE))] {
            let available = MAX_HEADERS as i64 - 12 - 5 - 33 + over;
            let message = message(1, &[("x", &"v".repeat(available as usize))]);
            assert_eq!(validate(&message, 33, 40, GENEROUS_LIMITS).err().map(|fault| fault.code), refused, "{over}");
        }
    }

    #[test]
    fn the_reserved_space_fits_any_sequence() {
        let mut added = String::new();
        add_fencing_header(&mut added, u64::MAX);
        assert_eq!(
            (added.as_str(), added.len()),
            ("Nats-Expected-Last-Sequence: 18446744073709551615\r\n", FENCING_HEADER_LEN)
        );
    }

    #[test]
    fn a_line_that_would_end_the_connection_is_refused() {
        let fault = validate(&message(1, &[]), 0, 4096, GENEROUS_LIMITS).unwrap_err();
        assert_eq!((fault.code, fault.action), (error::SUBJECT_TOO_LONG, Action::DeadLetter));
    }

    #[test]
    fn an_event_without_an_id_is_refused() {
        let nameless = OutboundMessage { id: "".into(), ..message(1, &[]) };
        assert_eq!(validate(&nameless, 0, 40, GENEROUS_LIMITS).unwrap_err().code, HEADER_INVALID);
    }

    #[test]
    fn a_refusal_names_limit_and_size_and_not_the_content() {
        let limits = SizeLimits { max_payload: 10, max_msg_size: None };
        let fault = validate(&message(3, &[("a", "secret")]), 0, 40, limits).unwrap_err();
        let text = fault.summary();
        assert!(text.contains("10") && text.contains(&(12 + 11 + 3).to_string()), "{text}");
        assert!(!text.contains("xxx") && !text.contains("secret"));
    }
}
