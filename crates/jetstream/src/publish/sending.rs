//! The sink's write path: hands messages to the raw connection, the NATS connection that carries the events.
//!
//! A message is first added to the messages in flight of the current *generation* (a publishing session). Its *token*
//! is its number in the generation, and ends its reply subject. When the message is written depends on the mode:
//!
//! - `chain` writes it at once, with the fencing header `Nats-Expected-Last-Sequence`.
//! - `fast` (`generation.batches`) and `atomic` (`generation.units`) write it as part of a batch.
//! - `lanes` and `serial` queue it. `barrier.next_out` is the token of the first message that is not written yet.
//!
//! The *barrier* can hold messages back until a `STREAM.INFO` request shows that the stream was not replaced.

use std::sync::Arc;

use tokio::time::Instant;
use waljet_fault::Fault;
use waljet_pipeline::{OutboundMessage, Placement, PublisherMode};

use crate::connect::raw_connection::OutgoingMessage;
use crate::publish::encode;
use crate::publish::sink_state::{JetStreamSink, no_generation};
use crate::publish::stream_check::check_stream;

impl JetStreamSink {
    /// Queues one message in a mode without batches. `chain` mode sends it at once, with the fencing header. The other
    /// modes send it from [`continue_sending`](Self::continue_sending).
    pub(crate) async fn send_unbatched(&mut self, token: u64, message: &Arc<OutboundMessage>) -> Result<(), Fault> {
        let (Some(raw_connection), Some(generation)) = (&mut self.raw_connection, &mut self.generation) else {
            return Err(no_generation());
        };
        let chained = generation.mode == PublisherMode::Chain;
        self.added.clear();
        if chained {
            encode::add_fencing_header(&mut self.added, generation.expected);
        }
        let mut digits = itoa::Buffer::new();
        let reply = digits.format(token);
        let reply_len = generation.prefix.len() + reply.len();
        if let Err(fault) = encode::validate(message, self.added.len(), reply_len, generation.limits) {
            return Err(self.recheck_size_limit(fault).await);
        }
        // Track the message first: once it is published, it may or may not have reached the server.
        generation.in_flight.push(message.clone());
        if chained {
            generation.expected += 1;
            self.barrier.next_out = generation.in_flight.next_token();
            raw_connection.publish(&OutgoingMessage::event(message, (&generation.prefix, reply), &self.added));
        }
        Ok(())
    }

    /// Adds one message to the next batch. In `fast` mode, a full batch is started at once.
    pub(crate) async fn send_in_batch(
        &mut self,
        message: &Arc<OutboundMessage>,
        placement: Placement,
    ) -> Result<(), Fault> {
        let Some(generation) = &mut self.generation else { return Err(no_generation()) };
        let Some((added, reply_len)) = generation.batch_overhead() else { return Err(no_generation()) };
        if let Err(fault) = encode::validate(message, added, reply_len, generation.limits) {
            return Err(self.recheck_size_limit(fault).await);
        }
        generation.in_flight.push(message.clone());
        let full = match (&mut generation.batches, &mut generation.units) {
            (Some(batches), _) => batches.is_full(&generation.in_flight),
            (None, Some(units)) => {
                units.push(message, placement);
                false
            }
            (None, None) => return Err(no_generation()),
        };
        if full {
            self.continue_sending();
        }
        Ok(())
    }

    /// Sends queued messages, unless they must wait for a stream check. Continues the current batch as far as the write
    /// buffer has capacity, or starts the next batch.
    pub(crate) fn continue_sending(&mut self) {
        let (Some(raw_connection), Some(generation)) = (&mut self.raw_connection, &mut self.generation) else { return };
        if generation.ending.is_some() {
            return;
        }
        if self.barrier.needs_check() {
            check_stream(&mut self.barrier, raw_connection, generation, Instant::now());
            if self.barrier.blocks_sending() {
                return;
            }
        }
        let prefix = generation.prefix.as_str();
        // Writes one message of a batch, and returns whether the write buffer has capacity for more.
        let mut send = |message: OutgoingMessage<'_>| {
            raw_connection.publish(&OutgoingMessage { reply: (prefix, message.reply.1), ..message });
            raw_connection.has_capacity()
        };
        match (&mut generation.batches, &mut generation.units) {
            (Some(batches), _) => {
                batches.continue_sending(&generation.in_flight, generation.last_sequence, Instant::now(), send);
            }
            (_, Some(units)) => units.send_ready(&generation.in_flight, Instant::now(), |message| {
                send(message);
            }),
            _ => generation.send_unbatched_queue(&mut self.barrier.next_out, raw_connection),
        }
    }

    /// Requests a message from the stream; `reply` is the end of the reply subject.
    pub(crate) fn request_message(&mut self, sequence: u64, reply: &str) {
        let (Some(raw_connection), Some(generation)) = (&mut self.raw_connection, &self.generation) else { return };
        let subject = format!("{}.STREAM.MSG.GET.{}", self.nats.js_prefix(), self.stream.stream);
        let query = serde_json::json!({ "seq": sequence }).to_string().into();
        let (subject, reply) = (subject.as_str(), (generation.prefix.as_str(), reply));
        raw_connection.publish(&OutgoingMessage {
            subject,
            reply,
            payload: Some(&query),
            ..OutgoingMessage::default()
        });
    }

    /// Asks the server how many messages of the current `fast` batch it has received.
    pub(crate) fn request_progress(&mut self) {
        let (Some(raw_connection), Some(generation)) = (&mut self.raw_connection, &mut self.generation) else { return };
        let request = generation.batches.as_mut().and_then(|batches| batches.progress_request(Instant::now()));
        let Some((subject, reply)) = request else { return };
        let (subject, reply) = (subject.as_str(), (generation.prefix.as_str(), reply.as_str()));
        raw_connection.publish(&OutgoingMessage { subject, reply, ..OutgoingMessage::default() });
    }
}
