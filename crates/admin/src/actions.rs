//! What people can do over HTTP with `admin.token`: read, retry and discard dead letters, pause and resume the relay,
//! a consumer or a target.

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
use waljet_ops::dead_letters::{DeadLetters, Filter, Owner, Selection, ShowRequest};
use waljet_ops::error::{CONSUMER, DEAD_LETTER};
use waljet_ops::targets::{TABLES, TARGET, Targets};
use waljet_ops::{Caller, Effect, ExactJson, Outcome};
use waljet_pipeline::DeadLetterState;
use waljet_pipeline::dead_letter::Decision;
use waljet_supervisor::process::{self, Process};

use crate::error::ADMIN_TOKEN;
use crate::guard::{self, Refused, bad_request};
use crate::http::{JSON, answer, parameter};
use crate::listener::Remote;

/// The largest body: numbers of a thousand dead letters and a reason.
const MAX_BODY: usize = 16 * 1024;

/// The longest name or reason, in characters.
const MAX_TEXT: usize = 500;

/// How many dead letters are listed.
const LISTED: usize = 100;

/// How long a server may take: the connection is closed soon after.
const PATIENCE: Duration = Duration::from_secs(8);

/// How long a dispatcher may take to confirm a pause. The rest of [`PATIENCE`] is for the database.
const CONFIRMATION: Duration = Duration::from_secs(6);

/// What can be done.
const ACTIONS: [&str; 4] = ["pause", "resume", "retry", "discard"];

type Shared = State<Arc<Process>>;

/// The body of a request.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct ActionRequest {
    /// The name that the person gives.
    by: String,
    /// Why.
    reason: String,
    /// The dead letters that it is about.
    letters: Vec<u64>,
    /// Whether a retry is about all of them.
    all: bool,
    /// The consumer that it is about, and the name of its database if several have one of this name.
    consumer: Option<String>,
    database: Option<String>,
    /// The type or pattern of that consumer that is paused or resumed, if not all are.
    #[serde(rename = "type")]
    pattern: Option<String>,
    /// The target that it is about. Without consumer and target, it is about the relay.
    target: Option<String>,
}

/// Routes the paths that need the token.
pub(super) fn routes() -> Router<Arc<Process>> {
    Router::new()
        .route("/dead-letters", get(list))
        .route("/dead-letters/{number}", get(show))
        .route("/actions/{action}", post(act))
}

/// Lists what waits for an operator. Rows' ids and keys are in it, so it needs the token, too.
async fn list(State(process): Shared, head: Parts) -> Result<Response, Refused> {
    allow(&process.config, &head.headers)?;
    let (whose, states) = (ActionRequest::of(&head.uri), vec![DeadLetterState::Dead, DeadLetterState::Retry]);
    in_time(async { whose.dead_letters(&process.config).await?.list(Filter::default(), states, LISTED).await }).await
}

async fn show(State(process): Shared, Path(number): Path<String>, head: Parts) -> Result<Response, Refused> {
    allow(&process.config, &head.headers)?;
    let number =
        number.parse().map_err(|_| bad_request(format!("expected the number of a dead letter, found {number:?}")))?;
    let (whose, request) = (ActionRequest::of(&head.uri), ShowRequest { number, values: true, save: None });
    in_time(async { whose.dead_letters(&process.config).await?.show(request).await }).await
}

/// Performs an action, and logs it.
async fn act(
    State(process): Shared,
    ConnectInfo(Remote { address: remote, .. }): ConnectInfo<Remote>,
    Path(action): Path<String>,
    request: Request,
) -> Result<Response, Refused> {
    let Some(action) = ACTIONS.into_iter().find(|known| *known == action) else {
        let what = format!("expected one of the actions {}", ACTIONS.join(", "));
        return Err(Refused::request(StatusCode::NOT_FOUND, what));
    };
    perform(&process, action, remote, request).await.inspect_err(|Refused { status, fault }| {
        let what = "an action over HTTP was refused";
        // Whoever tries one token after the other must not fill the log.
        if process.note_refusal(fault.code, what) {
            warn!(action, %remote, status = status.as_u16(), code = %fault.code, error = fault.summary(), "{what}");
        }
    })
}

