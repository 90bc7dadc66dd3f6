//! Parses JetStream's responses to published messages (`PubAck`). They arrive on these reply subjects:
//!
//! ```text
//! <inbox>.<generation>.<token>                                     in chain, lanes and serial mode
//! <inbox>.<generation>.<batch id>.<flow>.fail.<n>.<op>.$FI         in fast mode
//! ```
//!
//! A generation is one publishing session, and a token is the number of a message within it.

use serde::Deserialize;
use waljet_stream::response::ErrorDetails;

use crate::connect::raw_connection::InboxMessage;

/// A response to a published message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PublishResponse {
    /// The message is stored.
    Stored { sequence: u64, duplicate: bool },
    /// A stream other than the configured one stored the message.
    OtherStream { stream: String },
    /// A batch has ended. `count` of its messages arrived, and `sequence` is that of the last stored one, or 0 if none
    /// was stored.
    BatchEnd { count: u64, sequence: u64, duplicate: bool },
    /// A flow-control acknowledgement: `count` messages of the batch have arrived so far.
    BatchProgress { count: u64 },
    /// A message of a batch did not arrive.
    BatchGap { expected: u64, found: u64 },
    /// The server rejected the message.
    Error { err_code: u64, description: String },
    /// No stream stores the subject (status 503), or too many messages came at once (429).
    Status(u16),
    /// Not a response of JetStream.
    Unknown,
}

/// Parses a response, and the message token at the end of its reply subject.
pub(crate) fn parse_with_token(message: &InboxMessage, prefix: &str, stream: &str) -> (Option<u64>, PublishResponse) {
    let token = message.subject.strip_prefix(prefix).and_then(|token| token.parse().ok());
    (token, parse_response(message, stream))
}

/// Parses a response from `stream`.
pub(crate) fn parse_response(message: &InboxMessage, stream: &str) -> PublishResponse {
    match message.status {
        Some(503) => PublishResponse::Status(503),
        Some(status) if message.payload.is_empty() => PublishResponse::Status(status),
        _ => parse_plain_ack(&message.payload, stream).unwrap_or_else(|| parse_json(&message.payload, stream)),
    }
}

