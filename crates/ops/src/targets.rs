//! `waljet targets`: lists, shows, tests, pauses, resumes and removes webhook targets, and resends their events.
//!
//! A target is a webhook endpoint: a row of `waljet.target`, which a service inserts or the configuration creates. The
//! deliverer is the component that sends the webhooks. Most operations here only change rows, and the deliverer then
//! acts on those changes. Each target's signing secret is derived from one master key.

pub(crate) mod exposure;
pub(crate) mod patterns;
mod settings_page;
pub(crate) mod status_tracker;

use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use tokio::sync::OnceCell;
use tokio::time::timeout;
use waljet_config::Config;
pub use waljet_deliver::error::{CREDENTIALS, EVENT, MASTER_KEY, TABLES, TARGET};
use waljet_deliver::{Attempt, EventSource, PreparedSettings, TargetOptions, TargetRow, TargetStatus, Time};
pub use waljet_deliver::{AttemptQuery, KEPT_ATTEMPTS, NewCredentials};
use waljet_event::Timestamp;
use waljet_fault::Remedy::StartDeliverer;
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, hint, shell_operand, shell_option};
use waljet_job::{Failure, halt};
use waljet_stream::reader::Bounds;
use waljet_stream::{Event, Message};

pub use self::exposure::exempt_targets;
use self::exposure::of_empty_list;
use self::patterns::of_patterns;
pub use self::settings_page::{AttemptReport, TargetState};
pub use self::status_tracker::WebhooksStatus;
use crate::history::pause_note;
use crate::loss::LostEventCount;
use crate::streams::Streams;
use crate::webhooks::{attempts, prepared};
use crate::{Caller, Effect, Operation, OperationOutcome, Redaction};

/// How long a resend may spend counting the messages that the stream still has.
const COUNT_TIMEOUT: Duration = Duration::from_secs(10);

/// The operations on the webhook targets in the outbox database.
#[derive(Debug)]
pub struct TargetOperations<'a> {
    pub(crate) config: &'a Config,
    pub(crate) store: waljet_deliver::TargetStore,
    /// The connection to the stream, opened on first use.
    pub(crate) source: Arc<OnceCell<EventSource>>,
    pub(crate) viewer: Viewer,
}

/// The kind of caller, which determines the visible targets.
#[derive(Debug)]
pub(crate) enum Viewer {
    /// An operator, who sees all targets.
    Operator,
    /// A service. It sees only targets from the table, of `tenant` if set, and uses the keys of a running deliverer.
    Service { tenant: Option<String>, prepared: Arc<PreparedSettings> },
}

/// A target with its settings and its state.
#[derive(Clone, Debug, Serialize)]
pub struct TargetReport {
    /// The host of its URL.
    pub host: Option<String>,
    /// Whether its events wait.
    pub paused: bool,
    /// Who has paused it, when and why. Only the overview has that, since customers read this report, too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) pause_note: Option<String>,
    /// Whether its settings are in the configuration.
    pub configured: bool,
    /// The version of its secret.
    pub secret_version: i32,
    /// When it was added.
    pub created_at: Time,
    /// The target's settings.
    #[serde(flatten)]
    pub options: TargetOptions,
    /// The target's name, state and counters.
    #[serde(flatten)]
    pub status: TargetStatus,
}

/// A target with its last attempts, oldest first.
#[derive(Debug, Serialize)]
pub struct TargetDetails {
    /// The target.
    #[serde(flatten)]
    pub target: TargetReport,
    /// The most recent delivery attempts.
    pub attempts: Vec<Attempt>,
    /// How many older attempts are stored.
    pub more_attempts: usize,
}

/// What a receiver needs to verify requests.
#[derive(Serialize)]
pub struct TargetSecret {
    name: String,
    /// The secret, or the public key.
    pub secret: String,
    secret_version: i32,
}

/// The result of pausing or resuming a target.
#[derive(Debug, Serialize)]
pub struct Pause {
    /// The target.
    pub name: String,
    paused: bool,
    /// The number of waiting events, when the target is resumed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waiting: Option<u64>,
}

