//! Reads single messages of the stream.

use anyhow::Result;
use async_nats::jetstream;
use waljet_testbed::{Rig, STREAM};

/// Reads one message back as a consumer would see it.
pub(crate) async fn message(rig: &Rig, sequence: u64) -> Result<jetstream::message::StreamMessage> {
    let client = async_nats::connect(rig.nats.url()).await?;
    let stream = jetstream::new(client).get_stream(STREAM).await?;
    Ok(stream.get_raw_message(sequence).await?)
}
