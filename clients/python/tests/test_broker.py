"""Which NATS server a worker takes, and how it logs in."""

import asyncio
import gc
import itertools
import signal
import ssl
import time
from pathlib import Path

import pytest
from rig.dispatcher import until
from rig.hosts import certificates
from rig.process import PATIENCE
from rig.servers import Nats, program

import waljet
from waljet._broker import Broker


async def ignore(_: object) -> None:
    pass


def test_the_server_of_dev_counts_only_if_no_other_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for folder, text in {".": '{"nats_url": "nats://dev:1"}', "a": "[]", "a/b": '{"nats_url": '}.items():
        (tmp_path / folder / ".waljet").mkdir(parents=True)
        (tmp_path / folder / ".waljet/settings.json").write_text(text)
    monkeypatch.chdir(tmp_path / "a/b")
    monkeypatch.setenv("NATS_URL", "")
    assert Broker("w", {"name": "other"}, ignore)._options["servers"] == "nats://dev:1"
    monkeypatch.setenv("NATS_URL", "nats://variable:1")
    assert Broker("w", None, ignore)._options["servers"] == "nats://variable:1"
    assert Broker("w", "nats://option:1", ignore)._options["servers"] == "nats://option:1"


@pytest.mark.parametrize(
    ("authorization", "url"),
    [
        ('user: "a@b", password: "p/w,%"', "nats://a%40b:p%2Fw%2C%25@{0}"),
        ('user: "a@b", password: "p/w"', "nats://{0},nats://a%40b:p%2Fw@{0}"),
        ('token: "t:ä"', "t%3A%C3%A4@{0}"),
    ],
)
def test_the_login_in_a_url_is_decoded(
    authorization: str, url: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "nats.conf").write_text(f"authorization {{ {authorization} }}")
    server = Nats(tmp_path, program("WALJET_NATS_SERVER"), config=tmp_path / "nats.conf")

    async def connect() -> None:
        broker = Broker("w", url.format(server.url.removeprefix("nats://")), ignore)
        connecting = asyncio.create_task(broker.stay_connected())
        async with asyncio.timeout(PATIENCE):
            while not broker.connected:
                assert "Authorization" not in caplog.text and not connecting.done()
                await asyncio.sleep(0.01)
        connecting.cancel()
        await broker.close()

    try:
        asyncio.run(connect())
    finally:
        server.kill()


@pytest.mark.parametrize(
    ("urls", "has_context", "is_refused"),
    [
        ("nats://{0}", False, False),
        ("tls://{0}", False, True),
        ("nats://{0},tls://{0}", False, True),
        ("nats://{0}", True, True),
    ],
)
def test_a_server_without_tls_gets_no_login_if_tls_is_configured(
    urls: str, has_context: bool, is_refused: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    server = Nats(tmp_path, program("WALJET_NATS_SERVER"))
    options: dict[str, object] = {"servers": urls.format(server.url.removeprefix("nats://"))}
    if has_context:
        options["tls"] = ssl.create_default_context()

    async def connect() -> None:
        broker = Broker("w", options, ignore)
        connecting = asyncio.create_task(broker.stay_connected())
        await until(lambda: broker.connected or connecting.done() or "secure connection not available" in caplog.text)
        assert not connecting.done() and broker.connected != is_refused
        await broker.close()

    try:
        asyncio.run(connect())
    finally:
        server.kill()


def test_the_log_says_when_the_server_is_back(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    nats = Nats(tmp_path, program("WALJET_NATS_SERVER"))

    async def play() -> None:
        broker = Broker("w", nats.url, ignore)
        nats.kill()
        connecting = asyncio.create_task(broker.stay_connected())
        # The first outage is at the worker's start, and the second one ends a connection.
        for _ in range(2):
            await until(lambda: "trying again" in caplog.text)
            nats.servers[0].start()
            await until(lambda: broker.connected and caplog.messages[-1] == "w: NATS: connected again")
            caplog.clear()
            nats.kill()
        connecting.cancel()
        await broker.close()

    try:
        asyncio.run(play())
    finally:
        nats.kill()


# With TLS, nats-py drops the writer of its plain connection without closing it.
@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_a_worker_leaves_a_server_that_never_ends_the_tls_session(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if reason := certificates.why_unavailable():
        pytest.skip(reason)
    monkeypatch.setattr(asyncio.constants, "SSL_SHUTDOWN_TIMEOUT", 2 * PATIENCE)
    files = certificates.Certificates(tmp_path)
    (tmp_path / "nats.conf").write_text(f'tls {{ cert_file: "{files.server}", key_file: "{files.key}", timeout: 60 }}')
    trust = ssl.create_default_context(cafile=files.authority)
    # The certificate names the addresses of test hosts, and not that of this machine.
    trust.check_hostname = False
    nats = Nats(tmp_path, program("WALJET_NATS_SERVER"), count=2, config=tmp_path / "nats.conf")

    async def play() -> None:
        broker = Broker("w", {"servers": nats.url, "tls": trust, "ping_interval": 0.5}, ignore)
        connecting = asyncio.create_task(broker.stay_connected())
        await until(lambda: broker.connected)
        in_use = broker._client.connected_url
        nats.servers[nats.url.split(",").index(in_use.geturl())].signal(signal.SIGSTOP)
        await until(lambda: broker.connected and broker._client.connected_url != in_use)
        connecting.cancel()
        await broker.close()

    try:
        asyncio.run(play())
    finally:
        nats.kill()
        gc.collect()


def test_nothing_stays_open_at_whichever_step_of_connecting_the_worker_stops(tmp_path: Path) -> None:
    nats = Nats(tmp_path, program("WALJET_NATS_SERVER"))

    async def stop_after(steps: int) -> bool:
        """Returns whether the connection was complete by then."""
        broker = Broker("w", nats.url, ignore)
        connecting = asyncio.create_task(broker.stay_connected())
        for _ in range(steps):
            # The server answers meanwhile, so that each step of the event loop takes the client further.
            time.sleep(0.002)  # noqa: ASYNC251
            await asyncio.sleep(0)
        was_connected = broker.connected
        connecting.cancel()
        await broker.close()
        await asyncio.sleep(0)
        assert connecting.done(), f"it goes on connecting if it is stopped after {steps} steps"
        # A socket that nobody has closed causes a warning when it is collected, and that fails the test.
        return was_connected

    try:
        for steps in itertools.count():
            was_connected = asyncio.run(stop_after(steps))
            gc.collect()
            if was_connected:
                break
    finally:
        nats.kill()


def test_different_logins_are_refused_if_they_need_decoding() -> None:
    assert "user" not in Broker("w", "nats://a:1@one:1,nats://b:2@two:1", ignore)._options
    with pytest.raises(waljet.WorkerError, match="same login"):
        Broker("w", "nats://a:%31@one:1,nats://b:2@two:1", ignore)
