"""The shared stream, through a minimal NATS client that can also send and read malformed headers."""

import base64
import contextlib
import io
import json
import shutil
import socket
import subprocess
import uuid
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from ..process import PATIENCE, wait_for
from ..programs import CLIENTS
from ..servers import Nats

NAME = "EVENTS"
SECOND = 1_000_000_000
NO_MESSAGE = 10037


def nats_server(version: str) -> Path:
    """Returns the binary of a version such as 2.10, which `tools.sh` fetches if necessary."""
    result = subprocess.run([CLIENTS.parent / "tools.sh", "--nats", version], capture_output=True, text=True)
    if result.returncode:
        pytest.skip(result.stderr.strip().rpartition("\n")[2])
    return Path(result.stdout.strip().removeprefix("WALJET_NATS_SERVER="))


@dataclass(frozen=True)
class Message:
    subject: str
    headers: bytes
    body: bytes

    def header(self, name: str) -> str | None:
        lines = (line.partition(b":") for line in self.headers.split(b"\r\n"))
        return next((value.strip().decode() for key, _, value in lines if key == name.encode()), None)


class Stream:
    def __init__(
        self, folder: Path, cleanup: contextlib.ExitStack, binary: Path, settings: Mapping[str, object]
    ) -> None:
        self.nats = Nats(folder, binary)
        cleanup.callback(self.nats.kill)
        self._store, self._backup = folder / "nats-0", folder / "nats-backup"
        subjects = ["orders.>", "payments.>", "audit.>"]
        # With such a short window, the server's deduplication hides no mistake of a relay.
        self.api(f"STREAM.CREATE.{NAME}", {"name": NAME, "subjects": subjects, "duplicate_window": SECOND, **settings})

    def api(self, subject: str, body: Mapping[str, object] | None = None) -> dict[str, Any]:
        with self._connect() as connection:
            return connection.api(subject, body)

    def state(self) -> dict[str, Any]:
        return dict(self.api(f"STREAM.INFO.{NAME}")["state"])

    def publish(self, message: Message) -> int:
        """Returns its sequence."""
        with self._connect() as connection:
            response = json.loads(connection.request(message)[0].body)
        assert "seq" in response and "error" not in response and not response.get("duplicate"), response
        return int(response["seq"])

    def messages(self) -> dict[int, Message]:
        found: dict[int, Message] = {}
        sequence = 1
        with self._connect() as connection:
            while True:
                query = {"seq": sequence, "next_by_subj": ">"}
                if not (stored := connection.api(f"STREAM.MSG.GET.{NAME}", query, NO_MESSAGE).get("message")):
                    return found
                headers, body = (base64.b64decode(stored.get(part, "")) for part in ("hdrs", "data"))
                found[stored["seq"]] = Message(stored["subject"], headers, body)
                sequence = stored["seq"] + 1

    def create_consumer(self, name: str, subject: str) -> None:
        config = {"durable_name": name, "filter_subject": subject, "ack_policy": "explicit", "ack_wait": SECOND}
        self.api(f"CONSUMER.DURABLE.CREATE.{NAME}.{name}", {"stream_name": NAME, "config": config})

    def consume(self, name: str) -> list[Message]:
        """Takes and acknowledges the messages that a durable consumer has ready."""
        taken: list[Message] = []
        with self._connect() as connection:
            while True:
                pull = Message(f"$JS.API.CONSUMER.MSG.NEXT.{NAME}.{name}", b"", b'{"batch": 1, "no_wait": true}')
                message, reply = connection.request(pull)
                if not reply:
                    return taken
                taken.append(message)
                connection.request(Message(reply, b"", b"+ACK"))

    def expire_all(self) -> None:
        self.api(f"STREAM.UPDATE.{NAME}", self._current_settings() | {"max_age": SECOND})
        wait_for("all messages to expire", lambda: self.state()["messages"] == 0)
        self.api(f"STREAM.UPDATE.{NAME}", self._current_settings() | {"max_age": 0})

    def crash(self) -> None:
        self.nats.kill()
        self._start()

    def restart(self) -> None:
        self.nats.servers[0].stop()
        self._start()

    def back_up(self) -> None:
        self.nats.servers[0].stop()
        shutil.copytree(self._store, self._backup)
        self._start()

    def restore(self) -> None:
        """Loses everything since the backup."""
        self.nats.kill()
        shutil.rmtree(self._store)
        self._backup.rename(self._store)
        self._start()

    def _current_settings(self) -> dict[str, Any]:
        return dict(self.api(f"STREAM.INFO.{NAME}")["config"])

    def _start(self) -> None:
        self.nats.servers[0].start()
        self.nats.servers[0].wait_until("to be healthy", self.nats.healthy)

    @contextlib.contextmanager
    def _connect(self) -> Iterator[_Connection]:
        port = int(self.nats.url.rpartition(":")[2])
        with socket.create_connection(("127.0.0.1", port), PATIENCE) as link, link.makefile("rb") as lines:
            link.sendall(b'CONNECT {"verbose": false, "headers": true, "no_responders": true}\r\n')
            yield _Connection(link, lines)


class _Connection:
    def __init__(self, link: socket.socket, lines: io.BufferedReader) -> None:
        self._link, self._lines = link, lines
        self._inbox = f"_INBOX.{uuid.uuid4().hex}"
        link.sendall(f"SUB {self._inbox} 1\r\n".encode())

    def api(self, subject: str, body: Mapping[str, object] | None, tolerate: int | None = None) -> dict[str, Any]:
        request = Message(f"$JS.API.{subject}", b"", json.dumps(body).encode() if body else b"")
        response: dict[str, Any] = json.loads(self.request(request)[0].body)
        assert "error" not in response or response["error"].get("err_code", 0) == tolerate, f"{subject}: {response}"
        return response

    def request(self, message: Message) -> tuple[Message, str | None]:
        """Returns the response with its reply subject."""
        content = message.headers + message.body
        verb, sizes = ("HPUB", f"{len(message.headers)} {len(content)}") if message.headers else ("PUB", len(content))
        self._link.sendall(f"{verb} {message.subject} {self._inbox} {sizes}\r\n".encode() + content + b"\r\n")
        for line in self._lines:
            match line.decode().split():
                case ["PING"]:
                    self._link.sendall(b"PONG\r\n")
                case ["MSG", subject, _, *reply, size]:
                    return self._read(subject, 0, int(size)), next(iter(reply), None)
                case ["HMSG", subject, _, *reply, header_size, size]:
                    return self._read(subject, int(header_size), int(size)), next(iter(reply), None)
        raise ConnectionError(f"nats-server has closed the connection after a request to {message.subject}")

    def _read(self, subject: str, header_size: int, size: int) -> Message:
        content = self._lines.read(size + 2)
        return Message(subject, content[:header_size], content[header_size:size])