async fn perform(process: &Process, action: &str, remote: IpAddr, request: Request) -> Result<Response, Refused> {
    let config = &process.config;
    allow(config, request.headers())?;
    guard::is_json(request.headers())?;
    let wanted = read(request).await?;
    let ActionRequest { by, reason, letters, all, consumer, pattern, target, .. } = &wanted;
    // Otherwise an action that was meant for one type would be about all.
    if pattern.is_some() && (consumer.is_none() || target.is_some() || !["pause", "resume"].contains(&action)) {
        return Err(bad_request("expected a type only for pause and resume of a consumer"));
    }
    if pattern.as_ref().is_some_and(|pattern| pattern.contains('\0')) {
        return Err(bad_request("expected a type without a NUL character"));
    }
    if *all && (action != "retry" || !letters.is_empty()) {
        return Err(bad_request("expected the member all only for retry, and without the member letters"));
    }
    let reason = Some(reason.trim().to_owned()).filter(|reason| !reason.is_empty());
    let caller = Caller { name: who(by, remote), reason };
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
    let relay = || process.relay().ok_or_else(|| bad_request("expected a consumer or a target"));
    let types =
        consumer.as_ref().map(|name| PauseRequest { name, pattern: pattern.as_deref(), patience: CONFIRMATION });
    let decision = match (action, target, types) {
        ("pause", Some(name), _) => return in_time(Targets::new(config).pause(name)).await,
        ("resume", Some(name), _) => return in_time(Targets::new(config).resume(name)).await,
        ("pause", None, Some(types)) => return in_time(wanted.consumers(config).pause(types)).await,
        ("resume", None, Some(types)) => return in_time(wanted.consumers(config).resume(types)).await,
        ("pause", None, None) => return Ok(respond(&process::pause(relay()?, caller))),
        ("resume", None, None) => return Ok(respond(&process::resume(relay()?, &caller))),
        ("retry", ..) => Decision::Retry,
        _ if caller.reason.is_some() => Decision::Discard,
        _ => return Err(bad_request("a reason is needed to discard a dead letter: its history keeps it")),
    };
    let selection = match letters[..] {
        [] if *all => Selection::Matching(Filter::default(), Effect::Confirmed),
        [] => return Err(bad_request("expected the numbers of dead letters")),
        _ => Selection::AnyOf(letters.clone()),
    };
    in_time(async { wanted.dead_letters(config).await?.decide(decision, selection, caller).await }).await
}

impl ActionRequest {
    /// Reads from a query whose dead letters are meant.
    fn of(uri: &Uri) -> Self {
        let [consumer, database, target] = ["consumer", "database", "target"].map(|name| parameter(uri, name));
        Self { consumer, database, target, ..Self::default() }
    }

    fn consumers(&self, config: &Config) -> Consumers {
        self.database.iter().fold(Consumers::new(config, None), |all, database| all.only(database))
    }

    async fn dead_letters<'a>(&self, config: &'a Config) -> Result<DeadLetters<'a>, Failure> {
        let consumers = self.consumers(config);
        let owner = match (&self.consumer, &self.target) {
            (Some(name), _) => Owner::Consumer(&consumers, name),
            (None, Some(name)) => Owner::Target(name),
            (None, None) => Owner::Relay,
        };
        Ok(DeadLetters::of(config, owner).await?.report)
    }
}

/// Checks that the caller has the token, if one is needed. The page of another site is refused in any case.
pub(super) fn allow(config: &Config, headers: &HeaderMap) -> Result<(), Refused> {
    if config.admin_is_open {
        return guard::same_site(headers);
    }
    let Some(token) = &config.admin_token else {
        let fault = halt(ADMIN_TOKEN, "actions are off: there is no admin.token");
        let fault = fault.hint("set admin.token_file, or admin.token, and start the process again");
        return Err(Refused::new(StatusCode::FORBIDDEN, fault));
    };
    guard::same_site(headers)?;
    guard::has_token(headers, token, "admin.token")
}

/// Reads the body.
async fn read(request: Request) -> Result<ActionRequest, Refused> {
    let body = guard::body(request, MAX_BODY).await?;
    // Some actions need no body.
    let wanted: ActionRequest =
        if body.is_empty() { Ok(ActionRequest::default()) } else { serde_json::from_slice(&body) }
            .map_err(|error| bad_request(format!("the body is not valid: {error}")))?;
    for text in [&wanted.by, &wanted.reason] {
        if text.chars().count() > MAX_TEXT || text.chars().any(char::is_control) {
            let what = format!("expected a name and a reason of one line and {MAX_TEXT} characters at most");
            return Err(bad_request(what));
        }
    }
    Ok(wanted)
}

/// Names the caller by the address and by the name that the request gives.
fn who(name: &str, remote: IpAddr) -> String {
    let name = name.trim();
    if name.is_empty() { remote.to_string() } else { format!("{name} at {remote}") }
}

/// Waits for an operation while the connection of the request is still open.
pub(super) async fn in_time<R: Serialize>(
    operation: impl Future<Output = Result<Outcome<R>, Failure>>,
) -> Result<Response, Refused> {
    let faults = match timeout(PATIENCE, operation).await {
        Ok(Ok(Outcome { report, faults, .. })) if faults.is_empty() => return Ok(respond(&report)),
        Ok(Ok(Outcome { faults, .. }) | Err(Failure { faults, .. })) => faults,
        Err(_) => Vec::new(),
    };
    let silence = format!("a server did not answer within {} s", PATIENCE.as_secs());
    Err(faults.into_iter().next().map_or_else(
        || Refused::request(StatusCode::SERVICE_UNAVAILABLE, silence),
        |fault| Refused::new(status_of(&fault), fault),
    ))
}

/// Status 503 tells a client to try again, which does not help if the request names something that is not there. A
/// database without the tables of webhooks has no target.
fn status_of(fault: &Fault) -> StatusCode {
    let is_not_there = [DEAD_LETTER, CONSUMER, TARGET, TABLES].contains(&fault.code);
    if is_not_there { StatusCode::NOT_FOUND } else { StatusCode::SERVICE_UNAVAILABLE }
}

fn respond(report: &impl Serialize) -> Response {
    answer(StatusCode::OK, JSON, format!("{}\n", ExactJson::of(report)))
}
