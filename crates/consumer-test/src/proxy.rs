//! Forwards all data between a consumer and the broker. An [`Interference`] sees events pass, and decides about
//! acknowledgements and the answers of workers.

mod frames;
mod subjects;
mod tasks;

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use waljet_fault::Fault;

use self::frames::{Frame, Frames, NotNats, publish};
use self::subjects::read_stream;
use crate::listener::Listener;

pub(crate) use self::subjects::Delivery;
pub(crate) use self::tasks::{Task, TaskAnswer};

/// Asks the broker to deliver a message again.
const AGAIN: &str = "-NAK";

/// The decision about an acknowledgement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    /// It is forwarded.
    Pass,
    /// The broker is asked to deliver the message once more.
    Again,
    /// The connection is closed, and the broker gets nothing.
    Withhold,
}

/// Decides about messages that pass the proxy. It must return at once, because the connection waits for it.
pub(crate) trait Interference: Send + Sync + 'static {
    /// Called before a consumer gets a message of the stream.
    fn delivered(&self, _: &Delivery) {}
    /// Decides about an acknowledgement.
    fn acknowledged(&self, _: &Delivery) -> Answer {
        Answer::Pass
    }
    /// Whether a consumer may read this stream; if not, its connection is closed.
    fn may_read(&self, _stream: &str) -> bool {
        true
    }
    /// Called before a worker gets tasks.
    fn assigned(&self, _: Vec<Task>) {}
    /// Decides about the request of a worker.
    fn requested(&self, _subject: &str, _: &[TaskAnswer]) -> Answer {
        Answer::Pass
    }
}

/// Listens on a free port of this machine, and connects each client to the broker at `upstream` (`host:port`).
pub(crate) async fn start(upstream: &str, interference: Arc<dyn Interference>) -> Result<Listener, Fault> {
    let upstream = upstream.to_owned();
    Listener::start(move |client| {
        let (upstream, interference) = (upstream.clone(), interference.clone());
        async move { serve(client, &upstream, &*interference).await }
    })
    .await
}

/// Serves one client until either side closes the connection.
async fn serve(client: TcpStream, upstream: &str, interference: &dyn Interference) -> io::Result<()> {
    let server = TcpStream::connect(upstream).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((from_client, to_client), (from_server, to_server)) = (client.into_split(), server.into_split());
    tokio::select! {
        ended = pass(from_client, to_server, |frame| from_consumer(frame, interference)) => ended,
        ended = pass(from_server, to_client, |frame| Some(from_broker(frame, interference))) => ended,
    }
}

/// Forwards the result of `change` for each frame, until it returns `None`.
async fn pass(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    change: impl Fn(Frame) -> Option<Bytes>,
) -> io::Result<()> {
    let mut frames = Frames::default();
    while from.read_buf(&mut frames.buffer).await? > 0 {
        let refused = |_: NotNats| io::Error::new(io::ErrorKind::InvalidData, "this is not the NATS protocol");
        while let Some(frame) = frames.next().map_err(refused)? {
            let Some(bytes) = change(frame) else { return Ok(()) };
            to.write_all(&bytes).await?;
        }
    }
    Ok(())
}

fn from_consumer(frame: Frame, interference: &dyn Interference) -> Option<Bytes> {
    let Some((subject, payload)) = frame.published() else { return Some(frame.bytes) };
    if let Some(delivery) = Delivery::parse(subject).filter(|_| payload.is_empty() || payload == b"+ACK") {
        return match interference.acknowledged(&delivery) {
            Answer::Pass => Some(frame.bytes),
            Answer::Again => Some(again(&frame, subject)),
            Answer::Withhold => None,
        };
    }
    let allowed = if subject.starts_with(tasks::WORK_SUBJECTS) {
        interference.requested(subject, &tasks::answers(payload)) != Answer::Withhold
    } else {
        read_stream(subject).is_none_or(|stream| interference.may_read(stream))
    };
    allowed.then_some(frame.bytes)
}

