//! The way of events after the stream: to each consumer and target that wants them.

mod consumers;
mod step;
mod targets;

use std::time::Duration;

use futures_util::future::{join, join_all};
use serde::Serialize;
use tokio::time::timeout;
use waljet_config::Config;
use waljet_fault::{Hint, hint};

pub use self::step::{Step, StepState};
use super::finding::Finding;
use super::names::Names;
use crate::Redaction;
use crate::consumers::Consumers;
use crate::consumers::reading::database_name;
use crate::overview::{Part, durable_consumers};
use crate::problem::why_unread;

/// For each event, so many consumers and so many targets are named that do not want it.
const MOST_PASSING: usize = 20;

/// What has become of an event after the stream.
#[derive(Debug, Default, Serialize)]
pub struct Effects {
    /// The consumers that want it.
    pub consumers: Vec<Step>,
    /// The targets that want it.
    pub targets: Vec<Step>,
    /// Some consumers that do not want it, and some targets that would get an event of its tenant.
    pub passed_over: Vec<PassedOver>,
    /// How many more of those there are.
    pub more_passed_over: usize,
    /// A sentence, if it is in the stream and nobody wants it.
    pub unwanted: Option<String>,
}

/// Why a consumer or target does not get an event.
#[derive(Debug, Serialize)]
pub struct PassedOver {
    /// Which of the two it is.
    pub part: Part,
    /// Its name.
    pub name: String,
    /// Such as the types that it takes.
    pub why: Hint,
    /// Whether it has the type of the event, but has declared it only later.
    #[serde(skip)]
    pub has_type: bool,
}

/// How much time the details may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Thoroughness {
    /// The logs of attempts are read, too.
    OneEvent,
    /// The search has taken some of the time that the page waits.
    List,
}

/// The effects of some events.
pub(super) struct Followed {
    /// One for each event.
    pub(super) effects: Vec<Effects>,
    /// Why some consumers or targets could not be read.
    pub(super) unread: Vec<Hint>,
}

/// What some consumers or targets say, each about the event with an index.
type Reactions = Vec<(usize, Reaction)>;

enum Reaction {
    Wants(Step),
    PassesOver(PassedOver),
    /// So many others pass over it, too.
    MorePassOver(usize),
}

impl Reaction {
    fn passes_over(part: Part, name: &str, why: String) -> Self {
        Self::PassesOver(PassedOver { part, name: name.to_owned(), why: why.into(), has_type: false })
    }
}

/// Asks all consumers and targets about these events. Each server is asked once for all of them.
pub(super) async fn follow(config: &Config, events: &[Finding], thoroughness: Thoroughness) -> Followed {
    let mut followed = Followed { effects: events.iter().map(|_| Effects::default()).collect(), unread: Vec::new() };
    // An event that the stream has lost may still be a dead letter of a consumer.
    if !events.iter().any(Finding::may_have_effects) {
        return followed;
    }
    let (databases, limit) = (Consumers::new(config, None).databases, thoroughness.database_timeout());
    let ask = |database| timeout(limit, Box::pin(consumers::of_database(config, database, events)));
    // Durable consumers and targets read only the relay's stream.
    let is_own = other_stream(events).is_none();
    let others = async {
        if !is_own {
            return None;
        }
        Some(join(Box::pin(durable_consumers(config)), Box::pin(targets::all(config, events, thoroughness))).await)
    };
    let (answers, others) = join(join_all(databases.iter().map(ask)), others).await;
    for (database, answer) in databases.iter().map(database_name).zip(answers) {
        let answer = match answer {
            Ok(answer) => answer.map_err(|fault| why_unread(&fault)),
            Err(_) => Err(format!("no answer within {} s", limit.as_secs()).into()),
        };
        followed.add(Part::Consumer, answer.map_err(|why| hint!("{database}: {}", why)));
    }
    if let Some((durable, of_targets)) = others {
        followed.add(Part::Consumer, durable.map(|stream| consumers::durable(&stream, events)));
        followed.add(Part::Target, of_targets.map_err(|fault| why_unread(&fault)));
    }
    if followed.unread.is_empty() {
        let redaction = Redaction::of(config);
        for (effects, event) in followed.effects.iter_mut().zip(events) {
            let is_unwanted = effects.consumers.is_empty() && effects.targets.is_empty();
            let stored = event.stored().filter(|_| is_unwanted);
            effects.unwanted = stored.map(|stored| unwanted(Names::of(&stored.event, &redaction), is_own));
        }
    }
    followed
}

/// Returns the stream of the events, if it is that of another service.
fn other_stream(events: &[Finding]) -> Option<&str> {
    events.first()?.other_stream.as_deref()
}

fn unwanted(Names { event_type, tenant_id, .. }: Names, is_own: bool) -> String {
    let tenant = tenant_id.map_or_else(|| "without a tenant".to_owned(), |tenant| format!("of tenant {tenant}"));
    let nobody = if is_own { "no consumer and no target" } else { "no consumer of this service" };
    format!("{nobody} wants this event of type {} {tenant}", event_type.unwrap_or_default())
}

impl Followed {
    fn add(&mut self, part: Part, answer: Result<Reactions, Hint>) {
        for (index, reaction) in answer.map_err(|why| self.unread.push(why)).unwrap_or_default() {
            let Effects { consumers, targets, passed_over, more_passed_over, .. } = &mut self.effects[index];
            match reaction {
                Reaction::Wants(step) if part == Part::Target => targets.push(step),
                Reaction::Wants(step) => consumers.push(step),
                Reaction::PassesOver(other) => {
                    let listed = passed_over.iter().filter(|known| known.part == other.part).count();
                    if other.has_type || listed < MOST_PASSING {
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

impl Thoroughness {
    /// Returns how long a database of consumers may take. The page waits a little longer for the whole answer.
    fn database_timeout(self) -> Duration {
        Duration::from_secs(if self == Self::OneEvent { 6 } else { 4 })
    }
}
