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
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::timeout;
use tracing::{info, warn};
use waljet_fault::Fault;
use waljet_pipeline::dead_letter::{DeadLetterRecord, Decision, Scope};
use waljet_pipeline::{DeadLetterState, Part, Paused};

use super::guard::{self, Refused};
use super::listener::Remote;
use super::{Answers, answer};
use crate::error::ADMIN_TOKEN;
use waljet_config::Config;
use waljet_config::secret::Secret;
use waljet_job::halt;
use waljet_job::now;
use waljet_relay::dead_letters::{RelayDeadLetters, history_entry, summary};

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

/// What actions need: the token, and the configuration of the store.
#[derive(Clone)]
pub(crate) struct Actions {
    token: Secret,
    config: Arc<Config>,
}

impl Actions {
    /// Returns nothing if no token is configured.
    pub(crate) fn new(config: &Config) -> Option<Self> {
        Some(Self { token: config.admin_token.clone()?, config: Arc::new(config.clone()) })
    }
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
pub(super) fn routes() -> Router<Answers> {
    Router::new().route("/dead-letters", get(list)).route("/actions/{action}", post(act))
}

/// Lists what waits for an operator. Rows' ids and keys are in it, so it needs the token, too.
async fn list(State(answers): State<Answers>, headers: HeaderMap) -> Response {
    let listed = async {
        let actions = allowed(&answers, &headers)?;
        let (mut letters, mut more) = (Vec::new(), 0_usize);
        let letter = |record: DeadLetterRecord| {
            if matches!(record.letter.state, DeadLetterState::Dead | DeadLetterState::Retry) {
                if letters.len() < LISTED { letters.push(summary(&record)) } else { more += 1 }
            }
        };
        in_time(Box::pin(RelayDeadLetters::new(&actions.config).list(&Scope::Open, letter))).await?;
        Ok(json!({ "letters": letters, "more": more }))
    };
    respond(listed.await)
}

/// Performs an action, and logs it.
async fn act(
    State(answers): State<Answers>,
    ConnectInfo(Remote(remote)): ConnectInfo<Remote>,
    Path(action): Path<String>,
    request: Request,
) -> Response {
    let Some(action) = ACTIONS.into_iter().find(|known| *known == action) else {
        let what = format!("expected one of the actions {}", ACTIONS.join(", "));
        return Refused::request(StatusCode::NOT_FOUND, what).into_response();
    };
    let done = async {
        let actions = allowed(&answers, request.headers())?;
        guard::is_json(request.headers())?;
        let wanted = read(request).await?;
        let by = who(&wanted.by, remote);
        let reason = Some(wanted.reason.trim()).filter(|reason| !reason.is_empty());
        info!(action, by, reason, letters = ?wanted.letters, "action requested over HTTP");
        match action {
            "pause" => Ok(pause(&answers, &by, reason)),
            "resume" => Ok(resume(&answers, &by)),
            "retry" => decide(actions, Decision::Retry, &wanted.letters, by, reason).await,
            "discard" if reason.is_none() => {
                let what = "a reason is needed to discard a dead letter: its history keeps it";
                Err(Refused::request(StatusCode::BAD_REQUEST, what))
            }
            _ => decide(actions, Decision::Discard, &wanted.letters, by, reason).await,
        }
    };
    let done = done.await;
    if let Err(Refused { status, fault }) = &done {
        let (status, code) = (status.as_u16(), fault.code);
        // Whoever tries one token after the other must not fill the log.
        if answers.process.changes.note(Part::Relay, Some(code.name()), "an action over HTTP was refused") {
            warn!(action, %remote, status, %code, error = fault.summary(), "an action over HTTP was refused");
        }
    }
    respond(done)
}

/// Checks that the caller may perform actions.
fn allowed<'a>(answers: &'a Answers, headers: &HeaderMap) -> Result<&'a Actions, Refused> {
    let Some(actions) = &answers.actions else {
        let fault = halt(ADMIN_TOKEN, "actions are off: there is no admin.token");
        let fault = fault.hint("set admin.token_file, or admin.token, and start the relay again");
        return Err(Refused { status: StatusCode::FORBIDDEN, fault });
    };
    guard::same_site(headers)?;
    guard::has_token(headers, &actions.token)?;
    Ok(actions)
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

fn pause(answers: &Answers, by: &str, reason: Option<&str>) -> Value {
    let paused = Paused { by: by.to_owned(), reason: reason.map(str::to_owned), at: now() };
    if !answers.process.pause.begin(paused) {
        return json!({ "done": false, "what": "the relay is paused already" });
    }
    let reason = reason.map(|reason| format!(": {reason}")).unwrap_or_default();
    answers.process.note(format!("paused by {by}{reason}"));
    json!({ "done": true, "what": "the relay publishes what is in flight, and no further events" })
}

fn resume(answers: &Answers, by: &str) -> Value {
    if answers.process.pause.end().is_none() {
        return json!({ "done": false, "what": "the relay is not paused" });
    }
    answers.process.note(format!("resumed by {by}"));
    json!({ "done": true, "what": "the relay continues" })
}

/// Records a decision about dead letters.
async fn decide(
    actions: &Actions,
    decision: Decision,
    numbers: &[u64],
    by: String,
    reason: Option<&str>,
) -> Result<Value, Refused> {
    if numbers.is_empty() {
        return Err(Refused::request(StatusCode::BAD_REQUEST, "expected the numbers of dead letters"));
    }
    let store = RelayDeadLetters::new(&actions.config);
    let entry = history_entry(by, decision.name(), reason);
    let decided = Box::pin(async {
        let mut found = Vec::new();
        store.list(&Scope::These(numbers.to_vec()), |record| found.push(record)).await?;
        let mut results = Vec::new();
        for number in numbers {
            let (done, what) = match found.iter().find(|record| record.number == *number) {
                Some(record) => store.decide(record, decision, &entry).await?,
                None => (false, "is not there".to_owned()),
            };
            results.push(json!({ "letter": number, "done": done, "what": what }));
        }
        Ok(results)
    });
    let results = in_time(decided).await?;
    let done = results.iter().all(|letter| letter["done"] == true);
    Ok(json!({ "done": done, "letters": results }))
}

/// Waits for the store of dead letters while the connection of the request is still open.
async fn in_time<T>(work: impl Future<Output = Result<T, Fault>>) -> Result<T, Refused> {
    let status = StatusCode::SERVICE_UNAVAILABLE;
    match timeout(STORE, work).await {
        Ok(done) => done.map_err(|fault| Refused { status, fault }),
        Err(_) => {
            let what = format!("the store of dead letters did not answer within {} s", STORE.as_secs());
            Err(Refused::request(status, what))
        }
    }
}

fn respond(done: Result<Value, Refused>) -> Response {
    match done {
        Ok(value) => answer(StatusCode::OK, "application/json", format!("{value}\n")),
        Err(refused) => refused.into_response(),
    }
}
