//! The routes that find events and timers, for those who have `admin.token`.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::Uri;
use axum::http::request::Parts;
use axum::response::Response;
use axum::routing::get;
use serde::Serialize;
use tokio::sync::Semaphore;
use waljet_event::check_pattern;
use waljet_ops::Operation;
use waljet_ops::timers::{self, Filter};
use waljet_ops::trace::{self, EventName, SearchRequest, TraceRequest, Wanted};
use waljet_supervisor::process::Process;

use crate::actions::{allow, in_time};
use crate::guard::{Refused, bad_request};
use crate::http::parameter;

/// The most events of one answer.
const LISTED: usize = 50;

/// How long one request of a list reads the stream. The page shows the progress, and asks again.
const LIST_PATIENCE: Duration = Duration::from_secs(1);
/// The same for one event, whose search cannot be continued.
const EVENT_PATIENCE: Duration = Duration::from_secs(5);

/// Only so many searches run at once, so that many viewers cannot keep the servers from the relay.
static SEARCHES: Semaphore = Semaphore::const_new(2);

pub(super) fn routes() -> Router<Arc<Process>> {
    Router::new().route("/event", get(event)).route("/events", get(events)).route("/timers", get(waiting_timers))
}

/// Traces one event. An id that no event has is an answer, too: its state is `unknown`.
async fn event(State(process): State<Arc<Process>>, head: Parts) -> Result<Response, Refused> {
    allow(&process.config, &head.headers)?;
    let event = match (parameter(&head.uri, "id"), sequence(&head.uri, "sequence")?) {
        (Some(id), None) => EventName::Id(id),
        (None, Some(sequence)) => EventName::Sequence(sequence),
        _ => return Err(bad_request("expected the parameter id, or the parameter sequence")),
    };
    let content = parameter(&head.uri, "payload").is_some_and(|value| value == "true");
    in_turn(trace::trace(&process.config, TraceRequest { event, patience: EVENT_PATIENCE, content })).await
}

/// Lists the events with an id or of an aggregate, or else the newest ones.
async fn events(State(process): State<Arc<Process>>, head: Parts) -> Result<Response, Refused> {
    allow(&process.config, &head.headers)?;
    // A form also sends the fields that are empty.
    let filled = |name| parameter(&head.uri, name).filter(|value| !value.is_empty());
    let wanted = match ["search", "type", "tenant"].map(filled) {
        [Some(text), None, None] => Wanted::IdOrAggregate(text),
        [None, event_type, tenant] => Wanted::Newest { event_type, tenant },
        _ => return Err(bad_request("expected the parameters type and tenant only without the parameter search")),
    };
    check_type(filled("type").as_deref())?;
    let before = sequence(&head.uri, "before")?;
    let request = SearchRequest { wanted, since: None, before, limit: LISTED, patience: LIST_PATIENCE };
    in_turn(trace::list(&process.config, &request)).await
}

/// Lists the timers that fire next.
async fn waiting_timers(State(process): State<Arc<Process>>, head: Parts) -> Result<Response, Refused> {
    allow(&process.config, &head.headers)?;
    let filled =
        ["type", "aggregate", "tenant"].map(|name| parameter(&head.uri, name).filter(|value| !value.is_empty()));
    let [pattern, aggregate, tenant] = filled.each_ref().map(Option::as_deref);
    check_type(pattern)?;
    in_turn(timers::list(&process.config, Filter { pattern, aggregate, tenant, ..Filter::default() }, LISTED)).await
}

fn check_type(pattern: Option<&str>) -> Result<(), Refused> {
    let Some(pattern) = pattern else { return Ok(()) };
    match check_pattern(pattern) {
        Err(why) if why.is_refused() => Err(bad_request(format!("the type {pattern:?} {why}")).hint(why.hint())),
        _ => Ok(()),
    }
}

fn sequence(uri: &Uri, name: &str) -> Result<Option<u64>, Refused> {
    let parse = |text: String| {
        let sequence = text.parse::<i64>().ok().and_then(|number| number.try_into().ok());
        sequence.ok_or_else(|| bad_request(format!("expected a sequence of the stream as {name}, found {text:?}")))
    };
    parameter(uri, name).map(parse).transpose()
}

async fn in_turn<R: Serialize>(search: Operation<'_, R>) -> Result<Response, Refused> {
    in_time(async {
        // Nobody closes the semaphore.
        let _turn = SEARCHES.acquire().await;
        search.await
    })
    .await
}
