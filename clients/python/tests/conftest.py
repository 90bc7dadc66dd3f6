"""These tests need PostgreSQL and nats-server, but not the program waljet. They use the conformance suite's rig."""

import itertools
from collections.abc import Callable, Iterator
from pathlib import Path

import psycopg
import pytest
from rig.servers import Nats, Postgres, program, temporary_folder

import waljet
from waljet import _log

numbers = itertools.count()


@pytest.fixture(scope="session")
def folder() -> Iterator[Path]:
    with temporary_folder() as folder:
        yield folder


@pytest.fixture(scope="session")
def postgres(folder: Path) -> Iterator[Postgres]:
    postgres = Postgres(folder, program("WALJET_PG_BIN"), from_template=True)
    with psycopg.connect(postgres.url(), autocommit=True) as connection:
        connection.execute("CREATE ROLE shop LOGIN CREATEDB")
    yield postgres
    postgres.crash()


@pytest.fixture(scope="session")
def nats_url(folder: Path) -> Iterator[str]:
    server = Nats(folder, program("WALJET_NATS_SERVER"))
    yield server.url
    server.kill()


@pytest.fixture
def empty_url(postgres: Postgres) -> str:
    """A new database, whose owner has no special rights."""
    name = f"shop_{next(numbers)}"
    with psycopg.connect(postgres.url("shop"), autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
    return postgres.url("shop", name)


@pytest.fixture
def url(empty_url: str) -> str:
    """The same with waljet's schema, and a table `invoice`."""
    with psycopg.connect(empty_url) as connection:
        connection.execute(waljet.schema())
        connection.execute("CREATE TABLE invoice (order_id text PRIMARY KEY)")
    return empty_url


@pytest.fixture
def warned(caplog: pytest.LogCaptureFixture) -> Callable[[], str]:
    """Returns the one warning since its last call, or an empty text. The library may then give that warning again."""

    def take() -> str:
        [message] = caplog.messages or [""]
        caplog.clear()
        _log._warned.clear()
        return message

    _log._warned.clear()
    return take
