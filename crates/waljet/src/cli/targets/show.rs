//! `waljet targets list` and `show`. Names and responses come from customers, so they are printed as plain text.

use serde_json::{Value, json};
use waljet_deliver::{Attempt, AttemptLog, PauseCause, TargetRow, TargetStatus, Time};
use waljet_fault::Fault;

use super::{Context, Named};
use crate::deliver::source;
use crate::render::{note, plain_text, table};
use waljet_job::Failure;

/// How many characters of a response fit in a table.
const RESPONSE_IN_TABLE: usize = 60;

impl Context {
    pub(super) async fn list(&self) -> Result<(), Failure> {
        let mut rows = vec![cells(["target", "host", "state", "delivered", "waiting", "dead letters", "last failure"])];
        let mut values = Vec::new();
        let add = |row: TargetRow, status: TargetStatus| {
            let row = row.with(&self.config.deliver.options);
            let [delivered, waiting, dead] =
                [status.delivered, status.waiting, status.dead_letters].map(|count| count.to_string());
            let failure = status
                .last_status
                .map(|code| format!("status {code}"))
                .or(status.last_reason.map(|reason| reason.to_string()));
            let failure = failure.map(|what| format!("{} {what}", seconds(status.last_failure_at)));
            rows.push(cells([
                &row.name,
                &or_dash(row.host()),
                state(&row, &status),
                &delivered,
                &waiting,
                &dead,
                &or_dash(failure),
            ]));
            values.push(value(&row, &status));
        };
        self.targets.each(add).await?;
        if values.is_empty() {
            rows.clear();
            note(
                "there are no targets; add one: INSERT INTO waljet.target (name, url) VALUES ('acme', 'https://acme.example/hooks')",
            );
        }
        self.print(&values.into(), &table(&rows))?;
        self.warn_without_deliverer().await
    }

    pub(super) async fn show(&self, target: &Named, limit: usize) -> Result<(), Failure> {
        let (row, status) = self.find(target).await?;
        let mut attempts = self
            .attempts(&row)
            .await
            .inspect_err(|fault| note(&format!("warning: {}", fault.summary())))
            .unwrap_or_default();
        attempts.drain(..attempts.len().saturating_sub(limit));
        let mut value = value(&row, &status);
        value["attempts"] = json!(attempts);
        let setting = |name| value[name].as_str().unwrap_or("none");
        let failure = status
            .last_reason
            .map(|reason| format!("{}, {}", seconds(status.last_failure_at), reason.explain(status.last_status)));
        let since = status.waiting_since.map(|since| format!(", the oldest since {}", seconds(Some(since))));
        let mut text = lines([
            ("target", row.name.clone()),
            ("host", or_dash(row.host())),
            ("events", row.options.events.join(", ")),
            ("tenant", row.options.tenant_id.clone().unwrap_or_else(|| "(all)".to_owned())),
            (
                "requests",
                format!(
                    "order {}, concurrency {}, rate limit {}",
                    setting("order"),
                    row.options.concurrency,
                    setting("rate")
                ),
            ),
            ("signature", format!("{}, secret version {}", setting("signature"), row.secret_version)),
            ("state", state(&row, &status).to_owned()),
            ("delivered", status.delivered.to_string()),
            ("waiting", format!("{}{}", status.waiting, since.unwrap_or_default())),
            ("dead letters", status.dead_letters.to_string()),
            ("expired", status.expired.to_string()),
            ("last success", seconds(status.last_success_at)),
            ("last failure", or_dash(failure)),
            ("waits until", seconds(status.next_request_at)),
        ]);
        if !attempts.is_empty() {
            let head = cells(["time", "event", "type", "try", "status", "latency", "reason", "response"]);
            text = format!(
                "{text}\n{}",
                table(&[head].into_iter().chain(attempts.iter().map(attempt_row)).collect::<Vec<_>>())
            );
        }
        self.print(&value, &text)?;
        if status.dead_letters > 0 {
            note(&format!(
                "to see the dead letters: waljet dead-letters list {}",
                waljet_fault::shell_option("--target", &row.name)
            ));
        }
        self.warn_without_deliverer().await
    }

    async fn attempts(&self, row: &TargetRow) -> Result<Vec<Attempt>, Fault> {
        let Some(installation) = self.targets.overview().await?.installation else { return Ok(Vec::new()) };
        AttemptLog::new(&source(&self.config).await?, &installation).read(row.id).await
    }
}

fn value(row: &TargetRow, status: &TargetStatus) -> Value {
    let own = json!({
        "host": row.host(), "paused": row.paused, "configured": row.configured, "secret_version": row.secret_version, "created_at": row.created_at,
    });
    let parts = [own, json!(row.options), json!(status)];
    Value::Object(parts.iter().filter_map(Value::as_object).flat_map(Clone::clone).collect())
}

fn state<'a>(row: &TargetRow, status: &'a TargetStatus) -> &'a str {
    match status.pause_cause.filter(|_| row.paused) {
        _ if row.options.url.is_none() => "not in this configuration",
        Some(PauseCause::Gone) => "paused: it answered with 410",
        Some(PauseCause::Outage) => "paused: it failed for too long",
        None => &status.state,
    }
}

fn attempt_row(attempt: &Attempt) -> Vec<String> {
    let response: String =
        attempt.response.iter().flat_map(|text| text.trim().chars().take(RESPONSE_IN_TABLE)).collect();
    let (number, latency) = (attempt.attempt.to_string(), format!("{:.0} ms", attempt.latency_ms));
    cells([
        &seconds(Some(attempt.at)),
        &attempt.event_id,
        &attempt.event_type,
        &number,
        &or_dash(attempt.status),
        &latency,
        &or_dash(attempt.reason),
        &response,
    ])
}

/// Describes a single request.
pub(super) fn attempt(attempt: &Attempt) -> String {
    lines([
        ("webhook-id", attempt.event_id.to_string()),
        ("status", or_dash(attempt.status)),
        ("latency", format!("{:.0} ms", attempt.latency_ms)),
        ("response", or_dash(attempt.response.as_deref().map(str::trim))),
    ])
}

pub(super) fn lines<const N: usize>(lines: [(&str, String); N]) -> String {
    table(&lines.map(|(name, value)| cells([name, &value])))
}

fn cells<const N: usize>(texts: [&str; N]) -> Vec<String> {
    texts.map(plain_text).to_vec()
}

fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Writes a time without its microseconds.
fn seconds(time: Option<Time>) -> String {
    or_dash(time.and_then(|time| Some(format!("{}Z", time.to_string().split_once('.')?.0))))
}
