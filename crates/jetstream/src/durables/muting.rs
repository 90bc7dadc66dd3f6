//! Positions a consumer without `CONSUMER.RESET`, while its stream is being filled.
//!
//! A *muted* consumer has a filter that matches no message. Whenever a client waits for its messages, the server
//! advances it to the stream's end. So the stream is filled up to the consumer's ack floor, and the consumer then gets
//! its own filters back. This works on every supported server and with every deliver policy, and delivers nothing.

use std::time::Duration;

use serde_json::Value;
use tokio::time::sleep;
use waljet_fault::Fault;
use waljet_pipeline::error::REFILL;

use super::{ConsumerAdmin, RecordedConsumer};
use crate::read::durable::ConsumerInfo;

/// A token that no event has in its subject.
const MUTED: &str = "_muted";
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_POLLS: u32 = 1000;
/// Recent servers do not show how far they have advanced a consumer. There, a client has to wait for this many polls.
const POLLS_WITH_CLIENT: u32 = 20;

/// Returns a filter within one of the stream's subjects, as nats-server 2.9 demands. It keeps a wildcard if it can.
fn muted_filter(subject: &str) -> String {
    match subject.strip_suffix('>') {
        Some(prefix) => format!("{prefix}{MUTED}.>"),
        None => subject.replacen('*', MUTED, 1),
    }
}

impl RecordedConsumer {
    /// Returns whether it is muted.
    #[must_use]
    pub fn is_muted(&self) -> bool {
        self.filters().iter().all(|filter| filter.split('.').any(|token| token == MUTED))
    }
}

impl ConsumerAdmin {
    /// Creates or updates a consumer so that it delivers nothing.
    pub async fn mute(&self, name: &str, consumer: &RecordedConsumer) -> Result<(), Fault> {
        let subjects = self.api.state(&self.stream).await?.config.subjects;
        let with_wildcard = subjects.iter().filter(|subject| subject.contains(['*', '>']));
        let subject = with_wildcard.max_by_key(|subject| (subject.ends_with('>'), subject.matches('*').count()));
        let filter = muted_filter(subject.map_or(">", String::as_str));
        // nats-server 2.9, the only version without metadata, does not notice that an update has added a wildcard.
        let has_wildcard = |filter: &String| filter.contains(['*', '>']);
        let loses_wildcard =
            !self.api.has_metadata() && !has_wildcard(&filter) && consumer.filters().iter().any(has_wildcard);
        if loses_wildcard {
            return Err(Fault::new(
                REFILL,
                "the stream's subjects leave no filter that would keep the consumer waiting",
            ));
        }
        let mut settings = consumer.settings();
        settings["filter_subject"] = filter.into();
        settings["filter_subjects"] = Value::Null;
        self.update(name, &settings).await
    }

    /// Advances a muted consumer to the stream's last sequence, and gives it the filters of `consumer` again.
    pub async fn unmute(&self, name: &str, consumer: &RecordedConsumer, last_sequence: u64) -> Result<(), Fault> {
        let settings = consumer.settings();
        let mut info = self.info(name).await?;
        if info.paused {
            return Err(Fault::new(REFILL, "NATS cannot set the position of this consumer while it is paused"));
        }
        let has_own_client = info.has_client();
        let listening = self.api.listen(&self.stream, name, &settings).await;
        let mut listener = listening.map_err(|error| error.fault("advance the consumer", &self.stream))?;
        let (mut polls, mut polls_with_client) = (0, 0);
        while info.position() < last_sequence && polls_with_client < POLLS_WITH_CLIENT {
            if polls == MAX_POLLS {
                return Err(Fault::new(REFILL, format!("NATS does not advance the consumer to {last_sequence}")));
            }
            sleep(POLL_INTERVAL).await;
            info = self.info(name).await?;
            polls += 1;
            polls_with_client += u32::from(info.has_client());
        }
        // If this fails, so does the update, which follows on the same connection.
        listener.unsubscribe().await.ok();
        // A push consumer that has not noticed the end of the subscription would send its next message to nobody.
        while settings["deliver_subject"].is_string() && !has_own_client && polls < MAX_POLLS {
            if !self.info(name).await?.has_client() {
                break;
            }
            sleep(POLL_INTERVAL).await;
            polls += 1;
        }
        self.update(name, &settings).await
    }

    async fn info(&self, name: &str) -> Result<ConsumerInfo, Fault> {
        self.api.consumer_info(&self.stream, name).await.map_err(|error| error.fault("read the consumer", &self.stream))
    }

    async fn update(&self, name: &str, settings: &Value) -> Result<(), Fault> {
        let updated = self.api.declare(&self.stream, name, settings, "").await;
        updated.map_err(|error| error.fault("set the consumer's filter", &self.stream))
    }
}
