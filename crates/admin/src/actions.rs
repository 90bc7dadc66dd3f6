//! The HTTP actions that require `admin.token`: reading, retrying and discarding dead letters, and pausing or resuming
//! the relay, a consumer or a webhook target.
//!
//! A *dead letter* is an event that has failed for good and waits for an operator. It belongs to the relay (which
//! publishes to NATS), to a consumer (a service that processes events), or to a *target* (a webhook endpoint). This
//! module only authorizes and validates requests. The operations are in `waljet-ops`, which the command line uses too.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{ConnectInfo, Path, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use axum::routing::{get, post};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use tracing::{info, warn};
use waljet_config::Config;
use waljet_fault::Fault;
use waljet_job::{Failure, halt};
use waljet_ops::consumers::{Consumers, PauseRequest};
use waljet_ops::dead_letters::{DeadLetterOwner, DeadLetterSelection, DeadLetters, Filter, ShowRequest};
use waljet_ops::error::{CONSUMER, DEAD_LETTER};
use waljet_ops::targets::{TABLES, TARGET, TargetOperations};
use waljet_ops::{Caller, Effect, ExactJson, OperationOutcome};
use waljet_pipeline::DeadLetterState;
use waljet_pipeline::dead_letter::Decision;
use waljet_supervisor::process::{self, RunningProcess};

use crate::access::{self, Rejection, bad_request};
use crate::error::ADMIN_TOKEN;
use crate::http::{JSON, http_response, parameter};
use crate::listener::Remote;

/// The maximum body size, which is enough for the numbers of a thousand dead letters and a reason.
const MAX_BODY: usize = 16 * 1024;

/// The maximum length of a name or reason, in characters.
const MAX_TEXT: usize = 500;

/// The maximum number of dead letters in a list.
const MAX_LISTED: usize = 100;

/// The timeout for an operation on PostgreSQL or NATS. The listener closes the client's connection soon after it.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(8);

/// How long a dispatcher may take to confirm a pause. The rest of [`OPERATION_TIMEOUT`] is left for the database.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(6);

/// The valid values of `{action}` in `/actions/{action}`.
const ACTIONS: [&str; 4] = ["pause", "resume", "retry", "discard"];

type ProcessState = State<Arc<RunningProcess>>;

/// The body of a request.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct ActionRequest {
    /// The name that the caller gives, for the log and the history.
    by: String,
    /// The reason for the action.
    reason: String,
    /// The numbers of the dead letters to act on.
    letters: Vec<u64>,
    /// Whether to retry all dead letters.
    all: bool,
    /// The consumer to act on. `database` is needed too if several databases have a consumer with this name.
    consumer: Option<String>,
    database: Option<String>,
    /// The event type or pattern to pause or resume for the consumer. `None` means all types.
    #[serde(rename = "type")]
    pattern: Option<String>,
    /// The webhook target to act on. If neither a consumer nor a target is given, the action applies to the relay.
    target: Option<String>,
}

/// Routes the paths that need the token.
pub(super) fn routes() -> Router<Arc<RunningProcess>> {
    Router::new()
        .route("/dead-letters", get(list))
        .route("/dead-letters/{number}", get(show_dead_letter))
        .route("/actions/{action}", post(handle_action))
}

/// Lists unresolved dead letters. The list contains row ids and keys, so even reading it requires the token.
async fn list(State(process): ProcessState, head: Parts) -> Result<Response, Rejection> {
    authorize(&process.config, &head.headers)?;
    let selector = ActionRequest::of(&head.uri);
    let states = vec![DeadLetterState::Dead, DeadLetterState::Retry];
    respond_with_timeout(async {
        selector.dead_letters(&process.config).await?.list(Filter::default(), states, MAX_LISTED).await
    })
    .await
}

/// Shows one dead letter, with its values and the hint that says how to fix it.
async fn show_dead_letter(
    State(process): ProcessState,
    Path(number): Path<String>,
    head: Parts,
) -> Result<Response, Rejection> {
    authorize(&process.config, &head.headers)?;
    let number =
        number.parse().map_err(|_| bad_request(format!("expected the number of a dead letter, found {number:?}")))?;
    let selector = ActionRequest::of(&head.uri);
    let request = ShowRequest { number, values: true, save: None };
    respond_with_timeout(async { selector.dead_letters(&process.config).await?.explain(request).await }).await
}

