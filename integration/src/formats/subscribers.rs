//! A shop whose events go to ordinary NATS clients: through a durable consumer, or through a stream that it shares.

use anyhow::{Context, Result, anyhow};
use async_nats::jetstream::consumer::pull::Config;
use futures_util::StreamExt;
use waljet_testbed::{Rig, STREAM};

use super::Shop;
use crate::{LIMIT, broker, stored};

/// The number of events in the journal.
const JOURNALED: &str = "(SELECT max(last_sequence) FROM waljet.journal_page)";

impl Shop {
    /// Publishes four events, of which the durable consumer `audit` acknowledges two. The relay records that.
    pub async fn make_history_of_durable_consumer(&self, rig: &mut Rig) -> Result<()> {
        rig.up().await?;
        for _ in 0..4 {
            self.commit("good").await?;
        }
        let config = Config { durable_name: Some("audit".to_owned()), max_waiting: 7, ..Config::default() };
        let consumer = broker(rig).await?.get_stream(STREAM).await?.create_consumer(config).await?;
        let mut batch = consumer.batch().max_messages(2).expires(LIMIT).messages().await?;
        for _ in 0..2 {
            let message = batch.next().await.context("the consumer got no message")?;
            message.map_err(|error| anyhow!(error))?.double_ack().await.map_err(|error| anyhow!(error))?;
        }
        let ack_floor = "(SELECT durable_consumers::jsonb #>> '{consumers,audit,ack_floor}' FROM waljet.journal)";
        self.until(&format!("{JOURNALED} = 4 AND {ack_floor} = '2'")).await?;
        rig.relay()?.terminate(LIMIT).map(drop)
    }

    /// Configures a relay for a shared stream without batches, and wraps each payload in an envelope.
    pub fn use_shared_stream(rig: &mut Rig) -> Result<()> {
        rig.set_raw("publisher.shared", "true")?;
        rig.set("publisher.mode", "lanes")?;
        rig.set("outbox.body", r#"{"order": "{column.aggregate_id}", "row": "{column.seq}"}"#)
    }

    /// Leaves a journal of three events that has no stream sequences, and a dead letter with a template's columns.
    pub async fn make_history_of_shared_stream(&self, rig: &mut Rig) -> Result<()> {
        Self::use_shared_stream(rig)?;
        rig.up().await?;
        for _ in 0..3 {
            self.commit("good").await?;
        }
        let invalid_type =
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', 'bad', E'a\\nb')";
        self.client.batch_execute(invalid_type).await?;
        stored(rig, 3).await?;
        self.until(&format!("{JOURNALED} = 3 AND EXISTS (SELECT FROM waljet.dead_letter)")).await?;
        rig.relay()?.terminate(LIMIT).map(drop)
    }
}
