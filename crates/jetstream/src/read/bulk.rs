//! Reads many whole messages of a stream, fast and without omitting one.
//!
//! A consumer without acknowledgements sends them over a [`Link`]. Such a consumer does not repeat a lost message, and
//! may run on a replica that is behind. So each delivery must have the next number, and only the stream's leader
//! decides that nothing is left. After any doubt, a new consumer continues behind the last message.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde_json::json;
use tokio::time::{sleep, timeout};
use waljet_event::{Timestamp, headers};
use waljet_fault::{Action, Fault};
use waljet_stream::{Part, Receipt, Selection, places};

use crate::connect::api::{Api, StreamInfo};
use crate::connect::api_error::ApiError;
use crate::connect::client::connect;
use crate::connect::link::{self, Consumed, Link, Outgoing};
use crate::connect::stored::MessageHead;
use crate::options::NatsOptions;
use crate::read::failed;
use crate::{error, subject};

/// A full stream is below `max_bytes` by up to the size of the message that it removed last.
const LARGE_MESSAGE: u64 = 8 << 20;
/// The most messages and bytes of one request. Few messages keep the server's core free for publishers.
/// The server disconnects a client for which 64 MiB are waiting.
const BATCH: u64 = 256;
const BATCH_BYTES: usize = 4 * 1024 * 1024;
/// How long the server keeps a request for messages.
const EXPIRES: Duration = Duration::from_secs(5);
/// How long to wait for any answer.
const SILENCE: Duration = Duration::from_secs(10);
/// After this many attempts without a new message, reading has failed.
const ATTEMPTS: u32 = 5;

/// A message of a stream.
#[derive(Clone, Copy, Debug)]
pub struct StreamMessage<'a> {
    /// Its sequence.
    pub sequence: u64,
    /// When it was stored, by the broker's clock.
    pub stored_at: Option<Timestamp>,
    /// Its subject; `None` if the stream transforms subjects.
    pub subject: Option<&'a [u8]>,
    /// Its header block.
    pub headers: &'a [u8],
    /// Its payload.
    pub payload: &'a [u8],
}

/// Which messages the limits of a stream may have removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Expiry {
    /// Messages that are older than this.
    pub max_age: Option<Duration>,
    /// Events that were committed up to this time, because of the stream's size.
    pub up_to: Option<Timestamp>,
    /// The messages of a subject before this number of newer ones.
    pub per_subject: Option<u64>,
}

/// Reads a stream from front to back.
#[derive(Debug)]
pub struct BulkReader {
    api: Api,
    nats: NatsOptions,
    inbox: String,
    stream: String,
    filters: Vec<String>,
    info: StreamInfo,
    /// All messages before this sequence were read.
    next: u64,
}

/// What to do after a delivery.
enum Then {
    Continue,
    Request,
    Stop,
}

