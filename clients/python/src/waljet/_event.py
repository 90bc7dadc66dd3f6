"""What a handler gets."""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Protocol

from ._errors import Rejected

_UNPARSED: Any = object()


class AnswerTransaction(Protocol):
    """For `with` in a `def`, and for `async with` in an `async def`. It gives what other handlers get as `tx`."""

    def __enter__(self) -> Any: ...
    def __exit__(self, *error: object) -> None: ...
    async def __aenter__(self) -> Any: ...
    async def __aexit__(self, *error: object) -> None: ...


@dataclass(slots=True, kw_only=True)
class Event:
    """An event of the outbox."""

    id: str
    """The same in each repeat, so it is the idempotency key for other systems."""
    type: str
    """Such as `order.created`."""
    aggregate_type: str = ""
    aggregate_id: str = ""
    """Events with the same aggregate type and id are handled one after the other."""
    tenant_id: str | None = None
    schema_version: int = 1
    """Always 1 unless the relay has `headers.schema_version = true`."""
    payload: bytes = field(default=b"", repr=False)
    headers: Mapping[str, str] = field(default_factory=dict, repr=False)
    committed_at: datetime | None = None
    """None in a copy that `waljet replay` has made from the table."""
    attempt: int = 1
    """1, and one more after each failure that counts."""

    _data: Any = field(default=_UNPARSED, init=False, repr=False, compare=False)
    _open: Callable[[], Any] | None = field(default=None, init=False, repr=False, compare=False)

    @property
    def data(self) -> Any:
        """The payload as parsed JSON; None if it is empty. Raises `Rejected` if it is something else."""
        if self._data is _UNPARSED:
            try:
                self._data = json.loads(self.payload) if self.payload else None
            except ValueError as error:
                raise Rejected(f"the payload is not JSON ({error}); event.payload has its bytes") from error
        return self._data

    def transaction(self) -> AnswerTransaction:
        """In a handler with `transaction=False`: opens the transaction for the answer, which takes effect once."""
        if self._open is None:
            raise RuntimeError("event.transaction() is for handlers with transaction=False; this one has tx")
        return self._open()  # type: ignore[no-any-return]
