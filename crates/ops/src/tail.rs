//! `waljet tail`: follows the stream, and reports events as they arrive.
//!
//! It reads without a durable consumer, filters by subject, type and aggregate, and reconnects after a lost connection.
//! With the built-in NATS server of `waljet serve`, older events are read from the outbox table. Sequences that can no
//! longer be read, because they have expired or their rows are gone, are "absent", and are reported as left out.

mod fields;

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::poll_immediate;
use serde::Serialize;
use tokio::time::sleep;
use waljet_event::{Timestamp, headers, pasted};
use waljet_fault::Remedy::StartRelay;
use waljet_fault::{Action, Fault, hint};
use waljet_jetstream::find_time;
use waljet_job::{Failure, Job, Reporter, Shutdown};
use waljet_relay::RelayOptions;
use waljet_relay::journal::kept_events;
use waljet_stream::Message;
use waljet_stream::reader::{Absence, Absent, Record, Stream};

pub use self::fields::Fields;
pub(crate) use self::fields::Templates;
use crate::Redaction;
use crate::type_filter::{check_type, names_type};

/// The delay before reconnecting after a lost connection.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// How many events, or bytes of payloads, are collected at most while further messages are ready to be read.
const BATCH_EVENTS: usize = 64;
const BATCH_BYTES: u64 = 64 << 10;

/// Where to begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Begin {
    /// Begin with this many of the messages that are already in the stream.
    Last(u64),
    /// Begin with the first event that was committed at this time or later.
    Since(Timestamp),
}

/// Which events are wanted.
#[derive(Debug)]
pub struct TailRequest {
    /// Where to begin.
    pub begin: Begin,
    /// A filter of subjects.
    pub subject: Option<String>,
    /// An aggregate, such as `order/42` or `42`.
    pub aggregate: Option<String>,
    /// The type of the events.
    pub event_type: Option<String>,
    /// Stop after this number of events.
    pub count: Option<u64>,
    /// What is hidden. With `None`, headers and payload stay as they were sent.
    pub redaction: Option<Redaction>,
}

/// One event.
#[derive(Debug, Serialize)]
pub struct TailedEvent {
    /// The stream sequence.
    pub sequence: u64,
    /// The subject.
    pub subject: String,
    /// The event's fields, as derived from the headers and the subject.
    #[serde(flatten)]
    pub fields: Fields,
    commit_time: Option<String>,
    position: Option<String>,
    /// The name of the replay run, if the message is a replayed copy.
    pub replay: Option<String>,
    /// The values of a repeated header are joined with commas.
    headers: BTreeMap<String, String>,
    /// `None` if it is not UTF-8.
    pub payload: Option<String>,
    payload_base64: Option<String>,
    /// The ranges that could not be read since the previous event. They may contain matching events.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub left_out: Vec<Absent>,
    /// The size of the payload.
    #[serde(skip)]
    pub bytes: u64,
}

/// Passes the matching events to `show`, until the requested count is reached or the process shuts down. Events that
/// arrive together are passed together, but none waits for another.
pub fn tail<'a>(
    relay: &'a RelayOptions,
    request: TailRequest,
    mut shutdown: Shutdown,
    reporter: &'a dyn Reporter,
    show: &'a mut dyn FnMut(&[TailedEvent]) -> Result<(), Failure>,
) -> Job<'a, ()> {
    Box::pin(async move {
        if let Some(warning) = check_type(request.event_type.as_deref())? {
            reporter.remark(&warning);
        }
        let templates = Templates::new(relay);
        let stream = relay.stream.stream.as_str();
        let client = waljet_jetstream::connect(&relay.nats).await?;
        let mut events = kept_events(relay, &client, u64::MAX).await?;
        let from = request.begin.find(&mut events).await?;
        if events.bounds.sequences().is_empty() {
            reporter.advise(&hint!(
                "stream {stream:?} is empty: waiting for the first event; it arrives when {} is running and a \
                 transaction with an event is committed",
                StartRelay
            ));
        }
        if let Some(subject) = request.subject.as_deref() {
            events = events.with_subjects(subject);
        }
        let mut records = events.follow(from);
        let mut left_out = Vec::new();
        let mut shown_count = 0;
        // These flags keep each of the two remarks below from being repeated.
        let (mut is_disconnected, mut has_warned) = (false, false);
        let (mut batch, mut bytes) = (Vec::new(), 0);
        let mut draining = pin!(shutdown.draining());
        while request.count.is_none_or(|count| shown_count < count) {
            let mut next = pin!(records.next());
            let is_full = batch.len() >= BATCH_EVENTS || bytes >= BATCH_BYTES;
            let ready = if batch.is_empty() || is_full { None } else { poll_immediate(&mut next).await };
            if !batch.is_empty() && !matches!(ready, Some(Ok(Some(Record::Message(_))))) {
                show(&batch)?;
                batch.clear();
                bytes = 0;
            }
            let next = match ready {
                Some(next) => next,
                None => tokio::select! {
                    biased;
                    () = &mut draining => break,
                    next = next => next,
                },
            };
            let record = match next {
                Err(fault) if fault.action == Action::Retry => {
                    if !is_disconnected {
                        is_disconnected = true;
                        reporter.remark(&format!("waiting: {}", fault.summary()));
                    }
                    tokio::select! {
                        () = &mut draining => break,
                        () = sleep(RECONNECT_DELAY) => continue,
                    }
                }
                next => next?,
            };
            is_disconnected = false;
            let message = match record {
                // A message with this header is a delete marker of NATS, and not an event.
                Some(Record::Message(message)) if message.headers.get(headers::MARKER_REASON).is_none() => message,
                Some(Record::Absent(absent)) => {
                    record_absent_range(&mut left_out, absent, reporter);
                    continue;
                }
                _ => continue,
            };
            let fields = templates.read(&message);
            if request.matches(&fields) {
                let left_out = std::mem::take(&mut left_out);
                batch.push(TailedEvent { left_out, ..TailedEvent::new(&message, fields, request.redaction.as_ref()) });
                bytes += message.payload.len() as u64;
                shown_count += 1;
            } else if request.lacks_field(&fields) && !has_warned {
                has_warned = true;
                reporter.remark(
                    "skipped messages whose headers and subject do not contain the type or aggregate: set \
                     headers.aggregate_type = true and headers.event_type = true, or use --subject",
                );
            }
        }
        records.close().await;
        show(&batch)
    })
}

