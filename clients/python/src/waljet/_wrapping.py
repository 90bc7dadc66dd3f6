"""Surrounds a handler with the check of its payload, and with the wrapper of `Worker.around`."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from ._adapter import Adapter
from ._event import Event
from ._handler import is_asynchronous, refuse_unfinished, takes
from ._payload import Parser

Function = Callable[..., Any]


def with_parser(handler: Function, parse: Parser) -> Function:
    """Returns a handler that first gives `event.data` its type."""

    def prepare(argument: Event | list[Event]) -> None:
        for event in argument if isinstance(argument, list) else [argument]:
            event._data = parse(event)

    def run(argument: Event | list[Event], *tx: object) -> object:
        prepare(argument)
        return handler(argument, *tx)

    async def run_async(argument: Event | list[Event], *tx: object) -> object:
        prepare(argument)
        return await handler(argument, *tx)

    return run_async if is_asynchronous(handler) else run


def with_wrapper(handler: Function, wrapper: Function, database: Adapter) -> Function:
    """Returns a handler that calls the wrapper. Both are `def`, or both are `async def`."""
    wants_tx = takes(wrapper, 3)

    def last_argument(tx: tuple[object, ...]) -> tuple[object, ...]:
        return (tx or (None,)) if wants_tx else ()

    def run(argument: object, *tx: object) -> None:
        record = _CallRecord()

        def call() -> None:
            with record.calling():
                refuse_unfinished(handler(argument, *tx))
                if tx:
                    database.flush_writes(*tx)

        refuse_unfinished(wrapper(argument, call, *last_argument(tx)))
        record.check()

    async def run_async(argument: object, *tx: object) -> None:
        record = _CallRecord()

        async def call() -> None:
            with record.calling():
                refuse_unfinished(await handler(argument, *tx))
                if tx:
                    await database.flush_writes_async(*tx)

        refuse_unfinished(await wrapper(argument, call, *last_argument(tx)))
        record.check()

    return run_async if is_asynchronous(handler) else run


@dataclass(slots=True)
class _CallRecord:
    """An event is done only if its handler has succeeded, whatever the wrapper did with the call and its error."""

    has_begun: bool = False
    has_succeeded: bool = False
    error: BaseException | None = None

    @contextmanager
    def calling(self) -> Iterator[None]:
        try:
            if self.has_begun:
                raise RuntimeError("the wrapper has called the handler twice; to try an event again, raise an error")
            self.has_begun = True
            yield
        except BaseException as error:
            self.error = error
            raise
        self.has_succeeded = True

    def check(self) -> None:
        if self.error is not None:
            raise self.error
        if not self.has_succeeded:
            raise RuntimeError("the wrapper has returned before the handler; it has to run call(), and wait for it")
