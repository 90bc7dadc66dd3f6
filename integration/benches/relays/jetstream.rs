//! The physical limit: the broker stores the relay's messages from memory, with the protocol of the publisher mode `fast`.
//!
//! All messages are encoded before the first one is sent, and they are one batch. So the broker never waits for its publisher.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::stream::Stream;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

use crate::connect::{self, Duplex};
use crate::workload::Backlog;

/// How much may wait for its acknowledgement. These are the relay's defaults.
const WINDOW_EVENTS: u32 = 4096;
const WINDOW_BYTES: u32 = 8 << 20;
/// The largest number of messages for one acknowledgement that the broker accepts.
const MAX_FLOW: u32 = 500;

const SUBJECT: &str = "outbox.order.paid";
const INBOX: &str = "_INBOX.bench";

type Connection = BufReader<Box<dyn Duplex>>;

pub(crate) async fn run(nats: &str, events: u32, filler: u32) -> Result<()> {
    let window = WINDOW_EVENTS.min(WINDOW_BYTES / filler);
    let flow = (window / 4).clamp(1, MAX_FLOW);
    let writes = encode(events, flow, &payload(filler))?;

    let mut connection = BufReader::new(connect::nats(nats).await?);
    let options = r#"{"verbose":false,"pedantic":false,"headers":true,"no_responders":true}"#;
    send(&mut connection, &format!("CONNECT {options}\r\nSUB {INBOX}.> 1\r\n")).await?;
    let (mut sent, mut acknowledged) = (0, 0);
    for write in &writes {
        sent += flow;
        while sent - acknowledged > window {
            acknowledged = read_ack(&mut connection).await?;
        }
        send(&mut connection, write).await?;
    }
    // The count of what is stored ends the measurement. Until then, a refusal has to end this process.
    loop {
        read_ack(&mut connection).await?;
    }
}

/// Fails unless the last message that the relay has stored is like ours, so that the limit cannot become outdated.
pub(crate) async fn ensure_same_messages(stream: &Stream, backlog: &Backlog) -> Result<()> {
    let stored = stream.get_raw_message(backlog.events.into()).await?;
    let headers = headers(0);
    let ours: BTreeSet<&str> = headers.lines().filter_map(|line| Some(line.split_once(':')?.0)).collect();
    let mut theirs: BTreeSet<&str> = stored.headers.iter().map(|(name, _)| name.as_ref()).collect();
    // Only the first message of a batch has it.
    theirs.remove("Nats-Expected-Last-Sequence");
    let ours = (SUBJECT, ours, payload(backlog.payload).len());
    let theirs = (stored.subject.as_str(), theirs, stored.payload.len());
    ensure!(ours == theirs, "the relay's subject, headers and size are {theirs:?}, but {} has {ours:?}", file!());
    Ok(())
}

/// Returns the whole batch, in parts of `flow` messages.
fn encode(events: u32, flow: u32, payload: &str) -> Result<Vec<String>> {
    let mut writes = vec![String::new(); events.div_ceil(flow) as usize];
    for n in 1..=events {
        let operation = match n {
            _ if n == events => 2,
            1 => 0,
            _ => 1,
        };
        let headers = headers(n);
        write!(
            writes[((n - 1) / flow) as usize],
            "HPUB {SUBJECT} {INBOX}.batch.{flow}.fail.{n}.{operation}.$FI {} {}\r\n{headers}{payload}\r\n",
            headers.len(),
            headers.len() + payload.len()
        )?;
    }
    Ok(writes)
}

fn headers(n: u32) -> String {
    let (transaction, index) = (n / 1000, n % 1000);
    format!(
        "NATS/1.0\r\n\
         Nats-Msg-Id: 00000000-0000-4000-8000-{n:012}\r\n\
         Waljet-Position: 7500000000000000000:1:0/{transaction:07X}:{index}\r\n\
         Waljet-Commit-Time: 2026-01-01T00:00:00.000000Z\r\n\
         Waljet-Tenant-Id: \r\n\
         Aggregate-Id: {index}\r\n\
         Aggregate-Type: order\r\n\
         Event-Type: paid\r\n\
         Schema-Version: 1\r\n\r\n"
    )
}

fn payload(filler: u32) -> String {
    format!(r#"{{"filler": "{}"}}"#, "x".repeat(filler as usize))
}

async fn send(connection: &mut Connection, text: &str) -> Result<()> {
    connection.write_all(text.as_bytes()).await?;
    Ok(connection.flush().await?)
}

/// Reads one acknowledgement, and returns how many messages the broker has.
async fn read_ack(connection: &mut Connection) -> Result<u32> {
    loop {
        let mut line = String::new();
        ensure!(connection.read_line(&mut line).await? > 0, "the broker ended the connection");
        if line.starts_with("PING") {
            send(connection, "PONG\r\n").await?;
        } else if !line.starts_with("INFO") {
            ensure!(line.starts_with("MSG "), "expected an acknowledgement, found {line:?}");
            let size: usize = line.trim_end().rsplit(' ').next().context("a message has a size")?.parse()?;
            let mut body = vec![0; size + "\r\n".len()];
            connection.read_exact(&mut body).await?;
            let answer: Value = serde_json::from_slice(&body)?;
            // The end of the batch has no type. The stream was empty, so its sequence is a count, too.
            let count = answer["seq"].as_u64().filter(|_| answer["error"].is_null() && answer["type"] != "gap");
            return Ok(count.with_context(|| format!("the broker refuses: {answer}"))?.try_into()?);
        }
    }
}
