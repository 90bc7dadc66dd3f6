//! The routes that search for events and timers. All of them require `admin.token`.
//!
//! The status page uses them to show what has happened to an event, and which timers (events scheduled for later) are
//! waiting. The handlers only parse the query string; `waljet-ops` does the searches.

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
use waljet_supervisor::process::RunningProcess;

use crate::access::{Rejection, bad_request};
use crate::actions::{authorize, respond_with_timeout};
use crate::http::parameter;

/// The maximum number of events in one response.
const MAX_LISTED: usize = 50;

/// How long one list request scans the stream. The page shows the progress, and continues with another request.
const LIST_SCAN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the search for a single event scans the stream. It is longer, because this search cannot be continued.
const EVENT_SCAN_TIMEOUT: Duration = Duration::from_secs(5);

/// Limits concurrent searches, so that many viewers cannot overload the servers that the relay depends on.
static SEARCH_PERMITS: Semaphore = Semaphore::const_new(2);

pub(super) fn routes() -> Router<Arc<RunningProcess>> {
    Router::new().route("/event", get(event)).route("/events", get(events)).route("/timers", get(waiting_timers))
}

/// Traces one event. An unknown id is not an error: the response has the state `unknown`.
async fn event(State(process): State<Arc<RunningProcess>>, head: Parts) -> Result<Response, Rejection> {
    authorize(&process.config, &head.headers)?;
    let event = match (parameter(&head.uri, "id"), sequence(&head.uri, "sequence")?) {
        (Some(id), None) => EventName::Id(id),
        (None, Some(sequence)) => EventName::Sequence(sequence),
        _ => return Err(bad_request("expected the parameter id, or the parameter sequence")),
    };
    let content = parameter(&head.uri, "payload").is_some_and(|value| value == "true");
    run_search(trace::trace(&process.config, TraceRequest { event, patience: EVENT_SCAN_TIMEOUT, content })).await
}

/// Lists the events with an id or of an aggregate, or else the newest ones.
async fn events(State(process): State<Arc<RunningProcess>>, head: Parts) -> Result<Response, Rejection> {
    authorize(&process.config, &head.headers)?;
    // An HTML form also submits its empty fields.
    let non_empty = |name| parameter(&head.uri, name).filter(|value| !value.is_empty());
    let wanted = match ["search", "type", "tenant"].map(non_empty) {
        [Some(text), None, None] => Wanted::IdOrAggregate(text),
        [None, event_type, tenant] => Wanted::Newest { event_type, tenant },
        _ => return Err(bad_request("the type and tenant parameters cannot be combined with the search parameter")),
    };
    check_type(non_empty("type").as_deref())?;
    let before = sequence(&head.uri, "before")?;
    let request = SearchRequest { wanted, since: None, before, limit: MAX_LISTED, patience: LIST_SCAN_TIMEOUT };
    run_search(trace::list(&process.config, &request)).await
}

/// Lists the timers that fire next.
async fn waiting_timers(State(process): State<Arc<RunningProcess>>, head: Parts) -> Result<Response, Rejection> {
    authorize(&process.config, &head.headers)?;
    let filters =
        ["type", "aggregate", "tenant"].map(|name| parameter(&head.uri, name).filter(|value| !value.is_empty()));
    let [pattern, aggregate, tenant] = filters.each_ref().map(Option::as_deref);
    check_type(pattern)?;
    run_search(timers::list(&process.config, Filter { pattern, aggregate, tenant, ..Filter::default() }, MAX_LISTED))
        .await
}

/// Rejects an invalid event type pattern.
fn check_type(pattern: Option<&str>) -> Result<(), Rejection> {
    let Some(pattern) = pattern else { return Ok(()) };
    match check_pattern(pattern) {
        Err(why) if why.is_refused() => Err(bad_request(format!("the type {pattern:?} {why}")).hint(why.hint())),
        _ => Ok(()),
    }
}

/// Parses the query parameter `name` as a stream sequence, which must fit into a `bigint`.
fn sequence(uri: &Uri, name: &str) -> Result<Option<u64>, Rejection> {
    let parse = |text: String| {
        let sequence = text.parse::<i64>().ok().and_then(|number| number.try_into().ok());
        sequence.ok_or_else(|| bad_request(format!("expected a stream sequence number for {name}, found {text:?}")))
    };
    parameter(uri, name).map(parse).transpose()
}

/// Runs a search once a permit is free. The wait counts against the timeout.
async fn run_search<R: Serialize>(search: Operation<'_, R>) -> Result<Response, Rejection> {
    respond_with_timeout(async {
        // The semaphore is never closed, so acquiring it cannot fail.
        let _permit = SEARCH_PERMITS.acquire().await;
        search.await
    })
    .await
}
