//! Pauses a new consumer that has no `start`, if it would run old events. That happens when a handler moves to a worker
//! with another name, or when a new worker that sends mail joins a running service.
//!
//! `waljet.add_consumer` marks such a consumer for a check if the database has an older one. The check runs before the
//! consumer gets a position, so a paused consumer has no owner and reads nothing. Its workers only get replies that say
//! why. The pause ends when a worker declares the consumer with a `start`.

use std::pin::pin;

use async_nats::Client;
use futures_util::StreamExt;
use serde::Deserialize;
use tokio::sync::watch;
use waljet_engine::database::{EventDisposition, RECENT_MICROS, Subscription, TypeRange};
use waljet_engine::error::{BROKER, DATABASE, REMOVED};
use waljet_engine::protocol::DispatcherResponse;
use waljet_engine::sql::{Pool, Row, SqlError, error_text};
use waljet_engine::ticks;
use waljet_fault::Fault;
use waljet_stream::Broker;
use waljet_stream::reader::Stream;

use super::hints::{PAUSED_WITHOUT_START, start_hint};
use super::remote::TICK_INTERVAL;
use super::transport::try_publish;
use super::{DeclaredConsumer, Role};
use crate::backfill::{EarlierEvent, Scan};

/// The value of `waljet.consumer_declaration.start_check`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum StartCheck {
    /// No dispatcher has looked for old events yet.
    Due,
    /// There are some.
    Paused,
}

/// What is needed to check a new consumer, and to answer its workers.
pub(super) struct FirstStart<'a, P> {
    pub(super) consumer: watch::Receiver<DeclaredConsumer>,
    /// If not, the consumer starts without a check, even if another dispatcher has paused it.
    pub(super) may_pause: bool,
    pub(super) database: &'a P,
    pub(super) broker: &'a Broker,
    pub(super) client: &'a Client,
    pub(super) role: &'a watch::Sender<Role>,
}

impl<P: Pool> FirstStart<'_, P> {
    /// Returns when the consumer may get a position.
    pub(super) async fn wait(self) -> Result<(), Fault> {
        let declared = self.consumer.borrow().clone();
        let failed = |cause| Fault::new(BROKER, "could not subscribe to the requests of workers").cause(cause);
        let mut requests = self.client.subscribe(declared.subject.clone()).await.map_err(failed)?;
        let mut consumer = self.consumer.clone();
        let mut is_checking = declared.start_check == Some(StartCheck::Due) || !self.may_pause;
        let mut check = pin!(self.check(&declared));
        let mut ticks = ticks(TICK_INTERVAL);
        while consumer.borrow().awaits_start() {
            tokio::select! {
                is_paused = &mut check, if is_checking => {
                    if !is_paused? {
                        break;
                    }
                    is_checking = false;
                }
                Some(request) = requests.next() => {
                    let Some(worker) = request.reply else { continue };
                    let error = (!is_checking).then(|| explanation(&consumer.borrow().name));
                    // Without an owner, only their repeated declarations show commands that workers are running.
                    let reply = DispatcherResponse::<()> { declare: error.is_some(), error, ..DispatcherResponse::new(Vec::new()) };
                    try_publish(self.client.publish(worker, reply.encode(std::iter::empty())));
                }
                _ = ticks.tick() => drop(self.role.send_replace(if is_checking { Role::Starting } else { Role::Paused })),
                Ok(()) = consumer.changed() => {}
            }
        }
        self.role.send_replace(Role::Starting);
        Ok(())
    }

    /// Looks for old events, stores the result, and returns whether the consumer is paused.
    async fn check(&self, declared: &DeclaredConsumer) -> Result<bool, Fault> {
        let is_paused = self.may_pause
            && self.has_old_events(&self.subscription(&declared.name).await?, declared.declared_at).await?;
        // Meanwhile, a worker may have chosen a start.
        let statement = format!(
            "UPDATE waljet.consumer_declaration SET start_check = {} WHERE name = $1 AND start_check IS NOT NULL",
            if is_paused { "'paused'" } else { "NULL" }
        );
        self.query(&statement, &declared.name).await?;
        if is_paused {
            tracing::warn!(hint = %start_hint(&declared.name).printed(), "the consumer {PAUSED_WITHOUT_START}");
        }
        Ok(is_paused)
    }

    async fn subscription(&self, name: &str) -> Result<Subscription, Fault> {
        let statement = format!(
            "SELECT {}, {} FROM waljet.consumer_declaration d LEFT JOIN waljet.consumer_position p ON false
            WHERE d.name = $1",
            Subscription::expression(|_| true, "false"),
            Subscription::OF_OTHERS
        );
        let removed = || Fault::new(REMOVED, format!("consumer {name:?} was removed from the database"));
        let row = self.query(&statement, name).await?.pop().ok_or_else(removed)?;
        let decode = || -> Result<_, SqlError> {
            let own = Subscription::decode(&row.get::<String>(0)?).map_err(SqlError::of)?;
            Ok(Subscription { of_others: serde_json::from_str(&row.get::<String>(1)?).map_err(SqlError::of)?, ..own })
        };
        decode().map_err(|error| database_fault(&error))
    }

    async fn has_old_events(&self, subscription: &Subscription, declared_at: i64) -> Result<bool, Fault> {
        let seen = self.broker.inspect_for_new_reader().await.map_err(|refused| refused.fault("look at the stream"))?;
        let stream = Stream::of(self.broker.clone(), seen.created);
        let wanted: Vec<TypeRange> = subscription.types.iter().map(|own| own.range.clone()).collect();
        let mut scan = Scan::open(&stream, subscription, &wanted, 0..seen.last.sequence).await?;
        while let Some(events) = scan.next().await? {
            if events.iter().any(|event| needs_decision(subscription, declared_at, event)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn query(&self, statement: &str, name: &str) -> Result<Vec<Row>, Fault> {
        let parameters = [name.to_owned()];
        let mut connection = self.database.dedicated().await.map_err(|error| database_fault(&error))?;
        connection.rows(statement, &parameters).await.map_err(|error| database_fault(&error))
    }
}

/// Returns whether a consumer that was declared at a time must not get this event without a decision.
fn needs_decision<M>(subscription: &Subscription, declared_at: i64, event: &EarlierEvent<M>) -> bool {
    let age = declared_at.saturating_sub(event.time.at);
    age > 0
        && subscription.disposition(&event.facts()) == EventDisposition::Wanted
        && (age > RECENT_MICROS || subscription.is_shared(&event.arrived.kind))
}

/// Returns the text that the workers log.
fn explanation(consumer: &str) -> String {
    format!("consumer {consumer:?} {PAUSED_WITHOUT_START}; {}", start_hint(consumer).plain())
}

fn database_fault(error: &SqlError) -> Fault {
    Fault::new(DATABASE, format!("could not check a new consumer for old events: {}", error_text(error)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_earlier_event_needs_a_decision_if_it_is_old_or_another_consumer_has_its_type() {
        let declared_at = 10 * RECENT_MICROS;
        let subscription = Subscription { of_others: vec!["*.created".into()], ..Subscription::of_types(["order.*"]) };
        let cases = [
            ("order.created", 1, true),
            ("order.created", 0, false),
            ("order.paid", RECENT_MICROS, false),
            ("order.paid", RECENT_MICROS + 1, true),
            ("user.created", RECENT_MICROS + 1, false),
        ];
        for (kind, age, expected) in cases {
            let event = EarlierEvent::of_kind(kind, declared_at - age);
            assert_eq!(needs_decision(&subscription, declared_at, &event), expected, "{kind}, {age}");
        }
    }
}
