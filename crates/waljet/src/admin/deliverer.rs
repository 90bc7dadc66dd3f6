//! The admin endpoint of `waljet deliver`. It has the relay's paths, and no actions.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use axum::routing::get;
use axum::{Router, middleware};
use prometheus::TextEncoder;
use serde_json::{Value, json};
use tokio::time::timeout;
use waljet_deliver::{Source, State as Process, Targets};

use super::{Admin, STANDBY_TOO, answer, guard, health, page, secure};
use crate::deliver::observer::ProcessObserver;
use crate::deliver::{monitor, target_metrics};
use crate::render::json_text;

/// How long an answer waits for a server. Prometheus waits for 10 s.
const SERVER_TIMEOUT: Duration = Duration::from_secs(4);

/// What the endpoint answers from.
pub(crate) struct DelivererAnswers {
    pub(crate) observer: Arc<ProcessObserver>,
    pub(crate) targets: Targets,
    /// Set once NATS has answered.
    pub(crate) source: OnceLock<Source>,
}

type Answers = State<Arc<DelivererAnswers>>;

impl Admin {
    /// Answers until it is dropped.
    pub(crate) async fn serve_deliverer(self, answers: Arc<DelivererAnswers>) {
        // The deliverer runs on this thread, so an answer shows that it is alive.
        let livez = async |headers: HeaderMap| health(&headers, "live", None, &Value::Null);
        let router = Router::new()
            .route("/readyz", get(readyz))
            .route("/status", get(status))
            .route("/metrics", get(metrics))
            .merge(page::routes(page::OF_DELIVERER))
            .layer(middleware::from_fn_with_state(self.only_name(), guard::known_by_name))
            .route("/livez", get(livez))
            .layer(middleware::map_response(secure))
            .with_state(answers);
        if let Err(error) = self.answer(router, std::future::pending()).await {
            tracing::warn!(%error, "admin endpoint ended");
        }
    }
}

/// Returns why the process does not deliver, with the code of the fault.
fn not_ready(state: Option<&Process>) -> (Option<&str>, Value) {
    match state {
        Some(Process::Delivering) => (None, Value::Null),
        Some(Process::Waiting { code, reason }) => (Some(reason), json!(code)),
        Some(Process::Standby) => (Some("standby: another deliverer has the lease"), Value::Null),
        None => (Some("starting"), Value::Null),
    }
}

async fn readyz(State(answers): Answers, uri: Uri, headers: HeaderMap) -> Response {
    let state = answers.observer.current();
    let (reason, code) = not_ready(state.as_ref());
    let excused = state == Some(Process::Standby) && uri.query() == Some(STANDBY_TOO);
    health(&headers, "ready", reason.filter(|_| !excused), &code)
}

async fn status(State(answers): Answers) -> Response {
    let webhooks = timeout(SERVER_TIMEOUT, monitor::read(&answers.targets)).await.ok();
    let state = answers.observer.current();
    let ((reason, code), standby) = (not_ready(state.as_ref()), state == Some(Process::Standby));
    let version = env!("CARGO_PKG_VERSION");
    let status = json!({ "version": version, "ready": reason.is_none(), "standby": standby, "reason": reason, "code": code, "webhooks": webhooks });
    answer(StatusCode::OK, "application/json", json_text(&status))
}

async fn metrics(State(answers): Answers) -> Response {
    let mut text = String::new();
    // Otherwise each series would be there once for each process.
    if answers.observer.current() != Some(Process::Standby) {
        let keeps = async { timeout(SERVER_TIMEOUT / 4, answers.source.get()?.keeps_for()).await.ok()?.ok()? };
        // Without the database, `waljet_deliver_active` is 0.
        if let Ok(Ok(of_targets)) = timeout(SERVER_TIMEOUT, target_metrics::text(&answers.targets, keeps.await)).await {
            text = of_targets;
        }
    }
    match TextEncoder::new().encode_utf8(&answers.observer.registry.gather(), &mut text) {
        Ok(()) => answer(StatusCode::OK, prometheus::TEXT_FORMAT, text),
        Err(error) => answer(StatusCode::INTERNAL_SERVER_ERROR, "text/plain; charset=utf-8", format!("{error}\n")),
    }
}