/// Performs an action, and logs it.
async fn handle_action(
    State(process): ProcessState,
    ConnectInfo(Remote { address: remote, .. }): ConnectInfo<Remote>,
    Path(action): Path<String>,
    request: Request,
) -> Result<Response, Rejection> {
    let Some(action) = ACTIONS.into_iter().find(|known| *known == action) else {
        let what = format!("expected one of the actions {}", ACTIONS.join(", "));
        return Err(Rejection::request(StatusCode::NOT_FOUND, what));
    };
    perform(&process, action, remote, request).await.inspect_err(|Rejection { status, fault }| {
        let what = "an action over HTTP was rejected";
        // `note_refusal` rate-limits the warning, so that someone who is guessing tokens cannot flood the log.
        if process.note_refusal(fault.code, what) {
            warn!(action, %remote, status = status.as_u16(), code = %fault.code, error = fault.summary(), "{what}");
        }
    })
}

/// Authorizes and validates the request, and runs `action` on the target or consumer that it names, or on the relay.
async fn perform(
    process: &RunningProcess,
    action: &str,
    remote: IpAddr,
    request: Request,
) -> Result<Response, Rejection> {
    let config = &process.config;
    authorize(config, request.headers())?;
    access::require_json(request.headers())?;
    let body_request = read_body(request).await?;
    let ActionRequest { by, reason, letters, all, consumer, pattern, target, .. } = &body_request;
    // Reject the type instead of ignoring it. Otherwise an action meant for one type would apply to all types.
    let allows_type = consumer.is_some() && target.is_none() && ["pause", "resume"].contains(&action);
    if pattern.is_some() && !allows_type {
        return Err(bad_request("\"type\" is allowed only when pausing or resuming a consumer"));
    }
    if pattern.as_ref().is_some_and(|pattern| pattern.contains('\0')) {
        return Err(bad_request("expected a type without a NUL character"));
    }
    if *all && (action != "retry" || !letters.is_empty()) {
        return Err(bad_request("\"all\" is allowed only for retry, and cannot be combined with \"letters\""));
    }
    let reason = Some(reason.trim().to_owned()).filter(|reason| !reason.is_empty());
    let caller = Caller { name: caller_name(by, remote), reason };
    info!(
        action,
        by = caller.name,
        reason = caller.reason,
        ?letters,
        all,
        consumer,
        pattern,
        name = target,
        "action requested over HTTP"
    );
    let no_relay = r#"this process runs no relay; set "consumer" or "target" in the request"#;
    let relay = || process.relay().ok_or_else(|| bad_request(no_relay));
    let pause_request = consumer.as_ref().map(|name| PauseRequest {
        name,
        pattern: pattern.as_deref(),
        patience: CONFIRMATION_TIMEOUT,
    });
    // Pause and resume return from here. Only retry and discard go on to select dead letters.
    let decision = match (action, target, pause_request) {
        ("pause", Some(name), _) => {
            return respond_with_timeout(TargetOperations::new(config).pause(name, Some(&caller))).await;
        }
        ("resume", Some(name), _) => return respond_with_timeout(TargetOperations::new(config).resume(name)).await,
        ("pause", None, Some(pause_request)) => {
            return respond_with_timeout(body_request.consumers(config).pause(pause_request, Some(&caller))).await;
        }
        ("resume", None, Some(pause_request)) => {
            return respond_with_timeout(body_request.consumers(config).resume(pause_request)).await;
        }
        ("pause", None, None) => return Ok(respond(&process::pause(relay()?, caller))),
        ("resume", None, None) => return Ok(respond(&process::resume(relay()?, &caller))),
        ("retry", ..) => Decision::Retry,
        // The only action left is `discard`, which needs a reason.
        _ if caller.reason.is_some() => Decision::Discard,
        _ => {
            return Err(bad_request(
                "a reason is needed to discard a dead letter; set \"reason\", which is recorded in its history",
            ));
        }
    };
    let selection = match letters[..] {
        [] if *all => DeadLetterSelection::Matching(Filter::default(), Effect::Confirmed),
        [] => return Err(bad_request("expected the numbers of dead letters in \"letters\"")),
        _ => DeadLetterSelection::AnyOf(letters.clone()),
    };
    respond_with_timeout(async { body_request.dead_letters(config).await?.decide(decision, selection, caller).await })
        .await
}

