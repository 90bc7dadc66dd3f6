"""The readers of one service, on a stream with several subject filters and with another publisher's messages."""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from rig.servers import program, temporary_folder
from rig.shared.service import ORDERS, Service
from rig.shared.stream import Message, Stream, nats_server

pytestmark = pytest.mark.independent

MALFORMED_HEADERS = [
    b"NATS/1.0\r\nNote: first line\rsecond line\r\n\r\n",
    b"NATS/1.0\r\nNote: first line\nsecond line\r\n\r\n",
    b"NATS/1.0\r\nno colon\r\n\r\n",
    b"NATS/1.0\r\n: no name\r\n\r\n",
    b"NATS/1.0\r\nA name with spaces: 1\r\n\r\n",
    b"NATS/1.0\r\nUser: M\xfcller\r\n\r\n",
    b"NATS/1.0\r\nAggregate-Id: \x00\xff\r\nContent-Type: a\rb\r\nWaljet-Commit-Time: never\r\n\r\n",
    b"NATS/1.0 404 No Messages\r\n\r\n",
    b"NATS/1.0 okay\r\n\r\n",
    b"HTTP/1.1 200 OK\r\n\r\n",
    b"NATS/1.0\r\nUnfinished: 1",
    # Not just one byte: nats-server itself panics when it sends such a block to a consumer with headers_only.
    b"\xff\xff",
]


@contextlib.contextmanager
def orders_on(server: Path) -> Iterator[tuple[Stream, Service]]:
    with temporary_folder() as folder, contextlib.ExitStack() as cleanup:
        stream = Stream(folder, cleanup, server, {})
        service = Service(folder, cleanup, stream, ORDERS)
        service.start(is_shared=False)
        yield stream, service


def test_malformed_headers_stop_no_process_and_no_command() -> None:
    with orders_on(program("WALJET_NATS_SERVER")) as (stream, service):
        for headers in MALFORMED_HEADERS:
            service.commit("1", "orders.placed")
            # One message is on the service's own subjects, and the other one is not.
            for subject in "orders.noted", "audit.seen":
                stream.publish(Message(subject, headers, b"{}"))
        service.check_events()

        # A new process finds such a message at the end of the stream.
        assert service.relay.stop() == 0
        stream.publish(Message("orders.noted", MALFORMED_HEADERS[2], b"{}"))
        service.waljet("check")
        service.relay.start()
        service.commit("1", "orders.item.added")
        service.check_events()

        wanted = [n for n, message in stream.messages().items() if message.subject.startswith("orders.")]
        lines = service.waljet("tail", "--last", "100", "--count", str(len(wanted)), "--json").splitlines()
        assert [json.loads(line)["sequence"] for line in lines] == wanted
        assert json.loads(service.waljet("seek", "--lsn", "0/0", "--json"))["sequence"] <= wanted[-1]
        assert json.loads(service.waljet("trace", "orders-5", "--json"))["state"] == "stored"
        service.waljet("verify")
        service.waljet("wait")
        assert "panicked" not in service.relay.log.read_text()


@pytest.mark.long
@pytest.mark.parametrize(("version", "warning"), [("2.9", "receives all subjects"), ("2.10", "can skip messages")])
def test_two_filters_lose_no_event_on_servers_that_do_not_apply_them_reliably(version: str, warning: str) -> None:
    with orders_on(nats_server(version)) as (stream, service):
        # The server only skips messages while its consumer is behind. So the readers get a backlog.
        assert service.relay.stop() == 0
        for order in range(20):
            service.commit(str(order), "orders.placed", *["orders.item.added"] * 9)
        relay_alone = service.spawn("alone", program("WALJET_PROGRAM"), "run")
        relay_alone.wait_until("to publish the events", lambda: stream.state()["messages"] == len(service.events))
        assert relay_alone.stop() == 0
        service.relay.start()
        service.check_events()
        assert warning in service.warnings_of("seek", "--lsn", "0/0", "--consumer", "mine")
        assert not service.warnings_of("seek", "--lsn", "0/0", "--consumer", "one", "--subject", "orders.*")
