"""Reads the stream with the client of NATS, so that the comparison does not depend on waljet."""

import asyncio
import contextlib
import ssl

import nats
from nats.js.api import StreamInfo
from nats.js.errors import NotFoundError

from ..process import PATIENCE, wait_for

NAME = "OUTBOX"
REQUESTS_AT_ONCE = 50


def info(url: str, name: str = NAME, *, tls: ssl.SSLContext | None = None) -> StreamInfo:
    """Waits while a cluster has no leader."""

    async def ask() -> StreamInfo | None:
        async with await nats.connect(url.split(","), tls=tls) as client:
            with contextlib.suppress(nats.errors.Error):
                answer = await client.jetstream().stream_info(name)
                # A replica that knows no leader answers, too, with its own state. That can lack the newest messages.
                if not answer.cluster or answer.cluster.leader:
                    return answer
        return None

    return wait_for("the state of the stream", lambda: asyncio.run(ask()))


def ids(url: str, *, after: int = 0, tls: ssl.SSLContext | None = None) -> dict[int, str | None]:
    """Returns the event id for each sequence, and None for an empty sequence."""
    sequences = range(after + 1, info(url, tls=tls).state.last_seq + 1)

    async def read() -> list[str | None]:
        async with await nats.connect(url.split(","), tls=tls) as client:
            jetstream, turn = client.jetstream(timeout=PATIENCE), asyncio.Semaphore(REQUESTS_AT_ONCE)

            async def id_at(sequence: int) -> str | None:
                async with turn:
                    with contextlib.suppress(NotFoundError):
                        return str(((await jetstream.get_msg(NAME, sequence)).headers or {})["Nats-Msg-Id"])
                return None

            return await asyncio.gather(*map(id_at, sequences))

    return dict(zip(sequences, asyncio.run(read()), strict=True))