/// Replaces an acknowledgement by a request for another delivery. A client that waits for an answer gets one.
fn again(frame: &Frame, subject: &str) -> Bytes {
    match frame.asks() {
        Some(reply) => publish(&format!("{subject} {reply}"), AGAIN),
        None => publish(subject, AGAIN),
    }
}

fn from_broker(frame: Frame, interference: &dyn Interference) -> Bytes {
    if let Some(delivery) = frame.reply().and_then(Delivery::parse) {
        interference.delivered(&delivery);
    } else if let Some(info) = frame.info().and_then(alone) {
        return info;
    } else if let Some(tasks) = frame.payload().map(tasks::tasks).filter(|tasks| !tasks.is_empty()) {
        interference.assigned(tasks);
    }
    frame.bytes
}

/// Removes the addresses of other servers of the cluster. The client would connect to them without the proxy.
fn alone(info: &str) -> Option<Bytes> {
    let mut info: serde_json::Value = serde_json::from_str(info).ok()?;
    info.as_object_mut()?.remove("connect_urls")?;
    Some(format!("INFO {info}\r\n").into())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use super::*;

    struct Fixed(Answer);

    impl Interference for Fixed {
        fn acknowledged(&self, delivery: &Delivery) -> Answer {
            assert_eq!(delivery.sequence, 7);
            self.0
        }
        fn may_read(&self, stream: &str) -> bool {
            stream == "S"
        }
    }

    fn frame(text: &str) -> Frame {
        let mut frames = Frames::default();
        frames.buffer.extend_from_slice(text.as_bytes());
        frames.next().unwrap().unwrap()
    }

    #[test]
    fn an_acknowledgement_becomes_what_was_decided() {
        let plain = "PUB $JS.ACK.S.c.1.7.9.1.0 0\r\n\r\n";
        let asks = "PUB $JS.ACK.S.c.1.7.9.1.0 _INBOX.1 4\r\n+ACK\r\n";
        let sent = |text: &str, answer| {
            from_consumer(frame(text), &Fixed(answer)).map(|bytes| String::from_utf8(bytes.to_vec()).unwrap())
        };
        assert_eq!(sent(plain, Answer::Pass).as_deref(), Some(plain));
        assert_eq!(sent(plain, Answer::Again).as_deref(), Some("PUB $JS.ACK.S.c.1.7.9.1.0 4\r\n-NAK\r\n"));
        assert_eq!(sent(asks, Answer::Again).as_deref(), Some("PUB $JS.ACK.S.c.1.7.9.1.0 _INBOX.1 4\r\n-NAK\r\n"));
        assert_eq!(sent(asks, Answer::Withhold), None);
        // Other replies of the consumer, such as "work in progress", are forwarded.
        let working = "PUB $JS.ACK.S.c.1.7.9.1.0 4\r\n+WPI\r\n";
        assert_eq!(sent(working, Answer::Withhold).as_deref(), Some(working));
    }

    #[test]
    fn another_stream_cannot_be_read() {
        let asked = |stream| {
            from_consumer(frame(&format!("PUB $JS.API.CONSUMER.MSG.NEXT.{stream}.c r 0\r\n\r\n")), &Fixed(Answer::Pass))
        };
        assert!(asked("S").is_some() && asked("OUTBOX").is_none());
    }

    #[test]
    fn a_client_learns_of_no_other_server() {
        let forwarded = from_broker(frame("INFO {\"connect_urls\":[\"a:1\"],\"port\":1}\r\n"), &Fixed(Answer::Pass));
        assert_eq!(forwarded, "INFO {\"port\":1}\r\n");
        let forwarded = from_broker(frame("INFO {\"port\":1}\r\n"), &Fixed(Answer::Pass));
        assert_eq!(forwarded, "INFO {\"port\":1}\r\n");
    }
}