/// Which events a target gets again.
#[derive(Debug, Serialize)]
pub struct Resend {
    /// The target.
    pub name: String,
    after_sequence: u64,
    /// The number of stream messages in the resent range, including those for other targets.
    pub messages: u64,
    /// How many of these messages are gone, if they were counted.
    missing: Option<u64>,
    /// Whether some messages in the range are gone, or earlier ones from the requested time may have expired.
    pub partial: bool,
}

/// What is removed with a target.
#[derive(Debug, Serialize)]
pub struct Removal {
    /// The target.
    pub name: String,
    /// The number of waiting events that the deliverer has already read.
    pub waiting: u64,
    /// The number of events that the deliverer has not read yet, if a dry run could count them.
    pub unread: Option<u64>,
    /// The number of dead letters.
    pub dead_letters: u64,
    /// `false` in a dry run.
    pub removed: bool,
}

/// The result of accepting another master key.
#[derive(Debug, Serialize)]
pub struct KeyAcceptance {
    /// Whether the targets had their secrets from another key.
    pub key_changed: bool,
    /// `false` in a dry run.
    pub accepted: bool,
}

/// The result of accepting that targets have lost events.
#[derive(Debug, Serialize)]
pub struct GapAcceptance {
    /// Whether the status has reported a loss.
    pub events_lost: bool,
    /// `false` in a dry run.
    pub accepted: bool,
}

impl TargetReport {
    pub(crate) fn new(row: TargetRow, status: TargetStatus) -> Self {
        let host = row.host();
        let TargetRow { paused, configured, secret_version, created_at, options, .. } = row;
        Self { host, paused, pause_note: None, configured, secret_version, created_at, options, status }
    }
}

impl<'a> TargetOperations<'a> {
    /// Creates the operations for a service, using the connections of a running deliverer. They cover the targets in
    /// the table, or only those of one tenant.
    pub fn of_service(
        config: &'a Config,
        (store, source): (waljet_deliver::TargetStore, Arc<OnceCell<EventSource>>),
        (tenant, prepared): (Option<String>, Arc<PreparedSettings>),
    ) -> Self {
        Self { config, store, source, viewer: Viewer::Service { tenant, prepared } }
    }

    /// Creates the operations for an operator. Connects on first use.
    pub fn new(config: &'a Config) -> Self {
        let store = waljet_deliver::TargetStore::new(&config.relay.source.connect);
        Self { config, store, source: Arc::default(), viewer: Viewer::Operator }
    }