/// Records an unreadable range, which the next event carries in `left_out`. Also reports it at once, because no further
/// event may arrive. A range with the same reason as a recorded one only extends that one.
fn record_absent_range(
    left_out: &mut Vec<Absent>,
    absent @ Absent { from, to, reason }: Absent,
    reporter: &dyn Reporter,
) {
    if let Some(earlier) = left_out.iter_mut().find(|earlier| earlier.reason == reason) {
        earlier.to = to;
        return;
    }
    left_out.push(absent);
    reporter.remark(&match reason {
        Absence::RowsGone => {
            format!("events from sequence {from} on are left out: their rows are gone from the outbox")
        }
        _ => format!("earlier events may be left out: those up to sequence {to} are no longer kept"),
    });
}

impl Begin {
    /// Returns the first sequence to read. If expired events may also match, returns 1, so that the reader reports them
    /// as left out.
    async fn find(self, events: &mut Stream) -> Result<u64, Fault> {
        match self {
            Self::Last(count) => {
                let after = events.bounds.last.saturating_sub(count);
                events.measure(after).await?;
                Ok(events.bounds.first.max(after + 1))
            }
            Self::Since(time) => {
                events.measure(0).await?;
                let found = Box::pin(find_time(events, time)).await?;
                Ok(if found.may_lack_earlier { 1 } else { found.sequence })
            }
        }
    }
}

impl TailRequest {
    /// Whether an event matches the filters.
    fn matches(&self, fields: &Fields) -> bool {
        let [aggregate_type, event_type] =
            [&fields.aggregate_type, &fields.event_type].map(|field| field.as_deref().map(str::as_bytes));
        let has_aggregate = |wanted: &str| match (&fields.aggregate_type, &fields.aggregate_id) {
            (_, None) => false,
            (None, Some(id)) => pasted::is_id(wanted, id),
            (Some(kind), Some(id)) => {
                pasted::is_aggregate(wanted, (kind, id), fields.event_type.as_deref().unwrap_or_default())
            }
        };
        self.event_type.as_deref().is_none_or(|wanted| names_type(wanted, aggregate_type, event_type))
            && self.aggregate.as_deref().is_none_or(has_aggregate)
    }

    /// Whether a filter needs a field that neither the headers nor the subject contain.
    fn lacks_field(&self, fields: &Fields) -> bool {
        let lacks_aggregate =
            |wanted: &str| fields.aggregate_id.is_none() || wanted.contains('/') && fields.aggregate_type.is_none();
        self.event_type.is_some() && fields.event_type.is_none()
            || self.aggregate.as_deref().is_some_and(lacks_aggregate)
    }
}

impl TailedEvent {
    /// Describes a message. Without a redaction, its headers and its payload stay as they were sent.
    pub fn new(message: &Message, fields: Fields, redaction: Option<&Redaction>) -> Self {
        let mut all = BTreeMap::<String, String>::new();
        for (name, sent) in message.headers.iter() {
            let value = redaction.map_or_else(|| sent.to_owned(), |of| of.header(name, &headers::decoded(sent)));
            all.entry(name.to_owned()).and_modify(|before| *before += &format!(", {value}")).or_insert(value);
        }
        let own = |name| message.headers.get(name).map(str::to_owned);
        let payload = std::str::from_utf8(&message.payload).ok();
        let payload =
            payload.map(|text| redaction.map_or_else(|| text.into(), |of| of.payload_text(text)).into_owned());
        Self {
            sequence: message.position.sequence,
            subject: message.subject.clone(),
            fields: if let Some(redaction) = redaction { fields.without_hidden(redaction) } else { fields },
            commit_time: own(headers::COMMIT_TIME),
            position: own(headers::POSITION).or_else(|| own(headers::REPLAY_POSITION)),
            replay: own(headers::REPLAY),
            headers: all,
            payload_base64: payload.is_none().then(|| STANDARD.encode(&message.payload)),
            payload,
            left_out: Vec::new(),
            bytes: message.payload.len() as u64,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_chosen_by_type_and_aggregate() {
        let own = |text: &str| Some(text.to_owned());
        let fields = |event_type| Fields { id: None, aggregate_type: own("a"), aggregate_id: own("4"), event_type };
        let all = || TailRequest {
            begin: Begin::Last(0),
            subject: None,
            aggregate: None,
            event_type: None,
            count: None,
            redaction: None,
        };
        let by_type = TailRequest { event_type: own("b"), ..all() };
        assert!(by_type.matches(&fields(own("b"))) && !by_type.matches(&fields(own("c"))));
        assert!(by_type.lacks_field(&fields(None)) && !by_type.lacks_field(&fields(own("c"))));
        assert!(TailRequest { aggregate: own("a/4"), ..all() }.matches(&fields(None)));
        assert!(TailRequest { aggregate: own("4"), ..all() }.matches(&fields(None)));
        assert!(!TailRequest { aggregate: own("a/5"), ..all() }.matches(&fields(None)));
    }
}
