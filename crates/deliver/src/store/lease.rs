//! Leader election for deliverers, with a lease in `waljet.delivery`. One process delivers, and the others stand by.
//! Each takeover writes a new random token, which acts as a fencing token: the database ignores the writes of a former
//! owner.
//!
//! The same row has the *head*, the last stream position that was read, and the last position that the *journal* (the
//! relay's index of published events) covered. A *gap* means that the stream has lost unread events.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use waljet_fault::Fault;
use waljet_postgres::add_given_up;
use waljet_postgres::sql::quote_literal;
use waljet_stream::reader::{Gap, Position};

use super::database::{WebhookDatabase, json};
use super::journaled::{JournaledHead, displace_after};
use crate::rules::{Handover, Sequence, Time};

/// Another process takes over when the owner has not saved for this long.
pub(crate) const LEASE: Duration = Duration::from_secs(5);

/// The select list for the fields of a [`DeliveryLease`], from the row `d`. In a `RETURNING` clause, the subquery for
/// `crashed` still sees the row from before the update, and so the previous owner.
const COLUMNS: &str = "d.*, clock_timestamp() AS now, (SELECT owner IS NOT NULL FROM waljet.delivery) AS crashed,
    (SELECT min(created_at) FROM waljet.target) AS first_target_at,
    ARRAY[(SELECT oid FROM pg_database WHERE datname = current_database()), d.tableoid]::bigint[] AS object_ids";

/// How far the deliverer has saved. It never decreases, unless the database or the stream is rolled back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedProgress {
    pub(crate) head: u64,
    pub(super) head_stored_at: Time,
    /// The highest number of a change that was applied; `None` in a save marker from before release 0.2.0.
    pub(super) applied: Option<i64>,
}

impl SavedProgress {
    /// Returns whether this progress is further in the stream than `other`.
    pub(crate) fn has_more_deliveries_than(&self, other: &Self) -> bool {
        // A stream that was replaced has lower sequences, but later times.
        self.head > other.head && self.head_stored_at > other.head_stored_at
    }

    /// Returns the number of the last applied change to a target, if `other` has not applied it.
    pub(crate) fn change_beyond(&self, other: &Self) -> Option<i64> {
        self.applied.filter(|applied| !other.has_applied(*applied))
    }

    /// Returns whether the change with this number was applied.
    pub(crate) fn has_applied(&self, number: i64) -> bool {
        number <= self.applied.unwrap_or(0)
    }
}

/// The right to deliver, and where the last owner has stopped. A *save* is the owner's periodic write of its progress,
/// which also renews the lease.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct DeliveryLease {
    pub(crate) installation: String,
    /// The OIDs of the database and of the table. A physical standby has the same OIDs, and a restored dump has others.
    pub(crate) object_ids: (u32, u32),
    /// The fencing token of this owner.
    token: String,
    /// Whether the previous owner did not release its lease.
    crashed: bool,
    /// The database's time at the takeover. All owners count by its clock.
    pub(crate) now: Time,
    /// `None` before the first start.
    pub(crate) stream_created: Option<Time>,
    /// Deliverers began to read the stream after this sequence.
    pub(crate) began_after: Sequence,
    head: u64,
    head_stored_at: Option<Time>,
    head_fingerprint: i64,
    journaled: JournaledHead,
    /// The highest number of an applied change to a target.
    applied: i64,
    /// When the oldest target was created.
    pub(crate) first_target_at: Option<Time>,
}

/// Returns the assignments that store the head, and the last position that the journal covers.
pub(super) fn set_head(head: Position, journaled: Position) -> String {
    let (Position { sequence, fingerprint, .. }, stored_at) = (head, Time(head.stored_at));
    let journaled = json(&JournaledHead::new(head, journaled));
    format!(
        "head = {sequence}, head_stored_at = '{stored_at}', head_fingerprint = {fingerprint}, journaled = {journaled}"
    )
}

impl DeliveryLease {
    /// Becomes the owner, unless there is one.
    pub(crate) async fn take(database: &WebhookDatabase, owner: &str) -> Result<Option<Self>, Fault> {
        // Take the lease if it has expired, or if it ends over a minute from now, which means that the clock was set
        // back.
        let sql = format!(
            "{CREATE_ROW};
            WITH taken AS (
                UPDATE waljet.delivery d SET owner = {}, token = gen_random_uuid(), saves = 0, {}
                WHERE lease_until NOT BETWEEN now() AND now() + interval '1 min'
                RETURNING {COLUMNS})
            SELECT to_json(taken) FROM taken",
            quote_literal(owner),
            renewal()
        );
        Ok(database.rows("take over the delivery", &sql).await?.pop())
    }

    /// Reads where the last owner has stopped, without becoming the owner. `None` if there has never been one.
    pub(crate) async fn read(database: &WebhookDatabase) -> Result<Option<Self>, Fault> {
        let query = format!("SELECT {COLUMNS} FROM waljet.delivery d WHERE token IS NOT NULL");
        Ok(database.select("read the position of the webhooks", &query).await?.pop())
    }

    pub(crate) fn handover(&self) -> Handover {
        if self.crashed { Handover::Crash } else { Handover::Clean }
    }

    pub(crate) fn head(&self) -> Position {
        let fingerprint = self.head_fingerprint;
        Position { sequence: self.head, stored_at: self.head_stored_at.unwrap_or_default().0, fingerprint }
    }

    /// Sets the fingerprint of the head, which is 0 in a row from before release 0.4.0. The first save stores it.
    pub(crate) fn identify_head(&mut self, head: Position) {
        self.head_fingerprint = head.fingerprint;
    }

