//! The second step of `waljet trace`: finds the state of events in each consumer and webhook target (their "effects").
//!
//! `follow` asks each consumer database, NATS's durable consumers and the targets concurrently. Each either wants an
//! event and reports an `EffectStep`, or "passes over" it and says why.

mod consumers;
mod step;
mod targets;

use std::time::Duration;

use futures_util::future::{join, join_all};
use serde::Serialize;
use tokio::time::timeout;
use waljet_config::Config;
use waljet_fault::{Hint, hint};

pub use self::step::{EffectStep, StepState};
use super::finding::FoundEvent;
use super::names::EventNames;
use crate::Redaction;
use crate::consumers::Consumers;
use crate::consumers::reader::database_name;
use crate::overview::{SystemPart, durable_consumers};
use crate::problem::explain_read_failure;

/// The maximum number of consumers, and of targets, that are listed as not wanting an event.
const MAX_PASSED_OVER_LISTED: usize = 20;

/// What has become of an event after the stream.
#[derive(Debug, Default, Serialize)]
pub struct Effects {
    /// The consumers that want the event.
    pub consumers: Vec<EffectStep>,
    /// The targets that want the event.
    pub targets: Vec<EffectStep>,
    /// Some consumers that do not want the event, and some targets of its tenant that do not want it.
    pub passed_over: Vec<PassedOver>,
    /// How many more consumers and targets do not want the event.
    pub more_passed_over: usize,
    /// An explanation, if the event is in the stream but nobody wants it.
    pub unwanted: Option<String>,
}

/// Why a consumer or target does not get an event.
#[derive(Debug, Serialize)]
pub struct PassedOver {
    /// Whether this is a consumer or a target.
    pub part: SystemPart,
    /// The name of the consumer or target.
    pub name: String,
    /// The reason, such as the types to which it subscribes.
    pub why: Hint,
    /// Whether the consumer subscribes to the event's type, but declared it only later.
    #[serde(skip)]
    pub has_type: bool,
}

/// How much detail is read, and how long that may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TraceDepth {
    /// For a single event. The logs of delivery attempts are read too.
    OneEvent,
    /// For a list. The timeout is shorter, because the status page limits the whole request, including the search.
    List,
}

/// The effects of some events.
pub(super) struct Followed {
    /// One for each event.
    pub(super) effects: Vec<Effects>,
    /// Why some consumers or targets could not be read.
    pub(super) unread: Vec<Hint>,
}

/// The reactions of consumers or targets, each with the index of its event.
type Reactions = Vec<(usize, Reaction)>;

/// What one consumer or target does with an event.
enum Reaction {
    Wants(EffectStep),
    PassesOver(PassedOver),
    /// This many further consumers or targets do not want the event.
    MorePassOver(usize),
}

impl Reaction {
    fn passes_over(part: SystemPart, name: &str, why: String) -> Self {
        Self::PassesOver(PassedOver { part, name: name.to_owned(), why: why.into(), has_type: false })
    }
}

/// Asks all consumers and targets about these events. Each server is asked once for all of them.
pub(super) async fn follow(config: &Config, events: &[FoundEvent], depth: TraceDepth) -> Followed {
    let mut followed = Followed { effects: events.iter().map(|_| Effects::default()).collect(), unread: Vec::new() };
    // Ask nobody if no event has reached the stream. One that the stream has since lost still counts, because it may be
    // a dead letter of a consumer.
    if !events.iter().any(FoundEvent::may_have_effects) {
        return followed;
    }
    let (databases, limit) = (Consumers::new(config, None).databases, depth.database_timeout());
    let ask = |database| timeout(limit, Box::pin(consumers::of_database(config, database, events)));
    // Durable consumers and targets read only the relay's stream.
    let is_relay_stream = other_stream(events).is_none();
    let others = async {
        if !is_relay_stream {
            return None;
        }
        Some(join(Box::pin(durable_consumers(config)), Box::pin(targets::all(config, events, depth))).await)
    };
    let (responses, others) = join(join_all(databases.iter().map(ask)), others).await;
    for (database, response) in databases.iter().map(database_name).zip(responses) {
        let response = match response {
            Ok(response) => response.map_err(|fault| explain_read_failure(&fault)),
            Err(_) => Err(format!("no response within {} s", limit.as_secs()).into()),
        };
        followed.add(SystemPart::Consumer, response.map_err(|why| hint!("{database}: {}", why)));
    }
    if let Some((durable, target_reactions)) = others {
        followed.unread.extend(durable.as_ref().ok().and_then(|stream| stream.unread.clone()));
        followed.add(SystemPart::Consumer, durable.map(|stream| consumers::durable(&stream, events)));
        followed.add(SystemPart::Target, target_reactions.map_err(|fault| explain_read_failure(&fault)));
    }
    if followed.unread.is_empty() {
        let redaction = Redaction::of(config);
        for (effects, event) in followed.effects.iter_mut().zip(events) {
            let is_unwanted = effects.consumers.is_empty() && effects.targets.is_empty();
            let stored = event.stored().filter(|_| is_unwanted);
            effects.unwanted =
                stored.map(|stored| unwanted(EventNames::of(&stored.event, &redaction), is_relay_stream));
        }
    }
    followed
}

/// Returns the stream of the events, if it belongs to another service.
fn other_stream(events: &[FoundEvent]) -> Option<&str> {
    events.first()?.other_stream.as_deref()
}

/// Returns the explanation for an event that nobody wants. `is_relay_stream` says whether it is in the relay's stream.
fn unwanted(EventNames { event_type, tenant_id, .. }: EventNames, is_relay_stream: bool) -> String {
    let tenant = tenant_id.map_or_else(|| "without a tenant".to_owned(), |tenant| format!("of tenant {tenant}"));
    let nobody = if is_relay_stream { "no consumer and no target" } else { "no consumer of this service" };
    format!("{nobody} wants this event of type {} {tenant}", event_type.unwrap_or_default())
}

impl Followed {
    /// Merges the reactions from one source into the effects, or records why that source could not be read.
    fn add(&mut self, part: SystemPart, response: Result<Reactions, Hint>) {
        for (index, reaction) in response.map_err(|why| self.unread.push(why)).unwrap_or_default() {
            let Effects { consumers, targets, passed_over, more_passed_over, .. } = &mut self.effects[index];
            match reaction {
                Reaction::Wants(step) if part == SystemPart::Target => targets.push(step),
                Reaction::Wants(step) => consumers.push(step),
                Reaction::PassesOver(other) => {
                    let listed = passed_over.iter().filter(|known| known.part == other.part).count();
                    if other.has_type || listed < MAX_PASSED_OVER_LISTED {
                        passed_over.push(other);
                    } else {
                        *more_passed_over += 1;
                    }
                }
                Reaction::MorePassOver(count) => *more_passed_over += count,
            }
        }
    }
}

impl TraceDepth {
    /// Returns the timeout for one consumer database. The status page waits slightly longer for the whole response.
    fn database_timeout(self) -> Duration {
        Duration::from_secs(if self == Self::OneEvent { 6 } else { 4 })
    }
}
