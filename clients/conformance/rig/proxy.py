"""A TCP proxy between workers and their database. It stands for a pooler, a firewall, or a name in DNS."""

import contextlib
import enum
import selectors
import socket
import threading
import time


class Mode(enum.Enum):
    """What happens to a new connection."""

    FORWARD = enum.auto()
    REFUSE = enum.auto()
    HANG = enum.auto()


class Proxy:
    def __init__(self, target: int) -> None:
        self.target, self.mode = target, Mode.FORWARD
        self.accepted = self.bytes_to_target = self.bytes_from_target = 0
        # Nearly each request of a client arrives in one piece.
        self.reads_from_clients = 0
        # Seconds for which each request is held back.
        self.delay = 0.0
        self._counting = threading.Lock()
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=256)
        self.port: int = self._listener.getsockname()[1]
        self._sockets: list[socket.socket] = []
        self._hanging: set[socket.socket] = set()
        self._has_network = threading.Event()
        self._has_network.set()
        threading.Thread(target=self._accept, daemon=True).start()

    def cut(self) -> None:
        """Ends the connections that exist."""
        for one in list(self._sockets):
            with contextlib.suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)

    def hang(self) -> None:
        """The connections that exist stay open, and never pass another byte."""
        self._hanging |= set(self._sockets)

    def partition(self) -> None:
        """Nothing passes any more, not even the end of a connection."""
        self.mode = Mode.HANG
        self._has_network.clear()

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self.cut()
        self._has_network.set()
        for one in self._sockets:
            one.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                self._sockets.append(client)
                self.accepted += 1
                if self.mode is Mode.REFUSE:
                    client.close()
                elif self.mode is Mode.FORWARD:
                    threading.Thread(target=self._forward, args=[client, self.target], daemon=True).start()

    def _forward(self, client: socket.socket, target: int) -> None:
        with (
            contextlib.suppress(OSError, ValueError),
            client,
            socket.create_connection(("127.0.0.1", target)) as server,
            selectors.DefaultSelector() as selector,
        ):
            for source, destination in (client, server), (server, client):
                source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                selector.register(source, selectors.EVENT_READ, (source, destination))
            while True:
                for key, _ in selector.select():
                    self._has_network.wait()
                    source, destination = key.data
                    if not (data := source.recv(1 << 16)):
                        return
                    if client not in self._hanging:
                        self._count(len(data), is_to_target=source is client)
                        if self.delay and source is client:
                            time.sleep(self.delay)
                        destination.sendall(data)

    def _count(self, size: int, *, is_to_target: bool) -> None:
        with self._counting:
            if is_to_target:
                self.bytes_to_target += size
                self.reads_from_clients += 1
            else:
                self.bytes_from_target += size
