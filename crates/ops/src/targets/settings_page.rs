//! The operations with which a service builds a webhook settings page for its customers: credentials, the log of
//! attempts, resends and discards. The rest is done with SQL. A target is one customer's webhook endpoint.

use serde::Serialize;
use waljet_deliver::error::{EVENT, TABLES};
use waljet_deliver::{Attempt, AttemptQuery, CredentialStatus, EventResend, FailureReason, NewCredentials, Time};
use waljet_job::halt;
use waljet_pipeline::dead_letter::Decision;

use super::{TargetOperations, TargetReport, Viewer};
use crate::history::history_entry;
use crate::webhooks::{events, source};
use crate::{Caller, Operation, OperationOutcome};

/// How often to retry writing credentials when their row has changed concurrently (optimistic locking).
const MAX_WRITE_ATTEMPTS: usize = 10;

/// A target, and what may be shown of its credentials.
#[derive(Debug, Serialize)]
pub struct TargetState {
    /// The target.
    #[serde(flatten)]
    pub target: TargetReport,
    /// The status of the target's credentials, without their secret values.
    pub credentials: CredentialStatus,
}

/// An attempt, as a customer sees it.
#[derive(Debug, Serialize)]
#[allow(missing_docs, reason = "`Attempt` describes the members")]
pub struct AttemptReport {
    pub at: Time,
    pub event_id: Box<str>,
    pub event_type: Box<str>,
    pub attempt: u32,
    pub status: Option<u16>,
    pub reason: Option<FailureReason>,
    /// What the reason means, and what helps.
    pub explanation: Option<String>,
    pub latency_seconds: f64,
    pub response: Option<Box<str>>,
}

/// A page of a target's delivery attempts, newest first.
#[derive(Debug, Serialize)]
pub struct Attempts {
    /// The attempts.
    pub attempts: Vec<AttemptReport>,
    /// Where the next page begins, if there is one.
    pub cursor: Option<String>,
}

/// The event that a target gets again.
#[derive(Debug, Serialize)]
pub struct EventResent {
    /// The target.
    pub name: String,
    /// The event.
    pub event_id: String,
}

/// The dead letters that a target gets again.
#[derive(Debug, Serialize)]
pub struct DeadLettersResent {
    /// The target.
    pub name: String,
    /// The number of dead letters that are resent.
    pub dead_letters: u64,
}

/// The dead letters that a target never gets.
#[derive(Debug, Serialize)]
pub struct DeadLettersDiscarded {
    /// The target.
    pub name: String,
    /// The number of discarded dead letters.
    pub discarded: u64,
}

impl From<Attempt> for AttemptReport {
    fn from(attempt: Attempt) -> Self {
        let Attempt { at, event_id, event_type, attempt, status, reason, latency_ms, response, .. } = attempt;
        let explanation = reason.map(|reason| reason.explain(status));
        // Milliseconds to seconds, rounded to a microsecond.
        let latency_seconds = (latency_ms * 1e3).round() / 1e6;
        Self { at, event_id, event_type, attempt, status, reason, explanation, latency_seconds, response }
    }
}

impl<'a> TargetOperations<'a> {
    /// Reads the state, the counters and the last failure of a target.
    pub fn state(&'a self, name: &'a str) -> Operation<'a, TargetState> {
        Box::pin(async move {
            let (prepared, (row, status)) = (self.prepared()?, self.find(name).await?);
            let credentials = prepared.credentials(&row);
            Ok(OperationOutcome::of(TargetState { target: TargetReport::new(row, status), credentials }))
        })
    }

    /// Stores a customer's own secret, its headers, or both.
    pub fn set_credentials(&'a self, name: &'a str, new: &'a NewCredentials) -> Operation<'a, TargetState> {
        Box::pin(async move {
            let prepared = self.with_right_key().await?;
            // Another request may change the secret or the headers between reading and writing.
            for _ in 0..MAX_WRITE_ATTEMPTS {
                if self.store.set_credentials(&self.find(name).await?.0, &prepared, new).await? {
                    return self.state(name).await;
                }
            }
            let fault = halt(TABLES, format!("could not store the credentials of webhook target {name:?}"));
            Err(fault.hint("other requests keep changing them; try again").into())
        })
    }

    /// Reads a page of the log of attempts.
    pub fn attempts(&'a self, name: &'a str, query: AttemptQuery) -> Operation<'a, Attempts> {
        Box::pin(async move {
            let (row, _) = self.find(name).await?;
            let page = query.select(self.attempt_log(&row).await?);
            let cursor = page.cursor.map(|cursor| cursor.to_string());
            let more = cursor.as_ref().map(|cursor| format!("for older attempts, add: --cursor {cursor}"));
            let attempts = page.attempts.iter().map(|attempt| self.redacted(attempt).into()).collect();
            Ok(OperationOutcome::of(Attempts { attempts, cursor }).remarks(more))
        })
    }

    /// Resends one event, whether it was delivered, is waiting for its next attempt, or is a dead letter.
    pub fn resend_event(&'a self, name: &'a str, event_id: &'a str, caller: Caller) -> Operation<'a, EventResent> {
        Box::pin(async move {
            let (row, _) = self.find(name).await?;
            let (options, stream) = match &self.viewer {
                Viewer::Operator => (&self.config.deliver.options, events(self.config).await?),
                Viewer::Service { prepared, .. } => {
                    (&prepared.options, self.source.get_or_try_init(|| source(self.config)).await?.open().await?)
                }
            };
            let entry = history_entry(caller, "retry");
            let resend = EventResend { target: &row, event_id, options, entry: &entry };
            Box::pin(resend.run(&self.store, &stream, self.attempt_log(&row), events(self.config))).await?;
            let outcome = OperationOutcome::of(EventResent { name: row.name, event_id: event_id.to_owned() });
            Ok(outcome.remarks(self.no_deliverer_remark().await?))
        })
    }

    /// Retries all dead letters of a target.
    pub fn resend_dead(&'a self, name: &'a str, caller: Caller) -> Operation<'a, DeadLettersResent> {
        Box::pin(async move {
            let (row, _) = self.find(name).await?;
            let entry = history_entry(caller, "retry");
            let dead_letters = self.store.decide_dead(&row, None, (Decision::Retry, &entry)).await?;
            let outcome = OperationOutcome::of(DeadLettersResent { name: row.name, dead_letters });
            Ok(outcome.remarks(self.no_deliverer_remark().await?))
        })
    }

    /// Discards the dead letter of one event, or all of a target. The events that wait for them are sent.
    pub fn discard(
        &'a self,
        name: &'a str,
        event_id: Option<&'a str>,
        caller: Caller,
    ) -> Operation<'a, DeadLettersDiscarded> {
        Box::pin(async move {
            let ((row, _), entry) = (self.find(name).await?, history_entry(caller, "discard"));
            let discarded = self.store.decide_dead(&row, event_id, (Decision::Discard, &entry)).await?;
            if let (Some(event_id), 0) = (event_id, discarded) {
                let fault = halt(EVENT, format!("webhook target {name:?} has no dead letter of event {event_id:?}"));
                return Err(fault.hint("waljet.target_delivery lists its dead letters, with state = 'dead'").into());
            }
            Ok(OperationOutcome::of(DeadLettersDiscarded { name: row.name, discarded }))
        })
    }
}
