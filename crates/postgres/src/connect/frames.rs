//! Reads and writes single messages of PostgreSQL's protocol.
//!
//! ```text
//! every message   type (1)  length (4, counts itself)  payload
//! ```
//!
//! The replication protocol has messages that `postgres-protocol` cannot parse. So received messages are kept as a type
//! and a payload.

use std::io;

use bytes::{Buf, Bytes, BytesMut};
use postgres_protocol::message::backend::Header;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use waljet_fault::Fault;

use crate::error;

/// The buffer size for one read. A payload keeps its whole block alive, so larger blocks would cost memory when few of
/// the received messages are kept.
const READ_BLOCK: usize = 64 * 1024;

/// PostgreSQL sends no message larger than this. A larger length is damaged data, and must not reserve memory.
const MAX_MESSAGE_SIZE: usize = 1 << 30;

/// The size limit until the login has succeeded, since the peer is untrusted until then. libpq allows less.
const MAX_LOGIN_MESSAGE_SIZE: usize = 64 * 1024;

/// One message of the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Frame {
    /// The message type: a constant of [`postgres_protocol::message::backend`].
    pub(crate) tag: u8,
    /// What follows the length. A slice of the received bytes.
    pub(crate) payload: Bytes,
}

/// Received bytes, and the messages in them.
#[derive(Debug)]
pub(crate) struct Frames {
    bytes: BytesMut,
    max_message_size: usize,
}

impl Default for Frames {
    fn default() -> Self {
        Self { bytes: BytesMut::new(), max_message_size: MAX_MESSAGE_SIZE }
    }
}

impl Frames {
    /// Creates a buffer that accepts only small messages.
    pub(crate) fn before_login() -> Self {
        Self { max_message_size: MAX_LOGIN_MESSAGE_SIZE, ..Self::default() }
    }

    /// Ends the limit of the login.
    pub(crate) fn allow_large_messages(&mut self) {
        self.max_message_size = MAX_MESSAGE_SIZE;
    }

    /// Reads available bytes into the buffer. Returns their number; 0 means that the connection has ended.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call loses no bytes.
    pub(crate) async fn fill<R: AsyncRead + Unpin>(&mut self, stream: &mut R) -> io::Result<usize> {
        let wanted = match Header::parse(&self.bytes) {
            // Reserve space for a large message at once, not block by block.
            Ok(Some(header)) => usize::try_from(header.len()).unwrap_or(0) + 1,
            _ => 0,
        };
        self.fill_for(wanted.min(self.max_message_size).saturating_sub(self.bytes.len()), stream).await
    }

    /// Like [`fill`](Self::fill), with space for at least `missing` more bytes, whatever the buffer begins with.
    pub(crate) async fn fill_for<R: AsyncRead + Unpin>(&mut self, missing: usize, stream: &mut R) -> io::Result<usize> {
        // Fill the rest of the current block first, unless the message would not fit.
        if self.bytes.capacity() - self.bytes.len() < missing.max(READ_BLOCK / 16) {
            self.bytes.reserve(missing.max(READ_BLOCK));
        }
        stream.read_buf(&mut self.bytes).await
    }

    /// Returns the received bytes, for a caller that takes a message in pieces.
    pub(crate) fn unread(&mut self) -> &mut BytesMut {
        &mut self.bytes
    }

    /// Takes the next message, if all of it was received.
    pub(crate) fn next(&mut self) -> Result<Option<Frame>, Fault> {
        let Some(header) = Header::parse(&self.bytes).map_err(error::protocol)? else { return Ok(None) };
        let len = usize::try_from(header.len()).map_err(error::protocol)?;
        if len > self.max_message_size {
            return Err(error::protocol(format_args!("it announced a message of {len} bytes")));
        }
        // `len` does not count the type byte. The header is that byte and the four bytes of the length.
        if self.bytes.len() <= len {
            return Ok(None);
        }
        let mut payload = self.bytes.split_to(len + 1);
        payload.advance(5);
        Ok(Some(Frame { tag: header.tag(), payload: payload.freeze() }))
    }
}

/// Writes what `encode` appends to a buffer: a function of [`postgres_protocol::message::frontend`].
pub(crate) async fn send<W: AsyncWrite + Unpin>(
    stream: &mut W,
    encode: impl FnOnce(&mut BytesMut) -> io::Result<()>,
) -> io::Result<()> {
    let mut message = BytesMut::new();
    encode(&mut message)?;
    stream.write_all(&message).await?;
    stream.flush().await
}

/// Returns the fault for a message that could not be written.
pub(crate) fn unwritten(error: io::Error) -> Fault {
    error::lost("write to the server", error)
}
