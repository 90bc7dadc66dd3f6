//! Changes the settings that operators control for a consumer: its stream, the database role that may work for it, and
//! the start times of its event types.
//!
//! A declared type applies to the events committed at or after its start time (`since`), and also to all events after
//! the sequence `counts_after`, if that is set. A type is *unsure* (`unsure_until = since`) if the database may have
//! been restored, and may so have lost an earlier declaration of the type. An operator then has to decide whether the
//! type applies to older events.

use waljet_event::Timestamp;
use waljet_fault::Fault;
use waljet_postgres::sql::{quote_literal, timestamptz};

use super::skipping::without_passed_skips;
use super::{ConsumerRow, ConsumerTables};

/// Where a consumer continues in another stream.
#[derive(Clone, Copy, Debug)]
pub struct NewPosition<'a> {
    /// The stream.
    pub stream: &'a str,
    /// When the stream was created.
    pub created: Timestamp,
    /// The consumer reads the messages after this sequence.
    pub sequence: u64,
    /// When the stream stored the message with that sequence, if it still has it.
    pub stored_at: Option<Timestamp>,
}

impl ConsumerTables {
    /// Sets the stream of a consumer that has no position in another stream.
    pub async fn name_stream(&self, name: &str, stream: &str) -> Result<(), Fault> {
        let sql = "UPDATE waljet.consumer_declaration SET stream = $2 WHERE name = $1";
        self.query("set the stream", sql, &[&name, &stream], |_| Ok(())).await.map(drop)
    }

    /// Lets a consumer of workers read another stream. Its waiting events and dead letters stay.
    ///
    /// Incrementing the epoch fences off a running dispatcher, as a takeover does.
    ///
    /// # Errors
    ///
    /// Any error of the connection or the statements. Nothing is changed then.
    pub async fn move_to(self, consumer: &ConsumerRow, to: NewPosition<'_>) -> Result<(), Fault> {
        let id = consumer.id;
        let name = quote_literal(&consumer.name);
        let stream = quote_literal(to.stream);
        let created = to.created.0;
        let sequence = to.sequence;
        let stored_at = to.stored_at.map_or(0, |time| time.0);
        // Store the new position, and clear everything that refers to the old stream: sequences, gaps (possible losses
        // of events), and accepted runs of `waljet replay`. Clearing `backend` lets any dispatcher take over at once.
        let statements = format!(
            "UPDATE waljet.consumer SET epoch = epoch + 1, stream = {stream}, stream_created = {created} WHERE id = {id};
            UPDATE waljet.consumer_position SET backend = NULL, done_to = {sequence}, stored_at = {stored_at}
                WHERE consumer = {id};
            DELETE FROM waljet.consumer_done WHERE consumer = {id};
            UPDATE waljet.consumer_event SET sequence = NULL WHERE consumer = {id};
            UPDATE waljet.consumer_discarded SET sequence = NULL WHERE consumer = {id};
            UPDATE waljet.consumer_dispatch SET gap = NULL WHERE consumer = {id};
            UPDATE waljet.consumer_type SET counts_after = NULL, unsure_until = NULL WHERE name = {name};
            UPDATE waljet.consumer_declaration SET stream = {stream}, accepted_gaps = '{{}}', replays = '{{}}'
                WHERE name = {name}"
        );
        self.execute_exclusively("move", consumer, &statements).await
    }

    /// Lets only a role and its members work for a consumer. `None` removes the restriction.
    pub async fn bind(&self, name: &str, role: Option<&str>) -> Result<(), Fault> {
        let sql = "UPDATE waljet.consumer_declaration SET bound_role = $2 WHERE name = $1";
        self.query("bind the consumer", sql, &[&name, &role], |_| Ok(())).await.map(drop)
    }

    /// Returns whether the server has a role with exactly this name.
    pub async fn has_role(&self, role: &str) -> Result<bool, Fault> {
        let sql = "SELECT FROM pg_roles WHERE rolname::text = $1";
        Ok(!self.query("look for the role", sql, &[&role], |_| Ok(())).await?.is_empty())
    }

    /// Records an operator's decision about the unsure types. If the database `was_restored`, they apply to all events
    /// after the consumer's position. Otherwise they are new, and keep their start times. `unsure_until` stays set,
    /// so that no automatic backfill overrules the decision.
    pub async fn decide_unsure_types(&self, name: &str, was_restored: bool) -> Result<(), Fault> {
        let sql = "
            UPDATE waljet.consumer_type t SET unsure_until = '-infinity',
                counts_after = CASE WHEN $2 THEN p.done_to END,
                since = CASE WHEN NOT $2 THEN since
                    ELSE least(since, timestamptz '2000-01-01 00:00+00' + p.stored_at * interval '1 microsecond') END
            FROM waljet.consumer c JOIN waljet.consumer_position p ON p.consumer = c.id
            WHERE t.name = $1 AND c.name = t.name AND t.unsure_until = t.since";
        self.query("decide about the new types", sql, &[&name, &was_restored], |_| Ok(())).await.map(drop)
    }
}

/// What a rewind does with the declared types.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TypesAtRewind {
    /// The consumer uses the `waljet-consumer` crate directly, and has no declared types.
    Undeclared,
    /// Each type still applies from its declaration.
    Unchanged,
    /// Types that were declared after this time apply from the new position.
    From(Timestamp),
}

impl TypesAtRewind {
    /// Returns the statements that update the declaration when a consumer is moved back to `sequence`.
    pub(super) fn statements(self, consumer: &ConsumerRow, sequence: u64) -> String {
        if self == Self::Undeclared {
            return String::new();
        }
        let name = quote_literal(&consumer.name);
        // A rewind also brings back the events that an operator has skipped. Skips are stored in `accepted_gaps`, so
        // remove those that the consumer has already passed.
        let gaps = without_passed_skips(consumer.position);
        let mut statements =
            format!("UPDATE waljet.consumer_declaration SET accepted_gaps = {gaps} WHERE name = {name};");
        // No type stays unsure. The consumer has already passed these events once without stopping, so it is too late
        // to ask the operator.
        statements += &format!("UPDATE waljet.consumer_type SET unsure_until = NULL WHERE name = {name};");
        if let Self::From(time) = self {
            let time = timestamptz(time);
            statements += &format!(
                "UPDATE waljet.consumer_type SET since = {time}, counts_after = {sequence}
                WHERE name = {name} AND since > {time};"
            );
        }
        statements
    }
}