impl BulkReader {
    /// Connects, to read the messages that were published to the subjects of `space`.
    ///
    /// # Errors
    ///
    /// The stream does not exist, or any fault of the connection.
    pub fn open<'a>(nats: &'a NatsOptions, stream: &'a str, space: &'a str) -> BoxFuture<'a, Result<Self, Fault>> {
        Box::pin(async move {
            let client = connect(nats).await?;
            let api = Api::on_client(&client, nats, SILENCE);
            let info = api.stream_info(stream).await.map_err(|error| error.fault("read the stream", stream))?;
            // The server is faster without a filter.
            let is_all = info.config.subjects.iter().all(|subjects| subject::covers(space, subjects));
            let filters =
                if is_all { vec![">".to_owned()] } else { places(space, info.config.subject_transform.as_ref()) };
            let next = info.state.first_seq.max(1);
            Ok(Self {
                api,
                nats: nats.clone(),
                inbox: client.new_inbox(),
                stream: stream.to_owned(),
                filters,
                info,
                next,
            })
        })
    }

    /// Returns whether the stream removes consumed messages. Do not read such a stream: that would consume them.
    #[must_use]
    pub fn removes_consumed(&self) -> bool {
        self.info.removes_consumed()
    }

    /// Returns the sequence at which reading continues.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.next
    }

    /// Reads the stream's last sequence.
    pub async fn last_sequence(&mut self) -> Result<u64, Fault> {
        self.info = self.api.stream_info(&self.stream).await.map_err(|error| self.failed(error))?;
        Ok(self.info.state.last_seq)
    }

    /// Skips the messages that were stored before a time.
    pub fn skip_to(&mut self, time: Timestamp) -> BoxFuture<'_, Result<(), Fault>> {
        Box::pin(async move {
            let is_before = |found: &MessageHead| headers::parse_commit_time(&found.time).is_some_and(|at| at < time);
            let mut high = self.info.state.last_seq + 1;
            while self.next < high {
                let middle = self.next.midpoint(high);
                match self.message_from(middle).await?.filter(is_before) {
                    Some(found) => self.next = found.seq + 1,
                    None => high = middle,
                }
            }
            Ok(())
        })
    }

    /// Finds out which messages the stream's limits may have removed until now.
    pub fn expiry(&mut self) -> BoxFuture<'_, Result<Expiry, Fault>> {
        Box::pin(async move {
            self.last_sequence().await?;
            let StreamInfo { config, state, .. } = &self.info;
            let lost_front = state.first_seq > config.first_seq.max(1);
            let limit = |limit: i64| u64::try_from(limit).ok().filter(|limit| lost_front && *limit > 0);
            // A stream that is below its limits lost its first messages for another reason.
            let sequences = (state.last_seq + 1).saturating_sub(state.first_seq);
            let is_full = limit(config.max_msgs).is_some_and(|most| sequences >= most)
                || limit(config.max_bytes).is_some_and(|most| state.bytes + LARGE_MESSAGE.min(most / 2) >= most);
            let mut up_to = None;
            if is_full && config.discard != "new" {
                let first = self.api.next_head(&self.stream, ">", state.first_seq).await;
                if let Some(first) = first.map_err(|error| self.failed(error))? {
                    // The database's clock may be ahead of the broker's.
                    up_to = headers::parse_commit_time(&first.time).max(first.stored_headers().commit_time);
                }
            }
            let replaces = config.max_msgs_per_subject > 0 && !config.discard_new_per_subject;
            let per_subject = u64::try_from(config.max_msgs_per_subject).ok().filter(|_| replaces);
            Ok(Expiry { max_age: limit(config.max_age).map(Duration::from_nanos), up_to, per_subject })
        })
    }

    /// Reads all further messages up to the sequence `end`.
    ///
    /// # Errors
    ///
    /// A fault of `take`, or the broker fails repeatedly.
    pub async fn read_to(
        &mut self,
        end: u64,
        take: &mut dyn FnMut(&StreamMessage<'_>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let mut failures = 0;
        while self.next <= end {
            let before = self.next;
            let result = self.attempt(end, take).await;
            failures = if self.next > before { 0 } else { failures + 1 };
            match result {
                Err(fault) if fault.action != Action::Retry || failures >= ATTEMPTS => return Err(fault),
                Ok(()) if failures >= ATTEMPTS => {
                    let what = format!("could not read stream {:?}: message {before} did not arrive", self.stream);
                    return Err(Fault::new(error::TIMEOUT, what).hint(error::SILENCE_HINT));
                }
                _ => sleep(Duration::from_secs(failures.into())).await,
            }
        }
        Ok(())
    }

    /// Reads as far as one consumer gets.
    async fn attempt(&mut self, end: u64, take: &mut Take<'_>) -> Result<(), Fault> {
        if self.message_from(self.next).await?.is_none_or(|found| found.seq > end) {
            self.next = end + 1;
            return Ok(());
        }
        let selection = Selection { stream: &self.stream, filters: &self.filters, from: self.next, part: Part::Whole };
        let (consumer, batch) = match self.api.create_consumer(&self.stream, &selection.consumer()).await {
            Ok((consumer, most)) => (consumer, most.min(BATCH)),
            // The maximum of consumers is reached, or this kind is not allowed.
            Err(ApiError::Broker { .. }) => return self.read_singly(end.min(self.next + BATCH), take).await,
            Err(error) => return Err(self.failed(error)),
        };
        let result = self.pull(&consumer, batch, end, take).await;
        // If this fails, the server removes it after a while.
        let _ = self.api.delete_consumer(&self.stream, &consumer).await;
        result
    }

    async fn pull(&mut self, consumer: &str, batch: u64, end: u64, take: &mut Take<'_>) -> Result<(), Fault> {
        let inbox = format!("{}.{consumer}", self.inbox);
        let mut link: Link = Box::pin(link::open(&self.nats, &[])).await?;
        link.subscribe(&inbox, SILENCE).await?;
        let subject = format!("{}.CONSUMER.MSG.NEXT.{}.{consumer}", self.nats.js_prefix(), self.stream);
        let bytes = BATCH_BYTES + link.max_payload;
        let body = json!({ "batch": batch, "max_bytes": bytes, "expires": EXPIRES.as_nanos() as u64 });
        let body = Bytes::from(body.to_string());
        let request = Outgoing { subject: &subject, reply: (&inbox, ""), payload: Some(&body), ..Outgoing::default() };
        link.publish(&request);
        let (mut delivered, mut of_request) = (0, 0);
        loop {
            let then = link.consume(|message: &Consumed<'_>| {
                let Some(Receipt { position, number, pending }) = Receipt::parse(message.reply) else {
                    // A status ends the request. Newer servers send one even after a complete batch.
                    return Ok(match of_request {
                        0 if message.headers.starts_with(b"NATS/1.0 409 Batch Completed") => Then::Continue,
                        0 => Then::Stop,
                        _ => Then::Request,
                    });
                };
                let sequence = position.sequence;
                (delivered, of_request) = (delivered + 1, of_request + 1);
                if number != delivered || !(self.next..=end).contains(&sequence) {
                    return Ok(Then::Stop);
                }
                let stored_at = Some(Timestamp(position.stored_at));
                let Consumed { subject, headers, payload, .. } = *message;
                take(&StreamMessage { sequence, stored_at, subject: self.original(subject), headers, payload })?;
                self.next = sequence + 1;
                Ok::<_, Fault>(match of_request {
                    _ if sequence == end || pending == 0 => Then::Stop,
                    _ if of_request == batch => Then::Request,
                    _ => Then::Continue,
                })
            });
            match then?.transpose()? {
                Some(Then::Continue) => {}
                Some(Then::Request) => {
                    of_request = 0;
                    link.publish(&request);
                }
                Some(Then::Stop) => return Ok(()),
                None => match timeout(SILENCE, link.receive()).await {
                    Ok(received) => received?,
                    Err(_) => return Ok(()),
                },
            }
        }
    }

    async fn read_singly(&mut self, end: u64, take: &mut Take<'_>) -> Result<(), Fault> {
        let requests = self.api.requests();
        loop {
            let selection =
                Selection { stream: &self.stream, filters: &self.filters, from: self.next, part: Part::Whole };
            let found = Box::pin(requests.first(selection)).await.map_err(|refused| failed(refused, &self.stream))?;
            let Some(found) = found.filter(|found| found.position.sequence <= end) else { break };
            let block = found.headers.block() + "\r\n";
            take(&StreamMessage {
                sequence: found.position.sequence,
                stored_at: Some(Timestamp(found.position.stored_at)),
                subject: self.original(found.subject.as_bytes()),
                headers: block.as_bytes(),
                payload: &found.payload,
            })?;
            self.next = found.position.sequence + 1;
        }
        self.next = end + 1;
        Ok(())
    }

    /// Requests the first message at or after a sequence from the leader.
    async fn message_from(&self, sequence: u64) -> Result<Option<MessageHead>, Fault> {
        let mut found = Vec::new();
        for filter in &self.filters {
            found.extend(self.api.next_head(&self.stream, filter, sequence).await.map_err(|error| self.failed(error))?);
        }
        Ok(found.into_iter().min_by_key(|message| message.seq))
    }

    fn original<'a>(&self, subject: &'a [u8]) -> Option<&'a [u8]> {
        self.info.config.subject_transform.is_none().then_some(subject)
    }

    fn failed(&self, error: ApiError) -> Fault {
        error.fault("read the stream", &self.stream)
    }
}

type Take<'a> = dyn FnMut(&StreamMessage<'_>) -> Result<(), Fault> + 'a;
