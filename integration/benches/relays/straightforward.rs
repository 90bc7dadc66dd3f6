//! The straightforward way in Rust: a WAL client crate as it comes, and a publish with a future per event.
//!
//! It is what a first version of a relay looks like. It promises little: what fails in the middle of a window leaves a gap.

mod client;

use std::collections::HashMap;
use std::pin::Pin;

use anyhow::{Context, Result};
use async_nats::{HeaderMap, jetstream};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use pgwire_replication::{Lsn, ReplicationEvent};
use waljet_pgoutput::{ColumnValue, PgOutputMessage, Tuple};

use self::client::Client;
use crate::connect;

/// A message that is on its way, or the end of a transaction behind its messages.
type Pending = Pin<Box<dyn Future<Output = Result<Option<Lsn>>>>>;

/// Messages that wait for their acknowledgement at once.
const WINDOW: usize = 4096;

pub(crate) async fn run(postgres: &str, nats: &str) -> Result<()> {
    let mut client = Client::connect(postgres).await?;
    let jetstream = jetstream::new(connect::nats_client(nats).await?);
    let mut pending = FuturesOrdered::<Pending>::new();
    loop {
        tokio::select! {
            Some(stored) = pending.next(), if !pending.is_empty() => {
                if let Some(end) = stored? {
                    client.update_applied_lsn(end);
                }
            }
            event = client.recv(), if pending.len() < WINDOW => {
                match event?.context("the server ended the stream")? {
                    ReplicationEvent::XLogData { data, .. } => {
                        if let PgOutputMessage::Insert(insert) = PgOutputMessage::decode(data)? {
                            let ack = publish(&jetstream, &insert.new).await?;
                            pending.push_back(Box::pin(async move {
                                ack.await?;
                                Ok(None)
                            }));
                        }
                    }
                    ReplicationEvent::Commit { end_lsn, .. } => pending.push_back(Box::pin(async move { Ok(Some(end_lsn)) })),
                    _ => {}
                }
            }
        }
    }
}

async fn publish(jetstream: &jetstream::Context, row: &Tuple) -> Result<jetstream::context::PublishAckFuture> {
    let column = |index: usize| match row.get(index) {
        Some(ColumnValue::Text(text)) => row.data().slice_ref(text),
        _ => Bytes::new(),
    };
    let text = |index: usize| String::from_utf8(column(index).to_vec());
    let mut headers = HeaderMap::new();
    headers.insert("Nats-Msg-Id", text(0)?);
    for (name, value) in serde_json::from_slice::<HashMap<String, String>>(&column(5))? {
        headers.insert(name, value);
    }
    let subject = format!("outbox.{}.{}", text(1)?, text(3)?);
    Ok(jetstream.publish_with_headers(subject, headers, column(4)).await?)
}
