//! What people can do over HTTP with the token: pause and resume the relay, retry and discard dead letters.
//!
//! As with `waljet dead-letters`, a decision is recorded in the store of dead letters, with who and why, and the relay acts on it.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::to_bytes;
use axum::extract::{ConnectInfo, Path, Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use axum::routing::{get, post};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::timeout;
use tracing::{info, warn};
use waljet_config::Config;
use waljet_job::{Failure, halt};
use waljet_ops::dead_letters::{DeadLetters, DecideRequest, Filter, ListRequest, Owner, Selection};
use waljet_ops::{Caller, Outcome, process};
use waljet_pipeline::DeadLetterState;
use waljet_pipeline::dead_letter::Decision;
use waljet_relay::service::RelayHandle;

use crate::error::ADMIN_TOKEN;
use crate::guard::{self, Refused};
use crate::listener::Remote;
use crate::routes::{JSON, answer};

/// The largest body: numbers of a thousand dead letters and a reason.
const MAX_BODY: usize = 16 * 1024;

/// The longest name or reason, in characters.
const MAX_TEXT: usize = 500;

/// How many dead letters are listed.
const LISTED: usize = 100;

/// How long the store of dead letters may take: the connection is closed soon after.
const STORE: Duration = Duration::from_secs(8);

/// What can be done.
const ACTIONS: [&str; 4] = ["pause", "resume", "retry", "discard"];

/// What actions act on.
#[derive(Clone)]
struct Actions {
    config: Arc<Config>,
    relay: RelayHandle,
}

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
}

/// Routes the paths that need the token.
pub(super) fn routes<S>(config: &Arc<Config>, relay: &RelayHandle) -> Router<S> {
    let actions = Actions { config: Arc::clone(config), relay: relay.clone() };
    Router::new().route("/dead-letters", get(list)).route("/actions/{action}", post(act)).with_state(actions)
}

/// Lists what waits for an operator. Rows' ids and keys are in it, so it needs the token, too.
async fn list(State(actions): State<Actions>, headers: HeaderMap) -> Result<Response, Refused> {
    actions.allow(&headers)?;
    let states = vec![DeadLetterState::Dead, DeadLetterState::Retry];
    let request = ListRequest { filter: Filter::default(), states, limit: LISTED };
    in_time(async { DeadLetters::of(&actions.config, Owner::Relay).await?.report.list(request).await }).await
}

/// Performs an action, and logs it.
async fn act(
    State(actions): State<Actions>,
    ConnectInfo(Remote { address: remote, .. }): ConnectInfo<Remote>,
    Path(action): Path<String>,
    request: Request,
) -> Result<Response, Refused> {
    let Some(action) = ACTIONS.into_iter().find(|known| *known == action) else {
        let what = format!("expected one of the actions {}", ACTIONS.join(", "));
        return Err(Refused::request(StatusCode::NOT_FOUND, what));
    };
    actions.perform(action, remote, request).await.inspect_err(|Refused { status, fault }| {
        let what = "an action over HTTP was refused";
        // Whoever tries one token after the other must not fill the log.
        if process::note_refusal(&actions.relay, fault.code, what) {
            warn!(action, %remote, status = status.as_u16(), code = %fault.code, error = fault.summary(), "{what}");
        }
    })
}

impl Actions {
    /// Checks that the caller may perform actions.
    fn allow(&self, headers: &HeaderMap) -> Result<(), Refused> {
        let Some(token) = &self.config.admin_token else {
            let fault = halt(ADMIN_TOKEN, "actions are off: there is no admin.token");
            let fault = fault.hint("set admin.token_file, or admin.token, and start the relay again");
            return Err(Refused { status: StatusCode::FORBIDDEN, fault });
        };
        guard::same_site(headers)?;
        guard::has_token(headers, token, "admin.token")
    }

    async fn perform(&self, action: &str, remote: IpAddr, request: Request) -> Result<Response, Refused> {
        self.allow(request.headers())?;
        guard::is_json(request.headers())?;
        let ActionRequest { by, reason, letters } = read(request).await?;
        let reason = Some(reason.trim().to_owned()).filter(|reason| !reason.is_empty());
        let caller = Caller { name: who(&by, remote), reason };
        info!(action, by = caller.name, reason = caller.reason, ?letters, "action requested over HTTP");
        let refused = |what| Err(Refused::request(StatusCode::BAD_REQUEST, what));
        let decision = match action {
            "pause" => return Ok(respond(&process::pause(&self.relay, caller))),
            "resume" => return Ok(respond(&process::resume(&self.relay, &caller))),
            "retry" => Decision::Retry,
            _ if caller.reason.is_none() => {
                return refused("a reason is needed to discard a dead letter: its history keeps it");
            }
            _ => Decision::Discard,
        };
        if letters.is_empty() {
            return refused("expected the numbers of dead letters");
        }
        let request = DecideRequest { decision, selection: Selection::AnyOf(letters), caller };
        in_time(async { DeadLetters::of(&self.config, Owner::Relay).await?.report.decide(request).await }).await
    }
}

/// Reads the body.
async fn read(request: Request) -> Result<ActionRequest, Refused> {
    let too_large =
        |_| Refused::request(StatusCode::PAYLOAD_TOO_LARGE, format!("expected a body of {MAX_BODY} bytes at most"));
    let body = to_bytes(request.into_body(), MAX_BODY).await.map_err(too_large)?;
    let refused = |what: String| Refused::request(StatusCode::BAD_REQUEST, what);
    // Some actions need no body.
    let wanted: ActionRequest =
        if body.is_empty() { Ok(ActionRequest::default()) } else { serde_json::from_slice(&body) }
            .map_err(|error| refused(format!("the body is not valid: {error}")))?;
    for text in [&wanted.by, &wanted.reason] {
        if text.chars().count() > MAX_TEXT || text.chars().any(char::is_control) {
            return Err(refused(format!("expected a name and a reason of one line and {MAX_TEXT} characters at most")));
        }
    }
    Ok(wanted)
}

/// Names the caller by the address and by the name that the request gives.
fn who(name: &str, remote: IpAddr) -> String {
    let name = name.trim();
    if name.is_empty() { remote.to_string() } else { format!("{name} at {remote}") }
}

/// Waits for an operation on the store of dead letters while the connection of the request is still open.
async fn in_time<R: Serialize>(
    operation: impl Future<Output = Result<Outcome<R>, Failure>>,
) -> Result<Response, Refused> {
    let status = StatusCode::SERVICE_UNAVAILABLE;
    let faults = match timeout(STORE, operation).await {
        Ok(Ok(Outcome { report, faults, .. })) if faults.is_empty() => return Ok(respond(&report)),
        Ok(Ok(Outcome { faults, .. }) | Err(Failure { faults, .. })) => faults,
        Err(_) => Vec::new(),
    };
    Err(faults.into_iter().next().map_or_else(
        || Refused::request(status, format!("the store of dead letters did not answer within {} s", STORE.as_secs())),
        |fault| Refused { status, fault },
    ))
}

fn respond(report: &impl Serialize) -> Response {
    answer(StatusCode::OK, JSON, format!("{}\n", json!(report)))
}
