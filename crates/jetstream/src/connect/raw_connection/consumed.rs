//! Receives the messages of a JetStream consumer on a raw connection, including their reply subjects and headers.
//!
//! An [`InboxMessage`](super::InboxMessage) omits both, because publish acknowledgements do not need them. The messages
//! here are borrowed from the read buffer, so reading allocates nothing.

use std::future::poll_fn;
use std::io::{Error, ErrorKind};

use bytes::Buf;
use memchr::memchr;
use waljet_fault::Fault;

use super::RawConnection;
use super::protocol::{self, ServerMessage};
use crate::connect::client::Violation;

/// The space that is reserved for one read.
const READ_BLOCK: usize = 128 * 1024;

/// A message as the server sent it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ConsumedMessage<'a> {
    pub(crate) subject: &'a [u8],
    /// The reply subject. Empty for a status message from the server.
    pub(crate) reply: &'a [u8],
    pub(crate) headers: &'a [u8],
    pub(crate) payload: &'a [u8],
}

impl RawConnection {
    /// Drains the write buffer, and waits for more data from the server.
    pub(crate) async fn receive(&mut self) -> Result<(), Fault> {
        self.input.reserve(READ_BLOCK);
        poll_fn(|cx| self.poll_exchange(cx, false)).await.map_err(|error| self.disconnect_fault(error))
    }

    /// Passes the next message to `take`. Returns `None` if no complete message was received yet.
    pub(crate) fn consume<T>(&mut self, take: impl FnOnce(&ConsumedMessage<'_>) -> T) -> Result<Option<T>, Fault> {
        loop {
            if let Some((message, length)) = parse(&self.input) {
                let taken = take(&message);
                self.input.advance(length);
                return Ok(Some(taken));
            }
            match protocol::next(&mut self.input)
                .map_err(|what| self.disconnect_fault(Error::new(ErrorKind::InvalidData, what)))?
            {
                None => return Ok(None),
                Some(ServerMessage::Ping) => self.output.text("PONG\r\n"),
                Some(ServerMessage::Error(text)) => match Violation::parse(&text) {
                    Some(violation) => return Err(violation.fault(&violation.subject)),
                    None => self.last_error = Some(text),
                },
                Some(_) => {}
            }
        }
    }
}

/// Returns the message at the beginning of `input` and its length; `None` if it is incomplete, or something else is
/// there.
fn parse(input: &[u8]) -> Option<(ConsumedMessage<'_>, usize)> {
    let (line, body) = input.split_at(memchr(b'\n', input)? + 1);
    let mut words = line.trim_ascii_end().split(|byte| *byte == b' ').filter(|word| !word.is_empty());
    let verb = words.next().filter(|verb| matches!(*verb, b"MSG" | b"HMSG"))?;
    // The line ends with the sizes: `<subject> <sid> [<reply>] [<header bytes>] <total bytes>`.
    let mut size = || std::str::from_utf8(words.next_back()?).ok()?.parse::<usize>().ok();
    let total = size()?;
    let header_len = if verb == b"HMSG" { size()? } else { 0 };
    // The message is complete only with the CRLF after its payload.
    body.get(total.checked_add(1)?)?;
    let (headers, payload) = body.get(..total)?.split_at_checked(header_len)?;
    let (subject, reply) = (words.next()?, words.nth(1).unwrap_or_default());
    Some((ConsumedMessage { subject, reply, headers, payload }, line.len() + total + 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_message_is_parsed() {
        let whole = b"HMSG a.b 3 r 12 14\r\nNATS/1.0\r\n\r\nhi\r\n";
        let message = ConsumedMessage { subject: b"a.b", reply: b"r", headers: b"NATS/1.0\r\n\r\n", payload: b"hi" };
        assert_eq!(parse(whole), Some((message, whole.len())));
        assert!((0..whole.len()).all(|cut| parse(&whole[..cut]).is_none()));
        assert!(parse(b"MSG a 3  0\r\n\r\n").is_some_and(|(message, _)| message.reply.is_empty()));
        for other in ["PING\r\n", "HMSG a 1 5 1\r\nx\r\n", "MSG a 1 18446744073709551615\r\n"] {
            assert_eq!(parse(other.as_bytes()), None);
        }
    }
}
