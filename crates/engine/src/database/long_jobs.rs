//! The `waljet.consumer_job` table, which lets long-running tasks of workers (*jobs*) survive a change of the *owner*,
//! the dispatcher that runs the consumer.
//!
//! Each task has a *ticket*, a fencing token. The worker passes it to `waljet.claim`, which marks the task's events as
//! done in the handler's transaction. A takeover increments the consumer's *epoch* and normally invalidates all
//! tickets, so a job that has run for an hour could not commit. To prevent that, the owner lists its jobs in this
//! table. A takeover moves the rows to the new epoch, and `waljet.claim` keeps accepting their tickets.

use std::sync::Arc;

use serde::Serialize;
use serde_json::json;
use waljet_schema::LOCK;

use super::termination::end_transactions;
use super::{OwnerToken, list};
use crate::sql::{Connection, Row, SqlError, base64};

/// Queries whether the role may use the table. That privilege is optional.
const IS_USABLE: &str = "SELECT bool_and(has_table_privilege('waljet.consumer_job', privilege))::text
    FROM unnest('{SELECT,INSERT,UPDATE,DELETE}'::text[]) privilege";

/// Identifies a ticket uniquely across all owners.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct TicketId {
    /// The [random token](super::Issuer::token) of the owner that issued the ticket.
    pub owner_lock: i64,
    /// The number of the ticket's task.
    pub task: u64,
}

/// A running task whose ticket is to stay valid.
#[derive(Clone, Debug, Serialize)]
pub struct NewJob {
    /// The job's ticket.
    #[serde(flatten)]
    pub ticket: TicketId,
    /// The row numbers of the job's events.
    pub events: Vec<i64>,
    /// The job's options as JSON, for the next owner.
    pub terms: String,
}

/// What an owner changes in the table.
#[derive(Debug, Default)]
pub struct JobChanges {
    /// The jobs that the owner is about to leave running.
    pub added: Vec<NewJob>,
    /// The tickets to revoke. This change only marks them as revoked. The next change terminates their transactions,
    /// because by then the mark is committed, and no new claim can succeed.
    pub revoked: Vec<TicketId>,
}

/// The contents of the table after a change.
#[derive(Debug, Default)]
pub struct JobTable {
    /// The jobs with valid tickets.
    pub jobs: Vec<StoredJob>,
    /// Whether a worker has an open transaction that a takeover would terminate.
    pub has_fenced_transaction: bool,
}

/// A job with a valid ticket.
#[derive(Debug)]
pub struct StoredJob {
    /// The job's ticket.
    pub ticket: TicketId,
    /// The keys and row numbers of the job's unfinished events.
    pub events: Vec<(Arc<str>, i64)>,
    /// See [`NewJob::terms`].
    pub terms: String,
    /// When the last [`JobReport`] for the job was stored, in microseconds since 1970.
    pub reported_at: i64,
    /// See [`JobReport::outcome`].
    pub outcome: Option<Vec<u8>>,
}

/// A worker's status update about a job, received by a former owner.
#[derive(Debug)]
pub struct JobReport {
    /// The job's ticket.
    pub ticket: TicketId,
    /// The job's outcome as JSON. `None` while the job runs.
    pub outcome: Option<Vec<u8>>,
}

