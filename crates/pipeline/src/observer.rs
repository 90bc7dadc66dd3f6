//! Reports each event when its delivery has ended. Traces are made from these reports.

use std::fmt::Debug;

use tokio::time::Instant;
use waljet_event::Timestamp;
use waljet_fault::Fault;

use crate::OutboundMessage;
use crate::delivery::window::WindowEntry;

/// Receives each event when its delivery has ended.
///
/// It is called for every event in the path of the data, so it must neither wait nor take long. Its failures have no
/// effect on the events.
pub trait Observer: Debug + Send + Sync {
    /// Receives one event.
    fn ended(&self, delivery: &DeliveryReport<'_>);
}

/// The delivery of an event: it was stored in the stream, or rejected permanently.
///
/// An event that cannot become a message is not reported, nor one that an earlier process has stored.
#[derive(Clone, Copy, Debug)]
pub struct DeliveryReport<'a> {
    /// The event, with the time of its commit.
    pub message: &'a OutboundMessage,
    /// When it was received.
    pub received: Timestamp,
    /// When it was last sent; `None` if it was rejected before that.
    pub published: Option<Timestamp>,
    /// When it was acknowledged, found in the stream after its acknowledgement was lost, or became a dead letter.
    pub ended: Timestamp,
    /// How often it was sent.
    pub attempts: u32,
    /// Why it became a dead letter.
    pub refused: Option<&'a Fault>,
}

/// Reports an event whose delivery has ended. `at` and `ended` are the current time on the monotonic and the wall
/// clock.
pub(crate) fn report(observer: &dyn Observer, entry: &WindowEntry, (at, ended): (Instant, Timestamp)) {
    // This process has neither sent nor rejected the event. An earlier one stored it, and may have reported it.
    if entry.attempts == 0 && entry.refusal.is_none() {
        return;
    }
    let Some(message) = &entry.message else { return };
    let wall_clock_time = |then: Instant| {
        let micros = i64::try_from(at.duration_since(then).as_micros()).unwrap_or(i64::MAX);
        Timestamp(ended.0.saturating_sub(micros))
    };
    observer.ended(&DeliveryReport {
        message,
        received: wall_clock_time(entry.received_at),
        published: entry.sent_at.map(wall_clock_time),
        ended,
        attempts: entry.attempts,
        refused: entry.refusal.as_ref().map(|refusal| &refusal.fault),
    });
}
