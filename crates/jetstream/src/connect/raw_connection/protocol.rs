//! Parses the server-to-client messages of the NATS client protocol.
//!
//! ```text
//! INFO {…}\r\n
//! MSG <subject> <sid> [<reply>] <bytes>\r\n<payload>\r\n
//! HMSG <subject> <sid> [<reply>] <header bytes> <bytes>\r\n<headers><payload>\r\n
//! PING\r\n    PONG\r\n    +OK\r\n    -ERR '<text>'\r\n
//! ```

use bytes::{Buf, Bytes, BytesMut};
use bytestring::ByteString;
use memchr::memchr;
use serde::Deserialize;

/// The longest line that is accepted. The `INFO` of a large cluster has some thousand bytes.
pub(crate) const MAX_LINE: usize = 1024 * 1024;

/// One message of the server.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ServerMessage {
    Info(Box<ServerInfo>),
    Message(InboxMessage),
    Ping,
    Pong,
    /// An error, with its text.
    Error(String),
    /// A message without consequences, such as `+OK`.
    Ignored,
}

/// A message for a subscription.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct InboxMessage {
    pub(crate) subject: ByteString,
    /// The subscription id (`sid`).
    pub(crate) subscription: u64,
    /// The status in the header line, if there is one: 503 means that nobody receives the subject.
    pub(crate) status: Option<u16>,
    pub(crate) payload: Bytes,
}

/// The information that a server sends about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct ServerInfo {
    pub(crate) server_name: String,
    pub(crate) max_payload: usize,
    pub(crate) tls_required: bool,
    /// The text that the client must sign.
    pub(crate) nonce: String,
    /// The addresses of the cluster's servers that accept clients, as far as this one knows.
    pub(crate) connect_urls: Vec<String>,
}

/// Removes the first message from the server's data, and returns it. Returns `None` if it is not complete yet.
///
/// # Errors
///
/// The data does not follow the NATS protocol.
pub(crate) fn next(input: &mut BytesMut) -> Result<Option<ServerMessage>, String> {
    let Some(end) = memchr(b'\n', input) else {
        let is_too_long = input.len() > MAX_LINE;
        return if is_too_long { Err("the server sent a protocol line that is too long".to_owned()) } else { Ok(None) };
    };
    let text = std::str::from_utf8(&input[..end])
        .map_err(|_| "the server sent a protocol line that is not UTF-8")?
        .trim_ascii_end();
    let (verb, rest) = text.split_once([' ', '\t']).unwrap_or((text, ""));
    let server_message = match verb {
        "MSG" | "HMSG" => return message(input, end + 1, verb == "HMSG"),
        "INFO" => {
            ServerMessage::Info(serde_json::from_str(rest).map_err(|error| format!("INFO is not JSON: {error}"))?)
        }
        "PING" => ServerMessage::Ping,
        "PONG" => ServerMessage::Pong,
        "+OK" => ServerMessage::Ignored,
        "-ERR" => ServerMessage::Error(rest.trim_matches([' ', '\'']).to_owned()),
        _ => {
            return Err(format!("the server sent the unknown command {:?}", verb.chars().take(20).collect::<String>()));
        }
    };
    input.advance(end + 1);
    Ok(Some(server_message))
}

/// Removes a message whose payload begins at `begin`, if it is complete.
fn message(input: &mut BytesMut, begin: usize, has_headers: bool) -> Result<Option<ServerMessage>, String> {
    let malformed = || "a message has a malformed first line".to_owned();
    // The caller has already validated the line as UTF-8.
    let text = std::str::from_utf8(&input[..begin]).map_err(|_| malformed())?;
    let mut words = text.split_ascii_whitespace();
    words.next();
    let subject = words.next().ok_or_else(malformed)?;
    let subscription = words.next().and_then(|word| word.parse().ok()).ok_or_else(malformed)?;
    // The sizes are the last words, because the reply subject before them is optional.
    let mut sizes = words.rev();
    let mut size = || sizes.next().and_then(|word| word.parse::<usize>().ok()).ok_or_else(malformed);
    let total = size()?;
    let headers = if has_headers { size()? } else { 0 };
    let end = begin.checked_add(total).filter(|_| headers <= total).ok_or_else(malformed)?;
    if input.len() < end.saturating_add(2) {
        return Ok(None);
    }
    // Keep the subject as a range of the buffer, so that it can be sliced without a copy.
    let at = subject.as_ptr() as usize - text.as_ptr() as usize;
    let subject = at..at + subject.len();
    let all = input.split_to(end + 2).freeze();
    let status = std::str::from_utf8(&all[begin..begin + headers]).ok().and_then(status);
    let subject = ByteString::from_utf8(all.slice(subject)).map_err(|_| malformed())?;
    let payload = all.slice(begin + headers..end);
    Ok(Some(ServerMessage::Message(InboxMessage { subject, subscription, status, payload })))
}

