//! The routes for a customer's settings page: what needs the master key or the stream.
//!
//! The caller is the service, with `deliver.token`. They need only the database and the stream, so a deliverer that
//! stands by answers them, too.

mod request;
mod turns;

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
use waljet_ops::{Caller, Outcome, json_text};
use waljet_supervisor::deliverer::DelivererHandle;

use self::request::{TargetRequest, Verb};
use self::turns::{Customer, LONGEST_WAIT, Turns};
use crate::error::ADMIN_TOKEN;
use crate::guard::{self, Refused};
use crate::http::{JSON, answer};
use crate::listener::Remote;

const OPENAPI: &str = include_str!("targets/openapi.json");

/// How long PostgreSQL and NATS may take for a request.
const SERVERS: Duration = Duration::from_secs(15);
/// The most requests at once that only read. Each may hold a target's attempts in memory.
const READS: usize = 12;
/// The most other requests at once. Each may wait for an endpoint, a lock or a search, and probes need connections, too.
const ACTIONS: usize = 40;

struct Routes {
    config: Arc<Config>,
    deliverer: DelivererHandle,
    reads: Turns,
    actions: Turns,
}

pub(crate) fn routes<S>(config: &Arc<Config>, deliverer: &DelivererHandle) -> Router<S> {
    let (reads, actions) = (Turns::new(READS), Turns::new(ACTIONS));
    let routes = Routes { config: Arc::clone(config), deliverer: deliverer.clone(), reads, actions };
    Router::new()
        .route("/openapi.json", get(async || answer(StatusCode::OK, JSON, OPENAPI)))
        .route("/targets/{*path}", any(serve))
        .with_state(Arc::new(routes))
}

async fn serve(
    State(routes): State<Arc<Routes>>,
    ConnectInfo(remote): ConnectInfo<Remote>,
    request: Request,
) -> Result<Response, Refused> {
    let Some(token) = &routes.config.deliver.token else {
        let fault = halt(ADMIN_TOKEN, "the routes of targets are off: there is no deliver.token");
        let fault = fault.hint("set deliver.token_file, or deliver.token, and start the deliverer again");
        return Err(Refused::new(StatusCode::FORBIDDEN, fault));
    };
    guard::has_token(request.headers(), token, "deliver.token")?;
    let request = TargetRequest::read(request).await?;
    let (turns, limit) = match request.verb {
        Verb::State | Verb::Secret | Verb::Attempts(_) => (&routes.reads, SERVERS),
        Verb::Test => (&routes.actions, SERVERS + routes.config.deliver.options.access.timeout),
        _ => (&routes.actions, SERVERS),
    };
    let customer = request.tenant.clone().map_or_else(|| Customer::Target(request.name.clone()), Customer::Tenant);
    let unavailable = |what: String| Refused::request(StatusCode::SERVICE_UNAVAILABLE, what).hint("try again");
    let turn = turns.take(customer).await;
    let _turn = turn.ok_or_else(|| unavailable("too many requests about targets are under way".to_owned()))?;
    remote.keep_open(limit + LONGEST_WAIT);
    let answered = timeout(limit, routes.perform(request, &remote)).await;
    answered.map_err(|_| unavailable(format!("PostgreSQL or NATS did not answer within {} s", SERVERS.as_secs())))?
}

impl Routes {
    async fn perform(&self, request: TargetRequest, remote: &Remote) -> Result<Response, Refused> {
        let TargetRequest { name, tenant, verb } = request;
        let (targets, name) = (self.deliverer.targets_of_service(tenant), name.as_str());
        let caller = Caller { name: format!("the service at {}", remote.address), reason: None };
        let action = verb.change();
        let response = match verb {
            Verb::State => respond(targets.state(name).await),
            Verb::Secret => respond(targets.secret(name).await).map_err(|refused| match refused.status {
                // It is not the request that is wrong, but what is stored.
                StatusCode::BAD_REQUEST => Refused { status: StatusCode::CONFLICT, ..refused },
                _ => refused,
            }),
            Verb::Credentials(new) => respond(targets.set_credentials(name, &new).await),
            // The report says whether the endpoint has accepted the event.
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

fn respond(result: Result<Outcome<impl Serialize>, Failure>) -> Result<Response, Refused> {
    let fault = match result {
        Ok(outcome) => return Ok(answer(StatusCode::OK, JSON, json_text(&outcome.report))),
        Err(failure) => failure.faults.into_iter().next(),
    };
    let fault = fault.unwrap_or_else(|| Fault::new(TARGET, "the request has failed"));
    let status = match fault.code {
        code if code == TARGET || code == EVENT => StatusCode::NOT_FOUND,
        code if code == CREDENTIALS => StatusCode::BAD_REQUEST,
        code if code == MASTER_KEY => StatusCode::CONFLICT,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    Err(Refused::new(status, fault))
}
