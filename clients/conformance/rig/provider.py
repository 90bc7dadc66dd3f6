"""A service that handlers call, such as one that sends mails. README.md has its protocol."""

import contextlib
import itertools
import socketserver
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass


@dataclass
class Call:
    """Its times are those of `time.monotonic`. It ends before the handler gets the answer."""

    event_id: str
    began: float
    ended: float = float("inf")
    answer: str = ""


class Provider(socketserver.ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 256

    def __init__(self, answer: Callable[[Call], str]) -> None:
        super().__init__(("127.0.0.1", 0), _Connection)
        self.port: int = self.server_address[1]
        self.answer = answer
        """Returns the line for a call. Each call has a thread of its own, so it may sleep."""
        self.calls: list[Call] = []

    def seconds_by_running_calls(self) -> dict[int, float]:
        """Returns for how long there was no call, one call, two calls at once, and so on."""
        changes = sorted([(call.began, +1) for call in self.calls] + [(call.ended, -1) for call in self.calls])
        seconds: dict[int, float] = {}
        running = 0
        for (moment, change), (following, _) in itertools.pairwise(changes):
            running += change
            seconds[running] = seconds.get(running, 0) + following - moment
        return seconds


class _Connection(socketserver.StreamRequestHandler):
    server: Provider

    def handle(self) -> None:
        call = Call(self.rfile.readline().decode().strip(), time.monotonic())
        self.server.calls.append(call)
        call.answer = self.server.answer(call)
        call.ended = time.monotonic()
        # The worker may have been killed.
        with contextlib.suppress(OSError):
            self.wfile.write(f"{call.answer}\n".encode())


@contextlib.contextmanager
def providing(answer: Callable[[Call], str] = lambda call: "ok") -> Iterator[Provider]:
    with Provider(answer) as provider:
        threading.Thread(target=provider.serve_forever, args=[0.05], daemon=True).start()
        try:
            yield provider
        finally:
            provider.shutdown()
