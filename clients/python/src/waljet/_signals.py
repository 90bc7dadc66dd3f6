"""Lets workers finish their handlers after SIGTERM or SIGINT. Then the process behaves as it would without waljet."""

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

SIGNALS = (signal.SIGTERM, signal.SIGINT)

# Seconds that the program has to end by itself, after its workers have stopped for a signal.
TIME_TO_END = 5.0

# The program's own handlers, while ours are installed.
_previous: dict[int, Any] = {}
_forking = threading.local()


@contextmanager
def stopping_on_signals(stop: Callable[[], None]) -> Iterator[None]:
    """The first signal calls `stop`, and a second one ends the process. Only the main thread can get signals.

    Under `waljet serve`, a repeated SIGTERM changes nothing: the platform, wrappers and waljet may each send one.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    received: list[int] = []

    def handle(number: int, frame: object) -> None:
        received.append(number)
        for other in SIGNALS:
            signal.signal(other, _ignore if _may_repeat(other) else signal.SIG_DFL)
        stop()

    for number in SIGNALS:
        # Python has None for a handler that it has not installed itself.
        _previous[number] = signal.getsignal(number) or signal.SIG_DFL
        signal.signal(number, handle)
    try:
        yield
    finally:
        _restore()
    if received:
        _pass_on(received[0])


def _may_repeat(number: int) -> bool:
    return number == signal.SIGTERM and "SUPERVISED_BY_WALJET" in os.environ


def _ignore(number: int, frame: object) -> None:
    """Unlike SIG_IGN, this is not inherited by the programs that a handler starts."""


def _restore() -> None:
    while _previous:
        signal.signal(*_previous.popitem())


def _pass_on(number: int) -> None:
    handler = signal.getsignal(number)
    if handler in (signal.SIG_DFL, signal.default_int_handler):
        # Most programs end now, with code 0. But the thread of a web server would keep this one alive without a worker.
        if _may_repeat(number):
            _previous[number] = signal.signal(number, _ignore)
            # The timer's thread could not bring the default action back.
            timer = threading.Timer(TIME_TO_END, os._exit, [0])
        else:
            timer = threading.Timer(TIME_TO_END, os.kill, [os.getpid(), number])
        timer.daemon = True
        timer.start()
    else:
        signal.raise_signal(number)


# A child of `multiprocessing` would inherit our handler, and so survive `terminate()`. The signals are blocked during
# the fork, because Python forgets one that arrives before the child has its own handler back.
def _before_fork() -> None:
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS) if _previous else None


def _after_fork() -> None:
    if _forking.mask is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _after_fork_in_child() -> None:
    _restore()
    _after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork_in_child)