/// Parses the status of a header block: `NATS/1.0 503`.
fn status(headers: &str) -> Option<u16> {
    headers.strip_prefix("NATS/1.0")?.get(..4)?.trim().parse().ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may stop at the first surprise")]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn all(input: &str) -> Vec<ServerMessage> {
        let mut input = BytesMut::from(input);
        let all = std::iter::from_fn(|| next(&mut input).unwrap()).collect();
        assert!(input.is_empty());
        all
    }

    fn delivery(payload: &'static str, status: Option<u16>) -> ServerMessage {
        ServerMessage::Message(InboxMessage {
            subject: "_INBOX.a.7".into(),
            subscription: 3,
            status,
            payload: payload.into(),
        })
    }

    #[test]
    fn messages_have_subject_status_and_payload() {
        let input = "MSG _INBOX.a.7 3 5\r\nhe\r\no\r\nMSG _INBOX.a.7 3 reply.to 0\r\n\r\n\
                     HMSG _INBOX.a.7 3 16 16\r\nNATS/1.0 503\r\n\r\n\r\nHMSG _INBOX.a.7 3 r 20 22\r\nNATS/1.0\r\na: \
                     bcd\r\n\r\nhi\r\n";
        assert_eq!(
            all(input),
            [delivery("he\r\no", None), delivery("", None), delivery("", Some(503)), delivery("hi", None)]
        );
    }

    #[test]
    fn all_other_server_messages_are_single_lines() {
        let info = ServerInfo {
            server_name: "n1".into(),
            max_payload: 7,
            tls_required: true,
            nonce: "n".into(),
            connect_urls: vec!["b:4222".into()],
        };
        let input = "INFO \
                     {\"server_name\":\"n1\",\"max_payload\":7,\"tls_required\":true,\"nonce\":\"n\",\"connect_urls\":[\"b:4222\"],\"x\":[]} \r\nPING\r\nPONG\r\n+OK\r\n\
                     -ERR 'Slow Consumer'\r\n";
        let expected = [
            ServerMessage::Info(Box::new(info)),
            ServerMessage::Ping,
            ServerMessage::Pong,
            ServerMessage::Ignored,
            ServerMessage::Error("Slow Consumer".into()),
        ];
        assert_eq!(all(input), expected);
    }

    #[test]
    fn data_that_violates_the_protocol_is_an_error() {
        for line in ["HTTP/1.1 400 Bad Request", "MSG a", "MSG a x 1", "MSG a 1 -1", "HMSG a 1 5 3", "INFO x", "\u{0}"]
        {
            assert!(next(&mut BytesMut::from(&*format!("{line}\r\n"))).is_err(), "{line}");
        }
        assert!(next(&mut BytesMut::from(&vec![b'x'; MAX_LINE + 1][..])).is_err());
        assert_eq!(
            next(&mut BytesMut::from("MSG a 1 18446744073709551615\r\n")),
            Err("a message has a malformed first line".into())
        );
    }

    proptest! {
        #[test]
        fn any_bytes_are_parsed_or_refused_also_in_pieces(bytes in any::<Vec<u8>>(), cut in 0..60usize) {
            let _ = next(&mut BytesMut::from(&bytes[..]));
            let whole = b"HMSG _INBOX.a.7 3 r 16 18\r\nNATS/1.0 503\r\n\r\nhi\r\n";
            let cut = cut.min(whole.len() - 1);
            let mut input = BytesMut::from(&whole[..cut]);
            prop_assert_eq!(next(&mut input), Ok(None));
            input.extend_from_slice(&whole[cut..]);
            prop_assert_eq!(next(&mut input), Ok(Some(delivery("hi", Some(503)))));
        }
    }
}
