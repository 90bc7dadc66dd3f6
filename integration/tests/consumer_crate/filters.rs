//! Readers with several subject filters, on a stream that also has other subjects.

use std::sync::atomic::Ordering;

use anyhow::{Context, Result};
use async_nats::jetstream::stream::Config;
use futures_util::TryStreamExt;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;
use waljet_integration::LIMIT;
use waljet_stream::reader::{Access, Stream};
use waljet_stream::{Part, Refused, Requests, Selection};
use waljet_testbed::{Nats, NatsOptions, Pair, wait_for};

const PLAIN: &[u8] = b"NATS/1.0\r\n\r\n";
/// async-nats cannot parse this, and reconnects.
const MALFORMED: &[u8] = b"NATS/1.0\r\nno colon\r\n\r\n";

/// Publishes empty messages with these subjects and header blocks, and waits until they are stored.
async fn publish(nats: &Nats, messages: &[(&str, &[u8])]) -> Result<()> {
    let mut socket = BufReader::new(TcpStream::connect(("127.0.0.1", nats.port())).await?);
    socket.write_all(b"CONNECT {\"verbose\":false,\"headers\":true}\r\nSUB ack 1\r\n").await?;
    for (subject, headers) in messages {
        let line = format!("HPUB {subject} ack {0} {0}\r\n", headers.len());
        socket.write_all(&[line.as_bytes(), headers, b"\r\n"].concat()).await?;
        let mut line = String::new();
        while !line.contains("\"seq\"") {
            line.clear();
            anyhow::ensure!(socket.read_line(&mut line).await? > 0, "the server has closed the connection");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn several_filters_are_applied_in_the_client_and_other_subjects_delay_nothing() -> Result<()> {
    for pair in [Pair::oldest()?, Pair::newest()?] {
        let nats = Nats::start(NatsOptions::new(&pair)).await?;
        let jetstream = async_nats::jetstream::new(async_nats::connect(nats.url()).await?);
        let subjects = vec!["orders.>".to_owned(), "audit.>".to_owned()];
        let stored = jetstream.create_stream(Config { name: "S".to_owned(), subjects, ..Config::default() }).await?;
        let mut messages = vec![("orders.placed", PLAIN), ("audit.seen", PLAIN), ("orders.item.added", PLAIN)];
        messages.extend([("audit.seen", PLAIN); 1500]);
        messages.extend([("orders.paid", PLAIN), ("audit.seen", MALFORMED), ("orders.item.added", MALFORMED)]);
        messages.extend([("orders.not.wanted", PLAIN), ("audit.seen", MALFORMED)]);
        publish(&nats, &messages).await?;
        let wanted = [1, 3, 1504, 1506];

        let client = async_nats::connect(nats.url()).await?;
        let requests = Requests::new(client.clone(), "$JS.API");
        let filters = vec!["orders.*".to_owned(), "orders.item.*".to_owned()];
        let selection = Selection { stream: "S", filters: &filters, from: 4, part: Part::Headers };
        assert_eq!(requests.peek(selection).await.unwrap().context("no message")?.position.sequence, 1504);
        let stream = Stream::observe(Access::Nats(requests, "S"), filters, 0, Refused::fault).await?;
        let mut read = Vec::new();
        stream.read(stream.bounds.sequences(), &mut |message| read.push(message.position.sequence)).await?;
        assert_eq!(read, wanted);

        let mut records = stream.follow(1);
        for sequence in wanted {
            let message = timeout(LIMIT, records.next_message()).await??.context("the stream has ended")?;
            assert_eq!(message.position.sequence, sequence);
        }
        // The reader settles behind the last malformed message, instead of reconnecting at it again and again.
        let next = tokio::spawn(async move { records.next_message().await });
        let waits_at_end = async || {
            let consumers: Vec<_> = stored.consumers().try_collect().await?;
            let mut configs = consumers.iter().map(|consumer| serde_json::to_value(&consumer.config).unwrap());
            anyhow::Ok(
                configs.any(|config| config["opt_start_seq"] == 1509 && config["filter_subjects"] == Value::Null),
            )
        };
        wait_for("a consumer without filters at the end", LIMIT, waits_at_end).await?;
        let connects = client.statistics().connects.load(Ordering::Relaxed);
        publish(&nats, &[("audit.seen", PLAIN), ("orders.shipped", PLAIN)]).await?;
        assert_eq!(timeout(LIMIT, next).await???.context("the stream has ended")?.position.sequence, 1510);
        assert_eq!(client.statistics().connects.load(Ordering::Relaxed), connects);
    }
    Ok(())
}
