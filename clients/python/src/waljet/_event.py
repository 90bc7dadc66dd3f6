"""What a handler gets."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Protocol

from ._errors import Rejected

_UNPARSED: Any = object()
_DECODER = json.JSONDecoder()


class Transaction(Protocol):
    """For `with` in a `def`, and for `async with` in an `async def`. It gives what other handlers get as `tx`."""

    def __enter__(self) -> Any: ...
    def __exit__(self, *error: Any) -> None: ...
    async def __aenter__(self) -> Any: ...
    async def __aexit__(self, *error: Any) -> None: ...


class Transactions(Protocol):
    """What the task of a handler without a transaction offers."""

    def open_answer(self) -> Transaction: ...
    def open_reading(self) -> Transaction: ...


@dataclass(slots=True, kw_only=True)
class Event[Data = Any]:
    """An event of the outbox. With `on(…, data=Order)`, annotate it as `Event[Order]`."""

    id: str
    """The same in each repeat, so it is the idempotency key for other systems."""
    type: str
    """Such as `order.created`."""
    aggregate_type: str = ""
    aggregate_id: str = ""
    """Events with the same aggregate type and id are handled one after the other."""
    tenant_id: str | None = None
    schema_version: int = 1
    """The payload's version. It is 1 if the event has none, or if the relay has `headers.schema_version = false`."""
    payload: bytes = field(default=b"", repr=False)
    headers: Mapping[str, str] = field(default_factory=dict, repr=False)
    committed_at: datetime | None = None
    """None in a copy that `waljet replay` has made from the table."""
    attempt: int = 1
    """1, and one more after each failure that counts."""
    is_last_attempt: bool = False
    """Whether a failure of this call makes the event a dead letter."""
    is_stopping: bool = field(default=False, repr=False, compare=False)
    """Becomes True when the worker shuts down, or when this call can no longer finish the event.

    A long job can then save its progress, and raise `RetryLater`.
    """

    _has_shown_stop: bool = field(default=False, init=False, repr=False, compare=False)
    _data: Any = field(default=_UNPARSED, init=False, repr=False, compare=False)
    _transactions: Transactions | None = field(default=None, init=False, repr=False, compare=False)

    @property
    def data(self) -> Data:
        """The payload as parsed JSON; None if it is empty. Raises `Rejected` if it is something else.

        With `on(…, data=Order)`, it is an `Order`.
        """
        if self._data is _UNPARSED:
            try:
                self._data = _parse(self.payload) if self.payload else None
            except (ValueError, RecursionError) as error:
                raise Rejected(f"the payload is not JSON ({error}); event.payload has its bytes") from error
        return self._data  # type: ignore[no-any-return]

    def transaction(self) -> Transaction:
        """The event is done when this transaction commits, so it is the last step of the handler.

        It is for a handler with `transaction=False`, and what it writes takes effect once. An error after its block
        does not bring the event back. To read before you call another service, use `read()`.
        """
        return self._require_transactions("transaction").open_answer()

    def read(self) -> Transaction:
        """Opens a read-only transaction for a handler with `transaction=False`. It does not finish the event."""
        return self._require_transactions("read").open_reading()

    def _require_transactions(self, method: str) -> Transactions:
        if self._transactions is None:
            raise RuntimeError(f"event.{method}() is for handlers with transaction=False; this one has tx")
        return self._transactions


_IS_STOPPING = vars(Event)["is_stopping"]


def _read_is_stopping(event: Event) -> bool:
    """A handler that has seen True may return before its work is done, so the worker has to know of that."""
    is_stopping: bool = _IS_STOPPING.__get__(event)
    if is_stopping:
        event._has_shown_stop = True
    return is_stopping


# A dataclass cannot have a property as a field, so this replaces the slot afterwards.
Event.is_stopping = property(_read_is_stopping, _IS_STOPPING.__set__)  # type: ignore[assignment, misc]


def _parse(payload: bytes) -> Any:
    """Like `json.loads`, which takes twice as long for a small payload: it looks for other encodings and for spaces."""
    try:
        text = payload.decode()
        value, end = _DECODER.raw_decode(text)
        if end == len(text):
            return value
    except ValueError:
        pass
    return json.loads(payload)
