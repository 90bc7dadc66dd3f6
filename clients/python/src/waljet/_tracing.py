"""Continues the producer's trace in the worker, if OpenTelemetry is installed."""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress

from ._errors import describe, postponement
from ._event import Event
from ._row_values import for_log

try:
    from opentelemetry import context, propagate, trace
except ImportError:
    _tracer = None
else:
    _tracer = trace.get_tracer("waljet")

_NO_SPAN = nullcontext()


def current_headers() -> dict[str, str]:
    """Returns `traceparent` and its companions for the span that is current."""
    headers: dict[str, str] = {}
    if _tracer:
        propagate.inject(headers)
    return headers


def span(consumer: str, events: Sequence[Event]) -> AbstractContextManager[object]:
    """Returns the span of a handler: a child of the event's producer, or for a batch one with links to them."""
    if not _tracer or (_records_nothing() and not any("traceparent" in event.headers for event in events)):
        return _NO_SPAN
    attributes: dict[str, str | int] = {
        "messaging.system": "nats",
        "messaging.operation.type": "process",
        "messaging.consumer.group.name": consumer,
    }
    producers = [propagate.extract(event.headers) for event in events]
    if len(events) == 1:
        attributes["messaging.message.id"] = events[0].id
        parent, links = producers[0], []
    else:
        attributes["messaging.batch.message_count"] = len(events)
        spans = (trace.get_current_span(producer).get_span_context() for producer in producers)
        parent, links = context.Context(), [trace.Link(other) for other in spans if other.is_valid]
    name = f"process {events[0].type}"
    kind = trace.SpanKind.CONSUMER
    return _with_errors(
        _tracer.start_as_current_span(
            name, parent, kind, attributes, links, record_exception=False, set_status_on_exception=False
        )
    )


@contextmanager
def _with_errors(current: AbstractContextManager[trace.Span]) -> Iterator[None]:
    """Records an error as the log has it, without the values of rows. `RetryLater` is no error."""
    with current as started:
        try:
            yield
        except Exception as error:
            if started.is_recording() and not postponement(error):
                started.set_status(trace.StatusCode.ERROR, describe(error))
                # An error that cannot be printed must not be replaced by that failure.
                with suppress(Exception):
                    started.record_exception(for_log(error))
            raise


def _records_nothing() -> bool:
    """Many services have only the API, because another package depends on it."""
    # The public `get_tracer_provider` searches the environment each time, which costs a twentieth of a small event.
    return getattr(trace, "_TRACER_PROVIDER", True) is None