impl ActionRequest {
    /// Reads the query parameters that select whose dead letters to use: a consumer's, a target's or the relay's.
    fn of(uri: &Uri) -> Self {
        let [consumer, database, target] = ["consumer", "database", "target"].map(|name| parameter(uri, name));
        Self { consumer, database, target, ..Self::default() }
    }

    /// Returns the consumers of all databases, or only those of `database` if it is given.
    fn consumers(&self, config: &Config) -> Consumers {
        self.database.iter().fold(Consumers::new(config, None), |all, database| all.only(database))
    }

    /// Opens the dead letters of the selected consumer or target, or else those of the relay.
    async fn dead_letters<'a>(&self, config: &'a Config) -> Result<DeadLetters<'a>, Failure> {
        let consumers = self.consumers(config);
        let owner = match (&self.consumer, &self.target) {
            (Some(name), _) => DeadLetterOwner::Consumer(&consumers, name),
            (None, Some(name)) => DeadLetterOwner::Target(name),
            (None, None) => DeadLetterOwner::Relay,
        };
        Ok(DeadLetters::of(config, owner).await?.report)
    }
}

/// Checks that the caller has the token, if one is required. Cross-site requests from a browser are always rejected.
pub(super) fn authorize(config: &Config, headers: &HeaderMap) -> Result<(), Rejection> {
    if config.admin_is_open {
        return access::check_same_origin(headers);
    }
    let Some(token) = &config.admin_token else {
        let fault = halt(ADMIN_TOKEN, "the request was refused: admin actions are off because admin.token is not set");
        let fault = fault.hint("set admin.token_file or admin.token, and restart the process");
        return Err(Rejection::new(StatusCode::FORBIDDEN, fault));
    };
    access::check_same_origin(headers)?;
    access::check_token(headers, token, "admin.token")
}

/// Reads and validates the JSON body.
async fn read_body(request: Request) -> Result<ActionRequest, Rejection> {
    let body = access::body(request, MAX_BODY).await?;
    // Some actions need no body.
    let body_request: ActionRequest =
        if body.is_empty() { Ok(ActionRequest::default()) } else { serde_json::from_slice(&body) }
            .map_err(|error| bad_request(format!("the body is not valid: {error}")))?;
    for text in [&body_request.by, &body_request.reason] {
        if text.chars().count() > MAX_TEXT || text.chars().any(char::is_control) {
            let what = format!("\"by\" and \"reason\" must each be a single line of at most {MAX_TEXT} characters");
            return Err(bad_request(what));
        }
    }
    Ok(body_request)
}

/// Identifies the caller by its IP address and, if the request gives one, its name.
fn caller_name(name: &str, remote: IpAddr) -> String {
    let name = name.trim();
    if name.is_empty() { remote.to_string() } else { format!("{name} at {remote}") }
}

/// Runs an operation with a timeout that expires before the connection is closed, and converts the result to a
/// response.
pub(super) async fn respond_with_timeout<R: Serialize>(
    operation: impl Future<Output = Result<OperationOutcome<R>, Failure>>,
) -> Result<Response, Rejection> {
    let first_fault = match timeout(OPERATION_TIMEOUT, operation).await {
        Ok(Ok(OperationOutcome { report, faults, .. })) if faults.is_empty() => return Ok(respond(&report)),
        // The operation has failed, in part or completely.
        Ok(Ok(OperationOutcome { faults, .. }) | Err(Failure { faults, .. })) => faults.into_iter().next(),
        Err(_elapsed) => None,
    };
    let Some(fault) = first_fault else {
        let timed_out = format!("PostgreSQL or NATS did not respond within {} s", OPERATION_TIMEOUT.as_secs());
        return Err(Rejection::request(StatusCode::SERVICE_UNAVAILABLE, timed_out));
    };
    Err(Rejection::new(status_of(&fault), fault))
}

/// Returns the HTTP status for an error. 503 tells a client to retry, which does not help if the requested item does
/// not exist, so those errors get 404. A database without the webhook tables counts as having no such target.
fn status_of(fault: &Fault) -> StatusCode {
    let is_not_found = [DEAD_LETTER, CONSUMER, TARGET, TABLES].contains(&fault.code);
    if is_not_found { StatusCode::NOT_FOUND } else { StatusCode::SERVICE_UNAVAILABLE }
}

fn respond(report: &impl Serialize) -> Response {
    http_response(StatusCode::OK, JSON, format!("{}\n", ExactJson::of(report)))
}
