//! Tells the operator whether a repair can restore a durable consumer of a lost stream, and what to do if it cannot.

use serde::Serialize;
use serde_json::Value;
use waljet_fault::hint::command;
use waljet_fault::{Hint, hint, shell_word};

use super::RecordedConsumer;

/// What happens to a durable consumer in a rebuild. Scripts rely on the member names.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct ConsumerReport {
    /// The consumer's name.
    pub name: String,
    /// The sequence of the lost stream up to which the consumer had acknowledged all messages.
    pub ack_floor: u64,
    /// The consumer's configuration, in the format of the JetStream API.
    pub settings: Value,
    /// Why waljet cannot restore the consumer; `None` if it can.
    pub obstacle: Option<String>,
    /// What the consumer's owner has to do if waljet cannot restore it.
    pub action: Option<Hint>,
}

impl ConsumerReport {
    /// Describes a consumer that waljet restores.
    #[must_use]
    pub fn restored(name: &str, consumer: &RecordedConsumer) -> Self {
        let (ack_floor, settings) = (consumer.ack_floor, consumer.settings());
        Self { name: name.to_owned(), ack_floor, settings, obstacle: None, action: None }
    }

    /// Describes a consumer whose position is still valid, but which only its service can start there.
    #[must_use]
    pub fn needs_start_sequence(stream: &str, name: &str, consumer: &RecordedConsumer, obstacle: String) -> Self {
        let start = consumer.start_sequence().max(consumer.ack_floor + 1);
        let action = format!(
            "{}; then start the service with deliver_policy \"by_start_sequence\" and opt_start_seq {start} in the \
             consumer's settings, and keep both",
            removal(stream, name)
        );
        Self { obstacle: Some(obstacle), action: Some(action.into()), ..Self::restored(name, consumer) }
    }

    /// Describes a consumer that waljet cannot create on a stream that keeps only what a consumer waits for.
    #[must_use]
    pub fn needs_its_service(name: &str, consumer: &RecordedConsumer, obstacle: String) -> Self {
        let action = "start the service before any replay, so that it creates its consumer as usual";
        Self { obstacle: Some(obstacle), action: Some(action.into()), ..Self::restored(name, consumer) }
    }

    /// Describes a consumer whose position means nothing in the repaired stream.
    #[must_use]
    pub fn without_position(stream: &str, name: &str, consumer: &RecordedConsumer, obstacle: String) -> Self {
        let action = hint!(
            "{}; then start the service with deliver_policy \"all\", and let it skip the ids that it has processed; \
             to skip older events instead, along with all that other publishers have stored before this repair: {}",
            removal(stream, name),
            command(format!("seek --time TIME --consumer {} --yes", shell_word(name)))
        );
        Self { obstacle: Some(obstacle), action: Some(action), ..Self::restored(name, consumer) }
    }
}

/// Returns instructions for deleting the consumer. NATS rejects a change of the deliver policy, so a consumer that the
/// service has already recreated must be deleted first.
fn removal(stream: &str, name: &str) -> String {
    format!(
        "keep its service stopped during the repair, and afterwards delete the consumer if it exists: \
         nats consumer rm {} {} --force",
        shell_word(stream),
        shell_word(name)
    )
}