    /// Lists all targets, in the order of their names.
    pub fn list(&self) -> Operation<'_, Vec<TargetReport>> {
        Box::pin(async move {
            let mut all = Vec::new();
            let mut problems = Vec::new();
            let add = |row: TargetRow, status| {
                problems.extend(of_patterns(&row).map(|problem| problem.line()));
                all.push(TargetReport::new(row.with(&self.config.deliver.options), status));
            };
            self.store.each(add).await?;
            problems.extend(of_empty_list(self.store.awaiting_public_types().await?).map(|problem| problem.line()));
            let none = all.is_empty().then_some(
                "there are no targets; add one: INSERT INTO waljet.target (name, tenant_id, url) VALUES ('acme', \
                 'acme', 'https://acme.example/hooks')",
            );
            Ok(OperationOutcome::of(all).remarks(none).remarks(problems).remarks(self.no_deliverer_remark().await?))
        })
    }

    /// Reads one target, and at most `limit` of its attempts.
    pub fn show(&'a self, name: &'a str, limit: usize) -> Operation<'a, TargetDetails> {
        Box::pin(async move {
            let (row, status) = self.find(name).await?;
            let (attempts, unread) = match self.attempt_log(&row).await {
                Ok(attempts) => (attempts, None),
                Err(fault) => (Vec::new(), Some(format!("warning: {}", fault.summary()))),
            };
            let more_attempts = attempts.len().saturating_sub(limit);
            let more = (more_attempts > 0)
                .then(|| format!("{more_attempts} older attempts; --limit {} shows them, too", attempts.len()));
            let attempts = attempts[more_attempts..].iter().map(|one| self.redacted(one)).collect();
            let dead = (status.dead_letters > 0).then(|| {
                hint!(
                    "to see the dead letters: {}",
                    command(format!("dead-letters list {}", shell_option("--target", name)))
                )
            });
            let problems = of_patterns(&row).into_iter().chain(of_empty_list(row.awaits_public_types().into()));
            let outcome =
                OperationOutcome::of(TargetDetails { target: TargetReport::new(row, status), attempts, more_attempts })
                    .remarks(more)
                    .remarks(problems.map(|problem| problem.line()));
            Ok(outcome.remarks(unread).remarks(dead).remarks(self.no_deliverer_remark().await?))
        })
    }

    /// Returns what the receiver needs to verify requests.
    pub fn secret(&'a self, name: &'a str) -> Operation<'a, TargetSecret> {
        Box::pin(async move {
            let prepared = self.with_right_key().await?;
            let (row, _) = self.find(name).await?;
            let secret_version = row.secret_version;
            let secret = TargetSecret { name: name.to_owned(), secret: prepared.secret(row)?, secret_version };
            Ok(OperationOutcome::of(secret))
        })
    }

    /// Changes the secret, and returns the new one.
    pub fn rotate(&'a self, name: &'a str) -> Operation<'a, TargetSecret> {
        Box::pin(async move {
            // Check for the master key before rotating. Without it, the new secret could not be derived and shown.
            self.with_right_key().await?;
            self.store.rotate(&self.find(name).await?.0).await?;
            let previous =
                "requests are also signed with the previous secret for 24 hours; to end that now, rotate once more";
            Ok(self.secret(name).await?.remark(previous))
        })
    }

    /// Declares that the master key was changed on purpose, so that the deliverer continues with it.
    pub fn accept_key(&self, effect: Effect) -> Operation<'_, KeyAcceptance> {
        Box::pin(async move {
            let prepared = self.prepared()?;
            if self.store.other_key(&prepared).await?.is_none() {
                return Ok(OperationOutcome::of(KeyAcceptance { key_changed: false, accepted: false }));
            }
            let accepted = effect.is_confirmed();
            if accepted {
                self.store.record_key(&prepared).await?;
            }
            let next = hint!(
                "give each receiver its new secret ({}), and set stored credentials again",
                command("targets secret NAME")
            );
            let outcome = OperationOutcome::of(KeyAcceptance { key_changed: true, accepted }).remark(next);
            Ok(outcome.and(effect.confirm("the new master key would be accepted")))
        })
    }

    /// Declares that an operator knows of the lost events, so that the status stops reporting them as a problem.
    pub fn accept_gap(&self, effect: Effect) -> Operation<'_, GapAcceptance> {
        Box::pin(async move {
            let events_lost = self.store.open_loss().await?.is_some();
            let accepted = events_lost && effect.is_confirmed();
            if accepted {
                self.store.accept_loss().await?;
            }
            let outcome = OperationOutcome::of(GapAcceptance { events_lost, accepted });
            Ok(if events_lost { outcome.and(effect.confirm("the loss of events would be accepted")) } else { outcome })
        })
    }

    /// Sends one signed event of the type `waljet.test`.
    pub fn test(&'a self, name: &'a str) -> Operation<'a, Attempt> {
        Box::pin(async move {
            let attempt = self.with_right_key().await?.endpoint(self.find(name).await?.0).test().await;
            let refused = attempt.reason.map(|reason| {
                let why = reason.explain(attempt.status);
                halt(TARGET, format!("webhook target {name:?} has not accepted the test event: {why}"))
            });
            Ok(OperationOutcome::of(self.redacted(&attempt)).missing(refused.into_iter().collect()))
        })
    }

    /// Pauses a target, so that its events wait. The `caller` is shown with the pause.
    pub fn pause(&'a self, name: &'a str, caller: Option<&'a Caller>) -> Operation<'a, Pause> {
        Box::pin(async move {
            let note = caller.map(pause_note);
            self.store.pause(&self.find(name).await?.0, note.as_deref()).await?;
            let until =
                hint!("its events wait until you run: {}", command(format!("targets resume {}", shell_operand(name))));
            Ok(OperationOutcome::of(Pause { name: name.to_owned(), paused: true, waiting: None }).remark(until))
        })
    }

    /// Ends a pause, or tries an unhealthy target now.
    pub fn resume(&'a self, name: &'a str) -> Operation<'a, Pause> {
        Box::pin(async move {
            let (row, TargetStatus { name, waiting, .. }) = self.find(name).await?;
            self.store.resume(&row).await?;
            let outcome = OperationOutcome::of(Pause { name, paused: false, waiting: Some(waiting) });
            Ok(outcome.remarks(self.no_deliverer_remark().await?))
        })
    }

    /// Sends the events again that the stream has stored since a time.
    pub fn resend(&'a self, name: &'a str, since: Timestamp) -> Operation<'a, Resend> {
        Box::pin(async move {
            let (row, _) = self.find(name).await?;
            let stream = Streams::new(self.config).open(&self.config.relay.stream.stream, ">").await?;
            // The deliverer sends everything after this sequence again.
            let after = stream.last_before(since).await?;
            self.store.resend(&row, after).await?;

            // The resend is requested. The rest only finds out whether it can cover the whole time.
            let creation_remark = (Time(since.0) < row.created_at)
                .then(|| format!("the target was created at {}, and gets no older events", row.created_at));
            let Bounds { first, last, last_at, .. } = stream.bounds;
            // The resend begins at the stream's first message, so earlier ones since that time may have expired.
            let has_expired = after > 0 && after < first && last_at.is_none_or(|at| since <= at);
            let expired = has_expired.then(|| format!("the stream has no messages before sequence {first}"));
            let messages = last.saturating_sub(after);
            let mut found = 0;
            // Count the messages that still exist, but only for an operator: a customer's request must not be able to
            // trigger a scan of the whole stream.
            let is_counted = matches!(self.viewer, Viewer::Operator)
                && matches!(
                    timeout(COUNT_TIMEOUT, stream.read(after + 1..last + 1, &mut |_| found += 1)).await,
                    Ok(Ok(_))
                );
            let missing = is_counted.then(|| messages.saturating_sub(found));
            let partial = has_expired || missing > Some(0);
            let outcome =
                OperationOutcome::of(Resend { name: row.name, after_sequence: after, messages, missing, partial });
            // Fail only if nothing at all can be resent.
            let outcome = outcome.shows_fault(partial && missing == Some(messages));
            Ok(outcome.remarks(creation_remark).remarks(expired).remarks(self.no_deliverer_remark().await?))
        })
    }

    /// Removes a target with its waiting events and dead letters.
    pub fn remove(&'a self, name: &'a str, effect: Effect) -> Operation<'a, Removal> {
        Box::pin(async move {
            let (row, TargetStatus { name, waiting, dead_letters, .. }) = self.find(name).await?;
            if row.configured && self.config.deliver.options.targets.iter().any(|target| target.name == name) {
                let fault = halt(
                    TARGET,
                    format!(
                        "webhook target {name:?} is in the configuration, so it would be recreated after its removal"
                    ),
                );
                let deploy = if self.config.servers.is_store_elsewhere { ", start waljet serve again" } else { "" };
                return Err(fault.hint(format!("remove it from [[targets]]{deploy}, then repeat this command")).into());
            }
            let loss = LostEventCount::count(effect, Box::pin(self.unread(&row))).await;
            let removed = effect.is_confirmed();
            if removed {
                self.store.remove(&row).await?;
            }
            let what = format!(
                "target {name:?} would be removed with {} unfinished events, and would not get {loss} that the \
                 deliverer has not read yet",
                waiting + dead_letters
            );
            Ok(OperationOutcome::of(Removal { name, waiting, unread: loss.events(), dead_letters, removed })
                .remarks(loss.remark())
                .and(effect.confirm(&what)))
        })
    }

    /// Counts the events of a target after the deliverer's position.
    async fn unread(&self, target: &TargetRow) -> Result<u64, Fault> {
        let (stream, replays) = (&self.config.relay.stream, &self.config.deliver.options.replays);
        // The sequence up to which the deliverer has read the stream.
        let head = self.store.overview().await?.head.unwrap_or_default();
        let search = Streams::new(self.config).open(&stream.stream, &stream.subject_space).await?;
        let mut count = 0;
        let mut take = |message: Message| {
            let stored_at = Time(message.position.stored_at);
            let event = Event::new(message, &stream.stream);
            // A copy from `waljet replay` is delivered only if the configuration accepts that replay.
            let is_deliverable = event.replay().is_none_or(|run| replays.iter().any(|accepted| *accepted == *run));
            count += u64::from(is_deliverable && target.mismatch(&event, stored_at).is_none());
        };
        search.read(search.bounds.first.max(head + 1)..search.bounds.last + 1, &mut take).await?;
        Ok(count)
    }

    /// Finds a target. Inserts the row of a configured target if no deliverer has done so yet.
    async fn find(&self, name: &str) -> Result<(TargetRow, TargetStatus), Fault> {
        if let Viewer::Service { tenant, .. } = &self.viewer {
            // A service sees neither the operator's configured targets nor those of other tenants.
            let is_visible =
                |row: &TargetRow| !row.configured && (tenant.is_none() || row.options.tenant_id == *tenant);
            let found = self.store.find(name).await?.filter(|(row, _)| is_visible(row));
            let missing = || Fault::new(TARGET, format!("there is no target {name:?}"));
            return found.ok_or_else(|| {
                missing().hint(
                    "check its name and tenant, and that its row is committed in waljet.target, the table \
                     of webhook targets",
                )
            });
        }
        let options = &self.config.deliver.options;
        let (row, status) = match self.store.named(name).await {
            Err(fault) if fault.code == TARGET && options.targets.iter().any(|target| target.name == name) => {
                self.store.register(options).await?;
                self.store.named(name).await?
            }
            found => found?,
        };
        Ok((row.with(options), status))
    }

    /// Decodes the event id and type of an attempt, and redacts its response body.
    fn redacted(&self, attempt: &Attempt) -> Attempt {
        let [event_id, event_type] = attempt.id_and_type().map(Into::into);
        let response = attempt.response.as_deref().map(|body| Redaction::of(self.config).text(body).into());
        Attempt { event_id, event_type, response, ..*attempt }
    }

    /// Returns the webhook settings with their keys loaded.
    fn prepared(&self) -> Result<Arc<PreparedSettings>, Failure> {
        match &self.viewer {
            Viewer::Operator => prepared(self.config).map(Arc::new),
            Viewer::Service { prepared, .. } => Ok(Arc::clone(prepared)),
        }
    }

    /// Like [`prepared`](Self::prepared), but fails if the targets have their secrets from another master key.
    async fn with_right_key(&self) -> Result<Arc<PreparedSettings>, Failure> {
        let prepared = self.prepared()?;
        // Ignore an error here: the role may have access only to the targets, and not to the record of the key.
        let other_key = self.store.other_key(&prepared).await.ok().flatten();
        other_key.map_or(Ok(prepared), |fault| Err(fault.into()))
    }

    /// Reads the target's log of attempts, oldest first.
    async fn attempt_log(&self, target: &TargetRow) -> Result<Vec<Attempt>, Fault> {
        attempts(self.config, (&self.store, &self.source), target).await
    }

    /// Returns a remark if no deliverer runs.
    async fn no_deliverer_remark(&self) -> Result<Option<Hint>, Fault> {
        let owner = self.store.overview().await?.owner;
        Ok(owner.is_none().then(|| hint!("no deliverer runs, so all events wait; start one: {}", StartDeliverer)))
    }
}
