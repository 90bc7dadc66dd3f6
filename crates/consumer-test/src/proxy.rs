//! A fault-injecting proxy between a consumer and NATS. A [`FaultHook`] observes the events, and decides what happens
//! to acknowledgements and to the responses of workers.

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

pub(crate) use self::subjects::MessageDelivery;
pub(crate) use self::tasks::{ObservedTask, TaskResponse};

/// Asks NATS to deliver a message again.
const NAK: &str = "-NAK";

/// What the proxy does with an acknowledgement or with a worker's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProxyAction {
    /// The message is forwarded unchanged.
    Pass,
    /// The acknowledgement is replaced by a NAK, so that JetStream redelivers the message.
    Again,
    /// The connection is closed, and NATS gets nothing.
    Withhold,
}

/// Decides about messages that pass the proxy. It must return at once, because the connection waits for it.
pub(crate) trait FaultHook: Send + Sync + 'static {
    /// Called before a consumer gets a message of the stream.
    fn delivered(&self, _: &MessageDelivery) {}
    /// Decides about an acknowledgement.
    fn acknowledged(&self, _: &MessageDelivery) -> ProxyAction {
        ProxyAction::Pass
    }
    /// Whether a consumer may read this stream; if not, its connection is closed.
    fn may_read(&self, _stream: &str) -> bool {
        true
    }
    /// Called before a worker gets tasks.
    fn assigned(&self, _: Vec<ObservedTask>) {}
    /// Decides about the request of a worker.
    fn requested(&self, _subject: &str, _: &[TaskResponse]) -> ProxyAction {
        ProxyAction::Pass
    }
}

/// Listens on a free port of this machine, and connects each client to NATS at `upstream` (`host:port`).
pub(crate) async fn start(upstream: &str, hook: Arc<dyn FaultHook>) -> Result<Listener, Fault> {
    let upstream = upstream.to_owned();
    Listener::start(move |client| {
        let (upstream, hook) = (upstream.clone(), hook.clone());
        async move { serve(client, &upstream, &*hook).await }
    })
    .await
}

/// Serves one client until either side closes the connection.
async fn serve(client: TcpStream, upstream: &str, hook: &dyn FaultHook) -> io::Result<()> {
    let server = TcpStream::connect(upstream).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((from_client, to_client), (from_server, to_server)) = (client.into_split(), server.into_split());
    tokio::select! {
        ended = forward_frames(from_client, to_server, |frame| from_consumer(frame, hook)) => ended,
        ended = forward_frames(from_server, to_client, |frame| Some(from_broker(frame, hook))) => ended,
    }
}

/// Forwards what `rewrite` returns for each frame. Ends when it returns `None`, which closes the connection.
async fn forward_frames(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    rewrite: impl Fn(Frame) -> Option<Bytes>,
) -> io::Result<()> {
    let mut frames = Frames::default();
    while from.read_buf(&mut frames.buffer).await? > 0 {
        let refused = |_: NotNats| io::Error::new(io::ErrorKind::InvalidData, "this is not the NATS protocol");
        while let Some(frame) = frames.next().map_err(refused)? {
            let Some(bytes) = rewrite(frame) else { return Ok(()) };
            to.write_all(&bytes).await?;
        }
    }
    Ok(())
}

/// Returns what NATS gets instead of a frame from the consumer, or `None` to close the connection.
fn from_consumer(frame: Frame, hook: &dyn FaultHook) -> Option<Bytes> {
    let Some((subject, payload)) = frame.published() else { return Some(frame.bytes) };
    // An acknowledgement has the payload `+ACK`, or none.
    if let Some(delivery) = MessageDelivery::parse(subject).filter(|_| payload.is_empty() || payload == b"+ACK") {
        return match hook.acknowledged(&delivery) {
            ProxyAction::Pass => Some(frame.bytes),
            ProxyAction::Again => Some(nak_frame(&frame, subject)),
            ProxyAction::Withhold => None,
        };
    }
    let allowed = if subject.starts_with(tasks::WORK_SUBJECTS) {
        hook.requested(subject, &tasks::responses(payload)) != ProxyAction::Withhold
    } else {
        read_stream(subject).is_none_or(|stream| hook.may_read(stream))
    };
    allowed.then_some(frame.bytes)
}

/// Replaces an acknowledgement with a NAK. Keeps the reply subject, so a client that waits for a reply gets one.
fn nak_frame(frame: &Frame, subject: &str) -> Bytes {
    match frame.publish_reply_subject() {
        Some(reply) => publish(&format!("{subject} {reply}"), NAK),
        None => publish(subject, NAK),
    }
}

/// Shows the messages and tasks from NATS to the hook, and returns what the consumer gets.
fn from_broker(frame: Frame, hook: &dyn FaultHook) -> Bytes {
    if let Some(delivery) = frame.reply().and_then(MessageDelivery::parse) {
        hook.delivered(&delivery);
    } else if let Some(info) = frame.info().and_then(without_cluster_urls) {
        return info;
    } else if let Some(tasks) = frame.payload().map(tasks::tasks).filter(|tasks| !tasks.is_empty()) {
        hook.assigned(tasks);
    }
    frame.bytes
}

/// Removes the addresses of other servers of the cluster. The client would connect to them without the proxy.
fn without_cluster_urls(info: &str) -> Option<Bytes> {
    let mut info: serde_json::Value = serde_json::from_str(info).ok()?;
    info.as_object_mut()?.remove("connect_urls")?;
    Some(format!("INFO {info}\r\n").into())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use super::*;

    struct Fixed(ProxyAction);

    impl FaultHook for Fixed {
        fn acknowledged(&self, delivery: &MessageDelivery) -> ProxyAction {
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
        let sent = |text: &str, response| {
            from_consumer(frame(text), &Fixed(response)).map(|bytes| String::from_utf8(bytes.to_vec()).unwrap())
        };
        assert_eq!(sent(plain, ProxyAction::Pass).as_deref(), Some(plain));
        assert_eq!(sent(plain, ProxyAction::Again).as_deref(), Some("PUB $JS.ACK.S.c.1.7.9.1.0 4\r\n-NAK\r\n"));
        assert_eq!(sent(asks, ProxyAction::Again).as_deref(), Some("PUB $JS.ACK.S.c.1.7.9.1.0 _INBOX.1 4\r\n-NAK\r\n"));
        assert_eq!(sent(asks, ProxyAction::Withhold), None);
        // Other replies of the consumer, such as "work in progress", are forwarded.
        let working = "PUB $JS.ACK.S.c.1.7.9.1.0 4\r\n+WPI\r\n";
        assert_eq!(sent(working, ProxyAction::Withhold).as_deref(), Some(working));
    }

    #[test]
    fn another_stream_cannot_be_read() {
        let asked = |stream| {
            from_consumer(
                frame(&format!("PUB $JS.API.CONSUMER.MSG.NEXT.{stream}.c r 0\r\n\r\n")),
                &Fixed(ProxyAction::Pass),
            )
        };
        assert!(asked("S").is_some() && asked("OUTBOX").is_none());
    }

    #[test]
    fn a_client_learns_of_no_other_server() {
        let forwarded =
            from_broker(frame("INFO {\"connect_urls\":[\"a:1\"],\"port\":1}\r\n"), &Fixed(ProxyAction::Pass));
        assert_eq!(forwarded, "INFO {\"port\":1}\r\n");
        let forwarded = from_broker(frame("INFO {\"port\":1}\r\n"), &Fixed(ProxyAction::Pass));
        assert_eq!(forwarded, "INFO {\"port\":1}\r\n");
    }
}