    /// Returns the last position that the journal covered, if the head was beyond it.
    pub(crate) fn journaled(&self) -> Option<Position> {
        self.journaled.before(self.head)
    }

    pub(crate) fn progress(&self) -> SavedProgress {
        SavedProgress {
            head: self.head,
            head_stored_at: self.head_stored_at.unwrap_or_default(),
            applied: Some(self.applied),
        }
    }

    /// Returns the fencing condition: the row still has this owner's token.
    pub(super) fn is_mine(&self) -> String {
        format!("token = {}", quote_literal(&self.token))
    }

    /// Extends the lease. If it is lost, the first save finds that out.
    pub(crate) async fn renew(&self, database: &WebhookDatabase) -> Result<(), Fault> {
        database
            .run("renew the lease", &format!("UPDATE waljet.delivery SET {} WHERE {}", renewal(), self.is_mine()))
            .await
            .map(drop)
    }

    /// Gives up a lease under which nothing was sent.
    pub(crate) async fn give_up(&self, database: &WebhookDatabase) -> Result<(), Fault> {
        // After a crash, `owner` stays set, so that the next takeover still sees the crash.
        let ended = if self.crashed { "lease_until = '-infinity'" } else { RELEASE };
        database
            .run("give up the lease", &format!("UPDATE waljet.delivery SET {ended} WHERE {}", self.is_mine()))
            .await
            .map(drop)
    }

    /// Notes that the deliverer continues after a gap, so that `waljet status` and `waljet trace` show it.
    pub(crate) async fn note_given_up(&self, database: &WebhookDatabase, gap: Gap) -> Result<(), Fault> {
        // The kind of the gap, the number of lost messages if it is known, and SQL for the time at which the loss
        // began.
        let (name, events, since) = match gap {
            Gap::Expired { from, to } => ("expired", Some(to + 1 - from), "head_stored_at"),
            // Waiting events that have no copy in the database are lost too, so the loss may begin before the head.
            Gap::Recreated | Gap::WentBack => (
                "lost",
                None,
                "least(head_stored_at, (SELECT min(stored_at) FROM waljet.target_event WHERE payload IS NULL))",
            ),
        };
        let note = add_given_up(&format!("{name}-{}", self.head), events, since);
        let sql = format!("UPDATE waljet.delivery SET {note} WHERE {}", self.is_mine());
        database.run("note that webhooks are given up", &sql).await.map(drop)
    }

    /// Sets the position, at the first start and after a gap. The sequences after the position may now belong to other
    /// events, so the rows with those sequences cannot keep them: see [`Self::move_to`].
    pub(crate) async fn begin_at(
        &mut self,
        database: &WebhookDatabase,
        created: Time,
        position: Position,
    ) -> Result<(), Fault> {
        database.run("store the position in the stream", &self.move_to(created, position)).await.map(drop)
    }

    /// Goes back to the [journaled](Self::journaled) position, after which the same events come at other sequences.
    pub(crate) async fn return_to(
        &mut self,
        database: &WebhookDatabase,
        created: Time,
        position: Position,
    ) -> Result<(), Fault> {
        let sql = displace_after(position, &self.is_mine()) + &self.move_to(created, position);
        database.run("return to the end of the journal", &sql).await.map(drop)
    }

    /// Sets the position in memory, and returns the statement that stores it. The statement has four parts:
    ///
    /// - `mine` stores the position. It is empty if the lease is lost, and the other parts then change nothing.
    /// - `kept` gives negative sequences to the rows after the position that have a copy of their message, so that they
    ///   come before all others. If such a row was never attempted, its target's earlier rows with copies are
    ///   renumbered too, or it would overtake them.
    /// - `lost` deletes the rows after the position that have no copy, unless they are discarded.
    /// - The final `UPDATE` resets the hash of each target's filter, which makes it count its waiting events again.
    fn move_to(&mut self, created: Time, position: Position) -> String {
        let (head, stored_at) = (position.sequence.cast_signed(), Time(position.stored_at));
        self.began_after = if self.stream_created.is_some() { self.began_after.min(head) } else { head };
        self.stream_created = Some(created);
        self.head = position.sequence;
        self.head_stored_at = Some(stored_at);
        self.identify_head(position);
        self.journaled = JournaledHead::new(position, position);
        format!(
            "WITH mine AS (
                UPDATE waljet.delivery SET stream_created = '{created}', began_after = {}, {}
                WHERE {} RETURNING 1),
            kept AS (UPDATE waljet.target_event SET sequence = number - (1::bigint << 62) FROM mine
                WHERE sequence > 0 AND payload IS NOT NULL AND (sequence > {head} OR target IN (
                    SELECT target FROM waljet.target_event WHERE sequence > {head} AND payload IS NOT NULL AND reason IS NULL))),
            lost AS (DELETE FROM waljet.target_event USING mine WHERE sequence > {head} AND payload IS NULL AND state <> 'discarded')
            UPDATE waljet.target_state SET filter = 0 FROM mine",
            self.began_after,
            set_head(position, position),
            self.is_mine()
        )
    }
}

/// Creates the only row of `waljet.delivery`. A copy of the schema alone does not have it.
pub(super) const CREATE_ROW: &str =
    "INSERT INTO waljet.delivery SELECT WHERE NOT EXISTS (SELECT FROM waljet.delivery) ON CONFLICT DO NOTHING";

/// The assignments that end a lease.
pub(super) const RELEASE: &str = "owner = NULL, lease_until = '-infinity'";

/// Returns the assignment that extends a lease.
pub(super) fn renewal() -> String {
    format!("lease_until = clock_timestamp() + interval '{} s'", LEASE.as_secs())
}
