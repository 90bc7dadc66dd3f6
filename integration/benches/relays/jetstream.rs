//! The broker alone: messages like those of a relay, from memory to a socket, with nothing of a client between them.

use std::collections::VecDeque;
use std::fmt::Write as _;

use anyhow::{Context, Result, ensure};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

use crate::connect;

/// Messages that wait for their acknowledgement at once.
const WINDOW: u32 = 1024;
/// Messages of one write.
const TOGETHER: u32 = 128;

pub(crate) async fn run(nats: &str, events: u32, payload: u32) -> Result<()> {
    let (reader, mut writer) = tokio::io::split(connect::nats(nats).await?);
    let mut reader = BufReader::with_capacity(64 * 1024, reader);
    let mut line = String::new();
    let options =
        r#"{"verbose":false,"pedantic":false,"headers":true,"no_responders":true,"lang":"bench","version":"0"}"#;
    writer.write_all(format!("CONNECT {options}\r\nSUB _INBOX.bench.* 1\r\n").as_bytes()).await?;

    let payload = format!(r#"{{"filler": "{}"}}"#, "x".repeat(payload as usize));
    let (mut sent, mut stored, mut batch) = (0, 0, String::new());
    let mut waiting = VecDeque::new();
    while stored < events {
        while sent < events && sent - stored + TOGETHER <= WINDOW {
            let until = events.min(sent + TOGETHER);
            batch.clear();
            for n in sent..until {
                write_message(&mut batch, n, &payload)?;
            }
            writer.write_all(batch.as_bytes()).await?;
            waiting.push_back(until);
            sent = until;
        }
        writer.flush().await?;
        // All of a write are in with its last message.
        let next = waiting.pop_front().context("nothing is on its way")?;
        while stored < next {
            if read_ack(&mut reader, &mut line).await? {
                stored += 1;
            } else {
                writer.write_all(b"PONG\r\n").await?;
            }
        }
    }
    // The count of what is stored ends the measurement.
    std::future::pending().await
}

/// Appends a message as the relay makes it of a row.
fn write_message(out: &mut String, n: u32, payload: &str) -> Result<()> {
    let headers = format!(
        "NATS/1.0\r\nNats-Msg-Id: 00000000-0000-4000-8000-{n:012}\r\nWaljet-Position: 7500000000000000000:1:0/{n:08X}:0\r\n\
         Waljet-Commit-Time: 2026-01-01T00:00:00.000000Z\r\nAggregate-Id: {}\r\nAggregate-Type: order\r\nEvent-Type: paid\r\n\r\n",
        n % 1000
    );
    write!(
        out,
        "HPUB outbox.order.paid _INBOX.bench.{n} {} {}\r\n{headers}{payload}\r\n",
        headers.len(),
        headers.len() + payload.len()
    )?;
    Ok(())
}

/// Reads one acknowledgement; `false` where the broker asks whether somebody is there.
async fn read_ack(reader: &mut (impl AsyncBufReadExt + Unpin), line: &mut String) -> Result<bool> {
    loop {
        line.clear();
        ensure!(reader.read_line(line).await? > 0, "the broker ended the connection");
        if line.starts_with("PING") {
            return Ok(false);
        }
        if line.starts_with("INFO") {
            continue;
        }
        ensure!(line.starts_with("MSG "), "expected an acknowledgement, found {line:?}");
        let size: usize = line.trim_end().rsplit(' ').next().context("a message has a size")?.parse()?;
        let mut body = vec![0; size + 2];
        reader.read_exact(&mut body).await?;
        ensure!(body.starts_with(b"{\"stream\""), "the broker refuses: {}", String::from_utf8_lossy(&body));
        return Ok(true);
    }
}
