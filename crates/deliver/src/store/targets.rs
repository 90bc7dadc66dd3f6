//! The operations with which operators read and change targets (webhook endpoints). The deliverer applies a change
//! within a second, or at its next start.

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use waljet_event::check_pattern;
use waljet_fault::Fault;
use waljet_fault::hint::command;
use waljet_postgres::error::PRIVILEGE;
use waljet_postgres::sql::quote_literal;
use waljet_postgres::{ConnectOptions, ServerError};

use super::database::WebhookDatabase;
use super::rows::{PAGE, TARGETS, TargetRow};
use crate::error::TARGET;
use crate::options::DelivererOptions;
use crate::rules::{FailureReason, PauseCause, Time};

/// The SQLSTATE for a character that the database's encoding does not have.
const NOT_IN_ENCODING: &str = "22P05";

/// A row of the view `waljet.target_status`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "docs/webhooks/guide.md describes the columns")]
pub struct TargetStatus {
    pub name: String,
    pub state: String,
    pub pause_cause: Option<PauseCause>,
    pub delivered: u64,
    pub failed_attempts: u64,
    pub waiting: u64,
    pub dead_letters: u64,
    pub expired: u64,
    pub waiting_since: Option<Time>,
    pub next_request_at: Option<Time>,
    pub last_success_at: Option<Time>,
    pub last_failure_at: Option<Time>,
    pub last_reason: Option<FailureReason>,
    pub last_status: Option<u16>,
}

/// The deliverer as the database knows it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Overview {
    /// Host and process id of the process that delivers now.
    pub owner: Option<String>,
    /// How many targets there are.
    pub target_count: u64,
    /// The name of the log of attempts; `None` before the first start.
    #[serde(skip_serializing)]
    pub installation: Option<String>,
    /// Up to where the stream was read; `None` before the first start.
    #[serde(skip_serializing)]
    pub head: Option<u64>,
}

/// The targets of a database. It connects when it is first used, and again after a fault.
#[derive(Clone, Debug)]
pub struct TargetStore(pub(super) WebhookDatabase);

/// Each method fails with any fault of the connection or of its statement.
impl TargetStore {
    /// Creates a store for a database, without connecting yet.
    #[must_use]
    pub fn new(options: &ConnectOptions) -> Self {
        Self(WebhookDatabase::sharing(options))
    }

    /// Gives each target of the configuration a row.
    pub fn register<'a>(&'a self, options: &'a DelivererOptions) -> BoxFuture<'a, Result<(), Fault>> {
        Box::pin(async move { if options.targets.is_empty() { Ok(()) } else { self.0.register(options).await } })
    }

