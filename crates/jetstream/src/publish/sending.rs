//! Sends messages over the connection, without or with batches.

use std::sync::Arc;

use tokio::time::Instant;
use waljet_fault::Fault;
use waljet_pipeline::{OutboundMessage, Placement, PublisherMode};

use crate::connect::link::Outgoing;
use crate::publish::encode;
use crate::publish::lane::{JetStreamSink, no_generation};
use crate::publish::stream_check::check_stream;

impl JetStreamSink {
    /// Takes one message for a mode without batches. In mode `chain` it is sent at once, otherwise when it is ready.
    pub(crate) async fn send_alone(&mut self, token: u64, message: &Arc<OutboundMessage>) -> Result<(), Fault> {
        let (Some(link), Some(generation)) = (&mut self.link, &mut self.generation) else {
            return Err(no_generation());
        };
        let chained = generation.mode == PublisherMode::Chain;
        self.added.clear();
        if chained {
            encode::expect(&mut self.added, generation.expected);
        }
        let mut digits = itoa::Buffer::new();
        let reply = digits.format(token);
        let reply_len = generation.prefix.len() + reply.len();
        if let Err(fault) = encode::check(message, self.added.len(), reply_len, generation.limits) {
            return Err(self.refused(fault).await);
        }
        // This comes first: after the next step, it is unknown whether the message was sent.
        generation.in_flight.push(message.clone());
        if chained {
            generation.expected += 1;
            self.guard.next_out = generation.in_flight.next_token();
            link.publish(&Outgoing::event(message, (&generation.prefix, reply), &self.added));
        }
        Ok(())
    }

    /// Adds one message to those that it is sent together with; a batch of mode `fast` begins when it is full.
    pub(crate) async fn send_in_batch(
        &mut self,
        message: &Arc<OutboundMessage>,
        placement: Placement,
    ) -> Result<(), Fault> {
        let Some(generation) = &mut self.generation else { return Err(no_generation()) };
        let Some((added, reply_len)) = generation.batched() else { return Err(no_generation()) };
        if let Err(fault) = encode::check(message, added, reply_len, generation.limits) {
            return Err(self.refused(fault).await);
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

    /// Sends the rest of the current batch, as far as there is space. Starts the next batch or unit if possible.
    pub(crate) fn continue_sending(&mut self) {
        let (Some(link), Some(generation)) = (&mut self.link, &mut self.generation) else { return };
        if generation.ending.is_some() {
            return;
        }
        if self.guard.wants() {
            check_stream(&mut self.guard, link, generation, Instant::now());
            if self.guard.waits() {
                return;
            }
        }
        let prefix = generation.prefix.as_str();
        let mut send = |message: Outgoing<'_>| {
            link.publish(&Outgoing { reply: (prefix, message.reply.1), ..message });
            link.has_room()
        };
        match (&mut generation.batches, &mut generation.units) {
            (Some(batches), _) => {
                batches.continue_sending(&generation.in_flight, generation.last_sequence, Instant::now(), send);
            }
            (_, Some(units)) => units.begin(&generation.in_flight, Instant::now(), |message| {
                send(message);
            }),
            _ => generation.send_singly(&mut self.guard.next_out, link),
        }
    }

    /// Requests a message from the stream; `reply` is the end of the reply subject.
    pub(crate) fn request_message(&mut self, sequence: u64, reply: &str) {
        let (Some(link), Some(generation)) = (&mut self.link, &self.generation) else { return };
        let subject = format!("{}.STREAM.MSG.GET.{}", self.nats.js_prefix(), self.stream.stream);
        let query = serde_json::json!({ "seq": sequence }).to_string().into();
        let (subject, reply) = (subject.as_str(), (generation.prefix.as_str(), reply));
        link.publish(&Outgoing { subject, reply, payload: Some(&query), ..Outgoing::default() });
    }

    /// Asks for the progress of the batch.
    pub(crate) fn request_progress(&mut self) {
        let (Some(link), Some(generation)) = (&mut self.link, &mut self.generation) else { return };
        let request = generation.batches.as_mut().and_then(|batches| batches.progress_request(Instant::now()));
        let Some((subject, reply)) = request else { return };
        let (subject, reply) = (subject.as_str(), (generation.prefix.as_str(), reply.as_str()));
        link.publish(&Outgoing { subject, reply, ..Outgoing::default() });
    }
}