/// The fast path for the usual acknowledgement, `{"stream":"OUTBOX","seq":7}`, which needs no JSON parser.
fn parse_plain_ack(payload: &[u8], expected: &str) -> Option<PublishResponse> {
    let rest = payload.strip_prefix(br#"{"stream":""#)?.strip_prefix(expected.as_bytes())?;
    let digits = rest.strip_prefix(br#"","seq":"#)?.strip_suffix(b"}")?;
    let sequence = std::str::from_utf8(digits).ok()?.parse().ok()?;
    (sequence > 0).then_some(PublishResponse::Stored { sequence, duplicate: false })
}

/// Parses any response as JSON.
fn parse_json(payload: &[u8], expected: &str) -> PublishResponse {
    #[derive(Deserialize)]
    struct PubAck<'a> {
        #[serde(borrow, default, rename = "type")]
        kind: std::borrow::Cow<'a, str>,
        #[serde(borrow, default)]
        stream: std::borrow::Cow<'a, str>,
        #[serde(default)]
        seq: u64,
        #[serde(default)]
        last_seq: u64,
        #[serde(default)]
        duplicate: bool,
        /// The size of the batch, if the response concerns a complete batch.
        count: Option<u64>,
        error: Option<ErrorDetails>,
    }
    let Ok(PubAck { kind, stream, seq, last_seq, duplicate, count, error }) = serde_json::from_slice(payload) else {
        return PublishResponse::Unknown;
    };
    match (&*kind, error, count) {
        ("" | "err", Some(ErrorDetails { code, err_code: 0, .. }), _) if code == 503 || code == 429 => {
            PublishResponse::Status(code as u16)
        }
        ("" | "err", Some(ErrorDetails { err_code, description, .. }), _) => {
            PublishResponse::Error { err_code, description }
        }
        ("ack", None, _) => PublishResponse::BatchProgress { count: seq },
        ("gap", None, _) => PublishResponse::BatchGap { expected: last_seq, found: seq },
        ("", None, _) if stream != expected => PublishResponse::OtherStream { stream: stream.into_owned() },
        ("", None, Some(count)) => PublishResponse::BatchEnd { count, sequence: seq, duplicate },
        // A sequence of 0 is not an acknowledgement: old clusters send it for an id that is still being stored.
        ("", None, None) if seq > 0 => PublishResponse::Stored { sequence: seq, duplicate },
        _ => PublishResponse::Unknown,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may stop at the first surprise")]
mod tests {
    use super::*;

    fn message(subject: &str, payload: &'static str, status: Option<u16>) -> InboxMessage {
        InboxMessage { subject: subject.into(), subscription: 1, status, payload: payload.into() }
    }

    #[test]
    fn an_answer_is_parsed_with_its_token() {
        let table = [
            (r#"{"stream":"S","seq":7}"#, PublishResponse::Stored { sequence: 7, duplicate: false }),
            (r#"{"stream":"S","seq":7,"duplicate":true}"#, PublishResponse::Stored { sequence: 7, duplicate: true }),
            (r#"{"stream":"S","domain":"d","seq":7}"#, PublishResponse::Stored { sequence: 7, duplicate: false }),
            (r#"{"stream":"T","seq":7}"#, PublishResponse::OtherStream { stream: "T".into() }),
            (r#"{"stream":"S","seq":0,"duplicate":true}"#, PublishResponse::Unknown),
            (
                r#"{"error":{"code":400,"err_code":10071,"description":"wrong last sequence: 5"},"stream":"S","seq":0}"#,
                PublishResponse::Error { err_code: 10071, description: "wrong last sequence: 5".into() },
            ),
            (r#"{"error":{"code":429,"description":"slow down"},"stream":"S","seq":0}"#, PublishResponse::Status(429)),
            (r#"{"type":"ack","seq":500,"msgs":250}"#, PublishResponse::BatchProgress { count: 500 }),
            (r#"{"type":"gap","last_seq":4,"seq":9}"#, PublishResponse::BatchGap { expected: 4, found: 9 }),
            (
                r#"{"type":"err","seq":3,"error":{"code":503,"err_code":10077,"description":"maximum messages exceeded"}}"#,
                PublishResponse::Error { err_code: 10077, description: "maximum messages exceeded".into() },
            ),
            (
                r#"{"stream":"S","seq":41,"batch":"b","count":12}"#,
                PublishResponse::BatchEnd { count: 12, sequence: 41, duplicate: false },
            ),
            (
                r#"{"stream":"S","seq":0,"batch":"b","count":12}"#,
                PublishResponse::BatchEnd { count: 12, sequence: 0, duplicate: false },
            ),
            (r#"{"stream":"T","seq":41,"batch":"b","count":12}"#, PublishResponse::OtherStream { stream: "T".into() }),
            (r#"{"type":"later","seq":7}"#, PublishResponse::Unknown),
            (r#"{"stream":"S"}"#, PublishResponse::Unknown),
            ("+OK", PublishResponse::Unknown),
            ("", PublishResponse::Unknown),
        ];
        for (payload, response) in table {
            assert_eq!(
                parse_with_token(&message("_INBOX.x.3.12", payload, None), "_INBOX.x.3.", "S"),
                (Some(12), response)
            );
        }
    }

    #[test]
    fn a_status_is_an_answer_too() {
        assert_eq!(
            parse_with_token(&message("i.1.0", "", Some(503)), "i.1.", "S"),
            (Some(0), PublishResponse::Status(503))
        );
        assert_eq!(
            parse_with_token(&message("i.1.0", "", Some(429)), "i.1.", "S"),
            (Some(0), PublishResponse::Status(429))
        );
    }

    #[test]
    fn a_token_of_another_generation_is_none() {
        for subject in ["i.2.0", "i.1.x", "i.1.", "j"] {
            assert_eq!(
                parse_with_token(&message(subject, r#"{"stream":"S","seq":7}"#, None), "i.1.", "S").0,
                None,
                "{subject}"
            );
        }
    }
}