    /// Reads which process is delivering. If the role may not read that and no target was ever added, reports that none
    /// is.
    pub fn overview(&self) -> BoxFuture<'_, Result<Overview, Fault>> {
        Box::pin(async move {
            let query = "SELECT (SELECT owner FROM waljet.delivery WHERE lease_until >= now()),
                (SELECT installation FROM waljet.delivery),
                (SELECT head FROM waljet.delivery WHERE stream_created IS NOT NULL),
                (SELECT count(*) FROM waljet.target) AS target_count";
            match self.0.select_cached("read the state of the deliverer", query).await {
                Err(fault) if fault.code == PRIVILEGE && !self.has_had_targets().await? => Ok(Overview::default()),
                found => Ok(found?.pop().unwrap_or_default()),
            }
        })
    }

    /// Returns whether the database has the tables. Finding that out by a failed query would write to the server's log.
    pub async fn is_installed(&self) -> Result<bool, Fault> {
        let sql = "SELECT 'true' FROM pg_class WHERE relname = 'target' AND relnamespace = to_regnamespace('waljet')";
        self.0.run("look for waljet.target", sql).await
    }

    /// Returns whether `waljet.target` has ever had a row. This uses the table's size, which needs no privilege.
    pub(super) async fn has_had_targets(&self) -> Result<bool, Fault> {
        let sql = "SELECT to_json(pg_relation_size(oid) > 0) FROM pg_class
            WHERE relname = 'target' AND relnamespace = to_regnamespace('waljet')";
        Ok(self.0.rows("read the size of waljet.target", sql).await?.pop().unwrap_or(false))
    }

    /// Reads all targets, in the order of their names.
    pub async fn each(&self, mut each: impl FnMut(TargetRow, TargetStatus)) -> Result<(), Fault> {
        let mut after = String::new();
        loop {
            let page = self.read(&format!("name > {} ORDER BY name LIMIT {PAGE}", quote_literal(&after))).await?;
            let last = page.get(PAGE - 1).map(|(row, _)| row.name.clone());
            page.into_iter().for_each(|(row, status)| each(row, status));
            let Some(last) = last else { return Ok(()) };
            after = last;
        }
    }

    /// Reads the targets that need attention most.
    pub fn worst(&self, count: usize) -> BoxFuture<'_, Result<Vec<TargetStatus>, Fault>> {
        Box::pin(async move {
            let query = format!(
                "SELECT * FROM waljet.target_status ORDER BY state = 'healthy', dead_letters DESC, name LIMIT {count}"
            );
            self.0.select_cached("read the targets", &query).await
        })
    }

    /// Reads at most `count` targets that have a [suspect pattern](TargetRow::suspect_pattern).
    pub async fn with_suspect_patterns(&self, count: usize) -> Result<Vec<TargetRow>, Fault> {
        // The query only filters out the patterns that are certainly valid, which are nearly all. The rest is checked
        // here.
        let sql = r#"SELECT to_json(pattern) FROM (SELECT DISTINCT unnest(events) FROM waljet.target) used (pattern)
            WHERE pattern COLLATE "C" !~ '^[[:alnum:]_*:-]+([.][[:alnum:]_*:-]+)*$'"#;
        let unusual: Vec<String> = self.0.cached("read the types of the targets", sql).await?;
        let suspect = unusual.iter().filter(|pattern| check_pattern(pattern).is_err()).take(count);
        let list = suspect.map(|pattern| quote_literal(pattern)).collect::<Vec<_>>().join(", ");
        if list.is_empty() {
            return Ok(Vec::new());
        }
        let found = self.read(&format!("events && ARRAY[{list}]::text[] ORDER BY name LIMIT {count}")).await?;
        Ok(found.into_iter().map(|(row, _)| row).collect())
    }

    /// Reads one target; it is a fault if there is none.
    pub async fn named(&self, name: &str) -> Result<(TargetRow, TargetStatus), Fault> {
        let missing = || Fault::new(TARGET, format!("there is no target {name:?}")).hint(command("targets list"));
        self.find(name).await?.ok_or_else(missing)
    }

    /// Reads one target, if there is one.
    pub async fn find(&self, name: &str) -> Result<Option<(TargetRow, TargetStatus)>, Fault> {
        // No target's name has a control character, and a zero byte could not even be sent in a statement.
        if name.contains(|c: char| c.is_ascii_control()) {
            return Ok(None);
        }
        match self.read(&format!("name = {}", quote_literal(name))).await {
            Err(fault) if ServerError::has_sqlstate(&fault, NOT_IN_ENCODING) => Ok(None),
            found => Ok(found?.pop()),
        }
    }

    pub(crate) fn database(&self) -> &WebhookDatabase {
        &self.0
    }

    /// Reads the targets that match an SQL condition, each with its status.
    pub(super) async fn read(&self, condition: &str) -> Result<Vec<(TargetRow, TargetStatus)>, Fault> {
        let sql = format!(
            "SELECT json_build_array(t, (SELECT s FROM waljet.target_status s WHERE s.name = t.name)) \
             FROM ({TARGETS} WHERE {condition}) t"
        );
        self.0.cached("read the targets", &sql).await
    }

    /// Pauses a target, so that its events wait. A target that is paused already keeps its note.
    pub fn pause<'a>(
        &'a self,
        TargetRow { id, .. }: &'a TargetRow,
        note: Option<&'a str>,
    ) -> BoxFuture<'a, Result<(), Fault>> {
        Box::pin(async move {
            let set = |note| format!(", pause_note = CASE WHEN paused THEN pause_note ELSE {note} END");
            let note = note.map(quote_literal).map(set).unwrap_or_default();
            let sql = format!("UPDATE waljet.target SET paused = true{note} WHERE id = {id}");
            self.change("pause the target", &sql).await
        })
    }

    /// Ends a pause, and the wait for the next probe.
    pub fn resume<'a>(&'a self, TargetRow { id, .. }: &'a TargetRow) -> BoxFuture<'a, Result<(), Fault>> {
        Box::pin(async move {
            let sql = format!(
                "UPDATE waljet.target SET paused = false WHERE id = {id};
                INSERT INTO waljet.target_change (target, kind) VALUES ({id}, 'resume')"
            );
            self.0.run("resume the target", &sql).await.map(drop)
        })
    }

    /// Gives a target the next version of its secret.
    pub fn rotate<'a>(&'a self, TargetRow { id, .. }: &'a TargetRow) -> BoxFuture<'a, Result<(), Fault>> {
        Box::pin(async move {
            let sql = format!("UPDATE waljet.target SET secret_version = secret_version + 1 WHERE id = {id}");
            self.change("change the secret", &sql).await
        })
    }

    /// Removes a target with its waiting events and dead letters.
    pub fn remove<'a>(&'a self, TargetRow { id, .. }: &'a TargetRow) -> BoxFuture<'a, Result<(), Fault>> {
        Box::pin(async move {
            self.change("remove the target", &format!("DELETE FROM waljet.target WHERE id = {id}")).await
        })
    }

    /// Runs a statement that changes one target, and fails if no row was changed. Either the target is gone, or it is
    /// defined in the configuration and a trigger has ignored the change because it came from a service's role.
    async fn change(&self, context: &str, sql: &str) -> Result<(), Fault> {
        if self.0.run(context, &format!("{sql} RETURNING 1")).await? {
            return Ok(());
        }
        let what = format!("could not {context}: the target was removed, or is defined in the configuration file");
        Err(Fault::new(TARGET, what).hint("to change a target from [[targets]], connect with the deliverer's role"))
    }
}
