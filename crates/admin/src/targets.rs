//! The `/targets` routes, with which a service builds a webhook settings page for its customers.
//!
//! A *target* is a customer's webhook endpoint, and the *deliverer* is the component that sends events to targets.
//! These routes cover the operations that SQL alone cannot do, because they need the NATS stream or the master key,
//! from which signing secrets are derived.
//!
//! The service authenticates with `deliver.token`. The routes need only the database and the stream, so a standby
//! deliverer serves them too.

mod limiter;
mod request;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::{any, get};
use serde::Serialize;
use tokio::time::timeout;
use tracing::info;
use waljet_config::Config;
use waljet_fault::Fault;
use waljet_job::{Failure, halt};
use waljet_ops::targets::{AttemptReport, CREDENTIALS, EVENT, MASTER_KEY, TARGET};
use waljet_ops::{Caller, OperationOutcome, json_text};
use waljet_supervisor::deliverer::DelivererHandle;

use self::limiter::{Customer, PERMIT_TIMEOUT, RequestLimiter};
use self::request::{TargetRequest, Verb};
use crate::access::{self, Rejection};
use crate::error::ADMIN_TOKEN;
use crate::http::{JSON, http_response};
use crate::listener::Remote;

const OPENAPI: &str = include_str!("targets/openapi.json");

/// How long PostgreSQL and NATS may take to handle a request.
const SERVER_TIMEOUT: Duration = Duration::from_secs(15);
/// The maximum number of concurrent read requests. Each may hold a target's delivery attempts in memory.
const MAX_CONCURRENT_READS: usize = 12;
/// The maximum number of concurrent action requests. Each may wait for an endpoint, a lock or a search, and some
/// connections must stay free for health probes.
const MAX_CONCURRENT_ACTIONS: usize = 40;

/// The state that all `/targets` requests share.
struct Routes {
    config: Arc<Config>,
    deliverer: DelivererHandle,
    reads: RequestLimiter,
    actions: RequestLimiter,
}

pub(crate) fn routes<S>(config: &Arc<Config>, deliverer: &DelivererHandle) -> Router<S> {
    let reads = RequestLimiter::new(MAX_CONCURRENT_READS);
    let actions = RequestLimiter::new(MAX_CONCURRENT_ACTIONS);
    let routes = Routes { config: Arc::clone(config), deliverer: deliverer.clone(), reads, actions };
    Router::new()
        .route("/openapi.json", get(async || http_response(StatusCode::OK, JSON, OPENAPI)))
        .route("/targets/{*path}", any(serve))
        .with_state(Arc::new(routes))
}

/// Handles one request: checks the token, parses the request, waits for a permit, and runs it with a timeout.
async fn serve(
    State(routes): State<Arc<Routes>>,
    ConnectInfo(remote): ConnectInfo<Remote>,
    request: Request,
) -> Result<Response, Rejection> {
    let Some(token) = &routes.config.deliver.token else {
        let fault = halt(ADMIN_TOKEN, "the /targets routes are disabled because deliver.token is not set");
        let fault = fault.hint("set deliver.token_file or deliver.token, and restart the deliverer");
        return Err(Rejection::new(StatusCode::FORBIDDEN, fault));
    };
    access::check_token(request.headers(), token, "deliver.token")?;
    let request = TargetRequest::read(request).await?;
    let (limiter, time_limit) = match request.verb {
        Verb::State | Verb::Secret | Verb::Attempts(_) => (&routes.reads, SERVER_TIMEOUT),
        Verb::Test => (&routes.actions, SERVER_TIMEOUT + routes.config.deliver.options.access.timeout),
        _ => (&routes.actions, SERVER_TIMEOUT),
    };
    let customer = request.tenant.clone().map_or_else(|| Customer::Target(request.name.clone()), Customer::Tenant);
    let unavailable = |what: String| Rejection::request(StatusCode::SERVICE_UNAVAILABLE, what).hint("try again");
    let permit = limiter.acquire(customer).await;
    let _permit =
        permit.ok_or_else(|| unavailable("too many concurrent requests to the /targets routes".to_owned()))?;
    // The operation may take longer than the listener normally keeps a connection open.
    remote.keep_open(time_limit + PERMIT_TIMEOUT);
    let result = timeout(time_limit, routes.perform(request, &remote)).await;
    result
        .map_err(|_| unavailable(format!("PostgreSQL or NATS did not respond within {} s", SERVER_TIMEOUT.as_secs())))?
}

impl Routes {
    async fn perform(&self, request: TargetRequest, remote: &Remote) -> Result<Response, Rejection> {
        let TargetRequest { name, tenant, verb } = request;
        let targets = self.deliverer.targets_of_service(tenant);
        let name = name.as_str();
        let caller = Caller { name: format!("the service at {}", remote.address), reason: None };
        let action = verb.logged_name();
        let response = match verb {
            Verb::State => respond(targets.state(name).await),
            Verb::Secret => respond(targets.secret(name).await).map_err(|rejection| match rejection.status {
                // The stored secret is invalid, not this request, so 400 would mislead the client.
                StatusCode::BAD_REQUEST => Rejection { status: StatusCode::CONFLICT, ..rejection },
                _ => rejection,
            }),
            Verb::Credentials(new) => respond(targets.set_credentials(name, &new).await),
            // A failed test delivery is not an error here. The report says whether the endpoint has accepted the event.
            Verb::Test => respond(targets.test(name).await.map(|outcome| outcome.map(AttemptReport::from))),
            Verb::Attempts(query) => respond(targets.attempts(name, query).await),
            Verb::ResendEvent(id) => respond(targets.resend_event(name, &id, caller).await),
            Verb::ResendSince(time) => respond(targets.resend(name, time).await),
            Verb::ResendDead => respond(targets.resend_dead(name, caller).await),
            Verb::Discard(id) => respond(targets.discard(name, id.as_deref(), caller).await),
        }?;
        if let Some(action) = action {
            info!(action, name, remote = %remote.address, "a target was changed over HTTP");
        }
        Ok(response)
    }
}

/// Converts an operation's result to a JSON response, or its first fault to an error status.
fn respond(result: Result<OperationOutcome<impl Serialize>, Failure>) -> Result<Response, Rejection> {
    let fault = match result {
        Ok(outcome) => return Ok(http_response(StatusCode::OK, JSON, json_text(&outcome.report))),
        Err(failure) => failure.faults.into_iter().next(),
    };
    let fault = fault.unwrap_or_else(|| {
        Fault::new(TARGET, "the request has failed for the webhook target, and no reason was reported")
    });
    let status = match fault.code {
        code if code == TARGET || code == EVENT => StatusCode::NOT_FOUND,
        code if code == CREDENTIALS => StatusCode::BAD_REQUEST,
        code if code == MASTER_KEY => StatusCode::CONFLICT,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    Err(Rejection::new(status, fault))
}