impl OwnerToken {
    /// Deletes the invalid jobs, applies `changes`, and reads the remaining jobs. `None` if this owner cannot use the
    /// table.
    pub(crate) async fn sync_jobs(
        self,
        tx: &mut dyn Connection,
        changes: &JobChanges,
    ) -> Result<Option<JobTable>, SqlError> {
        if !query_bool(tx, IS_USABLE).await? {
            return Ok(None);
        }
        let Self { consumer, epoch, .. } = self;
        // The work subject is the NATS subject on which the consumer's workers send their requests.
        let subject = format!(
            "(SELECT waljet.work_subject(d.identity)
            FROM waljet.consumer c JOIN waljet.consumer_declaration d USING (name) WHERE c.id = {consumer})"
        );
        // Delete the jobs that are revoked (their epoch is NULL) or belong to another epoch or work subject, and end
        // their transactions. A task's transaction holds an advisory lock whose two keys are the upper half of
        // `owner_lock` and the task number. `labels` lists these pairs.
        let statement = format!(
            "DELETE FROM waljet.consumer_job
            WHERE consumer = {consumer} AND (epoch, work_subject) IS DISTINCT FROM ({epoch}, {subject})
            RETURNING format('%s/%s', owner_lock >> 32, task)"
        );
        let deleted_jobs = tx.rows(&statement, &[]).await?;
        if !deleted_jobs.is_empty() {
            let labels = list(deleted_jobs.iter().filter_map(|row| row.text(0)));
            end_transactions(tx, &format!("format('%s/%s', classid, objid) = ANY ('{{{labels}}}')")).await?;
        }
        if !changes.added.is_empty() || !changes.revoked.is_empty() {
            // Mark the revoked jobs ($1), and insert the added ones ($2).
            let statement = format!(
                "WITH revoked AS (
                    UPDATE waljet.consumer_job SET epoch = NULL WHERE consumer = {consumer} AND (owner_lock, task) IN (
                        SELECT * FROM json_to_recordset($1::json) t(owner_lock bigint, task bigint)))
                INSERT INTO waljet.consumer_job (consumer, epoch, work_subject, owner_lock, task, events, terms)
                SELECT {consumer}, {epoch}, {subject}, *
                FROM json_to_recordset($2::json) t(owner_lock bigint, task bigint, events bigint[], terms text)
                ON CONFLICT DO NOTHING"
            );
            tx.rows(&statement, &[json!(changes.revoked).to_string(), json!(changes.added).to_string()]).await?;
        }
        self.read_jobs(tx).await.map(Some)
    }

    /// Reads the jobs of this owner's epoch, and whether another session holds the consumer's advisory lock.
    async fn read_jobs(self, tx: &mut dyn Connection) -> Result<JobTable, SqlError> {
        let Self { consumer, epoch, .. } = self;
        let statement = format!(
            "SELECT owner_lock, task, terms, (extract(epoch FROM reported_at) * 1e6)::bigint,
                encode(coalesce(outcome, ''), 'base64'), to_json(ARRAY(
                    SELECT json_build_array(key, number) FROM waljet.consumer_event WHERE number = ANY (events)))
            FROM waljet.consumer_job WHERE consumer = {consumer} AND epoch = {epoch}"
        );
        let jobs = tx.rows(&statement, &[]).await?.iter().map(parse_stored_job).collect::<Result<Vec<_>, _>>()?;
        // Each transaction that has claimed an event holds the consumer's lock in shared mode.
        let lock_holder_query = format!(
            "SELECT EXISTS (SELECT FROM pg_locks
                WHERE locktype = 'advisory' AND (classid, objid, objsubid) = ({LOCK}, {consumer}, 2)
                    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
                    AND pid <> pg_backend_pid())::text"
        );
        Ok(JobTable { has_fenced_transaction: !jobs.is_empty() && query_bool(tx, &lock_holder_query).await?, jobs })
    }

    /// Stores the workers' updates about their jobs. This needs no fencing, because only the current owner acts on
    /// them.
    pub(crate) async fn report_jobs(self, tx: &mut dyn Connection, reports: &[JobReport]) -> Result<(), SqlError> {
        let row = |JobReport { ticket, outcome }: &JobReport| {
            let outcome = outcome.as_ref().map(base64);
            json!({ "owner_lock": ticket.owner_lock, "task": ticket.task, "outcome": outcome })
        };
        // The lock prevents a deadlock with a takeover, which updates the same rows.
        tx.rows(&format!("SELECT pg_advisory_xact_lock_shared({LOCK}, {})", self.consumer), &[]).await?;
        let statement = format!(
            "UPDATE waljet.consumer_job j SET reported_at = clock_timestamp(), outcome = decode(t.outcome, 'base64')
            FROM json_to_recordset($1::json) t(owner_lock bigint, task bigint, outcome text)
            WHERE (j.consumer, j.owner_lock, j.task) = ({}, t.owner_lock, t.task) AND j.outcome IS NULL",
            self.consumer
        );
        tx.rows(&statement, &[json!(reports.iter().map(row).collect::<Vec<_>>()).to_string()]).await.map(drop)
    }
}

async fn query_bool(tx: &mut dyn Connection, query: &str) -> Result<bool, SqlError> {
    tx.rows(query, &[]).await?.pop().ok_or_else(SqlError::unexpected)?.get(0)
}

/// Parses a row of [`OwnerToken::read_jobs`]: `owner_lock`, `task`, `terms`, `reported_at`, `outcome` and the events.
fn parse_stored_job(row: &Row) -> Result<StoredJob, SqlError> {
    let events: Vec<(String, i64)> = serde_json::from_str(&row.get::<String>(5)?).map_err(SqlError::of)?;
    Ok(StoredJob {
        ticket: TicketId { owner_lock: row.get(0)?, task: row.get(1)? },
        events: events.into_iter().map(|(key, number)| (key.into(), number)).collect(),
        terms: row.get(2)?,
        reported_at: row.get(3)?,
        outcome: Some(row.bytes(4)?).filter(|outcome| !outcome.is_empty()),
    })
}
